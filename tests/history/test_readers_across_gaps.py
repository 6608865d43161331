"""Readers of the history and of change feeds go on at a gap, or say what they lack."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from crdtmem import HistoryGap, Memory, NotCaughtUp, UnknownName
from crdtmem.api.key_watch import KeyWatch
from crdtmem.api.streams import views
from crdtmem.crdt.version_vector import Context
from crdtmem.history.gaps import SnapshotGap, record_of
from crdtmem.integrations.bridge.follower import Follower
from crdtmem.integrations.bridge.target import TargetPart, TargetPosition
from crdtmem.integrations.folder.driver import Folder
from crdtmem.integrations.folder.service import keep_equal
from crdtmem.integrations.mcp.tools import TOOLS
from tests.support.away import between, send_batches, send_snapshot, two_memories
from tests.support.waiting import eventually, eventually_answered

Scene = Callable[[Memory, Memory], Awaitable[None]]


def _played(scene: Scene) -> Callable[[], None]:
    """Return a test that plays a scene with a memory that writes, and one that was away."""

    async def run() -> None:
        async with asyncio.timeout(60), two_memories() as (present, away):
            await scene(present, away)

    return lambda: asyncio.run(run())


def _names_the_writer(error: HistoryGap, present: Memory) -> bool:
    holders = [one["replica"] for one in error.details["members"] if one["holds"]]
    return holders == [f"{present.replica_id:016x}"] and "eu/" in error.hint


@_played
async def test_waiting_claim_goes_on_after_a_snapshot(present: Memory, away: Memory) -> None:
    tasks = away.space("jobs").tasks
    claim = asyncio.create_task(tasks.claim(timeout_ms=30_000))
    await eventually_answered(away.spaces, "the request")
    await present.space("s").put("k", 1)
    await send_snapshot(present, away)
    added = await tasks.add("call back")
    claimed = await claim
    assert claimed is not None
    assert claimed.id == added.id


@_played
async def test_watch_of_a_key_wakes_at_a_gap_and_after_it(present: Memory, away: Memory) -> None:
    async with KeyWatch(away, ("s",), "k") as watch:
        for value, send in (1, send_snapshot), (2, send_batches):
            await present.space("s").put("k", value)
            await send(present, away)
            await watch.changed()
            assert await away.space("s").get("k") == value


@_played
async def test_reads_of_the_past_in_a_gap_name_the_holder(present: Memory, away: Memory) -> None:
    space = present.space("s")
    await space.put("k", 0)
    await send_batches(present, away)
    await space.facts.of(user="u").add("Likes tea.", key="drink")
    await space.files.write("a.md", "one\n")
    written = await space.put("k", 1)
    at_us = between(present)
    await space.put("k", 2)
    await send_snapshot(present, away)
    then, there = written.context, away.space("s")
    facts = there.facts.of(user="u")
    reads: list[Callable[[], Awaitable[Any]]] = [
        lambda: there.register("k").get(as_of=then),
        lambda: facts.as_of(then),
        lambda: facts.recall("tea", as_of=then),
        lambda: facts.disagreements(after=then),
        lambda: there.files.as_of(then).read("a.md"),
        lambda: away.changes(after=then),
        lambda: away.moment(dot=written.dot),
        lambda: away.moment(at_us=at_us, region="eu"),
    ]
    for read in reads:
        with pytest.raises(HistoryGap) as refused:
            await read()
        assert _names_the_writer(refused.value, present)
    assert await there.register("k").get(as_of=await present.joined()) == 2


@_played
async def test_lists_of_versions_say_that_they_have_a_gap(present: Memory, away: Memory) -> None:
    space, there = present.space("s"), away.space("s")
    gone = await space.facts.of(user="u").add("Likes tea.")
    await space.facts.of(user="u").delete_all()
    for text in ("one\n", "two\n"):
        await space.files.write("a.md", text)
        await space.put("k", text)
    await send_snapshot(present, away)
    assert not (await space.files.history("a.md")).missing
    assert (await there.files.history("a.md")).missing
    assert (await there.register("k").history()).missing
    with pytest.raises(UnknownName, match=r"a member that holds the history: eu/\S+"):
        await there.facts.of(user="u").history(gone.id)


@_played
async def test_export_with_history_names_the_holder(present: Memory, away: Memory) -> None:
    for street in ("Main Street", "High Street"):
        await present.session(about="ann").space("s").put("street", street)
    await send_snapshot(present, away)
    with pytest.raises(HistoryGap) as refused:
        await anext(away.export(about="ann", history=True))
    assert _names_the_writer(refused.value, present)
    assert len([one async for one in away.export(about="ann")]) == 1


@_played
async def test_repeated_pop_does_not_call_the_log_empty(present: Memory, away: Memory) -> None:
    log = present.space("s").log("k")
    await log.append("only")
    popped = await log._do("pop", ())
    await send_snapshot(present, away)

    async def repeated() -> Any:
        return replace(popped, results=[], repeated=True)

    assert await log._popped(repeated(), "empty") == "only"
    with pytest.raises(HistoryGap, match="was carried out"):
        await away.space("s").log("k")._popped(repeated(), "empty")


def test_readers_of_events_do_not_answer_without_older_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(views, "_BACKFILL_WAIT_MS", 1)

    async def scene(present: Memory, away: Memory) -> None:
        for number in range(5):
            await present.session(about="ann").space("s").stream("calls").publish(number, key="r")
        await send_snapshot(present, away)
        stream = away.space("s").stream("calls")
        assert (await stream.read()).lacking
        assert await (await stream.subscribe()).take(10, timeout_ms=1) == []
        reads: list[Callable[[], Awaitable[Any]]] = [
            lambda: stream.view(lambda count, events: (count or 0) + len(events)),
            lambda: away.space("s").audit("r"),
            lambda: away.mentions(about="ann"),
            lambda: anext(away.export(about="ann")),
        ]
        for read in reads:
            with pytest.raises(NotCaughtUp, match="still fetches older events"):
                await read()
        assert await away.mentions(about="ann", space="other") == []

    _played(scene)()


@_played
async def test_recall_and_select_follow_a_snapshot(present: Memory, away: Memory) -> None:
    facts, there = (memory.space("s").facts.of(user="u") for memory in (present, away))
    await facts.add("Drinks tea.")
    await present.space("s").put("old", 1)
    await send_batches(present, away)
    assert [hit.fact.text for hit in (await there.recall("drinks")).hits] == ["Drinks tea."]
    assert [one.key for one in (await away.select("s", newest=True)).items] == ["old"]
    await facts.delete_all()
    await facts.add("Drinks coffee.")
    await present.space("s").delete("old")
    await present.space("s").put("new", 1)
    await send_snapshot(present, away)
    found = await there.recall("drinks", at_least=await present.joined())
    assert [hit.fact.text for hit in found.hits] == ["Drinks coffee."]
    assert [one.key for one in (await away.select("s", newest=True)).items] == ["new"]


class _Copy:
    """The target of a bridge: the round in which each key was written last."""

    def __init__(self) -> None:
        self.rounds: dict[str, int] = {}

    async def begin(self) -> None:
        return None

    async def write(self, part: TargetPart, position: TargetPosition) -> None:
        self.rounds |= {held.key: position.round for held in part.keys}

    async def finish_copy(self, position: TargetPosition) -> None:
        self.rounds = {key: at for key, at in self.rounds.items() if at == position.round}

    async def close(self) -> None:
        return None


@_played
async def test_bridge_copies_anew_after_a_snapshot(present: Memory, away: Memory) -> None:
    await present.space("s").put("old", 1)
    await send_batches(present, away)
    copy = _Copy()
    bridge = asyncio.create_task(Follower(away, copy).run())
    try:
        await eventually(lambda: copy.rounds == {"old": 1}, "the first copy")
        await present.space("s").delete("old")
        await present.space("s").put("new", 1)
        await send_snapshot(present, away)
        await eventually(lambda: copy.rounds == {"new": 2}, "the second copy")
    finally:
        bridge.cancel()
        await asyncio.wait([bridge])


@_played
async def test_file_keeps_both_edits_where_their_history_is_missing(
    present: Memory, away: Memory
) -> None:
    files, there = present.space("s").files, away.space("s").files
    await files.write("a.md", "tea\nbread\n")
    await send_batches(present, away)
    await files.write("a.md", "tea\nbread\nmilk\n")
    await there.write("a.md", "eggs\ntea\nbread\n")
    await send_snapshot(present, away)
    assert await there.read("a.md") == "eggs\ntea\nbread\nmilk\n"


def test_folder_is_compared_again_after_a_snapshot(tmp_path: Path) -> None:
    async def scene(present: Memory, away: Any) -> None:
        files = present.space("s").files
        await files.write("a.md", "one\n")
        await send_batches(present, away)
        states: list[str] = []

        def report(state: str, _: str) -> None:
            states.append(state)

        def folder() -> Folder:
            return Folder(tmp_path, away.space("s").files, space="s", report=report)

        syncing = asyncio.create_task(keep_equal(tmp_path, ("s",), away, folder, report))
        try:
            await eventually(lambda: "equal" in states, "an equal folder")
            await files.write("a.md", "two\n")
            await send_snapshot(present, away)
            await eventually(lambda: states.count("equal") == 2, "an equal folder again")
            assert (tmp_path / "a.md").read_text() == "two\n"
        finally:
            syncing.cancel()
            await asyncio.wait([syncing])

    _played(scene)()


@_played
async def test_mcp_history_says_that_it_is_incomplete(present: Memory, away: Memory) -> None:
    for drink in ("tea", "coffee"):
        fact = await present.space("s").facts.of(user="u").add(f"Likes {drink}.", key="drink")
    await send_snapshot(present, away)

    async def history(memory: Memory) -> Any:
        caller: Any = SimpleNamespace(facts=memory.space("s").facts.of(user="u"))
        return await TOOLS["history"].run(caller, SimpleNamespace(id=fact.id))

    assert list(await history(present)) == ["versions"]
    assert "eu/" in (await history(away))["incomplete"]


def test_record_of_many_gaps_is_bounded_and_covers_all() -> None:
    gaps = [SnapshotGap(number, ((7, 10 * number, 10 * number + 1),)) for number in range(1, 41)]
    record = record_of(gaps)
    assert len(record) == 16
    assert all(any(one.overlaps(gap.spans) for one in record) for gap in gaps)
    assert not any(one.overlaps([(7, 395, 399)]) for one in record)
    assert not any(one.divides(Context().vector) for one in record)
