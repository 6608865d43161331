"""A memory with packed tables: caches hold no table back, and new engines keep the tables."""

from __future__ import annotations

import gc
from pathlib import Path

import pytest

from crdtmem.crdt.pack_tables import may_be_packed
from crdtmem.memory.memory import Memory
from crdtmem.replica.effects import Rederive, Retire
from tests.runtime.packed_memories import checkpoint, play
from tests.support.waiting import eventually


def unpacked(memory: Memory) -> list[tuple[tuple[str, ...], int]]:
    """Pack all that can be packed; return the places of the tables that something holds."""
    gc.collect()
    while memory.engine.replica.pack():
        continue
    tables = [table for table in memory.engine.state.packing.unpacked() if table.size]
    return [(one.space, one.datatype) for one in tables if may_be_packed(one.space, one.datatype)]


@pytest.mark.slow
def test_no_cache_keeps_table_unpacked_after_its_use() -> None:
    async def scenario() -> None:
        async with Memory.open("memory:", unpacked_bytes=0) as memory:
            space = memory.space("app", "ada")
            facts, read = space.facts.of(user="ada"), memory.reader("app", "ada")
            await facts.add("Ada lives in Rome")
            await memory.session(about="ada").space("app", "ada").put("trip", {"kind": "hike"})
            await space.set("tags").add("a")
            await space.map("profile").set("name", "Ada")
            await space.log("chat").append("hello")
            assert read("trip") == {"kind": "hike"}
            assert len(await facts.recall("Where does Ada live?")) == 1
            assert await facts.count() == 1
            assert len(await memory.select("app", where={"kind": "hike"})) == 1
            assert await space.keys() == ["trip"]
            assert await space.log("chat").get() == ["hello"]
            assert await space.register("trip").history()
            await memory.mentions("ada")
            await eventually(lambda: not unpacked(memory), "packing of all tables")

    play(scenario())


@pytest.mark.parametrize("checkpointed", [False, True])
def test_new_engine_takes_over_packed_tables(tmp_path: Path, checkpointed: bool) -> None:
    async def scenario() -> None:
        async with Memory.open(tmp_path / "a.db", unpacked_bytes=0) as memory:
            for user in ("ada", "bob"):
                await memory.space(user).put("city", f"of {user}")
            if checkpointed:
                await checkpoint(memory)
            old, read = memory.engine, memory.reader("ada")
            old.replica.halt("a test")
            memory.runtime.apply([Retire("a test", {})])
            await eventually(lambda: memory.engine is not old, "new engine")
            await memory.space("ada").put("city", "Rome")
            packing = memory.engine.state.packing
            assert (read("city"), await memory.space("bob").get("city")) == ("Rome", "of bob")
            assert (packing.allowance_bytes, packing.shelf) == (0, memory.runtime.shelf)
            await eventually(lambda: packing.packed_tables == 2, "packing after reads")
            assert packing.unpacked_bytes == 0

    play(scenario())


@pytest.mark.slow
def test_repair_restores_entry_that_packed_table_has_lost() -> None:
    async def scenario() -> None:
        async with Memory.open("memory:", unpacked_bytes=0) as memory:
            await memory.space("notes").put_many({"a": 1, "b": 2})
            state, read = memory.engine.state, memory.reader("notes")
            del state.table(("notes",), 1).slots["b"]
            state.rebuild_derived()
            assert not unpacked(memory)
            memory.runtime.apply([Rederive(("lead", None))])
            await eventually(lambda: read("b") == 2, "the lost entry")
            assert not unpacked(memory)
            assert state.packing.packed_tables == 1

    play(scenario())
