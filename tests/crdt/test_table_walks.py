"""Walks give the same answers of packed and unpacked tables, and unpack only what they change."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from itertools import count
from pathlib import Path
from random import Random
from sys import getrefcount
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.api.transfer.export import digest_of, export_records, to_json
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes.codes import FACT, MAP, REGISTER
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.slices import SLICE
from crdtmem.crdt.table import State
from crdtmem.errors import HistoryGap
from crdtmem.integrations.bridge.memory_pages import key_pages
from crdtmem.integrations.bridge.target import Selection
from crdtmem.replica.frozen_views import FrozenViews
from crdtmem.replica.select import vectors
from crdtmem.replica.select.newest import NewestOrders
from crdtmem.replica.select.selection import Query, Scan, count_items, select_by_key
from crdtmem.replica.subjects.erased import (
    drop_operation_ids,
    erase_operations,
    erasure_transactions,
)
from crdtmem.replica.subjects.mentions import MentionQuery, mentions
from crdtmem.replica.transaction import Operation, Transaction
from tests.support.away import send_batches, two_memories
from tests.support.memories import file_contents, fresh_url, opened, with_memory
from tests.support.waiting import eventually

USERS = [f"person-{letter}" for letter in "abcdefghijkl"]
ALICE = USERS[0]

Ask = Callable[[Memory], Awaitable[Any]]


async def fill(memory: Memory) -> None:
    """Write by turns for all users, so that the times of their tables overlap."""
    for number in range(4):
        for index, user in enumerate(USERS):
            session = memory.session(author=f"agent of {user}", about=user)
            space = session.space("app", user)
            vector = {"vectors": [1.0, float(index), float(number)]} if index % 2 else {}
            value = {"kind": "trip" if index == number else "note", "n": number}
            async with session.transaction(operation_id=f"{user} {number}") as writes:
                writes.space("app", user).register(f"k{number}").set(value, metadata=vector)
            await space.facts.of(user=user).add(f"{user} has parcel {index}{number}", tags=["t"])
    space = memory.session(author="clerk").space("app", USERS[1])
    await space.set("k0").add("Jörg")
    await space.map("m").set(ALICE, "J%C3%B6rg+M%C3%BCller")
    await space.put("escaped", {"kind": "\u212aelvin", "raw": '"J\\u00f6rg\\nM\\u00fcller"'})
    await space.put("number", [4711])
    await space.put("expired", {"kind": "trip"}, ttl_ms=1)
    source = (await memory.space("app", ALICE).facts.of(user=ALICE).get_all()).facts[0]
    await memory.space("app", ALICE).facts.add(
        "someone has parcels", evidence=[f"fact:{source.id}"]
    )
    for name, persons in (("few", USERS[:5]), ("crowd", [*USERS, *"0123456789"])):
        for person in persons:
            await memory.session(about=person).space("app", name).put(f"of {person}", {"n": 9})
    await eventually(lambda: memory.now_us() > memory.engine.replica.latest_order + 2_000, "expiry")


def pack_all(memory: Memory) -> State:
    state = memory.engine.state
    memory.engine.replica.views.forget()
    for table in state.tables.values():
        pack_table(table)
    assert all(
        table.packed for table in state.tables.values() if table.space[0] == "app" and table.size
    )
    return state


def shown(items: Any) -> list[Any]:
    return [(one.space, one.key, one.value, one.reading.also, one.score) for one in items]


def pages(**asked: Any) -> Ask:
    async def ask(memory: Memory) -> list[Any]:
        found, after = [], None
        while True:
            page = await memory.select(("app",), after=after, limit=5, **asked)
            found.append(shown(page))
            if (after := page.after) is None:
                assert found[0]
                return found

    return ask


def exported(**asked: Any) -> Ask:
    async def ask(memory: Memory) -> list[Any]:
        return [record async for record in memory.export(**asked)]

    return ask


async def derived(memory: Memory) -> Any:
    return await memory.mentions(based_on=await memory.mentions(about=ALICE))


async def bridged(memory: Memory) -> list[Any]:
    return [
        (one.space, one.datatype, one.key, one.reading and one.reading.value)
        async for page in key_pages(memory, Selection())
        for one in page
    ]


WALKS: dict[str, Ask] = {
    "words": lambda memory: memory.mentions("PARCEL 31"),
    "escaped words": lambda memory: memory.mentions("jörg müller"),
    "element": lambda memory: memory.mentions("Jörg"),
    "number": lambda memory: memory.mentions("4711"),
    "words in keys and authors": lambda memory: memory.mentions(USERS[3]),
    "words in labels": lambda memory: memory.mentions("tag:t"),
    "author": lambda memory: memory.mentions(author="clerk"),
    "subject": lambda memory: memory.mentions(about=ALICE),
    "evidence": derived,
    "keys": pages(),
    "facts": pages(datatype="fact"),
    "filtered facts": pages(datatype="fact", where={"user": ALICE}),
    "filter": pages(where={"kind": "trip"}),
    "composed filter": pages(where={"kind": {"$eq": "Kelvin"}}),
    "range": pages(where={"n": {"$gt": 0, "$lte": 2.0}}),
    "facts by a range": pages(datatype="fact", where={"text": {"$gte": USERS[9]}}),
    "facts by a label": pages(datatype="fact", where={"NOT": {"tags": []}, "user": ALICE}),
    "negated filter": pages(where={"NOT": {"kind": "note"}}),
    "newest": pages(newest=True),
    "filtered newest": pages(newest=True, where={"n": {"$gte": 2}}),
    "nearest": pages(near=[1.0, 3.0, 2.0]),
    "count": lambda memory: memory.count(("app",)),
    "filtered count": lambda memory: memory.count(("app",), where={"kind": "trip"}),
    "count of facts": lambda memory: memory.count(("app",), datatype="fact"),
    "filtered count of facts": lambda memory: memory.count(datatype="fact", where={"user": ALICE}),
    "export": exported(),
    "export of a subject": exported(about=ALICE, history=True),
    "bridge": bridged,
    "spaces": lambda memory: memory.spaces(prefix=("app", ALICE)),
}


@pytest.mark.slow
def test_walks_give_equal_answers_of_packed_tables_and_unpack_none() -> None:
    async def scene(memory: Memory) -> None:
        await fill(memory)
        expected = {name: await ask(memory) for name, ask in WALKS.items()}
        assert [name for name, answer in expected.items() if not answer] == []
        packing = pack_all(memory).packing
        for name, ask in WALKS.items():
            assert await ask(memory) == expected[name], name
            assert packing.misses == 0, name

    with_memory(fresh_url(), scene)


@pytest.mark.slow
def test_walks_decode_only_tables_that_may_match(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(memory: Memory) -> None:
        await fill(memory)
        expected = await WALKS["nearest"](memory)
        most = {"words": 4, "author": 3, "subject": 4, "count of facts": 0, "filtered facts": 1}
        asks = WALKS | {"latest": lambda memory: memory.select(("app",), newest=True, limit=1)}
        for name, decodings in (most | {"count": 1, "latest": 1}).items():
            packing = pack_all(memory).packing
            before = packing.decodings
            await asks[name](memory)
            assert packing.decodings - before <= decodings, name
        monkeypatch.setattr(vectors, "CACHED_BYTES", 0)
        assert await WALKS["nearest"](memory) == expected

    with_memory(fresh_url(), scene)


@pytest.mark.parametrize("datatype", ["register", "fact"])
def test_filter_of_values_or_claims_decodes_no_whole_table(datatype: str) -> None:
    where = {"text": {"$contains": "13"}} if datatype == "fact" else {"n": {"$gte": 3}}

    async def scene(memory: Memory) -> None:
        for user in USERS:
            space = memory.space(datatype, user)
            for number in range(4):
                if datatype == "fact":
                    await space.facts.add(f"parcel {number}3", tags=[user])
                else:
                    await space.put(f"k{number}", {"n": number})
        asked: dict[str, Any] = {"datatype": datatype, "where": where}
        expected, packing = await memory.select(datatype, **asked), pack_all(memory).packing
        assert [one.space[1] for one in expected] == USERS
        before = packing.misses, packing.decodings
        found = await memory.select(datatype, **asked)
        assert [one.reading.siblings for one in found] == [one.reading.siblings for one in expected]
        assert shown(found) == shown(expected)
        assert await memory.count(datatype, **asked) == len(USERS)
        assert (packing.misses, packing.decodings) == before

    with_memory(fresh_url(), scene)


def test_filter_of_packed_tables_sees_resolved_siblings_and_no_expired_fact() -> None:
    async def scene() -> None:
        async with two_memories() as (here, there):
            for number, memory in enumerate((here, there)):
                await memory.space("app", ALICE).put("k", {"n": number})
                await memory.space("app", ALICE).facts.add(f"has {number}", key="k")
            await send_batches(there, here)
            await here.space("app", "brief").facts.add("has 2", ttl_ms=1)
            await eventually(
                lambda: here.now_us() > here.engine.replica.latest_order + 2_000, "end"
            )
            asked = [("register", {"n": number}) for number in range(2)]
            asked += [("fact", {"text": f"has {number}"}) for number in range(3)]

            async def counts() -> list[int]:
                return [await here.count(datatype=name, where=where) for name, where in asked]

            expected = await counts()
            assert (sum(expected[:2]), sum(expected[2:]), expected[-1]) == (1, 1, 0)
            pack_all(here)
            assert await counts() == expected

    asyncio.run(scene())


def test_select_looks_at_one_space_beyond_its_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(memory: Memory) -> None:
        for user in USERS:
            await memory.space("app", user).put("k", user)
        users, listed = memory.engine.replica.facts.users, list[tuple[str, ...]]()
        shown_after = users.shown
        monkeypatch.setattr(
            users, "shown", lambda name: (listed.append(one) or one for one in shown_after(name))
        )
        assert [one.space for one in await memory.select(("app", ALICE))] == [("app", ALICE)]
        assert listed == [("app", USERS[1])]

    with_memory(fresh_url(), scene)


def test_newest_pages_with_a_filter_hide_nothing_from_pages_without_it() -> None:
    async def scene(memory: Memory) -> None:
        await fill(memory)
        everything = shown(await memory.select(("app",), newest=True, limit=1_000))
        pack_all(memory)
        memory.local_reads._orders().forget()
        found, after = [], None
        while after is not None or not found:
            await memory.select(("app",), newest=True, after=after, where={"n": 0})
            page = await memory.select(("app",), newest=True, after=after, limit=5)
            found, after = found + shown(page), page.after
        assert found == everything

    with_memory(fresh_url(), scene)


@pytest.mark.parametrize(
    "value", ["é", {"a": [1, None, True]}, 2.0, [b"x"], {"a": {"$bytes": "eA=="}}, [float("inf")]]
)
def test_digests_of_an_export_are_those_of_the_json_form(value: Any) -> None:
    async def scene(memory: Memory) -> None:
        await memory.space("app").put("k", value)
        (record,) = await exported(space="app")(memory)
        content = to_json(["set", [value], record["author"], None, None])
        digests = [digest_of(["app"], "register", "k"), digest_of(content)]
        assert digests in record["metadata"].values()

    with_memory(fresh_url(), scene)


@pytest.mark.slow
def test_first_page_of_one_user_unpacks_its_table_and_packing_drops_its_order() -> None:
    async def scene(memory: Memory) -> None:
        await fill(memory)
        state, query = pack_all(memory), Query(("app", ALICE), newest=True)
        assert len((await memory.local_reads.select_among(query))[0]) == 4
        assert (state.packing.misses, state.table(("app", ALICE), REGISTER).packed) == (1, None)
        cache = memory.local_reads._orders().newest.cache
        assert cache.holds(query)
        pack_all(memory)
        assert not cache.holds(query)

    with_memory(fresh_url(), scene)


def test_newest_pages_of_packed_tables_end_with_items_written_meanwhile() -> None:
    async def scene(memory: Memory) -> None:
        await fill(memory)
        everything = shown(await memory.select(("app",), newest=True, limit=1_000))
        pack_all(memory)
        page = await memory.select(("app",), newest=True, limit=7)
        found = shown(page)
        for rebuilds, (space, key, *_) in enumerate((everything[-1], everything[-9])):
            await memory.space(*space).put(key, "again")
            pack_all(memory)
            if rebuilds == 0:
                memory.local_reads._orders().forget()
        while page.after is not None:
            page = await memory.select(("app",), newest=True, limit=7, after=page.after)
            found += shown(page)
        names = [item[:2] for item in everything]
        late = [names.pop(-1), names.pop(-8)]
        assert [item[:2] for item in found] == names + late

    with_memory(fresh_url(), scene)


def test_conflicts_of_packed_tables_are_listed_without_unpacking() -> None:
    async def scene() -> None:
        async with two_memories() as (here, there):
            for memory in (here, there):
                await memory.space("app", ALICE).put_many(dict.fromkeys("ba", memory is here))
                await memory.space("app", "other").put(str(memory is here), 1)
            await send_batches(there, here)
            expected, packing = await here.conflicts(), pack_all(here).packing
            assert [one.key for one in expected] == ["a", "b"]
            assert (await here.conflicts(), packing.misses, packing.decodings) == (expected, 0, 1)

    asyncio.run(scene())


def test_index_of_subjects_keeps_no_mark_per_entry_of_packed_tables() -> None:
    async def scene(memory: Memory) -> None:
        await fill(memory)
        index = memory.engine.replica.subjects
        assert len(index) > 8 * len(USERS)
        pack_all(memory)
        await memory.session(about="new").space("app", ALICE).put("more", 1)
        assert len(await memory.mentions(about="new")) == 1
        pack_all(memory)
        assert len(await memory.mentions(about="new")) == 1
        assert len(index) == 2 * len(USERS) + 1

    with_memory(fresh_url(), scene)


def results(work: Generator[Any, None, Any], state: State, seed: int | None) -> list[Any]:
    """Return what sliced work yields and returns; with a seed, pack and unpack tables meanwhile."""
    random, found, slices = Random(seed), [], count()
    tables = [table for table in state.tables.values() if table.space[-1] in USERS]
    while True:
        # Changing the large table takes long, so it is left alone after the first slices.
        large = [state.table(("app", "large"), REGISTER)] if next(slices) < 12 else []
        for table in (*large, *random.sample(tables, min(1, len(tables)))):
            if seed is not None and random.randrange(2):
                pack_table(table)
            elif seed is not None:
                assert table.slots is not None
        try:
            part = next(work)
        except StopIteration as done:
            return [*found, done.value]
        found += part if type(part) is list else filter(None, [part])


@pytest.mark.slow
def test_sliced_walks_stay_right_while_tables_are_packed_and_unpacked() -> None:
    async def scene(memory: Memory) -> None:
        await fill(memory)
        large = memory.session(about=ALICE).space("app", "large")
        await large.put_many({f"{number}": {"n": number % 500} for number in range(SLICE + 1)})
        replica, now_us = memory.engine.replica, memory.now_us()
        state = replica.state

        def scan(**asked: Any) -> Scan:
            return Scan(replica, Query(("app",), where={"n": 3}, **asked), now_us, None)

        def keys(work: Generator[None, None, Any]) -> Generator[None, None, Any]:
            return [item[:2] for item in (yield from work)[0]]

        def dots() -> Generator[None, None, Any]:
            return sorted(one[3][0] for one in (yield from replica.subjects.about(ALICE)).entries())

        works: list[Callable[[], Any]] = [
            lambda: mentions(state, MentionQuery(words="499")),
            lambda: export_records(
                replica,
                FrozenViews(replica.state, replica.facts.users, replica.policy),
                now_us,
                [("app", USERS[1])],
            ),
            lambda: keys(select_by_key(scan())),
            lambda: keys(NewestOrders().select(scan(newest=True))),
            lambda: count_items(scan()),
            dots,
        ]
        expected = [results(make(), state, None) for make in works]
        assert [None] not in expected
        for seed in range(2):
            pack_all(memory)
            assert [results(make(), state, seed) for make in works] == expected

    with_memory(fresh_url(), scene)


@pytest.mark.parametrize("seed", range(3))
def test_operation_ids_leave_tables_that_are_packed_and_unpacked_meanwhile(seed: int) -> None:
    async def scene(memory: Memory) -> None:
        space, state = memory.space("app", "large"), memory.engine.state
        await space.put_many({f"{number}": 1 for number in range(SLICE + 1)})
        for key in ("0", "1500", "last"):
            async with memory.transaction(operation_id=key) as writes:
                writes.space("app", "large").put(key, 2)
        assert sum("i" in one[3][2].metadata for one in state.entries()) == 3
        digest = state.digest()
        results((None for _ in drop_operation_ids(state, [bytes(16)])), state, seed)
        assert not any("i" in one[3][2].metadata for one in state.entries())
        state.rebuild_derived()
        assert state.digest() == digest

    with_memory(fresh_url(), scene)


async def completed(memory: Memory) -> None:
    """Wait until a memory has reported the end of its erasure."""
    await eventually(lambda: memory.engine.replica.erased.done, "report of the erasure")


def stored_bytes(folder: Path) -> bytes:
    return b"".join(file_contents(folder).values())


def held_bytes(state: State) -> bytes:
    """Return the chunks and the summaries of all packed tables, without the names of spaces."""
    parts = [
        chunk.replace(b"\xa3app\xa8" + table.space[-1].encode(), b"")
        for table in state.tables.values()
        if table.packed is not None
        for chunk in (*table.packed.chunks(), repr(table.packed.summary()).encode())
    ]
    return b"".join(parts)


def test_erasure_unpacks_only_changed_tables_and_leaves_no_byte_in_packed_ones(
    tmp_path: Path,
) -> None:
    async def scene(memory: Memory) -> None:
        await fill(memory)
        async with memory.session(author=ALICE).transaction(operation_id=f"by {ALICE}") as writes:
            writes.space("app", USERS[2]).put("by her", 1)
        await memory.space("app", USERS[3]).put("unmarked", f"{ALICE} was here")
        state = pack_all(memory)
        assert ALICE.encode() in held_bytes(state)
        assert memory.runtime.checkpointer is not None
        await memory.runtime.perform(memory.runtime.checkpointer.checkpoint())
        # Her name alone is that of a space; an array of one name is in stamps and summaries.
        traces = [f"{ALICE} has".encode(), pack((ALICE,))]
        assert all(trace in stored_bytes(tmp_path) for trace in traces)
        # The key of a chunk on the shelf lives as long as its ``Packed``.
        former = [state.table(("app", user), REGISTER).packed for user in (ALICE, USERS[2])]
        assert len(await exported(about=ALICE)(memory)) > 4
        places = await memory.mentions(f"{ALICE} was")
        identity = await memory.erase(
            ALICE, reason="asked", places=places, derived=True, replace=[ALICE]
        )
        await completed(memory)
        assert not any(trace in stored_bytes(tmp_path) for trace in traces)
        while former:
            references = getrefcount(former.pop())
            assert references == 1
        unpacked = {place for place, table in state.tables.items() if not table.packed}
        changed = {(ALICE, REGISTER), (ALICE, FACT), ("few", REGISTER), ("crowd", REGISTER)}
        changed |= {(USERS[3], REGISTER), (USERS[1], MAP)}
        assert {(space[1], code) for space, code in unpacked if space[0] == "app"} == changed
        assert ALICE.encode() not in held_bytes(pack_all(memory))
        assert not (await memory.receipt(identity))["pending"]
        assert await memory.mentions(ALICE) == []
        assert len(await memory.mentions(about=USERS[2])) == 14

    with_memory(f"sqlite:///{tmp_path}/m.db", scene)


async def fill_main_space(memory: Memory) -> dict[str, str]:
    """Write facts into a main space and users' spaces; return the id of each user's last one."""
    space, ids = memory.space("app"), {}
    await space.facts.add("nobody has parcel 1")
    await space.facts.of(user=ALICE).add(f"{ALICE} had parcel 2")
    await space.set_policy(Policy(facts_per_user=True, below=False))
    for user in USERS:
        for number in range(2):
            ids[user] = (await space.facts.of(user=user).add(f"{user} has parcel {number}")).id
    await memory.space("app", "below").facts.add("parcel 3 is below")
    assert memory.engine.state.table(user_space(("app",), ALICE), FACT).size == 2
    return ids


async def write_in_main(memory: Memory, key: str, changes: dict[str, Any]) -> None:
    """Write to a fact in its main space, as a region does that has not heard of the policy."""
    async with await opened("memory:", region="elsewhere") as other:
        for step in ({"claim": {"text": "dropped", "user": ALICE}}, changes):
            transaction = Transaction()
            transaction.add(Operation(("app",), FACT, key, "write", (step,)))
            await other.commit(transaction)
        if "claim" not in changes:
            (dot,) = [
                one[0]
                for one in (await other.read("app", FACT, key)).entries
                if "text" in str(one[1])
            ]
            removal = erasure_transactions(
                erase_operations(("app",), FACT, key, {"claim": [dot]}), other.engine.limits
            )
            ticket = other.runtime.ticket()
            other.runtime.queued(other.engine.replica.submit(ticket, removal[0], other.now_us()))
            await ticket
        await send_batches(other, memory)


def test_walks_show_facts_of_users_spaces_once_and_under_their_main_space() -> None:
    async def scene(memory: Memory) -> None:
        ids = await fill_main_space(memory)
        await write_in_main(memory, ids[ALICE], {"claim": {"text": "parcel 9", "user": ALICE}})
        keys = await memory.keys("app", "fact")
        values = {key: (await memory.read("app", "fact", key)).value for key in keys}
        assert (len(values), values[ids[ALICE]]["contested"]) == (2 * len(USERS) + 2, True)
        packing = pack_all(memory).packing
        misses = packing.misses
        items = [item for page in await pages(datatype="fact")(memory) for item in page]
        assert [item[0] for item in items] == [("app",)] * len(values) + [("app", "below")]
        assert {key: value for _, key, value, *_ in items[:-1]} == values
        assert await memory.count("app", datatype="fact") == len(items)
        assert await memory.count("app", datatype="fact", where={"user": ALICE}) == 3
        assert sorted(one[2] for one in await bridged(memory) if one[0] == ("app",)) == keys
        records = [one for one in await exported(space="app")(memory) if one["type"] == "fact"]
        claims = [one["key"] for one in records if "claim" in one["arguments"][0]]
        assert sorted(claims) == sorted([*keys, ids[ALICE]])
        assert {
            tuple(one["space"]) for one in (*records, *await exported(about=ALICE)(memory))
        } == {("app",)}
        found = await memory.mentions("parcel", space="app")
        assert [(one.space, one.key) for one in found] == [
            (("app",), key) for key in sorted(claims)
        ]
        assert await memory.spaces(prefix="app") == [("app",), ("app", "below")]
        assert packing.misses == misses

    with_memory(fresh_url(), scene)


def test_erasure_reaches_facts_in_users_spaces_and_their_labels_in_the_main_space() -> None:
    async def scene(memory: Memory) -> None:
        ids = await fill_main_space(memory)
        await write_in_main(memory, ids[ALICE], {"metadata": {"phone": "her number"}})
        assert (await memory.read("app", "fact", ids[ALICE])).value["metadata"]
        state, before = pack_all(memory), await memory.joined()
        places = await memory.mentions(f"{USERS[1]} has parcel 1", space="app")
        await memory.erase(ALICE, reason="asked", places=places)
        assert await memory.mentions("her number") == await memory.mentions(about=ALICE) == []
        assert await memory.count("app", datatype="fact", where={"user": USERS[1]}) == 1
        await completed(memory)
        store = memory.runtime.store
        log = await memory.runtime.in_store(lambda: list(store.replay(after_ordinal=0)))
        stored = held_bytes(pack_all(memory)) + b"".join([record.data for record in log])
        for text in ("her number", f"{ALICE} has", f"{USERS[1]} has parcel 1"):
            assert text.encode() not in stored
        assert f"{USERS[1]} has parcel 0".encode() in held_bytes(state)
        with pytest.raises(HistoryGap):
            await memory.changes("app", after=before)

    with_memory(fresh_url(), scene)
