"""A turn stores what its guards have passed, logs what it drops, and keeps its own fence."""

from __future__ import annotations

import ast
import asyncio
import gc
import logging
import pickle
import threading

import pytest

import crdtmem
from crdtmem import AgentMemory, InvalidValue, Shared, Team, agent, connect_sync
from tests.integrations.remembered import erase, stored
from tests.support.capabilities import ROOT
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until

ILL, AGAIN = "I have lupus.", "Is my data deleted?"


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


@pytest.fixture
def memory(shared):
    with AgentMemory(shared, timeout_ms=60_000) as opened:
        yield opened


def test_message_is_pending_until_the_turn_is_finished(shared, memory):
    with memory.of("alice").turn(ILL) as turn:
        assert ([one.text for one in turn.pending], stored(shared)) == ([ILL], [])
        turn.finish("I see.")
    assert (turn.state, turn.pending, stored(shared)) == ("finished", (), [ILL, "I see."])


def test_turn_on_an_event_loop_stores_the_message_as_a_guard_has_redacted_it(shared, memory):
    async def talk():
        async with memory.of("alice").turn(ILL) as turn:
            turn.pending = ["I have [redacted]."]
            await turn.aaccept()
            await turn.afinish("I see.")

    asyncio.run(talk())
    assert stored(shared) == ["I have [redacted].", "I see."]


@pytest.mark.parametrize(("end", "level"), [("reject", "INFO"), ("abandon", "WARNING")])
def test_ended_turn_logs_its_message_and_takes_no_answer(shared, memory, caplog, end, level):
    caplog.set_level(logging.INFO, "crdtmem.agent")
    with memory.of("alice").turn(ILL) as turn:
        getattr(turn, end)()
        with pytest.raises(InvalidValue, match=f"was {end}ed"):
            turn.finish("I see.")
    assert stored(shared) == []
    assert [one.levelname for one in caplog.records if "drops 1 message" in one.message] == [level]
    assert "lupus" not in caplog.text


def test_rejected_turn_writes_nothing_by_a_tool_or_by_the_next_turn(shared, memory):
    with memory.of("alice").turn(ILL) as turn:
        turn.reject()
        assert "rejected" in turn.call_tool("remember", "The user has lupus.")
    with memory.of("alice").turn(["Hi.", ILL, AGAIN]) as turn:
        turn.finish("Yes.")
    assert stored(shared) == ["Hi.", AGAIN, "Yes."]
    with memory.of("alice").turn(ILL) as turn:
        turn.accept()
    assert ILL in stored(shared)


def test_turn_that_is_accepted_without_a_recall_and_resumed_keeps_its_fence(shared, memory):
    turn, redacted = memory.of("alice").turn(ILL), "I have [redacted]."
    turn.pending = [redacted]
    turn.accept()
    erase(shared)
    for going_on in (turn, memory.of("alice").turn(redacted, resumes=True)):
        going_on.recall()
        going_on.finish("Rest with your lupus.")
    assert stored(shared) == []


def test_turn_that_is_lost_logs_its_message_and_an_accepted_one_logs_nothing(memory, caplog):
    with memory.of("alice").turn(ILL) as turn:
        turn.accept()
    assert not caplog.text
    memory.of("alice").turn(AGAIN).recall()
    # The memory's thread may hold the turn for a moment after it has answered.
    wait_until(lambda: (gc.collect(), "drops 1 message" in caplog.text)[1], "the dropped message")


def test_later_recall_keeps_the_memories_unless_the_question_changes(memory):
    chat = memory.of("alice")
    chat.remember("The user drinks tea.")
    with chat.turn("A drink?") as turn:
        first = turn.memories.text
        turn.call_tool("remember", "The user drinks juice.")
        assert turn.recall().text == turn.recall(["A drink?", ("tool", "done")]).text == first
        assert "juice" in turn.recall(["A drink?", ("tool", "done"), "Or juice?"]).text
        turn.reject()


def test_turn_within_a_tool_stores_no_message(shared, memory):
    with memory.of("alice").turn(ILL) as outer:
        with outer.running_tool(), memory.of("alice").turn("Look lupus up.") as inner:
            inner.finish("It is chronic.")
        outer.finish("I see.")
    assert stored(shared) == [ILL, "I see."]


def test_agents_of_one_turn_store_the_message_once_and_answer_under_their_names(shared):
    with AgentMemory(shared, agent_authors=True) as memory, memory.of("alice").turn(ILL) as turn:
        for name in ("nurse", "doctor"):
            turn.for_agent(name).finish(f"The {name} sees.")
        authors = {one.text: one.author for one in memory.of("alice").find("lupus sees")}
    assert authors == {ILL: "agent", "The nurse sees.": "nurse", "The doctor sees.": "doctor"}


# ------------------------------------------------------------------ overlapping turns


@pytest.mark.parametrize("second", [AGAIN, ILL], ids=["another text", "the same text"])
def test_overlapping_turns_keep_their_own_fences(shared, memory, second):
    chat = memory.of("alice", "may")
    with chat.turn(ILL) as old:
        erase(shared)
        with chat.turn(second) as new:
            old.recall([ILL, ("tool", "done")])
            assert "not stored" in old.call_tool("remember", "The user has lupus.")
            assert "Remembered" in new.call_tool("remember", "The user is back.")
            new.finish("Yes.")
        old.finish("Rest with your lupus.")
    assert stored(shared) == sorted([second, "The user is back.", "Yes."])


@pytest.mark.parametrize("second", [AGAIN, ILL], ids=["another text", "the same text"])
def test_conversation_object_keeps_the_fence_of_its_own_before(shared, memory, second):
    old, new = memory.of("alice", "may"), memory.of("alice", "may")
    old.before(ILL)
    erase(shared)
    new.before(second)
    assert "not stored" in old.call_tool("remember", "The user has lupus.")
    old.after("Rest with your lupus.", old.before([ILL, ("tool", "done")]))
    new.after("Yes.")
    assert "Remembered" in old.call_tool("remember", "The user is back.")
    assert stored(shared) == sorted([second, "The user is back.", "Yes."])


def test_threads_that_share_a_conversation_object_keep_their_own_fences(shared, memory):
    chat = memory.of("alice", "may")
    chat.before(ILL)
    erase(shared)
    (second := threading.Thread(target=chat.before, args=[AGAIN])).start()
    second.join()
    assert "not stored" in chat.call_tool("remember", "The user has lupus.")


def test_memories_from_another_process_keep_their_fence(shared, memory):
    sent = pickle.dumps(memory.of("alice").before(ILL))
    erase(shared)
    AgentMemory(shared).of("alice").after("Rest with your lupus.", pickle.loads(sent))
    assert stored(shared) == []


def test_request_to_forget_drops_no_answer_of_an_overlapping_turn(shared, memory):
    asking, other = memory.of("alice"), memory.of("alice")
    asking.remember("The user has lupus.")
    (fact,) = asking.find("lupus")
    asking.before("Forget my lupus.")
    memories = other.before("Book a table.")
    asking.call_tool("forget", fact.id)
    other.after("It is booked.", memories)
    asking.after("Done.")
    assert stored(shared) == ["Book a table.", "It is booked."]


# ------------------------------------------------------------------ keys and hand-overs


@pytest.mark.parametrize("user", ["alice", ""])
def test_read_only_key_gets_prompts_and_fails_at_no_write(tmp_path, caplog, user):
    team = Team("scouts", from_users=True, learn_from=["timetable"])
    with NodeProcess(tmp_path, "--http=127.0.0.1:0") as node, connect_sync(node.url) as owner:
        key = owner.call(
            "create_api_key", ({"name": "reader", "author": "reader", "role": "read"},)
        )["key"]
        writer = AgentMemory(owner, team=team, timeout_ms=60_000)
        writer.of(author="scout").share("on strike", topic="night train")
        asked = [{"role": "user", "content": "Does the night train run?", "id": "m1"}]
        writer.of("alice", "may").after("Yes.", writer.of("alice", "may").before(asked))
        with (
            AgentMemory(node.ready["http"], key=key, team=team, timeout_ms=60_000) as memory,
            memory.of(user, "may").turn(asked) as turn,
        ):
            assert "on strike" in turn.memories.text
            assert "may only read" in turn.call_tool("share_finding", "It runs.")
            turn.note_tool_result("timetable", {}, "No trains.")
            turn.finish("No.")
        held = owner.space("memories").facts.of(user="alice").get_all()
        assert sorted(one.text for one in held) == ["Does the night train run?", "Yes."]
    assert caplog.text.count("may only read") == 1


# ------------------------------------------------------------------ adapters

ADAPTERS = [
    path
    for pattern in ("adk.py", "langchain/*.py", "openai/*.py", "pydantic_ai/*.py")
    for path in sorted((ROOT / "crdtmem" / "integrations").glob(pattern))
    if path.stem not in ("session", "events")  # They store transcripts and events, and no turns.
]


def private_names_of_agent() -> set[str]:
    """Return the private members that the classes of ``crdtmem.agent`` define or assign."""
    paths = (ROOT / "crdtmem" / "agent").glob("*.py")
    nodes = [one for path in paths for one in ast.walk(ast.parse(path.read_text(encoding="utf-8")))]
    names = {getattr(one, "attr", "") or getattr(one, "name", "") or "" for one in nodes}
    names -= {"_asdict", "_replace"}  # They are the public methods of a named tuple.
    return {name for name in names if name.startswith("_") and not name.endswith("__")}


@pytest.mark.slow
def test_adapters_use_only_public_names():
    public, private = {"crdtmem": crdtmem.__all__, "crdtmem.agent": agent.__all__}, set()
    # LangChain's agents are graphs, so both adapters find a run's user by one function.
    public["crdtmem.integrations.langgraph"] = ["CrdtSaver"]
    public["crdtmem.integrations.langgraph.users"] = ["DEFAULT_USER", "users_of"]
    assert len(ADAPTERS) > 10
    for path in ADAPTERS:
        nodes = [*ast.walk(ast.parse(path.read_text(encoding="utf-8")))]
        for one in nodes:
            if isinstance(one, ast.ImportFrom) and one.module.startswith("crdtmem"):
                if not one.module.startswith(f"crdtmem.integrations.{path.parent.name}."):
                    assert {name.name for name in one.names} <= {*public[one.module]}, path
        members = [one for one in nodes if isinstance(one, ast.Attribute)]
        own = {one.attr for one in members if isinstance(one.ctx, ast.Store)}
        own |= {
            one.name for one in nodes if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)
        }
        private |= {one.attr for one in members if one.attr.startswith("_")} - own
    assert not private & private_names_of_agent()
