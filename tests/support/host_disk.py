"""Tells tests of a healthy node which alarm the machine's own disk explains.

A node rightly warns of a disk that is over 80 % full, and many laptops have such a disk.
"""

from __future__ import annotations

import shutil
from pathlib import Path

# Below the node's 80 %, since other tests write to the disk between the two measurements.
_CROWDED_SHARE = 0.75


def host_alarms(folder: Path) -> set[str]:
    """Return ``{"disk"}`` if the folder's disk is nearly full, and otherwise an empty set."""
    _, used, free = shutil.disk_usage(folder)
    return {"disk"} if used > _CROWDED_SHARE * (used + free) else set()
