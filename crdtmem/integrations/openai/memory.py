"""Long-term memory for the OpenAI Agents SDK, by a run's input filter and hooks."""

from __future__ import annotations

from functools import partial
from typing import Any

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

from crdtmem import AgentMemory, Extractor, ModelExtractor
from crdtmem.agent import (
    AnyMemory,
    Place,
    UserId,
    check_finish,
    offered_tools,
    user_text,
    with_own_connections,
)
from crdtmem.integrations.openai.hooks import MemoryHooks, call_tool
from crdtmem.integrations.openai.requests import is_litellm
from crdtmem.integrations.openai.runs import Runs


class CrdtMemory:
    """Puts memories into each call of the model, stores the turns, and learns from them.

    ```python
    memory = CrdtMemory("sqlite:///agents.db", model)
    agent = Agent(name="Assistant", model=model, tools=memory.tools)
    Runner.run_sync(agent, "I moved to Oslo.", **memory.for_run("alice"))
    ```

    ``extractor`` is a ``Model``, the name of one, or an ``Extractor``. ``options`` are those of
    ``AgentMemory``, which may also be passed as ``memory``.
    ``place`` is one of them, and overrides that of a passed ``AgentMemory``. It defaults to
    ``"message"`` unless OpenAI may keep the request for later ones, and is always ``"system"`` in a
    run whose conversation OpenAI stores.

    With ``team=`` the agent's name is its author, and a run needs no user. ``name`` tells several
    ``CrdtMemory`` of one agent apart, and precedes the names of the tools.

    The user's message and the last answer are stored once the run has its final output and all
    guardrails have passed. A tripwire or a provider's block rejects the turn. Tool results are not
    stored as turns. For failed, cancelled, paused and nested runs, see
    ``docs/frameworks.md#openai-agents-sdk``.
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
                partial(call_tool, self.memory, one.inner_name),
            )
            for one in offered_tools(self.memory, name)
        ]
        """The tools remember, recall and forget for the run's user, and those of the team."""

    def for_run(
        self,
        user: UserId = "",
        conversation: str = "",
        *,
        run_config: RunConfig | None = None,
        hooks: RunHooks[Any] | None = None,
        message_id: str = "",
    ) -> dict[str, Any]:
        """Return the ``run_config`` and ``hooks`` for a run; they extend those that are given.

        Several runs may use the result, also at the same time. Each of them is a turn.

        ``message_id`` names the user's message. A later run of the conversation with the same id is
        an edit or a regeneration, and replaces the turn.

        The user also marks the run's ``CrdtSession`` and ``CrdtEvents``. It defaults to the
        ``user_id`` in the ``trace_metadata``, or with a team in the run's context, and else to the
        user whose tool makes this call. The conversation defaults to the ``group_id``.

        To combine two memories, pass ``**ops.for_run(**scouts.for_run())`` to the run.
        """
        config = run_config or RunConfig()
        conversation = conversation or config.group_id or ""
        runs = Runs(self.memory, user_text(user), conversation, config, message_id)
        own = MemoryHooks(runs, config, hooks or RunHooks(), self._place)
        return {"run_config": own.config, "hooks": own}


def _extractor_of(model: Model) -> ModelExtractor:
    """Return an extractor whose requests are neither stored by the provider nor traced."""
    own = with_own_connections(model)
    # The SDK's model for LiteLLM ignores the setting.
    unstored = ModelSettings(
        store=False, extra_args={"store": False} if is_litellm(model) else None
    )

    async def complete(
        settings: ModelSettings, instructions: str, question: str
    ) -> tuple[str, int]:
        response = await own.get_response(
            instructions, question, settings, [], None, [], ModelTracing.DISABLED,
            previous_response_id=None, conversation_id=None, prompt=None,
        )  # fmt: skip
        parts = [part for one in response.output if one.type == "message" for part in one.content]
        check_finish(*[part.type for part in parts])
        text = "".join([ItemHelpers.extract_text(one) or "" for one in response.output])
        return text, response.usage.input_tokens

    name = str(getattr(model, "model", type(model).__name__))
    fallback = partial(complete, ModelSettings())
    return ModelExtractor.using(partial(complete, unstored), name, fallback=fallback)
