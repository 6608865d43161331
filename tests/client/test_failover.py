"""A client of two real nodes reads its earlier results after one node has failed."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Never

import pytest

from crdtmem.client.address import Address, parse_address
from crdtmem.client.client import Client, connect
from crdtmem.client.failover import Nodes
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import Closed, NotCovered, Unreachable
from tests.support.linked import LinkedNodes, play_pair
from tests.support.relays import Gate, hurried
from tests.support.waiting import eventually, eventually_answered

SPACE = ("fleet",)


async def count_at(url: str, key: str) -> int:
    """Ask one node alone what a counter shows there."""
    async with await connect(url) as client:
        value: int = await client.space(*SPACE).counter(key).get()
        return value


async def settled(pair: LinkedNodes, key: str, expected: int) -> None:
    """Wait until both nodes hold the same, and show ``expected``."""

    async def agreed() -> bool:
        digests = set()
        for node in (pair.a, pair.b):
            async with await connect(node.url) as client:
                digests.add((await client.call("status", ()))["digest"])
        counts = {await count_at(node.url, key) for node in (pair.a, pair.b)}
        return len(digests) == 1 and counts == {expected}

    await eventually_answered(agreed, f"agreement on {expected}")


def test_lone_node_has_the_whole_time_to_greet(monkeypatch: pytest.MonkeyPatch) -> None:
    given: list[int] = []

    async def open_connection(_: Address, *, timeout_ms: int, **more: Any) -> Never:
        given.append(timeout_ms)
        raise Unreachable("the node did not answer in time", hint="")

    monkeypatch.setattr("crdtmem.client.failover.open_connection", open_connection)
    for url in ("unix://node.sock", "http://127.0.0.1:7480"):
        with pytest.raises(Unreachable):
            asyncio.run(connect(url, timeout_ms=4_000).__aenter__())
    assert given == [4_000, 4_000]


def test_search_that_ends_within_a_round_reports_the_node_that_is_behind(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The error depended on the moment: ``Unreachable`` until that node had answered again."""
    nodes = Nodes([parse_address("unix://dead"), parse_address("unix://behind")], timeout_ms=1,
                  seen=Context())  # fmt: skip
    tried: list[int] = []

    async def refuse(index: int) -> Never:
        tried.append(index)
        if len(tried) == 4:
            await asyncio.Event().wait()
        raise (Unreachable, NotCovered)[index]("refused")

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        patient = asyncio.ensure_future(nodes.live(loop.time() + 3_600))
        await eventually(lambda: len(tried) == 4, "the second round")
        with pytest.raises(NotCovered):
            await nodes.live(loop.time())
        await nodes.close()
        with pytest.raises(Closed):
            await patient

    monkeypatch.setattr(nodes, "_try", refuse)
    asyncio.run(scenario())


@pytest.mark.slow
def test_client_uses_first_reachable_node(tmp_path: Path) -> None:
    async def scenario(pair: LinkedNodes) -> None:
        nowhere = f"unix://{tmp_path}/nobody.sock"
        async with await connect(nowhere, pair.b.url, pair.a.url) as client:
            assert client.region == "b"
        async with await connect(pair.a.url, pair.b.url) as client:
            assert client.region == "a"
        with pytest.raises(Unreachable, match=r"nobody.*no one"):
            await connect(nowhere, f"unix://{tmp_path}/no one.sock", timeout_ms=1_000)

    play_pair(tmp_path, scenario)


@pytest.mark.slow
def test_calls_continue_after_node_is_killed(tmp_path: Path) -> None:
    """Writers, readers and a session go on at the other node; each increment counts once."""
    each = 200

    async def scenario(pair: LinkedNodes) -> None:
        async with await connect(pair.a.url, pair.b.url) as client:
            session = client.session(author="ann")
            counter = session.space(*SPACE).counter("exact")
            done = 0

            async def count() -> None:
                nonlocal done
                for _ in range(each):
                    await counter.increment()
                    done += 1

            counting = [asyncio.create_task(count()) for _ in range(4)]
            await eventually(lambda: done > each, "increments")
            assert client.region == "a"
            # What only the dead node holds is waited for, so it is started again beside this.
            pair.a.kill()
            again = asyncio.create_task(pair.start(pair.a))
            await asyncio.gather(*counting)
            await again
            assert done == 4 * each
            assert client.seen >= session.context
        await settled(pair, "exact", 4 * each)

    play_pair(tmp_path, scenario)


@pytest.mark.slow
def test_facts_added_during_node_crash_exist_once(tmp_path: Path) -> None:
    async def scenario(pair: LinkedNodes) -> None:
        async with await connect(pair.a.url, pair.b.url) as client:
            facts = client.session(author="ann").space(*SPACE).facts.of(user="u1")
            done: list[str] = []

            async def remember(agent: int) -> None:
                for number in range(50):
                    remembered = await facts.add(f"fact {number} of {agent}")
                    done.append(remembered.id)

            adding = [asyncio.create_task(remember(agent)) for agent in range(4)]
            await eventually(lambda: len(done) > 50, "facts")
            pair.a.kill()
            again = asyncio.create_task(pair.start(pair.a))
            await asyncio.gather(*adding)
            await again
            seen = client.seen
        for node in (pair.a, pair.b):
            async with await connect(node.url, seen=seen) as other:
                held = [fact async for fact in other.space(*SPACE).facts.of(user="u1").every()]
                assert sorted(fact.id for fact in held) == sorted(done)
                assert {(fact.authors, fact.contested) for fact in held} == {(("ann",), False)}

    play_pair(tmp_path, scenario)


@pytest.mark.slow
def test_own_writes_are_read_after_failover(tmp_path: Path) -> None:
    async def scenario(pair: LinkedNodes) -> None:
        async with await connect(pair.a.url, pair.b.url) as client:
            for number in range(50):
                await client.space(*SPACE).put("key", number)
            async with await connect(pair.b.url) as other:
                await other.wait_for(client.seen)
            pair.a.kill()
            assert await client.space(*SPACE).get("key") == 49
            assert client.region == "b"
            assert client.replica_id == int(pair.b.ready["replica"], 16)
            # There it stays, though the one that was named first is back.
            await pair.start(pair.a)
            await client.space(*SPACE).put("key", 50)
            assert client.region == "b"

    play_pair(tmp_path, scenario)


async def write_beyond(pair: LinkedNodes, client: Client) -> None:
    """Let ``a`` take a write that ``b`` does not hear of, and die."""
    await client.space(*SPACE).put("key", "old")
    async with await connect(pair.b.url) as other:
        await other.wait_for(client.seen)
    pair.part()
    await client.space(*SPACE).put("key", "new")
    pair.a.kill()


@pytest.mark.slow
def test_node_behind_seen_context_is_not_used_until_it_catches_up(tmp_path: Path) -> None:
    async def scenario(pair: LinkedNodes) -> None:
        async with await connect(pair.a.url, pair.b.url) as client:
            await write_beyond(pair, client)
            await eventually(lambda: client.nodes.current is None, "loss of the node")
            space = client.space(*SPACE)
            calls = (space.get("key"), space.put("key", "newer"), client.joined())
            with hurried(client, 4_500):
                errors = await asyncio.gather(*calls, return_exceptions=True)
            for error in errors:
                assert isinstance(error, NotCovered)
                assert "this client has seen" in error.message
                assert "forget_seen" in error.hint
                assert Context.parse(error.details["context"]) == client.seen
            async with await connect(pair.b.url) as other:
                assert await other.space(*SPACE).get("key") == "old"
                pair.join()
                await pair.start(pair.a)
                await other.wait_for(client.seen)
            assert await client.space(*SPACE).get("key") == "new"

    play_pair(tmp_path, scenario)


@pytest.mark.slow
def test_reads_stay_monotonic_after_failover(tmp_path: Path) -> None:
    """Monotonic reads: by reading, listing, or a feed, each of which shows another's write."""

    async def scenario(pair: LinkedNodes) -> None:
        async with await connect(pair.a.url) as writer:
            await writer.space(*SPACE).put("key", "old")
            pair.part()
            await writer.space(*SPACE).put("new", 1)
        ways: list[Callable[[Client], Awaitable[object]]] = [
            lambda client: client.space(*SPACE).get("new"),
            lambda client: client.space(*SPACE).keys(),
            lambda client: client.get_many(SPACE, ["new"]),
            lambda client: client.spaces(),
            lambda client: client.conflicts(),
            lambda client: client.joined(),
        ]
        clients = []
        for way in ways:
            client = await connect(pair.a.url, pair.b.url)
            assert client.seen == Context()
            await way(client)
            clients.append(client)
        unmoved = await connect(pair.a.url, pair.b.url)
        pair.a.kill()
        for client in clients:
            await eventually(lambda client=client: client.nodes.current is None, "loss")  # type: ignore[misc]
        calls = [client.space(*SPACE).get("new") for client in clients]
        with ExitStack() as stack:
            for client in clients:
                stack.enter_context(hurried(client, 4_500))
            errors = await asyncio.gather(*calls, return_exceptions=True)
        for error in errors:
            assert isinstance(error, NotCovered)
        for client in clients:
            await client.close()
        # Who has seen nothing asks for nothing.
        assert await unmoved.space(*SPACE).get("new") is None
        await unmoved.close()

    play_pair(tmp_path, scenario)


@pytest.mark.slow
def test_forget_seen_allows_older_node(tmp_path: Path) -> None:
    async def scenario(pair: LinkedNodes) -> None:
        async with await connect(pair.a.url, pair.b.url, timeout_ms=20_000) as client:
            await write_beyond(pair, client)
            reading = asyncio.ensure_future(client.space(*SPACE).get("key"))
            await eventually(lambda: client.nodes._attempt is not None, "a search")
            client.forget_seen()
            assert await reading == "old"
            await client.space(*SPACE).put("key", "other")
            assert await client.space(*SPACE).get("key") == "other"

    play_pair(tmp_path, scenario)


@pytest.mark.slow
def test_seen_context_can_be_passed_to_another_client(tmp_path: Path) -> None:
    async def scenario(pair: LinkedNodes) -> None:
        async with await connect(pair.a.url) as client:
            await write_beyond(pair, client)
            seen = Context.parse(str(client.seen))
        with pytest.raises(NotCovered):
            await connect(pair.b.url, timeout_ms=4_000, seen=seen)
        pair.join()
        connecting = asyncio.ensure_future(connect(pair.b.url, timeout_ms=20_000, seen=seen))
        await pair.start(pair.a)
        async with await connecting as client:
            assert await client.space(*SPACE).get("key") == "new"

    play_pair(tmp_path, scenario)


@pytest.mark.parametrize("known", [pytest.param(True, marks=pytest.mark.slow), False])
def test_increment_with_lost_answer_counts_once(tmp_path: Path, known: bool) -> None:
    """The commit gets through, its answer does not, and the other node is asked again.

    Where that node knows the operation's id already it answers with the first outcome. Where
    it cannot, both are written; when the two hear of each other one is taken back.
    """

    async def scenario(pair: LinkedNodes) -> None:
        gate = Gate(tmp_path / "gate.sock", pair.a.socket)
        await gate.open()
        async with await connect(gate.url, pair.b.url) as client:
            counter = client.space(*SPACE).counter("lost")
            await counter.increment(5)
            async with await connect(pair.b.url) as other:
                await other.wait_for(client.seen)
            if not known:
                pair.part()
            gate.swallowing = True
            async with client.transaction() as opened:
                opened.space(*SPACE).counter("lost").increment(7)
                committing = asyncio.ensure_future(client.commit(opened.transaction))
                for node in (pair.a, pair.b) if known else (pair.a,):

                    async def arrived(url: str = node.url) -> bool:
                        return await count_at(url, "lost") == 12

                    await eventually_answered(arrived, "the commit")
                assert not committing.done()
                await gate.shut()
                outcome = await committing
                assert client.region == "b"
                assert outcome.repeated is known
                assert await counter.get() == 12
                # What the block commits at its end is the very same operation.
            assert opened.committed is not None
            assert opened.committed.repeated
            pair.join()
            await settled(pair, "lost", 12)

    play_pair(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("idle", [False, True])
def test_client_leaves_hung_node(tmp_path: Path, idle: bool) -> None:
    """A stopped process keeps its sockets; only its silence tells."""

    async def scenario(pair: LinkedNodes) -> None:
        async with await connect(pair.a.url, pair.b.url, timeout_ms=9_000) as client:
            await client.space(*SPACE).put("key", 1)
            async with await connect(pair.b.url) as other:
                await other.wait_for(client.seen)
            if idle:
                await client.joined()
            waiting = asyncio.ensure_future(client.wait_for(Context({5: 5}), timeout_ms=60_000))
            pair.a.signal(signal.SIGSTOP)
            try:
                assert await client.space(*SPACE).get("key") == 1
                assert client.region == "b"
                await client.space(*SPACE).put("key", 2)
                # A long question went along, and is asked there.
                assert not waiting.done()
                waiting.cancel()
            finally:
                pair.a.signal(signal.SIGCONT)

    play_pair(tmp_path, scenario)


@pytest.mark.slow
def test_client_keeps_idle_node(tmp_path: Path) -> None:
    """Waiting longer than the patience with a silent node is no silence: it answers a ping."""

    async def scenario(pair: LinkedNodes) -> None:
        async with await connect(pair.a.url, pair.b.url, timeout_ms=12_000) as client:
            with pytest.raises(NotCovered, match="stands on"):
                await client.wait_for(Context({5: 5}), timeout_ms=6_000)
            assert client.region == "a"

    play_pair(tmp_path, scenario)


@pytest.mark.slow
def test_client_leaves_stopping_node(tmp_path: Path) -> None:
    async def scenario(pair: LinkedNodes) -> None:
        async with await connect(pair.a.url, pair.b.url) as client:
            space = client.space(*SPACE)
            done = 0

            async def write(name: str) -> None:
                nonlocal done
                for number in range(100):
                    await space.put(name, number)
                    done += 1

            writing = [asyncio.create_task(write(f"{number}")) for number in range(4)]
            await eventually(lambda: done > 50, "writes")
            stopping = asyncio.create_task(asyncio.to_thread(pair.a.stop))
            await asyncio.gather(*writing)
            assert await stopping == 0
            assert client.region == "b"
            assert [await space.get(f"{number}") for number in range(4)] == [99] * 4

    play_pair(tmp_path, scenario)


@pytest.mark.slow
def test_calls_fail_by_deadline_without_nodes_and_work_after_restart(
    tmp_path: Path,
) -> None:
    async def scenario(pair: LinkedNodes) -> None:
        client = await connect(pair.a.url, pair.b.url)
        await client.space(*SPACE).put("key", 1)
        pair.a.kill()
        pair.b.kill()
        with hurried(client, 1_000), pytest.raises(Unreachable) as caught:
            await client.space(*SPACE).put("key", 2)
        assert caught.value.details["operation_id"]
        assert str(pair.a.socket) in caught.value.message
        assert str(pair.b.socket) in caught.value.message
        await pair.start(pair.a)
        assert await client.space(*SPACE).get("key") == 1
        await client.close()
        with pytest.raises(Closed):
            await client.space(*SPACE).get("key")

    play_pair(tmp_path, scenario)
