"""Deletes the records of the audit log that are older than the policy of their space allows.

The present policy applies to all records, however old. So records are written without an expiry,
which would fix the policy of the day on which they were written. ``old_forms`` finds the stored
records that have one.

One node handles each record: the node that wrote it, or, once that is no longer a member, the live
member with the lowest id.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Generator
from typing import Any, Final

from crdtmem.common.wall_clock import elapsed_us
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import Entry, as_siblings
from crdtmem.crdt.policy import AUDIT_SPACE
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.units import DAY_US
from crdtmem.errors import CrdtmemError
from crdtmem.memory.memory import Memory
from crdtmem.node.access.key_records import commit_as_node
from crdtmem.node.access.old_forms import expires_before
from crdtmem.replica.transaction import Operation, Options

_DEFAULT_DAYS: Final = 90
_POLICY_CHECK_S: Final = 60.0
"""Seconds between two checks of the policy."""

_SWEEP_US: Final = 3_600 * 1_000_000
"""The longest time between two searches for outdated records."""

_OPERATIONS_PER_COMMIT: Final = 1_000
_log = logging.getLogger("crdtmem.audit")


def record_of(entry: Entry) -> dict[str, Any] | None:
    """Return the record in an entry of the audit space; ``None`` if it holds none."""
    record = thaw(entry[1])
    return record if type(record) is dict and type(record.get("time_us")) is int else None


class AuditRetention:
    """Applies the audit space's policy to the records of one node's memory."""

    def __init__(self, memory: Memory) -> None:
        self._memory = memory

    def kept_us(self) -> int:
        """Return how long records are kept, as the policy says now."""
        days = self._memory.engine.replica.policy(AUDIT_SPACE).history_days
        return (days or _DEFAULT_DAYS) * DAY_US

    async def run(self) -> None:
        """Delete outdated records every hour, and soon after each change of the policy."""
        applied_us, due_us = 0, 0
        while True:
            if self.kept_us() != applied_us or elapsed_us() >= due_us:
                applied_us, due_us = self.kept_us(), elapsed_us() + _SWEEP_US
                try:
                    await self.settle()
                except CrdtmemError as error:
                    _log.warning("outdated records of the audit log were not deleted: %s", error)
            await asyncio.sleep(_POLICY_CHECK_S)

    async def settle(self) -> None:
        """Delete the records that are outdated now, and prolong those that expire too early."""
        operations = await self._memory.slicer.run(self._changes(self.kept_us()))
        for part in sliced(operations, _OPERATIONS_PER_COMMIT):
            await commit_as_node(self._memory, part)

    def _changes(self, kept_us: int) -> Generator[None, None, list[Operation]]:
        """Return the operations of ``settle``; yields after each record."""
        table = self._memory.engine.replica.state.find(AUDIT_SPACE, REGISTER)
        since_us = self._memory.runtime.believed_us() - kept_us
        found = []
        for key, slot in [] if table is None else list(table.slots.items()):
            yield
            for entry in as_siblings(slot):
                record, stamp = record_of(entry), entry[2]
                if record is None or not self._is_responsible_for(stamp.replica):
                    continue
                ends_us = record["time_us"] + kept_us
                # Supersede only this entry: a newer record under the same key may be on its way.
                seen = Options(observed=frozenset((entry[0],)))
                if record["time_us"] <= since_us:
                    found.append(Operation(AUDIT_SPACE, REGISTER, key, "delete", (), seen))
                elif expires_before(entry, ends_us):
                    found.append(Operation(AUDIT_SPACE, REGISTER, key, "set", (record,), seen))
        return found

    def _is_responsible_for(self, replica: int) -> bool:
        """Whether this node handles the records that a replica wrote."""
        epoch, own = self._memory.engine.epoch, self._memory.replica_id
        return replica == own or (
            replica not in epoch.members and epoch.lowest_live_member() == own
        )
