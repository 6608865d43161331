"""``Sweeper``: completes the deletions of memories, in every replica and for every reader.

It is told of each published flight, and visits the ids that ``sweep_targets`` names. After a start,
a snapshot or an overflow it visits all markers instead. So it needs no cursor and no history.

Invariant: a marker gets its expiry only by a visit that began after the marker was stable, when the
concurrent writes of all members have arrived. Until it expires, it still catches a slow answer and
the rescued writes of an evicted member.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from crdtmem.api.session import Session
from crdtmem.crdt.datatypes.codes import FACT, SET
from crdtmem.crdt.entries import SEQUENCE_BITS
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import CrdtmemError
from crdtmem.replica.facts.sweep_targets import Target, marked, targets_of
from crdtmem.replica.group_commit import Flight
from crdtmem.runtime.asyncio_runtime import Runtime

MARKER_DAYS: Final = 30
"""The lifetime of a swept marker, unless its space has fewer ``history_days``."""

_DAY_US: Final = 86_400_000_000
_MOST_DUE: Final = 50_000
_LOOK_AGAIN_S: Final = 60.0

_log = logging.getLogger("crdtmem.facts")


class Sweeper:
    """The sweeper of one replica. It runs no task while nothing is due or waiting."""

    def __init__(self, runtime: Runtime, session: Session) -> None:
        self._runtime, self._session = runtime, session
        self._due: dict[Target, bool] = {}
        """The next visits, each with whether it may give markers their expiry."""
        self._waiting: dict[Target, list[int]] = {}
        """The dots of the markers without an expiry; no dots after a visit that failed."""
        self._lacks_markers = self._is_sweeping = self._is_watching = False

    def visit_all(self) -> None:
        """Visit every marker in the background, as after a start."""
        self._lacks_markers = True
        self._wake()

    def note(self, flight: Flight) -> None:
        """Queue the visits that a published flight makes due."""
        if flight.installation is not None:
            self.visit_all()
        engine = self._runtime.engine
        for batch in flight.batches:
            for segment in batch.segments:
                if segment.datatype in (FACT, SET):
                    users, own = engine.replica.facts.users, engine.replica_id
                    for target in targets_of(segment, engine.replica.state, users, own):
                        self._queue(target, may_expire=False)

    def _queue(self, target: Target, *, may_expire: bool) -> None:
        if len(self._due) < _MOST_DUE:
            self._due[target] = may_expire or self._due.get(target, False)
        else:
            self._lacks_markers = True
        self._wake()

    def _wake(self) -> None:
        if not (self._is_sweeping or self._runtime.closed):
            self._is_sweeping = True
            self._runtime.spawn(self._sweep())

    async def _sweep(self) -> None:
        try:
            await self._visit_due()
            while self._lacks_markers:
                self._lacks_markers = False
                for targets in marked(self._runtime.engine.replica.state):
                    for target in targets:
                        await self._visit(target, may_expire=True)
                        await self._visit_due()
                    await asyncio.sleep(0)
                    await self._visit_due()
        finally:
            self._is_sweeping = False

    async def _visit_due(self) -> None:
        while self._due:
            due, self._due = self._due, {}
            for target, may_expire in due.items():
                await self._visit(target, may_expire=may_expire)

    async def _visit(self, target: Target, *, may_expire: bool) -> None:
        # Imported here, so that programs without facts start faster.
        from crdtmem.memory.sweep import Sweep

        await asyncio.sleep(0)
        (space, memory_id), replica = target, self._runtime.engine.replica
        stable = self._stable() if may_expire else VersionVector()
        self._waiting.pop(target, None)
        try:
            sweep = Sweep(self._session.made_from(replica.context), space, memory_id)
            await sweep.run(lambda: replica.facts.users.place(space, memory_id) or {})
            if may_expire:
                days = min(replica.policy(space).history_days or MARKER_DAYS, MARKER_DAYS)
                await sweep.let_expire(days * _DAY_US, lambda dot: self._is_ripe(dot, stable))
            if dots := await sweep.lasting():
                self._wait(target, dots)
        except CrdtmemError as error:
            if not self._runtime.closed:
                _log.info("the deletion of %s will be completed later: %s", memory_id, error)
                self._wait(target, [])

    def _stable(self) -> VersionVector:
        engine = self._runtime.engine
        return engine.epoch.stable_vector(engine.state.vector)

    def _is_ripe(self, dot: int, stable: VersionVector) -> bool:
        """Return whether a marker is stable, and no other member has written it."""
        engine, writer = self._runtime.engine, dot >> SEQUENCE_BITS
        is_ours = writer == engine.replica_id or writer not in engine.epoch.members
        return is_ours and stable.covers(dot)

    def _wait(self, target: Target, dots: list[int]) -> None:
        self._waiting[target] = dots
        if not self._is_watching:
            self._is_watching = True
            self._runtime.spawn(self._watch())

    async def _watch(self) -> None:
        """Queue the markers that have become stable, and the visits that have failed."""
        try:
            while self._waiting:
                await asyncio.sleep(_LOOK_AGAIN_S)
                stable = self._stable()
                for target, dots in [*self._waiting.items()]:
                    if not dots or any(self._is_ripe(dot, stable) for dot in dots):
                        self._queue(target, may_expire=True)
        finally:
            self._is_watching = False
