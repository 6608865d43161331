"""Tests the files of an index: rebuilding after damage, and erasure of deleted texts."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from crdtmem.memory.memory import Memory
from crdtmem.recall import index_scrubber
from tests.recall.embedding_models import blind, count_all_as_large
from tests.support.fact_samples import facts_of
from tests.support.memories import file_contents, with_memory
from tests.support.waiting import eventually

_SECRET = "xylographica"


@pytest.fixture(autouse=True)
def _large(monkeypatch: pytest.MonkeyPatch) -> None:
    count_all_as_large(monkeypatch)


async def _add(memory: Memory) -> None:
    memory.recall_indexer.use(blind())
    await facts_of(memory).add(f"Bruno eats {_SECRET}")
    await _find(memory)


async def _find_again(memory: Memory) -> None:
    memory.recall_indexer.use(blind())
    await _find(memory)


async def _find(memory: Memory, question: str = "what does Bruno eat?") -> str:
    (hit,) = (await facts_of(memory).recall(question)).hits
    assert "lexical" in hit.parts, "it was not found by a word"
    return hit.fact.id


def _texts(folder: Path) -> Path:
    (file,) = (folder / "m.db-recall").glob("*/texts")
    return file


def _is_on_disk(folder: Path) -> bool:
    files = file_contents(_texts(folder).parent)
    return any(_SECRET.encode() in data for data in files.values())


def test_index_written_by_newer_sqlite_is_rebuilt(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/m.db"
    with_memory(url, _add)
    with closing(sqlite3.connect(_texts(tmp_path))) as database, database:
        # As FTS5 notes it when texts are deleted securely, of a version that is yet to come.
        database.execute("UPDATE texts_config SET v = 99 WHERE k = 'version'")
    with_memory(url, _find_again)


def test_index_damaged_while_open_is_rebuilt(tmp_path: Path) -> None:
    async def body(memory: Memory) -> None:
        await _add(memory)
        with closing(sqlite3.connect(_texts(tmp_path))) as database, database:
            database.execute("DELETE FROM texts_data WHERE id > 10")
        await _find(memory, _SECRET)

    with_memory(f"sqlite:///{tmp_path}/m.db", body)


def test_deleted_fact_is_scrubbed_from_files_of_open_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(index_scrubber, "_SCRUB_S", 0.01)

    async def body(memory: Memory) -> None:
        await _add(memory)
        assert _is_on_disk(tmp_path)
        await facts_of(memory).delete(await _find(memory))
        await eventually(lambda: not _is_on_disk(tmp_path), "files without the text")

    with_memory(f"sqlite:///{tmp_path}/m.db", body)


def test_deleted_fact_is_scrubbed_from_files_at_close(tmp_path: Path) -> None:
    async def body(memory: Memory) -> None:
        await _add(memory)
        await facts_of(memory).delete(await _find(memory))

    with_memory(f"sqlite:///{tmp_path}/m.db", body)
    assert not _is_on_disk(tmp_path)
