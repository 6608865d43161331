"""Defines a node's *survey* of a team: the topics to consider for a prompt, without their claims.

A prompt has room for a few topics, and a topic may have 1,024 claims. So the node sends ids with
versions, and the agent reads only the topics that fit and that have changed since its last prompt.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from operator import itemgetter
from typing import Final, NamedTuple
from zlib import crc32

from crdtmem.crdt.entries import Entry

MOST_TOPICS: Final = 50
"""The most topics that a survey finds by its question, and the most that it adds as the newest."""
MOST_STANDING: Final = 100
MOST_RECORDS: Final = 2_000
EXCERPT_CHARACTERS: Final = 200
WEIGHTS: Final = {"update": 0}
"""The weights of a team's recall. A topic holds its own updates, so none is guessed from words."""

RecordRow = tuple[str, str, int, int]
"""An author, the name of its agent or an empty text, and the two numbers of its ``Record``."""


class Listed(NamedTuple):
    """A topic of a survey. ``version`` is ``None`` if the topic has to be read anyway."""

    id: str
    version: int | None = None
    excerpt: str = ""


class Survey(NamedTuple):
    """The topics for one question, each list with the most important topic first."""

    standing: Sequence[Listed]
    """The facts of the kind ``always``."""
    related: Sequence[Listed]
    others: Sequence[Listed]
    """Weak hits and the newest topics."""
    more_standing: int
    resolver: str
    """The result of ``named_resolver``."""
    degraded: str
    silent_ms: dict[str, int]
    """The regions that the node does not reach, each with the time of its silence."""
    records: int = 0
    """A number that changes with the records of the agents; 0 if the node does not tell it."""

    def with_hits(
        self, hits: Sequence[Listed], are_related: Sequence[bool], degraded: str
    ) -> Survey:
        """Return a survey that has only the newest topics, with the hits of a question added."""
        related = {one.id: one for one in compress(hits, are_related)}
        weak = [one for one in hits if one.id not in related]
        # They alternate: "Go on" means the latest work, but a weak hit may be the answer.
        mixed = sorted([*enumerate(self.others), *enumerate(weak)], key=itemgetter(0))
        others = {one.id: one for _, one in mixed if one.id not in related}
        return self._replace(
            related=[*related.values()], others=[*others.values()], degraded=degraded
        )


def version_of(entries: Sequence[Entry]) -> int:
    """Return a number that changes with the live entries of a fact, and with a pseudonym."""
    authors = "\0".join(sorted({stamp.author for _, _, stamp in entries}))
    return hash(frozenset([dot for dot, _, _ in entries])) ^ crc32(authors.encode())
