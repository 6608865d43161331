"""Tests the marks of facts: trust, repetitions, regions, and the operations that copy facts."""

from __future__ import annotations

import pytest

from crdtmem import ConditionFailed, InvalidValue, SyncMemory
from crdtmem.api.facts.kinds import KINDS, of_kind
from crdtmem.api.transfer.copy_memory import copy_memory
from tests.support.regions import in_regions


def facts_of(memory, **writer):
    return memory.session(**writer).space("team").facts.of(user="alice")


@pytest.fixture
def store():
    with SyncMemory.open("memory:") as memory:
        yield memory


def test_filter_finds_each_kind_and_ignores_metadata_named_kind(store):
    facts = facts_of(store)
    ids = [facts.add(f"A {kind}", kind=kind, metadata={"kind": "always"}).id for kind in KINDS]
    for kind, name in zip(KINDS, ids, strict=True):
        assert [(one.id, one.kind) for one in facts.get_all(where=of_kind(kind))] == [(name, kind)]
    with pytest.raises(InvalidValue, match="no kind"):
        facts.add("A trip", kind="trip")


@pytest.mark.parametrize(("held", "wanted"), [("", "always"), ("always", "")])
def test_lower_trust_neither_marks_nor_unmarks(store, held, wanted):
    name, low = facts_of(store, trust=1).add("No nuts", kind=held).id, facts_of(store, author="x")
    for said in ({"kind": wanted}, {"metadata": {"_kind": wanted or None}}):
        with pytest.raises(ConditionFailed, match="higher trust"):
            low.update(name, **said)
        low.add("No nuts", **said)
        assert low.get(name).kind == held


def test_unmarking_reaches_a_chain_of_repetitions(store):
    facts = facts_of(store)
    ids = [facts.add(text, kind="always").id for text in ("No nuts", "Nut-free", "Avoids nuts")]
    facts.relate(ids[1], "same", ids[0])
    facts.relate(ids[2], "same", ids[1])
    facts.update(ids[0], kind="")
    assert facts.count(where=of_kind("always")) == 0


def test_replacement_and_settlement_pass_a_mark_on(store):
    facts = facts_of(store)
    old, new = facts.add("Takes 5 mg", kind="always"), facts.add("Takes 10 mg")
    facts.relate(new.id, "replaces", old.id)
    assert facts.get(new.id).kind == "always"
    facts.relate(facts.add("Takes 20 mg").id, "conflicts", new.id)
    assert facts.get(facts.resolve(new.id, text="Takes 15 mg").id).kind == "always"


def test_concurrent_marks_converge_on_the_most_trusted():
    async def body(regions):
        name = (await facts_of(regions[0]).add("No nuts", kind="wish")).id
        await regions.exchange()
        await facts_of(regions[0], trust=1).update(name, kind="always")
        await facts_of(regions[1]).update(name, kind="")
        await regions.exchange()
        assert [(await facts_of(one).get(name)).kind for one in regions.memories] == ["always"] * 3

    in_regions(body)


@pytest.fixture
def corrected(store):
    """Return the id of a fact whose claim has more trust than its mark."""
    name = facts_of(store, author="model").add("No nuts", kind="always").id
    facts_of(store, author="nurse", trust=2).update(name, text="No peanuts")
    return name


def test_import_keeps_a_mark_of_lower_trust_than_its_claim():
    async def body(regions):
        source, target = regions.memories
        name = (await facts_of(source).add("No nuts", kind="always")).id
        await facts_of(source, trust=2).update(name, text="No peanuts")
        await copy_memory(source, target, "export")
        assert (await facts_of(target).get(name)).kind == "always"

    in_regions(body, "eu", "us")


def test_move_keeps_a_mark(store, corrected):
    store.move_facts("team")
    assert [one.id for one in facts_of(store).get_all(where=of_kind("always"))] == [corrected]


@pytest.mark.parametrize(("trust", "kind"), [(0, "always"), (2, "")])
def test_undo_removes_a_mark_only_with_the_trust_of_the_fact(store, corrected, trust, kind):
    other = facts_of(store, author="model").add("No milk", kind="always")
    store.session(author="admin", trust=trust).undo(author="model", since=0)
    assert (facts_of(store).get(corrected).kind, facts_of(store).get(other.id)) == (kind, None)


def test_undo_restores_a_mark(store, corrected):
    facts_of(store, author="clerk", trust=2).update(corrected, kind="")
    store.session(author="admin", trust=2).undo(author="clerk", since=0)
    assert facts_of(store).get(corrected).kind == "always"
