"""Tests that prompts from the columns follow the state alone, and cost what they return."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial
from random import Random
from unittest.mock import patch

import pytest

from crdtmem import Memory, Policy
from crdtmem.api.facts.prompts.requests import CandidateRequests
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, USER_TURN
from crdtmem.recall import likeness, prompt_ranking, space_index
from crdtmem.recall.vector_index import VectorIndex
from crdtmem.replica.facts.views import FactViews
from tests.recall.embedding_models import Model, count_all_as_large
from tests.support.inside import run
from tests.support.waiting import set_clock_ahead

QUESTION = "Which hotel has the garden number 7?"
MESSAGES = [QUESTION, "Recommend a quiet hotel.", "Where were we?", "Where do I live now?"]
WORDS = ["red", "garden", "hotel", "train", "quiet", "lake", "moved", "prefers", "allergic", "I"]
DAY_MS = 86_400_000


@pytest.fixture(autouse=True)
def no_requests(monkeypatch):
    """Fail any prompt that does not come from the columns."""
    monkeypatch.delattr(CandidateRequests, "candidates")


def calls_of(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def alice(memory, trust=0, **scopes):
    return memory.session(author="agent", trust=trust).space("t").facts.of(user="alice", **scopes)


async def talk(memory, turns):
    async with memory.session(author="agent").transaction() as together:
        facts = together.space("t").facts.of(user="alice", session="old")
        said = {n: await facts.add(f"Hotel {n} has a garden.", source=USER_TURN) for n in turns}
    async with memory.session(author="agent").transaction() as together:
        facts = together.space("t").facts.of(user="alice", session="old")
        for n, turn in said.items():
            await facts.add(f"Enjoy garden {n}.", source=ASSISTANT_TURN)
            kind = "wish" if n % 3 else None
            await facts.add(f"Alice likes garden {n}.", evidence=[f"fact:{turn.id}"], kind=kind)
    return alice(memory)


async def change(memory, ids, draw):
    """Make one of the writes that columns have to follow."""
    facts, text, lot = alice(memory, 1), " ".join(draw.choices(WORDS, k=4)), draw.randrange(10)
    if lot > 4 or len(ids) < 2:
        own = alice(memory, draw.choice([0, 0, 0, 1]), session=draw.choice("abc"))
        source, ttl_ms = draw.choice([None, USER_TURN, ASSISTANT_TURN]), draw.choice([None, DAY_MS])
        ids.append((await own.add(text, key=repr(draw.random()), source=source, ttl_ms=ttl_ms)).id)
    elif lot == 0:
        deleted = await facts.delete(ids.pop(draw.randrange(len(ids))))
        ids[:] = [one for one in ids if one not in deleted.linked]
    elif lot == 1:
        await facts.update(draw.choice(ids), text=text)
    elif lot == 2:
        await facts.update(draw.choice(ids), kind=draw.choice(["always", "wish", ""]))
    else:
        first, second = draw.sample(ids, 2)
        await facts.relate(first, draw.choice(["replaces", "same", "conflicts"]), second)


async def prompts_of(memory):
    made = [
        await alice(memory).prompt(one, conversation="c", budget_tokens=200) for one in MESSAGES
    ]
    return [replace(one, context=None, facts=[], quoted=[]) for one in made]


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", ["default", *[pytest.param(one, marks=pytest.mark.slow) for one in ("large", "seeds")]]
)
@pytest.mark.parametrize("per_user", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_followed_loaded_and_rebuilt_columns_give_equal_prompts(
    tmp_path, monkeypatch, case, per_user
):
    url, ids, draw = f"sqlite:///{tmp_path}/m.db", [], Random(f"{case} {per_user}")
    monkeypatch.setattr("crdtmem.recall.index_keeper._FEWEST_SAVED_TEXTS", 1)
    if case == "large":
        count_all_as_large(monkeypatch)
    if case == "seeds":
        monkeypatch.setattr(prompt_ranking, "_ALL_SCORED", 0)
        monkeypatch.setattr(likeness, "_ALL_COMPARED", 0)

    async def main():
        async with Memory.open(url, tune_gc=False) as memory:
            await memory.space("t").set_policy(Policy(facts_per_user=per_user, half_life_days=30))
            for step in range(60):
                await change(memory, ids, draw)
                if step % 6 == 0:
                    await alice(memory).prompt(QUESTION)
            # The clock stands still, because scores fade with time.
            later_ns = time.time_ns() + DAY_MS // 2 * 1_000_000
            monkeypatch.setattr(time, "time_ns", lambda: later_ns)
            followed = await prompts_of(memory)
        async with Memory.open(url, tune_gc=False) as memory:
            with calls_of(space_index, "marks_of_document") as analysed:
                assert await prompts_of(memory) == followed
            assert not analysed.called
            await memory.recall_indexer.rebuild(("t",))
            assert await prompts_of(memory) == followed
        assert all(one.text for one in followed)

    run(main)


def test_expired_facts_take_no_place_among_the_candidates(monkeypatch):
    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            async with memory.transaction() as together:
                own = together.space("t").facts.of(user="alice")
                for number in range(40):
                    await own.add(f"Hotel {number} has the garden number 7.", ttl_ms=DAY_MS)
            await alice(memory).add("The Astoria has a garden. " * 8)
            await alice(memory).prompt(QUESTION)
            set_clock_ahead(monkeypatch, 2 * DAY_MS)
            prompt = await alice(memory).prompt(QUESTION, budget_tokens=100)
            assert "Astoria" in prompt.text
            assert prompt.left_out == []

    run(main)


def test_new_mark_reaches_the_prompt_without_a_call_of_a_slow_model():
    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            (model := Model()).used_by(memory)
            facts = await talk(memory, range(12))
            rule = await facts.add("Spanish, please.")
            assert "Spanish" not in (await facts.prompt(QUESTION, budget_tokens=100)).text
            asked = model.texts.count("Spanish, please.")
            await facts.update(rule.id, kind="always", tags=["pinned"])
            assert "Spanish" in (await facts.prompt(QUESTION, budget_tokens=100)).text
            assert model.texts.count("Spanish, please.") == asked

    run(main)


def test_prompt_finds_words_and_says_so_while_the_model_is_away():
    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            (model := Model()).used_by(memory)
            facts = await talk(memory, range(12))
            model.is_away = True
            prompt = await facts.prompt(QUESTION, budget_tokens=100)
            assert "garden 7" in prompt.text
            assert "embedding model fails" in prompt.degraded

    run(main)


def test_trusted_answer_keeps_its_line_among_many_copies_of_the_question():
    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            await alice(memory, 5).add("Refunds over 500 euros need the approval of a manager.")
            async with memory.transaction() as together:
                own = together.space("t").facts.of(user="alice")
                for number in range(80):
                    await own.add(f"Do refunds need approval? No, {number}.")
            prompt = await alice(memory).prompt("Do refunds need approval?", budget_tokens=100)
            assert prompt.text.startswith("- Refunds over 500")

    run(main)


def test_old_fact_fades_behind_a_new_one(monkeypatch):
    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            await alice(memory).add("The locker is number 12.")
            set_clock_ahead(monkeypatch, 300 * DAY_MS)
            await alice(memory).add("The locker by the pool is number 40.")
            asked = partial(alice(memory).prompt, "Which number was the locker?", budget_tokens=20)
            assert "12" in (await asked()).text
            await memory.space("t").set_policy(Policy(half_life_days=10))
            assert "40" in (await asked()).text

    run(main)


def test_reranker_orders_the_hits_of_a_prompt():
    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            facts = await talk(memory, range(10))

            def by_three(_, texts):
                return [float(text == "Hotel 3 has a garden.") for text in texts]

            assert "Hotel 3" not in (await facts.prompt(QUESTION, budget_tokens=60)).text
            prompt = await facts.prompt(QUESTION, budget_tokens=60, rerank=by_three)
            assert "Hotel 3" in prompt.text

    run(main)


def test_message_stored_while_the_index_catches_up_does_not_degrade_its_prompt():
    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            facts, ready = await talk(memory, range(3)), memory.recall_indexer.ready

            async def store_when_ready(space, *, whole):
                index = await ready(space, whole=whole)
                await facts.of(session="new").add(QUESTION, source=USER_TURN)
                return index

            with patch.object(memory.recall_indexer, "ready", store_when_ready):
                prompt = await facts.prompt(QUESTION, conversation="new", budget_tokens=300)
            assert prompt.facts
            assert not prompt.degraded

    run(main)


@pytest.mark.slow
def test_prompt_has_three_matrix_products_and_reads_few_facts_beyond_its_lines():
    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            for turns in (range(50), range(50, 500)):
                facts = await talk(memory, turns)
                memory.search_service.fact_cache.clear()
                with (
                    calls_of(FactViews, "stored") as values,
                    calls_of(VectorIndex, "_taken") as products,
                ):
                    prompt = await facts.prompt(QUESTION, conversation="new", budget_tokens=300)
                assert products.call_count == 3  # For facts, statements, and all hits.
                assert values.call_count < 3 * len([*prompt.facts, *prompt.quoted])

    run(main)
