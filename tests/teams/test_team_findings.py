"""Tests what a team's agents read of their findings, and what their tools and records say."""

from __future__ import annotations

import re
from contextlib import ExitStack

import pytest

from crdtmem import AgentMemory, InvalidValue, LimitExceeded, Team
from crdtmem.api.facts.tokens import about_tokens
from crdtmem.testing import Regions

QUESTION = "Can we ship through the port?"


@pytest.fixture
def regions():
    with Regions("eu") as one:
        yield one


@pytest.fixture
def opened(regions):
    """Return a function that opens the team's memory."""

    def open_memory(**options):
        team = Team("scouts", learn_from=["status"], settlers=["planner"])
        return stack.enter_context(AgentMemory(regions.shared("eu"), team=team, **options))

    with ExitStack() as stack:
        yield open_memory


def findings(memory):
    return memory.of(author="reader").before(QUESTION).findings


def test_line_shows_each_side_with_its_agent_region_and_minute(opened):
    memory = opened()
    memory.of(author="ada").share("on strike", topic="port")
    memory.of(author="bo").share("runs normally", topic="port")
    assert re.sub(r"\d{4}-\d\d-\d\d.\d\d:\d\d", "TIME", findings(memory).text) == (
        "- port: runs normally (bo in eu, TIME, contested; "
        "contradicted by: on strike, ada in eu, TIME)"
    )


def test_line_that_fills_the_budget_is_shown_and_a_longer_one_is_announced(opened):
    opened().of(author="ada").share("on strike", topic="port")
    line = findings(opened()).text
    least = about_tokens(f"{line}\n")
    assert findings(opened(budget_tokens=least)).text == line
    memories = opened(budget_tokens=least - 1).of().before(QUESTION)
    assert (memories.findings.text, memories.findings.skipped) == ("", 1)
    assert "more findings than fit" in memories.text


def test_every_agent_may_search_but_only_one_without_a_user_may_share(opened):
    memory = opened()
    assert {*memory.of().tool_specs} == {"share_finding", "search_findings"}
    assert [name for name in memory.of("alice").tool_specs if "finding" in name] == [
        "search_findings"
    ]


def test_tool_says_that_the_store_filter_has_dropped_a_finding(opened):
    memory = opened(store_filter=lambda role, text: "" if role == "finding" else text)
    assert memory.of().call_tool("share_finding", "A secret").startswith("That was not stored")
    assert not findings(memory).facts


@pytest.mark.parametrize("tool", ["share_finding", "search_findings", "settle_finding"])
def test_tool_says_that_the_memory_is_unreachable(tmp_path, tool):
    url, team = f"unix://{tmp_path}/absent", Team("scouts", settlers=["agent"])
    with AgentMemory(url, team=team, timeout_ms=20, if_unreachable="continue") as memory:
        assert "cannot be reached" in memory.of().call_tool(tool, "port")


def test_answer_without_its_memories_counts_for_the_latest_prompt(opened):
    memory = opened()
    memory.of(author="ada").share("on strike", topic="port")
    chat = memory.of(conversation="route")
    chat.before(QUESTION)
    chat.after("No.")
    (answer,) = memory.undo_agent("ada").answers
    assert (answer.key, answer.value["text"]) == ("route", "No.")


def test_answer_of_a_turn_that_began_before_the_users_erasure_is_not_recorded(regions, opened):
    memory = opened()
    memory.of(author="ada").share("on strike", topic="port")
    chat = memory.of("alice", "may")
    early = chat.before(QUESTION)
    regions.sync("eu").erase("alice", reason="asked")
    late = chat.before(QUESTION)
    chat.after("No.", early)
    assert not memory.undo_agent("ada", dry_run=True).answers
    chat.after("No.", late)
    assert len(memory.undo_agent("ada").answers) == 1


@pytest.mark.parametrize("share", [0.0, 1.0])
def test_team_refuses_a_share_that_leaves_one_side_no_tokens(share):
    with pytest.raises(InvalidValue, match="share"):
        Team("scouts", share=share)


def test_long_topics_with_one_beginning_stay_apart(opened):
    memory = opened()
    for end in ("north", "south"):
        memory.of().note_tool_result("status", {"path": f"{'port/' * 50}{end}"}, end)
    assert sorted(map(str, findings(memory).facts)) == ["north", "south"]


def test_finding_beyond_the_limit_is_refused_and_a_tools_result_is_cut(opened):
    memory = opened(budget_tokens=10_000)
    memory.of().share("x" * 4_000)
    with pytest.raises(LimitExceeded):
        memory.of().share("y" * 4_001)
    memory.of().note_tool_result("status", {}, "z" * 4_001)
    assert sorted(map(str, findings(memory).facts)) == ["x" * 4_000, "z" * 4_000 + "…"]


def test_settlement_of_an_unknown_or_uncontested_topic_changes_nothing(opened):
    memory = opened()
    memory.of(author="ada").share("on strike", topic="port")
    for topic, reason in (("road", "no finding on the topic"), ("port", "not contested")):
        verdict = {"text": "open", "topic": topic}
        assert reason in memory.of(author="planner").call_tool("settle_finding", verdict)
    assert [*map(str, findings(memory).facts)] == ["on strike"]
