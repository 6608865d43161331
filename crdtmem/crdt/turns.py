"""Marks the facts that are turns of a conversation, by their ``source``."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

USER_TURN: Final = "turn:user"
ASSISTANT_TURN: Final = "turn:assistant"

SPEAKERS: Final[Mapping[str | None, str]] = MappingProxyType(
    {USER_TURN: "user", ASSISTANT_TURN: "assistant"}
)
"""The speaker of a turn. Its author is the program that has stored it, as API keys demand."""

ANSWER: Final = "answer"
"""The kind of the event whose value names an assistant's turn, as ``{"turn": id}``."""
