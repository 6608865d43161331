"""Long-term memory for LangChain's ``create_agent``, as middleware over ``AgentMemory``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from langchain.agents.middleware import AgentMiddleware, ModelRequest, ModelResponse
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import BaseMessage, SystemMessage, ToolMessage
from langchain_core.tools import StructuredTool
from langgraph.config import get_config
from langgraph.runtime import get_runtime
from langgraph.types import Command

from crdtmem.agent.adapter_names import OfferedTool, adapter_name, offered_tools
from crdtmem.agent.agent_memory import AgentMemory
from crdtmem.agent.conversation import Conversation
from crdtmem.agent.memories import (
    Memories,
    Place,
    appended,
    message_index,
    placed,
    prepended,
    tagged,
)
from crdtmem.agent.outcome import running_tool
from crdtmem.errors import InvalidValue
from crdtmem.integrations.langchain_run import AsyncRun, BlockingRun, in_users_turn
from crdtmem.learning.extractor import Extractor
from crdtmem.learning.model_extractor import ModelExtractor
from crdtmem.recall.model_errors import check_finish
from crdtmem.synchronous.reach import AnyMemory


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

    With ``team=`` the agent's name is its author, and a run needs no user. ``name`` tells several
    ``CrdtMemory`` of one agent apart, and precedes the names of the tools.

    The user's message and the last answer are stored when the run ends, after all other middleware
    has changed them. The extractor's output appears in none of the agent's streams.

    - A failed run stores no answer. It stores the message only if it failed in or directly after a
      tool, since it can be resumed from there. A stream that is closed early stores nothing.
    - An interrupt stores the message. The resumed run stores the answer if it calls the model.
    - An agent inside a tool receives memories but stores no turn. If it is unnamed, it shares
      findings under the outer agent's name.
    - A message that is sent again with the same ``id`` replaces its turn.
    - The middleware cannot see an enclosing graph redact an answer or write an instruction as a
      ``HumanMessage``. Use ``store_filter`` for those cases.
    - A team learns a tool's result after the middleware listed later has changed it, unless its
      status is ``"error"``. If two tools have the same name, the model gets the last.
    - Detecting the end of a run needs a private LangGraph API. Without it, the middleware logs a
      warning and stores each answer before ``after_model`` or ``after_agent`` can redact it.
    """

    def __init__(
        self,
        memory: AnyMemory | AgentMemory,
        extractor: BaseChatModel | Extractor | None = None,
        *,
        user: str = "",
        tools: bool = True,
        place: Place | None = None,
        name: str = "",
        **options: Any,
    ) -> None:
        if isinstance(extractor, BaseChatModel):
            extractor = _extractor_of(extractor)
        self._place = place
        self.memory = AgentMemory.given(memory, extractor, place=place, **options)
        """The ``AgentMemory``, by which to wait for learning, and to close."""
        self._offered = [
            (one, self._tool(one)) for one in offered_tools(self.memory, name) if tools
        ]
        self.tools = [tool for _, tool in self._offered]
        self._user = user
        self._own_name = name

    @property
    def name(self) -> str:
        """The middleware's name, which LangChain requires to be unique within an agent."""
        usual, space = type(self).__name__, self.memory._space
        # A subclass may add nodes to the graph, whose names are in checkpoints.
        if type(self) is CrdtMemory and space != ("memories",):
            usual = "-".join([usual, *space])
        return adapter_name(usual, self.memory, self._own_name)

    def _conversation(self) -> Conversation:
        configured, context = get_config().get("configurable", {}), get_runtime().context
        if not isinstance(context, Mapping):
            context = {"user_id": getattr(context, "user_id", None)}
        users = (context.get("user_id"), configured.get("user_id"), self._user)
        user = next((one for one in users if one not in (None, "")), "")
        if user == "" and self.memory.team is None:
            raise InvalidValue(
                "this run of the agent names no user",
                hint='pass {"configurable": {"user_id": "alice"}}, or CrdtMemory(…, user="alice")',
            )
        author = get_config().get("metadata", {}).get("lc_agent_name", "")
        return self.memory.of(str(user), configured.get("thread_id") or "", author=author)

    def _tool(self, tool: OfferedTool) -> StructuredTool:
        def call(**given: Any) -> str:
            return self._conversation().call_tool(tool.inner_name, given)

        async def acall(**given: Any) -> str:
            return await self._conversation().acall_tool(tool.inner_name, given)

        return StructuredTool.from_function(
            call, acall, tool.name, tool.description, args_schema=tool.parameters
        )

    def wrap_tool_call(self, request: Any, handler: Callable[[Any], Any]) -> Any:
        """Run a tool as part of its turn, so that it cannot bring an erased user's words back."""
        chat, call = self._conversation(), request.tool_call
        with in_users_turn(chat), chat._during(request.state["messages"]), running_tool():
            result = handler(request)
            if self.memory.team and (text := _result_text(result, call["id"])):
                chat.note_tool_result(call["name"], call["args"], text)
        return result

    async def awrap_tool_call(self, request: Any, handler: Callable[[Any], Awaitable[Any]]) -> Any:
        """Do the same as ``wrap_tool_call`` on an event loop."""
        chat, call = self._conversation(), request.tool_call
        with in_users_turn(chat), chat._during(request.state["messages"]), running_tool():
            result = await handler(request)
            if self.memory.team and (text := _result_text(result, call["id"])):
                await chat.anote_tool_result(call["name"], call["args"], text)
        return result

    def _prepared(self, request: ModelRequest, memories: Memories) -> ModelRequest:
        """Return a request with the memories, and without the tools that this run cannot use."""
        chat = self._conversation()
        if useless := {id(tool) for one, tool in self._offered if not one.works_in(chat)}:
            request = request.override(
                tools=[one for one in request.tools if id(one) not in useless]
            )
        return _with_memories(request, placed(memories, self._place))

    def wrap_model_call(
        self, request: ModelRequest, handler: Callable[[ModelRequest], ModelResponse]
    ) -> ModelResponse:
        """Call the model with the memories. The turn is stored when the run ends."""
        run = BlockingRun.current(self._conversation(), request.state["messages"])
        spoken = _spoken(request)
        memories = run.recall(spoken)
        with run.calling_model(spoken, memories):
            response = handler(self._prepared(request, memories))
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
            response = await handler(self._prepared(request, memories))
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


def _result_text(result: Any, call_id: str) -> str:
    """Return the text of a tool's result, also within a ``Command``; empty after a failure."""
    if isinstance(result, Command) and isinstance(result.update, Mapping):
        result = result.update.get("messages")
    for one in result if isinstance(result, list) else [result]:
        if isinstance(one, ToolMessage) and one.tool_call_id == call_id and one.status != "error":
            return str(one.text)
    return ""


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
