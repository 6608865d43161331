"""``move_facts``: no answer changes, and concurrent writes, deletes and erasures hold."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from crdtmem import ConditionFailed, InvalidValue, Limits, Memory, MovedFacts, Policy
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.entries import MOVED, SUBJECTS
from crdtmem.crdt.facts.moves import MOVING, OF_MOVE
from crdtmem.crdt.facts.turns import MARKER
from crdtmem.crdt.facts.user_spaces import is_user_space, user_space
from crdtmem.replica import fact_move
from crdtmem.replica.changes import Part
from crdtmem.replica.transaction import Operation, Options, Transaction, WriteOptions
from crdtmem.runtime.checkpoints import Checkpointer
from tests.support.away import between
from tests.support.depth import quick_first
from tests.support.memories import file_contents, fresh_url, opened, with_memory
from tests.support.regions import Regions, in_regions
from tests.support.waiting import Scenario, eventually, eventually_answered

APP = ("app",)
_HOURS_MS = 10 * 3_600_000


def _facts(memory: Memory, author: str = "ada", trust: int = 0) -> Any:
    return memory.session(author=author, trust=trust).space(*APP).facts


def _stored(memory: Memory, *, in_main: bool) -> dict[str, Any]:
    """Return the facts that the main space's own table holds, or the tables of its users."""
    return {
        key: place
        for (space, datatype), table in memory.engine.state.tables.items()
        if datatype == FACT and is_user_space(space) != in_main
        for key, place in table.view().slots.items()
    }


def _has_pending(memory: Memory) -> bool:
    return any(MOVING in place for place in _stored(memory, in_main=False).values())


def _words_left(folder: Path, *words: str) -> set[str]:
    files = file_contents(folder).values()
    return {word for word in words if any(word.encode() in data for data in files)}


async def _fill(memory: Memory) -> list[str]:
    """Write facts with all that a move has to keep; return their ids, also of a deleted one."""
    alice, bob = _facts(memory).of(user="alice"), _facts(memory, "bea", 3).of(user="bob")
    written = [
        await alice.add("likes tea", tags=["drink"], metadata={"n": 1}, confidence=0.5),
        await bob.add("is travelling", ttl_ms=_HOURS_MS, about=["bob", "carol"], agent="guide"),
        await bob.set("bob", "lives_in", "Oslo"),
        await _facts(memory).add("has no user"),
        await alice.add("is deleted"),
        await alice.add("was twenty", key="age"),
    ]
    await alice.delete(written[4].id)
    await alice.add("is thirty", key="age")
    await _facts(memory, "cid").update(written[0].id, tags=["drink", "hot"])
    # A claim of lower trust stays beside the other one.
    await _facts(memory).of(user="bob").set("bob", "lives_in", "Rome")
    async with memory.session(author="ada").transaction() as transaction:
        for number, user in enumerate(("bob", "Zoë", "alice", "bob")):
            written.append(await transaction.space(*APP).facts.add(f"n{number}", user=user))
    return [one.id for one in written]


def _of_facts(found: list[Any]) -> list[str]:
    """Leave out the marker of the deleted fact, which gets its expiry at a restart."""
    return sorted([text for text in map(repr, found) if f"'{MARKER}" not in text])


async def _answers(memory: Memory, ids: list[str], moments: list[Any]) -> dict[str, Any]:
    """Return what all kinds of reads say, without their contexts."""
    # Regions meet by snapshots, and a history with such a gap cannot be exported.
    facts, alone = _facts(memory), len(memory.engine.epoch.members) == 1
    said: dict[str, Any] = {
        "all": [fact async for fact in facts.every(everybody=True)],
        "bob": (await facts.of(user="bob").get_all()).facts,
        "count": await facts.count(everybody=True, where={"region": memory.region}),
        "keys": await memory.keys(APP, "fact"),
        "conflicts": await memory.conflicts(),
        "spaces": await memory.spaces(),
        "export": sorted(
            [repr(record) async for record in memory.export() if record["type"] == "fact"]
        ),
        "person": _of_facts([one async for one in memory.export(about="alice", history=alone)]),
        "mentions": _of_facts(await memory.mentions(author="ada")),
    }
    for key in ids:
        reading = await memory.read(APP, "fact", key)
        said[key] = reading.value, reading.siblings, reading.observed
        said[f"history {key}"] = await facts.history(key)
    for moment in moments:
        past = await facts.as_of(moment, everybody=True)
        said[str(moment)] = [replace(fact, context=None) for fact in past]
    return said


async def _meet(regions: Regions) -> None:
    """Exchange all batches, and let each region acknowledge them."""
    await regions.exchange()
    for memory in regions.memories:
        for other in regions.memories:
            known = other.replica_id, other.engine.state.vector, memory.now_us()
            memory.runtime.apply(memory.engine.acknowledge(*known))


async def _meet_until(regions: Regions, condition: Callable[[], Any]) -> None:
    async def has_met() -> bool:
        if not condition():
            await _meet(regions)
        return bool(condition())

    await eventually_answered(has_met, "the awaited phase of the move")


async def _finished(regions: Regions, *moves: asyncio.Future[MovedFacts]) -> list[MovedFacts]:
    await _meet_until(regions, lambda: all(one.done() for one in moves))
    await _meet(regions)
    return [one.result() for one in moves]


async def _begin(regions: Regions, *movers: int) -> list[asyncio.Future[MovedFacts]]:
    """Start moves, and return once they have written copies that no other region has received."""
    await regions[0].space(*APP).set_policy(Policy(facts_per_user=True))
    await _meet(regions)
    await _meet(regions)
    moves = [asyncio.ensure_future(regions[index].move_facts(APP)) for index in movers]
    await eventually(lambda: all(_has_pending(regions[index]) for index in movers), "copies")
    return [*moves]


def _in_two_regions(body: Callable[[Regions], Awaitable[None]]) -> None:
    async def bounded(regions: Regions) -> None:
        async with asyncio.timeout(Scenario.limit_s):
            await body(regions)

    in_regions(bounded, "eu", "us")


@pytest.mark.sampled
@pytest.mark.parametrize("is_tight", [False, True], ids=["plain", "packed_in_small_steps"])
def test_move_changes_no_answer_also_after_a_restart(is_tight: bool) -> None:
    url, kept = fresh_url(), list[Any]()

    async def before_restart(memory: Memory) -> None:
        if is_tight:
            memory.engine.state.packing.allowance_bytes = 0
        empty = await memory.joined()
        ids = await _fill(memory)
        moments = [empty, await memory.joined()]
        expected = await _answers(memory, ids, moments)
        assert await memory.move_facts(APP, dry_run=True) == MovedFacts(8, 3, 1, 8)
        assert not (await memory.space(*APP).policy()).facts_per_user
        feed = await memory.changes(APP)
        assert await memory.move_facts("app") == MovedFacts(8, 3, 1, 0)
        assert set(_stored(memory, in_main=True)) - {ids[4]} == {ids[3]}
        assert await _answers(memory, ids, moments) == expected
        assert await memory.move_facts(APP) == MovedFacts(0, 0, 1, 0)
        await memory.space(*APP).put("end", 1)
        while not (isinstance(part := await feed.next(), Part) and part.changes):
            pass
        assert [change.key for change in part.changes] == ["end"]
        await memory.space(*APP).register("end").delete()
        kept.extend([ids, moments, expected])

    async def after_restart(memory: Memory) -> None:
        assert await _answers(memory, *kept[:2]) == kept[2]

    limits = Limits(batch_deltas=40) if is_tight else Limits()
    with_memory(url, before_restart, limits=limits)
    with_memory(url, after_restart, limits=limits)


def test_pending_copies_change_no_answer_and_a_later_move_settles_them() -> None:
    async def scene(regions: Regions) -> None:
        ids = await _fill(regions[0])
        moments = [await regions[0].joined()]
        expected = await _answers(regions[0], ids, moments)
        (begun,) = await _begin(regions, 0)
        begun.cancel()
        assert await _answers(regions[0], ids, moments) == expected
        again = asyncio.ensure_future(regions[1].move_facts(APP))
        assert await _finished(regions, again) == [MovedFacts(8, 3, 1, 0)]
        assert await _answers(regions[0], ids, moments) == expected
        assert not _has_pending(regions[0])

    _in_two_regions(scene)


def test_tokens_and_cursors_from_before_a_move_hold_after_it() -> None:
    async def scene(memory: Memory) -> None:
        ids, facts = await _fill(memory), _facts(memory, "bea", 3)
        listed = [fact.id async for fact in facts.every(everybody=True)]
        page = await facts.get_all(everybody=True, limit=3)
        tea, city = await facts.get(ids[0]), await facts.get(ids[2])
        await memory.move_facts(APP)
        rest = await facts.get_all(everybody=True, after=page.after)
        assert [fact.id for fact in (*page, *rest)] == listed
        await facts.update(tea.id, expect=tea.observed, text="likes green tea")
        with pytest.raises(ConditionFailed):
            await facts.update(tea.id, expect=tea.observed, text="likes no tea")
        claims = [one for one in (await facts.history(tea.id)).versions if one.field == "claim"]
        assert [one.superseded for one in claims] == [(), (tea.dot,)]
        await facts.resolve(city.id, dot=city.claims[1].dot, expect=city.observed)
        assert [(await facts.get(city.id)).object, await facts.conflicts(everybody=True)] == [
            "Rome", [],
        ]  # fmt: skip
        repeated = await _facts(memory).of(user="alice").add("is thirty", key="age")
        assert repeated.committed is None or not repeated.committed.count

    with_memory(fresh_url(), scene)


def test_past_stays_readable_if_the_history_begins_after_the_facts_were_written() -> None:
    async def scene(memory: Memory) -> None:
        ids, facts = await _fill(memory), _facts(memory)
        checkpointer = Checkpointer(memory.runtime, sync_log_bytes=0, retention_us=1)
        for _ in range(2):
            await memory.runtime.perform(checkpointer.checkpoint())
        moment = await memory.joined()
        assert (await facts.history(ids[0])).missing
        expected = await _answers(memory, ids, [moment])
        await memory.move_facts(APP)
        assert await _answers(memory, ids, [moment]) == expected
        await facts.update(ids[0], text="likes coffee")
        assert (await facts.get(ids[0], as_of=moment)).text == "likes tea"

    with_memory(fresh_url(), scene)


def test_undo_takes_back_writes_from_before_and_after_a_move() -> None:
    async def scene(memory: Memory) -> None:
        ids, ada = await _fill(memory), _facts(memory)
        expected = {fact.id: (str(fact), fact.tags) async for fact in ada.every(everybody=True)}
        since_us, crawler = between(memory), _facts(memory, "crawler")
        planted = await crawler.add("is planted", user="alice")
        await crawler.update(ids[0], text="hates tea", tags=["bad"])
        await crawler.delete(ids[5])
        moving_us = between(memory)
        await memory.move_facts(APP)
        assert await memory.undo(author="ada", since=moving_us) == []
        await crawler.update(ids[6], text="changed after the move")
        undone = await memory.undo(author="crawler", since=since_us, space=APP)
        assert {one.key for one in undone} == {planted.id, ids[0], ids[5], ids[6]}
        assert [(one.space, one.left) for one in undone] == [(APP, {})] * 4
        found = {fact.id: (str(fact), fact.tags) async for fact in ada.every(everybody=True)}
        assert found == expected

    with_memory(fresh_url(), scene)


@pytest.mark.parametrize("has_copies", [False, True], ids=["unaware", "during_settlement"])
def test_writes_of_another_region_are_neither_lost_nor_revived(has_copies: bool) -> None:
    async def scene(regions: Regions) -> None:
        ids = await _fill(regions[0])
        (moving,) = await _begin(regions, 0)
        if has_copies:
            await _meet(regions)
            await eventually(lambda: not _has_pending(regions[0]), "the settlement")
            assert _has_pending(regions[1])
        there = _facts(regions[1], "dan", 5)
        await there.delete(ids[1])
        await there.update(ids[5], text="is forty")
        await there.update(ids[0], tags=["hot", "green"])

        async def check() -> None:
            for memory in regions.memories:
                facts = _facts(memory)
                assert await facts.get(ids[1]) is None
                assert ids[1] not in await memory.keys(APP, "fact")
                assert await facts.of(agent="guide").count(everybody=True) == 0
                age, tea = await facts.get(ids[5]), await facts.get(ids[0])
                assert (age.text, age.claims, tea.tags) == ("is forty", (), ("green", "hot"))

        await regions.exchange()
        await check()
        assert (await _finished(regions, moving))[0].remaining == 0
        await check()
        assert ids[1] not in _stored(regions[1], in_main=False)

    _in_two_regions(scene)


def test_two_regions_that_move_at_once_keep_one_copy() -> None:
    async def scene(regions: Regions) -> None:
        ids = await _fill(regions[0])
        expected = await _answers(regions[0], ids, [])
        outcomes = await _finished(regions, *await _begin(regions, 0, 1))
        assert [one.remaining for one in outcomes] == [0, 0]
        assert await _answers(regions[0], ids, []) == expected

    _in_two_regions(scene)


def test_move_names_the_member_that_it_waits_for_and_ends_if_the_policy_is_turned_off(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("crdtmem.runtime.move_facts._POLLS_PER_REPORT", 1)

    async def scene(regions: Regions) -> None:
        await _fill(regions[0])
        late: list[Any] = []
        call = regions[0].move_facts(APP, progress=lambda *said: late.extend(said[2]))
        moving = asyncio.ensure_future(call)
        await eventually(lambda: late, "a report")
        assert late[0] == "us/us"
        assert not _stored(regions[0], in_main=False)
        await regions[0].space(*APP).set_policy(Policy())
        with pytest.raises(ConditionFailed, match="turned off"):
            await _finished(regions, moving)

    _in_two_regions(scene)


def test_move_works_in_windows_and_ignores_quotas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fact_move, "WINDOW", 3)

    async def scene(memory: Memory) -> None:
        await _fill(memory)
        await memory.space(*APP).set_policy(Policy(quota_entries=1, history_days=9))
        reports: list[Any] = []
        await memory.move_facts(APP, progress=lambda *said: reports.append(said[:2]))
        assert list(dict.fromkeys(reports)) == [(0, None), (0, 8), (3, 8), (6, 8), (8, 8)]
        expected = Policy(quota_entries=1, history_days=9, facts_per_user=True)
        assert await memory.space(*APP).policy() == expected

    with_memory(fresh_url(), scene)


@pytest.mark.parametrize("own", [True, [1, 0, 2, 3, "mars"], {"move": True}])
def test_programs_own_metadata_of_the_same_name_is_no_move(own: Any) -> None:
    async def scene(memory: Memory) -> None:
        app, metadata = memory.space(*APP), {MOVED: own}
        feed = await memory.changes(APP)
        await app.register("city").set("Rome", metadata=metadata)
        part = await feed.next()
        assert isinstance(part, Part)
        assert [change.key for change in part.changes] == ["city"]
        await feed.close()
        (version,) = (await app.register("city").history()).versions
        assert (version.metadata, version.region) == (metadata, memory.region)
        written, claim = Transaction(), {"claim": {"text": "Tea.", "user": "alice"}}
        written.add(Operation(APP, FACT, "tea", "write", (claim,), Options(metadata=metadata)))
        await memory.commit(written, WriteOptions())
        before = await memory.read(APP, FACT, "tea")
        assert (await memory.move_facts(APP)).moved == 1
        assert (await memory.read(APP, FACT, "tea")).entries == before.entries
        marked = {**metadata, SUBJECTS: ["alice"]}
        assert [thaw(stamp.metadata) for *_, stamp in before.entries] == [marked]
        with pytest.raises(InvalidValue, match="key of type bytes"):
            await app.register("city").set("Oslo", metadata=OF_MOVE)

    with_memory(fresh_url(), scene)


def test_move_refuses_a_space_that_cannot_be_a_main_space() -> None:
    async def scene(memory: Memory) -> None:
        for space in (("crdtmem",), user_space(APP, "alice"), ()):
            with pytest.raises(InvalidValue):
                await memory.move_facts(space)

    with_memory(fresh_url(), scene)


@pytest.mark.parametrize(
    ("by", "phase"),
    quick_first(
        [("place", "pending"), ("subject", "pending"), ("place", "moved"), ("subject", "moved")]
    ),
)
def test_erasure_in_another_region_leaves_no_byte_of_a_moving_fact(
    by: str, phase: str, tmp_path: Path
) -> None:
    async def is_complete(regions: Regions) -> bool:
        await _meet(regions)
        return all([(await memory.erasures())[0]["complete"] for memory in regions.memories])

    async def scene(regions: Regions) -> None:
        user = "alice" if by == "subject" else "bob"
        secret = await _facts(regions[0]).add("Secret-text", user=user, tags=["Secret-tag"])
        await _facts(regions[0], "cid").update(secret.id, metadata={"note": "Secret-note"})
        kept = await _facts(regions[0], "Secret-author").add("stays", user="carol")
        moves = await _begin(regions, 0)
        if phase == "moved":
            await _finished(regions, *moves)
        places = await regions[1].mentions("Secret-text") if by == "place" else []
        await regions[1].erase("alice", reason="asked", places=places, replace=["Secret-author"])
        assert (await _finished(regions, *moves))[0].remaining == 0
        await eventually_answered(lambda: is_complete(regions), "the receipt")
        for memory in regions.memories:
            (fact,) = await _facts(memory).get_all(everybody=True)
            assert (fact.id, fact.author[:7]) == (kept.id, "erased-")
            assert not (await _facts(memory).history(secret.id)).versions
        assert _words_left(tmp_path, "stays", "Secret-", secret.id) == {"stays"}

    async def run() -> None:
        memories = [await opened(f"sqlite:///{tmp_path}/{r}.db", region=r) for r in ("eu", "us")]
        try:
            async with asyncio.timeout(Scenario.limit_s):
                await scene(await Regions.met(memories))
        finally:
            for memory in memories:
                await memory.close()

    asyncio.run(run())
