"""Defines the notes by which any process recognises the later calls of a request to forget.

Only the process that has run the tool ``forget`` knows the matter. Another one may get the request
again, or the model's confirmation alone. The notes lie beside the facts, so a node reads them
within a step, and they hold no word of the matter.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from crdtmem.api.facts import Facts
from crdtmem.api.facts.messages import Message, questions_in
from crdtmem.api.facts.notes import Notes
from crdtmem.crdt.facts.turns import REQUESTS, UNANSWERED, text_digest


class Request(NamedTuple):
    """A message that has asked to forget something, and that says what."""

    digest: str = ""
    """The ``request_digest`` of the messages that repeat it."""
    original: str = ""
    """The digest under which the request is withheld, if that is another."""


def request_digest(text: str, mark: str = "") -> str:
    """Return the name of a text under the digest of one id. Without a ``mark`` any id matches."""
    return text_digest(f"{mark} {text.strip()}")


class Unanswered(NamedTuple):
    """A turn that has forgotten something, and whose answer may follow from another process."""

    last_us: int = 0
    """The time of the user's newest stored turn then. A later one begins another turn."""
    asked: str = ""
    """The ids that the turn's own message may be stored under, with spaces between them."""


def requests_of(facts: Facts) -> Notes[Request]:
    """Return the requests to forget of a conversation."""
    return Notes.of(facts, REQUESTS, facts.scopes, Request)


def unanswered_of(facts: Facts) -> Notes[Unanswered]:
    """Return the recent turns of a conversation that have forgotten something."""
    return Notes.of(facts, UNANSWERED, facts.scopes, Unanswered)


async def repeats_request(facts: Facts, said: Sequence[Message]) -> bool:
    """Return whether any of some messages is a conversation's earlier request to forget."""
    asked = [one for one in questions_in(said) if one.text.strip()]
    known = {one.digest for one in await requests_of(facts).read()} if asked else ()
    return bool(known) and any(
        request_digest(one.text, mark) in known
        for one in asked
        for mark in ("", text_digest(one.id))
    )
