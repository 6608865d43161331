"""Tells whether an erasure is complete, and which words it has left."""

from __future__ import annotations

from pathlib import Path

from crdtmem import Memory
from tests.support.memories import file_contents


async def is_erasure_complete(memory: Memory) -> bool:
    return all(erasure["complete"] for erasure in await memory.erasures())


def words_left(folder: Path, *words: str) -> set[str]:
    files = file_contents(folder).values()
    assert files
    return {word for word in words if any(word.encode() in data for data in files)}
