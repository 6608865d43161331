"""The policy ``facts_per_user``: where facts lie, what callers see of that, and what reads cost."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any
from zlib import crc32

import pytest

from crdtmem import InvalidValue, Memory, Policy, QuotaExceeded
from crdtmem.crdt import slices
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.fact_ids import fact_id
from crdtmem.crdt.facts.user_spaces import is_user_space, main_space_of, user_space
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_key
from crdtmem.membership.garbage_collection import Collector
from crdtmem.node.handlers.store import memory_status
from crdtmem.replica.changes import Part
from crdtmem.replica.facts import index as fact_index
from crdtmem.replica.facts import locator as fact_locator
from crdtmem.replica.facts import users as fact_users
from crdtmem.replica.facts.index import FactQuery
from crdtmem.replica.facts.locator import Locator
from crdtmem.replica.transaction import Transaction, WriteOptions
from tests.api.facts.kernel_memory import KernelMemory, finish
from tests.support.kernel_node import SPACE, operation, snapshot_of
from tests.support.memories import fresh_url, opened, with_memory
from tests.support.regions import Regions, in_regions
from tests.support.waiting import eventually

PER_USER = Policy(facts_per_user=True)
APP = ("app",)


def ids_in(memory: Memory, space: tuple[str, ...]) -> list[str]:
    """Return the ids in the table of one space."""
    table = memory.engine.replica.state.find(space, FACT)
    return [] if table is None else sorted(table.view().slots)


def many_users(users: int, facts: int) -> KernelMemory:
    """Return a restarted memory whose users wrote in turn, with all tables packed."""
    memory = KernelMemory(1, "eu")
    memory.node.commit(
        operation("register", policy_key(SPACE), "set", PER_USER.as_stored(), space=SYSTEM_SPACE)
    )
    for number in range(facts):
        for user in range(users):
            claim = {"text": f"fact {number}", "user": f"u{user}"}
            memory.node.commit(operation("fact", f"{user}-{number}", "write", {"claim": claim}))
    memory.node = memory.node.restarted()
    replica = memory.node.replica
    replica.state.packing.allowance_bytes = 1 << 30
    for space in replica.facts.users.of(SPACE):
        table = replica.state.table(space, FACT)
        assert table.packed is not None or pack_table(table)
    # With ``--pack``, the replay of the log has unpacked tables.
    replica.state.packing.misses = 0
    return memory


@pytest.mark.parametrize("user", ["alice", "a/b,c%", "zoe\u0301", "x" * 100_000, "\0", "tasks"])
def test_name_of_a_users_space_is_short_and_does_not_show_the_user(user: str) -> None:
    space = user_space(APP, user)
    assert (is_user_space(space), main_space_of(space), len(space[-1])) == (True, APP, 16)
    assert user not in space[-1]
    assert user_space(APP, "zo\u00e9") == user_space(APP, "zoe\u0301") != user_space(APP, "zoe")


def test_label_of_a_user_never_changes() -> None:
    assert user_space(APP, "alice") == ("app", "", "4deaec0cce54da89")


@pytest.mark.parametrize("space", [("app", "~user-" + "0" * 16), ("a", "b", "0" * 16), APP, ()])
def test_space_of_a_program_is_no_users_space(space: tuple[str, ...]) -> None:
    assert (is_user_space(space), main_space_of(space)) == (False, space)


def test_setting_counts_only_as_a_member_of_this_version_stores_it() -> None:
    assert Policy.from_stored(PER_USER.as_stored()) == Policy.from_value(PER_USER.as_value())
    assert Policy.from_stored(PER_USER.as_stored()).facts_per_user
    assert not Policy.from_stored(PER_USER.as_value()).facts_per_user
    assert "facts_per_user" not in Policy().as_stored()
    with pytest.raises(InvalidValue, match="facts_per_user"):
        Policy.from_value({"facts_per_user": "yes"})


def test_facts_of_users_lie_apart_and_callers_see_only_the_main_space() -> None:
    async def body(memory: Memory) -> None:
        app = memory.space(*APP)
        await app.set_policy(PER_USER)
        feed = await memory.changes(APP)
        tea = await app.facts.of(user="alice").add("Alice likes tea.")
        assert await memory.spaces() == [APP]
        rule = await app.facts.of(agent="bot").add("Be brief.")
        assert ids_in(memory, user_space(APP, "alice")) == [tea.id]
        assert ids_in(memory, APP) == [rule.id]
        assert await app.keys("fact") == sorted([tea.id, rule.id])
        assert await app.facts.of(user="bob").get(tea.id) is None
        part = await feed.next()
        assert isinstance(part, Part)
        assert (part.changes[0].space, part.changes[0].key) == (APP, tea.id)
        await feed.close()

    with_memory(fresh_url(), body)


def test_policy_off_again_hides_nothing_and_puts_only_new_facts_into_the_main_space() -> None:
    async def body(memory: Memory) -> None:
        app = memory.space(*APP)
        alice = app.facts.of(user="alice")
        await app.set_policy(PER_USER)
        old = await alice.set("alice", "lives_in", "Rome")
        await app.set_policy(Policy(facts_per_user=False))
        await alice.set("alice", "lives_in", "Oslo")
        new = await alice.add("Alice likes tea.")
        assert ids_in(memory, user_space(APP, "alice")) == [old.id]
        assert ids_in(memory, APP) == [new.id]
        assert [*map(str, await alice.get_all())] == ["Alice likes tea.", "alice lives_in Oslo"]

    with_memory(fresh_url(), body)


def test_setting_is_inherited_also_by_a_space_with_the_most_labels() -> None:
    async def body(memory: Memory) -> None:
        await memory.space(*APP).set_policy(PER_USER)
        for space in ((*APP, "eu"), (*APP, *"abcdefg")):
            added = await memory.space(*space).facts.of(user="alice").add("Alice likes tea.")
            assert ids_in(memory, user_space(space, "alice")) == [added.id]
        assert await memory.space(*APP).facts.count(everybody=True) == 0

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("quota", ["quota_keys", "quota_entries"])
def test_quota_usage_and_status_are_those_of_one_table(quota: str) -> None:
    async def answers(memory: Memory, *, per_user: bool) -> list[Any]:
        app, said = memory.space("split" if per_user else "whole"), list[Any]()
        old = await app.facts.add("Ada is from before.", user="ada")
        await app.set_policy(Policy(facts_per_user=per_user, below=False, **{quota: 4}))  # type: ignore[arg-type]

        async def add(user: str) -> Any:
            try:
                return await app.facts.add(f"{user} likes tea.", user=user)
            except QuotaExceeded as error:
                names_the_main_space = error.details["space"] == list(app.name)
                said.append(error.details | {"space": names_the_main_space})

        # Some of these are staged together, before any of them is published.
        first, *_ = await asyncio.gather(*map(add, ["bob", "cid", "dan", "eve", "fay"]))
        assert [details["space"] for details in said] == [True, True]
        await app.facts.update(first.id, text="bob likes rain.")
        for gone in (first, old):
            await app.facts.delete(gone.id)
            said.append(await memory.usage(app.name))
        for user in ("gil", "hal", "ida"):
            await add(user)
        status = await memory_status(memory)
        return [*said, status["quotas"][app.name[0]]]

    async def body(memory: Memory) -> None:
        assert await answers(memory, per_user=True) == await answers(memory, per_user=False)
        status = await memory_status(memory)
        assert list(status["digests"]) == ["crdtmem", "split", "whole"]
        assert (list(status["quotas"]), status["spaces"]) == (["split", "whole"], 3)
        assert status["keys"] - status["system_keys"] == 8 + 4  # Each deletion has left a marker.
        for lane in (slice(16), slice(16, None)):
            total = sum(int(digest[lane], 16) for digest in status["digests"].values())
            assert total % 2**64 == int(status["digest"][lane], 16)

    with_memory(fresh_url(), body)


def test_quota_counts_the_packed_tables_of_users_after_a_restart() -> None:
    replica = many_users(5, 2).node.replica
    assert (replica.held(SPACE), replica.state.packing.misses) == ((10, 10), 0)


def test_users_space_refuses_other_datatypes_and_claims_of_other_users() -> None:
    async def body(memory: Memory) -> None:
        own, claim = user_space(APP, "alice"), {"text": "Bob likes rain.", "user": "bob"}
        with pytest.raises(InvalidValue, match="non-empty"):
            memory.space(*own)
        for step, refusal in (
            (operation("register", "city", "set", "Rome", space=own), "non-empty"),
            (operation("fact", "rain", "write", {"claim": claim}, space=own), "another user"),
        ):
            transaction = Transaction()
            transaction.add(step)
            with pytest.raises(InvalidValue, match=refusal):
                await memory.commit(transaction, WriteOptions())
        assert await memory.spaces() == []

    with_memory(fresh_url(), body)


def test_one_id_with_claims_of_two_users_is_one_fact_and_each_user_finds_it() -> None:
    async def body(regions: Regions) -> None:
        await regions[0].space(*APP).set_policy(PER_USER)
        await regions.exchange()
        for memory, user in zip(regions.memories, ("alice", "bob"), strict=True):
            parts: Any = memory.space(*APP).handle("fact", "same")
            await parts.write({"claim": {"text": f"of {user}", "user": user}})
        await regions.exchange()
        facts = regions[0].space(*APP).facts
        assert [len(fact.claims) for fact in await facts.conflicts(everybody=True)] == [2]
        assert await facts.count(everybody=True) == 1
        assert [*map(str, await facts.of(user="bob").get_all())] == ["of bob"]
        await facts.delete("same")
        assert await facts.count(everybody=True) == 0

    in_regions(body, "eu", "us")


def test_past_of_a_deleted_fact_is_found_by_its_id_after_a_restart() -> None:
    async def run() -> None:
        url = fresh_url()
        async with await opened(url) as memory:
            await memory.space(*APP).set_policy(PER_USER)
            alice = memory.space(*APP).facts.of(user="alice")
            home = await alice.set("alice", "lives_in", "Rome")
            kept = await alice.add("Alice likes tea.")
            then = await memory.joined()
            await alice.update(home.id, object="Oslo")
            await alice.delete(home.id)
        async with await opened(url) as memory:
            facts = memory.space(*APP).facts
            versions = (await facts.history(home.id)).versions
            claims = [one for one in versions if one.field == "claim"]
            assert [one.removed or one.value["object"] for one in claims] == ["Rome", "Oslo", True]
            assert [fact.id for fact in await facts.as_of(then, everybody=True)] == [
                kept.id,
                home.id,
            ]
            assert str(await facts.get(kept.id)) == "Alice likes tea."

    asyncio.run(run())


def test_locator_fills_itself_after_a_start_and_after_a_snapshot() -> None:
    async def run() -> None:
        url, snapshot = fresh_url(), snapshot_of(many_users(2, 1).node.replica)
        for is_new in (True, False):
            async with await opened(url) as memory:
                replica = memory.engine.replica
                if is_new:
                    memory.runtime.apply(replica.install(snapshot))
                await eventually(
                    partial(replica.facts.users.candidates, SPACE, "1-0"), "the locator"
                )

    asyncio.run(run())


def test_region_that_had_not_heard_of_the_policy_makes_a_conflict_and_no_second_fact() -> None:
    async def body(regions: Regions) -> None:
        here, there = (memory.space(*APP).facts.of(user="alice") for memory in regions.memories)
        await regions[0].space(*APP).set_policy(PER_USER)
        feed = await here.disagreements()
        home = await here.set("alice", "lives_in", "Rome")
        await there.set("alice", "lives_in", "Oslo", tags=["moved"])
        await regions.exchange()
        memory, both = regions[0], await regions[0].joined()
        assert ids_in(memory, APP) == ids_in(memory, user_space(APP, "alice")) == [home.id]
        assert [(one.space, one.key) for one in await memory.conflicts()] == [(APP, home.id)]
        assert (await anext(feed)).kind == "opened"
        await here.resolve(home.id, object="Bern")
        assert (await anext(feed)).kind == "settled"
        await feed.close()
        await regions.exchange()
        assert [(one.object, one.tags) for one in await there.get_all()] == [("Bern", ("moved",))]
        past = await here.get(home.id, as_of=both)
        assert past is not None
        assert {claim.object for claim in past.claims} == {"Rome", "Oslo"}

    in_regions(body, "eu", "us")


def test_collector_keeps_labels_in_the_main_space_while_a_users_space_has_the_claim() -> None:
    async def body(memory: Memory) -> None:
        replica, own = memory.engine.replica, user_space(APP, "alice")
        added = await memory.space(*APP).facts.of(user="alice").add("Tea.", tags=["taste"])
        apart, claim = Transaction(), {"text": "Green tea.", "user": "alice"}
        apart.add(operation("fact", added.id, "write", {"claim": claim}, space=own))
        await memory.commit(apart, WriteOptions())

        def collections(**more: Any) -> list[Any]:
            collector = Collector()
            collector.take_over({(APP, FACT): {added.id: None}}, replica.state)
            return collector.transactions(
                memory.engine.epoch, replica.state, replica.policy, **more
            )

        assert not collections(users=replica.facts.users)
        # One that was made before the claim arrived removes nothing.
        (early,) = collections()
        done: asyncio.Future[Any] = memory.runtime.ticket()
        memory.runtime.apply(replica.submit(done, early, memory.runtime.steady_us()))
        assert (await done).count == 0
        fact = await memory.space(*APP).facts.get(added.id)
        assert fact is not None
        assert (fact.text, fact.tags) == ("Green tea.", ("taste",))

    with_memory(fresh_url(), body)


# ---------------------------------------------------------------------- costs


def test_read_by_id_unpacks_only_the_table_of_its_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fact_users, "_KEYS_PER_SLICE", 100)
    memory = many_users(20, 2)
    replica, packing = memory.node.replica, memory.node.replica.state.packing
    work = replica.read_in_slices(SPACE, FACT, "none", memory.now_us())
    assert work is not None, "the first read waits for the locator in slices"
    assert not slices.finish(work).exists
    assert (packing.misses, packing.packed_tables) == (0, 20)
    assert str(finish(memory.facts("ada").get("7-1"))) == "fact 1"
    assert (packing.misses, packing.packed_tables) == (1, 19)


def test_pages_about_everybody_unpack_nothing_and_read_few_tables() -> None:
    memory = many_users(30, 3)
    facts, packing = memory.facts("ada"), memory.node.replica.state.packing
    listed, after, decoded = [], None, []
    while True:
        before = packing.decodings
        page = finish(facts.get_all(everybody=True, limit=4, after=after))
        listed += [fact.id for fact in page]
        decoded.append(packing.decodings - before)
        if (after := page.after) is None:
            break
    assert listed == [f"{user}-{number}" for number in (2, 1, 0) for user in range(29, -1, -1)]
    assert 0 < max(decoded) <= 10
    before = packing.decodings
    assert finish(facts.conflicts(everybody=True)) == []
    assert (
        slices.finish(memory.node.replica.count_facts(SPACE, FactQuery(None), memory.now_us)) == 90
    )
    assert (packing.misses, packing.packed_tables, packing.decodings) == (0, 30, before)


def test_rows_go_with_a_packed_table_and_are_kept_for_few_small_spaces(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fact_index, "_SMALL_SPACES_KEPT", 4)
    memory = many_users(8, 1)
    replica = memory.node.replica
    for user in range(8):
        assert len(finish(memory.facts("ada").of(user=f"u{user}").get_all())) == 1
    assert len(replica.facts._held) == 4
    replica.state.packing.allowance_bytes = 0
    while replica.pack():
        pass
    assert not any(map(is_user_space, replica.facts._held))


def test_count_follows_a_delete_after_the_rows_were_dropped() -> None:
    memory = KernelMemory(1, "eu")
    replica, alice = memory.node.replica, memory.facts("ada").of(user="alice")
    replica.state.packing.allowance_bytes = 0
    ids = [finish(alice.add(text)).id for text in ("one", "two")]
    for left in (2, 1):
        assert slices.finish(replica.count_facts(SPACE, FactQuery(None), memory.now_us)) == left
        finish(alice.delete(ids.pop()))
        assert SPACE not in replica.facts._held or replica.state.table(SPACE, FACT).packed is None


def test_locator_learns_the_facts_of_a_snapshot_and_forgets_deleted_ones() -> None:
    source, other = many_users(2, 1), KernelMemory(2, "us")
    other.hear(source)
    users = other.node.replica.facts.users
    assert finish(other.facts("ada").get("0-0")) is not None
    finish(source.facts("ada").of(user="u0").add("Later.", key="later"))
    other.node.apply(other.node.replica.install(snapshot_of(source.node.replica)))
    other.node.run()
    for identity in (fact_id({"user": "u0"}, "key", "later"), "0-0", "1-0"):
        assert finish(other.facts("ada").delete(identity)).action == "delete"
        assert users.candidates(SPACE, identity) == []


def test_locator_keeps_an_id_when_another_with_its_checksum_goes() -> None:
    one, other = "plumless", "buckeroo"
    assert crc32(one.encode()) == crc32(other.encode())
    for fill in (Locator.add, Locator.complete):
        locator = Locator()
        fill(locator, APP, [one, other], 70_000)
        locator.complete(APP, [one, other], 70_000)
        locator.remove(APP, one, 70_000)
        assert locator.find(APP, other) == [70_000]
        locator.remove(APP, other, 70_000)
        assert locator.find(APP, other) == locator.find(APP, "\ud800") == []


def test_locator_in_bulk_finds_every_id_and_the_spaces_that_share_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fact_locator, "_SORTED_AT_ONCE", 700)
    locator, shared = Locator(), list[tuple[int, int]]()
    held = {number: [f"{number}-{at}" for at in range(500)] for number in (0, 1, 300, 70_000)}
    # These two ids have one CRC, and differ in the further byte.
    alike = {7: ["plumless"], 8: ["buckeroo"]}
    for number, keys in {**held, 5: [], 6: ["300-7"], **alike}.items():
        locator.queue(fact_locator.checksums_of(APP, keys), number)
    while locator.has_queued:
        shared += locator.add_queued()
    assert shared == [(6, 300)]
    assert sorted(locator.find(APP, "plumless")) == [7, 8]
    assert locator.find(APP, held[300].pop(7)) == [6, 300]
    assert all(locator.find(APP, key) == [number] for number in held for key in held[number])


def test_ids_with_one_checksum_in_two_users_spaces_are_two_facts() -> None:
    memory = many_users(1, 1)
    users = memory.node.replica.facts.users
    for key, user in (("plumless", "ann"), ("buckeroo", "bob")):
        memory.node.commit(operation("fact", key, "write", {"claim": {"text": key, "user": user}}))
    assert str(finish(memory.facts("ada").get("buckeroo"))) == "buckeroo"
    assert len(users.candidates(SPACE, "plumless")) == 2
    assert not users.shared(SPACE)


@pytest.mark.parametrize("quota_keys", [None, 5])
def test_export_begins_with_the_policy_unless_it_has_a_quota(quota_keys: int | None) -> None:
    async def body(memory: Memory) -> None:
        await memory.space(*APP).set_policy(Policy(facts_per_user=True, quota_keys=quota_keys))
        await memory.space(*APP).facts.add("likes tea", user="alice")
        types = [record["type"] async for record in memory.export()]
        assert types == (["fact", "register"] if quota_keys else ["register", "fact"])

    with_memory(fresh_url(), body)
