"""Decides what this replica does about evictions: promise, limit its inbox, or halt.

Garbage collection stops while a member is absent, because nothing becomes stable without it. Its
eviction ends that, but a replica that returns later must not bring collected entries back.
``eviction_votes`` defines proposals, promises and cuts. ``Evictions`` depends only on the state and
the acknowledgements, so a restart gives the same decisions.

*Which set to promise.* Never a smaller one than before, one without the final evictions, or one
with this replica; and only one that its survivors can carry, as far as is known here. In order:

1. a larger set that survivors have promised or that is decided: the one with the most promises, and
   of equals the earliest;
2. each proposal in canonical order, unless its proposer is in the set already. If two replicas
   propose to evict each other, the earlier proposal counts, so one of them stays;
3. the short-lived members in any survivor's promise. They cost no votes, so sets that differ only
   in them unite after a partition, without an operator.

*Whom to excuse.* The members that are away, and those that any open promise excuses. So the set
only grows until the eviction is closed, and the survivors come to agree on it. An excused member
makes no promise, but takes no more of the evicted than the survivors hold.

*Retirement.* A retiring member promises no further eviction, so two that retire at once never evict
each other. A voter names the other voters as its *heirs*; one of them accepts first, and all others
follow that promise. If all heirs have retired earlier, none has accepted, and the voter withdraws.

*Disagreement.* Survivors that were separated can promise sets of which neither contains the other.
Then nothing is decided or collected, and an alarm names both sides, until an operator proposes with
``forced``. A forced eviction has the same promises and cut, but the evicted replica counts in no
majority. Forced on both sides of a partition, it leaves two clusters (see ``Membership.rejoin``).

*Final cuts.* A cut is final when every survivor's counted acknowledgement covers all promises. One
survivor then closes the eviction for all. Replicas stop waiting for the evicted one only when that
is published. So every write made without the evicted replica follows the record that tells it to
halt, even after a larger eviction has replaced these promises.

After its promise, a replica takes deltas of the evicted only up to what a survivor is known to
hold, and after the decision nothing beyond the cut. A replica beyond a cut neither writes nor
joins, because what follows the cut was written without the deltas that it holds.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from crdtmem.crdt.entries import SEQUENCE_MASK
from crdtmem.crdt.limits import DEFAULT_LIMITS, Limits
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import ConditionFailed, InvalidValue, UnknownName
from crdtmem.membership.eviction_votes import (
    FORMER_PREFIX,
    PROMISE_PREFIX,
    PROPOSAL_PREFIX,
    RETIRE_PREFIX,
    DecidedEviction,
    EvictionProposal,
    Promise,
    carries,
    closing_operations,
    find_verdicts,
    named_by,
    promise_operation,
    proposal_operation,
    read_promises,
    read_proposals,
    replica_texts,
    retirement_operation,
    void_members,
    withdrawal_operation,
)
from crdtmem.membership.members import (
    Epoch,
    RecordChanges,
    records_of,
    replica_text,
)
from crdtmem.replica.effects import Alarm
from crdtmem.replica.transaction import Operation

_NONE: frozenset[int] = frozenset()

_CLOSED_AT_ONCE: Final = 200
_CLOSING_DELTAS: Final = 5
"""The most deltas that close one eviction."""


@dataclass(slots=True, unsafe_hash=True)
class SetCut:
    """Take no deltas of ``replica`` beyond ``last`` into the inbox, until the next ``SetCut``."""

    replica: int
    last: int


@dataclass(slots=True, unsafe_hash=True)
class Halt:
    """Stop writing and joining under this id for good; ``cuts`` are the last valid sequences."""

    reason: str
    cuts: dict[int, int]


Consequence = SetCut | Halt | Alarm


@dataclass(slots=True, unsafe_hash=True)
class Choice:
    """The set that a replica promises to evict, and the refused proposals with the reasons."""

    evicted: frozenset[int]
    forced: frozenset[int]
    refused: Mapping[int, str]
    excused: frozenset[int] = _NONE


@dataclass(slots=True, unsafe_hash=True)
class Weights:
    """How votes are counted now: which members are retiring.

    ``established`` are members that others have found established. A newcomer may never find that
    itself, since it takes no more deltas of the evicted, whose acknowledgements then do not count.
    """

    retiring: frozenset[int] = _NONE
    established: frozenset[int] = _NONE


_EQUAL: Final = Weights()


def choose(
    epoch: Epoch,
    proposals: list[EvictionProposal],
    promises: Mapping[int, Promise],
    verdicts: list[DecidedEviction],
    final: Iterable[int] = (),
    weights: Weights = _EQUAL,
) -> Choice:
    """Return the set that this replica must promise now: its former one, or a larger one.

    ``final`` are the replicas whose eviction is final, and not closed.
    """
    own = promises.get(epoch.own)
    evicted, forced = (_NONE, _NONE) if own is None else (own.evicted, own.forced)
    evicted = evicted.union(final)
    # Force frees a retiring member whose heirs are lost.
    by_force = {one.victim for one in proposals if one.forced and one.proposer == epoch.own}
    is_freed = any(one.victim == epoch.own and one.heirs & by_force for one in proposals)
    if epoch.own in weights.retiring and not is_freed:
        return Choice(evicted, forced, {})
    proposals = _without_revocable(epoch.own, proposals, promises)
    weightless = epoch.members - epoch.voters
    decided = {verdict.evicted for verdict in verdicts}
    while True:
        larger = _most_promised(epoch, promises, decided, evicted, forced, weights)
        if larger is not None:
            evicted, forced = larger
            continue
        refused: dict[int, str] = {}
        for proposal in proposals:
            if proposal.victim in evicted:
                if proposal.forced and proposal.proposer not in evicted:
                    forced |= {proposal.victim}
                continue
            reason = _refusal(epoch, proposal, evicted, forced, weights)
            if reason is None:
                evicted |= {proposal.victim}
                forced |= {proposal.victim} if proposal.forced else _NONE
                break
            refused[proposal.victim] = reason
        else:
            promised = (vote.evicted for vote in promises.values() if vote.author not in evicted)
            united = evicted | (_NONE.union(*promised) & weightless) - {epoch.own}
            if united == evicted or not _can_carry(epoch, united, forced, weights):
                return Choice(evicted, forced, refused)
            evicted = united


def _without_revocable(
    own: int, proposals: list[EvictionProposal], promises: Mapping[int, Promise]
) -> list[EvictionProposal]:
    """Return the proposals without those retirements that may yet be withdrawn.

    A retirement stands if a member has accepted it, or an heir is this replica or retired later.
    """
    accepted = _NONE.union(*(vote.retiring for vote in promises.values()))
    later, kept = {own}, []
    for proposal in reversed(proposals):
        if not proposal.heirs or proposal.heirs & later or proposal.victim in accepted:
            kept.append(proposal)
        if proposal.heirs:
            later.add(proposal.victim)
    return kept[::-1]


def _most_promised(
    epoch: Epoch,
    promises: Mapping[int, Promise],
    decided: set[frozenset[int]],
    evicted: frozenset[int],
    forced: frozenset[int],
    weights: Weights,
) -> tuple[frozenset[int], frozenset[int]] | None:
    """Return the set larger than ``evicted`` with the most promises, and its forced evictions."""
    support: dict[frozenset[int], list[Promise]] = {}
    for promise in promises.values():
        if promise.author in epoch.records and promise.author not in evicted:
            support.setdefault(promise.evicted, []).append(promise)
    found: list[tuple[int, int, int, frozenset[int], frozenset[int]]] = []
    for larger, votes in support.items():
        absent = forced.union(*(vote.forced for vote in votes))
        if not larger > evicted or epoch.own in larger:
            continue
        if larger in decided or _can_carry(epoch, larger, absent, weights):
            order, dot = min((vote.order, vote.dot) for vote in votes)
            found.append((-len(votes), order, dot, larger, absent))
    # A dot belongs to one promise, so the sets themselves are never compared.
    return min(found)[3:] if found else None


def _refusal(
    epoch: Epoch,
    proposal: EvictionProposal,
    evicted: frozenset[int],
    forced: frozenset[int],
    weights: Weights,
) -> str | None:
    """Return why this replica refuses a proposal, or ``None`` if it accepts it."""
    if proposal.victim == epoch.own:
        return "it is this replica"
    if proposal.victim not in epoch.records or proposal.proposer not in epoch.records:
        return "it or its proposer is not known as a member here"
    if proposal.proposer in evicted:
        return "its proposer is being evicted"
    if proposal.forced:
        forced |= {proposal.victim}
    if not _can_carry(epoch, evicted | {proposal.victim}, forced, weights):
        return "the members that would stay are not a majority"
    return None


def _can_carry(
    epoch: Epoch, evicted: frozenset[int], forced: frozenset[int], weights: Weights
) -> bool:
    """Return whether the members outside ``evicted`` could carry its eviction."""
    established = epoch.established() | weights.established
    staying, retiring = epoch.members - evicted, weights.retiring & evicted
    return carries(staying, epoch.members, established, forced, epoch.short_lived, retiring)


class Evictions:
    """The state of all evictions as one replica sees them.

    Call ``refresh`` after every publish that touched the system space, and ``react`` after that and
    after acknowledgements. Call both only while no flight is out: then the published state is all
    that was taken.

    ``final`` are the final cuts in plain promises (see ``old_forms``), and ``closed`` those with a
    record of their own; the proposals, promises and verdicts here omit the latter. While
    ``is_idle``, no eviction is in progress, and ``react`` has nothing to do.
    """

    def __init__(self, own: int, limits: Limits = DEFAULT_LIMITS) -> None:
        self.own = own
        self._closed_at_once = max(1, min(_CLOSED_AT_ONCE, limits.batch_deltas // _CLOSING_DELTAS))
        self.proposals: list[EvictionProposal] = []
        self.promises: dict[int, Promise] = {}
        self.verdicts: list[DecidedEviction] = []
        self.refused: Mapping[int, str] = {}
        self.received_cuts: dict[int, int] = {}
        self.final: dict[int, int] = {}
        self.allowed: dict[int, int] = {}
        self.closed: dict[int, int] = {}
        self.is_idle = False
        self._changes = RecordChanges(PROPOSAL_PREFIX, PROMISE_PREFIX, RETIRE_PREFIX, FORMER_PREFIX)
        # Closed and received cuts that are not settled in the epoch yet.
        self._arriving: dict[int, int] = {}
        # The replicas in ``allowed`` whose limit is no final cut.
        self._limited: frozenset[int] = _NONE
        # Whether our retirement is written but not published; it binds us already.
        self._is_retirement_queued = False
        self._excused: frozenset[int] = _NONE
        self._halted = False
        self._raised: dict[str, Alarm] = {}

    # ------------------------------------------------------------------ the operator

    def propose(
        self, epoch: Epoch, vector: VersionVector, *victims: int, forced: bool = False
    ) -> list[Operation]:
        """Return the writes that propose to evict ``victims``; none for a final eviction.

        ``vector`` is what is published. With ``forced``, the victims count in no majority; the
        module's docstring names the risk. If that is not enough, the evictions that this replica
        has promised already are forced too.

        Raises ``InvalidValue`` for this replica itself, ``UnknownName`` for a replica that is no
        member, and ``ConditionFailed`` if the proposal cannot succeed: the members that would stay
        are no majority, or this replica is being evicted.
        """
        if self.own in victims:
            raise InvalidValue(
                "a replica does not evict itself", hint="run the eviction on a node that stays"
            )
        if unknown := [victim for victim in victims if victim not in epoch.records]:
            raise UnknownName(
                f"no member has the replica id {_names(unknown)}",
                hint="'crdtmem status' lists the members",
            )
        named = epoch.members.intersection(victims)
        if not named:
            return []
        against = [author for author, vote in self.promises.items() if self.own in vote.evicted]
        if epoch.members.intersection(against) and not forced:
            raise ConditionFailed(
                f"this replica is itself being evicted, by {_names(against)}",
                hint="run the eviction on a node that stays",
            )
        epoch.stable_vector(vector)
        own, weights = self.promises.get(self.own), self._weights(epoch)
        evicted = (own.evicted if own else _NONE) | named
        absent = (own.forced if own else _NONE) | (named if forced else _NONE)
        if not _can_carry(epoch, evicted, absent, weights):
            if not forced:
                raise _no_majority(epoch, evicted, absent, weights)
            named |= evicted & epoch.members - absent
        return [proposal_operation(victim, forced=forced) for victim in sorted(named)]

    def propose_retirement(self, epoch: Epoch, vector: VersionVector) -> list[Operation]:
        """Return the write that proposes to evict this replica; the caller must submit it.

        Raises ``ConditionFailed`` for a voter that the cluster still needs.
        ``details["passing"]`` is true if a later call may succeed.
        """
        retiring = self.retiring
        if self.own in retiring:
            return []
        epoch.stable_vector(vector)
        heirs = _require_heirs(epoch, retiring) if self.own in epoch.voters else _NONE
        self._is_retirement_queued = True
        return [retirement_operation(self.own, heirs)]

    @property
    def retiring(self) -> frozenset[int]:
        """The members whose proposal to be evicted themselves is published."""
        return frozenset(one.victim for one in self.proposals if one.victim == one.proposer)

    def _weights(self, epoch: Epoch) -> Weights:
        """Return how votes count."""
        retiring = self.retiring | ({self.own} if self._is_retirement_queued else _NONE)
        established = _NONE.union(
            *(one.heirs for one in self.proposals),
            *(vote.established for vote in self.promises.values()),
        )
        return Weights(retiring, established & epoch.members)

    # ------------------------------------------------------------------ guards

    def admits(
        self, newcomer_vector: Mapping[int, int], own_vector: Mapping[int, int]
    ) -> int | None:
        """Return the evicted replica that prevents the admission of a newcomer, or ``None``.

        The newcomer holds more deltas of that replica than its sponsor, and some may lie beyond the
        cut.
        """
        for replica in sorted(self.allowed.keys() | self.received_cuts.keys()):
            if newcomer_vector.get(replica, 0) > own_vector.get(replica, 0):
                return replica
        return None

    def may_join(self, vector: Mapping[int, int]) -> bool:
        """Return whether a snapshot at ``vector`` may be joined now."""
        return all(vector.get(replica, 0) <= last for replica, last in self.allowed.items())

    def note_cuts(self, cuts: Mapping[int, int]) -> None:
        """Record final cuts that came with a snapshot or a peer's refusal, for ``react``."""
        self.received_cuts.update(cuts)
        self._arriving.update(cuts)
        self.is_idle = False

    # ------------------------------------------------------------------ the state machine

    def refresh(self, state: State) -> None:
        """Read proposals and promises from the system space again."""
        self.is_idle = False
        changed, closed = self._changes.read(state), self.closed
        if not changed:
            return
        for replica in changed:
            for _, last, _ in records_of(state, FORMER_PREFIX, replica):
                if type(last) is int and last >= 0 and replica not in closed:
                    closed[replica] = self._arriving[replica] = last
        self.proposals = [
            one
            for one in read_proposals(state)
            if one.victim not in closed and one.proposer not in closed
        ]
        self._is_retirement_queued &= self.own not in self.retiring
        self.promises = {
            author: vote.without(closed)
            for author, vote in read_promises(state).items()
            if author not in closed
        }
        current = {author: vote for author, vote in self.promises.items() if self._is_current(vote)}
        self.verdicts = list(find_verdicts(current))
        self.final = {
            replica: last
            for _, vote in sorted(self.promises.items())
            for replica, last in vote.settled.items()
        }

    def _is_current(self, vote: Promise) -> bool:
        """Return whether the whole set of a promise contains all closed evictions."""
        return vote.omitted >= len(self.closed)

    def react(
        self, epoch: Epoch, vector: VersionVector
    ) -> tuple[list[Operation], list[Consequence]]:
        """Return the operations to write, as one transaction, and the consequences.

        ``vector`` is what is published; no flight may be out. The caller carries out the
        consequences before it stages anything else.
        """
        if self.is_idle or self._halted:
            return [], []
        if not (self.proposals or self.promises or self._arriving or self._limited):
            self.is_idle = True
            return [], []
        halt = self._must_halt(epoch, vector)
        if halt is not None:
            self._halted = True
            return [], [halt]
        if not epoch.is_member:
            return [], list(self._cuts_of(epoch, self._limits(epoch, _NONE, vector)))
        finals = self._settle(epoch, vector)
        epoch.stable_vector(vector)
        weights = self._weights(epoch)
        choice = choose(epoch, self.proposals, self.promises, self.verdicts, self.final, weights)
        self._excused = self._to_excuse(epoch, choice.evicted)
        choice = replace(choice, excused=self._excused)
        self.refused = choice.refused
        epoch.leaving = frozenset(one for one in choice.evicted if one not in epoch.settled)
        operations = self._votes(epoch, choice, vector)
        consequences: list[Consequence] = [
            *self._cuts_of(epoch, self._limits(epoch, choice.evicted, vector)),
            *self._new_alarms(epoch, choice),
            *finals,
        ]
        self._arriving = {
            replica: last
            for replica, last in self._arriving.items()
            if replica not in epoch.settled
        }
        self.is_idle = not (operations or self._arriving or self._is_in_progress(epoch))
        return operations, consequences

    def _to_excuse(self, epoch: Epoch, evicted: frozenset[int]) -> frozenset[int]:
        """Return the members whose promise the eviction of a set does not wait for."""
        votes = [vote for vote in self.promises.values() if vote.evicted]
        excused = epoch.away.union(*(vote.excused for vote in votes if vote.author not in evicted))
        return excused - evicted if evicted else _NONE

    def _is_in_progress(self, epoch: Epoch) -> bool:
        """Return whether a member proposes or promises to evict a member."""
        members = epoch.members
        return any({one.victim, one.proposer} <= members for one in self.proposals) or any(
            author in members and vote.evicted & members for author, vote in self.promises.items()
        )

    def _final_cuts(self, epoch: Epoch) -> dict[int, int]:
        """Return the final cuts, except the closed and received ones that are carried out."""
        cuts = {**self._arriving, **self.final}
        return {replica: epoch.settled.get(replica, last) for replica, last in cuts.items()}

    def _settle(self, epoch: Epoch, vector: VersionVector) -> list[Alarm]:
        """Settle each final cut up to which all deltas have arrived, and return the alarms."""
        alarms = []
        for replica, last in sorted(self._final_cuts(epoch).items()):
            if replica in epoch.settled or vector.get(replica, 0) < last:
                continue
            epoch.settle(replica, last)
            # A start or a join does not report each member that has ever left.
            if replica in epoch.leaving or replica not in self.closed:
                victim = replica_text(replica)
                name = epoch.name_of(replica) or "a member"
                words = f"the eviction of {name} ({victim}) is final, at sequence {last}"
                alarms.append(Alarm("eviction_final", words, {"victim": victim, "last": last}))
        return alarms

    def _votes(self, epoch: Epoch, choice: Choice, vector: VersionVector) -> list[Operation]:
        """Return the writes that are due next: closing records, a withdrawal, or our promise."""
        # Our promise has no final cuts, so those of plain ones are closed before it.
        cuts = {one: epoch.settled[one] for one in choice.evicted - epoch.leaving}
        if not cuts and self.own == self._closer(epoch, choice):
            cuts.update(self._newly_final(epoch, choice, vector))
        if cuts:
            return closing_operations(dict(sorted(cuts.items())[: self._closed_at_once]))
        if self._must_withdraw(epoch):
            return [withdrawal_operation(self.own)]
        if not choice.evicted or self.own in choice.excused:
            return []
        own = promised = self.promises.get(self.own)
        if promised is None or not (
            _is_same_round(promised, choice) and self._is_current(promised)
        ):
            taken = {replica: vector.get(replica, 0) for replica in choice.evicted}
            established = epoch.established() | self._weights(epoch).established
            promised = Promise(self.own, taken, epoch.members, established, {}, _NONE, 0, 0)
        promised = replace(
            promised,
            forced=choice.forced & choice.evicted,
            short_lived=epoch.short_lived & promised.members,
            retiring=self.retiring & choice.evicted,
            omitted=len(self.closed),
            excused=choice.excused,
        )
        return [] if promised == own else [promise_operation(promised)]

    def _closer(self, epoch: Epoch, choice: Choice) -> int | None:
        """Return the survivor that closes the chosen eviction: the oldest, if possible a voter."""
        voters = epoch.voters
        return min(
            epoch.members - choice.evicted - choice.excused,
            key=lambda one: (one not in voters, epoch.records[one].order, one),
            default=None,
        )

    def _must_withdraw(self, epoch: Epoch) -> bool:
        """Return whether each heir of this member has retired before it, or was evicted."""
        staying = set(epoch.members)
        for proposal in self.proposals:
            if proposal.heirs:
                if proposal.victim == self.own:
                    return staying.isdisjoint(proposal.heirs)
                staying.discard(proposal.victim)
        return False

    def _must_halt(self, epoch: Epoch, vector: VersionVector) -> Halt | None:
        """Return why this replica has to halt: it is evicted, or beyond a cut; else ``None``."""
        cuts = self._final_cuts(epoch)
        for verdict in self.verdicts:
            cuts = {**{one: epoch.settled.get(one, at) for one, at in verdict.cut.items()}, **cuts}
        beyond = [origin for origin, last in cuts.items() if vector.get(origin, 0) > last]
        if not beyond and self.own not in cuts:
            return None
        cuts.update(epoch.settled)
        if self.own in cuts:
            evictors = next((v.survivors for v in self.verdicts if self.own in v.evicted), _NONE)
            by = f" by {_names(evictors)}" if evictors else ""
            return Halt(f"this replica was evicted{by}, at sequence {cuts[self.own]}", cuts)
        if self.own in void_members(epoch.records, cuts):
            reason = "this replica's admission lies beyond the cut of its sponsor"
        else:
            reason = f"this replica holds what lies beyond the cut of {_names(beyond)}"
        return Halt(reason, cuts)

    def _newly_final(
        self, epoch: Epoch, choice: Choice, vector: VersionVector
    ) -> Mapping[int, int]:
        """Return the cuts that are final now and that this replica has not published as final."""
        for verdict in self.verdicts:
            if (
                _is_same_round(verdict, choice)
                and not verdict.evicted <= epoch.settled.keys()
                and all(
                    epoch.counted(survivor, vector).dominates(verdict.promises)
                    for survivor in verdict.survivors
                )
            ):
                return verdict.cut
        return {}

    def _limits(
        self, epoch: Epoch, evicted: frozenset[int], vector: VersionVector
    ) -> dict[int, int]:
        """Return the last sequence of each evicted replica that may be taken now.

        This replica is bound by its own promise, and by every promise that does not name it,
        because the author of that one does not wait for a promise of this replica.
        """
        own, excused = self.promises.get(self.own), self._excused
        is_promised = own is not None and (own.evicted, own.excused) == (evicted, excused)
        former = own.members if own is not None and is_promised else epoch.members
        constraints = {(evicted, frozenset(former), excused)}
        constraints.update(
            (one.evicted, one.members, one.excused) for one in self._made_without_us()
        )
        limits: dict[int, int] = {}
        for given_up, members, absent in constraints:
            for replica, held in self._held(epoch, members, given_up, absent).items():
                last = max(vector.get(replica, 0), held)
                limits[replica] = min(last, limits.get(replica, last))
        for verdict in self.verdicts:
            if verdict.evicted >= evicted and verdict.evicted | verdict.excused >= excused:
                limits.update(verdict.cut)
        limits = {replica: epoch.settled.get(replica, last) for replica, last in limits.items()}
        return {**limits, **self._final_cuts(epoch)}

    def _made_without_us(self) -> list[Promise]:
        """Return the promises of members that did not know this replica yet, or excuse it."""
        return [
            vote
            for vote in self.promises.values()
            if self.own not in vote.members - vote.excused and vote.author not in self.final
        ]

    def _held(
        self,
        epoch: Epoch,
        members: frozenset[int],
        evicted: frozenset[int],
        excused: frozenset[int],
    ) -> dict[int, int]:
        """Return the last sequence of each evicted replica that a survivor is known to hold."""
        survivors = named_by(self.promises, members, evicted | excused)
        votes = [self.promises[survivor] for survivor in survivors & self.promises.keys()]
        return {
            replica: max(
                [epoch.acknowledged(survivor).get(replica, 0) for survivor in survivors]
                + [vote.taken.get(replica, 0) for vote in votes],
                default=0,
            )
            for replica in evicted
        }

    def beyond_at_birth(self, epoch: Epoch, vector: Mapping[int, int]) -> dict[int, int]:
        """Return the evicted replicas of which this newcomer holds too much, with their limits.

        Promises made before its admission do not name it, and their authors take no more of the
        evicted than the named members hold. If the newcomer took more, for example from the evicted
        replica itself, they could never join its writes. So it has to start again before it writes.
        """
        beyond: dict[int, int] = {}
        for vote in self._made_without_us():
            for replica, held in self._held(
                epoch, vote.members, vote.evicted, vote.excused
            ).items():
                if vector.get(replica, 0) > held:
                    beyond[replica] = min(held, beyond.get(replica, held))
        return beyond

    def _cuts_of(self, epoch: Epoch, limits: dict[int, int]) -> Iterator[SetCut]:
        """Yield the limits that changed, for the inbox."""
        for replica in sorted(self._limited - limits.keys()):
            # The author of the promise that bound us was evicted.
            del self.allowed[replica]
            yield SetCut(replica, SEQUENCE_MASK)
        for replica, last in sorted(limits.items()):
            if self.allowed.get(replica) != last:
                yield SetCut(replica, last)
        self.allowed.update(limits)
        self._limited = frozenset(replica for replica in limits if replica not in epoch.settled)

    def _new_alarms(self, epoch: Epoch, choice: Choice) -> Iterator[Alarm]:
        """Yield the alarms about contested and refused evictions, each once per change."""
        alarms: dict[str, Alarm] = {}
        for author, vote in sorted(self.promises.items()):
            if author in choice.evicted or author == self.own or author not in epoch.records:
                continue
            others = vote.evicted - choice.evicted
            if others and not (self._is_retirement_queued or self.own in self.retiring):
                alarms[f"{author:x}"] = Alarm(
                    "eviction_contested",
                    f"{replica_text(author)} evicts {_names(others)}, this replica does not",
                    {"member": replica_text(author), "evictees": replica_texts(others)},
                )
        for victim, reason in sorted(choice.refused.items()):
            alarms[f"{victim:x} {reason}"] = Alarm(
                "eviction_refused",
                f"this replica refuses to evict {replica_text(victim)}: {reason}",
                {"victim": replica_text(victim), "reason": reason},
            )
        for name in sorted(alarms.keys() - self._raised.keys()):
            yield alarms[name]
        self._raised = alarms

    def awaited(self, epoch: Epoch, victim: int) -> frozenset[int] | None:
        """Return the members that an eviction in progress waits for; ``None`` without one.

        Each survivor has to promise it, and then to acknowledge the promises.
        """
        leaving = epoch.leaving.union(proposal.victim for proposal in self.proposals)
        if victim not in leaving or victim in epoch.settled:
            return None
        promised = {author for author, vote in self.promises.items() if victim in vote.evicted}
        return epoch.members - leaving - promised - epoch.away - self._excused

    @property
    def disputes(self) -> list[Alarm]:
        """The alarms about evictions that are contested or refused now."""
        return list(self._raised.values())


def _is_same_round(one: Promise | DecidedEviction, choice: Choice) -> bool:
    return (one.evicted, one.excused) == (choice.evicted, choice.excused)


def _names(replicas: Any) -> str:
    return ", ".join(replica_texts(replicas))


def _require_heirs(epoch: Epoch, retiring: frozenset[int]) -> frozenset[int]:
    """Return the voters that stay; raises ``ConditionFailed`` unless this one may retire."""
    staying = epoch.voters - retiring - {epoch.own}
    if not staying - epoch.leaving:
        raise ConditionFailed(
            "no lasting member would stay without this one",
            hint="add a node that is not short-lived first, or stop this one and keep its store",
            passing=False,
        )
    if opposed := staying & epoch.leaving:
        words = f"the eviction of {_described(epoch, opposed)} still needs this member's vote"
    elif recent := epoch.voters - epoch.established():
        words = f"not every member knows {_described(epoch, recent)} yet"
    else:
        return staying
    hint = "try again once all members are reachable or evicted; `crdtmem members` lists them"
    raise ConditionFailed(words, hint=hint, passing=True)


def _no_majority(
    epoch: Epoch, evicted: frozenset[int], forced: frozenset[int], weights: Weights
) -> ConditionFailed:
    """Return the error for evictions that the remaining members cannot carry.

    ``details["passing"]`` is true if acknowledgements that are on their way may change that.
    """
    present = epoch.members - forced
    counting = present - epoch.short_lived - (weights.retiring & evicted) or present
    known = (epoch.established() | weights.established) & counting
    staying = counting - evicted
    is_passing = 2 * len(staying) > len(counting)
    if is_passing:
        words = (
            f"of the {len(known)} members that every member knows, {len(known - evicted)} would "
            f"stay, which is not a majority; {_described(epoch, staying - known)} joined while "
            "another was away, and does not count yet"
        )
    else:
        kind = "members" if counting == present else "lasting members"
        words = f"{len(staying)} of {len(counting)} {kind} would stay, which is not a majority"
    lost = _described(epoch, evicted - epoch.settled.keys())
    return ConditionFailed(
        f"without {lost}, {words}",
        hint="acknowledgements may take ten seconds to spread, so try again first; then, only if "
        "the missing members are gone for good, evict each of them with --force",
        passing=is_passing,
    )


def _described(epoch: Epoch, replicas: Iterable[int]) -> str:
    """Return members as ``region/node (id)``."""
    records = (epoch.records[replica] for replica in sorted(replicas) if replica in epoch.records)
    return ", ".join(
        f"{member.region}/{member.node or '?'} ({replica_text(member.replica)})"
        for member in records
    )
