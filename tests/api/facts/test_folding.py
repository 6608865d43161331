"""Tests that a recall which folds turns scores once, and finds what two searches would find."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from crdtmem import connect
from crdtmem.api.facts.folding import turn_groups
from crdtmem.api.facts.trusted_answers import kept_hits
from crdtmem.crdt.facts.fact_ids import citation
from crdtmem.crdt.facts.turns import USER_TURN
from crdtmem.recall.index_keeper import IndexKeeper, KeptScores, Search
from crdtmem.recall.space_index import SpaceIndex
from tests.support.inside import run, settings_of, started
from tests.support.memories import fresh_url, with_memory

THINGS = ["garden", "bicycle", "piano", "kitchen", "camera", "boat", "office"]
TOWNS = ["Leeds", "Porto", "Graz", "Turku", "Ghent"]
QUESTION = "Where is my piano?"


def facts_at(memory):
    return memory.space("memories").facts.of(user="ann")


async def fill(memory, turns):
    """Store turns, each with a fact that cites it; some of these are trusted, or replaced."""
    ids = []
    for number in range(turns):
        facts = facts_at(memory.session(trust=int(number % 11 == 2))).of(session=f"{number // 9}")
        what = f"{THINGS[number % 7]} {number} is in {TOWNS[number % 5]}."
        turn = await facts.add(f"My {what}", source=USER_TURN)
        ids.append((await facts.add(f"Her {what}", evidence=[citation(turn.id)])).id)
        if number % 4 == 1 and number > 7:
            await facts_at(memory.session(trust=1)).relate(ids[-1], "replaces", ids[-8])


async def by_two_searches(facts, question, count, **options):
    """Return the fact, score, hint and turns of each hit, from searches that fold nothing."""
    for wanted in (count, 2 * count):
        found = await facts.recall(question, count=wanted, fold_turns=False, **options)
        groups = [*turn_groups([hit.fact for hit in found]).values()]
        if not len(groups) < len(found) == count:
            break
    heads = [found[group[0]].fact for group in groups]
    kept = kept_hits([one.trust for one in heads], [o.id in found.trusted for o in heads], count)
    return [
        (
            heads[at],
            found[min(own)].score,
            found[own[0]].instead_of,
            [found[n].fact for n in own[1:]],
        )
        for at, own in enumerate(groups)
        if at in kept
    ]


@pytest.mark.slow
def test_folded_hits_equal_those_of_two_searches(tmp_path):
    async def scene():
        async with (
            started(settings_of(tmp_path, "n")) as node,
            connect(f"unix://{tmp_path}/n/sock") as client,
        ):
            await fill(node.memory, 60)
            past = {"as_of": await node.memory.joined()}
            for facts, options in [
                (facts_at(node.memory), {}),
                (facts_at(client), {}),
                (facts_at(client), {"where": {"trust": 0}}),
                (facts_at(client), past),
            ]:
                for question in QUESTION, "What was in Graz before?":
                    for count in (10,) if options else (1, 3, 10, 30):
                        node.service.requests.clear()
                        hits = await facts.recall(question, count=count, **options)
                        # A client cannot tell whether the user's group had facts in the past.
                        places = 2 if options is past else 1
                        assert node.service.requests.get("recall", places) == places
                        found = [(h.fact, h.score, h.instead_of, [*h.turns]) for h in hits]
                        assert found == await by_two_searches(facts, question, count, **options)
                assert any(hit.turns for hit in hits)

    run(scene)


def test_recall_for_one_user_scores_once_and_caches_nothing():
    async def body(memory):
        await fill(memory, 14)
        facts = facts_at(memory)
        await facts.recall("Anything?")
        usage = memory.search_service.usage()
        with patch.object(
            SpaceIndex, "scored", autospec=True, side_effect=SpaceIndex.scored
        ) as spy:
            hits = await facts.recall(QUESTION, count=6)
        assert (len(hits), any(hit.turns for hit in hits), spy.call_count) == (6, True, 1)
        assert memory.search_service.usage() == usage

    with_memory(fresh_url(), body)


def test_scores_are_not_used_again_after_the_index_has_changed():
    async def body(memory):
        await fill(memory, 3)
        with patch.object(
            IndexKeeper, "search", autospec=True, side_effect=IndexKeeper.search
        ) as spy:
            await facts_at(memory).recall(QUESTION)
        keeper, search, *rest = spy.call_args.args
        search = Search(*search[:4], kept=KeptScores())
        best, *_ = keeper.search(search, *rest)
        keeper.apply([best.dot], [])
        assert keeper.search(search, *rest) == keeper.search(search._replace(kept=None), *rest)

    with_memory(fresh_url(), body)
