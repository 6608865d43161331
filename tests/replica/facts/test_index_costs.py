"""A user's earlier turns cost the index no copy in memory, and no time in a list of conflicts."""

from __future__ import annotations

from weakref import ref

import pytest

from crdtmem import Memory, Policy
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.turns import LEARNED
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.replica.facts.views import FactViews
from crdtmem.runtime.process_tuning import without_collections
from tests.support.memories import fresh_url, with_memory


def test_changed_labels_keep_no_claim_in_memory() -> None:
    async def body(memory: Memory) -> None:
        facts, updates = memory.space("s").facts.of(user="u"), memory.engine.replica.facts._updates
        turn = await facts.add("I keep bees.")
        await facts.update(turn.id, metadata={LEARNED: {"facts": []}})
        await facts.update(turn.id, metadata={"checked": True})
        assert not updates._latest
        await facts.update(turn.id, text="I keep hens.", metadata={LEARNED: {}})
        assert len(updates._latest) == 1

    with_memory(fresh_url(), body)


def test_conflicts_of_a_user_read_no_other_facts(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(memory: Memory) -> None:
        await memory.space("s").set_policy(Policy(facts_per_user=True))
        facts = memory.space("s").facts.of(user="u")
        rome, oslo, bees = [await facts.add(text) for text in ("In Rome", "In Oslo", "Has bees")]
        await facts.relate(oslo.id, "conflicts", rome.id)
        read, view = set[str](), FactViews.of
        monkeypatch.setattr(FactViews, "of", lambda views, key: read.add(key) or view(views, key))
        assert len((await facts.conflicts_page()).facts) == 1
        assert bees.id not in read

    with_memory(fresh_url(), body)


def test_rows_of_a_packed_table_are_freed_without_a_collection() -> None:
    async def body(memory: Memory) -> None:
        facts = memory.space("s").facts.of(user="u")
        for number in range(60):
            await facts.add(f"Hive {number}")
        await facts.get_all(limit=1)
        rows = ref(memory.engine.replica.facts._held["s",])
        assert rows()._orders
        with without_collections():
            assert pack_table(memory.engine.state.table(("s",), FACT))
            assert rows() is None

    with_memory(fresh_url(), body)
