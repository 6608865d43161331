"""``CrdtMemory``: the memory service and plugin for ADK, over ``AgentMemory``.

ADK stores nothing in a memory service by itself, and does not tell it which answer its memories
went into. So ``CrdtMemory`` is also a plugin, which does both.
"""

from __future__ import annotations

import threading
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, Final

from cachetools import FIFOCache
from google.adk.events import Event, get_active_events
from google.adk.memory.base_memory_service import BaseMemoryService, SearchMemoryResponse
from google.adk.memory.memory_entry import MemoryEntry
from google.adk.models import BaseLlm, LLMRegistry
from google.adk.plugins import BasePlugin
from google.adk.tools import BaseTool
from google.genai import types

from crdtmem import (
    AgentMemory,
    Conversation,
    Extractor,
    InvalidValue,
    Turn,
)
from crdtmem.agent import (
    AnyMemory,
    Message,
    OfferedTool,
    Place,
    adapter_name,
    calling_user,
    ending_with,
    find_turns_by,
    is_in_tool,
    line_of,
    offered_tools,
    user_text,
)
from crdtmem.integrations.adk.events import (
    is_resumed,
    own_events,
    question_of,
    rewound,
    text_of,
    transcript_of,
    user_content,
)
from crdtmem.integrations.adk.extractor import extractor_of
from crdtmem.integrations.adk.requests import Request, said_in
from crdtmem.integrations.adk.run import Run, is_called_by_tool

_OPEN_RUNS: Final = 1_000
"""A run that fails or is left may call no last hook, so only the latest runs are kept."""

_turn_of_tool: ContextVar[Turn | None] = ContextVar("crdtmem_adk_turn", default=None)
"""Needs no reset: ADK calls a tool and its callbacks in a task that is not the caller's."""
find_turns_by(_turn_of_tool.get)


class CrdtMemory(BaseMemoryService, BasePlugin):
    """A memory service; as a plugin, it puts memories into each model call and stores the turns.

    ```python
    memory = CrdtMemory("sqlite:///agents.db", model)
    app = App(name="shop", root_agent=Agent(name="clerk", model=model), plugins=[memory])
    runner = Runner(app=app, memory_service=memory, session_service=InMemorySessionService())
    ```

    Each app has its own memories of a user; with ``per_app=False`` it reads and writes those of a
    plain ``AgentMemory``. ``extractor`` is a ``BaseLlm``, the name of one, or an ``Extractor``.
    ``options`` are those of ``AgentMemory``, which may also be passed as ``memory``.
    ``place`` is one of them, and overrides that of a passed ``AgentMemory``.

    With ``team=`` the agent's name is its author, and ``users=False`` says that a session's
    ``user_id`` is not a person. ``name`` tells several ``CrdtMemory`` of one app apart, and
    precedes the names of the tools.

    The plugin stores the user's message with the first final response, and each agent's final
    response after all plugins have changed it. The app's name is the ``agent`` scope of the facts.

    For nested and rewound runs, other plugins, and use as a memory service alone, see
    ``docs/frameworks.md#google-adk``.
    """

    def __init__(
        self,
        memory: AnyMemory | AgentMemory,
        extractor: BaseLlm | str | Extractor | None = None,
        *,
        place: Place | None = None,
        name: str = "",
        per_app: bool = True,
        users: bool = True,
        **options: Any,
    ) -> None:
        if isinstance(extractor, str):
            extractor = extractor_of(LLMRegistry.new_llm(extractor))
        elif isinstance(extractor, BaseLlm):
            extractor = extractor_of(extractor)
        self._place = place
        self.memory = AgentMemory.given(memory, extractor, place=place, **options)
        """The ``AgentMemory``, by which to wait for learning, and to close."""
        if not users and self.memory.team is None:
            raise InvalidValue("users=False needs a team", hint='pass team="scouts" too')
        BasePlugin.__init__(self, adapter_name("crdtmem", self.memory, name))
        self._per_app, self._has_users = per_app, users
        self.tools = [_Tool(one, self) for one in offered_tools(self.memory, name)]
        """The tools remember, recall and forget for the session's user, and those of the team."""
        self._runs = FIFOCache[str, Run](_OPEN_RUNS)
        self._nested = FIFOCache[str, bool](_OPEN_RUNS)
        # ``Runner.run`` gives each run a thread of its own.
        self._lock = threading.Lock()

    def _run_of(self, invocation_id: str) -> Run | None:
        with self._lock:
            return self._runs.get(invocation_id)

    def _of(self, app: str, user: str, conversation: str = "", author: str = "") -> Conversation:
        """Return the conversation of a session's ``user_id``, the only user that ADK knows."""
        user, app = user_text(user) if self._has_users else "", app if self._per_app else ""
        return self.memory.of(user, conversation, agent=app, author=author)

    def _conversation(self, session: Any, author: str = "") -> Conversation:
        return self._of(session.app_name, session.user_id, session.id, author)

    def _caller(self, context: Any) -> Turn:
        """Return the turn of a tool's run. After a confirmation, the tool runs before any model."""
        if (run := self._run_of(context.invocation_id)) is None:
            chat = self._conversation(context.session, context.agent_name)
            return chat.turn([question_of(context)], resumes=True)
        return run.turn.for_agent(context.agent_name)

    async def add_session_to_memory(self, session: Any) -> None:
        """Store the turns of a session that are not stored yet.

        Turns keep the times and raw text of their events, so use ``store_filter`` to redact them.
        Each turn that is already stored costs one read. A deleted turn stays deleted while its
        history is retained. Events from before the user's erasure are skipped, as are runs that a
        provider has blocked. In a team, the author is the constructor's ``author``.
        """
        await self._conversation(session).astore(transcript_of(get_active_events(session.events)))

    async def add_events_to_memory(
        self, *, app_name: str, user_id: str, events: Any, session_id: str | None = None, **_: Any
    ) -> None:
        """Store the turns among some events that are not stored yet."""
        await self._of(app_name, user_id, session_id or "").astore(transcript_of(events))

    async def add_memory(self, *, app_name: str, user_id: str, memories: Any, **_: Any) -> None:
        """Store the text of each entry as a fact.

        ``custom_metadata`` is ignored.
        """
        for entry in memories:
            await self._of(app_name, user_id).aremember(text_of(entry.content))

    async def search_memory(self, *, app_name: str, user_id: str, query: str) -> Any:
        """Return the best facts and turns, each with its source, date and state in its text.

        The result has at most ten entries.
        """
        found = await self._of(app_name, user_id).afind(query)
        entries = [MemoryEntry(id=one.id, content=user_content(line_of(one))) for one in found]
        return SearchMemoryResponse(memories=entries)

    async def delete_memory(self, *, app_name: str, user_id: str, memory_id: Any = None) -> None:
        """Delete a fact with its turn, or a turn with its facts."""
        await self._of(app_name, user_id).aforget(memory_id)

    async def before_run_callback(self, *, invocation_context: Any) -> None:
        """Note a run that a tool has started, also one of an agent without this plugin."""
        if _turn_of_tool.get() is not None or is_called_by_tool():
            with self._lock:
                self._nested[invocation_context.invocation_id] = True

    async def before_model_callback(self, *, callback_context: Any, llm_request: Any) -> None:
        """Add the memories to the request, but not to the session."""
        context, question = callback_context, question_of(callback_context)
        # The messages of other agents have the user's role too, so the question is named last.
        said = ending_with(said_in(llm_request), [question])
        run = self._run_of(context.invocation_id) or self._begin(context, said, llm_request)
        request = Request(context, llm_request, question.text)
        memories = await run.turn.for_agent(context.agent_name).arecall(
            said, thinking=request.thinking_in_turn
        )
        request.add(replace(memories, place=self._place or memories.place))
        run.note_call(context.agent_name)

    def _begin(self, context: Any, said: list[Message], request: Any) -> Run:
        chat = self._conversation(context.session)
        with self._lock:
            is_nested = self._nested.pop(context.invocation_id, False)
        parent = context.get_invocation_context()._parent_invocation_id
        is_users = not (is_nested or parent or is_in_tool() or calling_user())
        replaced = rewound(context.session.events) if is_users else []
        run = Run(
            chat.turn(said, is_users=is_users, resumes=is_resumed(context), replaces=replaced)
        )
        with self._lock:
            self._runs[context.invocation_id] = run
        if is_users:
            run.expect(context, request)
        return run

    async def after_model_callback(self, *, callback_context: Any, llm_response: Any) -> None:
        """Note the user's message as the model has accepted it, or reject a blocked turn."""
        if run := self._run_of(callback_context.invocation_id):
            await run.note_response(callback_context.agent_name, llm_response)

    async def on_model_error_callback(
        self, *, callback_context: Any, llm_request: Any, error: BaseException
    ) -> None:
        """Reject the turn if a provider's filter has raised the error."""
        if run := self._run_of(callback_context.invocation_id):
            await run.note_model_error(error)

    async def before_tool_callback(self, *, tool: Any, tool_args: Any, tool_context: Any) -> None:
        """Mark a tool as part of its turn, whose user and rejection count for its sub-agents."""
        outer = _turn_of_tool.get()
        if outer is None or (self._has_users and not outer.user):
            _turn_of_tool.set(self._caller(tool_context))

    async def after_tool_callback(
        self, *, tool: Any, tool_args: Any, tool_context: Any, result: Any
    ) -> None:
        """Pass a tool's result to the team, unless it reports an error in ADK's or MCP's form."""
        fields = result if isinstance(result, dict) else {}
        has_failed = fields.get("error") or fields.get("isError") or fields.get("status") == "error"
        if self.memory.team and result is not None and not has_failed:
            await self._caller(tool_context).anote_tool_result(tool.name, tool_args, result)

    async def on_tool_error_callback(
        self, *, tool: Any, tool_args: Any, tool_context: Any, error: BaseException
    ) -> None:
        """Store the message of a run that is cancelled in a tool: ADK calls no further hook."""
        if not isinstance(error, Exception) and (run := self._run_of(tool_context.invocation_id)):
            await run.accept()

    async def on_event_callback(self, *, invocation_context: Any, event: Event) -> None:
        """Store a final response that no later plugin can change: the caller may stop reading."""
        if (run := self._run_of(event.invocation_id)) is None:
            return
        if event.long_running_tool_ids:
            await run.turn.apause()
        plugins = invocation_context.plugin_manager.plugins
        later = plugins[plugins.index(self) + 1 :]
        harmless = BasePlugin.on_event_callback, CrdtMemory.on_event_callback
        if all(type(one).on_event_callback in harmless for one in later):
            await run.store_answer(event)

    async def after_run_callback(self, *, invocation_context: Any) -> None:
        """Store the remaining final responses, as other plugins have left them in the session."""
        await self._end(invocation_context, None)

    async def on_run_error_callback(self, *, invocation_context: Any, error: Exception) -> None:
        """Store what has passed the guards of a run that has failed."""
        await self._end(invocation_context, error)

    async def _end(self, context: Any, error: Exception | None) -> None:
        with self._lock:
            run = self._runs.pop(context.invocation_id, None)
        if run is not None:
            await run.end(own_events(context), error)


class _Tool(BaseTool):
    def __init__(self, tool: OfferedTool, memory: CrdtMemory) -> None:
        super().__init__(name=tool.name, description=tool.description)
        self._tool = tool
        self._memory = memory

    def _get_declaration(self) -> Any:
        name, schema = self.name, self._tool.parameters
        return types.FunctionDeclaration(
            name=name, description=self.description, parameters_json_schema=schema
        )

    async def process_llm_request(self, *, tool_context: Any, llm_request: Any) -> None:
        chat = self._memory._conversation(tool_context.session, tool_context.agent_name)
        if self._tool.works_in(chat):
            await super().process_llm_request(tool_context=tool_context, llm_request=llm_request)

    async def run_async(self, *, args: dict[str, Any], tool_context: Any) -> str:
        return await self._memory._caller(tool_context).acall_tool(self._tool.inner_name, args)
