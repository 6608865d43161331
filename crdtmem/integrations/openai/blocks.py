"""Tells whether a provider has blocked an answer that the OpenAI Agents SDK returns as any other.

A filter may end a chat completion after some text, and a guardrail may replace the text. Only
``finish_reason`` says so, which the SDK drops. So the method by which its models fetch a completion
is wrapped, once for each class. Outside a watched call, the wrapper changes nothing.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from typing import Any, Final

from crdtmem.agent import was_blocked

_FETCHERS: Final = (
    ("agents.models.openai_chatcompletions", "OpenAIChatCompletionsModel", "_fetch_response"),
    ("agents.extensions.models.litellm_model", "LitellmModel", "_fetch_response"),
    ("agents.extensions.models.any_llm_model", "AnyLLMModel", "_fetch_chat_response"),
)
"""Module, class and method. The optional modules count once the program has imported them."""


@dataclass(slots=True)
class _Call:
    is_blocked: bool = False


_call: ContextVar[_Call | None] = ContextVar("crdtmem_model_call", default=None)


def watch_next_call() -> None:
    """Watch the model's call that follows in this task. The input filter calls this."""
    _call.set(_Call())
    for module, kind, method in _FETCHERS:
        owner = getattr(sys.modules.get(module), kind, None)
        fetch = getattr(owner, method, None)
        if fetch is not None and not hasattr(fetch, "reports_blocks"):
            setattr(owner, method, _reporting(fetch))


def is_blocked_answer(response: Any) -> bool:
    """Return whether the ``ModelResponse`` of the watched call is a refusal, or was filtered."""
    return ((call := _call.get()) is not None and call.is_blocked) or was_blocked(response)


def _reporting(fetch: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    @wraps(fetch)
    async def reporting(*given: Any, **named: Any) -> Any:
        fetched = await fetch(*given, **named)
        if (call := _call.get()) is None:
            return fetched
        # The last attempt counts: a model of the program may fall back on another provider.
        if isinstance(fetched, tuple):
            call.is_blocked = False
            return fetched[0], _Chunks(fetched[1], call)
        call.is_blocked = was_blocked(fetched)
        return fetched

    vars(reporting)["reports_blocks"] = True
    return reporting


class _Chunks:
    """The stream of a chat completion, whose chunks are read for a block as they pass."""

    def __init__(self, stream: Any, call: _Call) -> None:
        self._stream = stream
        self._chunks = aiter(stream)
        self._call = call

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def __aiter__(self) -> AsyncIterator[Any]:
        return self

    async def __anext__(self) -> Any:
        chunk = await anext(self._chunks)
        if any(
            getattr(one, "finish_reason", None) for one in getattr(chunk, "choices", None) or ()
        ):
            self._call.is_blocked |= was_blocked(chunk)
        return chunk
