"""Memory, conversations and events of the OpenAI Agents SDK, for every process and region.

``CrdtMemory`` is long-term memory over ``AgentMemory``, by a run's input filter and hooks.
``CrdtSession`` has the SDK's protocol ``Session``. The runner calls it from the event loop of the
run, which with ``Runner.run_sync`` is another one each time; a ``Shared`` allows that.
``CrdtEvents`` is a tracing processor: ``RunHooks`` learn of no errors, guardrails and threads.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar
from uuid import uuid4
from weakref import WeakKeyDictionary

from agents import (
    FunctionTool,
    ItemHelpers,
    Model,
    ModelSettings,
    ModelTracing,
    MultiProvider,
    RunConfig,
    RunHooks,
)
from agents.memory import (
    SessionSettings,
    await_session_mutation,
    coerce_session_settings,
    resolve_session_limit,
)
from agents.tracing import Span, TracingProcessor, get_current_span, get_current_trace

from crdtmem.agent.adapter_names import offered_tools
from crdtmem.agent.agent_memory import AgentMemory
from crdtmem.agent.conversation import TURN_GOES_ON, Conversation, ending_with, unanswered
from crdtmem.agent.memories import Memories, Place, message_index, placed, tagged
from crdtmem.agent.open_turns import NO_TURN, TURN_FINDERS, UsersTurn
from crdtmem.agent.outcome import as_sent, is_in_tool, note_inner_answer, user_texts
from crdtmem.api.facts.messages import ASSISTANT, USER, Message, message_of
from crdtmem.api.session import MemoryProtocol, Session
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue
from crdtmem.integrations.openai_guardrails import WatchedGuardrails
from crdtmem.integrations.openai_results import is_failure, last_results, parsed
from crdtmem.integrations.own_connections import with_own_connections
from crdtmem.integrations.run_events import RunEvents
from crdtmem.integrations.transcripts import Transcript, adapter_memory
from crdtmem.learning.extractor import Extractor
from crdtmem.learning.model_extractor import ModelExtractor
from crdtmem.recall.model_errors import check_finish
from crdtmem.synchronous import Shared
from crdtmem.synchronous.reach import AnyMemory

T = TypeVar("T")

_turns_of_tools = WeakKeyDictionary[Any, UsersTurn]()
"""The turn of each running tool, by its span: hooks cannot set a tool's context variables."""


def _turn_of_tool() -> UsersTurn:
    """Return the user's turn of the nearest tool among the spans around the caller."""
    span, seen = get_current_span(), set()
    while isinstance(span, Span) and span not in seen:
        if turn := _turns_of_tools.get(span):
            return turn
        seen.add(span)
        # The SDK has no public link to the outer span: without tracing, ``parent_id`` is ``None``.
        span = getattr(getattr(span, "_prev_span_token", None), "old_value", None)
    return NO_TURN


TURN_FINDERS.append(_turn_of_tool)


class CrdtMemory:
    """Puts memories into each call of the model, stores the turns, and learns from them.

    ```python
    memory = CrdtMemory("sqlite:///agents.db", model, place="message")
    agent = Agent(name="Assistant", model=model, tools=memory.tools)
    Runner.run_sync(agent, "I moved to Oslo.", **memory.for_run("alice"))
    ```

    ``extractor`` is a ``Model``, the name of one, or an ``Extractor``. ``options`` are those of
    ``AgentMemory``, which may also be passed as ``memory``.
    ``place`` is one of them, and overrides that of a passed ``AgentMemory``.

    With ``team=`` the agent's name is its author, and a run needs no user. ``name`` tells several
    ``CrdtMemory`` of one agent apart, and precedes the names of the tools.

    The user's message and the last answer are stored once the run has its final output and all
    guardrails have passed, so a failed run stores nothing. Tool results are not stored as turns.

    - The message is stored as ``call_model_input_filter`` returned it. With input guardrails, only
      the last of consecutive user messages is stored, because a session keeps blocked messages.
    - Agents after a handoff or inside ``as_tool`` receive memories too, and share findings under
      their own names. A model's request to such a tool is not stored.
    - A team learns from function tools after their guardrails. Inside ``as_tool``, a result is not
      learned if it ends that run, or if OpenAI stores the conversation.
    - The SDK's own messages for failed tools are not learned, but those of a custom
      ``failure_error_function`` or tool guardrail may be.
    - The learner calls a copy of the extractor's model, which has its own connections.
    """

    def __init__(
        self,
        memory: AnyMemory | AgentMemory,
        extractor: Model | str | Extractor | None = None,
        *,
        place: Place | None = None,
        name: str = "",
        **options: Any,
    ) -> None:
        if isinstance(extractor, str):
            extractor = _extractor_of(MultiProvider().get_model(extractor))
        elif isinstance(extractor, Model):
            extractor = _extractor_of(extractor)
        self._place = place
        self.memory = AgentMemory.given(memory, extractor, place=place, **options)
        """The ``AgentMemory``, by which to wait for learning, and to close."""
        self.tools = [
            FunctionTool(
                one.name,
                one.description,
                one.parameters,
                partial(_call_tool, self.memory, one.inner_name),
            )
            for one in offered_tools(self.memory, name)
        ]
        """The tools remember, recall and forget for the run's user, and those of the team."""

    def for_run(
        self,
        user: str = "",
        conversation: str = "",
        *,
        run_config: RunConfig | None = None,
        hooks: RunHooks[Any] | None = None,
        message_id: str = "",
    ) -> dict[str, Any]:
        """Return the ``run_config`` and ``hooks`` for one run; they extend those that are given.

        ``message_id`` names the user's message. A later run of the conversation with the same id is
        an edit or a regeneration, and replaces the turn.

        The conversation defaults to the ``group_id``. A call directly inside a tool inherits the
        user of that tool's run, which keeps the user's words out of the team. To combine two
        memories, pass ``**ops.for_run(**scouts.for_run())`` to the run.
        """
        config = run_config or RunConfig()
        if user == "" and self.memory.team and (span := get_current_span()):
            user = _turns_of_tools.get(span, NO_TURN)[0]  # A sub-agent's order may quote the user.
        chat_of = partial(self.memory.of, user, conversation or config.group_id or "")
        run = _Run(chat_of, config, hooks or RunHooks(), self._place, message_id)
        config = replace(config, call_model_input_filter=run)
        config.input_guardrails, config.output_guardrails = run.input_guards, run.output_guards
        return {"run_config": config, "hooks": run}


class _Run(RunHooks):
    """The input filter and the hooks of one run.

    The run of an agent that serves as a tool inherits the filter, but no hooks. So its input, which
    a model has written, is not stored, and the filter takes the results of its tools from there.
    """

    def __init__(
        self,
        chat_of: Callable[..., Conversation],
        config: RunConfig,
        hooks: RunHooks[Any],
        place: Place | None,
        message_id: str,
    ) -> None:
        self._place = place
        self.chat_of = chat_of
        self.chat = chat_of()
        self._agent: object = None
        self._recalled_in_tools: dict[str, Memories] = {}
        self._filter = config.call_model_input_filter
        self._message_id = message_id
        span = get_current_span()
        self._stores = not (is_in_tool() or (span and span.span_data.type == "function"))
        self.input_guards = WatchedGuardrails(config.input_guardrails, self._store, is_input=True)
        self.output_guards = WatchedGuardrails(
            config.output_guardrails, self._store, is_input=False
        )
        self._filtered: tuple[list[str], list[str]] = [], []
        self._outcome: tuple[list[Message], Message] | None = None
        self._turn_id = ""
        self._hooks = hooks
        self._usage: object = None
        self._input: list[Any] = []
        self._memories = Memories()
        self._answer = ""
        for name in dir(RunHooks()):
            if name.startswith("on_") and name not in vars(_Run):
                setattr(self, name, getattr(hooks, name))

    async def __call__(self, call: Any) -> Any:
        given = user_texts(call.model_data.input)
        data = self._filter(call) if self._filter else call.model_data
        data = await data if inspect.isawaitable(data) else data
        if not any(one.text in self._filtered[0] for one in unanswered(self._input)):
            self._filtered = given, user_texts(data.input)
        chat = self.chat_of(author=call.agent.name)
        if chat._member is not None and self._agent is not None and call.agent is not self._agent:
            memories = await self._recall_in_tool(call.agent, data.input)
        else:
            # If the server keeps the conversation, a call after a tool lacks the user's message.
            said = ending_with(data.input, self._questions())
            said += [] if self._memories.began is None else [TURN_GOES_ON]
            memories = self._memories = await chat._recall_for_run(said, is_users=self._stores)
        memories = placed(memories, self._place)
        if memories.text and (at := message_index(memories, data.input)) is not None:
            # An item of its own, since the SDK tracks the user's item by its identity.
            item = {"role": USER, "content": tagged(memories)}
            return replace(data, input=[*data.input[:at], item, *data.input[at:]])
        instructions = "\n\n".join(filter(None, (data.instructions, memories.text)))
        return replace(data, instructions=instructions or None)

    async def _recall_in_tool(self, agent: Any, items: list[Any]) -> Memories:
        """Share the results of a team's agent within ``as_tool``, and recall for its own order."""
        for result in last_results(items):
            await self._note_result(agent, *result)
        chat = self.chat_of(author=agent.name)
        with chat._during(self._memories):
            memories = await chat.abefore([*items, TURN_GOES_ON], store=False)
        self._recalled_in_tools[agent.name] = memories
        return memories

    async def _note_result(self, agent: Any, tool: str, arguments: str, result: Any) -> None:
        if not is_failure(tool, result):
            chat = self.chat_of(author=agent.name)
            with chat._during(self._memories):
                await chat.anote_tool_result(tool, parsed(arguments), result)

    def _questions(self) -> list[Message]:
        """Return the user's new messages, as the program's filter has left them."""
        asked = unanswered(self._input)
        if asked and self._message_id:
            asked[-1] = asked[-1]._replace(id=self._message_id)
        # A session keeps a message that a guardrail has blocked, directly before the next message.
        return as_sent(asked[-1:] if self.input_guards.are_expected else asked, *self._filtered)

    def _turn(self) -> tuple[list[Message], Message]:
        """Return questions and answer. Nested adapters share ids, so a space stores each once."""
        name, said = self._turn_id, [*self._questions(), Message(ASSISTANT, self._answer)]
        if isinstance(self._hooks, _Run):
            name = self._hooks._turn_id = name or uuid4().hex
        if name:
            said = [one._replace(id=one.id or f"{name}-{at}") for at, one in enumerate(said)]
        return said[:-1], said[-1]

    async def _store(self) -> None:
        """Store the outcome once the agent has ended and all guardrails have passed."""
        if self._outcome and self.input_guards.have_passed and self.output_guards.have_passed:
            outcome, self._outcome = self._outcome, None
            await self.chat._store_outcome(*outcome, self._memories)

    def _note_input(self, context: Any, *, is_new: bool = False) -> None:
        """Keep the first input of a run, whose agents share ``usage``; a handoff may rewrite it."""
        if context.usage is not self._usage:
            self._usage, self._input, self._answer = context.usage, context.turn_input, ""
            self._outcome = None
            if is_new:
                self._memories, self._filtered = Memories(), ([], [])

    async def on_agent_start(self, context: Any, agent: Any) -> None:
        if context.usage is not self._usage:
            self.input_guards.expect(agent.input_guardrails)
        self._agent = agent
        self._note_input(context, is_new=True)
        await self._hooks.on_agent_start(context, agent)

    async def on_tool_start(self, context: Any, agent: Any, tool: Any) -> None:
        self._agent = agent
        if self.chat._user and self._memories.began is None:
            # After an approval the tool runs first, and it may erase the user.
            self._note_input(context)
            said = [*self._questions(), TURN_GOES_ON]
            self._memories = await self.chat.abefore(said, store=False)
        if self.chat._user and (span := get_current_span()) and span.span_data.type == "function":
            _turns_of_tools[span] = self.chat._user, self._memories.began
        await self._hooks.on_tool_start(context, agent, tool)

    async def on_tool_end(self, context: Any, agent: Any, tool: Any, result: Any) -> None:
        span = get_current_span()
        if isinstance(tool, FunctionTool) and not (span and span.error):
            await self._note_result(agent, tool.name, context.tool_arguments, result)
        await self._hooks.on_tool_end(context, agent, tool, result)

    async def on_llm_end(self, context: Any, agent: Any, response: Any) -> None:
        self._note_input(context)  # A run that goes on after an approval starts no agent.
        self._answer = "".join([ItemHelpers.extract_text(one) or "" for one in response.output])
        await self._hooks.on_llm_end(context, agent, response)

    async def on_agent_end(self, context: Any, agent: Any, output: Any) -> None:
        self._note_input(context)
        self.output_guards.expect(agent.output_guardrails)
        self.chat = self.chat_of(author=agent.name)
        if not self._stores:
            await note_inner_answer(self.chat, self._memories)
        while self._recalled_in_tools:
            author, memories = self._recalled_in_tools.popitem()
            with self.chat._during(self._memories):
                await note_inner_answer(self.chat_of(author=author), memories)
        # ``output`` may be that of a tool.
        self._outcome = self._turn() if self._stores else None
        await self._store()
        await self._hooks.on_agent_end(context, agent, output)


async def _call_tool(memory: AgentMemory, name: str, context: Any, arguments: str) -> str:
    run = context.run_config and context.run_config.call_model_input_filter
    if not isinstance(run, _Run):
        raise InvalidValue(
            "this run of the agent names no user", hint='pass **memory.for_run("alice") to the run'
        )
    while run.chat._memory is not memory and isinstance(run._filter, _Run):
        run = run._filter
    chat = run.chat_of(author=context.agent.name if context.agent else "")
    with chat._during(run._memories):
        return await chat.acall_tool(name, parsed(arguments))


def _extractor_of(model: Model) -> ModelExtractor:
    own = with_own_connections(model)

    async def complete(instructions: str, question: str) -> str:
        response = await own.get_response(
            instructions, question, ModelSettings(), [], None, [], ModelTracing.DISABLED,
            previous_response_id=None, conversation_id=None, prompt=None,
        )  # fmt: skip
        parts = [part for one in response.output if one.type == "message" for part in one.content]
        check_finish(*[part.type for part in parts])
        return "".join([ItemHelpers.extract_text(one) or "" for one in response.output])

    return ModelExtractor.using(complete, str(getattr(model, "model", type(model).__name__)))


class CrdtSession:
    """A conversation of the OpenAI Agents SDK, which any process or region can continue.

    - ``session_id`` names the conversation, and is the key of its log.
    - ``memory`` is a ``Shared``, an open asynchronous memory, or a session of one, whose author the
      items then have. ``Runner.run_sync`` needs a ``Shared``. Use one memory for all conversations,
      and close that; a ``CrdtSession`` needs no closing.
    - ``space`` is the labels of the space that holds the conversations.
    - ``session_settings`` are those of the SDK's own sessions, such as the ``limit`` of items to
      read.
    - ``about`` names the persons whose data the conversation is, so that an erasure removes it.

    ```python
    memory = Shared("sqlite:///agents.db")
    session = CrdtSession("ticket-17", memory, about="alice")
    result = await Runner.run(agent, "Where is my order?", session=session)
    ```

    An item can hold up to 256 MiB. Items that a run adds together, such as a tool call and its
    output, stay together. Concurrent runs may interleave, but lose nothing.
    """

    def __init__(
        self,
        session_id: str,
        memory: Shared | MemoryProtocol | Session,
        *,
        space: Sequence[str] = ("sessions",),
        session_settings: SessionSettings | dict[str, Any] | None = None,
        about: str | Sequence[str] = (),
    ) -> None:
        self.session_id = session_id
        self.session_settings = coerce_session_settings(session_settings or {})
        self._memory = adapter_memory(memory, space, about)
        self._space = tuple(space)
        self._read: tuple[Context, set[int]] | None = None
        self._began: Context | None = None

    async def _ask(self, call: Callable[[Transcript], Awaitable[T]]) -> T:
        writer, place = self._memory.writer, (self._space, self.session_id)
        return await self._memory.ask(
            lambda memory: call(Transcript(memory, writer(memory), *place))
        )

    async def get_items(self, limit: int | None = None) -> list[Any]:
        """Return the last ``limit`` items, oldest first; by default as the settings say, or all."""
        count = resolve_session_limit(limit, self.session_settings)

        async def read(transcript: Transcript) -> list[Any]:
            context, items = await transcript.joined(), await transcript.last(count)
            self._read = context, {*map(_question_hash, filter(_is_question, items))}
            return items

        return await self._ask(read)

    async def add_items(self, items: list[Any]) -> None:
        """Append items to the conversation. They stay together and in order in every region.

        If the person is erased during a turn, the remaining items of that turn are left out.
        """
        await await_session_mutation(self._ask(partial(self._add, list(items))))

    async def _add(self, items: list[Any], transcript: Transcript) -> None:
        """Append items as made from the history that was read for the user's latest message."""
        (read, earlier), self._read = self._read or (None, set[int]()), None
        questions = [*filter(_is_question, items)]
        if questions or self._began is None:
            self._began = read or await transcript.joined()
            if not questions and any(map(_is_result, items)) and not await transcript.last(1):
                # A run goes on after an approval, and its call is gone: any erasure may be later.
                self._began = Context()
        if await transcript.extend_unless_erased(items, self._began) is not None:
            await transcript.extend(one for one in questions if _question_hash(one) not in earlier)

    async def pop_item(self) -> Any:
        """Remove and return the last item, ``None`` if there is none."""
        return await await_session_mutation(self._ask(lambda transcript: transcript.pop()))

    async def clear_session(self) -> None:
        """Delete the conversation."""
        await await_session_mutation(self._ask(lambda transcript: transcript.delete()))


def _is_question(item: Any) -> bool:
    return isinstance(item, dict) and item.get("role") == USER


def _is_result(item: Any) -> bool:
    return isinstance(item, dict) and str(item.get("type")).endswith("_call_output")


def _question_hash(item: Any) -> int:
    return hash(message_of(item).text)


class CrdtEvents(RunEvents, TracingProcessor):
    """Publishes all runs as events of a stream: ``add_trace_processor(CrdtEvents(memory))``.

    The events are marked with the persons in ``about=``, and with the ``user_id`` in a run's
    ``trace_metadata``. See ``RunEvents`` for the arguments.
    """

    def on_span_start(self, span: Any) -> None:
        """Publish a tool's ``call`` event, as soon as the SDK has filled in the arguments."""
        if span.parent_id is None:
            self.begin_run(_thread_id(span))
        if span.span_data.type == "function":
            _call_soon(partial(self._add_call, span))

    def _add_call(self, span: Any) -> None:
        data, turn = span.span_data, getattr(get_current_span(), "span_data", None)
        agent = getattr(turn, "agent_name", "") or getattr(turn, "name", "")
        more = {"user": _user(span), "tool": data.name, "agent": agent}
        self.add("call", data.input, _thread_id(span), span.span_id, **more)
        if span.ended_at and data.output is None and span.error is None:
            # Only a call that needs an approval ends before the loop goes on.
            self.add("approval", data.input, ends=span.span_id)

    def on_span_end(self, span: Any) -> None:
        """Publish the result of a tool, model, guardrail or handoff, or the error of an agent."""
        data = span.span_data
        if data.type == "function":
            kind, value = ("error", span.error) if span.error else ("result", data.output)
            _call_soon(partial(self.add, kind, value, ends=span.span_id))
        elif data.type in {"guardrail", "handoff"}:
            self.add(data.type, data.export(), _thread_id(span), user=_user(span))
        elif data.type == "agent" and span.error:
            self.add("error", span.error, _thread_id(span), user=_user(span), agent=data.name)
        elif said := data.type in {"generation", "response"} and _answer_text(data):
            self.add("answer", said, _thread_id(span), user=_user(span))

    def on_trace_start(self, trace: Any) -> None:
        """Do nothing: only spans produce events."""

    on_trace_end = on_trace_start
    shutdown = force_flush = RunEvents.close


def _call_soon(add: Callable[[], None]) -> None:
    """Schedule a function on the running event loop, or call it now if there is no loop."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        add()
    else:
        loop.call_soon(add)


def _thread_id(span: Any) -> str:
    """Return the ``group_id`` of a run's configuration, or else the id of its trace."""
    return getattr(get_current_trace(), "group_id", None) or str(span.trace_id)


def _user(span: Any) -> Any:
    return (span.trace_metadata or {}).get("user_id")


def _answer_text(data: Any) -> Any:
    """Return the model's answer from the data of a ``response`` or ``generation`` span."""
    if data.type == "response":
        return data.response and data.response.output_text
    last = data.output[-1] if data.output else {}
    parts = [part for item in last.get("output", ()) for part in item.get("content") or ()]
    return last.get("content") or "".join([part.get("text") or "" for part in parts])
