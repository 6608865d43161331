"""A rejected turn leaves the team as it was, and any other end leaves it as a plain write does."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from unittest.mock import patch

import pytest

from crdtmem import AgentMemory, Team, Unreachable
from crdtmem.teams.findings import Findings

OPEN, CLOSED, FLOODED = "The port is open.", "The port is closed.", "The port is flooded."


def share(turn, text, topic="port"):
    assert turn.call_tool("share_finding", {"text": text, "topic": topic}).startswith("Shared")


def settle(turn, text):
    assert turn.call_tool("settle_finding", {"text": text, "topic": "port"}) == "Settled."


def held(scouts):
    """Return the texts of all stored claims on the port, also of the overruled ones."""
    scouts.regions.converge()

    async def read(memory):
        findings = Findings(memory.session(), "scouts")
        topic = (await findings.topic("port")).claimed[0]
        return sorted(one.text for one in (*topic.votes, *topic.overruled))

    return scouts.regions.shared("eu").run(read)


@pytest.fixture
def ada(scouts):
    chat = scouts.agent("ada", run="monday")
    chat.share(OPEN, topic="port")
    return chat


@pytest.mark.parametrize("texts", [[CLOSED], [CLOSED, FLOODED], [OPEN]], ids=str)
def test_colleague_reads_a_finding_until_its_turn_is_rejected(any_scouts, texts):
    ada = any_scouts.agent("ada", run="monday")
    ada.share(OPEN, topic="port")
    before = any_scouts.told()
    with ada.turn("Check the port.") as turn:
        for text in texts:
            share(turn, text)
        share(turn, "The airport is closed.", topic="")
        assert any_scouts.stored() == texts[-1:]
        assert "airport" in any_scouts.told("The airport?").text
        turn.reject()
    after = any_scouts.told()
    assert (after.text, [one.dot for one in after.facts]) == (before.text, [before.facts[0].dot])
    assert len(any_scouts.facts.get_all()) == 1


@pytest.mark.parametrize("end", ["finish", "accept", "pause", "abandon"])
def test_any_other_end_removes_the_corrected_findings(scouts, ada, end):
    with ada.turn("Check the port.") as turn:
        share(turn, FLOODED)
        share(turn, CLOSED)
        getattr(turn, end)(*["Done."] * (end == "finish"))
        turn.reject()
    assert held(scouts) == [CLOSED]


def test_undo_restores_what_a_finished_turn_has_corrected(scouts, ada):
    since = scouts.facts.get(key="port").recorded_at_us + 1
    scouts.regions.advance(ms=1_000)
    with ada.turn("Check the port.") as turn:
        share(turn, CLOSED)
        turn.finish("Done.")
    scouts.memory().undo_agent("ada", since=since)
    assert scouts.stored() == [OPEN]


def test_correction_of_a_turn_that_never_ends_holds_until_the_next(scouts, ada):
    lost = ada.turn("Check the port.")
    share(lost, CLOSED)
    assert scouts.stored() == [CLOSED]
    scouts.agent("ada", "us", run="monday").share(FLOODED, topic="port")
    assert held(scouts) == [FLOODED]
    lost.reject()
    assert held(scouts) == [FLOODED]


def test_rejection_brings_back_nothing_that_another_region_has_deleted(scouts, ada):
    scouts.regions.converge()
    scouts.regions.cut("eu")
    there = scouts.regions.sync("us").space("teams", "scouts").facts.of(agent="scouts")
    there.delete(there.get(key="port").id)
    with ada.turn("Check the port.") as turn:
        share(turn, CLOSED)
        scouts.share("bo", FLOODED, "ap")
        turn.reject()
    scouts.regions.heal()
    assert scouts.stored() == [FLOODED]


@pytest.mark.parametrize(
    ("first", "second", "left"),
    [("reject", "reject", OPEN), ("accept", "reject", CLOSED), ("reject", "accept", FLOODED)],
)
@pytest.mark.parametrize("order", [1, -1], ids=["in order", "reversed"])
def test_overlapping_turns_end_their_own_findings(scouts, ada, first, second, left, order):
    turns = ada.turn("Check the port."), ada.turn("Check it again.")
    share(turns[0], CLOSED)
    share(turns[1], FLOODED)
    for turn, end in [*zip(turns, (first, second), strict=True)][::order]:
        getattr(turn, end)()
    assert held(scouts) == [left]


@pytest.mark.parametrize("rejected", ["inner", "outer", "none"])
def test_finding_of_a_sub_agent_goes_with_either_turn(scouts, ada, rejected):
    with scouts.agent("planner").turn("Plan the route.") as outer:
        with outer.running_tool(), ada.turn("Check the port.") as inner:
            share(inner, CLOSED)
            inner.reject() if rejected == "inner" else inner.finish("Done.")
        outer.reject() if rejected == "outer" else outer.finish("Done.")
    assert held(scouts) == [CLOSED if rejected == "none" else OPEN]


def test_finding_of_a_users_turn_is_taken_back(scouts):
    scouts.options = {"from_users": True}
    chat = scouts.memory().of("alice", "monday", author="ada")
    chat.share(OPEN, topic="port")
    with chat.turn("Check the port.") as turn:
        share(turn, CLOSED)
        chat.share(FLOODED, topic="port")
        turn.reject()
    assert held(scouts) == [OPEN]


@pytest.mark.parametrize(("error", "left"), [(PermissionError, OPEN), (TimeoutError, CLOSED)])
def test_guard_that_raises_takes_back_the_finding_of_a_users_turn(scouts, error, left):
    scouts.options = {"from_users": True}
    chat = scouts.memory().of("alice", "monday", author="ada")
    chat.share(OPEN, topic="port")
    with suppress(error), chat.turn("Check the port.") as turn:
        share(turn, CLOSED)
        raise error
    assert held(scouts) == [left]


def test_result_of_a_tool_is_taken_back_and_those_of_colleagues_count_again(scouts):
    scouts.agent("bo").note_tool_result("look", {}, OPEN)
    scouts.agent("ada").note_tool_result("look", {}, OPEN)
    before = scouts.told().text
    with scouts.agent("ada").turn("Look.") as turn:
        turn.note_tool_result("look", {}, CLOSED)
        assert OPEN not in scouts.told().text
        turn.reject()
    assert scouts.told().text == before


@pytest.mark.parametrize("text", [OPEN, CLOSED, FLOODED])
@pytest.mark.parametrize("topic", ["port", "harbour"], ids=["one topic", "other words"])
def test_settlement_of_a_rejected_turn_leaves_the_dispute(scouts, ada, text, topic):
    other = scouts.agent("bo").share(CLOSED, topic=topic)
    if topic != "port":
        scouts.facts.relate(scouts.facts.get(key="port").id, "conflicts", other)
    before = scouts.told().text
    assert "contested" in before
    with scouts.agent("planner").turn("Decide on the port.") as turn:
        settle(turn, text)
        assert "contested" not in scouts.told().text
        turn.reject()
    assert scouts.told().text == before


def test_next_turn_completes_the_rejection_of_a_settlement(scouts, ada):
    rival = scouts.agent("bo").share(CLOSED, topic="harbour")
    scouts.facts.relate(scouts.facts.get(key="port").id, "conflicts", rival)
    before = scouts.told().text
    with scouts.agent("planner").turn("Decide on the port.") as turn:
        settle(turn, OPEN)
        with patch.object(Findings, "_contest_again", side_effect=Unreachable("it is down")):
            turn.reject()
    scouts.agent("planner").before("Anything else?")
    assert scouts.told().text == before


@pytest.mark.parametrize("end", ["reject", "accept"])
def test_finding_contests_the_winner_over_its_topic_only_if_its_turn_passes(scouts, ada, end):
    winner = scouts.agent("bo").share(CLOSED, topic="harbour")
    scouts.facts.relate(winner, "replaces", scouts.facts.get(key="port").id)
    with scouts.agent("cy").turn("Check the port.") as turn:
        share(turn, OPEN)
        getattr(turn, end)()
    assert (OPEN in scouts.told().text) == (end == "accept")


def test_settlement_of_a_colleague_outlasts_the_rejection(scouts, ada):
    scouts.share("bo", FLOODED)
    with ada.turn("Check the port.") as turn:
        share(turn, CLOSED)
        scouts.agent("planner").settle(FLOODED, topic="port")
        turn.reject()
    assert CLOSED not in held(scouts)
    assert "settled" in scouts.told().text
    assert OPEN not in scouts.told().text


def test_rule_decides_anew_without_the_rejected_finding(scouts):
    scouts.options = {"rule": lambda topic: {"text": min(map(str, topic.claims))}}
    scouts.share("bo", OPEN)
    scouts.share("cy", FLOODED)
    with scouts.agent("ada").turn("Check the port.") as turn:
        share(turn, CLOSED)
        scouts.regions.advance(ms=30_000)
        assert {*scouts.stored()} == {CLOSED}
        turn.reject()
    scouts.regions.advance(ms=30_000)
    assert {*scouts.stored()} == {FLOODED}


def test_finding_is_taken_back_if_its_tool_is_cancelled_after_the_commit():
    add, loops = Findings.add, []

    async def slowly(*given, **options):
        shared = await add(*given, **options)
        loop, is_written, is_rejected = loops[0]
        loop.call_soon_threadsafe(is_written.set)
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(is_rejected.wait(), loop))
        return shared

    async def run(memory):
        is_written, is_rejected = asyncio.Event(), asyncio.Event()
        loops.append((asyncio.get_running_loop(), is_written, is_rejected))
        turn = memory.of(author="ada").turn("Check the port.")
        tool = asyncio.create_task(turn.acall_tool("share_finding", CLOSED))
        await is_written.wait()
        tool.cancel()
        await turn.areject()
        is_rejected.set()
        await asyncio.wait(asyncio.all_tasks() - {asyncio.current_task()})

    with (
        AgentMemory("memory:", team=Team("scouts")) as memory,
        patch.object(Findings, "add", slowly),
    ):
        asyncio.run(run(memory))
        assert memory.of(author="bo").before("Is the port closed?").findings.facts == []
