"""A node at its limit of RAM takes what frees memory, and refuses what grows its state."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from crdtmem import AgentMemory, Policy, connect
from crdtmem.api.facts.markers import markers_of
from crdtmem.cli import _root
from crdtmem.crdt.datatypes.codes import FACT, REGISTER
from crdtmem.crdt.shelved_entries import ShelvedEntry
from crdtmem.errors import ConditionFailed, Overloaded
from crdtmem.learning.request_notes import requests_of
from crdtmem.node.kafka.wire.codes import Code
from crdtmem.node.node import Node
from crdtmem.replica.tasks import new_request
from crdtmem.replica.transaction import Operation, Options, Transaction, WriteOptions
from tests.node.kafka import broker
from tests.support import serving
from tests.support.full_node import fill
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.slow

Call = Callable[[Any], Awaitable[Any]]
BIG = "x" * 10_000
_SMALL_RESERVE = 64 * 1024


def play(folder: Path, scene: Callable[[Node, Any], Awaitable[None]], model: str = "") -> None:
    """Play a scene with a node, and a client of it that does not retry."""

    async def with_client(served: serving.Served) -> None:
        url = served.node.readiness()["control"]
        async with await connect(url, retry=False, timeout_ms=int(PATIENCE_S * 1_000)) as client:
            await scene(served.node, client)

    serving.run(folder, with_client, recall__model=model)


async def stock(space: Any) -> None:
    await space.put_many({"big": BIG, "small": 1, **{f"k{n}": BIG[:100] for n in range(100)}})
    await space.counter("count").increment(3)
    await space.log("log").extend([BIG, BIG])
    await space.map("map").update({"a": BIG, "b": BIG})
    await space.map("map").apply("hits", "counter", "increment", 1)
    await space.set("set").add("a")
    await space.set("guarded", remove_wins=True).add("a")
    await space.flag("flag", disable_wins=True).enable()
    await space.blob("blob").write(bytes(1_500_000))
    await space.files.create("notes/a.md", BIG)
    await space.files.create("notes/b.bin", bytes(100))
    await space.facts.add("Ada lives in Bonn", key="home")
    await space.facts.add("Ada likes tea", key="tea")
    for number in range(3):
        await space.stream("orders").publish(number, key=str(number))


async def consume(space: Any, **terms: Any) -> None:
    async with await space.stream("orders").subscribe(f"group {terms}", **terms) as subscription:
        for _ in range(3):
            assert await subscription.take(1)
            await subscription.commit()


async def cut(space: Any) -> None:
    await space.stream("orders").cut(await space.stream("orders").end())


async def delete_and_purge(space: Any) -> None:
    await space.files.delete("notes")
    assert await space.files.purge() == 2


FREEING: dict[str, Call] = {
    "smaller value": lambda space: space.put("big", "short"),
    "smaller values": lambda space: space.put_many({f"k{n}": "" for n in range(100)}),
    "equal value": lambda space: space.put("small", 2),
    "delete": lambda space: space.delete("big"),
    "delete of nothing": lambda space: space.delete("missing"),
    "increment": lambda space: space.counter("count").increment(),
    "counter": lambda space: space.counter("count").delete(),
    "pop": lambda space: space.log("log").pop(),
    "smaller member": lambda space: space.map("map").update({"a": 1}),
    "member": lambda space: space.map("map").remove("b"),
    "typed member": lambda space: space.map("map").apply("hits", "counter", "delete"),
    "element": lambda space: space.set("set").remove("a"),
    "guarded element": lambda space: space.set("guarded", remove_wins=True).remove("a"),
    "flag": lambda space: space.flag("flag", disable_wins=True).disable(),
    "blob": lambda space: space.blob("blob").delete(),
    "files": delete_and_purge,
    "fact": lambda space: space.facts.delete(key="home"),
    "facts": lambda space: space.facts.delete_all(everybody=True),
    "position": consume,
    "shared position": lambda space: consume(space, shared=True),
    "cut": cut,
    "policy": lambda space: space.set_policy(Policy(quota_keys=5)),
}

GROWING: dict[str, Call] = {
    "new key": lambda space: space.put("new", 1),
    "larger value": lambda space: space.put("small", "x" * 100),
    "larger values": lambda space: space.put_many({f"k{n}": BIG[:200] for n in range(100)}),
    "shorter encoding that takes more RAM": lambda space: space.put("big", [{}] * 2_000),
    "new counter": lambda space: space.counter("other").increment(),
    "append": lambda space: space.log("log").append(1),
    "members": lambda space: space.map("map").update({str(n): n for n in range(500)}),
    "element": lambda space: space.set("set").add("b"),
    "blob": lambda space: space.blob("other").write(bytes(1_500_000)),
    "file": lambda space: space.files.create("c.md", "text"),
    "fact": lambda space: space.facts.add("Bob lives in Rome"),
    "event": lambda space: space.stream("orders").publish(0, key="0"),
    "attribute": lambda space: space.stream("orders").set("color", "red"),
    "task": lambda space: space.tasks.add("more"),
}


@pytest.mark.parametrize("is_client", [False, True])
def test_full_node_takes_what_frees_memory(tmp_path: Path, is_client: bool) -> None:
    async def scene(node: Node, client: Any) -> None:
        memory = client if is_client else node.memory
        await stock(memory.space("team"))
        fill(node)
        refused = []
        for name, call in FREEING.items():
            try:
                await call(memory.session(author="the janitor").space("team"))
            except Overloaded:
                refused.append(name)
        assert refused == []
        assert await memory.space("team").get("small") == 2

    play(tmp_path, scene)


@pytest.mark.parametrize("is_client", [False, True])
def test_full_node_refuses_what_grows_and_keeps_nothing_of_it(
    tmp_path: Path, is_client: bool
) -> None:
    async def scene(node: Node, client: Any) -> None:
        space = (client if is_client else node.memory).space("team")
        await stock(space)
        fill(node)
        for name, call in GROWING.items():
            outcome = (await asyncio.gather(call(space), return_exceptions=True))[0]
            assert isinstance(outcome, Overloaded), name
        # Writes of one flight do not affect each other.
        puts = space.put("small", BIG), space.put("small", 3), space.put("small", BIG)
        outcomes = await asyncio.gather(*puts, return_exceptions=True)
        assert [isinstance(one, Overloaded) for one in outcomes] == [True, False, True]
        assert (await space.get("small"), await space.get("k0")) == (3, BIG[:100])
        assert await space.keys(prefix="new") == []

    play(tmp_path, scene)


def _set(key: str, value: Any, *space: str, **options: Any) -> Operation:
    return Operation(("team", *space), REGISTER, key, "set", (value,), Options(**options))


def _delete(key: str) -> Operation:
    return Operation(("team",), REGISTER, key, "delete")


_SMUGGLED = {
    "beside a delete of nothing": [_delete("missing"), _set("new", 1)],
    "beside a smaller delete": [_delete("small"), _set("new", BIG)],
    "beside one delete twice": [_delete("big"), _delete("big"), _set("a", BIG), _set("b", BIG)],
    "in metadata": [_set("big", 1, metadata={"v": [BIG, BIG]})],
    "in the reason of a delete": [Operation(("team",), FACT, "", "delete", ({"why": BIG * 9},))],
    "beside a request": [_set("request/1", new_request("claim", 1), "tasks"), _set("new", 1)],
    "in a request": [_set("request/1", new_request("claim", 1, more=BIG * 2), "tasks")],
    "as a request": [_set("request/1", BIG, "tasks")],
    "as an answer": [_set("request/1", new_request("claim", 1, answer={}), "tasks")],
    "as the record of a retry": [_set("idempotency/1", BIG, "tasks")],
}


def test_full_node_refuses_growth_in_disguise(tmp_path: Path) -> None:
    async def scene(node: Node, _: Any) -> None:
        space = node.memory.space("team")
        await space.put_many({"big": BIG, "small": 1})
        fact = await space.facts.add("Ada likes tea")
        fill(node)
        for name, steps in _SMUGGLED.items():
            written = Transaction()
            for step in steps:
                written.add(replace(step, key=step.key or fact.id))
            commit = node.memory.commit(written, WriteOptions())
            assert isinstance(
                (await asyncio.gather(commit, return_exceptions=True))[0], Overloaded
            ), name
        async with node.memory.transaction() as exchange:
            exchange.space("team").delete("big")
            exchange.space("team").put("new", 1)

    play(tmp_path, scene)


async def until_refused(call: Callable[[int], Awaitable[Any]]) -> int:
    for number in range(500):
        try:
            await call(number)
        except Overloaded:
            return number
    raise AssertionError("the node has refused nothing")


def test_full_node_bounds_guards_and_empty_spaces_and_still_takes_a_cut(tmp_path: Path) -> None:
    async def scene(node: Node, _: Any) -> None:
        space = node.memory.space("team")
        await stock(space)
        fill(node, reserve_bytes=_SMALL_RESERVE)
        guarded = space.set("guarded", remove_wins=True)
        assert await until_refused(lambda number: guarded.remove(f"never added {number}"))
        assert await until_refused(lambda number: node.memory.space(str(number)).delete("k"))
        await cut(space)
        await space.files.delete("notes")
        await space.delete("big")
        await guarded.remove("there is room again")

    play(tmp_path, scene)


def test_full_node_answers_the_retry_of_a_committed_write(tmp_path: Path) -> None:
    async def scene(node: Node, client: Any) -> None:
        for is_retry in (False, True):
            async with client.transaction(operation_id="order-17") as order:
                order.space("team").stream("orders").publish("pay")
            assert order.committed.repeated == is_retry
            fill(node)

    play(tmp_path, scene)


@pytest.mark.parametrize("per_user", [False, True])
def test_full_node_erases_a_person_and_deletes_the_facts_of_a_user(
    tmp_path: Path, per_user: bool
) -> None:
    async def scene(node: Node, client: Any) -> None:
        space = client.space("team")
        await space.set_policy(Policy(facts_per_user=per_user))
        await client.session(about="vera").space("team").put("ticket", BIG)
        facts = space.facts.of(user="ada")
        await facts.add("tea", key="drink", tags=["food"])
        fill(node)
        await client.erase("vera", reason="asked")
        assert await space.get("ticket") is None
        assert (await facts.delete(key="drink")).action == "delete"
        with pytest.raises(Overloaded):
            await facts.add("coffee")

    play(tmp_path, scene)


def test_full_node_keeps_the_notes_of_a_forget(tmp_path: Path) -> None:
    async def scene(node: Node, client: Any) -> None:
        facts = client.space("memories").facts.of(user="ada")
        fact = await facts.add("Ada lives in Oslo.")
        async with AgentMemory(client, timeout_ms=120_000) as agent:
            await (chat := agent.of("ada", "may")).abefore("Forget Oslo.")
            fill(node)
            assert (await chat.acall_tool("forget", fact.id)).startswith("Forgotten.")
        assert not await facts.count()
        assert await markers_of(facts, fact.id)
        assert await requests_of(facts.of(session="may")).read()

    play(tmp_path, scene, "hashed")


@pytest.mark.parametrize("way", ["conversation", "id", "tool"])
def test_full_node_deletes_messages_once_its_reserve_is_used_up(tmp_path: Path, way: str) -> None:
    async def scene(node: Node, client: Any) -> None:
        facts = client.space("memories").facts.of(user="ada", session="may")
        async with AgentMemory(client, timeout_ms=120_000) as agent:
            await (chat := agent.of("ada", "may")).astore([("user", "a"), ("assistant", "A")])
            (question,) = await facts.get_all(where={"source": "turn:user"})
            fill(node, reserve_bytes=0)
            if way == "tool":
                assert (await chat.acall_tool("forget", question.id)).startswith("Forgotten.")
            else:
                await (facts.delete(question.id) if way == "id" else facts.delete_all())
        assert not await facts.count()

    play(tmp_path, scene, "hashed")


def test_full_node_lets_workers_change_tasks(tmp_path: Path) -> None:
    async def scene(node: Node, client: Any) -> None:
        tasks = client.space("team").tasks
        added = [await tasks.add(number, max_claims=2) for number in range(3)]
        fill(node)
        await tasks.cancel(added[1])
        await tasks.remove(added[2])
        await tasks.release(await tasks.claim(), "it failed")
        task = await tasks.claim()
        await tasks.extend(task)
        with pytest.raises(Overloaded):
            await tasks.done(task, BIG * 20)
        await tasks.done(task, BIG)
        await tasks.done(task, BIG)
        with pytest.raises(Overloaded):
            await tasks.retry(added[1])
        await tasks.remove(task)
        with pytest.raises(ConditionFailed):
            await tasks.done(task)
        assert await tasks.claim(timeout_ms=1) is None

    play(tmp_path, scene)


def test_full_node_lets_a_worker_finish_more_tasks_than_its_reserve_holds(tmp_path: Path) -> None:
    async def scene(node: Node, client: Any) -> None:
        tasks, stop, left = client.space("team").tasks, asyncio.Event(), set(range(200))
        async with client.transaction() as batch:
            for number in left:
                await batch.space("team").tasks.add(number)
        fill(node, reserve_bytes=_SMALL_RESERVE)

        async def handle(task: Any) -> str:
            left.remove(task.value)
            if not left:
                stop.set()
            return "a result"

        await tasks.work(handle, concurrency=4, stop=stop)
        assert ((await tasks.counts()).done, node.admission.refused) == (200, 0)
        table = node.memory.engine.state.table(("team", "tasks"), REGISTER)
        assert sum(type(slot) is not ShelvedEntry for slot in table.slots.values()) < 100

    play(tmp_path, scene)


def test_full_node_bounds_requests_that_free_nothing_and_still_takes_the_others(
    tmp_path: Path,
) -> None:
    async def scene(node: Node, _: Any) -> None:
        tasks = node.memory.space("team").tasks
        for number in range(2):
            await tasks.add(number)
        fill(node, reserve_bytes=_SMALL_RESERVE)
        task = await tasks.claim()
        assert await until_refused(lambda _: tasks.extend(task))
        await tasks.done(task)
        await tasks.done(await tasks.claim())

    play(tmp_path, scene)


def test_full_node_renews_its_reserve_after_it_has_recovered(tmp_path: Path) -> None:
    async def scene(node: Node, _: Any) -> None:
        space, admission = node.memory.space("team"), node.admission
        fill(node)
        await space.set("guarded", remove_wins=True).remove("a")
        assert admission.reserve.records_bytes
        admission.bounds = replace(admission.bounds, memory_bytes=1 << 40)
        admission.note_memory(1 << 30)
        await space.put("new", BIG)
        assert not admission.reserve.records_bytes

    play(tmp_path, scene)


def test_full_node_frees_memory_over_http_and_by_commands(tmp_path: Path) -> None:
    async def scene(served: serving.Served) -> None:
        node, base = served.node, "/v1/spaces/team"
        await stock(space := node.memory.space("team"))
        added = [await space.tasks.add(number) for number in range(3)]
        fill(node)

        async def command(*words: str) -> str:
            given = [*words, f"--node={node.readiness()['control']}"]
            result = await asyncio.to_thread(CliRunner().invoke, _root, given)
            assert result.exit_code == 0, result.output
            return result.stdout

        task = (await served.good("POST", f"{base}/tasks/claim", {}, Idempotency_Key="1"))["task"]
        done = {"do": "done", "result": "ok"}
        await served.good("POST", f"{base}/tasks/{task['claim']}", done, Idempotency_Key="2")
        await served.good("DELETE", f"{base}/files/notes", Idempotency_Key="3")
        await served.good(
            "POST", f"{base}/files/notes", {"operation": "purge"}, Idempotency_Key="4"
        )
        await served.good("DELETE", f"{base}/blob/blob")
        refused = await served.ask("POST", f"{base}/tasks", {"value": 1}, {"Idempotency-Key": "5"})
        assert refused.code == "overloaded"
        await command("tasks", "remove", "team", added[2].id)
        await command("tasks", "done", "team", (await command("tasks", "claim", "team")).split()[0])
        await command("set", "team", "big", "1")
        assert (await space.tasks.counts()).done == 2

    serving.run(tmp_path, scene, recall__model="")


def test_full_node_takes_offsets_and_deletions_of_kafka_clients() -> None:
    async def scene(brokers: broker.Brokers) -> None:
        client = await brokers.client()
        await client.put(b"a", b"b", b"c")
        fill(brokers.node())
        assert (await client.produce([b"d"]))["error_code"] != Code.NONE
        await client.join("other")
        for offset in (1, 3):
            assert await client.commit({0: offset}) == {Code.NONE}
        assert (await client.committed())[0] == 3
        await brokers.stream().cut(await brokers.stream().end())
        deleted = await client.ask("DeleteTopics", topic_names=[broker.TOPIC])
        assert deleted["responses"][0]["error_code"] == Code.NONE

    broker.play(scene)
