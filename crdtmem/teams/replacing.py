"""Decides which claims of a topic a new finding supersedes. Pure.

Invariant: no finding supersedes a colleague's, unless the topic is full, or both are results of
one tool in one region. A superseded claim stays in the history, and an undo restores it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Sequence

from crdtmem.crdt.sides import succeeded
from crdtmem.crdt.votes import Vote


def superseded_by(
    new: Vote, held: Sequence[Vote], rules: Sequence[Vote], seen: Container[bytes], limit: int
) -> tuple[list[Vote], bool]:
    """Return the findings that a new one supersedes, and whether the topic is or was full."""
    findings = [one for one in held if one not in rules]
    corrected = corrected_by(new, findings, seen)
    displaced = [] if corrected else _displaced_by(new, findings, len(held) + 1 - limit)
    was_full = len(held) > 1 and any(one.mark.full for one in held)
    return corrected or displaced, was_full or bool(displaced)


def corrected_by(new: Vote, held: Sequence[Vote], seen: Container[bytes]) -> list[Vote]:
    """Return the findings that a new one corrects; ``seen`` has the ids that its agent has read.

    An agent also knows what its own conversation has shared. All its unnamed conversations in one
    region count as one.
    """
    source = new.entry[1].get("source")

    def is_corrected(old: Vote) -> bool:
        if old.trust > new.trust or old.entry[1].get("source") != source:
            return False
        is_own = (old.entry[2].author, old.agent) == (new.entry[2].author, new.agent)
        if source is not None:
            return old.region == new.region and (is_own or old.text != new.text)
        is_same_run = old.mark.run == new.mark.run and (new.mark.run or old.region == new.region)
        return is_own and bool(is_same_run or old.id in seen)

    return [*filter(is_corrected, held)]


def _displaced_by(new: Vote, held: Sequence[Vote], count: int) -> list[Vote]:
    """Return up to ``count`` findings of no higher trust that make room, the oldest first.

    Older news goes before the findings of a dispute. Among these, the oldest claim alone would be
    the wrong choice: many confirmations would remove the only dissent, and many stray values a
    majority. So a side keeps its last finding while there are few sides. Otherwise the sides with
    a single finding go first. An agent with several findings loses one before a colleague does.
    """
    if count <= 0:
        return []
    old, sizes = succeeded([*held, new]), Counter(map(_side_of, (*held, new)))
    runs = Counter(one.voter for one in (*held, new))
    left, gone = {one.rank: one for one in held if one.trust <= new.trust}, list[Vote]()

    def worth(vote: Vote) -> tuple[int, ...]:
        is_spared = (sizes[_side_of(vote)] == 1) == (2 * len(sizes) <= len(held) - count)
        level = 0 if vote.rank in old else 1 + 2 * is_spared + (runs[vote.voter] == 1)
        return level, *vote.rank[1:]

    while left and len(gone) < count:
        gone.append(left.pop(min(left.values(), key=worth).rank))
        sizes -= Counter([_side_of(gone[-1])])
        runs[gone[-1].voter] -= 1
    return gone


def _side_of(vote: Vote) -> tuple[object, ...]:
    """Return a vote's side; an expiring or less trusted finding cannot stand in for another."""
    return vote.ballot, vote.trust, vote.entry[2].expires_at_us is None
