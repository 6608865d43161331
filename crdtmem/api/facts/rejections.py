"""Defines the note by which any worker recognises a message that a guard has blocked.

A chat's history often keeps such a message. The note has the message's *place*, and no digest of
its text, from which a card number or a PIN could be guessed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from crdtmem.api.facts.messages import ASSISTANT, USER, Message
from crdtmem.api.facts.notes import Notes
from crdtmem.api.facts.reader import FactsRead
from crdtmem.crdt.facts.fact_ids import fact_id
from crdtmem.crdt.facts.turns import text_digest


class Rejection(NamedTuple):
    """One blocked message of a user."""

    at_us: int = 0
    place: str = ""
    rank: int = 0
    """The number of the user's messages directly before it, which tells two equal places apart."""

    @property
    def spot(self) -> str:
        """The place and the rank together, by which a carried message names itself."""
        return f"{self.place} {self.rank}"


class Placed(NamedTuple):
    """A message of the user, with the ``place`` and ``rank`` that its rejection would have."""

    message: Message
    place: str
    rank: int
    is_vague: bool
    """Whether the place has only the message's own length, which later messages may share."""

    @property
    def spot(self) -> str:
        """The ``spot`` of its rejection; empty if the message is not in the request."""
        return self.place and Rejection(0, self.place, self.rank).spot


def rejections_of(facts: FactsRead) -> Notes[Rejection]:
    """Return the rejections of the user of some facts."""
    return Notes.of(facts, "rejections", {"user": facts.scopes["user"]}, Rejection)


def placed(scopes: Mapping[str, str], said: Sequence[Message]) -> dict[int, Placed]:
    """Return the user's messages by their indexes.

    A place has the conversation, the message's length, and the digest of its id. Without an id, the
    length of the answer before the message stands in for that.
    """
    conversation, answered, rank, found = fact_id(scopes), 0, 0, dict[int, Placed]()
    for at, one in enumerate(said):
        if one.role == USER:
            anchor = text_digest(one.id) if one.id else answered
            place = f"{conversation} {anchor} {len(one.text.strip())}"
            found[at], rank = Placed(one, place, rank, not anchor), rank + 1
        elif one.role == ASSISTANT and one.text.strip():
            answered, rank = len(one.text.strip()), 0
    return found


def without_anchor(place: str) -> str:
    """Return the place that a message would have without an id, and without an answer before it."""
    return f"{place.partition(' ')[0]} 0 {place.rpartition(' ')[2]}"


def rejected_among(asked: Mapping[int, Placed], rejections: Sequence[Rejection]) -> set[int]:
    """Return the indexes of the blocked messages. A rejection applies to one message at most."""
    by_place: dict[str, list[int]] = {}
    for at, one in asked.items():
        by_place.setdefault(one.place, []).append(at)
    return {
        next((at for at in same if asked[at].rank == rejection.rank), same[0])
        for rejection in rejections
        if (same := by_place.get(rejection.place))
    }
