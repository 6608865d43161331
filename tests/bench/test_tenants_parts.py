"""The store of the suite ``tenants`` holds what ``facts.add`` would have written."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem import Policy, SyncMemory
from crdtmem.crdt.datatypes.fact import FactType
from crdtmem.crdt.table import State
from tests.bench import tenants_walks
from tests.bench.tenants import Measured, compared
from tests.bench.tenants_data import SPACE, all_texts, fill, question, text_numbers, user_name
from tests.support.memories import with_memory


def claims_of(state: State) -> set[str]:
    """Return the facts with their spaces, ids and metadata, without dots and times."""
    return {
        repr((table.space, key, field, {**value, "created_at_us": 0}, stamp.metadata))
        for table, key, field, (_, value, stamp) in state.entries()
        if table.datatype == FactType.code
    }


@pytest.mark.slow
def test_filled_store_has_the_entries_that_adding_its_facts_writes(tmp_path: Path) -> None:
    fill(f"sqlite:///{tmp_path}/filled.db", 2)
    with SyncMemory.open(f"sqlite:///{tmp_path}/added.db") as memory:
        memory.space(*SPACE).set_policy(Policy(facts_per_user=True))
        for user in range(2):
            for number in text_numbers(user):
                memory.space(*SPACE).facts.of(user=user_name(user)).add(all_texts()[number])
    held = []

    async def note_claims(memory) -> None:
        held.append(claims_of(memory.engine.state))

    for name in ("filled", "added"):
        with_memory(f"sqlite:///{tmp_path}/{name}.db", note_claims)
    assert len(held[0]) == 200
    assert held[0] == held[1]


def test_question_names_a_fact_of_its_user() -> None:
    assert question(7, 3)[1] == all_texts()[text_numbers(7)[3]]


def test_cost_is_judged_by_its_limit_and_beside_pgvector() -> None:
    ours = Measured({"memory": 2_000, "start": 3, "first recall": 9, "later recall": 4, "disk": 5})
    rows = compared(ours, Measured({"disk": 10, "later recall": 2}))
    missed = [(row.name, row.peer) for row in rows if not row.passes]
    assert missed == [("memory", "limit"), ("later recall", "pgvector")]


def test_walks_are_judged_by_their_median_and_refused_if_their_answers_differ() -> None:
    def rounds(answer: int, *times_ms: int) -> tenants_walks.Rounds:
        return [{"answer": answer, "cpu_ms": ms, "grown_bytes": ms << 20} for ms in times_ms]

    rows = tenants_walks.compared({"export": (rounds(7, 1, 2, 90), rounds(7, 3, 3, 3))}, "release")
    assert [(row.value, row.passes) for row in rows] == [(2, True), (90, False)]
    with pytest.raises(RuntimeError, match="export: the answers"):
        tenants_walks.compared({"export": (rounds(7, 1), rounds(8, 1))}, "release")
