"""Writes what a former host offers and the open store lacks, while all calls wait.

An offer that arrives before the store opens is put back as it was (``store.postgres.recent``).
After that the dots of the lost writes are beyond a cut, or in use again. So the erasures are
repeated first, and then the transactions are rescued as new ones; the marks of the rescue make them
count once, however often a host crashes.

Only erasures are repeated if an operator has restored the store, or if it lacks more than the
former host has kept: transactions without those before them would give a state that never was.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

from crdtmem.crdt.batch import decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.errors import CrdtmemError
from crdtmem.hosting.postgres.offers import POLL_S, Answer, Legacy, ask, confirm
from crdtmem.replica.effects import Alarm
from crdtmem.runtime.lost_erasures import LOST_WRITES, repeat_lost
from crdtmem.runtime.rescue_writes import at_once, chains_of, write_again
from crdtmem.runtime.stranded_rights import await_evictions
from crdtmem.store.postgres.recent import KEPT_BYTES, KEPT_US, Tail

if TYPE_CHECKING:
    from crdtmem.hosting.postgres.serving import Term
    from crdtmem.memory.memory import Memory
    from crdtmem.store.postgres.store import PostgresStore

_Source = Callable[[Mapping[int, int] | None], Awaitable[Answer]]

_log: Final = logging.getLogger("crdtmem.host")


class Repair:
    """The repairs of one term of a host."""

    def __init__(self, memory: Memory, store: PostgresStore) -> None:
        self._memory, self._runtime, self._store = memory, memory.runtime, store

    async def take_own(self, legacy: Legacy) -> None:
        """Write what the store lacks of this process's last term."""

        async def source(heads: Mapping[int, int] | None) -> Answer:
            return legacy.beyond(heads)

        await self._take_or_report(source)

    async def take_offers(self, term: Term) -> None:
        """Take each offer of a guest, until the relay ends."""
        relay = term.relay
        while not relay.has_ended:
            while relay.offers:
                try:
                    if await self._take_or_report(partial(_asked, relay.offers[0])):
                        confirm(relay.offers[0])
                except OSError as error:
                    _log.warning("a former host of %s is not heard: %s", self._store.where, error)
                relay.end_offer()
            await term.until(lambda: relay.offers)

    async def _take_or_report(self, source: _Source) -> bool:
        """Return whether the repair is complete."""
        try:
            await self._take(source)
        except CrdtmemError as error:
            words = f"lost writes of a former host, perhaps erasures, are not repeated: {error}"
            self._runtime.alarm(Alarm(LOST_WRITES, words, {"code": error.code}))
            return False
        return True

    async def _take(self, source: _Source) -> None:
        runtime, store = self._runtime, self._store
        vector = runtime.engine.state.vector.copy()
        answer = await source(vector)
        if not answer.vector.keys() & vector.keys():
            # The schema holds another memory now.
            return
        if answer.tail.is_anchored(vector, ()) and not await self._is_anchored(answer.tail):
            # A host that knew of no loss has used the dots again.
            answer = await source(None)
        elif vector.dominates(answer.vector):
            return
        await await_evictions(runtime)
        erasures = await repeat_lost(runtime, answer.records)
        if not await runtime.in_store(partial(store.may_take, answer.tail)):
            reason = "an operator has restored it"
        elif not await self._is_anchored(answer.tail):
            reason = f"a host keeps {KEPT_US // 60_000_000} minutes or {KEPT_BYTES >> 20} MiB"
        else:
            await self._rescue(answer.tail)
            return
        lost = sum(max(last - vector.get(one, 0), 0) for one, last in answer.vector.items())
        words = (
            f"{store.where} lacks {lost} acknowledged changes that are not written again, because "
            f"{reason}; {erasures} erasures were repeated. Repeat the deletions that matter"
        )
        runtime.alarm(Alarm(LOST_WRITES, words, {"deltas": lost, "erasures": erasures}))

    async def _is_anchored(self, tail: Tail) -> bool:
        runtime, store = self._runtime, self._store
        if tail.anchor is None or tail.anchor.ordinal > await runtime.in_store(store.last_ordinal):
            return False
        held = await runtime.in_store(partial(store.read_ordinals, [tail.anchor.ordinal]))
        return tail.is_anchored(runtime.engine.state.vector, held)

    async def _rescue(self, tail: Tail) -> None:
        runtime, engine = self._runtime, self._runtime.engine
        joined = engine.state.vector.copy(), dict(engine.tips)
        batches = (
            decode_batch(one.data, known_fields=NESTED, from_log=True) for one in tail.records
        )
        chains = await runtime.in_store(partial(chains_of, self._store, batches, *joined))
        wanted = [
            (one, lost) for one in chains for lost in one.rescue.transactions if lost.has_data
        ]
        work = write_again(runtime, chains, wanted, is_chosen=True, before=at_once)
        outcome = await runtime.perform(work)
        if outcome.written:
            words = f"{outcome.written} lost transactions were written again as new ones"
            runtime.alarm(Alarm("rescued", words, {"written": outcome.written}))
        if outcome.failed:
            dot, error = outcome.failed[0]
            words = (
                f"{len(outcome.failed)} transactions that {self._store.where} has lost cannot be "
                f"written again, such as {dot}: {error.message}"
            )
            runtime.alarm(Alarm(LOST_WRITES, words, {"failed": len(outcome.failed)}))


async def _asked(end: socket.socket, heads: Mapping[int, int] | None) -> Answer:
    steps = ask(end, heads)
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            answer: Answer = stop.value
            return answer
        await asyncio.sleep(POLL_S)
