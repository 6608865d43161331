"""Searches, erasures and undos do no work for the data of other persons and authors.

The tests count the entries that are visited and the segments that are decoded.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Context, Memory
from crdtmem.client.client import connect
from crdtmem.crdt import batch, chosen_segments
from crdtmem.replica.subjects import erased as erased_subjects
from crdtmem.replica.subjects import mentions
from crdtmem.runtime import checkpoints
from crdtmem.runtime.subjects import scrub as subject_scrub
from crdtmem.runtime.subjects.log_survey import LogSurvey
from crdtmem.store.streams import subjects as event_subjects
from crdtmem.store.streams import table as event_table
from tests.api.erasures import is_erasure_complete, words_left
from tests.support.away import between, send_batches, send_snapshot, two_memories
from tests.support.keyed import make_key
from tests.support.memories import crash, fresh_url, opened, store_of
from tests.support.serving import Served, run
from tests.support.waiting import eventually_answered

_OTHERS = 100
_FEW = 40


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the calls of the functions that look at one entry, event or segment."""
    calls = Counter[str]()

    def count(module: Any, name: str, kind: str) -> None:
        function = getattr(module, name)

        def counted(*given: Any, **named: Any) -> Any:
            calls[kind] += 1
            return function(*given, **named)

        monkeypatch.setattr(module, name, counted)

    count(mentions, "_is_admitted", "entries")
    count(erased_subjects, "chosen_entries", "entries")
    count(event_table, "_checked", "events")
    count(batch, "decode_segment", "segments")
    count(chosen_segments, "decode_segment", "segments")
    count(checkpoints, "parts_of", "states")
    count(LogSurvey, "feed_quarantine", "passes")
    monkeypatch.setattr(subject_scrub, "_SOON_US", 20_000)
    return calls


async def _write(memory: Any, person: str, name: str) -> None:
    space = memory.session(author=f"{person}'s agent", about=person).space("shared")
    await asyncio.gather(
        space.put(name, 1), space.log("talk").append(name), space.stream("said").publish(name)
    )


async def _fill(memory: Any) -> None:
    """Write about Alice amid the writes about others, also to the same log and stream."""
    persons = [f"p{number}" for number in range(_OTHERS)]
    persons[_OTHERS // 2] = "alice"
    await asyncio.gather(*[_write(memory, person, f"of {person}") for person in persons])


async def _erased(memory: Memory, *persons: str, **more: Any) -> None:
    await asyncio.gather(*[memory.erase(person, reason="asked", **more) for person in persons])
    await eventually_answered(lambda: is_erasure_complete(memory), "erased bytes")


def test_search_and_export_of_a_person_visit_nothing_of_others(
    work: Counter[str], tmp_path: Path
) -> None:
    async def assert_found(memory: Memory) -> None:
        work.clear()
        found = await memory.mentions(about="alice")
        assert sorted(one.datatype for one in found) == ["log", "register", "stream"]
        assert len([record async for record in memory.export(about="alice")]) == 3
        assert 0 < work["entries"] <= 6
        assert work["events"] == 2

    async def scene() -> None:
        url = f"sqlite:///{tmp_path}/agents.db"
        async with await opened(url) as memory:
            await _fill(memory)
            await assert_found(memory)
        async with await opened(url) as memory:
            await _write(memory, "p1", "later")
            # The first search after a start reads the events of before.
            assert len(await memory.mentions(about="p1")) == 6
            await assert_found(memory)

    asyncio.run(scene())


def test_index_of_events_starts_again_after_many_were_deleted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(event_subjects, "_LEAST_DELETED", 3)
    monkeypatch.setattr(event_table, "_WALKED_AT_ONCE", 2)

    async def scene() -> None:
        async with await opened(fresh_url()) as memory:
            stream = memory.session(about="alice").space("s").stream("said")
            for number in range(20):
                await stream.publish(number)
            store = store_of(memory)
            cut = [(position, False, "") for position in range(1, 15)]
            await memory.runtime.in_store(
                lambda: store.change_events(lambda table: table.delete(("s",), "said", cut))
            )
            await stream.publish(20)
            found = await memory.mentions(about="alice")
            assert [one.text for one in found] == [str(number) for number in range(14, 21)]
            assert len(store.read_events(lambda table: table.positions_about("alice")) or ()) < 12

    asyncio.run(scene())


def test_erasures_share_a_pass_that_decodes_nothing_of_others(
    work: Counter[str], tmp_path: Path
) -> None:
    async def scene() -> None:
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            await _write(memory, "alice", "deleted by alice")
            await _fill(memory)
            # This removal names no person, but it names the key.
            await memory.space("shared").delete("deleted by alice")
            work.clear()
            await _erased(memory, "alice", "p99")
            assert (work["passes"], work["states"]) == (1, 1)
            assert 0 < work["entries"] < _FEW
            assert 0 < work["segments"] < _FEW
            words = "of alice", "by alice", "of p99", "of p98"
            assert words_left(tmp_path, *words) == {"of p98"}

    asyncio.run(scene())


@pytest.mark.slow
def test_only_the_first_pass_for_a_place_searches_the_log_and_late_writes_still_go(
    work: Counter[str], tmp_path: Path
) -> None:
    async def scene() -> None:
        async with (
            await opened(f"sqlite:///{tmp_path}/agents.db") as memory,
            await opened(fresh_url()) as away,
        ):
            await _fill(memory)
            await memory.space("s").put("note", "Miller called")
            await away.space("s").put("note", "Miller wrote")
            await _erased(memory, "miller", places=await memory.mentions("Miller"))
            assert work["segments"] > _OTHERS
            work.clear()
            await _erased(memory, "alice")
            assert work["entries"] < _FEW
            assert work["segments"] < _FEW
            await send_batches(away, memory)

            async def is_gone() -> bool:
                return not words_left(tmp_path, "Miller", "of alice")

            await eventually_answered(is_gone, "erasure of the late write")

    asyncio.run(scene())


def test_copied_checkpoint_recovers_what_was_written_during_the_pass(work: Counter[str]) -> None:
    async def scene() -> None:
        url = fresh_url()
        memory = await opened(url)
        await _fill(memory)
        erasure, count = asyncio.ensure_future(_erased(memory, "alice")), 0
        while not erasure.done():
            await memory.space("s").counter("writes").increment()
            count += 1
        await erasure
        assert len(store_of(memory).disk.checkpoints) == 2 * work["states"] == 2
        digest = memory.engine.state.digest_of(("shared",)).value()
        await crash(memory)
        async with await opened(url) as memory:
            assert await memory.space("s").counter("writes").get() == count
            assert memory.engine.state.digest_of(("shared",)).value() == digest

    asyncio.run(scene())


def test_pass_rests_beside_writes_but_not_on_an_idle_replica(work: Counter[str]) -> None:
    async def scene() -> None:
        async with await opened(fresh_url()) as memory:
            assert memory.runtime.checkpointer is not None
            scrub = memory.runtime.checkpointer._scrub
            scrub._rests_until_us = memory.runtime.elapsed_us() + 3_600_000_000
            await _write(memory, "alice", "hers")
            assert scrub.is_resting()
            await _erased(memory, "alice")
            assert work["passes"] == 1

    asyncio.run(scene())


def test_undo_decodes_nothing_of_other_authors(work: Counter[str], tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        agent = memory.session(author="alice's agent")
        await agent.space("shared").put("earlier", 1)
        asked: Any = {"author": "alice's agent", "since": between(memory), "dry_run": True}
        await _fill(memory)
        await agent.space("secret").put("hidden", 1)
        async with await connect(served.node.readiness()["control"]) as client:
            undone = await memory.undo(**asked)
            assert [one.key for one in undone] == ["hidden", "of alice", "said", "talk"]
            assert await client.undo(**asked, space="secret") == undone[:1]
            work.clear()
            keys, reached = await client.written_keys(None, asked["author"], 0, Context(), 100)
            assert (len(keys), work["segments"]) == (5, 5)
            assert reached is not None
            work.clear()
            await client.undo(**{**asked, "author": "p7's agent"}, space="secret")
            assert work["segments"] == 3
            made = await make_key(client, "write", "shared")
        async with await connect(served.base, key=made["key"]) as client:
            assert await client.undo(**asked) == undone[1:]

    run(tmp_path, scene)


def test_index_of_authors_leaves_gaps_and_pseudonyms_to_the_feed(work: Counter[str]) -> None:
    async def scene() -> None:
        async with two_memories() as (present, away):
            agent = present.session(author="agent").space("s")
            await agent.put("first", 1)
            await send_batches(present, away)
            await agent.put("in the gap", 1)
            await send_snapshot(present, away)
            after = await away.joined()
            await agent.put("last", 1)
            await send_batches(present, away)
            assert await away.written_keys(None, "agent", 0, Context(), 9) == ([], None)
            keys, reached = await away.written_keys(None, "agent", 0, after, 9)
            assert keys == [(("s",), "last", 1)]
            assert reached is not None
            assert await present.joined() <= reached
            assert (await present.written_keys(None, "agent", 0, Context(), 2))[1] is None
            await _erased(present, "agent", replace=["agent"])
            pseudonym = present.engine.replica.erased.pseudonym("agent") or ""
            assert len(await present.undo(author=pseudonym, since=1, dry_run=True)) == 3

    asyncio.run(scene())
