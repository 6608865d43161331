"""Repeats the erasures, and the revocations of API keys, that a store has lost or quarantined.

Their records are permanent, so the state in RAM has all of them, however far the store is set
back. They are repeated after a deliberate restore too: no operator means to undo them.

A record is written again as it was, with its id and time. The replicas that lacked it did not know
of the erasure, so it also takes what they have written about the person meanwhile, as after a
partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import as_siblings, unpack_dot
from crdtmem.crdt.policy import API_KEY_PREFIX, ERASURES_SPACE, SYSTEM_SPACE
from crdtmem.crdt.subjects import ERASURE
from crdtmem.engine import Engine
from crdtmem.errors import CrdtmemError
from crdtmem.replica.effects import Alarm
from crdtmem.replica.transaction import Operation, Options, Transaction
from crdtmem.runtime.asyncio_runtime import Runtime

LOST_WRITES: Final = "lost writes"
"""The event of a database failover that has lost writes, which the status shows as a note too."""

_POLL_S: Final = 0.005
_LONGEST_POLL_S: Final = 0.25


class Record(NamedTuple):
    """The register of an erasure or of a revoked key, with the dot that wrote it."""

    key: str
    replica: int
    sequence: int
    value: Any

    def is_beyond(self, vector: Mapping[int, int]) -> bool:
        """Return whether a vector lacks the record."""
        return self.sequence > vector.get(self.replica, 0)


def lasting_records(engine: Engine) -> list[Record]:
    """Return the records of all erasures of persons, and of all revoked keys."""
    found = [one for one in _records(engine, SYSTEM_SPACE, API_KEY_PREFIX) if _is_revoked(one)]
    for record in _records(engine, ERASURES_SPACE, ERASURE):
        erasure = engine.replica.erased.erasures.get(record.key.removeprefix(ERASURE))
        # The erasure of a split is valid only with the split.
        if erasure is not None and erasure.keeps is None:
            found += [record] if unpack_dot(erasure.dot) == record[1:3] else []
    return found


def _records(engine: Engine, space: SpaceName, prefix: str) -> Iterator[Record]:
    table = engine.state.find(space, REGISTER)
    for key, slot in () if table is None else table.slots.items():
        for dot, value, _ in as_siblings(slot) if key.startswith(prefix) else ():
            yield Record(key, *unpack_dot(dot), value)


def _is_revoked(record: Record) -> bool:
    return type(record.value) is dict and record.value.get("revoked_us") is not None


async def _write(runtime: Runtime, record: Record) -> None:
    """Write a record as it was. Of concurrent versions of an API key, the revoked one wins."""
    space = ERASURES_SPACE if record.key.startswith(ERASURE) else SYSTEM_SPACE
    arguments = (thaw(record.value),), Options(observed=frozenset())
    transaction, ticket = Transaction(author="crdtmem"), runtime.ticket()
    transaction.add(Operation(space, REGISTER, record.key, "set", *arguments))
    transaction.finalize(runtime.engine.limits)
    runtime.queued(runtime.engine.submit(ticket, transaction, runtime.steady_us()))
    await ticket


async def repeat_lost(runtime: Runtime, records: Sequence[Record]) -> int:
    """Write the records that the store has lost, and return their number.

    No read shows the erased data afterwards. Raises the errors of a commit.
    """
    held = {record.key for record in lasting_records(runtime.engine)}
    lost = {record.key: record for record in records if record.key not in held}
    for record in lost.values():
        await _write(runtime, record)
    if any(key.startswith(ERASURE) for key in lost):
        replica = runtime.engine.replica
        while runtime.engine.eraser.has_work or replica.has_work or replica.flight is not None:
            runtime.check_open()
            await asyncio.sleep(_POLL_S)
    return len(lost)


class LostErasures:
    """Carries the records from a replica that gives up its id to the one that succeeds it."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._records: list[Record] = []

    def keep(self) -> None:
        """Take the records of the engine that is about to be replaced."""
        self._records += lasting_records(self._runtime.engine)

    def repeat(self) -> None:
        """Start to write them with the new engine."""
        if self._records:
            self._runtime.spawn(self._repeat(self._runtime.engine))

    async def _repeat(self, engine: Engine) -> None:
        runtime, pause_s, failure = self._runtime, _POLL_S, ""
        while engine is runtime.engine:
            # Peers send the records that they hold.
            if engine.replica.writable and engine.membership.state_wait.is_over:
                try:
                    count = await repeat_lost(runtime, self._records)
                except CrdtmemError as error:
                    if failure != (failure := error.code):
                        words = f"lost erasures and revocations wait to be repeated: {error}"
                        runtime.alarm(Alarm(LOST_WRITES, words, {"code": error.code}))
                else:
                    if engine is runtime.engine:
                        self._records = []
                    words = f"{count} lost erasures and revocations of API keys were repeated"
                    runtime.apply([Alarm("rescued", words, {"written": count})] if count else [])
                    return
            await asyncio.sleep(pause_s := min(2 * pause_s, _LONGEST_POLL_S))
