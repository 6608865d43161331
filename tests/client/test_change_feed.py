"""A feed delivers each change once and in order, although connections and nodes fail."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from crdtmem.api.backend import ChangeFeed
from crdtmem.client.client import Client, connect
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import Closed, Unreachable
from crdtmem.replica.changes import Change, Part
from tests.support.linked import LinkedNodes, play_pair
from tests.support.processes import NodeProcess
from tests.support.relays import Gate, hurried
from tests.support.waiting import Scenario, eventually

SPACE = ("fed",)


def play(folder: Path, scenario: Callable[[NodeProcess], Awaitable[None]]) -> None:
    """Play a scenario with one node."""

    async def run() -> None:
        node = NodeProcess(folder, "--region=here")
        await asyncio.to_thread(node.start)
        try:
            async with asyncio.timeout(Scenario.limit_s):
                await scenario(node)
        finally:
            await asyncio.to_thread(node.kill)

    asyncio.run(run())


async def take(feed: ChangeFeed, last_key: str) -> list[Change]:
    """Read until the change of a key has come."""
    changes: list[Change] = []
    while not changes or changes[-1].key != last_key:
        changes.append(await anext(feed))
    return changes


def check_once_each_in_order(changes: list[Change]) -> None:
    """No dot comes twice, and those of one replica come in order, without a gap."""
    by_replica: dict[str, list[int]] = {}
    for change in changes:
        replica, _, sequence = change.dot.partition(":")
        by_replica.setdefault(replica, []).append(int(sequence))
    for sequences in by_replica.values():
        assert sequences == list(range(sequences[0], sequences[0] + len(sequences)))


async def write(client: Client, label: str, count: int) -> None:
    for number in range(count):
        await client.space(*SPACE).put(f"{label}-{number}", number)


@pytest.mark.slow
def test_feed_continues_after_restart_of_node(tmp_path: Path) -> None:
    async def scenario(node: NodeProcess) -> None:
        async with await connect(node.url, timeout_ms=20_000) as client:
            feed = await client.changes(SPACE)
            await write(client, "a", 20)
            changes = await take(feed, "a-19")
            node.kill()
            reading = asyncio.ensure_future(take(feed, "b-19"))
            await asyncio.to_thread(node.start)
            await write(client, "b", 20)
            changes += await reading
            check_once_each_in_order(changes)
            assert len(changes) == 40

    play(tmp_path, scenario)


@pytest.mark.slow
def test_feed_continues_at_another_node(tmp_path: Path) -> None:
    async def scenario(pair: LinkedNodes) -> None:
        async with (
            await connect(pair.a.url, pair.b.url) as client,
            await connect(pair.b.url) as other,
        ):
            feed = await client.changes(SPACE)
            await write(client, "a", 50)
            await write(other, "b", 50)
            # Some were handed over when the node dies, some were not, of either's.
            changes = await take(feed, "a-49")
            await other.wait_for(client.seen)
            pair.a.kill()
            await write(other, "c", 50)
            changes += await take(feed, "c-49")
            await client.joined()
            assert client.region == "b"
            # What the dead one wrote comes once, though it tells of it again.
            await pair.start(pair.a)
            async with await connect(pair.a.url, timeout_ms=20_000) as again:
                await write(again, "d", 10)
            changes += await take(feed, "d-9")
            check_once_each_in_order(changes)
            assert len(changes) == 160

    play_pair(tmp_path, scenario)


@pytest.mark.slow
def test_transaction_interrupted_between_pieces_is_delivered_once(tmp_path: Path) -> None:
    """A large batch comes in pieces, and no cursor is given out within it."""

    async def scenario(node: NodeProcess) -> None:
        gate = Gate(tmp_path / "gate.sock", node.socket)
        await gate.open()
        async with await connect(node.url) as writer, await connect(gate.url) as client:
            feed = await client.changes(SPACE)
            cursor = feed.cursor
            gate.limit = gate.forwarded + 200_000
            async with writer.transaction() as opened:
                opened.put_many(SPACE, {f"key-{number:05}": number for number in range(9_000)})
            part = await feed.next()
            assert isinstance(part, Part)
            assert part.cursor is None, "the batch is too small for the test"
            assert feed.cursor == cursor
            await writer.space(*SPACE).put("last", 1)
            changes = [*part.changes, *await take(feed, "last")]
            assert gate.limit == -1, "nothing was cut"
            assert gate.connections > 2
            check_once_each_in_order(changes)
            assert len(changes) == 9_001
            assert feed.cursor >= client.seen
        await gate.shut()

    play(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.deep) for seed in (2, 3))]
)
def test_feed_delivers_each_change_once_despite_random_cuts(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)

    async def scenario(node: NodeProcess) -> None:
        gate = Gate(tmp_path / "gate.sock", node.socket)
        await gate.open()
        async with await connect(node.url) as writer, await connect(gate.url) as client:
            feed = await client.changes(SPACE)
            changes: list[Change] = []

            async def read() -> None:
                changes.extend(await take(feed, "last"))

            reading = asyncio.create_task(read())
            for number in range(30):
                async with writer.transaction() as opened:
                    keys = [f"{number}-{index}" for index in range(chance.randrange(1, 3_000))]
                    opened.put_many(SPACE, dict.fromkeys(keys, number))
                gate.limit = gate.forwarded + chance.randrange(100_000)
            await writer.space(*SPACE).put("last", 1)
            await reading
            assert gate.connections > 5, "too few cuts"
            check_once_each_in_order(changes)
            assert (
                changes[-1].dot
                == (await writer.space(*SPACE).register("last").read()).siblings[0].dot
            )
        await gate.shut()

    play(tmp_path, scenario)


@pytest.mark.slow
def test_change_of_feed_can_be_read_after_failover(tmp_path: Path) -> None:
    """Also where the feed's node is ahead of the one that is read from."""

    async def scenario(pair: LinkedNodes) -> None:
        gate = Gate(tmp_path / "gate.sock", pair.a.socket)
        await gate.open()
        async with (
            await connect(gate.url, pair.b.url, timeout_ms=20_000) as client,
            await connect(pair.a.url) as writer,
        ):
            feed = await client.changes(SPACE)
            # Only the connection of the calls is cut; the feed's own stays.
            gate.cut(1)
            await client.joined()
            assert client.region == "b"
            pair.part()
            await writer.space(*SPACE).put("key", "told")
            assert (await anext(feed)).key == "key"
            reading = asyncio.ensure_future(client.space(*SPACE).get("key"))
            await eventually(lambda: client.nodes._attempt is not None, "a wait")
            pair.join()
            assert await reading == "told"
        await gate.shut()

    play_pair(tmp_path, scenario)


@pytest.mark.slow
def test_feed_without_nodes_raises_unreachable_and_continues_later(tmp_path: Path) -> None:
    async def scenario(node: NodeProcess) -> None:
        async with await connect(node.url) as client:
            feed = await client.changes(SPACE)
            await write(client, "a", 1)
            changes = await take(feed, "a-0")
            node.kill()
            for _ in range(2):
                with hurried(client, 300), pytest.raises(Unreachable):
                    await anext(feed)
            await asyncio.to_thread(node.start)
            async with await connect(node.url) as writer:
                await write(writer, "b", 1)
            changes += await take(feed, "b-0")
            check_once_each_in_order(changes)

    play(tmp_path, scenario)


def test_cancelled_reader_loses_no_change(tmp_path: Path) -> None:
    async def scenario(node: NodeProcess) -> None:
        gate = Gate(tmp_path / "gate.sock", node.socket)
        await gate.open()
        async with await connect(node.url) as writer, await connect(gate.url) as client:
            feed = await client.changes(SPACE)
            changes: list[Change] = []
            for number in range(60):
                reading = asyncio.ensure_future(anext(feed))
                if number % 3 == 0:
                    gate.cut()
                writing = asyncio.ensure_future(writer.space(*SPACE).put(f"{number}", number))
                for _ in range(number % 11):
                    await asyncio.wait({reading}, timeout=0.0)
                if reading.cancel():
                    await asyncio.wait({reading})
                if not reading.cancelled():
                    changes.append(reading.result())
                await writing
            await writer.space(*SPACE).put("last", 1)
            changes += await take(feed, "last")
            check_once_each_in_order(changes)
            assert len(changes) == 61
        await gate.shut()

    play(tmp_path, scenario)


@pytest.mark.slow
def test_feed_continues_from_cursor_in_another_client(tmp_path: Path) -> None:
    async def scenario(node: NodeProcess) -> None:
        async with await connect(node.url) as client:
            feed = await client.changes(SPACE)
            await write(client, "a", 5)
            changes = await take(feed, "a-4")
            cursor = Context.parse(str(feed.cursor))
            await feed.close()
            await write(client, "b", 5)
        async with await connect(node.url) as client:
            feed = await client.changes(SPACE, after=cursor)
            changes += await take(feed, "b-4")
            check_once_each_in_order(changes)

    play(tmp_path, scenario)


def test_closed_feed_ends_its_reader(tmp_path: Path) -> None:
    async def scenario(node: NodeProcess) -> None:
        async with await connect(node.url) as client:
            feed = await client.changes(SPACE)
            reading = asyncio.ensure_future(anext(feed))
            await asyncio.wait({reading}, timeout=0.01)
            await feed.close()
            await feed.close()
            with pytest.raises(Closed):
                await reading
            other = await client.changes(SPACE)
            reading = asyncio.ensure_future(anext(other))
        with pytest.raises(Closed):
            await reading
        with pytest.raises(Closed):
            await anext(other)
        patient = await connect(node.url, retry=False)
        feed = await patient.changes(SPACE)
        node.kill()
        with pytest.raises(Unreachable):
            await anext(feed)
        with pytest.raises(Closed):
            await anext(feed)
        await patient.close()

    play(tmp_path, scenario)
