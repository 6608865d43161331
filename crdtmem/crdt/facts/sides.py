"""Orders the sides of a disagreement by trust, support and age.

1. Votes whose texts differ only in case, spacing or a final stop form one *side*.
2. A vote's weight halves with each half-life that it is older than the newest vote. The votes of
   one agent share the weight of its newest, so an agent gains no weight by repeating itself. The
   number of votes only breaks a tie.
3. A side is *earlier* if another side outweighs it, and each of its votes has a successor: a vote
   of at least its trust, over three half-lives newer, whose node held it. Votes from two ends of a
   partition have not met, so they stay a dispute however long it was.
4. Each side backs the others by the words that they share. The best backed side of the highest
   trust leads. The newest side follows, and then the sides that add most to those before them.

Votes are weighed only against votes of equal trust. Words and records only order sides: they never
merge two sides, or make one earlier.

Invariant: the result is a function of the set of votes, in whole numbers and without a clock. The
resolver ``support`` reads with it, so a change of the leader needs a new version of that resolver.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter, mul
from typing import Any, Final, NamedTuple

from crdtmem.crdt.entries import Entry
from crdtmem.crdt.facts.findings import FINDING, ids_in
from crdtmem.crdt.facts.votes import Vote, Voter, counted, is_named, vote_of_claim
from crdtmem.crdt.text.backing import WHOLE, Words, are_nested, backing, compared

HALF_LIFE_MS: Final = 3_600_000
FIRST_SIDES: Final = 4
"""The number of sides that are chosen for their variety; the others follow by their backing."""

_HALF_LIVES_TO_EARLIER: Final = 3
_NEW_VOTE: Final = 1 << 32
_AGREEING: Final = 700
"""A vote that backs the leader by more thousandths counts as an agreement in its agent's record."""
_MOST_FACTOR: Final = 4

_rank: Final = attrgetter("rank")


class Side(NamedTuple):
    """The votes for one value, the most trusted and then the newest first."""

    votes: tuple[Vote, ...]
    is_earlier: bool = False


class Record(NamedTuple):
    """The numbers of topics on which an agent has agreed and disagreed with the leading side."""

    agreed: int = 0
    disagreed: int = 0

    @property
    def weight(self) -> int:
        """The factor for the agent's votes in thousandths, from a quarter to four."""
        odds = WHOLE * (1 + self.agreed) // (1 + self.disagreed)
        return min(max(odds, WHOLE // _MOST_FACTOR), WHOLE * _MOST_FACTOR)

    def plus(self, has_agreed: bool, topics: int) -> Record:
        """Return the record with more topics of one kind, or with fewer."""
        if has_agreed:
            return Record(max(0, self.agreed + topics), self.disagreed)
        return Record(self.agreed, max(0, self.disagreed + topics))


class Comparison:
    """Keeps the words and backings of the sides that were compared last."""

    def __init__(self) -> None:
        self._last: tuple[list[tuple[int, ...]], list[list[int]]] = [], []
        self._words: dict[tuple[int, ...], Words] = {}

    def words(self, sides: Sequence[Side]) -> list[Words]:
        """Return the words of each side."""
        ranks, known = [side.votes[0].rank for side in sides], self._words
        if known.keys() != set(ranks):
            known = self._words = dict(zip(ranks, _word_sets(sides), strict=True))
        return [known[rank] for rank in ranks]

    def backings(self, sides: Sequence[Side]) -> list[list[int]]:
        """Return a row for each side, with its backing by each side."""
        ranks, last = [side.votes[0].rank for side in sides], self._last
        if ranks != last[0]:
            last = self._last = ranks, _backings(sides, self.words(sides))
        return last[1]


def sides_of(
    votes: Iterable[Vote], records: Mapping[Voter, Record] | None = None, leader: Vote | None = None
) -> list[Side]:
    """Return all sides in order. ``records`` weigh the agents, and a ``leader``'s side is first."""
    return in_order(grouped(votes), records, leader)


def in_order(
    sides: list[Side],
    records: Mapping[Voter, Record] | None = None,
    leader: Vote | None = None,
    most: int | None = None,
    compare: Comparison | None = None,
) -> list[Side]:
    """Do as ``sides_of`` for the result of ``grouped``.

    With ``most``, only so many of the heaviest sides, the newest and the leader's are compared.
    """
    if len(sides) < 2:
        return sides
    weights = _weights(sides, records or {})
    if most is None or len(sides) <= most:
        return _ordered(sides, weights, leader, compare)
    ranked = sorted(zip(sides, weights, strict=True), key=_force, reverse=True)
    due = {max(sides, key=_newest).votes[0].ballot, leader and leader.ballot}
    first = ranked[:most] + [one for one in ranked[most:] if one[0].votes[0].ballot in due]
    rest = [side for side, _ in ranked[most:] if side.votes[0].ballot not in due]
    return (
        _ordered([side for side, _ in first], [weight for _, weight in first], leader, compare)
        + rest
    )


def _force(weighed: tuple[Side, int]) -> tuple[Any, ...]:
    side, weight = weighed
    return not side.is_earlier, side.votes[0].trust, weight, _tie_break(side)


def _newest(side: Side) -> tuple[int, ...]:
    return max([one.rank[1:] for one in side.votes])


def _ordered(
    sides: Sequence[Side], weights: Sequence[int], leader: Vote | None, compare: Comparison | None
) -> list[Side]:
    backs = (compare or Comparison()).backings(sides)
    places, covered = range(len(sides)), [0] * len(sides)
    levels = [(not side.is_earlier, side.votes[0].trust) for side in sides]
    ties = [*zip(weights, map(_tie_break, sides), strict=True)]

    def standing(at: int, backed: Iterable[int]) -> tuple[Any, ...]:
        return levels[at], sum(map(mul, weights, backed, strict=False)), ties[at]

    def addition(at: int) -> tuple[Any, ...]:
        return standing(at, map(max, covered, backs[at], strict=False))

    rest = sorted(places, key=lambda at: standing(at, backs[at]), reverse=True)
    newest = max(places, key=lambda at: _newest(sides[at]))
    chosen = [at for at in places if leader and sides[at].votes[0].ballot == leader.ballot]
    due, order = [*dict.fromkeys([*chosen, rest[0], newest])], list[int]()
    while rest and len(order) < FIRST_SIDES:
        order.append(due.pop(0) if due else max(rest, key=addition))
        rest.remove(order[-1])
        covered = [*map(max, covered, backs[order[-1]], strict=False)]
    return [Side(sides[order[0]].votes), *[sides[at] for at in (*order[1:], *rest)]]


def _tie_break(side: Side) -> tuple[Any, ...]:
    """Return what decides between sides of equal weight: a settlement, more votes, the newest."""
    trusted = [one for one in side.votes if one.trust == side.votes[0].trust]
    return True in [one.is_settlement for one in trusted], len(trusted), trusted[0].rank


def grouped(votes: Iterable[Vote]) -> list[Side]:
    """Return the sides of some votes without comparing their words, and so not in their order."""
    groups = defaultdict[tuple[Any, ...], list[Vote]](list)
    for vote in (ranked := sorted(votes, key=_rank, reverse=True)):
        groups[vote.ballot].append(vote)
    sides = [Side(tuple(group)) for group in groups.values()]
    if len(sides) < 2 or not (old := succeeded(ranked)):
        return sides
    weighed = zip(sides, _weights(sides, {}), strict=True)
    forces = [(side.votes[0].trust, weight) for side, weight in weighed]
    most = max(forces)
    return [
        Side(side.votes, force < most and all(one.rank in old for one in side.votes))
        for side, force in zip(sides, forces, strict=True)
    ]


def is_dispute(sides: Iterable[Side]) -> bool:
    """Return whether more than one side is current."""
    return sum(not side.is_earlier for side in sides) > 1


def are_undisputed_findings(claims: Sequence[Entry]) -> bool:
    """Return whether claims are a team's findings, and differ only in spelling or as older news."""
    is_topic = any(FINDING in entry[2].metadata for entry in claims)
    return is_topic and not is_dispute(grouped(counted([*map(vote_of_claim, claims)])))


def succeeded(votes: Sequence[Vote]) -> set[tuple[int, ...]]:
    """Return the ranks of the votes that have a successor."""
    gap_us = _HALF_LIVES_TO_EARLIER * _half_life_us(votes)
    first_us, found = min([one.at_us for one in votes]), set[tuple[int, ...]]()
    by_id: dict[bytes, list[Vote]] = {}
    for new in votes:
        if new.mark.after and (end_us := new.at_us - gap_us) > first_us:
            for one in () if by_id else votes:
                by_id.setdefault(one.id, []).append(one)
            held = by_id.keys() & ids_in(new.mark.after)
            older = [one for name in held for one in by_id[name] if one.at_us < end_us]
            found.update([one.rank for one in older if one.trust <= new.trust])
    return found


def agreements(
    votes: Sequence[Vote], most: int | None = None, compare: Comparison | None = None
) -> dict[Voter, bool]:
    """Return a topic's share of the records: whether each agent's last vote agrees with the leader.

    A vote that is a half-life older than the newest does not count, since it may have been true at
    its time. Neither does a topic whose other votes are all equal, or all of one agent.
    """
    if len(votes) < 2:
        return {}
    compare = compare or Comparison()
    since_us = max([one.at_us for one in votes]) - _half_life_us(votes)
    sides = in_order(
        grouped([one for one in votes if one.at_us > since_us]), most=most, compare=compare
    )
    words = compare.words(sides)
    agreeing = [not at or backing(words[0], own) > _AGREEING for at, own in enumerate(words)]
    backed = [
        (vote.rank, vote.voter, has_agreed)
        for has_agreed, side in zip(agreeing, sides, strict=True)
        for vote in side.votes
        if not vote.is_settlement and is_named(vote.voter)
    ]
    found = {voter: has_agreed for _, voter, has_agreed in sorted(backed)}
    return found if len(sides) > 1 and len(found) > 1 else {}


def chosen_half_life_ms(votes: Sequence[Vote]) -> int:
    """Return the half-life that was last named with the highest trust of some votes, or 0."""
    trust = max([one.trust for one in votes], default=0)
    naming = [one for one in votes if one.mark.half_life_ms > 0 and one.trust == trust]
    return max(naming, key=_rank).mark.half_life_ms if naming else 0


def _half_life_us(votes: Sequence[Vote]) -> int:
    return 1_000 * (chosen_half_life_ms(votes) or HALF_LIFE_MS)


def _weights(sides: Sequence[Side], records: Mapping[Voter, Record]) -> list[int]:
    """Return the weight of each side's most trusted votes."""
    votes = sorted([one for side in sides for one in side.votes], key=_rank)
    half_life_us, newest_us = _half_life_us(votes), {one.trust: one.at_us for one in votes}
    cast = defaultdict[tuple[Voter, int], list[tuple[int, int]]](list)
    for at, side in enumerate(sides):
        # A retry at another node leaves two entries with one id.
        for vote in {(one.voter, one.id): one for one in reversed(side.votes)}.values():
            if vote.trust == side.votes[0].trust:
                weight = _NEW_VOTE >> (newest_us[vote.trust] - vote.at_us) // half_life_us
                cast[vote.voter, vote.trust].append((at, weight or 1))
    weights, factors = [0] * len(sides), {one: one.weight for one in {*records.values()}}
    for (voter, _), own in cast.items():
        factor = factors[records[voter]] if voter in records else WHOLE
        if not own[1:]:
            weights[own[0][0]] += own[0][1] * factor
            continue
        whole = factor * max([weight for _, weight in own])
        shares, total = dict[int, int](), 0
        for at, weight in own:
            shares[at], total = shares.get(at, 0) + weight, total + weight
        for at, share in shares.items():
            weights[at] += whole * share // total
    return weights


def _word_sets(sides: Sequence[Side]) -> list[Words]:
    return compared([(side.votes[0].text, side.votes[0].ballot[1] or "") for side in sides])


def _backings(sides: Sequence[Side], words: Sequence[Words]) -> list[list[int]]:
    """Return a row for each side, with its backing by each side of equal trust."""
    said = [*zip(words, [side.votes[0].trust for side in sides], strict=True)]
    # Many sides are usually one sentence with different numbers, and so have equal rows.
    distinct = {
        (mine, trust): [backing(mine, theirs) if trust == other else 0 for theirs, other in said]
        for mine, trust in dict.fromkeys(said)
    }
    rows = [distinct[one].copy() for one in said]
    for at, row in enumerate(rows):
        row[at] = WHOLE
    if len(said) == 2 and not are_nested(said[0][0], said[1][0]):
        # Without a third side, the shared words would only favour the longer text.
        rows[0][1] = rows[1][0] = 0
    return rows
