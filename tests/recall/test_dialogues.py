"""Tests that recall puts what holds now before what is outdated, and finds standing wishes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import pytest

from crdtmem.api.facts.search_query import RecallQuery
from crdtmem.crdt.policy import Policy
from crdtmem.memory.memory import Memory
from crdtmem.recall.cues import CHANGE, OWN, WISH, marks_of, wanted
from crdtmem.recall.embedders import make_embedder
from crdtmem.recall.scoring import DAY_US, DEFAULT_WEIGHTS
from crdtmem.recall.search import SearchService
from tests.recall.dialogues import TUNED, measured, talks
from tests.support.memories import fresh_url, with_memory

PLAIN = replace(DEFAULT_WEIGHTS, manner=0, update=0)


@pytest.mark.deep
def test_rules_find_more_in_dialogues_of_every_language_and_lose_no_plain_fact() -> None:
    embedder = make_embedder("static")
    every = list(talks())
    assert sum(len(each.questions) for each in every) == 450

    def found(some: list, weights: object) -> Mapping[str, float]:
        kinds = measured(some, embedder, weights)
        return {kind: sum(shares) / len(shares) for kind, shares in kinds.items()}

    for some, first, gain in (
        ([each for each in every if each.name in TUNED], 0.43, 0.05),
        ([each for each in every if each.name not in TUNED and each.language == "en"], 0.44, 0.05),
        # One of these 25 questions is 0.04, and words alone answer nine.
        ([each for each in every if each.language != "en"], 0.4, 0.03),
    ):
        now, before = found(some, DEFAULT_WEIGHTS), found(some, PLAIN)
        assert now["newer first"] >= max(first, before["newer first"] + gain)
        for kind in ("current", "contradiction", "wish", "fact", "past"):
            assert now[kind] >= before[kind], kind


@pytest.mark.slow
def test_held_out_users_get_the_newer_fact_their_wishes_and_plain_facts() -> None:
    some = [each for each in talks() if each.name not in TUNED and each.language == "en"]
    found = measured(some, make_embedder("static"))
    for kind, least in {
        "newer first": 0.45,
        "wish": 0.45,
        "fact": 0.9,
        "contradiction": 0.7,
    }.items():
        assert sum(found[kind]) / len(found[kind]) >= least, kind


@pytest.mark.parametrize(
    ("text", "marks"),
    [
        ("I moved to Bergen.", OWN | CHANGE),
        ("Please always use metric units.", WISH),
        ("No seafood for me, please.", OWN | WISH),
        ("Alice likes tea.", 0),
        ("Ich bin nach Bergen umgezogen.", OWN | CHANGE),
        ("Bitte nie Fisch vorschlagen, ich bin allergisch.", OWN | WISH),
        ("J\u2019ai d\u00e9m\u00e9nag\u00e9 \u00e0 Lyon.", OWN | CHANGE),
        ("No me gusta el pescado.", OWN | WISH),
        ("\u6211\u642c\u5230\u4e86\u676d\u5dde\u3002", OWN | CHANGE),
        ("", 0),
    ],
)
def test_marks_of_texts_in_several_languages(text: str, marks: int) -> None:
    assert marks_of(text) == marks


@pytest.mark.parametrize(
    ("question", "seeks"),
    [
        ("Where do I live?", (False, True)),
        ("Where did I live before?", (False, False)),
        ("How should the shelf be built?", (True, False)),
        ("Summary of the trip", (False, False)),
        ("Wo wohne ich?", (False, True)),
    ],
)
def test_questions_show_what_they_seek(question: str, seeks: tuple[bool, ...]) -> None:
    assert wanted(question)[:2] == seeks


def test_present_state_comes_first_whatever_the_order_of_writing() -> None:
    async def body(memory: Memory) -> None:
        facts = memory.session(author="ada").space("team").facts.of(user="alice")
        await facts.add("I moved to Bergen.", valid_at="2025-03-01T00:00:00Z")
        await facts.add("I live in Oslo.", valid_at="2019-03-01T00:00:00Z")
        await facts.add("I have two children.", valid_at="2020-03-01T00:00:00Z")
        hits = (await facts.recall("Where do I live?")).hits
        assert [str(hit.fact) for hit in hits[:2]] == ["I moved to Bergen.", "I live in Oslo."]
        assert hits[0].parts["update"] > 0
        before = (await facts.recall("Where did I live before Bergen?")).hits
        assert all("update" not in hit.parts for hit in before)

    with_memory(fresh_url(), body)


def test_hit_names_fact_that_it_seems_to_replace_and_prompt_has_both() -> None:
    async def body(memory: Memory) -> None:
        facts = memory.session(author="ada").space("team").facts.of(user="alice")
        for text in ("My budget is 3,000 euros.", "I like tea.", "My budget is now 4,200 euros."):
            await facts.add(text)
        for text in ("I like hills.", "My cat is called Miu.", "I play the cello."):
            await facts.add(text)
        first, second = (await facts.recall("What is my budget?")).hits[:2]
        assert (str(first.fact), first.instead_of) == (
            "My budget is now 4,200 euros.",
            second.fact.id,
        )
        made = await facts.assemble("What is my budget?", budget_tokens=500)
        assert made.facts[:2] == [first.fact, second.fact]
        assert "I like tea." in made.text
        assert "I like hills." in made.text

    with_memory(fresh_url(), body)


@pytest.mark.parametrize(
    ("question", "told"),
    [
        ("Where are the parcels?", ["Parcel 17 moved to Oslo.", "Parcel 18 moved to Oslo."]),
        ("What do apples cost?", ["Apples now cost 3 euros.", "Pears now cost 4 euros."]),
        ("Where is Alice?", ["Alice's boat moved to Oslo.", "Alice moved to Oslo."]),
    ],
)
def test_prompt_keeps_similar_facts_about_different_things(question: str, told: list[str]) -> None:
    async def body(memory: Memory) -> None:
        facts = memory.session(author="ada").space("team").facts.of(user="alice")
        for text in (*told, "Ship 4 was built in Kiel.", "Bob has a dog.", "The depot is open."):
            await facts.add(text)
        assert not any(hit.instead_of for hit in (await facts.recall(question)).hits)
        text = (await facts.assemble(question, budget_tokens=500)).text
        assert all(f"- {one} (" in text for one in told)

    with_memory(fresh_url(), body)


def test_fact_of_one_user_does_not_replace_that_of_another() -> None:
    async def body(memory: Memory) -> None:
        facts = memory.session(author="ada").space("team").facts
        await facts.of(user="alice").add("My budget is 3,000 euros.")
        await facts.of(user="bob").add("My budget is now 4,200 euros.")
        for text in ("I like tea.", "My cat is called Miu.", "I play the cello.", "I like hills."):
            await facts.of(user="alice").add(text)
        hits = (await facts.recall("Which budgets are there?", everybody=True)).hits
        assert not any(hit.instead_of or "update" in hit.parts for hit in hits[:2])

    with_memory(fresh_url(), body)


def test_old_facts_fade_by_policy_unless_they_are_pinned() -> None:
    async def body(memory: Memory) -> None:
        now_us = [1_000 * DAY_US]
        service = SearchService(memory.runtime, memory.recall_indexer, clock=lambda: now_us[0])
        space = memory.space("team")
        facts = space.facts.of(user="alice")
        ids = [(await facts.add(text)).id for text in ("The cello is old.", "The cello is here.")]
        first = memory.now_us()

        async def scores() -> list[float]:
            query = RecallQuery("cello", {"user": "alice"}, weights={"update": 0})
            found = await service.search(("team",), query)
            by_id = {hit.id: hit.score for hit in found.hits}
            return [by_id[each] for each in ids]

        now_us[0] = first
        fresh = await scores()
        await space.set_policy(Policy(half_life_days=30))
        assert await scores() == fresh
        await facts.update(ids[0], tags=["pinned"])
        now_us[0] = first + 30 * DAY_US
        pinned, faded = await scores()
        assert pinned == fresh[0]
        assert faded == pytest.approx(fresh[1] * 3 / 4, rel=0.05)
        now_us[0] = first + 100_000 * DAY_US
        assert (await scores())[1] >= fresh[1] // 2
        await facts.update(ids[0], tags=[])
        assert (await scores())[0] < fresh[0]

    with_memory(fresh_url(), body)
