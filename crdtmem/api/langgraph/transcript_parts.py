"""Finds the stored parts of the lists of LangGraph's ``TranscriptChannel``.

A checkpoint points at a transcript and a number of its entries. What it adds to the transcript is a
*part*. The key of a part names the transcript, the numbers of entries before and after it and, if
the transcript begins there as a fork, its origin with the number of entries that both share. So
the keys alone tell which parts a list consists of.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from crdtmem.crdt.codec import unpack

PARTS: Final = "//"
"""The prefix of the keys of parts, among those of channels."""


class TranscriptPart(NamedTuple):
    """A stored slice of a transcript: the entries ``base + 1`` to ``end``, kept under ``key``.

    The slice is empty if the part is needed only for its key, which records the origin of a fork.
    """

    key: str
    base: int
    end: int


def entries_of(part: TranscriptPart, stored: bytes | None) -> Sequence[tuple[str, bytes]]:
    """Return the entries of a part with their ids; none if it is not stored."""
    entries: Sequence[tuple[str, bytes]] = () if stored is None else unpack(stored)
    return entries[: part.end - part.base]


class Transcripts:
    """An index of the transcripts in a namespace, built from the storage keys of their parts."""

    def __init__(self, keys: Iterable[str]) -> None:
        self._parts: dict[str, dict[int, str]] = {}
        self._origins: dict[str, tuple[str, str, int]] = {}
        for key in keys:
            name, base, end, *origin = map(unquote, key.removeprefix(PARTS).split("/"))
            if base != end:
                self._parts.setdefault(name, {})[int(base)] = key
            if origin:
                self._origins[name] = key, origin[0], int(origin[1])

    def __len__(self) -> int:
        return sum(map(len, self._parts.values())) + len(self._origins)

    def is_whole(self, transcript: str, head: int) -> bool:
        """Return whether the first ``head`` entries of a transcript are all stored."""
        stored = [
            min(part.end, int(part.key.removeprefix(PARTS).split("/")[2])) - part.base
            for part in self.parts(transcript, head)
            if part.base < part.end
        ]
        return sum(stored) == head

    def keys(self, pointers: Iterable[Sequence[Any]]) -> set[str]:
        """Return the keys of the parts that some pointers need."""
        return {part.key for one in {*map(tuple, pointers)} for part in self.parts(*one)}

    def parts(self, transcript: str, head: int) -> list[TranscriptPart]:
        """Return the parts that the first ``head`` entries of a transcript need, in order."""
        found: list[TranscriptPart] = []
        seen: set[str] = set()
        while head > 0 and transcript not in seen:
            seen.add(transcript)
            held = self._parts.get(transcript, {})
            for base in sorted(held, reverse=True):
                if base < head:
                    found.append(TranscriptPart(held[base], base, head))
                    head = base
            if transcript in self._origins:
                key, transcript, shared = self._origins[transcript]
                head = min(head, shared)
                if not found or found[-1].key != key:
                    found.append(TranscriptPart(key, head, head))
        return found[::-1]
