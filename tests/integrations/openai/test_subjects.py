"""The data of a user leaves sessions and events, and the SDK goes on."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from agents import Agent, RunConfig, Runner, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call
from agents.tracing import set_trace_processors

from crdtmem import Memory, Shared, connect
from crdtmem.integrations.openai import CrdtEvents, CrdtMemory, CrdtSession
from tests.integrations.erasure import SECRET, erase_alice
from tests.integrations.openai.marks import repeats_run_sync
from tests.integrations.remembered import erase, erasing_tool
from tests.support import inside
from tests.support.keyed import make_key


@function_tool
def note(text: str) -> str:
    """Note a text."""
    return text


@pytest.mark.smoke
@repeats_run_sync
def test_erased_user_leaves_sessions_and_events(tmp_path: Path) -> None:
    with Shared(tmp_path / "agents.db") as memory, CrdtEvents(memory) as events:
        set_trace_processors([events])

        def say(user: str, text: str) -> int:
            """Run an agent; return how many items it was given."""
            call = function_call("note", {"text": text[:100]}, call_id=f"{len(text)}")
            model = ScriptedModel([[call], [assistant_message(f"{text}!")]])
            agent = Agent(name="a", model=model, tools=[note])
            config = RunConfig(group_id=f"{user}'s", trace_metadata={"user_id": user})
            session = CrdtSession(f"{user}'s", memory, about=user)
            Runner.run_sync(agent, text, session=session, run_config=config)
            return len(model.calls[0].input)

        for user, text in (("alice", SECRET), ("bob", "Bob-words")):
            assert [say(user, text * size) for size in (1, 30_000, 300_000)] == [1, 5, 9]
        events.close()
        set_trace_processors([])
        erase_alice(memory, tmp_path)
        assert say("alice", "I am back") == 1
        assert say("bob", "I am here") == 13
        found = memory.run(lambda held: held.space("runs").stream("events").read()).events
        assert {event.key for event in found} == {"bob's"}


def test_session_tells_its_persons_to_events_whose_key_cannot_read_it(tmp_path: Path) -> None:
    async def scene() -> None:
        url = f"unix://{tmp_path}/n/sock"
        async with inside.started(inside.settings_of(tmp_path, "n")), connect(url) as owner:
            await CrdtSession("a", owner, about="alice").add_items(
                [{"role": "user", "content": "I"}]
            )
            async with connect(url, key=(await make_key(owner, "write", "runs"))["key"]) as limited:
                assert await CrdtSession("a", owner)._persons(limited) == {"alice"}

    inside.run(scene)


def test_session_of_an_open_memory_marks_its_items() -> None:
    async def run() -> None:
        async with await Memory.open("memory:") as memory:
            items: list[Any] = [{"role": "user", "content": "I am Alice"}]
            await CrdtSession("a", memory.session(about="alice")).add_items(items)
            assert await CrdtSession("a", memory).get_items() == items
            await memory.erase("alice", reason="asked for it")
            assert await CrdtSession("a", memory).get_items() == []

    asyncio.run(run())


@pytest.mark.smoke
@repeats_run_sync
def test_run_stores_nothing_after_its_tool_erases_the_user() -> None:
    with Shared("memory:") as shared, CrdtEvents(shared, about="alice") as events:
        set_trace_processors([events])
        memory, session = CrdtMemory(shared), CrdtSession("may", shared, about="alice")

        @function_tool
        def delete_my_data() -> None:
            events.close()
            erase(shared)

        def say(text: str, *calls: Any) -> set[str]:
            """Run an agent that repeats a text; return the spaces that then hold the text."""
            model = ScriptedModel([*calls, [assistant_message(text)]])
            agent = Agent(name="a", model=model, tools=[delete_my_data, *memory.tools])
            Runner.run_sync(agent, text, session=session, **memory.for_run("alice", "may"))
            events.close()
            return {one.space[0] for one in shared.run(lambda held: held.mentions(text))}

        erasing = [function_call("delete_my_data", {}, call_id="1")]
        for text, first, spaces in ((SECRET, [erasing], 0), ("I am back", [], 3)):
            noting = [function_call("remember", {"text": text}, call_id=text)]
            assert len(say(text, *first, noting)) == spaces
        set_trace_processors([])


@repeats_run_sync
def test_run_that_resumes_with_an_approved_erasure_stores_nothing() -> None:
    set_trace_processors([])
    with Shared("memory:") as shared:
        tool = function_tool(erasing_tool(shared), needs_approval=True)
        steps = [[function_call(tool.name, {}, call_id="1")], [assistant_message(SECRET)]]
        agent = Agent(name="a", model=ScriptedModel(steps), tools=[tool])

        def run(given: Any) -> Any:
            session, memory = CrdtSession("may", shared, about="alice"), CrdtMemory(shared)
            return Runner.run_sync(agent, given, session=session, **memory.for_run("alice", "may"))

        paused = run(SECRET)
        state = paused.to_state()
        state.approve(paused.interruptions[0])
        assert run(state).final_output == SECRET
        assert shared.run(lambda held: held.mentions(SECRET)) == []
