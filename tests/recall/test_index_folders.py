"""Tests the files of closed indexes: what a start, a delete and an erasure do with them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem.api.facts import Facts
from crdtmem.memory.memory import Memory
from crdtmem.recall import index_scrubber
from crdtmem.recall.vector_files import load_vectors
from tests.recall.embedding_models import MODELS, Model, blind, count_all_as_large, told
from tests.support.memories import file_contents, with_memory
from tests.support.waiting import eventually

_USERS = [f"u{number}" for number in range(12)]


def _facts(memory: Memory, user: str) -> Facts:
    return memory.session(author=f"agent-of-{user}-").space("app", user).facts.of(user=user)


async def _write(memory: Memory, users: list[str]) -> None:
    for user in users:
        await _facts(memory, user).add(f"Bruno eats xylo{user}x", key="food", about=[user])
        await _facts(memory, user).add("Bruno barks")


async def _write_and_ask(memory: Memory) -> None:
    memory.recall_indexer.use(blind())
    await _write(memory, _USERS)
    for user in _USERS:
        await _facts(memory, user).recall("Bruno?")


async def _erase(memory: Memory, subject: str) -> None:
    """Erase a subject, and purge the indexes as the erasure's later steps do."""
    await memory.erase(subject, reason="asked", replace=[subject])
    await memory.recall_indexer._purge_erased()


def _folders(folder: Path) -> list[Path]:
    return [*folder.glob("m.db-recall/*/")]


def _has(folder: Path, text: str) -> bool:
    return any(text.encode() in data for data in file_contents(folder, "m.db-recall/*/*").values())


def _saved_vectors(folder: Path) -> list[int]:
    return sorted(len(load_vectors(file)[0]) for file in folder.glob("m.db-recall/*/vectors"))


def _note_opened(memory: Memory) -> list[str]:
    """Return a list that gets the last label of each space whose index is opened from now on."""
    opened, load = [], memory.recall_indexer._load_index

    async def noted(space: Any, folder: Path | None) -> Any:
        opened.append(space[-1])
        return await load(space, folder)

    memory.recall_indexer._load_index = noted  # type: ignore[method-assign]
    return opened


@pytest.mark.slow
def test_start_opens_only_latest_indexes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    count_all_as_large(monkeypatch)

    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        opened = _note_opened(memory)
        await memory.recall_indexer.reopen()
        assert opened == _USERS[:3:-1]
        (fact,) = await _facts(memory, "u0").search("xylou0x")
        await _facts(memory, "u0").delete(fact.id)
        await eventually(lambda: not _has(tmp_path, "xylou0x"), "files without the text")

    with_memory(f"sqlite:///{tmp_path}/m.db", _write_and_ask)
    monkeypatch.setattr(index_scrubber, "_SCRUB_S", 0.01)
    with_memory(f"sqlite:///{tmp_path}/m.db", body)


def test_erasure_opens_only_indexes_with_erased_text_or_author(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count_all_as_large(monkeypatch)

    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        opened = _note_opened(memory)
        assert _has(tmp_path, "xylou1x")
        assert _has(tmp_path, "agent-of-u2-")
        await _erase(memory, "u1")
        await _erase(memory, "agent-of-u2-")
        assert set(opened) <= {"u1", "u2"}
        assert not _has(tmp_path, "xylou1x")
        assert not _has(tmp_path, "agent-of-u2-")
        assert _has(tmp_path, "xylou2x")

    with_memory(f"sqlite:///{tmp_path}/m.db", _write_and_ask)
    with_memory(f"sqlite:///{tmp_path}/m.db", body)


@pytest.mark.parametrize("occasion", ["start", "erasure"])
def test_folders_without_close_marker_of_small_spaces_are_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, occasion: str
) -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(MODELS("static"))
        opened = _note_opened(memory)
        await (memory.recall_indexer.reopen() if occasion == "start" else _erase(memory, "u1"))
        assert opened == []
        assert not _folders(tmp_path)

    with monkeypatch.context() as patched:
        count_all_as_large(patched)
        with_memory(f"sqlite:///{tmp_path}/m.db", _write_and_ask)
    for file in (*tmp_path.glob("m.db-recall/*/seal"), tmp_path / "m.db-recall/latest"):
        file.unlink()
    with_memory(f"sqlite:///{tmp_path}/m.db", body)


@pytest.mark.sampled
@pytest.mark.parametrize("was_large", [False, True])
def test_slow_model_is_not_asked_again_for_facts_of_returning_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, was_large: bool
) -> None:
    url, users, answers = f"sqlite:///{tmp_path}/m.db", _USERS[:3], []

    async def ask(memory: Memory) -> None:
        model = Model()
        model.used_by(memory)
        # Only the latest index stays open.
        memory.recall_indexer.note_memory(0, 1)
        await memory.recall_indexer.reopen()
        for question in ("Bruno", "barks"):
            for user in users:
                await _facts(memory, user).recall(question)
        assert len([text for text in model.texts if " " in text]) == (0 if answers else 6)
        answers.append([hit[2].keys() for hit in told(await _facts(memory, "u0").recall("eats"))])

    # These facts are written without vectors.
    with_memory(url, lambda memory: _write(memory, users))
    with monkeypatch.context() as patched:
        if was_large:
            count_all_as_large(patched)
        with_memory(url, ask)
    for file in tmp_path.glob("m.db-recall/*/seal") if was_large else ():
        file.unlink()
    with_memory(url, ask)
    assert all("semantic" in parts for parts in answers[1])
    assert not _has(tmp_path, "Bruno")


def test_small_index_saves_no_vectors_that_were_written_with_facts(tmp_path: Path) -> None:
    with_memory(f"sqlite:///{tmp_path}/m.db", _write_and_ask)
    assert _saved_vectors(tmp_path) == []


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("is_open", [False, True])
def test_erasure_removes_saved_vector_of_erased_fact(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_large: bool, is_open: bool
) -> None:
    if is_large:
        count_all_as_large(monkeypatch)

    async def write(memory: Memory) -> None:
        await _facts(memory, "u0").add("Carla eats soup", about=["carla"])
        await _facts(memory, "u0").add("Bruno barks")

    async def ask(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        await _facts(memory, "u0").recall("Bruno?")

    async def erase(memory: Memory) -> None:
        if is_open:
            await ask(memory)
        else:
            memory.recall_indexer.use(blind())
        assert _saved_vectors(tmp_path) == [2]
        await _erase(memory, "carla")
        assert _saved_vectors(tmp_path) == [1]

    for body in (write, ask, erase):
        with_memory(f"sqlite:///{tmp_path}/m.db", body)
