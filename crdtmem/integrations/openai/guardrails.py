"""Observes the guardrails of a run of the OpenAI Agents SDK, which has no hook after them.

The runner computes ``agent.guardrails + (config.guardrails or [])``. As the right operand,
``WatchedGuardrails`` gets both lists, and returns copies that report their verdicts. No agent is
changed, and each guardrail still runs once.
"""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable
from typing import Any


class WatchedGuardrails(list[Any]):
    """The input or output guardrails of a ``RunConfig``; calls ``on_verdict`` after each."""

    def __init__(
        self, given: list[Any] | None, on_verdict: Callable[..., Awaitable[None]], *, is_input: bool
    ) -> None:
        super().__init__(given or ())
        # The configuration may come from ``for_run`` of another ``CrdtMemory``.
        self._inner = given if isinstance(given, WatchedGuardrails) else None
        self._on_verdict = on_verdict
        self._is_input = is_input
        self._unpassed: set[int] = set()
        self._expected: set[int] = set()

    def expect(self, of_agent: list[Any]) -> None:
        """Let an agent's guardrails and those of the configuration decide ``have_passed``."""
        self._expected = {*map(id, [*of_agent, *self])}
        if not self._is_input:  # Input guardrails count from their start: a resumed run has none.
            self._unpassed |= self._expected

    @property
    def are_expected(self) -> bool:
        """Whether the run has any such guardrail."""
        return bool(self._expected)

    @property
    def have_passed(self) -> bool:
        """Whether each expected guardrail has ended without a tripwire or an error."""
        return self._expected.isdisjoint(self._unpassed)

    def __bool__(self) -> bool:
        # The SDK refuses output guardrails if the server keeps the conversation.
        return self._is_input or len(self) > 0 or not self.have_passed

    def __radd__(self, of_agent: list[Any]) -> list[Any]:
        return [*map(self._reporting, [*of_agent, *self])]

    def _reporting(self, guardrail: Any) -> Any:
        watched = guardrail if self._inner is None else self._inner._reporting(guardrail)

        async def run(*given: Any, **named: Any) -> Any:
            self._unpassed.add(id(guardrail))
            result = await watched.run(*given, **named)
            if not result.output.tripwire_triggered:
                self._unpassed.discard(id(guardrail))
            await self._on_verdict(has_tripped=result.output.tripwire_triggered)
            return result

        reporting = copy.copy(guardrail)
        reporting.run = run
        return reporting
