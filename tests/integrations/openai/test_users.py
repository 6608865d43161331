"""The user of a run marks its turns, its session and its events."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from agents import (
    Agent,
    GuardrailFunctionOutput,
    InputGuardrail,
    InputGuardrailTripwireTriggered,
    RunConfig,
    Runner,
    RunState,
    function_tool,
    trace,
)
from agents.testing import ScriptedModel, assistant_message, function_call
from agents.tracing import set_trace_processors

from crdtmem import InvalidValue, Shared, Team
from crdtmem.integrations.openai import CrdtEvents, CrdtMemory, CrdtSession
from tests.integrations.openai.running import run, streaming
from tests.integrations.remembered import stored


@pytest.fixture
def shared() -> Iterator[Shared]:
    with Shared("memory:") as opened:
        yield opened


@pytest.fixture(autouse=True)
def events(shared: Shared) -> Iterator[CrdtEvents]:
    with CrdtEvents(shared) as processor:
        set_trace_processors([processor])
        yield processor
        set_trace_processors([])


def look(text: str) -> str:
    """Look a text up."""
    return text


def clerk(word: str, *, needs_approval: bool = False, **options: Any) -> Agent[Any]:
    """Return an agent that passes a word to its tool, and repeats it in its answer."""
    steps = [[function_call("look", {"text": word}, call_id=word)], [assistant_message(word)]]
    tool = function_tool(look, needs_approval=needs_approval)
    return Agent(name="clerk", model=ScriptedModel(steps), tools=[tool], **options)


def marks(shared: Shared, events: CrdtEvents, word: str) -> dict[str, set[tuple[str, ...]]]:
    """Return the different marks of the entries with a word, by their first label."""
    events.close()
    found: dict[str, set[tuple[str, ...]]] = {}
    for one in shared.run(lambda held: held.mentions(word)):
        found.setdefault(one.space[0], set()).add(one.about)
    return found


def all_of(user: str) -> dict[str, set[tuple[str, ...]]]:
    return {root: {(user,)} for root in ("memories", "sessions", "runs")}


@streaming
def test_overlapping_runs_in_one_trace_mark_only_their_own_data(
    shared: Shared, events: CrdtEvents, is_streamed: bool
) -> None:
    memory, users = CrdtMemory(shared), {"insulin": "ada", "tennis": 0}

    async def both() -> None:
        given = {word: memory.for_run(user) for word, user in users.items()}
        assert all(one["run_config"].trace_metadata is None for one in given.values())
        with trace("all users"):
            runs = [
                run(is_streamed, clerk(word), word, session=CrdtSession("group", shared), **one)
                for word, one in given.items()
            ]
            await asyncio.gather(*runs)

    asyncio.run(both())
    assert marks(shared, events, "insulin") == all_of("ada")
    assert marks(shared, events, "tennis") == all_of("0")


@pytest.mark.parametrize("place", ["metadata", "context"])
def test_user_in_metadata_or_context_counts_in_a_team(
    shared: Shared, events: CrdtEvents, place: str
) -> None:
    config = RunConfig(trace_metadata={"user_id": "ada"} if place == "metadata" else None)
    given = CrdtMemory(shared, team=Team("desk", learn_from=["look"])).for_run(run_config=config)
    given["context"] = SimpleNamespace(user_id="ada") if place == "context" else None
    Runner.run_sync(clerk("insulin"), "insulin", session=CrdtSession("s", shared), **given)
    assert marks(shared, events, "insulin") == all_of("ada")


def test_runs_with_an_ambiguous_user_are_refused(shared: Shared) -> None:
    memory = CrdtMemory(shared, team="desk")
    given = memory.for_run(run_config=RunConfig(trace_metadata={"user_id": "ada"}))
    with pytest.raises(InvalidValue, match="names 2 users"):
        asyncio.run(Runner.run(clerk("a"), "Hi", context={"user_id": "bob"}, **given))


def test_runs_with_one_for_run_have_the_users_of_their_contexts(shared: Shared) -> None:
    given, agents = (
        CrdtMemory(shared, team="desk").for_run(),
        {"ada": clerk("a"), "bob": clerk("b")},
    )
    for user, agent in agents.items():
        asyncio.run(Runner.run(agent, f"I am {user}.", context={"user_id": user}, **given))
    assert (stored(shared, "ada"), stored(shared, "bob")) == (
        ["I am ada.", "a"],
        ["I am bob.", "b"],
    )
    assert "I am ada" not in str(agents["bob"].model.calls)


@streaming
def test_message_that_a_guardrail_blocks_is_marked(
    shared: Shared, events: CrdtEvents, is_streamed: bool
) -> None:
    guard = InputGuardrail(lambda *_: GuardrailFunctionOutput(None, True), run_in_parallel=False)
    agent, session = clerk("a", input_guardrails=[guard]), CrdtSession("s", shared, about="eve")
    given = CrdtMemory(shared).for_run("ada")
    with pytest.raises(InputGuardrailTripwireTriggered):
        asyncio.run(run(is_streamed, agent, "insulin", session=session, **given))
    assert marks(shared, events, "insulin") == {"sessions": {("ada", "eve")}}


@pytest.mark.parametrize("route", ["handoff", "as_tool", "own run"])
def test_other_agents_of_the_run_keep_the_user(
    shared: Shared, events: CrdtEvents, route: str
) -> None:
    inner = clerk("insulin")

    @function_tool
    async def ask(input: str) -> Any:  # noqa: A002 - the SDK names it in as_tool
        return (await Runner.run(inner, input, session=CrdtSession("inner", shared))).final_output

    name = "transfer_to_clerk" if route == "handoff" else "ask"
    steps = [[function_call(name, {"input": "insulin"}, call_id="1")], [assistant_message("Ok")]]
    tool = inner.as_tool("ask", "Ask.", run_config=RunConfig()) if route == "as_tool" else ask
    chief = Agent(name="chief", model=ScriptedModel(steps), tools=[tool], handoffs=[inner])
    given = CrdtMemory(shared).for_run("ada")
    Runner.run_sync(chief, "insulin", session=CrdtSession("s", shared), **given)
    assert marks(shared, events, "insulin") == all_of("ada")


def test_run_that_a_tool_starts_has_the_user_of_the_outer_context(
    shared: Shared, events: CrdtEvents
) -> None:
    @function_tool
    async def ask() -> str:
        """Ask the clerk."""
        await Runner.run(clerk("kettle"), "kettle", session=CrdtSession("inner", shared))
        return "Asked."

    async def runs() -> None:
        steps = [[function_call("ask", {}, call_id="1")], [assistant_message("Done.")]]
        chief = Agent(name="chief", model=ScriptedModel(steps), tools=[ask])
        await Runner.run(chief, "Go.", context={"user_id": "ada"})
        await Runner.run(clerk("teapot"), "teapot", session=CrdtSession("other", shared))

    asyncio.get_event_loop().run_until_complete(runs())
    assert marks(shared, events, "kettle") == {"sessions": {("ada",)}, "runs": {("ada",)}}
    assert marks(shared, events, "teapot") == {"sessions": {()}, "runs": {()}}


@streaming
def test_writes_without_a_user_keep_the_marks_of_the_session(
    shared: Shared, events: CrdtEvents, is_streamed: bool
) -> None:
    async def converse() -> None:
        agent, given = clerk("insulin", needs_approval=True), CrdtMemory(shared).for_run("ada")
        paused = await run(is_streamed, agent, "Hi", session=CrdtSession("s", shared), **given)
        state = await RunState.from_string(agent, paused.to_state().to_string())
        state.approve(state.get_interruptions()[0])
        await run(is_streamed, agent, state, session=CrdtSession("s", shared))
        await CrdtSession("s", shared).add_items([{"role": "user", "content": "insulin" * 50_000}])
        await CrdtSession("s", shared, about="bob").add_items([{"content": "tennis"}])

    asyncio.run(converse())
    assert marks(shared, events, "insulin") == {"sessions": {("ada",)}, "runs": {("ada",)}}
    assert marks(shared, events, "tennis") == {"sessions": {("bob",)}}
