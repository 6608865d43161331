"""Tables that are not used are packed within the allowance, and stay so at a start."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem import Memory, Policy
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.errors import ConfigError
from crdtmem.replica import packer
from crdtmem.runtime import allowance, idle_tables
from crdtmem.runtime.checkpoint_due import CheckpointDue
from tests.recall.embedding_models import blind
from tests.support.memories import REGISTER, fresh_url, with_memory
from tests.support.waiting import eventually, set_clock_ahead

_HOUR_MS = 3_600_000
_NAMES = ("ada", "bob", "cem")


@pytest.fixture(autouse=True)
def _quick_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle_tables, "_LONGEST_PAUSE_US", 10_000)


async def _fill(memory: Memory, size: int = 5_000) -> None:
    for name in _NAMES:
        await memory.space(name).put("note", name.ljust(size))


def _packed(memory: Memory) -> list[str]:
    return [name for name in _NAMES if memory.engine.state.tables[(name,), REGISTER].packed]


async def _rounds(memory: Memory, count: int = 4, use: str = "") -> None:
    """Wait for some rounds; the space ``use`` is read after each."""
    seen = []

    def note(_: int) -> None:
        seen.append(use and memory.reader(use)("note"))

    memory.runtime.idle_tables.on_round.append(note)
    await eventually(lambda: len(seen) >= count, "rounds")
    memory.runtime.idle_tables.on_round.remove(note)


def test_idle_table_is_packed_and_one_in_use_is_not(monkeypatch) -> None:
    async def body(memory: Memory) -> None:
        await _fill(memory)
        await _rounds(memory)
        assert _packed(memory) == []
        set_clock_ahead(monkeypatch, 2 * _HOUR_MS)
        await memory.space("ada").get("note")
        await _rounds(memory, use="ada")
        assert _packed(memory) == ["bob", "cem"]
        assert memory.engine.state.packing.misses == 0
        assert await memory.space("bob").get("note") == "bob".ljust(5_000)
        await _rounds(memory)
        assert _packed(memory) == ["cem"]

    with_memory(fresh_url(), body, idle_ms=_HOUR_MS)


def test_tables_are_packed_after_the_idle_time_if_the_clock_was_set_back(monkeypatch) -> None:
    async def body(memory: Memory) -> None:
        await _fill(memory)
        await _rounds(memory)
        set_clock_ahead(monkeypatch, -10 * _HOUR_MS)
        await _rounds(memory)
        assert _packed(memory) == []
        set_clock_ahead(monkeypatch, 2 * _HOUR_MS)
        await eventually(lambda: len(_packed(memory)) == 3, "packing")

    with_memory(fresh_url(), body, idle_ms=_HOUR_MS)


def test_default_leaves_a_small_memory_and_large_tables_unpacked(monkeypatch) -> None:
    monkeypatch.setattr(allowance, "_RESTING_BYTES", 100_000)
    monkeypatch.setattr(packer, "IDLE_TABLE_BYTES", 150_000)

    async def body(memory: Memory) -> None:
        await _fill(memory)
        set_clock_ahead(monkeypatch, _HOUR_MS)
        await _rounds(memory)
        assert _packed(memory) == []
        await memory.space("cem").put("more", "x" * 200_000)
        set_clock_ahead(monkeypatch, _HOUR_MS)
        await _rounds(memory, 6)
        assert _packed(memory) == ["ada", "bob"]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("given", [{"unpacked_bytes": 1 << 30}, {"idle_ms": 0}])
def test_allowance_that_was_set_or_an_idle_time_of_zero_packs_nothing(given) -> None:
    async def body(memory: Memory) -> None:
        assert memory.engine.state.packing.idle_us is None

    with_memory(fresh_url(), body, **given)


@pytest.mark.parametrize("idle_ms", [-1, "10m", 1.5, True])
def test_idle_time_that_is_no_whole_number_is_refused(idle_ms) -> None:
    with pytest.raises(ConfigError, match="idle_ms"):
        with_memory(fresh_url(), _fill, idle_ms=idle_ms)


def test_new_table_is_packed_once_without_waiting_for_the_idle_time(monkeypatch) -> None:
    monkeypatch.setattr(packer, "NEW_BYTES", 0)

    async def body(memory: Memory) -> None:
        await _fill(memory)
        await eventually(lambda: len(_packed(memory)) == 3, "packing")
        await memory.space("ada").put("more", 1)
        await _rounds(memory)
        assert _packed(memory) == ["bob", "cem"]

    with_memory(fresh_url(), body)


def test_start_keeps_idle_tables_packed(tmp_path: Path, monkeypatch) -> None:
    url = f"sqlite:///{tmp_path}/a.db"

    async def first(memory: Memory) -> None:
        checkpointer = memory.runtime.checkpointer
        checkpointer.due = CheckpointDue(memory.engine, 100_000)
        await _fill(memory, 10_000)
        await _rounds(memory)
        assert checkpointer.written == 0
        set_clock_ahead(monkeypatch, 2 * _HOUR_MS)
        await eventually(lambda: checkpointer.written, "a checkpoint")

    async def second(memory: Memory) -> None:
        assert _packed(memory) == list(_NAMES)
        assert memory.engine.state.packing.decodings == 0

    with_memory(url, first, idle_ms=_HOUR_MS)
    with_memory(url, second, idle_ms=_HOUR_MS)


def test_replay_packs_the_tables_that_it_has_left_behind(monkeypatch) -> None:
    url = fresh_url()
    with_memory(url, _fill, idle_ms=0)
    monkeypatch.setattr(packer, "NEW_BYTES", 0)

    async def body(memory: Memory) -> None:
        packed_at_start.extend(_packed(memory))
        assert await memory.space("ada").get("note") == "ada".ljust(5_000)

    packed_at_start: list[str] = []
    monkeypatch.setattr(idle_tables.IdleTables, "_step", lambda _: None)
    with_memory(url, body)
    assert packed_at_start == ["ada", "bob"]


def test_index_of_an_absent_user_is_closed_and_answers_stay(monkeypatch) -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        await memory.space("app").set_policy(Policy(facts_per_user=True))
        ada, own = memory.space("app").facts.of(user="ada"), user_space(("app",), "ada")
        for number in range(5):
            await ada.add(f"Drinks tea number {number}.")
        before = [(hit.fact.id, hit.score) for hit in await ada.recall("tea")]
        await _rounds(memory)
        assert memory.recall_indexer.is_open(own)
        set_clock_ahead(monkeypatch, 2 * _HOUR_MS)
        await eventually(lambda: not memory.recall_indexer.is_open(own), "closing")
        assert memory.engine.state.tables[own, FACT].packed is not None
        memory.search_service.resize_cache(0)
        assert [(hit.fact.id, hit.score) for hit in await ada.recall("tea")] == before

    with_memory(fresh_url(), body, idle_ms=_HOUR_MS)
