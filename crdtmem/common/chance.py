"""The random numbers of clients and retry loops: the system's, unless the event loop has its own.

The loop of ``crdtmem.testing`` has a seeded generator, so that one seed gives one run.
"""

from __future__ import annotations

import asyncio
from random import Random, SystemRandom
from typing import Final

_SYSTEM: Final = SystemRandom()


def chance() -> Random:
    """Return the generator for the caller's ids and jitter."""
    return getattr(asyncio._get_running_loop(), "chance", _SYSTEM)
