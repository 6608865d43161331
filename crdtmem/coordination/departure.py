"""Takes this member out of its cluster for good, as ``crdtmem retire`` does.

1. The member refuses the writes of clients, and writes a *notice* to the system space. The notice
   names its *heir*: a reachable, lasting member that is not departing itself.
2. Once the heir has acknowledged the notice, the member transfers its rights of budgets to it, and
   writes the notice again. Deltas are joined in causal order, so a member that acknowledges a
   notice holds all that the author held when it wrote it.
3. Once nothing is left to hand over, it proposes its own eviction. Each promise follows that
   proposal, so the cut covers all writes before it. The eviction moves its tasks to another home.

*One member always stays.* An acknowledgement counts only once all that its sender wrote before it
is joined here (see ``Epoch.counted``). So if the heir has no notice then, any later notice of the
heir follows this member's, and cannot name it. Heirs thus form no cycle, and the last one stays. A
member also waits for the reachable members that name it as their heir, whose rights may be on their
way to it.

Until the proposal, a time-out or a restart withdraws the notice, and the member works on. Writes
after the proposal might lie beyond the cut, so they are refused for as long as it stands, also
after a restart. Only ``Evictions`` withdraws a proposal, if no other lasting member is left.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from crdtmem.coordination.decisions import PATIENCE_US, entries_of
from crdtmem.coordination.rights import RightsRequests
from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.policy import AUDIT_SPACE, SYSTEM_SPACE
from crdtmem.errors import Closed, ConditionFailed, CrdtmemError, LocalError, NotCovered
from crdtmem.membership.members import REGISTER, replica_text, system_entries
from crdtmem.membership.membership import Membership
from crdtmem.replica.effects import Effect, Reply
from crdtmem.replica.transaction import Operation, Transaction
from crdtmem.replica.wait_queue import no_longer_writes

NOTICE_PREFIX: Final = "departing:"
"""The key prefix of a member's notice, before its replica id; the value is the id of its heir."""

_CHECK_EVERY_US: Final = 20_000

Obstacle = Callable[[frozenset[int]], str]
"""Names the data that would be lost if only the given members stayed; empty if there is none."""


class Departed(NamedTuple):
    """The result of a departure: ``heir`` holds all writes and rights of this member.

    ``eviction`` is ``decided``; or ``proposed``, and the members complete it by themselves once
    those in ``awaited`` answer; or ``unconfirmed``, if no member is known to hold the proposal.
    """

    heir: int
    eviction: Literal["decided", "proposed", "unconfirmed"]
    awaited: tuple[int, ...] = ()


@dataclass(slots=True)
class Attempt:
    """A request to depart, and its progress."""

    ticket: Any
    deadline_us: int
    reachable: Callable[[], Collection[int]]
    obstacle: Obstacle | None
    # Committed with the proposal, after which nothing can be written.
    last_writes: tuple[Operation, ...] = ()
    heir: int = 0
    # The dot of the notice that the latest one replaces; ``None`` before the first is written.
    replaced: int | None = None
    # Whether a notice follows the last write of a client.
    is_drained: bool = False
    # How long the heir may take to acknowledge a notice, and when that time ends.
    patience_us: int = PATIENCE_US
    pass_over_us: int = 0
    waits_for: str = "its admission"


def departing() -> Closed:
    """Return the error for a write at a departing member; clients then try their next node."""
    return Closed(
        "this node retires from its cluster, and takes no more writes",
        hint="write through another node",
    )


class Departure:
    """The departure of one member. ``due`` runs at ``next_us``, and answers the attempt."""

    def __init__(self, membership: Membership, rights: RightsRequests) -> None:
        self._membership = membership
        self._replica, self._epoch = membership.replica, membership.epoch
        self._rights = rights
        self._attempt: Attempt | None = None
        self.next_us: int | None = None
        self.refuses_writes = False
        self.has_proposed = False
        """Whether this member has proposed its own eviction, in this process or an earlier one."""
        self.ends_process = False
        """Whether this process has proposed it, and so must not rejoin under a new replica id."""

    @property
    def is_running(self) -> bool:
        """Whether an attempt waits for its answer."""
        return self._attempt is not None

    def note_system_change(self) -> None:
        """Look at this member's proposal."""
        if self.has_proposed and self._replica.halted is None:
            # The proposal deletes the notice, so without both it was withdrawn.
            if not (self._proposal_dot() or self._notice_dot(self._epoch.own)):
                self.has_proposed = self.ends_process = False
                self.refuses_writes = self._rights.is_leaving = self.is_running

    def refuses(self, transaction: Transaction) -> bool:
        """Return whether ``refuses_writes`` applies: audit records pass until the proposal."""
        return self.has_proposed or {step.space for step in transaction.steps} != {AUDIT_SPACE}

    def start(self, now_us: int) -> list[Effect]:
        """Keep to a proposal that was made before a restart, and withdraw a notice."""
        self.refuses_writes = self.has_proposed = self._proposal_dot() is not None
        return self._withdraw(now_us) if self._notice_dot(self._epoch.own) else []

    def begin(self, attempt: Attempt, now_us: int) -> list[Effect]:
        """Begin to depart. The ticket's ``Reply`` has a ``Departed``, or an error."""
        if self._attempt is not None:
            error = ConditionFailed("this node is retiring already", hint="wait until it stops")
            return [Reply(attempt.ticket, error=error)]
        self._attempt = attempt
        self.refuses_writes = self._rights.is_leaving = True
        self.ends_process, self.next_us = self.has_proposed, now_us
        return self.due(now_us)

    def refuse(self, error: CrdtmemError) -> list[Effect]:
        """Answer the attempt with an error, if there is one."""
        attempt, self._attempt, self.next_us = self._attempt, None, None
        self.refuses_writes = self._rights.is_leaving = self.has_proposed
        return [] if attempt is None else [Reply(attempt.ticket, error=error)]

    def due(self, now_us: int) -> list[Effect]:
        """Take the next step of the attempt, or end it, if ``next_us`` has come."""
        attempt = self._attempt
        if attempt is None or self.next_us is None or 0 < self.next_us - now_us <= _CHECK_EVERY_US:
            return []
        self.next_us = now_us + _CHECK_EVERY_US
        if self.has_proposed:
            result = self._result(attempt, now_us)
            if result is None:
                return []
            self._attempt = self.next_us = None
            return [Reply(attempt.ticket, result)]
        if self._replica.halted is not None:
            return self.refuse(no_longer_writes(self._replica.halted))
        error: CrdtmemError
        try:
            effects = self._hand_over(attempt, now_us) if self._replica.writable else []
        except LocalError as refusal:
            effects, error = [], refusal
        else:
            if self.has_proposed or now_us < attempt.deadline_us:
                return effects
            error = NotCovered(
                f"this node has not retired: it was still waiting for {attempt.waits_for}",
                hint="keep its store; see `crdtmem doctor`, and repeat it with more time",
            )
        if attempt.replaced is not None:
            effects += self._withdraw(now_us)
        return [*effects, *self.refuse(error)]

    # ------------------------------------------------------------------ before the proposal

    def _hand_over(self, attempt: Attempt, now_us: int) -> list[Effect]:
        """Write the next notice or the proposal, if it is due. Raises ``ConditionFailed``."""
        epoch, state = self._epoch, self._replica.state
        staying, reachable = self._staying(), attempt.reachable()
        heirs = self._possible_heirs(staying)
        notice = self._notice_dot(epoch.own)
        if notice == attempt.replaced:
            attempt.waits_for = "its own store"
            return []
        attempt.waits_for = f"{self._names(heirs, 'or')} to acknowledge its writes"
        answering = [one for one in heirs if one in reachable]
        holders = self._holders(staying, notice)
        if not answering:
            return []
        if attempt.heir not in answering or not notice:
            attempt.heir = answering[0]
            return self._write_notice(attempt, now_us)
        if attempt.heir not in holders:
            # A member that hangs, or has just failed, still seems reachable.
            faster = [one for one in answering if one in holders]
            if not faster or now_us < attempt.pass_over_us:
                return []
            attempt.heir, attempt.patience_us = faster[0], 2 * attempt.patience_us
            return self._write_notice(attempt, now_us)
        transfers = self._rights.hand_over_transactions(state, [attempt.heir])
        if transfers or not attempt.is_drained:
            attempt.is_drained = True
            # The queued writes came before the notice; these wait for a context.
            effects = self._replica.refuse_queued(departing())
            for transfer in transfers:
                effects += self._replica.submit(None, transfer, now_us)
            return effects + self._write_notice(attempt, now_us)
        attempt.waits_for = self._outstanding(attempt, reachable, holders)
        if attempt.waits_for:
            return []
        try:
            proposal = self._membership.evictions.propose_retirement(epoch, state.vector)
        except ConditionFailed as refusal:
            if not refusal.details.get("passing"):
                raise
            attempt.waits_for = f"the other members: {refusal.message}"
            return []
        self.has_proposed = self.ends_process = True
        return self._write([*attempt.last_writes, _deletion(epoch.own), *proposal], now_us)

    def _outstanding(
        self, attempt: Attempt, reachable: Collection[int], holders: frozenset[int]
    ) -> str:
        """Return what has to happen before the proposal, or an empty text."""
        own, state = replica_text(self._epoch.own), self._replica.state
        givers = [
            member
            for member in sorted(self._epoch.members.intersection(reachable))
            if any(entry[1] == own for entry in entries_of(state, _place(member)))
        ]
        if givers:
            return f"{self._names(givers, 'and')} to retire first"
        if self._rights.awaits_rights(state):
            return "rights of a budget that it has asked for"
        return "" if attempt.obstacle is None else attempt.obstacle(holders)

    def _possible_heirs(self, staying: frozenset[int]) -> list[int]:
        """Return the possible heirs, the nearest first. Raises ``ConditionFailed`` without any."""
        epoch = self._epoch
        region = epoch.region_of(epoch.own)
        if not staying:
            raise ConditionFailed(
                "this node cannot retire: no lasting member would stay to keep the data",
                hint="let another node join first, or stop this one and keep its store",
            )
        return sorted(staying, key=lambda one: (epoch.region_of(one) != region, one))

    def _staying(self) -> frozenset[int]:
        """Return the other lasting members that neither depart nor are being evicted."""
        epoch, gone = self._epoch, self._membership.evictions.retiring
        others = epoch.voters - epoch.leaving - gone - {epoch.own}
        return frozenset(one for one in others if not self._notice_dot(one))

    def _holders(self, members: frozenset[int], dot: int) -> frozenset[int]:
        """Return the members whose counted acknowledgement covers a dot."""
        vector = self._replica.state.vector
        return frozenset(one for one in members if self._epoch.counted(one, vector).covers(dot))

    # ------------------------------------------------------------------ after the proposal

    def _result(self, attempt: Attempt, now_us: int) -> Departed | None:
        """Return the result once the eviction is decided, or waiting for that is of no use."""
        if self._membership.is_evicted:
            return Departed(attempt.heir, "decided")
        staying, dot = self._staying(), self._proposal_dot()
        # A replica that has halted for another reason joins no more votes.
        is_late = now_us >= attempt.deadline_us or self._replica.halted is not None
        if dot is None or not self._holders(staying, dot):
            return Departed(attempt.heir, "unconfirmed") if is_late else None
        awaited = self._membership.evictions.awaited(self._epoch, self._epoch.own) or frozenset()
        away = awaited.difference(attempt.reachable())
        if not (is_late or away):
            return None
        return Departed(attempt.heir, "proposed", tuple(sorted(away or awaited)))

    def _proposal_dot(self) -> int | None:
        own, proposals = self._epoch.own, self._membership.evictions.proposals
        return next((one.dot for one in proposals if one.victim == one.proposer == own), None)

    # ------------------------------------------------------------------ notices

    def _notice_dot(self, member: int) -> int:
        """Return the dot of a member's published notice, or 0."""
        return max((one[0] for one in entries_of(self._replica.state, _place(member))), default=0)

    def _write_notice(self, attempt: Attempt, now_us: int) -> list[Effect]:
        """Write this member's notice, and delete those of members that were lost as they left."""
        own, noticed = self._epoch.own, system_entries(self._replica.state, NOTICE_PREFIX)
        stale = [_deletion(member) for member, _ in noticed if member in self._epoch.settled]
        attempt.replaced, attempt.pass_over_us = self._notice_dot(own), now_us + attempt.patience_us
        heir = replica_text(attempt.heir)
        notice = Operation(SYSTEM_SPACE, REGISTER, _place(own)[1], "set", (heir,))
        return self._write([*stale, notice], now_us)

    def _withdraw(self, now_us: int) -> list[Effect]:
        return self._write([_deletion(self._epoch.own)], now_us)

    def _write(self, operations: list[Operation], now_us: int) -> list[Effect]:
        """Queue a transaction behind all others, so that it follows them in causal order."""
        transaction = Transaction(author="crdtmem")
        for operation in operations:
            transaction.add(operation)
        return self._replica.submit(None, transaction.finalize(self._replica.limits), now_us)

    def _names(self, members: Iterable[int], word: str) -> str:
        return f" {word} ".join(self._epoch.name_or_id(one) for one in members)


def _place(member: int) -> SpaceKey:
    return SYSTEM_SPACE, NOTICE_PREFIX + replica_text(member)


def _deletion(member: int) -> Operation:
    return Operation(SYSTEM_SPACE, REGISTER, _place(member)[1], "delete")
