"""Reads the switches of a stored policy, whose form 0.1.0 has shaped.

A node of 0.1.0 stored the settings that it did not know as a client sent them, and ignored them.
So a stored ``below: true`` has never been in force, and means off: to read it as on would change
the resolvers and the retention of the spaces below. A switch that is on is stored as a fixed text,
the name of the feature that brought it.

Policies written by 0.6.0 and 0.7.0 may have the metadata ``$client``. Nothing reads it.

The findings of 0.6.0 have no mark, and so look like a program's standing rules.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

STORED_WHILE_ON: Final = {
    "below": "policies-below",
    "facts_per_user": "facts-per-user",
    "task_handover": "task-handover",
}
"""The stored value of each switch of a policy while it is on."""


def stored_switches(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return whether each switch of a stored policy is on, by its name."""
    return {name: stored.get(name) == on for name, on in STORED_WHILE_ON.items()}


def may_be_finding(unmarked_claim: Mapping[str, Any]) -> bool:
    """Return whether a claim may be a finding of 0.6.0, which has no mark but a subject."""
    return "subject" in unmarked_claim
