"""A document handle reuses its open document, and writes only updates that the replica lacks."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import Any

import pycrdt
import pytest

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes import document as document_module
from crdtmem.crdt.datatypes.document import COMPACT_AT_COUNT
from crdtmem.errors import LimitExceeded
from crdtmem.memory.memory import Memory
from crdtmem.replica.transaction import Operation, Transaction
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import Regions, in_regions

_DOCUMENT = DATATYPES["document"].code


async def _write(handle: Any, word: str) -> int:
    """Append a word; return the client id that the document was edited with."""
    async with handle.edit() as document:
        text = document.get("text", type=pycrdt.Text)
        text += word
        client: int = document.client_id
    return client


def _play(body: Callable[[Memory], Awaitable[None]]) -> None:
    with_memory(fresh_url(), body)


async def _text(memory: Memory) -> str:
    return str((await memory.space("s").document("k").get()).get("text", ""))


async def _compact(memory: Memory) -> None:
    """Compact the updates of the document, as garbage collection does once they are stable."""
    transaction = Transaction()
    transaction.add(Operation(("s",), _DOCUMENT, "k", "_collect", (lambda dot: True,)))
    ticket = memory.runtime.ticket()
    with pytest.MonkeyPatch.context() as patch:
        # On a busy machine, garbage collection may have compacted all but the last few updates.
        patch.setattr(document_module, "COMPACT_AT_COUNT", 2)
        memory.runtime.queued(memory.engine.submit(ticket, transaction, memory.runtime.steady_us()))
        await ticket


def test_edits_through_one_handle_share_client_id() -> None:
    async def body(memory: Memory) -> None:
        handle, other = memory.space("s").document("k"), memory.space("s").document("k")
        clients = [await _write(handle, "a"), await _write(handle, "b")]
        await _write(other, "c")
        clients.append(await _write(handle, "d"))
        assert len(set(clients)) == 1
        assert await _text(memory) == "abcd"

    _play(body)


def test_edit_after_compaction_keeps_client_id() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").document("k")
        clients = {await _write(handle, f"{number} ") for number in range(70)}
        await _compact(memory)
        assert len((await handle.read()).entries) == 1
        clients.add(await _write(handle, "end"))
        assert len(clients) == 1
        assert await _text(memory) == " ".join([*map(str, range(70)), "end"])

    _play(body)


def test_edit_after_delete_starts_new_document() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").document("k")
        before = await _write(handle, "gone")
        await handle.delete()
        assert await _write(handle, "new") != before
        assert await _text(memory) == "new"

    _play(body)


def test_edit_after_collected_delete_starts_new_document() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").document("k")
        before = await _write(handle, "gone")
        await handle.delete()
        await _compact(memory)
        assert not (await handle.read()).entries
        assert await _write(handle, "new") != before
        assert await _text(memory) == "new"

    _play(body)


def test_edit_after_delete_and_compaction_starts_new_document() -> None:
    async def body(memory: Memory) -> None:
        handle, other = memory.space("s").document("k"), memory.space("s").document("k")
        before = await _write(handle, "gone")
        await other.delete()
        for number in range(COMPACT_AT_COUNT):
            await _write(other, f"{number} ")
        await _compact(memory)
        assert len((await other.read()).entries) == 1
        assert await _write(handle, "end") != before
        assert await _text(memory) == " ".join([*map(str, range(COMPACT_AT_COUNT)), "end"])

    _play(body)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(8))
def test_edits_through_several_handles_are_read_until_deleted(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(document_module, "COMPACT_AT_COUNT", 3)
    monkeypatch.setattr(document_module, "COMPACT_AT_PARTS", 2)
    monkeypatch.setattr(document_module, "COMPACT_LIMIT_BYTES", 120)
    generator = random.Random(seed)

    async def body(memory: Memory) -> None:
        handles = [memory.space("s").document("k") for _ in range(3)]
        expected: set[str] = set()
        for number in range(60):
            handle, chance = generator.choice(handles), generator.random()
            if chance < 0.15:
                await handle.delete()
                expected.clear()
            elif chance < 0.45:
                await _compact(memory)
            else:
                await _write(handle, f"{number} ")
                expected.add(str(number))
            assert set((await _text(memory)).split()) == expected

    _play(body)


@pytest.mark.parametrize(
    ("one", "other", "values"),
    [
        ("at 09:45, count 1", "at 10:30, count 1", {"at", "09:45,", "10:30,", "count", "1"}),
        ("at 09:30, count 12", "at 09:30, count 15", {"at", "09:30,", "count", "12", "15"}),
        ("at 09:45, count 12", "at 09:45, count 1", {"at", "09:45,", "count", "12"}),
    ],
)
def test_values_that_two_regions_change_in_a_document_stay_whole(
    one: str, other: str, values: set[str]
) -> None:
    async def run(regions: Regions) -> None:
        handles = [memory.space("s").document("k") for memory in regions.memories]
        async with handles[0].edit() as document:
            document["text"] = pycrdt.Text("at 09:30, count 1")
            document["tags"] = pycrdt.Map({"a": 1})
        await regions.exchange()
        for handle, wanted in zip(handles, (one, other), strict=True):
            async with handle.edit() as document:
                text = document.get("text", type=pycrdt.Text)
                # Letter by letter, as a program does that corrects a text.
                for at, letter in enumerate(wanted):
                    if at == len(text):
                        text += letter
                    elif str(text)[at] != letter:
                        text[at] = letter
            async with handle.edit() as document:
                document.get("tags", type=pycrdt.Map)[wanted] = 2
        await regions.exchange()
        for handle in handles:
            found = await handle.get()
            assert found["tags"] == {"a": 1, one: 2, other: 2}
            shown = found["text"].replace("09:45 10:30,", "09:45, 10:30,")
            assert {*shown.replace("10:30 09:45,", "10:30, 09:45,").split()} == values
            assert len(shown.split()) == len(values)

    in_regions(run, "eu", "us")


def test_discarded_edit_is_not_in_next_edit() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").document("k")
        before = await _write(handle, "kept")
        block = handle.edit()
        (await block.__aenter__()).get("text", type=pycrdt.Text).clear()
        error = KeyError()
        assert not await block.__aexit__(KeyError, error, None)
        assert await _write(handle, "!") != before
        assert await _text(memory) == "kept!"

    _play(body)


@pytest.mark.slow
def test_refused_edit_is_not_in_next_edit() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").document("k")
        await _write(handle, "kept")
        with pytest.raises(LimitExceeded):
            await _write(handle, "x" * memory.limits.value_bytes)
        await _write(handle, "!")
        assert await _text(memory) == "kept!"

    _play(body)


def test_change_after_block_is_not_in_later_edit() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").document("k")
        async with handle.edit() as document:
            text = document.get("text", type=pycrdt.Text)
            text += "kept"
        text.clear()
        await _write(handle, "!")
        assert await _text(memory) == "kept!"

    _play(body)


def test_concurrent_edits_through_one_handle_are_both_written() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").document("k")
        async with handle.edit() as one, handle.edit() as other:
            assert one.client_id != other.client_id
            one.get("first", type=pycrdt.Text).insert(0, "1")
            other.get("second", type=pycrdt.Text).insert(0, "2")
        assert await handle.get() == {"first": "1", "second": "2"}

    _play(body)


def test_document_of_discarded_transaction_is_not_reused() -> None:
    async def body(memory: Memory) -> None:
        await _write(memory.space("s").document("k"), "kept")
        opened = memory.transaction()
        handle = opened.space("s").document("k")
        clients = {await _write(handle, "lost"), await _write(handle, "lost")}
        assert len(clients) == 2
        assert await _text(memory) == "kept"

    _play(body)
