"""Long-term memory for agents of Pydantic AI, as a capability over ``AgentMemory``."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from pydantic import TypeAdapter
from pydantic_ai import DeferredToolRequests, FunctionToolset, RunContext, Tool
from pydantic_ai._run_context import get_current_run_context
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.direct import model_request
from pydantic_ai.exceptions import AgentRunError, ModelAPIError, ModelRetry, UserError
from pydantic_ai.messages import (
    BinaryContent,
    ModelRequest,
    ModelResponse,
    ToolReturn,
)
from pydantic_ai.models import Model, ModelRequestContext, infer_model

from crdtmem import AgentMemory, Conversation, Extractor, InvalidValue, ModelExtractor, Turn
from crdtmem.agent import (
    AnyMemory,
    Message,
    OfferedTool,
    Place,
    UserId,
    as_sent,
    calling_user,
    check_finish,
    is_in_tool,
    is_outage,
    message_of,
    offered_tools,
    only_user,
    time_us,
    unanswered,
    user_text,
    user_texts,
    users_in,
    was_blocked,
    with_own_connections,
)
from crdtmem.integrations.pydantic_ai.requests import is_users, thinking_in_turn, with_memories

_JSON: TypeAdapter[Any] = TypeAdapter(Any, config={"ser_json_bytes": "base64"})


class CrdtMemory(AbstractCapability[Any]):
    """Puts memories into each call of the model, stores the turns, and learns from them.

    ```python
    memory = CrdtMemory("sqlite:///agents.db", model)
    agent = Agent(model, capabilities=[memory])
    agent.run_sync("I moved to Oslo.", user_id="alice")
    ```

    The user is the run's ``user_id``, or else the ``user_id`` in its metadata or ``deps``, or else
    ``user``. The conversation is its ``conversation_id``.

    ``extractor`` is a ``Model``, the name of one, or an ``Extractor``.
    ``tools=False`` withholds the tools remember, recall and forget. ``options`` are those of
    ``AgentMemory``, which may also be passed as ``memory``.
    ``place`` is one of them, and overrides that of a passed ``AgentMemory``.

    With ``team=`` the agent's name is its author, and a run needs no user. ``name`` tells several
    ``CrdtMemory`` of one agent apart, and precedes the names of the tools.

    The prompt and the output are stored when the run ends, after validators and other capabilities
    have changed them. Instructions and tool results are not stored as turns. For failed, cancelled
    and nested runs, see ``docs/frameworks.md#pydantic-ai``.
    """

    def __init__(
        self,
        memory: AnyMemory | AgentMemory,
        extractor: Model | str | Extractor | None = None,
        *,
        user: UserId = "",
        tools: bool = True,
        place: Place | None = None,
        name: str = "",
        **options: Any,
    ) -> None:
        super().__init__()
        if isinstance(extractor, Model | str):
            extractor = _extractor_of(infer_model(extractor))
        self._place = place
        self.memory = AgentMemory.given(memory, extractor, place=place, **options)
        """The ``AgentMemory``, by which to wait for learning, and to close."""
        self._offered = [one for one in offered_tools(self.memory, name) if tools]
        self._toolset = FunctionToolset([*map(self._tool, self._offered)]) if tools else None
        self._user = user_text(user)
        self._is_users = True
        self._turn: Turn | None = None
        self._said: list[Message] = []
        self._has_reached_model = False
        self._is_blocked = False
        """Whether a provider has blocked the last call of the model."""
        self._is_down = False
        """Whether that call has failed by an outage. An unknown error may be that of a filter."""
        self._failure: BaseException | None = None
        """The last error of the model, or else of the run, unless a guard has raised it."""
        self._guards_error: Exception | None = None
        self._unguarded: ModelRequestContext | None = None
        """The latest request, if no other capability can change it on its way to the model."""

    def _conversation(self, ctx: RunContext[Any]) -> Conversation:
        user = _user_of(ctx) or self._user or calling_user()
        if not user and self.memory.team is None:
            raise InvalidValue(
                "this run of the agent names no user",
                hint='pass user_id="alice" to the run, or CrdtMemory(…, user="alice")',
            )
        author = (ctx.agent and ctx.agent.name) or ""
        return self.memory.of(user, ctx.conversation_id or "", author=author)

    def _turn_of(self, ctx: RunContext[Any]) -> Turn:
        """Return the run's turn, which its first call of the model begins."""
        if self._turn is None:
            said = self._said = [*_said(ctx.messages, ctx.prompt)]
            if unanswered(said) and (name := (ctx.metadata or {}).get("message_id")):
                said[-1] = said[-1]._replace(id=str(name))
            chat, resumes = self._conversation(ctx), not unanswered(said)
            self._turn = chat.turn(said, is_users=self._is_users, resumes=resumes)
            # The history may keep a message that a guard has blocked before any hook of ours.
            passed = _said([one for one in ctx.messages if one.run_id == ctx.run_id], ctx.prompt)
            own = said[-max(len(unanswered(passed)), 1) :]
            self._turn.pending = [one for one in self._turn.pending if one in own]
        return self._turn

    def _turn_for_tool(self, ctx: RunContext[Any]) -> Turn:
        """Return the run's turn. After an approval, a tool runs before any call of the model."""
        said = _said(ctx.messages, ctx.prompt)
        return self._turn or self._conversation(ctx).turn(said, resumes=True)

    def _tool(self, tool: OfferedTool) -> Tool[Any]:
        async def call(ctx: RunContext[Any], /, **given: Any) -> str:
            return await self._conversation(ctx).acall_tool(tool.inner_name, given)

        async def if_usable(ctx: RunContext[Any], definition: Any) -> Any:
            """Hide a tool that the run cannot use, or whose name a later ``CrdtMemory`` has."""
            if self.memory.team and not tool.works_in(self._conversation(ctx)):
                return None
            same = [one for its in _adapters(ctx) for one in its._offered if one.name == tool.name]
            return None if any(one is tool for one in same[:-1]) else definition

        made = Tool.from_schema(call, tool.name, tool.description, tool.parameters, takes_ctx=True)
        made.prepare = if_usable
        return made

    def get_toolset(self) -> FunctionToolset[Any] | None:
        """Return the tools remember, recall and forget, and those of the team."""
        return self._toolset

    def get_ordering(self) -> CapabilityOrdering:
        """Wrap the other capabilities, so that a run's result has passed their guards."""
        return CapabilityOrdering(position="outermost")

    async def for_run(self, ctx: RunContext[Any]) -> CrdtMemory:
        """Return the copy that keeps the memories of one run."""
        run = copy.copy(self)
        run._is_users = not (is_in_tool() or calling_user() or _is_nested(ctx))
        return run

    async def wrap_tool_execute(
        self, ctx: Any, *, args: Any, handler: Any, call: Any = None, **_: Any
    ) -> Any:
        """Run a tool, mark the runs that it starts, and pass its result to the team."""
        turn = self._turn_for_tool(ctx)
        if turn.user and turn.began is None:  # It has begun in another process.
            await turn.arecall(thinking=thinking_in_turn(ctx.messages, ctx.prompt))
        # Perhaps only another adapter of the agent names the user.
        owner = self if turn.user else next((one for one in _adapters(ctx) if one._user), self)
        with owner._turn_for_tool(ctx).running_tool(), turn.running_tool():
            result = await handler(args)
            if call is not None and self.memory.team:
                value = result.return_value if isinstance(result, ToolReturn) else result
                await turn.anote_tool_result(call.tool_name, call.args_as_dict(), value)
        return result

    async def wrap_output_process(
        self, ctx: Any, *, output: Any, handler: Any, output_context: Any = None, **_: Any
    ) -> Any:
        """Run an output function like a tool, since it may hand off to another agent."""
        try:
            return await self.wrap_tool_execute(ctx, args=output, handler=handler)
        except Exception as error:
            if output_context is not None and not output_context.has_function:
                self._guards_error = error  # A validator has raised it.
            raise

    async def wrap_model_request(self, ctx: Any, *, request_context: Any, handler: Any) -> Any:
        """Note the error of a guard that keeps the prompt from the model."""
        try:
            return await handler(request_context)
        except AgentRunError, ModelRetry, UserError:
            raise
        except Exception as error:
            if not self._has_reached_model and self._failure is None:
                self._turn_of(ctx)
                self._guards_error = error
            raise

    async def on_model_request_error(self, ctx: Any, *, error: Exception, **call: Any) -> Any:
        """Note a failure of the model, and whether a provider's filter has caused it."""
        self._failure, self._is_blocked = error, was_blocked(error)
        self._unguarded, self._is_down = call["request_context"], is_outage(error)
        raise error

    async def on_run_error(self, ctx: Any, *, error: BaseException) -> Any:
        """Note a failure of the run itself. An error of an ``after_run`` does not pass here."""
        self._failure = error
        raise error

    async def prepare_model_request(
        self, ctx: RunContext[Any], request_context: ModelRequestContext
    ) -> ModelRequestContext:
        """Put the memories at their place, in this request but not in the history."""
        turn, thinking = self._turn_of(ctx), thinking_in_turn(request_context.messages, ctx.prompt)
        said = self._said if unanswered(self._said) else [*self._said, Message("tool", "")]
        memories = await turn.arecall(said, thinking=thinking)
        if all(map(_leaves_requests, ctx.capabilities.values())):
            self._unguarded = request_context
        placed = replace(memories, place=self._place or memories.place)
        return with_memories(request_context, placed, ctx.prompt)

    async def after_model_request(
        self, ctx: RunContext[Any], *, request_context: ModelRequestContext, response: ModelResponse
    ) -> ModelResponse:
        """Note the user's messages in the form that the model has accepted."""
        self._note_sent(ctx, request_context)
        self._is_blocked, self._is_down = _is_block(response), False
        return response

    def _note_sent(self, ctx: RunContext[Any], request: ModelRequestContext) -> None:
        if self._turn is not None and not self._has_reached_model:
            sent = user_texts(_said(request.messages, ctx.prompt))
            self._turn.pending = as_sent(self._turn.pending, user_texts(self._said), sent)
            self._has_reached_model = True

    async def _store_prompt(self, ctx: RunContext[Any], turn: Turn) -> None:
        """Store the prompt of a run without an answer, if the form that the model got is known."""
        if self._unguarded is not None:
            self._note_sent(ctx, self._unguarded)
        if self._has_reached_model:
            await turn.aaccept()

    async def after_run(self, ctx: RunContext[Any], *, result: Any) -> Any:
        """Return the result. A subclass may change it here, since ``wrap_run`` stores it later."""
        return result

    async def wrap_run(self, ctx: RunContext[Any], *, handler: Any) -> Any:
        """Store the user's message and the output that the caller gets."""
        try:
            result = await handler()
        except BaseException as error:
            if self._turn is not None:
                await self._end_failed(ctx, self._turn, error)
            raise
        if self._turn is not None:
            await self._end(ctx, self._turn, result)
        return result

    async def _end_failed(self, ctx: RunContext[Any], turn: Turn, error: BaseException) -> None:
        is_exception = isinstance(error, Exception)
        is_guards = is_exception and (self._failure is None or error is self._guards_error)
        if self._is_blocked or is_guards:
            await turn.areject()
            return
        # The error of a stream that has begun passes no hook of the model's request.
        if self._is_down or isinstance(error, ModelAPIError) or not is_exception:
            await self._store_prompt(ctx, turn)
        await turn.aabandon(f"its run has ended by {type(error).__name__}")

    async def _end(self, ctx: RunContext[Any], turn: Turn, result: Any) -> None:
        if self._is_blocked or not (self._has_reached_model or self._failure):
            await turn.areject()  # A provider or a guard has answered in place of the model.
        elif not self._has_reached_model:
            if self._is_down:
                await self._store_prompt(ctx, turn)
            await turn.aabandon("its model has failed")
        else:
            if isinstance(result.output, DeferredToolRequests):
                await turn.apause()
            # With an id, several adapters of one space store the answer once.
            name = (len(_adapters(ctx)) > 1 and ctx.run_id) or ""
            await turn.afinish(Message("assistant", _answer(result), name))


def _is_block(response: ModelResponse) -> bool:
    return was_blocked([response, response.provider_details])


def _is_nested(ctx: RunContext[Any]) -> bool:
    """Return whether a tool or a hook of any agent has started a run; no public name tells that."""
    outer = get_current_run_context()
    return bool((outer and outer.tool_name) or getattr(ctx, "_enclosing_runs", ()))


def _user_of(ctx: RunContext[Any]) -> str:
    """Return the user that a run names. Raises ``InvalidValue`` if that is ambiguous."""
    return user_text(ctx.user_id) or only_user(users_in(ctx.metadata, ctx.deps))


def _adapters(ctx: RunContext[Any]) -> list[CrdtMemory]:
    return [one for one in ctx.capabilities.values() if isinstance(one, CrdtMemory)]


def _leaves_requests(capability: Any) -> bool:
    """Return whether a capability has no hook that could redact a request after ours."""
    harmless = AbstractCapability.prepare_model_request, CrdtMemory.prepare_model_request
    return type(capability).prepare_model_request in harmless


def _answer(result: Any) -> str:
    """Return a run's output as text or JSON; empty if the run has paused or made only a file."""
    output = result.output
    if isinstance(output, str):
        return output
    if isinstance(output, DeferredToolRequests | BinaryContent | None):
        return ""
    return _JSON.dump_json(output, fallback=str).decode()


def _said(messages: Iterable[Any], prompt: Any) -> Iterator[Message]:
    """Yield the messages of the user and the answers."""
    for message in messages:
        if isinstance(message, ModelResponse):
            yield Message("assistant", message.text or "")
            continue
        for part in message.parts:
            if is_users(message, part, prompt):
                items = [part.content] if isinstance(part.content, str) else part.content
                texts = [getattr(one, "content", one) for one in items]
                sent = part.timestamp
                yield Message(
                    "user", message_of(("user", texts)).text, sent.isoformat(), time_us(sent)
                )


def _extractor_of(model: Model) -> ModelExtractor:
    """Return an extractor whose requests are neither stored by the provider nor traced."""
    own = with_own_connections(model)

    async def complete(settings: Any, instructions: str, question: str) -> tuple[str, int]:
        asked = ModelRequest.user_text_prompt(question, instructions=instructions)
        response = await model_request(own, [asked], model_settings=settings, instrument=False)
        check_finish(response.finish_reason)
        return response.text or "", response.usage.input_tokens

    # A model ignores the settings of other providers.
    unstored = partial(complete, {"openai_store": False, "xai_store_messages": False})
    return ModelExtractor.using(unstored, model.model_name, fallback=partial(complete, None))
