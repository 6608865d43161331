"""Raises alarms for erasures that cannot be completed now, on a member or in the archive."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from crdtmem.node.health.alarms import WARNING, Finding
from crdtmem.runtime.subjects.waits import (
    STORE,
    archive_blocker_reason,
    awaited_members,
    recorded_erasure_blocker,
    silent_member_reason,
)

if TYPE_CHECKING:
    from crdtmem.runtime.executor import Executor

_ANSWER_US: Final = 60_000_000
"""How long a member may take to confirm an erasure before it counts as silent."""


def erasure_findings(executor: Executor) -> Iterator[Finding]:
    """Yield a finding for each member that cannot erase bytes, and one for the archive."""
    engine = executor.engine
    if not engine.replica.erased.erasures:
        return
    latest = next(reversed(engine.replica.erased.erasures.values()))
    for replica in sorted(awaited_members(engine)):
        name = engine.epoch.name_or_id(replica)
        own = executor.erasure_wait_reason if replica == engine.replica_id else ""
        # A newcomer's time to answer begins with its admission.
        asked_us = max(latest.at_us, engine.epoch.records[replica].order)
        is_old = executor.date_us() - asked_us > _ANSWER_US
        is_silent = is_old and not engine.replica.erased.has_seen(latest.id, replica)
        if (
            reason := own
            or recorded_erasure_blocker(engine, STORE, replica).reason
            or (silent_member_reason(engine, replica) if is_silent else "")
        ):
            yield Finding(
                "erasure_pending", WARNING, f"an erasure waits at {name}: {reason}",
                "remove that cause; the erasure then ends by itself", name,
            )  # fmt: skip
    if reason := archive_blocker_reason(engine):
        yield Finding(
            "erasure_pending", WARNING, f"an erasure waits for the archive: {reason}",
            "make the whole archive reachable for all nodes; the log of the member that cuts "
            "streams has the details", "archive",
        )  # fmt: skip
