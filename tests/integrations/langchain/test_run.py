"""A stream that is left early loses nothing that the guards have passed, and logs the rest."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, closing

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import after_agent, after_model, wrap_model_call
from langchain_core.language_models import FakeListChatModel
from langgraph.checkpoint.memory import InMemorySaver

from crdtmem import Shared
from crdtmem.integrations.langchain import CrdtMemory
from tests.integrations.remembered import stored

SAID, ANSWER = "I am allergic to peanuts.", "Noted."
ENDS = {
    "updates": lambda chunk: "model" in chunk,
    "values": lambda chunk: chunk["messages"][-1].type == "ai",
}


def leave(is_async, model, others, mode, is_last):
    """Stream a run until a chunk; return all that is stored."""

    async def read(agent):
        async with aclosing(agent.astream({"messages": SAID}, stream_mode=mode)) as stream:
            async for chunk in stream:
                if is_last(chunk):
                    return

    with Shared("memory:") as shared:
        middleware = [CrdtMemory(shared, user="alice", tools=False), *others]
        agent = create_agent(model, middleware=middleware)
        if is_async:
            asyncio.run(read(agent))
        else:
            with closing(agent.stream({"messages": SAID}, stream_mode=mode)) as stream:
                next(filter(is_last, stream))
        return stored(shared)


def noting(**options):
    return FakeListChatModel(responses=[ANSWER], **options)


@pytest.mark.parametrize("is_async", [False, True], ids=["stream", "astream"])
@pytest.mark.parametrize("mode", ENDS)
def test_turn_is_stored_if_no_middleware_follows_the_answer(mode, is_async, caplog):
    assert leave(is_async, noting(), [], mode, ENDS[mode]) == [SAID, ANSWER]
    assert not caplog.text


@pytest.mark.sampled
@pytest.mark.parametrize("is_async", [False, True], ids=["stream", "astream"])
@pytest.mark.parametrize("hook", [after_model, after_agent], ids=["after_model", "after_agent"])
@pytest.mark.parametrize("mode", ENDS)
def test_answer_that_a_guard_has_not_seen_is_dropped_with_a_warning(mode, hook, is_async, caplog):
    guard = hook(lambda state, runtime: None, name="guard")
    assert leave(is_async, noting(), [guard], mode, ENDS[mode]) == [SAID]
    assert "an answer is not stored" in caplog.text


@pytest.mark.parametrize("is_async", [False, True], ids=["stream", "astream"])
def test_answer_is_stored_as_the_last_guard_has_left_it(is_async):
    def redact(state, runtime):
        return {"messages": [state["messages"][-1].model_copy(update={"content": "[redacted]"})]}

    guards = [after_model(redact)]
    found = leave(is_async, noting(), guards, "updates", lambda one: "redact.after_model" in one)
    assert found == [SAID, "[redacted]"]


def test_message_is_stored_if_the_caller_leaves_at_the_first_token():
    assert leave(True, noting(sleep=0.2), [], "messages", lambda _: True) == [SAID]


def test_failed_run_logs_its_dropped_message(caplog):
    with Shared("memory:") as shared:
        middleware = [CrdtMemory(shared, user="alice", tools=False)]
        with pytest.raises(IndexError):
            create_agent(FakeListChatModel(responses=[]), middleware=middleware).invoke(
                {"messages": SAID}
            )
        assert stored(shared) == []
    assert "a turn drops 1 message: its run has failed with IndexError" in caplog.text


@pytest.mark.parametrize("fails", ["guard", "late guard", "model"])
@pytest.mark.parametrize("order", [1, -1], ids=["in order", "reversed"])
def test_failed_run_stores_its_message_once_unless_a_guard_blocked_it(fails, order):
    failures = [fails]

    def fail(name):
        if name in failures:
            raise ConnectionError(failures.pop())

    class Flaky(FakeListChatModel):
        def _call(self, *_, **__):
            return fail("model") or ANSWER

    guard = wrap_model_call(lambda request, handler: fail("guard") or handler(request), name="a")
    late = wrap_model_call(
        lambda request, handler: [handler(request), fail("late guard")][0], name="b"
    )
    with Shared("memory:") as shared:
        middleware = [late, CrdtMemory(shared, user="alice", tools=False), guard][::order]
        agent = create_agent(
            Flaky(responses=[]), middleware=middleware, checkpointer=InMemorySaver()
        )
        thread = {"configurable": {"thread_id": "may"}}
        with pytest.raises(ConnectionError):
            agent.invoke({"messages": SAID}, thread)
        assert stored(shared) == [SAID] * (fails == "model")
        agent.invoke({"messages": "Hello?"}, thread)
        assert stored(shared) == ["Hello?", *[SAID] * (fails == "model"), ANSWER]
