"""Watches a run of a LangChain agent, and stores its outcome after all middleware.

No hook of middleware is the last in every order, and ``after_agent`` would add a step to the
agent's streams. So a callback is added to the running graph. LangGraph has no public way to that:
``_running_loop`` is the only place that finds it. If it fails, each call of the model counts as a
run of its own, which needs only public hooks, but misses what middleware does after that call.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import cache
from typing import Any

from langchain_core.callbacks import BaseCallbackHandler
from langgraph.config import get_config
from langgraph.errors import GraphBubbleUp

from crdtmem.agent.conversation import Conversation, unanswered
from crdtmem.agent.memories import Memories
from crdtmem.agent.outcome import (
    as_sent,
    is_broken_off,
    is_in_tool,
    note_inner_answer,
    user_texts,
)
from crdtmem.api.facts.messages import Message
from crdtmem.synchronous.reach import sync_method

_log = logging.getLogger("crdtmem.agent")


class _SentMessages(BaseCallbackHandler):
    """Collects the messages that reach a model, after the innermost middleware."""

    run_inline = True

    def __init__(self) -> None:
        self.messages: list[Any] = []

    def on_chat_model_start(self, serialized: Any, messages: Any, **_: Any) -> None:
        self.messages += messages[0]

    def form_of(self, question: Message) -> list[Message]:
        if same := [one for one in self.messages if one.id == question.id]:
            return as_sent([question], [question.text], user_texts(same[-1:]))
        return [question] if any(question.text in one for one in user_texts(self.messages)) else []


class AsyncRun(BaseCallbackHandler):
    """The turn of one run on an event loop."""

    raise_error = True

    def __init__(self, chat: Conversation, loop: Any, state: list[Any]) -> None:
        self._chat = chat
        self._loop = loop
        self._state = state
        self._first_texts = {one.id: one.text for one in self._messages()}
        self._last_ids: set[str] = set()
        self._questions: list[Message] = []
        self._memories: Memories | None = None
        callers = get_config()["configurable"].get("checkpoint_ns", "").split("|")
        self._stores = not (is_in_tool() or any(one.startswith("tools:") for one in callers))

    @classmethod
    def current(cls, chat: Conversation, state: list[Any]) -> AsyncRun:
        """Return the run that is calling a model; its first call begins the watch."""
        if (loop := _running_loop()) is None:
            return cls(chat, None, state)
        for known in loop.manager.handlers:
            if isinstance(known, cls) and known._chat._memory is chat._memory:
                return known
        run = cls(chat, loop, state)
        loop.manager.handlers = [*loop.manager.handlers, run]
        return run

    def _messages(self) -> Any:
        return self._state if self._loop is None else self._loop.channels["messages"].get()

    async def arecall(self, spoken: list[Any]) -> Memories:
        """Return the memories for a call of the model."""
        return await self._chat._recall_for_run(spoken, is_users=self._stores)

    recall = sync_method(arecall)
    """Do the same as ``arecall``, and block."""

    @contextmanager
    def calling_model(self, spoken: list[Any], memories: Memories) -> Iterator[None]:
        """Note the user's messages in the form that the model accepts within a block."""
        callbacks: Any = get_config()["callbacks"]
        callbacks.add_handler(sent := _SentMessages())
        try:
            yield
        finally:
            callbacks.remove_handler(sent)
        if self._memories is None:
            self._questions = [form for one in unanswered(spoken) for form in sent.form_of(one)]
        self._memories = replace(memories, began=(self._memories or memories).began)
        self._last_ids = {one.id for one in self._messages()}

    async def anote_response(self, response: Any) -> None:
        """Store the turn so far, if the end of the run cannot be watched."""
        if self._loop is None:
            self._state = [*self._state, *response.result]
            await self._store(is_answered=not getattr(self._state[-1], "tool_calls", None))

    note_response = sync_method(anote_response)
    """Do the same as ``anote_response``, and block."""

    async def _store(self, *, is_answered: bool) -> None:
        memories, self._memories = self._memories, None
        if memories is not None and is_answered and not self._stores:
            await note_inner_answer(self._chat, memories)
        if memories is None or not self._stores:
            return
        final = {one.id: one for one in self._messages()}
        questions = []
        for one in self._questions:
            if one.id in final and final[one.id].text != self._first_texts.get(one.id):
                questions += as_sent([one], [one.text], user_texts([final[one.id]]))
            elif one.id in final or one.id not in self._last_ids:  # A summary may have replaced it.
                questions.append(one)
        new = [one for one in final.values() if one.type == "ai" and one.id not in self._last_ids]
        ending = new[-1].response_metadata if new else {}
        if is_broken_off(ending.get("finish_reason"), ending.get("stop_reason")):
            return
        await self._chat._store_outcome(questions, new[-1] if new and is_answered else "", memories)

    async def on_chain_end(self, outputs: Any, **_: Any) -> None:
        """Store the turn; after an interrupt, only the user's message."""
        await self._store(is_answered=self._loop.status == "done")

    async def on_chain_error(self, error: BaseException, **_: Any) -> None:
        """Store the user's message if the run can go on from a later message, as in a hand-off."""
        last = self._messages()[-1:]
        has_tools = any(one.type == "tool" or getattr(one, "tool_calls", None) for one in last)
        if isinstance(error, GraphBubbleUp) or (has_tools and isinstance(error, Exception)):
            await self._store(is_answered=False)


class BlockingRun(AsyncRun):
    """The turn of one run of ``invoke`` or ``stream``."""

    on_chain_end: Any = sync_method(AsyncRun.on_chain_end)
    on_chain_error: Any = sync_method(AsyncRun.on_chain_error)


def in_users_turn(chat: Conversation) -> AbstractContextManager[None]:
    """Return a block within the turn of a user whom only another adapter of the agent names."""
    loop = None if chat._user else _running_loop()
    for run in loop.manager.handlers if loop else ():
        if isinstance(run, AsyncRun) and run._chat._user:
            return run._chat._during(run._memories)
    return nullcontext()


def _running_loop() -> Any:
    """Return LangGraph's private loop; ``None`` if it is gone, or lacks a part that is used."""
    try:
        loop = get_config()["configurable"]["__pregel_call"].keywords["schedule_task"].__self__
        _ = loop.manager.handlers, loop.channels["messages"].get, loop.status
    except (AttributeError, KeyError, TypeError):
        _warn_once()
        return None
    return loop


@cache
def _warn_once() -> None:
    _log.warning(
        "this version of LangGraph does not show CrdtMemory the end of a run, so a turn is stored "
        "when the model answers, even if middleware blocks or redacts it later: upgrade crdtmem, "
        "or pass a store_filter"
    )
