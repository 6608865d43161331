"""``Succession``: how a process that becomes the host takes over from the last one.

After a failover of the server, it waits for the other processes' testimonies (see ``testimony``),
and for the commits that the server has lost (see ``offers``), which the store puts back.

If the testimonies then prove the store whole, the replica keeps its id and its budgets. Otherwise
it takes a new id, which strands the rights of the old one. The last host's account then says how
much of each budget was spent, also in lost writes, and the rest is returned. That host may testify
late, for as long as this term lasts.
"""

from __future__ import annotations

import logging
import socket
import time
from typing import TYPE_CHECKING, Final

from crdtmem.coordination.stranded import Account, account_of_state
from crdtmem.errors import CrdtmemError
from crdtmem.hosting.postgres.offers import POLL_S, Legacy, ask
from crdtmem.hosting.postgres.relay import hang_up
from crdtmem.hosting.postgres.testimony import MOST_ACCOUNT_BYTES, Ending, Hearing, Testimony
from crdtmem.replica.effects import Alarm
from crdtmem.runtime.lost_erasures import LOST_WRITES, lasting_records
from crdtmem.runtime.recovery import stored_replica_id
from crdtmem.runtime.stranded_rights import return_unspent
from crdtmem.store.identity_check import StorePosition
from crdtmem.store.postgres.recent import Tail
from crdtmem.store.postgres.store import RETURN_S, Found, PostgresStore, Witnessed

if TYPE_CHECKING:
    from crdtmem.hosting.postgres.serving import Term
    from crdtmem.memory.memory import Memory

_POLL_S: Final = 0.02
_LEAST_WAIT_S: Final = 2.0
"""After a failover, how long a process that no testimony names has to reconnect."""

_log = logging.getLogger("crdtmem.host")


class Succession:
    """The beginning and the end of one term of this process as the host."""

    def __init__(
        self, term: Term, own: Testimony | None, legacy: Legacy | None, *, was_cut_off: bool
    ) -> None:
        """``was_cut_off`` says that this process has lost its session since its last term."""
        self._term, self._relay = term, term.relay
        self._own, self._legacy = own, legacy
        self._was_cut_off = was_cut_off
        self._hearing: Hearing | None = None
        self._doubted_boot: int | None = None
        self._former = 0

    def open_store(self) -> PostgresStore:
        """Open the store, which makes this process the host. Raises ``StoreError``s."""
        self._store = store = self._relay.open_store(self._witness)
        self._opened_at = store.acknowledged()[1]
        try:
            self._former = stored_replica_id(store.metadata())
        except BaseException:
            store.close()
            raise
        return store

    def _witness(self, found: Found) -> Witnessed:
        """Hold the hearing, under the store's lock. Blocks for ``RETURN_S``, plus the offers."""
        state, is_clean, has_failed_over, position, heads = found
        self._hearing = hearing = Hearing(state.boot, state.token, self._relay.id)
        tails = [] if self._legacy is None else [self._legacy.recent.beyond(heads)]
        asked: set[socket.socket] = set()
        hearing.hear(self._own)
        # Some servers are set back without a new timeline, but never without ending the sessions.
        waits = self._was_cut_off or (has_failed_over and (self._own is not None or not is_clean))
        self._doubted_boot = state.boot if has_failed_over else None
        began_s, least_s = time.monotonic(), _LEAST_WAIT_S * has_failed_over
        while True:
            waited_s = time.monotonic() - began_s
            for end in [one for one in self._relay.offers.copy() if one not in asked]:
                asked.add(end)
                tails += self._tail_of(end, found)
            last = self._last_ending(has_waited=waited_s >= RETURN_S)
            ending = hearing.latest_ending()
            known = StorePosition(ending.ordinal, ending.revision) if ending else StorePosition()
            is_behind = hearing.latest_boot > state.boot or known.is_beyond(position)
            lacks_tail = is_behind and all(one.boot != hearing.latest_boot for one in tails)
            is_over = waited_s >= (RETURN_S if last is None or lacks_tail else least_s)
            if is_over or not (waits or is_behind) or self._relay.has_ended:
                return Witnessed(hearing.latest_boot, known, last is not None, tails)
            time.sleep(_POLL_S)

    def _tail_of(self, end: socket.socket, found: Found) -> list[Tail]:
        """Return the tail that a former host offers, unless it fails to answer."""
        steps = ask(end, found.heads)
        try:
            while True:
                next(steps)
                time.sleep(POLL_S)
        except StopIteration as stop:
            return [stop.value.tail]
        except OSError as error:
            _log.warning("a former host of %s is not heard: %s", self._relay.shown, error)
            hang_up(end)
            return []

    def _last_ending(self, *, has_waited: bool) -> Ending | None:
        assert self._hearing is not None
        while self._relay.testimonies:
            self._hearing.hear(Testimony.decode(self._relay.testimonies.popleft()))
        return self._hearing.last_ending(has_waited=has_waited)

    def is_account_at_hand(self, memory: Memory) -> bool:
        """Return whether ``return_rights`` has work that needs no further testimony."""
        return self._is_open(memory) and self._last_ending(has_waited=True) is not None

    def _is_open(self, memory: Memory) -> bool:
        """Return whether this opening has replaced a replica id whose host may still testify."""
        return self._hearing is not None and self._former not in (0, memory.replica_id)

    async def return_rights(self, memory: Memory) -> None:
        """Report lost writes, and return the former id's unspent rights once its host testifies."""
        runtime, boot = memory.runtime, self._store.boot
        is_reported = not (boot.continuous or boot.is_copy or boot.fresh)
        if is_reported:
            runtime.alarm(self._loss(boot.cut_records))
        ending = None
        while self._is_open(memory) and not self._relay.has_ended:
            if (ending := self._last_ending(has_waited=True)) is not None:
                break
            await self._term.until(lambda: self._relay.testimonies)
        if boot.continuous and await self._hears_of_lost_term():
            runtime.alarm(self._loss(0, ". Budgets do not count that spending"))
        self._relay.stop_hearing()
        if ending is not None and not is_reported and ending.ordinal > self._opened_at.ordinal:
            runtime.alarm(self._loss(ending.ordinal - self._opened_at.ordinal))
        account = Account.decode(ending.account) if ending and ending.account else None
        # The rights of an earlier id may have been returned and spent in lost writes.
        if account is not None and account.replica == self._former:
            try:
                await return_unspent(runtime, account)
            except CrdtmemError as error:
                _log.warning("budgets of %s stay stranded: %s", self._store.where, error)

    async def _hears_of_lost_term(self) -> bool:
        """Wait for a late testimony that refutes the judgement that a failover lost nothing."""
        while self._hearing and self._doubted_boot and not self._relay.has_ended:
            self._last_ending(has_waited=True)
            if self._hearing.latest_boot > self._doubted_boot:
                return True
            await self._term.until(lambda: self._relay.testimonies)
        return False

    def _loss(self, records: int, more: str = "") -> Alarm:
        words = (
            f"the server of {self._store.where} has lost acknowledged writes, and the store was "
            f"opened without them. Only a process that hosted it can write them again{more}"
        )
        return Alarm(LOST_WRITES, words, {"records": records})

    def legacy(self, memory: Memory) -> Legacy:
        """Return what this host has to offer the next one, once its relay has ended."""
        engine = memory.engine
        return Legacy(self._store.recent, lasting_records(engine), engine.state.vector.copy())

    def testimony(self, memory: Memory) -> Testimony:
        """Return what this host knows, once its relay has ended and it answers no more."""
        relay, (opening, position) = self._relay, self._store.acknowledged()
        try:
            account = account_of_state(memory.replica_id, memory.engine.state).encode()
        except CrdtmemError as error:
            _log.warning("the budgets of %s cannot be read: %s", self._store.where, error)
            account = b""
        account = account if len(account) <= MOST_ACCOUNT_BYTES else b""
        known = position.ordinal, position.revision, relay.guests, relay.ended_with_lease, account
        return Testimony(opening.boot, relay.id, relay.id, Ending(opening.token, *known))
