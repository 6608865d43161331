"""A user's own operation id counts once, is refused for another write, and outlasts other ids."""

from __future__ import annotations

import asyncio
import unicodedata
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from crdtmem import InvalidValue, Memory, Policy, attach_sync, connect
from crdtmem.crdt.id_records import IdKeeping
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.snapshot import decode_header, encode_header
from crdtmem.replica.transaction import Committed, Transaction
from crdtmem.testing import Regions
from tests.support.kernel_node import snapshot_of
from tests.support.store_places import place_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("either_sync")

Block = Callable[[Any], object]
DAY_MS = 86_400_000


def write(memory: Any, block: Block, identity: str = "order-17", **options: Any) -> Committed:
    with memory.session(**options).transaction(operation_id=identity) as batch:
        block(batch.space("shop"))
    return batch.committed


def pay(shop: Any) -> None:
    shop.counter("paid").increment(40)


def digest_at(regions: Regions, name: str, identity: bytes = b"order-17") -> bytes:
    return regions[name].engine.replica.operations.find(identity).digest


def setting(**named: Any) -> Block:
    return lambda shop: shop.set_policy(Policy(**named))


OTHER_WRITES: dict[str, tuple[Block, Block]] = {
    "setting": (setting(quota_keys=500), setting(events_days=5)),
    "further setting": (setting(quota_keys=500), setting(quota_keys=500, events_days=5)),
    "withdrawn policy": (setting(quota_keys=500), setting()),
    "key": (lambda s: s.put("a", 1), lambda s: s.put("b", 1)),
    "datatype": (lambda s: s.put("a", 1), lambda s: s.log("a").append(1)),
    "removal": (lambda s: s.put("a", 1), lambda s: s.delete("a")),
    "amount": (pay, lambda s: s.counter("paid").increment(41)),
    "direction": (pay, lambda s: s.counter("paid").decrement(40)),
    "member's amount": (
        lambda s: s.map("m").apply("n", "counter", "increment", 1),
        lambda s: s.map("m").apply("n", "counter", "increment", 2),
    ),
    "fact and task": (lambda s: s.facts.add("Ann likes tea."), lambda s: s.tasks.add("send")),
    "path": (lambda s: s.map("m").set("a", 1), lambda s: s.map("m").set(["a", "b"], 1)),
    "names": (lambda s: s.map("m").update({"a": 1}), lambda s: s.map("m").update({"b": 1})),
    "removed path": (lambda s: s.map("m").remove("a"), lambda s: s.map("m").delete()),
    "user": (
        lambda s: s.facts.of(user="ann").add("Likes tea."),
        lambda s: s.facts.of(user="bob").add("Likes tea."),
    ),
    "after no change": (lambda s: s.delete("a"), lambda s: s.put("b", 1)),
}

SAME_WRITES: dict[str, tuple[Block, Block]] = {
    "value of a setting": (setting(quota_keys=500), setting(quota_keys=600)),
    "value and lifetime": (lambda s: s.put("a", 1), lambda s: s.put("a", 2, ttl_ms=DAY_MS)),
    "order": (lambda s: [s.put(k, 1) for k in "ab"], lambda s: [s.put(k, 1) for k in "ba"]),
    "parts of an amount": (pay, lambda s: [s.counter("paid").increment(20) for _ in range(2)]),
    "Unicode form": (
        lambda s: s.put("é", 1),
        lambda s: s.put(unicodedata.normalize("NFD", "é"), 1),
    ),
    "task with a key": (lambda s: (pay(s), s.tasks.add("send", key="k"), s.facts.add("Tea.")),) * 2,
    "only a task with a key": (lambda s: s.tasks.add("send", key="k"),) * 2,
    "form of a path": (lambda s: s.map("m").set("a", 1), lambda s: s.map("m").update({"a": 2})),
    "element": (lambda s: s.set("tags").add("tea"), lambda s: s.set("tags").add("drink")),
    "fewer users": (
        lambda s: [s.facts.of(user=user).add("Likes tea.") for user in ("ann", "bob")],
        lambda s: s.facts.of(user="bob").add("Likes milk."),
    ),
    "other words": (lambda s: s.facts.add("Ann likes tea."), lambda s: s.facts.add("She does.")),
}


def test_id_of_another_write_is_refused_in_every_region() -> None:
    with Regions("eu", "us") as regions:
        for name, (first, other) in OTHER_WRITES.items():
            write(regions.sync("eu"), first, name)
            regions.converge()
            for region in regions:
                before = regions.sync(region).joined()
                with pytest.raises(InvalidValue, match="other keys or amounts"):
                    write(regions.sync(region), other, name)
                assert regions.sync(region).joined() == before, name


def test_honest_repetition_raises_nothing_and_writes_nothing() -> None:
    with Regions("eu") as regions:
        memory = regions.sync("eu")
        for name, (first, again) in SAME_WRITES.items():
            done = write(memory, first, name)
            repeated = write(memory, again, name, author="ann")
            assert repeated.repeated, name
            assert (repeated.dot, repeated.count) == (done.dot, done.count)


def test_change_of_a_read_policy_is_repeated_but_refused_for_another_setting() -> None:
    def change(**named: Any) -> Committed:
        changed = replace(memory.space("shop").policy(), **named)
        return write(memory, lambda shop: shop.set_policy(changed))

    with Regions("eu") as regions:
        memory = regions.sync("eu")
        assert [change(quota_keys=5).repeated for _ in range(2)] == [False, True]
        with pytest.raises(InvalidValue, match="other keys"):
            change(events_days=5)


def test_repeated_delete_that_found_nothing_spares_the_next_value() -> None:
    with Regions("eu", "us") as regions:
        done = write(regions.sync("eu"), lambda shop: shop.delete("cart"))
        regions.sync("eu").space("shop").put("cart", "tea")
        regions.converge()
        again = write(regions.sync("us"), lambda shop: shop.delete("cart"))
        assert (done.count, done.dot, again.count, again.repeated) == (0, "", 0, True)
        assert regions.sync("us").space("shop").get("cart") == "tea"
        assert regions.sync("us").spaces() == [("shop",)]


def test_repeated_addition_of_an_equal_fact_does_not_undo_its_deletion() -> None:
    with Regions("eu") as regions:
        memory = regions.sync("eu")
        fact = memory.space("shop").facts.add("Ann likes tea.")
        assert write(memory, lambda shop: shop.facts.add("Ann likes tea.")).count == 0
        memory.space("shop").facts.delete(fact.id)
        assert write(memory, lambda shop: shop.facts.add("Ann likes tea.")).repeated
        assert memory.space("shop").facts.get(fact.id) is None


def test_block_without_writes_only_asks_for_its_id() -> None:
    with Regions("eu") as regions:
        memory = regions.sync("eu")
        assert not write(memory, lambda shop: None).repeated
        assert not write(memory, pay).repeated
        assert write(memory, lambda shop: None).repeated


@pytest.mark.parametrize("keeping", IdKeeping)
def test_transaction_without_steps_uses_up_its_id_only_if_asked_to(keeping: IdKeeping) -> None:
    with Regions("eu") as regions:
        outcomes = []
        for _ in range(2):
            transaction = Transaction(operation_id=b"id")
            transaction.id_keeping = keeping
            outcomes.append(regions.run(regions["eu"].commit(transaction)).repeated)
        assert outcomes == [False, keeping in (IdKeeping.ALWAYS, IdKeeping.NAMED)]


@pytest.mark.parametrize("engine", ["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
def test_own_id_outlasts_generated_ones_a_checkpoint_and_the_largest_transaction(
    tmp_path: Path, engine: str
) -> None:
    url, limits = place_of(engine, tmp_path).url, Limits(operation_ids=3, batch_deltas=50)

    async def put(memory: Memory, count: int) -> Committed:
        async with memory.transaction(operation_id="order-17") as batch:
            batch.put_many(("shop",), dict.fromkeys(map(str, range(count)), 1))
        assert batch.committed is not None
        return batch.committed

    async def body() -> None:
        async with await Memory.open(url, limits=limits) as memory:
            assert (await put(memory, 50)).count == 50
            for number in range(5):
                other = Transaction(operation_id=b"%d" % number)
                other.put(("shop",), 1, "beat", number)
                await memory.commit(other)
            await memory.runtime.perform(memory.runtime.checkpointer.checkpoint())
        async with await Memory.open(url, limits=limits) as memory:
            assert (await put(memory, 50)).repeated
            with pytest.raises(InvalidValue, match="other keys"):
                await put(memory, 49)

    asyncio.run(body())


def test_snapshot_brings_ids_and_digests() -> None:
    with Regions("eu", "us") as regions:
        regions.cut("eu")
        write(regions.sync("eu"), pay)
        sender, receiver = regions["eu"].engine, regions["us"].engine
        snapshot = snapshot_of(sender.replica)
        snapshot.header = decode_header(encode_header(sender.snapshot_header()))
        regions["us"].runtime.apply(receiver.replica.install(snapshot))
        regions.advance(100)
        assert write(regions.sync("us"), pay).repeated
        with pytest.raises(InvalidValue, match="other keys"):
            write(regions.sync("us"), lambda shop: shop.put("a", 1))


def test_undo_feed_and_export_do_not_show_the_record_of_an_id() -> None:
    with Regions("eu") as regions:
        memory = regions.sync("eu")
        before = memory.joined()
        write(memory, lambda shop: shop.put("a", 1), author="bot")
        write(memory, lambda shop: shop.delete("b"), "other", author="bot")
        with memory.changes(after=before) as feed:
            memory.space("shop").put("end", 1)
            assert [next(feed).key for _ in range(2)] == ["a", "end"]
        assert "id/" not in str(list(memory.export()))
        memory.undo(author="bot", since=0)
        assert memory.space("shop").get("a") is None


@pytest.mark.slow
def test_erasure_removes_the_digests_that_may_cover_its_keys(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/store.db"
    blocks: dict[str, tuple[Block, dict[str, str]]] = {
        "stays": (lambda shop: shop.put("bob", 1), {"about": "bob"}),
        "lost": (
            lambda shop: (shop.put("zelda", 1), shop.log("paid").append(1)),
            {"about": "zelda"},
        ),
        "zelda's delete": (lambda shop: shop.delete("zelda's cart"), {"about": "zelda"}),
        "beside": (lambda shop: (shop.put("x", 1), shop.delete("zelda's list")), {}),
        "path": (lambda shop: (shop.map("m").set("a", 1), shop.map("m").remove("zelda")), {}),
        "user": (lambda shop: shop.facts.of(user="zelda").add("Likes tea."), {}),
    }

    def stored() -> bytes:
        return b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())

    async def digests() -> dict[str, bytes]:
        async with await Memory.open(url) as memory:
            await memory.runtime.perform(memory.runtime.checkpointer.checkpoint())
            find = memory.engine.replica.operations.find
            return {name: find(name.encode()).digest for name in blocks}

    with attach_sync(url) as memory:
        for name, (block, options) in blocks.items():
            write(memory, block, name, **options)
    before = asyncio.run(digests())
    assert all(one in stored() and one.hex().encode() in stored() for one in before.values())
    with attach_sync(url) as memory:
        memory.erase("zelda", reason="asked")
        asyncio.run(
            eventually(lambda: all(one["complete"] for one in memory.erasures()), "its end")
        )
        held = stored()
        assert all(write(memory, block, name).repeated for name, (block, _) in blocks.items())
        with pytest.raises(InvalidValue, match="other keys"):
            write(memory, pay, "zelda's delete")
    assert b"zelda" not in held
    left = {name for name, one in before.items() if one in held or one.hex().encode() in held}
    assert left == {"stays"} == {name for name, one in asyncio.run(digests()).items() if one}


def test_history_limit_removes_the_digests_of_its_spaces() -> None:
    with Regions("eu") as regions:
        memory = regions.sync("eu")
        memory.space("shop").set_policy(Policy(history_days=1))
        write(memory, lambda shop: shop.put("secret", 1))
        with memory.transaction(operation_id="other") as batch:
            batch.space("notes").put("open", 1)
        memory.space("shop").delete("secret")
        assert digest_at(regions, "eu")
        regions.advance(days=3)
        regions.crash("eu")
        regions.restart("eu")
        assert not digest_at(regions, "eu")
        assert digest_at(regions, "eu", b"other")
        assert write(regions.sync("eu"), lambda shop: shop.put("secret", 1)).repeated


def test_attempts_in_two_regions_add_each_task_once() -> None:
    with Regions("eu", "us") as regions:
        regions.cut("eu")
        for region in regions:
            write(regions.sync(region), lambda shop: [shop.tasks.add("send") for _ in range(2)])
            write(regions.sync(region), lambda shop, to=region: shop.tasks.add(to), "reused")
        regions.heal()
        regions.converge()
        tasks, done = regions.sync("us").space("shop").tasks, []
        while task := tasks.claim(timeout_ms=2_000):
            done.append(task.value)
            tasks.done(task)
        assert sorted(done) == ["eu", "send", "send", "us"]


def test_late_attempt_does_not_reopen_a_finished_task() -> None:
    with Regions("eu", "us") as regions:
        regions.cut("eu")
        tasks = regions.sync("eu").space("shop").tasks
        write(regions.sync("eu"), lambda shop: shop.tasks.add("send"))
        tasks.done(tasks.claim())
        write(regions.sync("us"), lambda shop: shop.tasks.add("send"))
        regions.heal()
        regions.converge()
        assert (tasks.counts().done, tasks.claim(timeout_ms=2_000)) == (1, None)


def test_other_writes_under_one_id_in_two_regions_both_stay() -> None:
    with Regions("eu", "us") as regions:
        regions.cut("eu")
        write(regions.sync("eu"), lambda shop: (pay(shop), shop.put("state", "paid")))
        regions.sync("eu").space("shop").delete("state")
        write(
            regions.sync("us"), lambda s: (s.counter("paid").decrement(7), s.put("state", "back"))
        )
        regions.heal()
        regions.advance(20_000)
        regions.converge()
        shop = regions.sync("eu").space("shop")
        assert (shop.counter("paid").get(), shop.get("state")) == (33, "back")


def test_api_keys_that_share_an_id_each_add_their_task() -> None:
    with Regions("eu") as regions:

        async def add(author: str) -> None:
            key = await regions.create_key(author, spaces=["shop"])
            async with connect(regions.url("eu"), key=key) as client:
                for _ in range(2):
                    async with client.transaction(operation_id="order-17") as batch:
                        await batch.space("shop").tasks.add("send")

        for author in ("ann", "bob"):
            regions.run(add(author))
        assert regions.sync("eu").space("shop").tasks.counts().waiting == 2


def order(item: str) -> Block:
    return lambda shop: (shop.counter(item).increment(), shop.stream("orders").publish("ordered"))


def events_at(regions: Regions, name: str) -> int:
    stream = regions.sync(name).space("shop").stream("orders")
    pages = [stream.read()]
    while not pages[-1].ended:
        pages.append(stream.read(after=pages[-1].cursor))
    return sum([len(page.events) for page in pages])


def write_apart(regions: Regions, *blocks: Block) -> None:
    """Let each region accept a block under one id before they synchronize."""
    for name in regions:
        regions.cut(name)
    for name, block in zip(regions, blocks, strict=True):
        write(regions.sync(name), block)
    regions.heal()
    regions.converge()


@pytest.mark.parametrize("items", ["aaa", "abb", "aab", "abc"])
def test_equal_events_under_one_id_are_copies_only_if_their_transactions_are(items: str) -> None:
    with Regions("eu", "us", "ap") as regions:
        write_apart(regions, *map(order, items))
        expected = [len(set(items))] * 3
        assert [events_at(regions, name) for name in regions] == expected
        regions.restart("us")
        regions.sync("us").space("shop").stream("other").publish("indexes")
        regions.lose("ap")
        regions.converge()
        regions.advance(20_000)
        assert [events_at(regions, name) for name in regions] == expected


def test_event_of_a_late_third_transaction_is_read_after_a_restart() -> None:
    with Regions("eu", "us", "ap") as regions:
        for name in regions:
            regions.cut(name)
        for name in regions:
            write(regions.sync(name), order(name))
        regions.crash("ap")
        regions.heal()
        regions.advance(20_000)
        regions.restart("eu")
        regions.restart("ap")
        regions.converge()
        assert [events_at(regions, name) for name in regions] == [3, 3, 3]


RETRIED_BESIDE: dict[str, Block] = {
    "nothing": lambda _: None,
    "a register": lambda shop: shop.register("plain").set(1),
    "an erased key": lambda shop: shop.facts.of(user="zelda").add("Likes tea."),
    "a delete that finds nothing": lambda shop: shop.delete("zelda's list"),
}


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("beside", RETRIED_BESIDE)
def test_multi_value_register_shows_a_retry_once_after_an_erasure(
    beside: str, is_late: bool
) -> None:
    with Regions("eu", "us") as regions:
        regions.cut("eu")
        for name in regions:
            write(
                regions.sync(name),
                lambda shop: (shop.multi_value("state").set("paid"), RETRIED_BESIDE[beside](shop)),
                "for zelda",
            )
        if not is_late:
            regions.heal()
            regions.converge()
        regions.sync("eu").erase("zelda", reason="asked")
        regions.advance(60_000)
        regions.heal()
        regions.converge()
        regions.advance(60_000)
        for name in regions:
            assert regions.sync(name).space("shop").multi_value("state").get() == ["paid"]
            if beside in ("an erased key", "a delete that finds nothing"):
                held = [entry[2].metadata for *_, entry in regions[name].engine.state.entries()]
                assert "for zelda" not in str(held)
