"""Tests learning through real nodes: settings, the command, mem0's routes, keys and two regions."""

from __future__ import annotations

import json
import subprocess
import sys
from functools import partial

import pytest

from crdtmem import AgentMemory, ConfigError, ModelExtractor, Shared, connect_sync
from crdtmem.learning.presence import has_learner
from crdtmem.node.settings_loader import load_settings
from tests.support import inside
from tests.support.cluster import make_cluster
from tests.support.learner_sign import with_absent_learner
from tests.support.processes import NodeProcess
from tests.support.scripted_model import ScriptedModel
from tests.support.serving import run
from tests.support.waiting import PATIENCE_S, wait_until

# The first search loads the embedding model, which can outlast the default on a busy machine.
patient_agent = partial(AgentMemory, timeout_ms=int(PATIENCE_S * 1_000))


@pytest.fixture
def model():
    with ScriptedModel() as server:
        yield server


def learn_settings(url):
    return f"--set=learn.url={url}", "--set=learn.model=tiny", "--set=learn.spaces=memories"


@pytest.mark.slow
def test_new_node_has_marked_its_learners_space_when_it_is_started(tmp_path, model):
    async def scene():
        given = {"learn__url": model.url, "learn__model": "tiny", "learn__spaces": "memories"}
        async with inside.started(inside.settings_of(tmp_path, "eu", **given)) as node:
            assert await has_learner(node.memory, ("memories",))
            assert not await has_learner(node.memory, ("notes",))

    inside.run(scene)


@pytest.mark.deep
def test_agent_in_america_answers_with_what_europe_has_learned(tmp_path, model):
    europe, america = make_cluster(tmp_path, ["eu", "us"])
    europe.arguments += learn_settings(model.url)
    with europe, america, patient_agent(europe.url) as told:
        told.of("alice", "may").before("I moved to Oslo.")
        with patient_agent(america.url) as asked, connect_sync(america.url) as memory:
            chat = asked.of("alice", "june")

            def recalled():
                found = chat.before("Where do I live?", store=False)
                return "lives in Oslo" in found.text and found

            chat.after("In Oslo.", wait_until(recalled, "the fact"))
            (event,) = memory.space("memories").audit("june")
    assert "learned from: I moved to Oslo." in event["known"][0]


@pytest.mark.slow
def test_node_raises_an_alarm_while_its_model_fails_and_learns_afterwards(tmp_path, model):
    working, model.reply = model.reply, lambda _: (401, {}, {})
    node = NodeProcess(tmp_path, *learn_settings(model.url))
    with node, patient_agent(node.url) as agent, connect_sync(node.url) as memory:
        agent.of("alice").before("I have a cat.")
        wait_until(lambda: "learning" in str(memory.call("health", ())["alarms"]), "the alarm")
        model.reply = working
        assert agent.wait_for_learning()
        wait_until(lambda: "learning" not in str(memory.call("health", ())["alarms"]), "its end")


@pytest.mark.deep
def test_operator_sees_a_refused_turn_and_has_it_learned_again(tmp_path, model):
    def command(*words):
        line = [sys.executable, "-m", "crdtmem", *words, "--node", node.url]
        return subprocess.run(line, capture_output=True, text=True, check=False).stdout

    refusal = 400, {"error": {"code": "content_filter", "message": "The prompt was filtered."}}, {}
    working, model.reply = model.reply, lambda _: refusal
    node = NodeProcess(tmp_path, *learn_settings(model.url))
    with node, patient_agent(node.url) as agent, connect_sync(node.url) as memory:
        agent.of("alice").before("I have a cat.")
        assert not agent.wait_for_learning()
        assert "1 turn could not be learned in memories" in command("doctor")
        assert "of alice: " in command("relearn", "--list")
        wait_until(lambda: "not be learned" in str(memory.call("health", ())), "the alarm")
        model.reply = working
        assert command("relearn") == "1 turn queued\n"
        assert agent.wait_for_learning()


@pytest.mark.slow
@pytest.mark.parametrize("is_queued", [False, True])
def test_command_learns_the_waiting_turns_and_ends_at_sigterm(tmp_path, model, is_queued):
    store = f"sqlite:///{tmp_path}/agents.db"
    with patient_agent(store) as agent:
        if is_queued:
            with_absent_learner(agent)
        agent.of("alice").before("I have a cat.")
        learn = "learn", "--url", model.url, "--model", "tiny", "--node", store, "--json"
        command = [sys.executable, "-m", "crdtmem", *learn]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as learning:
            try:
                assert learning.stdout.readline()
                assert agent.wait_for_learning()
            finally:
                learning.terminate()
            counts = json.loads(learning.stdout.readlines()[-1])
    assert (learning.returncode, counts["turns"], counts["facts"]) == (0, 1, 1)


@pytest.mark.slow
def test_agent_and_extractor_write_as_the_author_of_an_api_key(tmp_path, model):
    with NodeProcess(tmp_path) as node, connect_sync(node.url) as memory:
        wanted = {"name": "bot", "author": "bot", "role": "write", "spaces": (("memories",),)}
        key = memory.call("create_api_key", (wanted,))["key"]
        extractor = ModelExtractor(model.url, "tiny")
        with Shared(node.url, key=key) as shared, patient_agent(shared, extractor) as agent:
            chat = agent.of("alice", "may")
            chat.after("Purr.", chat.before("I have a cat."))
            assert agent.wait_for_learning()
            text = agent.of("alice").before("Any pets? Purr?").text
    assert "The user has a cat. (bot, " in text
    assert "Purr. (assistant said, " in text


def test_mem0_add_infers_and_shows_no_turns(tmp_path, model):
    async def scene(served):
        async def post(path, **body):
            answer = await served.ask("POST", f"/mem0/v3/memories/{path}", body)
            assert answer.status == 200, answer
            return [row["memory"] for row in answer.value["results"]]

        messages = [
            {"role": "user", "content": "Hi! I have a cat."},
            {"role": "assistant", "content": None, "tool_calls": [{}]},
            {"role": "user", "content": {"type": "image_url", "image_url": {"url": "data:,"}}},
        ]
        assert await post("add/", messages=messages, user_id="ada") == ["The user has a cat."]
        assert await post("", filters={"user_id": "ada"}) == ["The user has a cat."]
        raw = await post("add/", messages=messages, user_id="bob", infer=False)
        assert raw == ["Hi! I have a cat."]

    run(tmp_path, scene, **{"learn.url": model.url, "learn.model": "m", "learn.spaces": "mem0"})


@pytest.mark.parametrize("infer", [True, False])
def test_mem0_add_keeps_the_time_of_a_message(tmp_path, model, infer):
    async def scene(served):
        message = {"role": "user", "content": "I have a cat.", "created_at": "2023-04-03"}
        body = {"messages": [message], "user_id": "ada", "infer": infer, "timestamp": 1.7e9}
        await served.ask("POST", "/mem0/v3/memories/add/", body)
        found = await served.ask("POST", "/mem0/v3/memories/", {"filters": {"user_id": "ada"}})
        assert [row["created_at"][:10] for row in found.value["results"]] == ["2023-04-03"]

    run(tmp_path, scene, **{"learn.url": model.url, "learn.model": "m", "learn.spaces": "mem0"})


def test_incomplete_settings_of_learning_are_refused():
    with pytest.raises(ConfigError, match=r"learn\.spaces"):
        load_settings(None, {}, {"learn.model": "tiny"})


@pytest.mark.slow
def test_mem0_add_says_that_the_model_has_refused_a_message(tmp_path, model):
    model.reply = lambda _: (400, {"error": {"code": "content_filter", "message": "No."}}, {})

    async def scene(served):
        body = {"messages": [{"role": "user", "content": "I have a cat."}], "user_id": "ada"}
        answer = await served.ask("POST", "/mem0/v3/memories/add/", body)
        assert answer.value == {"results": [], "status": "FAILED"}

    run(tmp_path, scene, **{"learn.url": model.url, "learn.model": "m", "learn.spaces": "mem0"})
