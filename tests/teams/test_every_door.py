"""Only its own agent removes a finding, and every read of a topic has the team's leader."""

from __future__ import annotations

import asyncio
import random

import pytest

from crdtmem import AgentMemory, ConditionFailed, Limits, Memory, Policy, SiblingLimit
from crdtmem.crdt.facts.findings import mark_in
from crdtmem.teams.findings import Findings
from crdtmem.teams.topic_reader import TopicReader
from tests.support.depth import deep

SPACE = "teams", "scouts"


def play(scene, **limits):
    async def run():
        async with Memory.open("memory:", limits=Limits(**limits)) as memory:
            await scene(memory)

    asyncio.run(run())


async def share(memory, texts, topic="port", first=0):
    for agent, text in enumerate(texts, first):
        name = await Findings(memory, "scouts", f"scout {agent}").share(text, topic=topic)
    return name


def facts_of(memory, author="intern"):
    return memory.session(author=author).space(*SPACE).facts.of(agent="scouts")


async def sides(memory, team="scouts"):
    topic = await Findings(memory, team).topic("port")
    return [(str(side[0]), len(side)) for side in topic.findings]


async def leaders(memory, name):
    """Return the texts that the reads of a topic show first."""
    facts, findings = facts_of(memory), Findings(memory, "scouts")
    listed = [
        *await facts.get_all(),
        *await facts.conflicts(),
        *[hit.fact for hit in await facts.recall("port")],
        *(await findings.prompt("port", 1_000)).facts,
        await facts.get(name),
    ]
    found = {one.text for one in listed if one.id == name}
    found |= {
        one.value["text"] for one in await memory.space(*SPACE).conflicts() if one.key == name
    }
    assert name in [one.id for one in await facts.get_all(where={"text": min(found)})]
    return found


@pytest.mark.slow
def test_hundred_agents_lead_33_later_ones_with_small_votes():
    async def scene(memory):
        name = await share(memory, ["B12"] * 100 + ["A7"] * 33)
        assert await sides(memory) == [("B12", 100), ("A7", 33)]
        assert await leaders(memory, name) == {"B12"}
        topic = await Findings(memory, "scouts").topic("port")
        assert not topic.is_partial
        assert max(len(mark_in(one.entry[2].metadata).after) for one in topic.votes) <= 256

    play(scene)


@pytest.mark.slow
def test_large_topic_takes_news_of_the_next_day(scouts):
    for number in range(70):
        scouts.share(f"scout {number}", "open")
    scouts.regions.advance(days=1)
    for agent in ("ada", "bo", "ada"):
        scouts.share(agent, "shut")
    assert "; earlier: open" in scouts.told().text
    fact = scouts.facts.get(key="port")
    assert (fact.text, fact.contested, len(fact.claims)) == ("shut", False, 72)


@pytest.mark.parametrize(
    ("policy", "leader"), [(Policy(), "y"), (Policy("latest"), "n"), (Policy("majority"), "y")]
)
def test_reads_agree_under_a_policy(policy, leader):
    async def scene(memory):
        await memory.space(*SPACE).set_policy(policy)
        assert await leaders(memory, await share(memory.session(author="app"), "yyn")) == {leader}

    play(scene)


def test_reads_follow_a_record_that_changes_on_other_topics():
    async def scene(memory):
        name = await share(memory, ["open", "shut", "shut"])
        assert await leaders(memory, name) == {"shut"}
        for road in "abc":
            await share(memory, ["yes", "red", "blue", "yes"], topic=road)
        assert await leaders(memory, name) == {"open"}
        await facts_of(memory).delete_all(where={"subject": {"ne": "port"}})
        assert await leaders(memory, name) == {"shut"}

    play(scene)


@pytest.mark.slow
def test_read_of_the_past_has_the_leader_by_the_records_of_then():
    async def scene(memory):
        facts, read = facts_of(memory), []
        name = await share(memory, ["open", "shut", "shut"])
        read.append(await facts.get(name))
        for road in "abc":
            await share(memory, ["yes", "red", "blue", "yes"], topic=road)
        read.append(await facts.get(name))
        for is_deleted in (False, True):
            if is_deleted:
                await facts.delete_all(where={"subject": {"ne": "port"}})
                read.append(await facts.get(name))
            for then in (*read, *read[::-1]):
                moment = then.context
                shown = [
                    await facts.get(name, as_of=moment),
                    *await facts.as_of(moment, where={"subject": "port"}),
                    (await facts.recall("port", as_of=moment)).hits[0].fact,
                    (await TopicReader(facts, as_of=moment).topic(name)).findings[0][0],
                ]
                assert [one.text for one in shown] == [then.text] * 4
        assert [one.text for one in read] == ["shut", "open", "shut"]

    play(scene)


def test_plain_write_is_one_finding_of_its_author():
    async def scene(memory):
        name, facts = await share(memory, "yyy"), facts_of(memory)
        await facts.add("n", key="port")
        await facts.update(name, text="m")
        await facts_of(memory, "other").update(name, ttl_ms=60_000)
        assert await sides(memory) == [("y", 4), ("m", 1)]
        stale = (await facts.get(name)).observed
        await share(memory, "y", first=7)
        with pytest.raises(ConditionFailed):
            await facts.update(name, text="x", expect=stale)

    play(scene)


def test_standing_rule_leads_every_read_and_is_replaced_by_another_author():
    async def scene(memory):
        await facts_of(memory).add("closed", key="port", kind="always")
        name = await share(memory, "yy")
        await facts_of(memory, "chief").update(name, text="barred")
        assert await sides(memory) == [("barred", 1), ("y", 2)]
        assert await leaders(memory, name) == {"barred"}

    play(scene)


@pytest.mark.parametrize("is_plain", [False, True])
def test_settlement_overrules_until_it_is_erased(is_plain):
    async def scene(memory):
        name, planner = await share(memory, "yyn"), memory.session(author="planner", about="eve")
        if is_plain:
            await planner.space(*SPACE).facts.of(agent="scouts").resolve(name, text="z")
        else:
            await Findings(planner, "scouts").settle("port", "z")
        assert await leaders(memory, name) == {"z"}
        assert not await facts_of(memory).conflicts()
        await share(memory, "m", first=2)
        await facts_of(memory).add("w", key="port")
        assert sorted(await sides(memory)) == [("m", 1), ("w", 1), ("z", 1)]
        await memory.erase("eve", reason="asked")
        assert sorted(await sides(memory)) == [("m", 1), ("w", 1), ("y", 2)]

    play(scene)


def test_overruled_finding_is_found_and_erased_with_its_user():
    async def scene(memory):
        await share(memory.session(about="eve"), ["secret"])
        name = await share(memory, "y", first=1)
        planner = memory.session(author="planner").space(*SPACE).facts.of(agent="scouts")
        await planner.resolve(name, text="y")
        assert await memory.mentions("secret")
        await memory.erase("eve", reason="asked")
        assert not await memory.mentions("secret")

    play(scene)


def test_deleted_topic_takes_its_overruled_findings_along():
    async def scene(memory):
        name = await share(memory, "yyn")
        await Findings(memory, "scouts", "planner").settle("port", "z")
        await facts_of(memory).delete(name)
        assert await facts_of(memory).get(name) is None

    play(scene)


def test_second_settlement_lets_agreeing_findings_count_again():
    async def scene(memory):
        await share(memory, "yyn")
        await Findings(memory, "scouts", "first").settle("port", "n")
        await share(memory, "y", first=3)
        await Findings(memory, "scouts", "second").settle("port", "y")
        assert await sides(memory) == [("y", 4)]
        await memory.undo(author="second", since=0, space=SPACE)
        assert sorted(await sides(memory)) == [("n", 2), ("y", 1)]

    play(scene)


def test_tools_result_overrules_a_colleagues_and_leaves_it_stored():
    async def scene(memory):
        await Findings(memory, "scouts", "ada").share_result("look", "port", "open")
        await Findings(memory.session(about="eve"), "scouts", "bo").share_result(
            "look", "port", "shut"
        )
        assert await sides(memory) == [("shut", 1)]
        await memory.erase("eve", reason="asked")
        assert await sides(memory) == [("open", 1)]

    play(scene)


@pytest.mark.parametrize("author", ["", "scout"])
def test_runs_without_a_name_keep_each_others_findings_and_correct_their_own(author):
    async def scene(memory):
        async with AgentMemory(memory, team="scouts") as agents:
            runs = [agents.of(author=author) for _ in range(3)]
            for run, text in [*zip(runs, "yxn", strict=True), (runs[1], "y")]:
                if not author:
                    await run.abefore("The port?")
                await run.acall_tool("share_finding", {"text": text, "topic": "port"})
        assert await sides(memory) == [("y", 2), ("n", 1)]

    play(scene)


@pytest.mark.slow
def test_agent_with_many_runs_drops_only_its_own_older_news(scouts):
    scouts.share("ada", "icy")
    for run in range(70):
        scouts.share("bo", "open" if run < 3 else "shut", run=str(run))
        scouts.regions.advance(ms=4 * 3_600_000 if run == 2 else 1)
    assert scouts.stored() == ["icy"] + ["shut"] * 67


def test_agent_that_assumes_a_lower_limit_displaces_no_colleague(monkeypatch):
    monkeypatch.setattr("crdtmem.teams.findings.FINDINGS_PER_SIBLING", 1)

    async def scene(memory):
        await share(memory, "yyyyynn")
        assert await sides(memory) == [("y", 5), ("n", 2)]

    play(scene, siblings=4)


def test_plain_write_to_a_full_topic_is_refused():
    async def scene(memory):
        await share(memory, "y" * 16)
        with pytest.raises(SiblingLimit):
            await facts_of(memory).add("n", key="port")
        assert await sides(memory) == [("y", 16)]

    play(scene, siblings=1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(deep(10, usually=1)))
def test_regions_show_one_leader_after_random_writes(scouts, seed):
    draw, regions = random.Random(seed), ["eu", "us", "ap"]
    for _ in range(50):
        region, topic, text = draw.choice(regions), draw.choice("xyz"), draw.choice("123")
        facts = scouts.regions.sync(region).space(*SPACE).facts.of(agent="scouts")
        fact, choice = facts.get(key=topic), draw.randrange(10)
        if choice == 0 and fact and fact.contested:
            scouts.agent("planner", region).settle(text, topic=topic)
        elif choice == 1:
            facts.add(text, key=topic)
        else:
            scouts.share(draw.choice("abcde"), text, region, topic)
    told = {one.id: (one.dot, one.contested) for one in scouts.told("").facts}
    for region in regions:
        facts = scouts.regions.sync(region).space(*SPACE).facts.of(agent="scouts")
        assert {one.id: (one.dot, one.contested) for one in facts.get_all()} == told
