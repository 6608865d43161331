"""Counts the claims of one topic of a team: the rule by which nodes and agents find its leader.

A settlement *overrules* the findings that its mark names. They stay stored, and count again once
the settlement is erased, undone or expired. The other claims are ordered by ``crdt.facts.sides``.

Invariant: every result is a function of the set of claims and of the given records.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import Final

from crdtmem.crdt.facts.findings import TOOL, UNMARKED, ids_in
from crdtmem.crdt.facts.sides import (
    Comparison,
    Record,
    Side,
    agreements,
    grouped,
    in_order,
    is_dispute,
    succeeded,
)
from crdtmem.crdt.facts.votes import Vote, Voter, counted
from crdtmem.crdt.old_forms import may_be_finding

_COMPARED_SIDES: Final = 64
"""So many of the heaviest sides back each other by their words, which takes quadratic time."""
_ALL_NAMED: Final = 64
"""Up to so many findings, a new one names all that it follows."""


class Tally:
    """The votes of a topic that count, out of some stored ones. Never changed."""

    def __init__(self, stored: Sequence[Vote]) -> None:
        self.votes = counted(stored)
        self._comparison = Comparison()

    @cached_property
    def _grouped(self) -> list[Side]:
        return grouped(self.votes)

    @property
    def is_contested(self) -> bool:
        """Whether a side disputes the leader, and is not just older news."""
        return is_dispute(self._grouped)

    @property
    def has_sides(self) -> bool:
        """Whether the votes differ, so that records may change their order."""
        return len(self._grouped) > 1

    @cached_property
    def agreed(self) -> dict[Voter, bool]:
        """The topic's share of the records."""
        return agreements(self.votes, _COMPARED_SIDES, self._comparison) if self.has_sides else {}

    def elsewhere(self, records: Mapping[Voter, Record]) -> dict[Voter, Record]:
        """Return the records of a team without the share of this topic."""
        held = {
            voter: (records[voter], one) for voter, one in self.agreed.items() if voter in records
        }
        less = {pair: pair[0].plus(pair[1], -1) for pair in {*held.values()}}
        own = {voter: less[pair] for voter, pair in held.items()}
        return {one.voter: records[one.voter] for one in self.votes if one.voter in records} | own

    def sides(self, records: Mapping[Voter, Record] | None, leader: Vote | None) -> list[Side]:
        """Return the sides in order; that of a ``leader`` is first."""
        return in_order(self._grouped, records, leader, _COMPARED_SIDES, self._comparison)


def rules_among(votes: Iterable[Vote]) -> list[Vote]:
    """Return those claims of a fact of the kind ``always`` that a program has stored as a rule."""
    stated = [one for one in votes if one.mark is UNMARKED and not one.is_settlement]
    return [one for one in stated if not one.entry[1].get("source", "").startswith(TOOL)]


def leading_rule(rules: Iterable[Vote]) -> Vote | None:
    """Return the standing rule that leads its topic, if there is any."""
    return max(
        rules, key=lambda one: (one.trust, not may_be_finding(one.entry[1]), one.rank), default=None
    )


def followed_by(new: Vote, staying: Sequence[Vote]) -> bytes:
    """Return ``Mark.after`` for a new finding.

    In a large topic it names only the findings of which it is the first successor. Otherwise the
    size of a topic would grow with the square of its findings.
    """
    after = b"".join(sorted({one.id for one in staying}))
    if len(staying) <= _ALL_NAMED:
        return after
    naming = new._replace(mark=new.mark._replace(after=after))
    first = succeeded([*staying, naming]) - succeeded([*staying, new])
    return b"".join(sorted({one.id for one in staying if one.rank in first}))


def overruled_by(settlements: Iterable[Vote], stored: Iterable[Vote]) -> list[Vote]:
    """Return the stored votes that some settlements name."""
    named = ids_in(b"".join([one.mark.over for one in settlements]))
    return [one for one in stored if one.id in named]
