"""Files and blobs about a person leave nothing when that person is erased."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from crdtmem import ConditionFailed, Memory
from crdtmem.api.blob import write_pieces
from tests.support.memories import opened

_LARGE = "Alice " * 500_000


async def _erased(memory: Memory) -> list[str]:
    """Erase Alice; return the keys of all datatypes that are left."""
    await memory.erase("alice", reason="asked for it")
    assert await memory.mentions("alice") == await memory.mentions(about="alice") == []
    return [key for space in await memory.spaces() for key in await memory.space(*space).all_keys()]


@pytest.mark.slow
def test_large_blob_and_files_of_a_person_leave_no_parts() -> None:
    async def scene() -> None:
        async with await opened("memory:") as memory:
            space = memory.session(about="alice").space("files")
            await space.blob("photo").write(_LARGE.encode())
            await space.blob("photo").write(_LARGE.upper().encode())
            await space.files.write("letter.txt", _LARGE)
            await space.files.write("photo.png", b"Alice")
            await space.files.write("note.txt", "Alice")
            await space.files.write("note.txt", _LARGE)
            await space.files.rename("note.txt", "old/note.txt")
            assert len(await _erased(memory)) == 0
            await space.files.write("note.txt", "Alice is back")
            assert await space.files.read("note.txt") == "Alice is back"

    asyncio.run(scene())


@pytest.mark.slow
def test_file_stays_about_a_person_whoever_changes_it() -> None:
    async def scene() -> None:
        async with await opened("memory:") as memory:
            own = memory.session(about="alice").space("files").files
            plain = memory.space("files").files
            for name in ("text.md", "small.bin", "large.md", "grows.md", "shrinks.md", "moved.md"):
                content = _LARGE if name in ("large.md", "shrinks.md") else "Alice\n"
                await own.write(name, content.encode() if name.endswith("bin") else content)
            await plain.str_replace("text.md", "Alice", "Alice and Bob")
            await plain.write("small.bin", b"Alice, too")
            await plain.write("large.md", f"{_LARGE} and Bob")
            await plain.write("grows.md", _LARGE)
            await plain.write("shrinks.md", "Alice, too")
            await plain.rename("moved.md", "elsewhere.md")
            await plain.write("kept.md", "Bob")
            found = await memory.mentions(about="alice")
            assert {one.about for one in found} == {("alice",)}
            assert {key.partition("//")[0] for key in await _erased(memory)} == {"kept.md"}

    asyncio.run(scene())


def test_blob_that_is_written_while_its_person_is_erased_is_never_in_part() -> None:
    async def scene() -> None:
        async with await opened("memory:") as memory:
            blob = memory.session(about="alice").space("files").blob("photo")

            async def pieces() -> AsyncIterator[bytes]:
                yield _LARGE.encode()
                assert await _erased(memory) == []
                yield b"the end"

            with pytest.raises(ConditionFailed, match="was erased while"):
                await write_pieces(blob, pieces())
            assert await blob.read() is None
            await blob.write(_LARGE.encode())
            assert await blob.size() == len(_LARGE)

    asyncio.run(scene())
