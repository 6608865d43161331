"""Counts the votes for evictions: reads proposals and promises, and decides sets and cuts.

The members that stay must agree on the last delta of an evicted replica that counts, although they
hold different ones and cannot ask that replica.

- An operator *proposes*. Each replica that agrees *promises*: an ordinary write with the whole set
  that it evicts, the last sequence that it holds of each, and the members that it knows. From then
  on it takes deltas of the evicted only up to what a survivor is known to hold.
- The *survivors* of a set are all members outside it that a survivor's promise names. If each has
  promised exactly this set, and they carry it, it is *decided*. The *cut* of an evicted replica is
  the highest sequence that a survivor held. A further eviction is a larger set, in a new round.
- Survivors *carry* a set if they are a majority of the members that they name, and a majority of
  the established ones, whose admission every member has joined. Otherwise one side of a partition
  could admit new members until it has a majority. Members whose eviction is final or *forced* do
  not count.

*Voters.* Short-lived members promise like all survivors, but count in no majority while a lasting
member is left. A member's kind never changes, so all sides of a partition count the same voters. A
*retiring* member has proposed its own eviction. It has no open promise against a voter that stays,
and makes no further one (see ``eviction``). So it is in no opposing majority, and does not count.

*Excused members.* An eviction does not wait for short-lived members that are away. A promise names
them as excused, and they are no survivors: only promises with equal sets of both kinds make a
round. An excused member stays a member, and halts if it turns out to hold deltas beyond a cut.

*Closed evictions.* A final cut gets a record of its own, which *closes* the eviction, and promises
give only the number of closed evictions. A reader holds all that the author had closed, so that
number shows whether the whole sets are equal. A round thus costs the same after any number of
former members.

A replica's promises only grow. Two decided sets share a survivor, unless an eviction was forced. No
survivor's vector exceeds a cut. Joint majorities come from Raft (Ongaro and Ousterhout), the cut
from the flush of virtual synchrony (Birman and Joseph).
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, Entry
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.membership.members import (
    AWAY_PREFIX,
    REGISTER,
    Member,
    replica_of_key,
    replica_text,
    system_entries,
)
from crdtmem.membership.old_forms import plain_vote
from crdtmem.replica.transaction import Operation

PROPOSAL_PREFIX: Final = "evict:"
PROMISE_PREFIX: Final = "promise:"

FORMER_PREFIX: Final = "former:"
"""The key prefix, before a replica id, of the final cut of a former member."""

RETIRE_PREFIX: Final = "retire:"
"""The key prefix, before a replica id, of a member's proposal to be evicted itself."""

_ROW: Final = struct.Struct(">QB")
_NONE: Final[frozenset[int]] = frozenset()


@dataclass(frozen=True, slots=True)
class EvictionProposal:
    """A proposal to evict ``victim``, written by ``proposer``; a retiring member is both.

    ``heirs`` are the voters that a retiring voter expects to stay. All of them are established.
    """

    victim: int
    proposer: int
    forced: bool
    order: int
    dot: int
    heirs: frozenset[int] = _NONE


@dataclass(slots=True, unsafe_hash=True)
class Promise:
    """A survivor's vote for an eviction. Replicas are named by their ids.

    ``taken`` maps each evicted replica to the last sequence that the author held. ``members`` are
    all replicas ever admitted, as far as the author knew; ``established`` are those whose admission
    was stable at the author. ``settled`` has the final cuts of a plain promise (see ``old_forms``).
    ``forced`` are those whose eviction an operator forced, ``retiring`` those that proposed it
    themselves. ``omitted`` counts the evicted replicas that all these fields leave out, because
    their evictions are closed. ``excused`` are members whose promise is not needed.
    """

    author: int
    taken: Mapping[int, int]
    members: frozenset[int]
    established: frozenset[int]
    settled: Mapping[int, int]
    forced: frozenset[int]
    order: int
    dot: int
    short_lived: frozenset[int] = _NONE
    retiring: frozenset[int] = _NONE
    omitted: int = 0
    excused: frozenset[int] = _NONE

    @property
    def evicted(self) -> frozenset[int]:
        """The whole set that the author evicts."""
        return frozenset(self.taken)

    def without(self, closed: Collection[int]) -> Promise:
        """Return this promise without the replicas whose evictions are closed."""
        gone = frozenset(
            one for one in (*self.members, *self.taken, *self.excused) if one in closed
        )
        return replace(
            self,
            taken={one: last for one, last in self.taken.items() if one not in gone},
            members=self.members - gone,
            established=self.established - gone,
            settled={one: last for one, last in self.settled.items() if one not in gone},
            forced=self.forced - gone,
            short_lived=self.short_lived - gone,
            retiring=self.retiring - gone,
            excused=self.excused - gone,
            omitted=self.omitted + len(self.evicted & gone),
        )


@dataclass(slots=True, unsafe_hash=True)
class DecidedEviction:
    """A decided eviction: the evicted, the survivors, the cuts, and the dots of the promises."""

    evicted: frozenset[int]
    survivors: frozenset[int]
    cut: Mapping[int, int]
    promises: VersionVector
    excused: frozenset[int] = _NONE

    def is_beyond(self, replica: int, vector: Mapping[int, int]) -> bool:
        """Return whether a replica with this vector is evicted, or holds deltas beyond a cut."""
        return replica in self.evicted or any(
            vector.get(origin, 0) > last for origin, last in self.cut.items()
        )


def proposal_operation(victim: int, *, forced: bool) -> Operation:
    """Return the write that proposes to evict ``victim``; its dot names the proposer."""
    return _write(PROPOSAL_PREFIX, victim, "set", {"forced": True} if forced else {})


def retirement_operation(own: int, heirs: Iterable[int]) -> Operation:
    """Return the write by which a member proposes its own eviction.

    It has a key of its own, so that no other member's proposal supersedes it.
    """
    return _write(RETIRE_PREFIX, own, "set", replica_texts(heirs))


def withdrawal_operation(own: int) -> Operation:
    """Return the write by which the last voter takes back its retirement."""
    return _write(RETIRE_PREFIX, own, "delete")


def closing_operations(cuts: Mapping[int, int]) -> list[Operation]:
    """Return the writes that record final cuts, and remove the votes of and about their replicas.

    Writes with the same key prefix are adjacent, so that they share a segment of the batch.
    """
    records = [_write(FORMER_PREFIX, replica, "set", last) for replica, last in cuts.items()]
    prefixes = (PROPOSAL_PREFIX, PROMISE_PREFIX, RETIRE_PREFIX, AWAY_PREFIX)
    return records + [_write(prefix, replica, "delete") for prefix in prefixes for replica in cuts]


def _write(prefix: str, replica: int, name: str, *arguments: Any) -> Operation:
    return Operation(SYSTEM_SPACE, REGISTER, prefix + replica_text(replica), name, arguments)


def promise_operation(promise: Promise) -> Operation:
    """Return the write of a promise, which supersedes its author's former one.

    The value is ``omitted``, then eight bytes of id and a byte of flags for each replica, then the
    sequences of the evicted ones in the same order.
    """
    flagged = (
        promise.evicted,
        promise.members,
        promise.established,
        promise.forced,
        promise.short_lived,
        promise.retiring,
        promise.excused,
    )
    rows = b"".join(
        _ROW.pack(replica, sum((replica in some) << bit for bit, some in enumerate(flagged)))
        for replica in sorted(promise.members | promise.evicted | promise.excused)
    )
    taken = [last for _, last in sorted(promise.taken.items())]
    return _write(PROMISE_PREFIX, promise.author, "set", [promise.omitted, rows, *taken])


def replica_texts(replicas: Iterable[int]) -> list[str]:
    """Return the ids of some replicas as texts, in order."""
    return [replica_text(replica) for replica in sorted(replicas)]


def read_proposals(state: State) -> list[EvictionProposal]:
    """Return all proposals in canonical order, concurrent ones included."""
    found = [
        EvictionProposal(
            victim,
            dot >> SEQUENCE_BITS,
            type(value) is dict and value.get("forced") is True,
            stamp.order,
            dot,
        )
        for victim, entries in system_entries(state, PROPOSAL_PREFIX)
        for dot, value, stamp in entries
    ]
    found += [
        EvictionProposal(victim, victim, False, stamp.order, dot, _heirs(value))
        for victim, entries in system_entries(state, RETIRE_PREFIX)
        for dot, value, stamp in entries
        if dot >> SEQUENCE_BITS == victim
    ]
    return sorted(found, key=lambda proposal: (proposal.order, proposal.dot))


def _heirs(value: Any) -> frozenset[int]:
    texts = value if type(value) is tuple else ()
    return frozenset(filter(None, (replica_of_key(str(text), "") for text in texts)))


def read_promises(state: State) -> dict[int, Promise]:
    """Return each author's promise, by replica id.

    A malformed promise is left out. Then a survivor is missing and nothing is decided, which is
    safe.
    """
    promises: dict[int, Promise] = {}
    for author, entries in system_entries(state, PROMISE_PREFIX):
        own = [entry for entry in entries if entry[0] >> SEQUENCE_BITS == author]
        promise = promise_of(author, own[-1]) if own else None
        if promise is not None:
            promises[author] = promise
    return promises


def promise_of(author: int, entry: Entry) -> Promise | None:
    """Return the promise in an entry, ``None`` if it is malformed."""
    dot, value, stamp = entry
    try:
        if type(value) is tuple:
            return _packed_promise(author, entry)
        vote = plain_vote(value)
        taken, settled = _sequences(vote.taken.items()), _sequences(vote.settled.items())
    except KeyError, TypeError, ValueError, AttributeError, struct.error:
        return None
    return Promise(
        author, taken, vote.members, vote.established, settled, vote.forced, stamp.order, dot
    )


def _packed_promise(author: int, entry: Entry) -> Promise:
    dot, (omitted, rows, *sequences), stamp = entry
    evicted, members, established, forced, short_lived, retiring, excused = (
        frozenset(replica for replica, flags in _ROW.iter_unpack(rows) if flags >> bit & 1)
        for bit in range(7)
    )
    taken = _sequences(zip(sorted(evicted), sequences, strict=True))
    vote = (author, taken, members, established, dict[int, int](), forced, stamp.order, dot)
    return Promise(*vote, short_lived, retiring, _sequence(omitted), excused)


def _sequences(pairs: Iterable[tuple[int, Any]]) -> dict[int, int]:
    return {replica: _sequence(last) for replica, last in pairs}


def _sequence(last: Any) -> int:
    if type(last) is not int or last < 0:
        raise ValueError("a sequence is a whole number")
    return last


def carries(
    survivors: frozenset[int],
    members: frozenset[int],
    established: frozenset[int],
    absent: frozenset[int],
    short_lived: frozenset[int] = _NONE,
    retiring: frozenset[int] = _NONE,
) -> bool:
    """Return whether survivors are a majority of the members, and of the established ones.

    ``absent`` are the members that do not count, because their eviction is final or forced.
    ``short_lived`` and ``retiring`` members count only if no other voter is left.

    The founder is always established. So a lost founder is evicted without force exactly by a
    majority of the members whose admission it had acknowledged, itself included. And the founder
    and one other member cannot become a majority by admitting a third without the rest.
    """
    for present in (members - absent, established - absent):
        voters = present - short_lived or present
        counting = voters - retiring or voters
        # If no established member is left, as after the loss of a founder, the members decide.
        if counting and 2 * len(survivors & counting) <= len(counting):
            return False
    return True


def find_verdicts(promises: Mapping[int, Promise]) -> Iterator[DecidedEviction]:
    """Yield every eviction that the promises decide, in the order of the first promises.

    Several groups of survivors may decide one set: a newcomer that the earlier promises do not name
    belongs to a larger group. Their cuts are equal.
    """
    covered: set[int] = set()
    for promise in sorted(promises.values(), key=lambda promise: (promise.order, promise.dot)):
        evicted = promise.evicted
        if not evicted or promise.author in covered:
            continue
        survivors = _closure(promise, promises)
        if survivors is None:
            continue
        covered |= survivors
        votes = [promises[survivor] for survivor in sorted(survivors)]
        if _is_carried(survivors, votes):
            yield DecidedEviction(
                evicted,
                survivors,
                {replica: max(vote.taken[replica] for vote in votes) for replica in evicted},
                VersionVector({vote.author: vote.dot & SEQUENCE_MASK for vote in votes}),
                promise.excused,
            )


def _closure(start: Promise, promises: Mapping[int, Promise]) -> frozenset[int] | None:
    """Return the survivors that ``start`` names, directly or indirectly.

    Returns ``None`` unless each of them has promised the same set, and excused the same members.
    """
    evicted, excused = start.evicted, start.excused
    survivors: set[int] = set()
    pending = {start.author}
    while pending:
        promise = promises.get(pending.pop())
        if promise is None or promise.author in evicted or promise.evicted != evicted:
            return None
        if promise.excused != excused:
            return None
        survivors.add(promise.author)
        pending |= promise.members - evicted - excused - survivors
    return frozenset(survivors)


def _is_carried(survivors: frozenset[int], votes: list[Promise]) -> bool:
    return carries(
        survivors,
        _NONE.union(*(vote.members for vote in votes)),
        _NONE.union(*(vote.established for vote in votes)),
        _NONE.union(*(vote.forced.union(vote.settled) for vote in votes)),
        _NONE.union(*(vote.short_lived for vote in votes)),
        _NONE.union(*(vote.retiring for vote in votes)),
    )


def named_by(
    promises: Mapping[int, Promise], members: frozenset[int], evicted: frozenset[int]
) -> frozenset[int]:
    """Return the members that stay, and all that their promises name, directly or indirectly.

    What one of these is known to hold is not beyond the cut. A newcomer that none of them names
    does not count: its sponsor had promised before it was admitted.
    """
    pending = set(members - evicted)
    named: set[int] = set()
    while pending:
        survivor = pending.pop()
        named.add(survivor)
        vote = promises.get(survivor)
        if vote is not None:
            pending |= vote.members - evicted - named
    return frozenset(named)


def void_members(records: Mapping[int, Member], cuts: Mapping[int, int]) -> frozenset[int]:
    """Return the members whose admissions all lie beyond a cut, or come from such a member.

    No survivor holds such an admission. The replica that was admitted by it does, and has to start
    again.
    """
    void: set[int] = set()
    pending = {replica for replica, member in records.items() if not member.is_founder}
    found = True
    while found:
        found = False
        for replica in sorted(pending - void):
            if all(
                dot >> SEQUENCE_BITS in void
                or dot & SEQUENCE_MASK > cuts.get(dot >> SEQUENCE_BITS, SEQUENCE_MASK)
                for dot in records[replica].admissions
            ):
                void.add(replica)
                found = True
    return frozenset(void)
