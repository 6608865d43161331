"""Defines the *hole* that a deleted message leaves, so that no transcript brings it back.

A hole has the message's time, speaker and length, and no digest of its text. It lasts until its
user is erased. A purge by ``delete_all`` and an edit leave none. An answer that loses sentences
leaves the hole of its former text.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from crdtmem.api.facts.fact import Fact, began_us
from crdtmem.api.facts.long_messages import first_part_of
from crdtmem.api.facts.notes import Notes
from crdtmem.api.facts.reader import FactsRead
from crdtmem.api.facts.replies import place_of
from crdtmem.crdt.facts.turns import HOLES, MESSAGE, SPEAKERS, USER_TURN
from crdtmem.replica.transaction import Operation

_LEAST_MARKED_US: Final = 86_400_000_000
"""No marker expires sooner, since ``history_days`` is at least 1."""


class Hole(NamedTuple):
    """The place of a deleted message, or of the first part of a long one."""

    at_us: int = 0
    is_users: bool = False
    length: int = 0
    mark: str = ""
    """The digest of the id of the user's message that it is or answers, if that has one."""
    said_us: int = 0
    """The message's own time, which the facts that are learned from it have too."""

    @classmethod
    def of(cls, turn: Fact) -> Hole:
        """Return the hole that a turn would leave."""
        mark = str(turn.metadata.get(MESSAGE, ""))
        return cls(
            place_of(turn)[0], turn.source == USER_TURN, len(str(turn)), mark, began_us(turn)
        )

    def is_like(self, other: Hole) -> bool:
        """Return whether two holes have the same speaker, length and mark."""
        return (self.is_users, self.length, self.mark) == (other.is_users, other.length, other.mark)

    def is_unmarked(self, now_us: int) -> bool:
        """Return whether the message's marker, which knows it exactly, may have expired."""
        return now_us - self.at_us > _LEAST_MARKED_US


def holes_of(facts: FactsRead, scopes: Mapping[str, str]) -> Notes[Hole]:
    """Return the holes of a conversation."""
    return Notes.of(facts, HOLES, scopes, Hole)


def leaving_holes(facts: FactsRead, going: Iterable[Fact]) -> list[Operation]:
    """Return the writes of the holes for those memories that are turns of a user's conversation."""
    turns = [one for one in going if one.source in SPEAKERS and one.user and one.session]
    return [
        step
        for turn in turns
        if not first_part_of(turn)
        for step in holes_of(facts, turn.scopes).adding([Hole.of(turn)])
    ]
