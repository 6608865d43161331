"""A team's rule gets every vote once, and only for disputes."""

from __future__ import annotations

import asyncio

import pytest


def share_slowly(scouts, said):
    for agent, text in said:
        scouts.share(str(agent), text)
        scouts.regions.advance(ms=5_000)


@pytest.mark.sampled
@pytest.mark.parametrize(("said", "winner"), [("yyyyynn", "y"), ("nnyyy", "y"), ("nnnyyyy", "y")])
def test_rule_sees_agreeing_and_overruled_votes(any_scouts, said, winner):
    any_scouts.options = {"rule": lambda fact: {"text": fact.text}}
    share_slowly(any_scouts, enumerate(said))
    assert set(any_scouts.stored()) == {winner}


@pytest.mark.sampled
def test_rule_counts_each_agent_once_while_three_regions_settle(any_scouts):
    calls = []

    def total(fact):
        calls.append(sorted(one.finder for one in fact.claims))
        return {"text": str(sum(int(one.text) for one in fact.claims))}

    any_scouts.options = {"rule": total}
    any_scouts.told()
    share_slowly(any_scouts, [("a", "1"), ("b", "10"), ("c", "100"), ("a", "2")])
    assert (set(any_scouts.stored()), calls[-1]) == ({"112"}, ["a", "b", "c"])
    calls.clear()
    any_scouts.regions.advance(days=1)
    assert not calls


def test_rule_gets_neither_news_nor_an_erased_vote(scouts):
    seen = []
    scouts.options = {"rule": lambda fact: seen.extend(map(str, fact.claims)) or {"text": "open"}}
    scouts.share("ada", "secret", about="eve")
    scouts.regions.advance(days=1)
    share_slowly(scouts, [("bo", "open"), ("cy", "Open")])
    assert not seen
    share_slowly(scouts, [("di", "shut")])
    assert "secret" in seen
    scouts.regions.sync("eu").erase("eve", reason="asked")
    seen.clear()
    share_slowly(scouts, [("ed", "icy")])
    assert set(seen) == {"icy", "open", "Open", "shut"}


@pytest.mark.parametrize("answer", ["secret", "secret or open"])
@pytest.mark.parametrize("is_erased", [False, True])
def test_overruled_vote_that_is_erased_during_the_rule_does_not_return(scouts, answer, is_erased):
    may_answer, waiting = asyncio.Event(), []

    async def rule(fact):
        if not {"secret", "icy"} <= {one.text for one in fact.claims}:
            return {"text": "open"}
        waiting.append(fact)
        await may_answer.wait()
        return {"text": answer}

    scouts.options = {"rule": rule}
    scouts.share("ada", "secret", about="eve")
    share_slowly(scouts, [("bo", "open"), ("cy", "icy")])
    assert waiting
    assert "secret" not in scouts.stored()
    if is_erased:
        scouts.regions.sync("eu").erase("eve", reason="asked")
    may_answer.set()
    scouts.regions.advance(ms=60_000)
    assert set(scouts.stored()) == {"open" if is_erased else answer}
