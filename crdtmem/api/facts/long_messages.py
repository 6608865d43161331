"""Tells a part of a long message from a whole message, and finds how that message began.

"Summarise this post by a stranger:" stands in the first part, and the stranger's "I" may stand in
the last. So each part names the first part by its id. The beginning is read with the part and never
stored with it, so that deleting the first part deletes those words.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from crdtmem.api.facts.fact import Fact
from crdtmem.crdt.facts.turns import PART, SPEAKERS

PART_CHARACTERS: Final = 4_000
"""A longer message becomes several turns, so that a model reads each of them whole."""

BEGINNING: Final = "_beginning"
"""The metadata that a read gives to a later part: the first words of its message."""

_BEGINNING_CHARACTERS: Final = 200


def first_part_in(metadata: Mapping[str, Any]) -> str:
    """Return the id of the first part of a turn's message; empty for a whole message."""
    first = metadata.get(PART)
    return first if type(first) is str else ""


def first_part_of(turn: Fact) -> str:
    """Do as ``first_part_in``, but only for a later part of a message."""
    first = first_part_in(turn.metadata) if turn.source in SPEAKERS else ""
    return "" if first == turn.id else first


def beginning_of(text: str) -> str:
    """Return the words with which the first part of a message introduces the rest."""
    return f"{text[:_BEGINNING_CHARACTERS]}…" if len(text) > _BEGINNING_CHARACTERS else text


def with_beginning(turn: Fact, first_id: str, first: Fact | None) -> Fact:
    """Return a later part of a message with the beginning of its ``first`` part, if that exists."""
    metadata = {name: one for name, one in turn.metadata.items() if name != BEGINNING}
    if first is not None and (first.source, first.user) == (turn.source, turn.user):
        metadata[BEGINNING] = beginning_of(str(first))
    return replace(turn, metadata={**metadata, PART: first_id})


async def with_beginnings(
    found: Sequence[Fact], get: Callable[[str], Awaitable[Fact | None]]
) -> list[Fact]:
    """Return some facts and turns, the later parts of messages with their beginnings."""
    if not (ids := [*{*map(first_part_of, found)} - {""}]):
        return [*found]
    firsts = dict(zip(ids, await asyncio.gather(*map(get, ids)), strict=True))
    return [
        with_beginning(one, first, firsts[first]) if (first := first_part_of(one)) else one
        for one in found
    ]
