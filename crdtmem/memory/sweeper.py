"""``Sweeper``: completes the deletions of memories, and prepares their expiry, in every replica.

It is told of each published flight, and visits the ids that ``sweep_targets`` names. So it does not
matter through which interface or in which region two related writes are made, nor which comes
first. After a start or a snapshot it visits all markers, so it needs no cursor and no history.

All visits share one queue, whatever their ``Reason``. If the queue is full, the space of a further
visit is searched instead, which finds that visit again. A visit that fails is repeated after a
pause, until it succeeds.

Invariant: a marker gets its expiry only by a visit that began after the marker was stable, when the
concurrent writes of all members have arrived. Until it expires, it still catches a slow answer and
the rescued writes of an evicted member.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from enum import Enum, auto
from itertools import chain
from typing import Final, NamedTuple

from crdtmem.api.session import Session
from crdtmem.common.backoff import Backoff
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT, SET
from crdtmem.crdt.entries import SEQUENCE_BITS
from crdtmem.crdt.facts.turns import marker_lifetime_us
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import CrdtmemError
from crdtmem.replica.facts.sweep_targets import (
    Target,
    changed_by,
    changed_origins,
    expiring,
    expiring_near,
    marked,
    search,
    targets_of,
    unsettled,
)
from crdtmem.replica.group_commit import Flight
from crdtmem.runtime.asyncio_runtime import Runtime

_MOST_DUE: Final = 50_000
_FIRST_RETRY_S: Final = 5.0
_LOOK_AGAIN_S: Final = 60.0
_CLOSING_S: Final = 5.0

_log = logging.getLogger("crdtmem.facts")


class Reason(Enum):
    """What a visit does for its memory."""

    SWEEP = auto()
    """Deletes or cuts the memories that its deletion could not see."""
    EXPIRE_MARKERS = auto()
    """Sweeps, and then gives its stable markers their expiry."""
    MARK_TURNS = auto()
    """Lets the turns that a changed fact outdates stay so after its expiry: ``lasting_marks``."""


class Visit(NamedTuple):
    """The visit of a memory. Without an id, it is a search of its space, or of all spaces."""

    reason: Reason
    space: SpaceName = ()
    memory_id: str = ""


class Sweeper:
    """The sweeper of one replica. It runs no task while nothing is due or waiting."""

    def __init__(self, runtime: Runtime, session: Session) -> None:
        self._runtime, self._session = runtime, session
        self._due: dict[Visit, None] = {}
        self._searches: dict[Visit, None] = {}
        """Searches take long, so the due visits are made between their steps."""
        self._unfinished: dict[Visit, bool] = {}
        """The visits and searches that have begun, each with whether it has failed."""
        self._waiting: dict[Target, list[int]] = {}
        """The dots of the markers without an expiry."""
        self._changed: list[tuple[SpaceName, set[str]]] = []
        """The facts that the last flights have changed, until the state has those flights."""
        self._pauses = Backoff(_FIRST_RETRY_S, _LOOK_AGAIN_S)
        self._is_sweeping = self._is_watching = self._is_retrying = False

    def visit_all(self) -> None:
        """Visit every marker in the background, as after a start."""
        self._searches[Visit(Reason.EXPIRE_MARKERS)] = None
        self._wake()

    def note(self, flight: Flight) -> None:
        """Queue the visits that a flight makes due. The state has it only after this call."""
        if flight.installation is not None:
            self.visit_all()
        engine = self._runtime.engine
        for batch in flight.batches:
            for segment in batch.segments:
                if segment.datatype not in (FACT, SET):
                    continue
                state, users = engine.replica.state, engine.replica.facts.users
                for target in targets_of(segment, state, users, engine.replica_id):
                    self._queue(Visit(Reason.SWEEP, *target))
                if segment.datatype == FACT and (
                    keys := changed_by(segment) | changed_origins(segment, users)
                ):
                    if not self._changed:
                        asyncio.get_running_loop().call_soon(self._queue_changed)
                    self._changed.append((segment.space, keys))

    async def finish(self) -> None:
        """Mark the turns that still await it, since no later start knows of these visits."""
        self._queue_changed()
        pending = self._unfinished | self._due | self._searches
        marks = [visit for visit in pending if visit.reason is Reason.MARK_TURNS]
        is_complete = True
        try:
            async with asyncio.timeout(_CLOSING_S):
                for mark in marks:
                    for visits in self._slices_of(mark):
                        await asyncio.sleep(0)
                        for visit in visits:
                            is_complete &= await self._visit(visit)
        except TimeoutError:
            is_complete = False
        if not is_complete:
            _log.warning("some turns may look current again once the fact that changed expires")

    def _queue_changed(self) -> None:
        changed, self._changed, replica = self._changed, [], self._runtime.engine.replica
        if replica.state.expiring and not self._runtime.closed:
            for space, keys in changed:
                for target in expiring_near(space, keys, replica.facts.users):
                    self._queue(Visit(Reason.MARK_TURNS, *target))

    def _queue(self, visit: Visit) -> None:
        if len(self._due) < _MOST_DUE or visit in self._due:
            self._due[visit] = None
        else:
            self._searches[Visit(visit.reason, visit.space)] = None
        self._wake()

    def _wake(self) -> None:
        if not (self._is_sweeping or self._runtime.closed):
            self._is_sweeping = True
            self._runtime.spawn(self._sweep())

    async def _sweep(self) -> None:
        try:
            await self._visit_due()
            while self._searches:
                begun, _ = self._searches.popitem()
                self._unfinished[begun] = False
                for visits in self._slices_of(begun):
                    for visit in visits:
                        await self._visit(visit)
                        await self._visit_due()
                    await asyncio.sleep(0)
                    await self._visit_due()
                del self._unfinished[begun]
            if not self._unfinished:
                self._pauses.reset()
        finally:
            self._is_sweeping = False

    async def _visit_due(self) -> None:
        while self._due:
            for visit in [*self._due]:
                del self._due[visit]
                await self._visit(visit)

    def _slices_of(self, visit: Visit) -> Iterator[list[Visit]]:
        """Yield the visit of a memory, or the visits that a search finds, a slice at a time."""
        (reason, space, memory_id), replica = visit, self._runtime.engine.replica
        if memory_id:
            yield [visit]
            return
        state, users = replica.state, replica.facts.users
        slices: Iterator[list[Target]]
        if reason is Reason.SWEEP:
            slices = chain(marked(state, space), search(space, state, users, unsettled))
        elif reason is Reason.MARK_TURNS:
            slices = search(space, state, users, expiring)
        else:
            slices = marked(state, space)
        for targets in slices:
            yield [Visit(reason, *target) for target in targets]

    async def _visit(self, visit: Visit) -> bool:
        """Make the visit of a memory, or else see to its retry; return whether it has succeeded."""
        self._unfinished[visit] = False
        await asyncio.sleep(0)
        try:
            await self._carry_out(*visit)
        except CrdtmemError as error:
            self._unfinished[visit] = True
            if not (self._is_retrying or self._runtime.closed):
                _log.info("the visit of %s will be repeated: %s", visit.memory_id, error)
                self._is_retrying = True
                self._runtime.spawn(self._retry())
            return False
        self._unfinished.pop(visit, None)
        return True

    async def _retry(self) -> None:
        """Queue the visits that have failed, after a pause that grows while they go on failing."""
        await self._pauses.wait()
        self._is_retrying = False
        for visit in [visit for visit, has_failed in self._unfinished.items() if has_failed]:
            del self._unfinished[visit]
            self._queue(visit)

    async def _carry_out(self, reason: Reason, space: SpaceName, memory_id: str) -> None:
        # Imported here, so that programs without facts start faster.
        from crdtmem.memory.sweep import Sweep

        replica = self._runtime.engine.replica
        sweep = Sweep(self._session.made_from(replica.context), space, memory_id)
        if reason is Reason.MARK_TURNS:
            await sweep.mark()
            return
        stable = self._stable() if reason is Reason.EXPIRE_MARKERS else None
        self._waiting.pop((space, memory_id), None)
        await sweep.run(lambda: replica.facts.users.place(space, memory_id) or {})
        if stable is not None:
            lifetime_us = marker_lifetime_us(replica.policy(space).history_days)
            await sweep.let_expire(lifetime_us, lambda dot: self._is_ripe(dot, stable))
        if dots := await sweep.lasting():
            self._wait((space, memory_id), dots)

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
        """Queue the markers that have become stable."""
        try:
            while self._waiting:
                await asyncio.sleep(_LOOK_AGAIN_S)
                stable = self._stable()
                for target, dots in [*self._waiting.items()]:
                    if any(self._is_ripe(dot, stable) for dot in dots):
                        self._queue(Visit(Reason.EXPIRE_MARKERS, *target))
        finally:
            self._is_watching = False
