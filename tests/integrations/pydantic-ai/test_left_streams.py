"""A stream that is left early loses nothing that the guards have passed."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from pydantic_ai import Agent, PartStartEvent
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.models.function import FunctionModel

from crdtmem import Shared
from crdtmem.integrations.pydantic_ai import CrdtMemory
from tests.integrations.remembered import stored
from tests.integrations.situations import CLEAN, RAW, redact


class Redacting(AbstractCapability):
    async def prepare_model_request(self, ctx, request_context):
        (request,) = request_context.messages
        parts = [replace(one, content=redact(one.content)) for one in request.parts]
        return replace(request_context, messages=[replace(request, parts=parts)])


async def endless(*_):
    yield "No"
    await asyncio.Event().wait()


async def leave_text(agent):
    async with agent.run_stream(RAW) as result:
        async for _ in result.stream_text(delta=True, debounce_by=None):
            break


async def leave_events(agent):
    async with agent.run_stream_events(RAW) as events:
        async for event in events:
            if isinstance(event, PartStartEvent):
                break


def left(leave, *others):
    with Shared("memory:") as shared:
        capabilities = [CrdtMemory(shared, user="alice"), *others]
        agent = Agent(FunctionModel(stream_function=endless), capabilities=capabilities)
        asyncio.run(leave(agent))
        return stored(shared)


@pytest.mark.parametrize("leave", [leave_text, leave_events])
def test_message_is_stored_if_no_guard_follows(leave):
    assert left(leave) == [RAW]


def test_message_is_stored_as_the_model_has_got_it():
    assert left(leave_text, Redacting()) == [CLEAN]


def test_message_whose_redaction_is_unknown_is_dropped_with_a_warning(caplog):
    assert left(leave_events, Redacting()) == []
    assert "a turn drops 1 message" in caplog.text
