"""Runs of the Agents SDK become events, with the threads, errors and approvals of their agents."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from typing import Any

import httpx2
import pytest
from agents import (
    Agent,
    GuardrailFunctionOutput,
    OpenAIChatCompletionsModel,
    OpenAIResponsesModel,
    RunConfig,
    Runner,
    function_span,
    function_tool,
    input_guardrail,
    trace,
)
from agents.testing import ScriptedModel, assistant_message, function_call
from agents.tracing import set_trace_processors
from openai import AsyncOpenAI

from crdtmem import Shared
from crdtmem.integrations.openai import CrdtEvents
from tests.integrations.openai.marks import repeats_run_sync

THREAD = RunConfig(group_id="ada")


@function_tool
def weather(city: str) -> str:
    """Return the weather."""
    if city == "Nowhere":
        raise ValueError("no such city")
    return f"rain in {city}"


@function_tool(needs_approval=True)
def pay(amount: int) -> str:
    """Pay once a person agrees."""
    return "paid"


@input_guardrail
def polite(context: Any, agent: Any, given: Any) -> GuardrailFunctionOutput:
    """Let everything pass."""
    return GuardrailFunctionOutput(output_info=None, tripwire_triggered=False)


@pytest.fixture
def memory() -> Iterator[Shared]:
    with Shared("memory:") as shared:
        yield shared
        set_trace_processors([])


@pytest.fixture
def events(memory: Shared) -> CrdtEvents:
    made = CrdtEvents(memory)
    set_trace_processors([made])
    return made


def written(memory: Shared, events: CrdtEvents) -> list[Any]:
    events.close()
    return memory.run(lambda held: held.space("runs").stream("events").read()).events


@pytest.mark.smoke
@repeats_run_sync
def test_calls_handoffs_and_approvals_are_events(memory: Shared, events: CrdtEvents) -> None:
    buying = ScriptedModel(
        [[function_call("pay", {"amount": 3}, call_id="3")], [assistant_message("Ok")]]
    )
    buyer = Agent(name="buyer", model=buying, tools=[pay])
    calls = [function_call("weather", {"city": city}, call_id=city) for city in ("Oslo", "Nowhere")]
    handing = function_call("transfer_to_buyer", {}, call_id="2")
    guide = Agent(
        name="guide", model=ScriptedModel([calls, [handing]]), tools=[weather], handoffs=[buyer],
        input_guardrails=[polite],
    )  # fmt: skip
    asked = Runner.run_sync(guide, "Go", run_config=THREAD)
    state = asked.to_state()
    state.approve(asked.interruptions[0])
    assert Runner.run_sync(guide, state, run_config=THREAD).final_output == "Ok"
    found = written(memory, events)
    assert {event.key for event in found} == {"ada"}
    kinds = [event.kind for event in found]
    assert kinds[0] == "guardrail"
    assert kinds[5:] == ["handoff", "call", "approval", "call", "result"]
    named = {event.dot: event for event in found}
    answered = {(event.kind, named[event.answers].value) for event in found if event.answers}
    assert answered == {
        ("result", '{"city":"Oslo"}'), ("error", '{"city":"Nowhere"}'),
        ("approval", '{"amount":3}'), ("result", '{"amount":3}'),
    }  # fmt: skip
    assert found[-1].headers == {"tool": "pay", "agent": "buyer"}
    assert found[-1].value == "paid"


def test_cancelled_call_ends_with_an_error(memory: Shared, events: CrdtEvents) -> None:
    async def run() -> None:
        begun = asyncio.Event()

        @function_tool
        async def sleep() -> None:
            """Sleep for ever."""
            begun.set()
            await asyncio.Event().wait()

        model = ScriptedModel([[function_call("sleep", {}, call_id="1")]])
        task = asyncio.create_task(Runner.run(Agent(name="a", model=model, tools=[sleep]), "Go"))
        await begun.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(run())
    call, error = written(memory, events)
    assert (error.kind, error.answers) == ("error", call.dot)


def test_span_of_a_program_without_an_event_loop_is_a_call(
    memory: Shared, events: CrdtEvents
) -> None:
    with trace("report", group_id="ada"), function_span("lookup", input="hotels") as span:
        span.span_data.output = "three"
    call, result = written(memory, events)
    assert (call.kind, call.value, call.key) == ("call", "hotels", "ada")
    assert (result.kind, result.value, result.answers) == ("result", "three", call.dot)


def answer_of(request: httpx2.Request) -> httpx2.Response:
    """Answer as the two interfaces of a model server do."""
    if request.url.path.endswith("/responses"):
        text = {"type": "output_text", "text": "Hello!", "annotations": []}
        said = {
            "type": "message",
            "id": "1",
            "role": "assistant",
            "status": "completed",
            "content": [text],
        }
        return httpx2.Response(200, json={
            "id": "r", "object": "response", "created_at": 1, "model": "m", "output": [said],
            "parallel_tool_calls": True, "tool_choice": "auto", "tools": [],
        })  # fmt: skip
    about = {"id": "c", "created": 1, "model": "m"}
    if json.loads(request.content).get("stream"):
        part = {
            "index": 0,
            "delta": {"role": "assistant", "content": "Hello!"},
            "finish_reason": "stop",
        }
        chunk = {**about, "object": "chat.completion.chunk", "choices": [part]}
        lines = f"data: {json.dumps(chunk)}\n\ndata: [DONE]\n\n"
        return httpx2.Response(200, text=lines, headers={"Content-Type": "text/event-stream"})
    choice = {
        "index": 0,
        "message": {"role": "assistant", "content": "Hello!"},
        "finish_reason": "stop",
    }
    return httpx2.Response(200, json={**about, "object": "chat.completion", "choices": [choice]})


@pytest.mark.parametrize(
    ("kind", "streams"),
    [
        (OpenAIResponsesModel, False),
        (OpenAIChatCompletionsModel, False),
        (OpenAIChatCompletionsModel, True),
    ],
)
def test_answers_of_both_interfaces_are_events(
    memory: Shared, events: CrdtEvents, kind: Any, streams: bool
) -> None:
    async def run() -> None:
        transport = httpx2.MockTransport(answer_of)
        async with httpx2.AsyncClient(transport=transport) as http:
            client = AsyncOpenAI(api_key="none", base_url="http://model.test", http_client=http)
            agent = Agent(name="a", model=kind("m", client))
            if streams:
                async for _ in Runner.run_streamed(agent, "Hi").stream_events():
                    pass
            else:
                await Runner.run(agent, "Hi")

    asyncio.run(run())
    (answer,) = written(memory, events)
    assert (answer.kind, answer.value) == ("answer", "Hello!")
