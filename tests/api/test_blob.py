"""Blobs are written in parts and seen as a whole."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from crdtmem import InvalidValue, LimitExceeded, Memory, Policy, SyncMemory
from crdtmem.api import blob
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.member import parse_field
from crdtmem.replica.transaction import Committed, Transaction, WriteOptions
from tests.support.faces import open_face
from tests.support.inside import cluster
from tests.support.memories import fresh_url, with_memory
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually, eventually_answered

BIG = bytes(range(256)) * 8_000


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with NodeProcess(tmp_path_factory.mktemp("node"), "--http=127.0.0.1:0") as started:
        yield started


@pytest.fixture
def _small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blob, "_PART_BYTES", 10)
    monkeypatch.setattr(blob, "_TRANSACTION_BYTES", 30)


async def parts_of(memory: Memory, key: str = "b") -> int:
    """Return the number of writes of which parts are held."""
    return len(await memory.space("a").map(key).get("parts", {}))


@pytest.mark.parametrize("face", ["sync_embedded", "sync_client"])
def test_blob_beyond_the_limit_of_a_value_is_read_as_written(face: str, node: NodeProcess) -> None:
    with open_face(face, node) as memory:
        assert isinstance(memory, SyncMemory)
        found = memory.space("files").blob("photo")
        assert (found.read(), found.size()) == (None, None)
        for data in (BIG, b"", b"short", BIG[:-1]):
            found.write(data)
            assert (found.read(), found.size()) == (data, len(data))
        assert memory.space("files").keys() == ["photo"]
        found.delete()
        assert (found.read(), memory.space("files").all_keys()) == (None, {})


@pytest.mark.usefixtures("_small_parts")
def test_reader_sees_whole_blobs_while_others_are_written() -> None:
    async def scene(memory: Memory) -> None:
        found = memory.space("a").blob("b")
        values = [bytes([65 + number]) * (100 + number) for number in range(12)]
        await found.write(values[0])
        writers = asyncio.gather(*[memory.space("a").blob("b").write(one) for one in values])
        while not writers.done():
            assert await found.read() in values
        await writers
        assert await found.read() in values
        await found.write(b"x" * 50)
        assert await parts_of(memory) == 1

    with_memory(fresh_url(), scene)


@pytest.mark.usefixtures("_small_parts")
def test_parts_of_a_cancelled_write_are_removed_at_once() -> None:
    async def scene(memory: Memory) -> None:
        found = memory.space("a").blob("b")
        await found.write(b"whole" * 10)
        writing = await _begun(memory, b"cut off" * 1_000)
        writing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await writing
        assert await parts_of(memory) == 1
        assert await found.read() == b"whole" * 10

    with_memory(fresh_url(), scene)


@pytest.mark.usefixtures("_small_parts")
def test_only_the_last_transaction_of_a_blob_waits_for_other_nodes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scene(memory: Memory) -> None:
        asked: list[str] = []
        commit = memory._commit

        async def noted(transaction: Transaction, options: WriteOptions) -> Committed:
            asked.append(options.durability)
            return await commit(transaction, options)

        monkeypatch.setattr(memory, "_commit", noted)
        await memory.session(durability="all").space("a").blob("b").write(b"x" * 100)
        assert asked == ["local"] * 3 + ["all"]

    with_memory(fresh_url(), scene)


@pytest.mark.usefixtures("_small_parts")
def test_parts_of_an_abandoned_write_are_removed_a_day_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scene(memory: Memory) -> None:
        found = memory.space("a").blob("b")
        # As after a crash: the parts are there, and nothing goes on with them.
        await memory.space("a").map("b").set(["writes", "lost"], memory.now_us())
        await memory.space("a").map("b").set(["parts", "lost", "0"], b"cut off")
        await found.write(b"new" * 10)
        assert await parts_of(memory) == 2
        monkeypatch.setattr(blob, "_ABANDONED_US", -1)
        await found.delete()
        assert await memory.space("a").all_keys() == {}

    with_memory(fresh_url(), scene)


@pytest.mark.sampled
@pytest.mark.parametrize("resolver", ["latest", "keep_all", "maximum"])
@pytest.mark.usefixtures("_small_parts")
def test_concurrent_blob_writes_on_two_nodes_converge_to_one_whole_blob(
    tmp_path: Path, resolver: str
) -> None:
    async def scene() -> None:
        async with cluster(tmp_path, 2) as nodes:
            memories = [node.memory for node in nodes]
            policy = await memories[0].space("a").set_policy(Policy(resolver))
            await memories[1].wait_for(policy.context)
            values = [b"first" * 20, b"second" * 20]
            written = await asyncio.gather(*[
                memory.space("a").blob("b").write(value)
                for memory, value in zip(memories, values, strict=True)
            ])  # fmt: skip
            both = written[0].context.merge(written[1].context)
            found = [await memory.space("a").blob("b").read(at_least=both) for memory in memories]
            assert found[0] == found[1]
            assert found[0] in values
            await memories[0].space("a").blob("b").write(b"third" * 20)
            await eventually(lambda: _holds(memories[1], 1), "the removal of replaced parts")

    asyncio.run(scene())


def _holds(memory: Memory, count: int) -> bool:
    """Return whether the blob's map has the parts of ``count`` writes."""
    table = memory.engine.replica.state.find(("a",), DATATYPES["map"].code)
    fields = {} if table is None else table.slots.get("b", {})
    return len({parse_field(field)[0][1] for field in fields}) == count


async def _begun(memory: Memory, data: bytes) -> asyncio.Future[Any]:
    """Begin to write a blob, and return once some of its parts are there."""
    held = await parts_of(memory)
    writing = asyncio.ensure_future(memory.space("a").blob("b").write(data))

    async def begun() -> bool:
        return await parts_of(memory) != held

    await eventually_answered(begun, "first parts")
    return writing


def test_value_that_is_no_blob_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(memory: Memory) -> None:
        space = memory.space("a")
        await space.put("plain", {"size": 3})
        with pytest.raises(InvalidValue, match="expected a blob"):
            await space.blob("plain").read()
        with pytest.raises(InvalidValue, match="type str"):
            await space.blob("b").write("text")  # type: ignore[arg-type]
        monkeypatch.setattr(blob, "BLOB_BYTES", len(BIG))
        with pytest.raises(LimitExceeded, match="of at most 2,048,000"):
            await space.blob("b").write(BIG + b"!")
        async with memory.transaction() as transaction:
            transaction.space("a").put("c", 1)
            with pytest.raises(InvalidValue, match="transactions of its own"):
                transaction.space("a").blob("b")
        await space.blob("b").write(BIG)
        await space.map("b").delete()
        with pytest.raises(InvalidValue, match="lacks parts"):
            await space.blob("b").read()

    with_memory(fresh_url(), scene)
