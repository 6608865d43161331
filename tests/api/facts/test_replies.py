"""Tests that the search for replies is exact, and does not depend on a conversation's length."""

from __future__ import annotations

import random

import pytest

from crdtmem.api.facts.replies import replies_to
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, USER_TURN
from crdtmem.replica.facts.views import FactViews
from crdtmem.testing import Regions


async def converse(regions, pairs, pauses):
    facts = regions["eu"].space("talk").facts.of(user="alice", session="main")
    names = []
    for number in range(2 * pairs):
        source = ASSISTANT_TURN if number % 2 else USER_TURN
        names.append((await facts.add(f"Message {number}.", source=source)).id)
        await regions.advance(pauses())
    return facts, names


@pytest.mark.slow
def test_replies_are_found_across_any_pause_and_after_updates():
    async def scene(regions):
        draw = random.Random(1)
        facts, names = await converse(regions, 50, lambda: draw.choice([1, 1, 1, 900, 10**9]))
        for name in draw.sample(names, 30):
            await facts.update(name, confidence=0.5)
        asked = [await facts.get(name) for name in names[::2]]
        for turn, reply in zip(asked, names[1::2], strict=True):
            assert [one.id for one in await replies_to(facts, [turn])] == [reply]
        assert [one.id for one in await replies_to(facts, asked[::3])] == names[1::6]

    with Regions("eu", model="hashed") as regions:
        regions.run(scene(regions))


@pytest.mark.slow
def test_node_views_no_more_turns_in_a_longer_conversation(monkeypatch):
    viewed, of, counts = [], FactViews.of, []
    monkeypatch.setattr(FactViews, "of", lambda views, key: viewed.append(key) or of(views, key))

    async def scene(regions, pairs):
        facts, names = await converse(regions, pairs, lambda: 30)
        turn = await facts.get(names[4])
        viewed.clear()
        assert [one.id for one in await replies_to(facts, [turn])] == [names[5]]
        counts.append(len(viewed))

    for pairs in (40, 400):
        with Regions("eu", model="hashed") as regions:
            regions.run(scene(regions, pairs))
    assert counts[1] <= counts[0]
