"""Chooses the home of a task, and refuses tasks that the cluster's members would get wrong.

A member of 0.2.0 decides about no tasks. One of 0.3.0 would hand out a task before it is due, and
ignore a cancellation. Any member may become a task's home by an eviction, so a record that needs
``TASK_SCHEDULING`` is written only once all members have announced it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from crdtmem.crdt.codec import Frozen
from crdtmem.crdt.features import (
    KEY_AUTHOR,
    RIGHTS_ON_REQUEST,
    TASK_SCHEDULING,
    WORKER_NAMES,
    needs_scheduling,
)
from crdtmem.errors import ConditionFailed
from crdtmem.membership.members import REGISTER, Epoch, replica_text, require_features
from crdtmem.replica.tasks import SPACE_LABEL, TASK_PREFIX, latest_task
from crdtmem.replica.transaction import Operation, PutRun, Transaction


def members_by_age(epoch: Epoch) -> list[int]:
    """Return the members, the oldest first.

    The oldest is the home of tasks with a key, and of those whose home was evicted. No admission
    changes which member that is, so regions that are cut off from each other agree on it.
    """
    records = epoch.records
    return sorted(epoch.members, key=lambda one: (records[one].order, records[one].admissions))


def check_task_features(transaction: Transaction, epoch: Epoch) -> None:
    """Raise ``ConditionFailed`` if a transaction writes a task that a member cannot keep."""
    for step in transaction.steps:
        if step.space[-1] != SPACE_LABEL or step.datatype != REGISTER:
            continue
        for key, _, value in writes_in_step(step):
            if needs_scheduling(value):
                require_features(epoch, (TASK_SCHEDULING,))
            task = latest_task([value]) if key.startswith(TASK_PREFIX) else None
            if task is not None and KEY_AUTHOR in task:
                require_features(epoch, (WORKER_NAMES,))
            if task is not None and task["state"] == "waiting":
                _require_deciding_home(task["home"], epoch)


def _require_deciding_home(home: str, epoch: Epoch) -> None:
    members = members_by_age(epoch)
    named = [one for one in members if replica_text(one) == home] or members[:1]
    # Tasks came with the same release as this feature, and have none of their own.
    if (
        named
        and named[0] != epoch.own
        and RIGHTS_ON_REQUEST not in epoch.records[named[0]].features
    ):
        raise ConditionFailed(
            f"the home of this task, replica {replica_text(named[0])}, runs a version before "
            "0.3.0, and would never hand it out",
            hint="name another member as its home, or upgrade that node",
        )


def writes_in_step(step: PutRun | Operation) -> Iterator[tuple[str, str, Any]]:
    """Yield the key, the name of the operation and the value of each write of a step."""
    if isinstance(step, Operation):
        value = step.arguments[-1] if step.arguments else None
        yield step.key, step.name, value.value if type(value) is Frozen else value
        return
    for key, value in zip(step.keys, step.values, strict=True):
        # Finalizing refuses other keys.
        if type(key) is str:
            yield key, "set", value
