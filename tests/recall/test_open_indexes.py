"""Tests which indexes exist and which are open."""

from __future__ import annotations

import asyncio
import shutil
import threading
from pathlib import Path
from typing import Any

import psutil
import pytest

from crdtmem.api.facts import Facts
from crdtmem.crdt.policy import Policy
from crdtmem.memory.memory import Memory
from crdtmem.recall import index_scrubber, open_indexes, text_columns
from tests.recall.embedding_models import MODELS, TEXTS, blind, count_all_as_large, remember, told
from tests.support.fact_samples import facts_of
from tests.support.memories import file_contents, fresh_url, with_memory
from tests.support.waiting import eventually


def _folders(folder: Path) -> list[Path]:
    return [*folder.glob("m.db-recall/*/")]


def _has(folder: Path, text: str) -> bool:
    return any(text.encode() in data for data in file_contents(folder, "m.db-recall/*/*").values())


def test_question_to_space_without_facts_creates_no_index(tmp_path: Path) -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        for name in ("nowhere", "elsewhere"):
            page = await memory.space(name).facts.recall("where?", everybody=True)
            assert (page.hits, page.behind, page.context) == ([], 0, await memory.joined())
        assert await memory.recall_indexer.status() == []
        assert not _folders(tmp_path)
        report = await memory.recall_indexer.verify(("nowhere",))
        assert (report.sound, report.documents) == (True, 0)
        assert not _folders(tmp_path)

    with_memory(f"sqlite:///{tmp_path}/m.db", body)


def test_question_before_first_fact_does_not_hide_later_facts(tmp_path: Path) -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        facts = facts_of(memory)
        assert not (await facts.recall("who eats soup?")).hits
        await facts.add("Bruno eats soup")
        assert len((await facts.recall("who eats soup?")).hits) == 1

    with_memory(f"sqlite:///{tmp_path}/m.db", body)


def test_least_recently_used_index_is_closed_for_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count_all_as_large(monkeypatch)
    monkeypatch.setattr(open_indexes, "LARGE_INDEXES", 2)

    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        spaces = [memory.space(name) for name in ("first", "second", "third")]
        for space in spaces:
            await space.facts.of(user="ada").add("Bruno eats soup")
        for number, space in enumerate((*spaces[:2], spaces[0], spaces[2])):
            # Each question is new, for what was asked before is answered without the index.
            page = await space.facts.of(user="ada").recall(f"soup {number}?")
            assert len(page.hits) == 1
        assert [report.space for report in await memory.recall_indexer.status()] == [
            ("first",), ("third",),
        ]  # fmt: skip
        # What is written meanwhile is found when it is asked again.
        await spaces[1].facts.of(user="ada").add("Carla eats soup")
        assert len((await spaces[1].facts.of(user="ada").recall("soup?")).hits) == 2

    with_memory(f"sqlite:///{tmp_path}/m.db", body)


@pytest.mark.slow
def test_memories_divide_a_third_of_the_limit_of_open_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count_all_as_large(monkeypatch)
    monkeypatch.setattr(open_indexes, "open_files_limit", lambda: 60)
    monkeypatch.setattr(open_indexes, "_SHARING_FILES", set())

    async def open_after_questions(memory: Memory, name: str) -> int:
        for number in range(5):
            facts = memory.space(name, str(number)).facts.of(user="ada")
            await facts.add("Bruno eats soup")
            assert (await facts.recall("soup?")).hits
        return len(await memory.recall_indexer.status())

    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        assert await open_after_questions(memory, "alone") == 4
        async with Memory.open(f"sqlite:///{tmp_path}/other.db") as other:
            other.recall_indexer.use(blind())
            assert await open_after_questions(other, "beside") == 2
        assert await open_after_questions(memory, "again") == 4

    with_memory(f"sqlite:///{tmp_path}/m.db", body)


def test_indexes_that_were_closed_for_others_hold_no_descriptors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count_all_as_large(monkeypatch)
    monkeypatch.setattr(open_indexes, "LARGE_INDEXES", 2)

    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        spaces = [memory.space(f"s{number}").facts.of(user="ada") for number in range(12)]
        for facts in spaces:
            await facts.add("Bruno eats soup")
        # From the second round on, an index maps the file of its vectors.
        for question in ("soup?", "Bruno?", "who eats?"):
            for facts in spaces:
                assert len((await facts.recall(question)).hits) == 1
        paths = [Path(file.path) for file in psutil.Process().open_files()]
        assert len({path.parent for path in paths} & set(_folders(tmp_path))) == 2

    with_memory(f"sqlite:///{tmp_path}/m.db", body)


def test_deleted_fact_is_scrubbed_from_files_of_closed_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count_all_as_large(monkeypatch)
    monkeypatch.setattr(open_indexes, "LARGE_INDEXES", 1)
    monkeypatch.setattr(index_scrubber, "_SCRUB_S", 0.01)

    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        first, second = (memory.space(name).facts.of(user="ada") for name in ("first", "second"))
        await first.add("Bruno eats xylographica")
        (hit,) = (await first.recall("Bruno?")).hits
        await second.add("Carla eats soup")
        await second.recall("soup?")
        assert _has(tmp_path, "xylographica")
        await first.delete(hit.fact.id)
        await eventually(lambda: not _has(tmp_path, "xylographica"), "files without the text")

    with_memory(f"sqlite:///{tmp_path}/m.db", body)


async def _users(memory: Memory, count: int) -> list[Facts]:
    """Return the facts of users with a space and a fact each."""
    users = [memory.space("app", f"u{number}").facts.of(user="ada") for number in range(count)]
    await asyncio.gather(*[facts.add("Bruno eats soup") for facts in users])
    return users


async def _open(memory: Memory) -> list[str]:
    return [report.space[-1] for report in await memory.recall_indexer.status()]


@pytest.mark.slow
def test_small_indexes_stay_open_without_files_or_tasks(tmp_path: Path) -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(MODELS("static"))
        users = await _users(memory, 100)
        assert await _open(memory) == [], "writing opens no index"
        tasks = len(asyncio.all_tasks())
        for facts in users:
            assert len((await facts.recall("soup?")).hits) == 1
        assert len(await _open(memory)) == 100
        assert len(asyncio.all_tasks()) < tasks + 10

    with_memory(f"sqlite:///{tmp_path}/m.db", body)
    assert not _folders(tmp_path)


def test_small_indexes_are_closed_by_bytes_and_give_way_when_memory_is_scarce() -> None:
    async def body(memory: Memory) -> None:
        recall = memory.recall_indexer
        recall.use(blind())
        users = await _users(memory, 12)
        await users[0].recall("soup?")
        limit_bytes = 32 * recall.size_bytes
        recall.note_memory(0, limit_bytes)
        for facts in users:
            await facts.recall("Bruno?")
        assert await _open(memory) == [f"u{number}" for number in range(4, 12)], "a quarter"
        recall.note_memory(limit_bytes, limit_bytes)
        await eventually(lambda: recall.size_bytes < limit_bytes // 16, "closed indexes")
        assert await _open(memory) == ["u11"]
        assert [*recall._spaces.with_closed_files(), *recall._behind, *recall._indexes.held] == []

    with_memory(fresh_url(), body)


def test_indexes_stay_within_their_setting_although_memory_is_free() -> None:
    async def body(memory: Memory) -> None:
        recall = memory.recall_indexer
        recall.use(blind())
        users = await _users(memory, 6)
        await users[0].recall("soup?")
        recall.limit_indexes(2 * recall.size_bytes)
        recall.note_memory(0, 1 << 30)
        for facts in users:
            await facts.recall("Bruno?")
        assert await _open(memory) == ["u4", "u5"]

    with_memory(fresh_url(), body)


def test_concurrent_questions_beyond_allowance_get_whole_answers() -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        memory.recall_indexer.note_memory(0, 1)
        found = await asyncio.gather(*[facts.recall("soup?") for facts in await _users(memory, 20)])
        assert {(len(each.hits), each.behind) for each in found} == {(1, 0)}
        assert len(await _open(memory)) == 1

    with_memory(fresh_url(), body)


def test_index_that_outgrows_memory_moves_into_files_with_equal_scores(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = []

    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(MODELS("static"))
        facts = facts_of(memory)
        if not answers:
            await remember(facts, TEXTS[:3])
            await facts.recall("anything")
            assert not _folders(tmp_path)
            await remember(facts, TEXTS[3:])
        answers.append(told(await facts.recall("Is Bruno afraid?")))

    url = f"sqlite:///{tmp_path}/m.db"
    with monkeypatch.context() as patched:
        patched.setattr(text_columns, "SMALL_FACTS", 4)
        with_memory(url, body)
    with_memory(url, body)
    assert _has(tmp_path, "thunder")
    shutil.rmtree(tmp_path / "m.db-recall")
    with_memory(url, body)
    assert not _folders(tmp_path)
    assert answers[0] == answers[1] == answers[2] != []


def _quick() -> Any:
    model: Any = blind()
    model.is_quick = True
    return model


@pytest.mark.parametrize("case", ["tiny", "slow model", "many texts", "long texts", "busy thread"])
def test_only_tiny_index_of_quick_model_is_read_on_loop_while_thread_is_idle(
    case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if case.endswith("texts"):
        limit = "_QUICK_TEXTS" if case == "many texts" else "_QUICK_CHARACTERS"
        monkeypatch.setattr(text_columns, limit, 0)

    async def body(memory: Memory) -> None:
        recall, may_end = memory.recall_indexer, threading.Event()
        recall.use(blind() if case == "slow model" else _quick())
        await memory.space("tea").facts.add("Bruno likes tea")
        await recall.ready(("tea",), whole=True)
        async with recall.locked_index(("tea",)) as index:
            # On Python 3.15, quick work can return to its caller before its callbacks have run.
            await eventually(lambda: not recall._unfinished, "idle thread")
            if case == "busy thread":
                # The thread goes on with the work of a cancelled caller.
                caller = asyncio.create_task(recall.on_thread(may_end.wait))
                await asyncio.sleep(0)
                caller.cancel()
                await asyncio.wait([caller])
                asyncio.get_running_loop().call_soon(may_end.set)
            reader = await recall.read(index, threading.get_ident)
        assert (reader == threading.get_ident()) == (case == "tiny")

    with_memory(fresh_url(), body)


def test_size_of_open_indexes_counts_small_index_of_each_user() -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(_quick())
        space = memory.space("app")
        await space.set_policy(Policy(facts_per_user=True))
        sizes = [memory.recall_indexer.size_bytes]
        for user in ("ann", "ben"):
            await space.facts.of(user=user).add("likes tea")
            assert (await space.facts.of(user=user).recall("tea")).hits
            sizes.append(memory.recall_indexer.size_bytes)
        assert sizes[0] == 0 < sizes[1]
        assert sizes[2] == 2 * sizes[1]

    with_memory(fresh_url(), body)
