"""``ExpiringFacts``: writes the endings of ``api.facts.lasting_marks``, in every replica.

It is told of each committed flight. So it does not matter through which interface, or in which
region, a fact gets its expiry and its replacement, nor which of the two comes first.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.slices import sliced
from crdtmem.errors import CrdtmemError
from crdtmem.replica.facts.sweep_targets import Target, changed_by, changed_origins, expiring_near
from crdtmem.replica.facts.users import keys_in
from crdtmem.replica.group_commit import Flight
from crdtmem.runtime.asyncio_runtime import Runtime

_MOST_DUE: Final = 50_000
"""Beyond this many facts, only the space of a further fact is queued, and searched as a whole."""

_WHOLE_SPACE: Final = ""
_AGAIN_S: Final = 5.0
_CLOSING_S: Final = 5.0

_log = logging.getLogger("crdtmem.facts")


class ExpiringFacts:
    """The changed facts with an expiry that a replica has yet to visit."""

    def __init__(self, runtime: Runtime, session: Session) -> None:
        self._runtime, self._session = runtime, session
        self._due: dict[Target, object] = {}
        """Each has the token of its last change, and stays until a visit has seen that."""
        self._changed: list[tuple[SpaceName, set[str]]] = []
        self._is_visiting = False

    def note(self, flight: Flight) -> None:
        """Note the facts that a flight changes. The state has it only after this call."""
        users = self._runtime.engine.replica.facts.users
        for batch in flight.batches:
            for segment in batch.segments:
                if segment.datatype != FACT:
                    continue
                if keys := changed_by(segment) | changed_origins(segment, users):
                    if not self._changed:
                        asyncio.get_running_loop().call_soon(self._queue_changed)
                    self._changed.append((segment.space, keys))

    def _queue_changed(self) -> None:
        changed, self._changed, replica = self._changed, [], self._runtime.engine.replica
        if replica.state.expiring and not self._runtime.closed:
            for space, keys in changed:
                for target in expiring_near(space, keys, replica.facts.users):
                    has_room = len(self._due) < _MOST_DUE or target in self._due
                    self._queue(target if has_room else (space, _WHOLE_SPACE))

    def _queue(self, target: Target) -> None:
        self._due[target] = object()
        if not self._is_visiting:
            self._is_visiting = True
            self._runtime.spawn(self._visit_until_done())

    async def finish(self) -> None:
        """Make the due visits, since no later start knows of them."""
        self._queue_changed()
        if not self._due:
            return
        try:
            async with asyncio.timeout(_CLOSING_S):
                await self._visit_due()
        except TimeoutError:
            _log.warning("the turns of %d expiring facts may lose their mark", len(self._due))

    async def _visit_until_done(self) -> None:
        try:
            while self._due:
                if not await self._visit_due():
                    await asyncio.sleep(_AGAIN_S)
        finally:
            self._is_visiting = False

    async def _visit_due(self) -> bool:
        """Visit each due fact once; return whether all visits have succeeded."""
        has_failed = False
        for target in [*self._due]:
            await asyncio.sleep(0)
            if (token := self._due.get(target)) is None:
                continue
            try:
                await self._visit(target)
            except CrdtmemError as error:
                _log.debug("the turns of %s will be marked later: %s", target[1], error)
                has_failed = True
            else:
                if self._due.get(target) is token:
                    del self._due[target]
        return not has_failed

    async def _visit(self, target: Target) -> None:
        # Imported here, so that programs without facts start faster.
        from crdtmem.memory.sweep import Sweep

        (space, fact_id), replica = target, self._runtime.engine.replica
        if fact_id != _WHOLE_SPACE:
            await Sweep(self._session.made_from(replica.context), space, fact_id).mark()
        elif (table := replica.state.find(space, FACT)) is not None:
            for keys in sliced(keys_in(table)):
                for one in expiring_near(space, {*keys}, self._runtime.engine.replica.facts.users):
                    await self._visit(one)
                    await asyncio.sleep(0)
                await asyncio.sleep(0)
