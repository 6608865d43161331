"""Orders the members as homes of tasks, and lists the writes that may concern a task."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from crdtmem.crdt.codec import Frozen
from crdtmem.membership.members import Epoch
from crdtmem.replica.transaction import Operation, PutRun


def members_by_age(epoch: Epoch) -> list[int]:
    """Return the members, the oldest first.

    The oldest is the home of tasks with a key, and of those whose home was evicted. No admission
    changes which member that is, so regions that are cut off from each other agree on it.
    """
    records = epoch.records
    return sorted(epoch.members, key=lambda one: (records[one].order, records[one].admissions))


def writes_in_step(step: PutRun | Operation) -> Iterator[tuple[str, str, Any]]:
    """Yield the key, the name of the operation and the value of each write of a step."""
    if isinstance(step, Operation):
        # The value of a change follows its names, and may be followed by its base.
        given = step.arguments[:2] if step.name == "change" else step.arguments
        value = given[-1] if given else None
        yield step.key, step.name, value.value if type(value) is Frozen else value
        return
    for key, value in zip(step.keys, step.values, strict=True):
        # Finalizing refuses other keys.
        if type(key) is str:
            yield key, "set", value
