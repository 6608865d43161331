"""An add without a key never removes another statement, and a repeated one adds nothing."""

from __future__ import annotations

import csv
from random import Random

import pytest

from crdtmem import Policy
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.replica.transaction import Operation, Options
from tests.api.facts.kernel_memory import KernelMemory, finish
from tests.support.depth import deep
from tests.support.fact_samples import alice, in_both_layouts
from tests.support.kernel_node import SPACE
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import in_regions

NUTS, BOTH = "Alice cannot eat nuts.", "Alice cannot eat nuts or shellfish."
DAY, LATER = "2025-03-01T00:00:00Z", "2025-04-01T00:00:00Z"
TRIPLE = {"subject": "alice", "predicate": "avoids", "object": "nuts"}


async def held(facts):
    """Return the texts of each fact's claims."""
    listed = await facts.get_all()
    return sorted(sorted({str(one) for one in fact.claims or (fact,)}) for fact in listed)


def kernel_facts():
    memory = KernelMemory(1, "eu")
    return memory, memory.facts("ada").of(user="alice")


@in_both_layouts
async def test_first_sentence_of_an_updated_fact_becomes_one_new_fact(memory):
    ada, bob = alice(memory), alice(memory, "bob")
    first = await ada.add(NUTS, tags=["diet"])
    await ada.update(first.id, text=BOTH)
    again = await bob.add(NUTS)
    assert (again.action, (await ada.get(again.id)).tags) == ("add", ())
    repeated = await ada.add([], extract=lambda _: [NUTS, NUTS])
    assert [(one.id, one.action) for one in repeated] == [(again.id, "noop")] * 2
    assert await held(ada) == [[BOTH], [NUTS]]
    assert (await ada.get(first.id)).tags == ("diet",)
    await ada.delete(first.id)
    assert (await bob.add(NUTS)).id == again.id
    assert await held(ada) == [[NUTS]]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("said", "change"),
    [
        (TRIPLE, {"object": "shellfish"}),
        (TRIPLE, {"predicate": "likes"}),
        ({**TRIPLE, "text": NUTS}, {"text": BOTH}),
        ({"text": NUTS, "object": 1}, {"object": 2}),
        ({"text": NUTS, "valid_at": DAY}, {"text": BOTH}),
        ({"text": NUTS, "valid_at": DAY}, {"valid_at": LATER}),
        ({"text": "Zoë can\u2019t eat nuts."}, {"text": BOTH}),
    ],
)
def test_add_leaves_each_updated_fact_unchanged_however_often_that_repeats(said, change):
    _, facts = kernel_facts()
    updated = {}
    for _ in range(10):
        added = finish(facts.add(**said))
        assert added.action == "add"
        assert finish(facts.add(**said)).id == added.id
        finish(facts.update(added.id, **change))
        updated[added.id] = finish(facts.get(added.id)).dot
    assert {fact.id: fact.dot for fact in finish(facts.get_all())} == updated
    assert len(updated) == 10


@pytest.mark.slow
def test_add_keeps_updated_facts_after_all_its_ids_are_taken():
    _, facts = kernel_facts()
    for number in range(66):
        finish(facts.update(finish(facts.add("Draft.")).id, text=f"Note {number}."))
    assert finish(held(facts)) == sorted([f"Note {number}."] for number in range(66))


def test_texts_with_one_subject_and_predicate_are_separate_facts():
    _, facts = kernel_facts()
    texts = [f"Note {number}." for number in range(70)]
    for text in texts * 2:
        finish(facts.add(text, subject="alice", predicate="noted"))
    assert finish(held(facts)) == sorted([text] for text in texts)


def test_triple_that_is_added_again_with_a_date_keeps_the_text_of_its_update():
    _, facts = kernel_facts()
    first = finish(facts.add(**TRIPLE))
    finish(facts.update(first.id, text=BOTH))
    assert finish(facts.add(**TRIPLE, invalid_at=DAY)).id == first.id
    assert finish(held(facts)) == [[BOTH]]


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(deep(100, usually=10)))
def test_each_statement_stays_until_it_is_updated_or_deleted(seed):
    random, (_, facts), expected = Random(seed), kernel_facts(), {}
    for number in range(40):
        text, chosen = random.choice("AB"), random.choice([*expected] or [None])
        if chosen is None or random.random() < 0.5:
            known = [name for name, said in expected.items() if said == text]
            added = finish(facts.add(text))
            assert [added.id] == known if known else added.id not in expected
            expected[added.id] = text
        elif random.random() < 0.5 and len(expected) < 4:
            expected[chosen] = f"Correction {number}"
            finish(facts.update(chosen, text=expected[chosen]))
        else:
            del expected[chosen]
            finish(facts.delete(chosen))
        assert {fact.id: fact.text for fact in finish(facts.get_all())} == expected


def test_new_and_repeated_statements_take_one_read_each(monkeypatch):
    memory, facts = kernel_facts()
    read, reads = memory.read, []
    monkeypatch.setattr(memory, "read", lambda *a, **k: reads.append(a) or read(*a, **k))
    for text in (NUTS, BOTH, NUTS):
        finish(facts.add(text))
    assert len(reads) == 3


def test_regions_that_repeat_the_first_sentence_concurrently_get_one_fact():
    async def body(regions):
        ada, bob = alice(regions[0]), alice(regions[1], "bob")
        await ada.update((await ada.add(NUTS)).id, text=BOTH)
        await regions.exchange()
        assert (again := await ada.add(NUTS)).id == (await bob.add(NUTS)).id
        await regions.exchange()
        assert await held(ada) == await held(bob) == [[BOTH], [NUTS]]
        assert (await bob.get(again.id)).authors == ("ada", "bob")

    in_regions(body, "eu", "us")


def test_update_stays_a_claim_beside_a_concurrent_add_and_all_later_ones():
    async def body(regions):
        ada, bob = alice(regions[0]), alice(regions[1], "bob")
        first = await ada.add(NUTS)
        await regions.exchange()
        await ada.update(first.id, text=BOTH)
        await bob.add(NUTS)
        await regions.exchange()
        assert [fact.id for fact in await bob.conflicts()] == [first.id]
        await ada.add(NUTS.upper())
        assert await held(ada) == [[NUTS.upper(), BOTH]]

    in_regions(body, "eu", "us")


def test_add_does_not_hide_an_update_that_is_shown_beside_its_sentence():
    async def body(regions):
        ada, bob = alice(regions[0]), alice(regions[1], "bob")
        first = await ada.add(NUTS)
        await regions.exchange()
        await bob.add(NUTS)
        await ada.update(first.id, text=BOTH)
        await regions.exchange()
        await bob.add(NUTS, evidence=["mail:2"])
        assert sorted(fact.text for fact in await bob.get_all()) == sorted([BOTH, NUTS])

    in_regions(body, "eu", "us")


@pytest.mark.parametrize("is_awaited", [True, False])
def test_transaction_that_updates_a_fact_and_adds_its_first_sentence_leaves_two_facts(is_awaited):
    async def body(memory):
        first = await alice(memory).add(NUTS)
        async with memory.session(author="ada").transaction() as transaction:
            facts = transaction.space("team").facts.of(user="alice")
            for call in (facts.update(first.id, text=BOTH), facts.add(NUTS), facts.add(NUTS)):
                if is_awaited:
                    await call
        assert await held(alice(memory)) == [[BOTH], [NUTS]]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("was_known", [True, False])
def test_transaction_keeps_an_update_that_was_committed_after_its_read(was_known):
    async def body(memory):
        ada = alice(memory)
        if was_known:
            await ada.add(NUTS)
        async with memory.session(author="bob").transaction() as transaction:
            await transaction.space("team").facts.of(user="alice").add(NUTS)
            await ada.update((await ada.add(NUTS)).id, text=BOTH)
        assert await held(ada) == [[BOTH, NUTS]]

    with_memory(fresh_url(), body)


@in_both_layouts
async def test_update_returns_a_fact_to_its_first_sentence_also_in_a_transaction(memory):
    first = await alice(memory).add(NUTS)
    await alice(memory).update(first.id, text=BOTH)
    async with memory.transaction() as transaction:
        await transaction.space("team").facts.of(user="alice").update(first.id, text=NUTS)
    assert await held(alice(memory)) == [[NUTS]]


def test_add_that_observes_an_updated_fact_stands_beside_the_update():
    memory, facts = kernel_facts()
    first = finish(facts.add(NUTS))
    finish(facts.update(first.id, text=BOTH))
    fact = finish(facts.get(first.id))
    claim = {"text": NUTS, "user": "alice", "created_at_us": fact.created_at_us}
    changes = {"claim": claim, "decision": {"action": "update", "policy": "same_fact@1"}}
    options = Options(fact.observed.dots, conditional=True)
    memory.node.commit(Operation(SPACE, FACT, first.id, "write", (changes,), options))
    assert finish(held(facts)) == [[BOTH, NUTS]]


@in_both_layouts
async def test_settlement_with_the_first_sentence_of_an_updated_fact_leaves_that_fact(memory):
    facts = alice(memory)
    await facts.update((await facts.add(NUTS)).id, text=BOTH)
    one, other = await facts.add("Alice eats all."), await facts.add("Alice eats nothing.")
    await facts.relate(one.id, "conflicts", other.id)
    await facts.resolve(other.id, text=NUTS)
    assert await held(facts) == [[BOTH], [NUTS], ["Alice eats all."], ["Alice eats nothing."]]


@pytest.mark.parametrize("per_user", [False, True])
def test_import_leaves_an_updated_fact_and_keeps_texts_of_one_predicate_apart(tmp_path, per_user):
    rows = [(NUTS, ""), ("Tea.", "likes"), ("Chess.", "likes")]
    with (tmp_path / "facts.csv").open("w", newline="") as file:
        csv.writer(file).writerows(
            [("user", "text", "predicate"), *[("alice", *row) for row in rows]]
        )

    async def body(memory):
        await memory.space("team").set_policy(Policy(facts_per_user=per_user))
        facts = alice(memory)
        await facts.update((await facts.add(NUTS)).id, text=BOTH)
        for _ in range(2):
            await import_events(memory, read_events(tmp_path / "facts.csv"), ("team",))
            assert await held(facts) == [[BOTH], [NUTS], ["Chess."], ["Tea."]]

    with_memory(fresh_url(), body)
