"""Marks the facts that are turns of a conversation, by their ``source``."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final

from crdtmem.crdt.verdicts import digest_of

USER_TURN: Final = "turn:user"
ASSISTANT_TURN: Final = "turn:assistant"

SPEAKERS: Final[Mapping[str | None, str]] = MappingProxyType(
    {USER_TURN: "user", ASSISTANT_TURN: "assistant"}
)
"""The speaker of a turn. Its author is the program that has stored it, as API keys demand."""

NO_TURNS: Final[Mapping[str, Any]] = {"NOT": {"source": {"in": [*SPEAKERS]}}}
"""The filter for facts that are no turns. With a user's scope, an index serves it."""

ANSWER: Final = "answer"
"""The kind of the event whose value names an assistant's turn, as ``{"turn": id}``."""

LEARNED: Final = "_learned"
"""The metadata of a turn that lists the ``facts`` learned from it, and their ``digests``."""


def text_digest(text: str) -> str:
    """Return the digest of a learned text, by which a reader notices a later correction."""
    return digest_of(text.encode("utf-8", "replace"))
