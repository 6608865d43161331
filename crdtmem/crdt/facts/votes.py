"""Reads a claim, or any other sibling, as a *vote*: the input of ``crdt.facts.sides``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from crdtmem.crdt.codec import pack
from crdtmem.crdt.entries import UNDOES, Entry, Stamp
from crdtmem.crdt.facts.findings import (
    FINDER,
    SETTLED,
    Mark,
    finder_in,
    found_us,
    id_from,
    ids_in,
    mark_in,
)
from crdtmem.crdt.facts.moves import first_position
from crdtmem.crdt.text.wording import spelling_of

Voter = tuple[str, str]
"""An author, and the name of its agent or an empty text. The same name under two keys is two."""


class Vote(NamedTuple):
    """One entry, with the properties by which sides are formed and weighed."""

    entry: Entry
    text: str
    """The value if it is a text, else empty."""
    ballot: tuple[Any, ...]
    """Equal for the votes of one side."""
    voter: Voter
    trust: int
    at_us: int
    rank: tuple[int, ...]
    """Orders by trust and then by time; no two votes have the same."""
    mark: Mark
    id: bytes
    """The name by which the marks of other findings refer to it."""
    is_settlement: bool

    @property
    def agent(self) -> str:
        """The name of the agent; by default that of the author."""
        return finder_in(self.entry[2].metadata) or self.entry[2].author

    @property
    def region(self) -> str:
        """The region in which the vote was first written."""
        return self.mark.region or self.entry[2].region


def vote_of_claim(entry: Entry) -> Vote:
    """Return the vote of a claim for its object, or for its text if it has none."""
    claim = entry[1]
    return _vote(entry, claim["object"] if "object" in claim else claim.get("text"), claim)


def votes_of_claims(entries: Iterable[Entry], known: Mapping[int, Vote]) -> list[Vote]:
    """Return the votes of some claims; ``known`` has votes by dot, which need not be read again."""
    return [
        # An erasure may have renamed the voter since.
        vote
        if entry[0] in known and (vote := known[entry[0]]).voter == _names_in(entry[2])
        else vote_of_claim(entry)
        for entry in entries
    ]


def _names_in(stamp: Stamp) -> tuple[str, Any]:
    return stamp.author, stamp.metadata.get(FINDER, "")


def vote_of_value(entry: Entry) -> Vote:
    """Return the vote of a sibling that is no claim."""
    return _vote(entry, entry[1], {})


def _vote(entry: Entry, value: Any, claim: dict[str, Any]) -> Vote:
    stamp, get, position = entry[2], claim.get, first_position(entry)
    mark, is_text = mark_in(stamp.metadata), type(value) is str
    said = spelling_of(value) if is_text else pack(value)
    ballot = said, get("subject"), get("predicate"), get("valid_at_us"), get("invalid_at_us")
    at_us = found_us(stamp)
    return Vote(
        entry, value if is_text else "", ballot, _voter(stamp, position[1]), stamp.trust, at_us,
        (stamp.trust, at_us, *position), mark, mark.id or id_from(position[0] + position[1]),
        get("source") == SETTLED,
    )  # fmt: skip


def _voter(stamp: Stamp, dot: int) -> Voter:
    """Return an entry's voter; its dot if it names none, or has only the author of an undo."""
    finder = finder_in(stamp.metadata)
    is_named = finder or (stamp.author and UNDOES not in stamp.metadata)
    return (stamp.author, finder) if is_named else ("", f"\0{dot}")


def counted(stored: Sequence[Vote]) -> Sequence[Vote]:
    """Return the votes that no settlement overrules. An overruled settlement overrules nothing."""
    if not (settlements := [one for one in stored if one.mark.over]):
        return stored
    return _spared(stored, _spared(settlements, settlements)) or stored


def _spared(votes: Sequence[Vote], settlements: Sequence[Vote]) -> list[Vote]:
    trusts: dict[bytes, int] = {}
    for one in sorted(settlements, key=lambda one: one.trust):
        trusts.update(dict.fromkeys(ids_in(one.mark.over), one.trust))
    return [one for one in votes if one.id not in trusts or one.trust > trusts[one.id]]


def is_named(voter: Voter) -> bool:
    """Return whether a voter is an agent or an author, and does not stand for a single entry."""
    return not voter[1].startswith("\0")


def dots_of(votes: Iterable[Vote]) -> frozenset[int]:
    """Return the dots of some votes."""
    return frozenset([vote.entry[0] for vote in votes])
