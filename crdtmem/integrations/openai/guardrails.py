"""Observes the guardrails of a run of the OpenAI Agents SDK, which has no hook after them.

The runner computes ``agent.guardrails + (config.guardrails or [])``. As the right operand,
``WatchedGuardrails`` gets both lists, and returns copies that report their verdicts. No agent is
changed, and each guardrail still runs once.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any


class Verdicts:
    """The verdicts of one run's input guardrails, or of its output guardrails.

    ``on_verdict`` is told whether a guardrail has passed, and the input that it has read, if any.
    A guardrail that raises has not passed.
    """

    def __init__(self, on_verdict: Callable[[bool, Any], Awaitable[None]] | None = None) -> None:
        self.are_due = False
        """Whether the runner has yet to list guardrails that it is going to run."""
        self._on_verdict = on_verdict
        self._unpassed = 0
        self._is_decided = asyncio.Event()
        self._is_decided.set()

    @property
    def have_passed(self) -> bool:
        """Whether each guardrail has ended without a tripwire or an error."""
        return not (self.are_due or self._unpassed)

    async def decided(self) -> bool:
        """Wait until all guardrails have passed or one has not; return ``have_passed``."""
        await self._is_decided.wait()
        return self.have_passed

    def watch(self, guardrails: list[Any]) -> list[Any]:
        """Return copies of the guardrails that the runner is about to run."""
        self.are_due = False
        copies = [*map(copy.copy, guardrails)]
        for one, guardrail in zip(copies, guardrails, strict=True):
            one.run = partial(self._run, guardrail)
            self._unpassed += 1
            self._is_decided.clear()
        return copies

    async def _run(self, guardrail: Any, *given: Any, **named: Any) -> Any:
        judged = given[1] if given[1:] else named.get("input")
        try:
            result = await guardrail.run(*given, **named)
        except asyncio.CancelledError:
            self._is_decided.set()
            raise
        except Exception:
            await self._note(judged, has_passed=False)
            raise
        await self._note(judged, has_passed=not result.output.tripwire_triggered)
        return result

    async def _note(self, judged: Any, *, has_passed: bool) -> None:
        self._unpassed -= has_passed
        if self.have_passed or not has_passed:
            self._is_decided.set()
        if self._on_verdict is not None:
            await self._on_verdict(has_passed, judged)


class WatchedGuardrails(list[Any]):
    """The input or output guardrails of a ``RunConfig``, which several runs may use at once.

    ``verdicts`` returns those of the calling run, or ``None`` if they do not matter.
    """

    def __init__(
        self, given: list[Any] | None, verdicts: Callable[[], Verdicts | None], *, is_input: bool
    ) -> None:
        super().__init__(given or ())
        # The configuration may come from ``for_run`` of another ``CrdtMemory``.
        self._inner = given if isinstance(given, WatchedGuardrails) else None
        self._verdicts = verdicts
        self._is_input = is_input

    def __bool__(self) -> bool:
        # The SDK refuses output guardrails if the server keeps the conversation.
        if self._is_input or len(self) > 0:
            return True
        return (verdicts := self._verdicts()) is not None and verdicts.are_due

    def __radd__(self, of_agent: list[Any]) -> list[Any]:
        return self._watched([*of_agent, *self])

    def _watched(self, guardrails: list[Any]) -> list[Any]:
        guardrails = guardrails if self._inner is None else self._inner._watched(guardrails)
        return guardrails if (verdicts := self._verdicts()) is None else verdicts.watch(guardrails)
