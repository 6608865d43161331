"""Decides which claims of a topic a new finding supersedes. Pure.

Invariant: no finding supersedes a colleague's, unless the topic is full. A superseded claim
stays in the history, and an undo restores it. An erasure restores nothing, so a finding only
overrules a corrected one that has to survive the erasure of one of its persons.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Sequence
from dataclasses import replace
from typing import NamedTuple

from crdtmem.crdt.facts.sides import succeeded
from crdtmem.crdt.facts.tally import overruled_by
from crdtmem.crdt.facts.votes import Vote
from crdtmem.crdt.subjects import persons_of
from crdtmem.crdt.succession import lifetime
from crdtmem.replica.transaction import Options
from crdtmem.teams.topic import Claimed


class Superseded(NamedTuple):
    """What a new finding does to the stored ones."""

    gone: Sequence[Vote] = ()
    is_full: bool = False
    """Whether the topic is or was full."""
    overruled: Sequence[Vote] = ()
    """The corrected findings that stay stored."""


def superseded_by(
    new: Vote, topic: Claimed, seen: Container[bytes], limit: int, own_limit: int
) -> Superseded:
    """Return the findings that a new one supersedes.

    Beyond ``own_limit`` findings, an agent drops its own older news, so that the runs of a year do
    not fill the topic.
    """
    held, rules = [*topic.votes, *topic.overruled], {one.rank for one in topic.rules}
    findings = [one for one in held if one.rank not in rules]
    was_full = len(held) > 1 and any(one.mark.full for one in held)
    if corrected := corrected_by(new, findings, seen):
        gone, kept = _split(new, corrected, findings, own_limit - 1)
        if not gone and len(held) >= limit:
            others = [one for one in findings if one is not kept[0]]
            gone = _displaced_by(new, others, 1, {one.rank for one in topic.overruled}) or kept
            return Superseded(gone, True, [one for one in kept if one not in gone])
        return Superseded(gone, was_full, kept)
    own = [one for one in findings if one.voter == new.voter and one.trust <= new.trust]
    if len(held) < limit and len(own) < own_limit:
        return Superseded((), was_full)
    after = b"".join({one.id for one in held})
    old = succeeded([*held, new._replace(mark=new.mark._replace(after=after))])
    outdated = [one for one in own if one.rank in old and not one.is_settlement]
    outdated.sort(key=lambda one: one.rank[1:])
    if gone := outdated[: max(0, len(own) + 1 - own_limit)]:
        return Superseded(gone, True)
    old |= {one.rank for one in topic.overruled}
    displaced = _displaced_by(new, findings, len(held) + 1 - limit, old)
    return Superseded(displaced, was_full or bool(displaced))


def _split(
    new: Vote, corrected: Sequence[Vote], held: Sequence[Vote], most: int
) -> tuple[list[Vote], list[Vote]]:
    """Return the corrected findings that go, and up to ``most`` that stay, the safest first.

    What a corrected finding had corrected in its turn must not count again.
    """
    former = [one for one in overruled_by(corrected, held) if _is_own(new, one)]
    every = {one.entry[0]: one for one in (*corrected, *former)}
    persons = persons_of([new.entry])
    kept = [one for one in every.values() if not persons <= persons_of([one.entry])]
    kept.sort(key=lambda one: (not persons_of([one.entry]), one.rank), reverse=True)
    staying = {one.entry[0] for one in kept[:most]}
    return [one for dot, one in every.items() if dot not in staying], kept[:most]


def outlasting(options: Options, new: Vote, gone: Sequence[Vote]) -> Options:
    """Return the options of a finding that outlasts its agent's equal ones that go for it."""
    ends_us = [
        one.entry[2].expires_at_us for one in gone if _is_own(new, one) and one.ballot == new.ballot
    ]
    if options.ttl_ms is None or not ends_us:
        return options
    last_us = max(ends_us, key=lifetime)
    return replace(options, expires_at_us=last_us, ttl_ms=last_us and options.ttl_ms)


def _is_own(new: Vote, old: Vote) -> bool:
    return (old.entry[2].author, old.agent) == (new.entry[2].author, new.agent)


def corrected_by(new: Vote, held: Sequence[Vote], seen: Container[bytes]) -> list[Vote]:
    """Return the findings that a new one corrects; ``seen`` has the ids that its agent has read.

    An agent also knows what its own conversation has shared. Its statements outside any
    conversation count as one conversation in each region.
    """
    source = new.entry[1].get("source")

    def is_corrected(old: Vote) -> bool:
        if old.trust > new.trust or old.entry[1].get("source") != source:
            return False
        is_own = _is_own(new, old)
        if source is not None:
            return is_own and old.region == new.region
        is_same_run = old.mark.run == new.mark.run and (new.mark.run or old.region == new.region)
        return is_own and bool(is_same_run or old.id in seen)

    return [*filter(is_corrected, held)]


def outdated_by(new: Vote, held: Sequence[Vote]) -> list[Vote]:
    """Return the colleagues' different results of a tool in the region of a new result."""
    source = new.entry[1].get("source")
    return [
        old
        for old in (held if source is not None else ())
        if (old.entry[1].get("source"), old.region) == (source, new.region)
        if old.trust <= new.trust and old.text != new.text
        if not _is_own(new, old)
    ]


def _displaced_by(
    new: Vote, held: Sequence[Vote], count: int, old: Container[tuple[int, ...]]
) -> list[Vote]:
    """Return up to ``count`` findings of no higher trust that make room, the oldest first.

    The ``old`` ones, which are older news or overruled, go before the findings of a dispute. Among
    these, the oldest claim alone would be the wrong choice: many confirmations would remove the
    only dissent, and many stray values a majority. So a side keeps its last finding while there are
    few sides. Otherwise the sides with a single finding go first. An agent with several findings
    loses one before a colleague does, and a settlement goes last.
    """
    if count <= 0:
        return []
    sizes = Counter(map(_side_of, (*held, new)))
    runs = Counter(one.voter for one in (*held, new))
    left, gone = {one.rank: one for one in held if one.trust <= new.trust}, list[Vote]()

    def worth(vote: Vote) -> tuple[int, ...]:
        is_spared = (sizes[_side_of(vote)] == 1) == (2 * len(sizes) <= len(held) - count)
        level = 0 if vote.rank in old else 1 + 2 * is_spared + (runs[vote.voter] == 1)
        return level + 4 * bool(level and vote.mark.over), *vote.rank[1:]

    while left and len(gone) < count:
        gone.append(left.pop(min(left.values(), key=worth).rank))
        sizes -= Counter([_side_of(gone[-1])])
        runs[gone[-1].voter] -= 1
    return gone


def _side_of(vote: Vote) -> tuple[object, ...]:
    """Return a vote's side; an expiring or less trusted finding cannot stand in for another."""
    return vote.ballot, vote.trust, vote.entry[2].expires_at_us is None
