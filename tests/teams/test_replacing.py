"""A finding replaces only what its agent has seen of its own, and a full topic takes news."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest

from crdtmem import Limits, Memory, SiblingLimit
from crdtmem.teams.findings import Findings


def test_agent_replaces_only_its_own_finding_and_is_undone_by_name(any_scouts):
    for agent, text in [("critic", "unsafe"), ("builder", "soon"), ("builder", "ready")]:
        any_scouts.share(agent, text)
    assert any_scouts.stored() == ["ready", "unsafe"]
    planner = any_scouts.agent("planner", run="plan")
    planner.after("Wait.", planner.before("The port?"))
    assert [one.key for one in any_scouts.memory().undo_agent("builder").answers] == ["plan"]
    assert any_scouts.stored() == ["unsafe"]


def test_agent_of_another_author_replaces_nothing_under_the_same_name(scouts):
    scouts.share("critic", "unsafe")
    scouts.agent("critic", author="other").before("The port?")
    scouts.share("critic", "ready", author="other")
    assert scouts.stored() == ["ready", "unsafe"]
    assert "ready (critic in eu via other" in scouts.told().text
    scouts.memory().undo_agent("other")
    assert scouts.stored() == ["unsafe"]


def test_run_replaces_only_the_sides_that_it_was_shown_in_any_region(any_scouts):
    for run in "abcdef":
        any_scouts.share("scout", run, run=run)
    assert any_scouts.stored() == [*"abcdef"]
    later = any_scouts.agent("scout", "us", "later")
    later.before("The port?")
    later.share("z", topic="port")
    assert any_scouts.stored() == [*"abz"]


def test_finding_without_topic_survives_the_undo_of_an_agent_that_repeats_it(any_scouts):
    for agent in ("ada", "bo"):
        any_scouts.share(agent, "The port is shut", topic="")
    any_scouts.memory().undo_agent("ada")
    assert any_scouts.told().text.startswith("- The port is shut (bo in eu")


@pytest.mark.slow
def test_confirmation_is_news(scouts):
    for agent, text in [("ada", "open"), ("bo", "shut"), ("ada", "open")]:
        scouts.share(agent, text)
        scouts.regions.advance(days=1)
    assert scouts.told().text.startswith("- port: open (")
    assert "; earlier: shut" in scouts.told().text


@pytest.mark.sampled
def test_undone_settlement_restores_the_dissent_but_no_corrected_finding(any_scouts):
    for agent, text in [("ada", "shut"), ("bo", "open"), ("cy", "icy")]:
        any_scouts.share(agent, text)
    assert any_scouts.agent("planner").settle("open", topic="port")
    any_scouts.share("cy", "open")
    any_scouts.memory().undo_agent("planner")
    assert any_scouts.stored() == ["open", "open", "shut"]
    any_scouts.share("ada", "open")
    assert any_scouts.stored() == ["open"] * 3


def in_small_topic(scene):
    """Play a scene with a topic of eight findings; return its sides' sizes and ``is_partial``."""

    async def play():
        async with Memory.open("memory:", limits=Limits(siblings=8)) as memory:

            async def share(agent, text, trust=0, run="", ttl_ms=None):
                writer = Findings(
                    memory.session(author="app", trust=trust), "scouts", str(agent), run
                )
                await writer.share(text, topic="port", ttl_ms=ttl_ms)

            await scene(memory, share)
            topic = await Findings(memory, "scouts").topic("port")
            return {str(side[0]): len(side) for side in topic.findings}, topic.is_partial

    with (
        patch("crdtmem.teams.findings.FINDINGS_PER_SIBLING", 1),
        patch("crdtmem.replica.staging.apply_operation.FINDINGS_PER_SIBLING", 1),
    ):
        return asyncio.run(play())


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("said", "kept"),
    [
        ("abcdefghijk", dict.fromkeys("defghijk", 1)),
        ("n" + "y" * 20, {"y": 7, "n": 1}),
        ("yyyyabcdefghij", {"y": 4, **dict.fromkeys("ghij", 1)}),
    ],
)
def test_full_topic_takes_news_and_keeps_a_dissent_or_a_majority(said, kept):
    async def scene(_, share):
        for agent, text in enumerate(said):
            await share(agent, text)

    assert in_small_topic(scene) == (kept, True)


def test_runs_of_one_agent_displace_each_other_before_colleagues():
    async def scene(_, share):
        for number in range(20):
            await share(min(number, 4), "open" if number < 4 else "shut", run=str(number))

    assert [*in_small_topic(scene)[0].items()] == [("open", 4), ("shut", 4)]


def test_expiring_confirmations_leave_a_lasting_finding():
    async def scene(memory, share):
        for agent in range(20):
            await share(agent, "open", ttl_ms=None if agent < 3 else 3_600_000)
        fact = await Findings(memory, "scouts").facts.get(key="port")
        assert None in [one.expires_at_us for one in fact.claims]

    assert in_small_topic(scene) == ({"open": 8}, True)


def test_full_topic_of_higher_trust_refuses_a_finding_by_its_name():
    async def scene(_, share):
        for agent in range(8):
            await share(agent, "shut", trust=1)
        with pytest.raises(SiblingLimit, match="'port' is full"):
            await share("guest", "open")

    assert in_small_topic(scene) == ({"shut": 8}, False)


@pytest.mark.slow
def test_full_topic_takes_concurrent_findings():
    async def scene(memory, share):
        await asyncio.gather(*[share(agent, "open") for agent in range(40)])
        facts = Findings(memory, "scouts").facts
        history = await facts.history((await facts.get(key="port")).id, limit=1_000)
        assert sum(not one.removed for one in history.versions) == 40

    assert 6 <= in_small_topic(scene)[0]["open"] <= 8


def test_undo_restores_displaced_and_settled_findings_beyond_the_limit():
    async def scene(memory, share):
        for text in "abcdefghi":
            await share(text, text)
        await Findings(memory, "scouts", "planner").settle("port", "z")
        await share("j", "j")
        for agent in ("j", "planner", "i"):
            await memory.undo(author=agent, since=0, space=("teams", "scouts"))

    assert sorted(in_small_topic(scene)[0]) == [*"abcdefgh"]
