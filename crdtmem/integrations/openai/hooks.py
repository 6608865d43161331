"""``MemoryHooks``: the input filter, hooks and guardrail lists that ``for_run`` returns.

They keep no state of a run, so several runs may use them at once. Each call goes to its own run.
"""

from __future__ import annotations

import inspect
from dataclasses import replace
from typing import Any, Final
from uuid import uuid4
from weakref import WeakKeyDictionary

from agents import FunctionTool, RunConfig, RunHooks
from agents.tracing import get_current_span

from crdtmem import AgentMemory, InvalidValue, Turn
from crdtmem.agent import Place, find_turns_by, user_texts
from crdtmem.integrations.openai.blocks import watch_next_call
from crdtmem.integrations.openai.guardrails import Verdicts, WatchedGuardrails
from crdtmem.integrations.openai.requests import place_in, with_memories
from crdtmem.integrations.openai.results import parsed
from crdtmem.integrations.openai.run import Run
from crdtmem.integrations.openai.runner import callbacks_around, runner_variables, span_of_tool
from crdtmem.integrations.openai.runs import Runs
from crdtmem.integrations.openai.users import UserFilter

_OF_RUN: Final = "context_wrapper", "tool_use_tracker"

_runs_of_tools = WeakKeyDictionary[Any, tuple[Turn, Verdicts]]()
"""The turn and input guardrails of each running tool, by its span: hooks cannot set its context."""


def _tools_around() -> list[tuple[Turn, Verdicts]]:
    return [*filter(None, map(_runs_of_tools.get, callbacks_around()))]


def _calling_turn() -> Turn | None:
    """Return the turn of a tool that runs the caller; a user's goes before that of a team."""
    turns = [turn for turn, _ in _tools_around()]
    return next((turn for turn in turns if turn.user), next(iter(turns), None))


find_turns_by(_calling_turn)


class MemoryHooks(RunHooks, UserFilter):
    """The callbacks of a memory, around those of the program. ``config`` is for the runner."""

    def __init__(
        self, runs: Runs, config: RunConfig, hooks: RunHooks[Any], place: Place | None
    ) -> None:
        self.runs = runs
        self.inner_filter = config.call_model_input_filter
        self.given_user = runs.given_user
        self.config = own = replace(config, call_model_input_filter=self)
        own.input_guardrails = WatchedGuardrails(
            config.input_guardrails, self._input_verdicts, is_input=True
        )
        own.output_guardrails = WatchedGuardrails(
            config.output_guardrails, self._output_verdicts, is_input=False
        )
        self._hooks = hooks
        self._place = place
        for name in dir(RunHooks()):
            if name.startswith("on_") and name not in vars(MemoryHooks):
                setattr(self, name, getattr(hooks, name))

    def _input_verdicts(self) -> Verdicts:
        """Note the input for which the runner lists guardrails. That is a new run's first sign."""
        variables = runner_variables(*_OF_RUN)
        run = self.runs.of_runner(variables)
        if isinstance(run, Run):
            if joining := variables.get("pending") or variables.get("pending_input"):
                # From 0.32 on, the runner makes this list only when a guardrail needs it.
                run.questions.note_joining(joining() if callable(joining) else joining)
            elif not variables.get("is_resumed_state", True):
                run.is_resumed = False
                given = variables.get("original_user_input", variables.get("starting_input"))
                run.questions.note_own(given or ())
        return run.input_verdicts

    def _output_verdicts(self) -> Verdicts | None:
        context = runner_variables("context_wrapper").get("context_wrapper")
        run = None if context is None else self.runs.find(context)
        return run.output_verdicts if isinstance(run, Run) else None

    async def __call__(self, call: Any) -> Any:
        """Return the input of a model as the program's filter leaves it, with the memories."""
        variables = runner_variables(*_OF_RUN, "session", "server_conversation_tracker")
        run = self.runs.of_runner(variables)
        if variables and isinstance(run, Run):
            run.questions.note_input(variables["context_wrapper"].turn_input)
            histories = variables["session"], variables["server_conversation_tracker"]
            run.has_session = any(history is not None for history in histories)
        given = user_texts(call.model_data.input)
        data = self.inner_filter(call) if self.inner_filter else call.model_data
        data = await data if inspect.isawaitable(data) else data
        memories = await run.recall(call.agent, given, data.input)
        wish = self._place or memories.place
        place = place_in(data.input, call.agent, self.config, variables, wish)
        watch_next_call()
        return with_memories(data, replace(memories, place=place), call.agent, self.config)

    def _run_of(self, context: Any, agent: Any, *, is_in_its_tool: bool = False) -> Run | None:
        """Return the run of a hook; ``None`` for a sub-agent's, whose filter does all its work."""
        run = self.runs.of(context, is_in_its_tool=is_in_its_tool)
        if not isinstance(run, Run):
            return None
        if run.agent is None and isinstance(self._hooks, MemoryHooks):
            inner = self._hooks._run_of(context, agent, is_in_its_tool=is_in_its_tool) or run
            run.name = inner.name = inner.name or uuid4().hex
        run.agent = agent
        run.questions.note_input(context.turn_input)
        return run

    async def on_agent_start(self, context: Any, agent: Any) -> None:
        """Note the run's input, and the agent that answers from now on."""
        self._run_of(context, agent)
        await self._hooks.on_agent_start(context, agent)

    async def on_tool_start(self, context: Any, agent: Any, tool: Any) -> None:
        """Let the tool's sub-agents find the user's turn."""
        if run := self._run_of(context, agent, is_in_its_tool=True):
            turn = run.turn_of(agent)
            if turn.user and turn.began is None:
                await (
                    turn.arecall()
                )  # After an approval the tool runs first, and may erase the user.
            if (span := span_of_tool()) and (turn.user or span not in _runs_of_tools):
                _runs_of_tools[span] = turn, run.input_verdicts
        await self._hooks.on_tool_start(context, agent, tool)

    async def on_tool_end(self, context: Any, agent: Any, tool: Any, result: Any) -> None:
        """Pass the result of a function tool to the team."""
        run, span = self._run_of(context, agent, is_in_its_tool=True), get_current_span()
        if run and self.runs.memory.team and isinstance(tool, FunctionTool):
            if not (span and span.error):
                await run.note_result(agent, tool.name, context.tool_arguments, result)
        await self._hooks.on_tool_end(context, agent, tool, result)

    async def on_llm_end(self, context: Any, agent: Any, response: Any) -> None:
        """Note the model's answer, or its provider's block."""
        if run := self._run_of(context, agent):
            await run.note_response(response)
        await self._hooks.on_llm_end(context, agent, response)

    async def on_agent_end(self, context: Any, agent: Any, output: Any) -> None:
        """Finish the run's turn once its guardrails have passed."""
        if run := self._run_of(context, agent):
            guardrails = [*agent.output_guardrails, *(self.config.output_guardrails or ())]
            await run.note_output(has_guardrails=bool(guardrails))
        await self._hooks.on_agent_end(context, agent, output)


async def call_tool(memory: AgentMemory, name: str, context: Any, arguments: str) -> str:
    """Carry out a tool of a memory in the calling run's turn, once the input guardrails pass."""
    hooks = context.run_config and context.run_config.call_model_input_filter
    if not isinstance(hooks, MemoryHooks):
        raise InvalidValue(
            "this run of the agent names no user", hint='pass **memory.for_run("alice") to the run'
        )
    while hooks.runs.memory is not memory and isinstance(hooks.inner_filter, MemoryHooks):
        hooks = hooks.inner_filter
    run = hooks.runs.of(context, is_in_its_tool=True)
    for verdicts in (run.input_verdicts, *[one for _, one in _tools_around()]):
        if not await verdicts.decided():
            return "That failed: a guardrail has not passed this run's input."
    return await run.turn_of(context.agent).acall_tool(name, parsed(arguments))
