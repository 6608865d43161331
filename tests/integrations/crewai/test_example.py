"""The manual's example gives a real CrewAI crew a user's and a team's memory."""

from __future__ import annotations

import ast
import json

import pytest
from crewai import LLM

import crdtmem
from crdtmem import AgentMemory, Shared, Team
from tests.integrations.remembered import stored
from tests.support.page_sections import section
from tests.support.readme import blocks
from tests.support.scripted_model import ScriptedModel

(EXAMPLE,) = [one.text for one in blocks(section("frameworks.md", "Use another framework"))]
CALLS = {
    "scout": ("share_finding", {"text": "It sails {daily}.", "topic": "ferry", "evidence": ""}),
    "planner": ("remember", {"text": "The user travels to Oslo."}),
}


def reply(body):
    """Let each agent call one tool, and then answer."""
    role = "scout" if "You are scout" in body["messages"][0]["content"] else "planner"
    message = {"role": "assistant", "content": f"The {role} says: take the ferry."}
    if not any(one["role"] == "tool" for one in body["messages"]):
        function = {"name": CALLS[role][0], "arguments": json.dumps(CALLS[role][1])}
        calls = [{"id": role, "type": "function", "function": function}]
        message = {"role": "assistant", "content": None, "tool_calls": calls}
    choices = [{"index": 0, "message": message, "finish_reason": "stop"}]
    return 200, {"id": "1", "object": "chat.completion", "model": "m", "choices": choices}, {}


@pytest.fixture
def answer(monkeypatch, tmp_path):
    monkeypatch.setenv("CREWAI_STORAGE_DIR", str(tmp_path))
    names = {"__name__": "crew"}
    exec(EXAMPLE, names)
    return names["answer"]


def test_example_is_short_and_has_only_public_names():
    assert len(EXAMPLE.splitlines()) <= 40
    nodes = [*ast.walk(ast.parse(EXAMPLE))]
    assert not [one for one in nodes if isinstance(one, ast.Attribute) and one.attr[0] == "_"]
    (ours,) = [one for one in nodes if isinstance(one, ast.ImportFrom) and "crdtmem" in one.module]
    assert {one.name for one in ours.names} <= {*crdtmem.__all__}


def test_crew_reads_and_writes_the_memory_of_its_user_and_its_team(answer):
    team = Team("scouts", from_users=True)
    with Shared("memory:") as shared, ScriptedModel(reply) as model:
        llm = LLM(model="gpt-4o", base_url=model.url, api_key="none")
        with AgentMemory(shared, team=team, timeout_ms=60_000) as memory:
            memory.of("alice").remember("The user gets airsick.", kind="always")
            memory.of(author="guard").share("on strike", topic="night train")
            said = answer(memory.of("alice", "monday"), "How do I get to Oslo?", llm)
            for body in model.asked:
                assert "gets airsick" in body["messages"][0]["content"]
                assert "night train: on strike (guard" in body["messages"][0]["content"]
            assert stored(shared) == [
                "How do I get to Oslo?",
                said,
                "The user gets airsick.",
                "The user travels to Oslo.",
            ]
            model.asked.clear()
            answer(memory.of("bob", "monday"), "Is there a ferry?", llm)
        first = model.asked[0]["messages"][0]["content"]
        assert ("ferry: It sails {daily}. (scout" in first, "airsick" in first) == (True, False)
