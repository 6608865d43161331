"""Removes expired entries by the believed time, once no prolongation of them can be on its way.

An entry that another member can prolong waits for a round (``removal_rounds``), and for each absent
member that may hold it, or the write whose expiry it has kept. Two limits come before that wait,
and can cost a prolongation: a full node needs the room, and a limit on the history is a deadline
for the entry's bytes, which the wait extends by a thirtieth at most.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import Entry
from crdtmem.crdt.policy import IMPORTS_SPACE, Policy
from crdtmem.crdt.prolonging import expiry_dot
from crdtmem.crdt.table import State
from crdtmem.crdt.table_index import TASKS_LABEL
from crdtmem.crdt.units import DAY_US
from crdtmem.replica.clocks import Clocks
from crdtmem.replica.expiry import ExpiryQueue, Proof
from crdtmem.replica.removal_rounds import ANSWER_US, RemovalRounds
from crdtmem.replica.transaction import Operation, Transaction

_PART_OF_HISTORY: Final = 30
_POLL_US: Final = 250_000
"""The interval at which an open round is looked at."""

_WATCH_US: Final = 10_000_000
"""The interval at which absences are looked for, and followed."""

_REVIEW_US: Final = 600_000_000
"""The interval at which parked entries are judged again, since a limit may have come first."""

_PROLONGABLE: Final = frozenset(
    code for code, datatype in DATATYPES_BY_CODE.items() if "prolong" in datatype.operations
)


class Remover:
    """Decides when one replica writes the removals of its expired entries."""

    def __init__(self, own: int, queue: ExpiryQueue, policy_of: Callable[[SpaceName], Policy]):
        self._own = own
        self._queue = queue
        self._policy_of = policy_of
        self.rounds = RemovalRounds()
        self.is_full: Callable[[], bool] = lambda: False
        """Returns whether the node lacks memory; the engine sets it."""
        self.has_others = False
        """Whether the cluster has other members; the engine sets it."""
        self.is_watching = False
        """Whether other members have own writes to acknowledge, which shows who is absent."""
        self.history_us = 0
        """The node's own deadline for history; 0 without one."""
        self._again_us = self._looked_us = self._reviewed_us = 0
        # An idle replica writes a delta for its round, and again only if that one is lost.
        self._asked = 0, 0

    def next_us(self, clocks: Clocks) -> int | None:
        """Return the steady time at which ``due`` has something to do, or ``None``."""
        next_us = self._queue.next_us()
        if next_us is not None:
            next_us = min(next_us - clocks.believed_lead_us, clocks.judge_at_us)
            if next_us < self._again_us:
                return self._again_us
        if self.is_watching or self._queue.parked.keys:
            poll_us = self._looked_us + _WATCH_US
            return poll_us if next_us is None else min(next_us, poll_us)
        return next_us

    def due(self, state: State, clocks: Clocks, now_us: int) -> Transaction | None:
        """Return the next removals, or the delta of a round, or ``None``."""
        next_us = self.next_us(clocks)
        if next_us is None or next_us > now_us:
            return None
        rounds, believed_us, is_full = self.rounds, now_us + clocks.believed_lead_us, self.is_full()
        self._looked_us = now_us
        has_news = rounds.look(state.vector, believed_us, now_us)
        if has_news or is_full or now_us >= self._reviewed_us + _REVIEW_US:
            self._reviewed_us = now_us
            self._queue.review_parked()

        def proof_of(space: SpaceName, datatype: int, entry: Entry) -> Proof | None:
            if rounds.is_alone or datatype not in _PROLONGABLE or space[-1] == TASKS_LABEL:
                return None
            overdue_us = believed_us - (0 if is_full else self._most_wait_us(space, believed_us))
            heard_us = min(rounds.proven_for(entry[0]), rounds.proven_for(expiry_dot(entry)))
            return Proof(max(heard_us, min(overdue_us, rounds.proven_us)), rounds.proven_us)

        removals, needs_round = self._queue.due(believed_us, state, self._policy_of, proof_of)
        written = state.vector.get(self._own, 0)
        if not needs_round:
            rounds.watch(written, now_us)
            self.is_watching = bool(rounds.awaited) and not rounds.is_alone
            # A round without present members ends before its delta, which the absent must answer.
            is_owed = self._queue.parked.keys and written < rounds.last_sequence
            return self._round_delta(written, now_us) if removals is None and is_owed else removals
        self._again_us = now_us + _POLL_US
        if not rounds.awaited:
            rounds.begin(believed_us, written + 1, now_us)
        elif written < rounds.awaited:
            # The members' time to answer begins with the delta, however slow the disk is here.
            rounds.begin(believed_us, written + 1, now_us)
            if removals is None:
                return self._round_delta(written, now_us)
        return removals

    def _round_delta(self, written: int, now_us: int) -> Transaction | None:
        """Return the delta of a round, unless one is on its way to the disk."""
        if (written, now_us // ANSWER_US) == self._asked:
            return None
        self._asked, delta = (written, now_us // ANSWER_US), Transaction()
        delta.add(Operation(IMPORTS_SPACE, REGISTER, "round", "_empty_delta"))
        return delta

    def _most_wait_us(self, space: SpaceName, believed_us: int) -> int:
        """Return how long an expired entry of a space may wait for an absent member."""
        limits_us = self.history_us, (self._policy_of(space).history_days or 0) * DAY_US
        return min([one // _PART_OF_HISTORY for one in limits_us if one], default=believed_us)
