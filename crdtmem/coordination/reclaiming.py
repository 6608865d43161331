"""Takes stranded rights of bounded counters back, each right once.

Two members that settled the same rights at once would double them. So a member first takes a lock:
it writes a *claim* to the system space, and goes on once the claim is causally stable and no other
member has an earlier one. Then it has joined all settlements before its own, since a claim is
deleted only after its settlements. This is Lamport's mutual exclusion (1978). Members of
every version take part, because they only have to acknowledge the claim. While a member is
unreachable the claim does not become stable, and no rights are taken back.

An *order* comes from an operator, who says how much was spent, or from the store's ``Account`` (see
``stranded``). The claim of an evicted member locks nothing. But that member may have settled and
spent the rights beyond its cut, so no account is used for the holders that its claim names.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from crdtmem.coordination.stranded import (
    Account,
    Settlement,
    StrandedIndex,
    own_transaction,
    place_order,
    rights_transaction,
    unspent,
)
from crdtmem.crdt.datatypes.log import canonical_order
from crdtmem.crdt.entries import Entry
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.table import State
from crdtmem.errors import CrdtmemError, NotCovered
from crdtmem.membership.members import REGISTER, Epoch, replica_text, system_entries
from crdtmem.replica.effects import Effect, Reply
from crdtmem.replica.transaction import Operation, Transaction
from crdtmem.replica.wait_queue import overloaded

CLAIM_PREFIX: Final = "reclaim:"
"""The key prefix of a member's claim, before its replica id; the value lists the former holders."""

_MOST_ORDERS: Final = 16
_AT_ONCE: Final = 200
"""How many settlements are committed together."""

_RETRY_US: Final = 10_000_000
"""How long after a refused commit a claim is deleted again, or the account used again."""


@dataclass(slots=True)
class _SettlementOrder:
    """A request to settle stranded rights, and its progress.

    ``ticket`` identifies the caller. An order that the replica derives from its own ``Account`` has
    no caller, and no ticket.
    """

    ticket: Any
    left: list[Settlement]
    deadline_us: int | None = None
    done: list[Settlement] = field(default_factory=list)
    has_lock: bool = False
    error: CrdtmemError | None = None


@dataclass(slots=True, unsafe_hash=True)
class ReclaimTicket:
    """Identifies a commit of the ``Reclaimer``: a settlement, or a change of its lock claim."""

    settlement: Settlement | None = None


class Reclaimer:
    """The orders of one replica to settle stranded rights, one after the other."""

    def __init__(self, epoch: Epoch, account: Account | None) -> None:
        self.index = StrandedIndex(epoch)
        self._epoch = epoch
        self._account = account
        self._waiting: deque[_SettlementOrder] = deque()
        self._order: _SettlementOrder | None = None
        self._uncommitted = 0
        self._is_due = False
        self._is_refused = False
        self._paused_until_us: int | None = None

    def recover(self, state: State) -> None:
        """Look at everything again, after a start or a snapshot: a crash may have left a claim."""
        self.index.forget()
        has_claim = self._epoch.own in dict(system_entries(state, CLAIM_PREFIX))
        self._is_due |= has_claim or self._account is not None

    def queue_order(
        self, ticket: Any, settlements: list[Settlement], deadline_us: int
    ) -> list[Effect]:
        """Queue an order. Its ``Reply`` has the settlements as they were written.

        It is refused with ``NotCovered`` if it does not have the lock by the deadline.
        """
        if len(self._waiting) >= _MOST_ORDERS:
            return [Reply(ticket, error=overloaded())]
        self._waiting.append(_SettlementOrder(ticket, settlements, deadline_us))
        self._is_due = True
        return []

    def refuse(self, error: CrdtmemError) -> list[Effect]:
        """Answer all orders with an error."""
        orders = [*self._waiting, *([self._order] if self._order else [])]
        self._waiting.clear()
        self._order = None
        return [Reply(one.ticket, error=error) for one in orders if one.ticket is not None]

    def note_change(self, *, system: bool = False) -> None:
        """Schedule the next check after a batch was published or a peer acknowledged one.

        ``system`` is true if the membership may have changed.
        """
        self._is_due |= self._order is not None or (system and self._account is not None)

    def note_commit(self, step: ReclaimTicket, reply: Reply) -> None:
        """Note the outcome of a commit."""
        self._uncommitted -= 1
        self._is_due = True
        self._is_refused |= reply.error is not None
        if self._order is None:
            return
        if reply.error is not None:
            self._order.error = reply.error
        elif step.settlement is not None and any(taken := reply.result.results[0]):
            self._order.done.append(Settlement(*step.settlement[:2], *taken))

    def next_us(self) -> int | None:
        """Return when ``due`` has something to do."""
        if self._is_due:
            return 0
        if self._paused_until_us is None and self._order is None and not self._waiting:
            return None
        times = [self._paused_until_us, *(order.deadline_us for order in self._waiting)]
        if self._order is not None and not self._order.has_lock and not self._uncommitted:
            times.append(self._order.deadline_us)
        return min((at_us for at_us in times if at_us is not None), default=None)

    def due(
        self, state: State, now_us: int
    ) -> tuple[list[tuple[ReclaimTicket, Transaction]], list[Effect]]:
        """Return the transactions to commit now, without finalizing, and the answers to orders."""
        self._is_due = False
        if self._is_refused:
            self._is_refused, self._paused_until_us = False, now_us + _RETRY_US
        elif self._paused_until_us is not None and self._paused_until_us <= now_us:
            self._paused_until_us = None
        claims = {replica: held[-1] for replica, held in system_entries(state, CLAIM_PREFIX)}
        late = [order for order in self._waiting if _is_late(order, now_us)]
        self._waiting = deque(order for order in self._waiting if not _is_late(order, now_us))
        answers: list[Effect] = [
            Reply(one.ticket, error=self._lock_timeout(claims)) for one in late
        ]
        if self._uncommitted:
            return [], answers
        order, own = self._order, claims.get(self._epoch.own)
        made: list[tuple[ReclaimTicket, Transaction]] = []
        if order is not None and order.error is None and own is not None:
            made = self._settle(order, claims, state, now_us)
            if not made and order.error is None and not order.has_lock:
                return [], answers
        if not made and own is not None and self._paused_until_us is None:
            made = [(ReclaimTicket(), self._claim(None))]
        elif not made:
            if order is not None and order.ticket is not None:
                answers.append(Reply(order.ticket, order.done, order.error))
            made = self._begin(claims, state)
        self._uncommitted = len(made)
        return made, answers

    def _begin(
        self, claims: dict[int, Entry], state: State
    ) -> list[tuple[ReclaimTicket, Transaction]]:
        """Take up the next order, if there is one, and return its claim."""
        self._order = self._waiting.popleft() if self._waiting else None
        if self._order is None and self._paused_until_us is None:
            proven = self._provable_settlements(claims, state)
            self._order = _SettlementOrder(None, proven) if proven else None
        if self._order is None:
            return []
        return [(ReclaimTicket(), self._claim({one.holder for one in self._order.left}))]

    def _settle(
        self, order: _SettlementOrder, claims: dict[int, Entry], state: State, now_us: int
    ) -> list[tuple[ReclaimTicket, Transaction]]:
        """Return the next settlements of an order, once it has the lock."""
        if not order.has_lock:
            epoch, own = self._epoch, claims[self._epoch.own]
            epoch.stable_vector(state.vector)
            if not epoch.is_stable(own[0]) or self._earlier_claimants(claims):
                order.error = self._lock_timeout(claims) if _is_late(order, now_us) else None
                return []
            order.has_lock = True
            if order.ticket is None:
                order.left = self._provable_settlements(claims, state)
        now, order.left = order.left[:_AT_ONCE], order.left[_AT_ONCE:]
        return [
            (ReclaimTicket(one), rights_transaction(one.place, "settle", *one[1:])) for one in now
        ]

    def _provable_settlements(self, claims: dict[int, Entry], state: State) -> list[Settlement]:
        """Return the settlements that follow from the ``Account`` of this store's retired id.

        The result is exact only under the lock: then every member has acknowledged the claim, and
        one whose vector ends at the cut has provably received no transfer from beyond it. Without
        the lock, the result only tells whether a claim is worth writing.
        """
        account, epoch = self._account, self._epoch
        if account is None or account.replica not in epoch.settled:
            return []
        holder, own = account.replica, claims.get(epoch.own)
        for claimant, (_, named, _) in claims.items():
            if claimant in epoch.settled and replica_text(holder) in named:
                return []

        def never_received(target: int) -> bool:
            seen = epoch.acknowledged(target)
            is_later = own is None or seen.covers(own[0])
            is_within = seen.get(holder, 0) <= epoch.settled[holder]
            return target in epoch.members and is_later and is_within

        places = [place for place, held in self.index.find(state).items() if holder in held]
        found = (
            unspent(account, one, state, never_received) for one in sorted(places, key=place_order)
        )
        return [one for one in found if one is not None]

    def _earlier_claimants(self, claims: dict[int, Entry]) -> list[int]:
        """Return the members whose claims come before that of this replica."""
        own, members = claims.get(self._epoch.own), self._epoch.members - {self._epoch.own}
        return [
            replica
            for replica, claim in claims.items()
            if replica in members and (own is None or canonical_order(claim) < canonical_order(own))
        ]

    def _lock_timeout(self, claims: dict[int, Entry]) -> NotCovered:
        epoch, own = self._epoch, claims.get(self._epoch.own)
        silent = [
            member
            for member in epoch.members - {epoch.own}
            if own is not None and not epoch.acknowledged(member).covers(own[0])
        ]
        awaited = sorted(silent or self._earlier_claimants(claims))
        names = ", ".join(epoch.name_or_id(one) for one in awaited)
        return NotCovered(
            f"no rights were taken back: every member has to agree, and this node still waits for "
            f"{names or 'their acknowledgements'}",
            hint="repeat it when `crdtmem members` shows all members alive; evict those that are "
            "lost for good",
            members=[replica_text(one) for one in awaited],
        )

    def _claim(self, holders: Iterable[int] | None) -> Transaction:
        """Return the transaction that writes this replica's claim, or with ``None`` deletes it."""
        key = CLAIM_PREFIX + replica_text(self._epoch.own)
        if holders is None:
            return own_transaction(Operation(SYSTEM_SPACE, REGISTER, key, "delete"))
        named = [replica_text(holder) for holder in sorted(holders)]
        return own_transaction(Operation(SYSTEM_SPACE, REGISTER, key, "set", (named,)))


def _is_late(order: _SettlementOrder, now_us: int) -> bool:
    return order.deadline_us is not None and order.deadline_us <= now_us
