"""Translates between the names of topics and the places of streams.

Dots separate the labels of the space and the stream's name, and two dots stand for a dot within
one: ``team.runs.calls..rejected`` is the stream ``calls.rejected`` of the space ``team/runs``.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final, NamedTuple

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.node.kafka.wire.codes import Code, Refusal

DEFAULT_SPACE: Final = ("kafka",)
"""The space of the topics whose names have no separating dot."""

_PART: Final = r"[A-Za-z0-9_-]+(?:\.\.[A-Za-z0-9_-]+)*"
_TOPIC: Final = re.compile(rf"{_PART}(?:\.{_PART}){{0,8}}")
_SEPARATOR: Final = re.compile(r"(?<!\.)\.(?!\.)")
_MOST_CHARACTERS: Final = 249


class Place(NamedTuple):
    """The stream that a topic stands for."""

    space: SpaceName
    stream: str


@lru_cache(4_096)
def place_of(topic: str) -> Place:
    """Return the stream of a topic; raises ``Refusal`` for a name that no stream has."""
    if len(topic) > _MOST_CHARACTERS or _TOPIC.fullmatch(topic) is None:
        raise Refusal(
            Code.INVALID_TOPIC_EXCEPTION,
            f"a topic has up to {_MOST_CHARACTERS} letters, digits, _ and -, in up to nine parts "
            "with a dot between them",
        )
    *labels, stream = [part.replace("..", ".") for part in _SEPARATOR.split(topic)]
    if tuple(labels[:1]) == SYSTEM_SPACE:
        raise Refusal(Code.INVALID_TOPIC_EXCEPTION, "the spaces below crdtmem have no topics")
    return Place(tuple(labels) or DEFAULT_SPACE, stream)


def topic_of(place: Place) -> str | None:
    """Return the topic of a stream; ``None`` if Kafka's names cannot spell it."""
    labels = () if place.space == DEFAULT_SPACE else place.space
    topic = ".".join([part.replace(".", "..") for part in (*labels, place.stream)])
    try:
        return topic if place_of(topic) == place else None
    except Refusal:
        return None
