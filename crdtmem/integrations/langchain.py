"""Long-term memory for LangChain's ``create_agent``, as middleware over ``AgentMemory``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any

from langchain.agents.middleware import AgentMiddleware, ModelRequest, ModelResponse
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import BaseMessage, SystemMessage
from langchain_core.tools import StructuredTool
from langgraph.config import get_config
from langgraph.runtime import get_runtime

from crdtmem.api.learning.extractor import Extractor
from crdtmem.errors import InvalidValue
from crdtmem.integrations.agent_memory import AgentMemory
from crdtmem.integrations.conversation import Conversation
from crdtmem.integrations.langchain_run import AsyncRun, BlockingRun
from crdtmem.integrations.memories import (
    Memories,
    Place,
    appended,
    message_index,
    placed,
    prepended,
    tagged,
)
from crdtmem.integrations.memory_tools import TOOLS, parameters_of
from crdtmem.integrations.outcome import running_tool
from crdtmem.integrations.reach import AnyMemory
from crdtmem.recall.model_errors import check_finish
from crdtmem.recall.model_extractor import ModelExtractor


class CrdtMemory(AgentMiddleware):
    """Puts memories into each call of the model, stores the turns, and learns from them.

    ```python
    memory = CrdtMemory("sqlite:///agents.db", model, place="message")
    agent = create_agent(model, middleware=[memory])
    agent.invoke({"messages": "I moved to Oslo."}, {"configurable": {"user_id": "alice"}})
    ```

    The user is ``user_id`` of the run's context or configuration, or else ``user``. The
    conversation is its ``thread_id``. ``extractor`` is a chat model or an ``Extractor``.
    ``tools=False`` withholds the tools remember, recall and forget. ``options`` are those of
    ``AgentMemory``, which may also be passed as ``memory``.
    ``place`` is one of them, and overrides that of a passed ``AgentMemory``.
    """

    def __init__(
        self,
        memory: AnyMemory | AgentMemory,
        extractor: BaseChatModel | Extractor | None = None,
        *,
        user: str = "",
        tools: bool = True,
        place: Place | None = None,
        **options: Any,
    ) -> None:
        if isinstance(extractor, BaseChatModel):
            extractor = _extractor_of(extractor)
        self._place = place
        self.memory = AgentMemory.given(memory, extractor, place=place, **options)
        """The ``AgentMemory``, by which to wait for learning, and to close."""
        self.tools = [self._tool(name) for name in TOOLS] if tools else []
        self._user = user

    def _conversation(self) -> Conversation:
        configured, context = get_config().get("configurable", {}), get_runtime().context
        if not isinstance(context, Mapping):
            context = {"user_id": getattr(context, "user_id", None)}
        users = (context.get("user_id"), configured.get("user_id"), self._user)
        user = next((one for one in users if one not in (None, "")), None)
        if user is None:
            raise InvalidValue(
                "this run of the agent names no user",
                hint='pass {"configurable": {"user_id": "alice"}}, or CrdtMemory(…, user="alice")',
            )
        return self.memory.of(str(user), configured.get("thread_id") or "")

    def _tool(self, name: str) -> StructuredTool:
        argument, description = TOOLS[name]

        def call(**given: Any) -> str:
            return self._conversation().call_tool(name, given.get(argument))

        async def acall(**given: Any) -> str:
            return await self._conversation().acall_tool(name, given.get(argument))

        return StructuredTool.from_function(
            call, acall, name, description, args_schema=parameters_of(name)
        )

    def wrap_tool_call(self, request: Any, handler: Callable[[Any], Any]) -> Any:
        """Run a tool as part of its turn, so that it cannot bring an erased user's words back."""
        with self._turn_of(request), running_tool():
            return handler(request)

    async def awrap_tool_call(self, request: Any, handler: Callable[[Any], Awaitable[Any]]) -> Any:
        """Do the same as ``wrap_tool_call`` on an event loop."""
        with self._turn_of(request), running_tool():
            return await handler(request)

    def _turn_of(self, request: Any) -> AbstractContextManager[None]:
        return self._conversation()._during(request.state["messages"])

    def wrap_model_call(
        self, request: ModelRequest, handler: Callable[[ModelRequest], ModelResponse]
    ) -> ModelResponse:
        """Call the model with the memories. The turn is stored when the run ends."""
        run = BlockingRun.current(self._conversation(), request.state["messages"])
        spoken = _spoken(request)
        memories = run.recall(spoken)
        with run.calling_model(spoken, memories):
            response = handler(_with_memories(request, placed(memories, self._place)))
        run.note_response(response)
        return response

    async def awrap_model_call(
        self, request: ModelRequest, handler: Callable[[ModelRequest], Awaitable[ModelResponse]]
    ) -> ModelResponse:
        """Do the same as ``wrap_model_call`` on an event loop."""
        run = AsyncRun.current(self._conversation(), request.state["messages"])
        spoken = _spoken(request)
        memories = await run.arecall(spoken)
        with run.calling_model(spoken, memories):
            response = await handler(_with_memories(request, placed(memories, self._place)))
        await run.anote_response(response)
        return response


def _extractor_of(model: BaseChatModel) -> ModelExtractor:
    """Return an extractor that calls a model in a thread: its async client belongs to one loop."""
    name = getattr(model, "model_name", None) or getattr(model, "model", None) or model.get_name()

    def complete(instructions: str, question: str) -> str:
        answer = model.invoke([("system", instructions), ("user", question)])
        check_finish(
            *map(answer.response_metadata.get, ("finish_reason", "stop_reason")),
            answer.additional_kwargs.get("refusal") and "refusal",
        )
        return str(answer.text)

    return ModelExtractor.using(complete, str(name))


def _spoken(request: ModelRequest) -> list[BaseMessage]:
    """Return the messages without those that middleware adds in the user's name, as a summary."""
    return [one for one in request.messages if "lc_source" not in one.additional_kwargs]


def _with_memories(request: ModelRequest, memories: Memories) -> ModelRequest:
    """Return a request with the memories at their place; the agent's state keeps its messages."""
    if not memories.text:
        return request
    messages = [*request.messages]
    if (at := message_index(memories, messages)) is not None:
        content = prepended(messages[at].content, tagged(memories))
        messages[at] = messages[at].model_copy(update={"content": content})
        return request.override(messages=messages)
    system = request.system_message or SystemMessage("")
    content = appended(system.content, memories.text)
    return request.override(system_message=system.model_copy(update={"content": content}))
