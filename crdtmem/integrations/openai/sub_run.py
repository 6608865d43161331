"""``SubRun``: the run of an agent that serves as a tool, within the turn of the run that calls it.

It inherits the input filter, but no hooks. A model has written its input, so nothing of it is
stored as a turn, and neither its guardrails nor its provider reject the user's turn.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from crdtmem import Memories, Turn
from crdtmem.agent import ending_with, thinking_in_turn
from crdtmem.integrations.openai.guardrails import Verdicts
from crdtmem.integrations.openai.results import last_results
from crdtmem.integrations.openai.run import Run


class SubRun:
    """A run within a tool of ``outer``. In a team its agents recall for their own order."""

    def __init__(self, outer: Run, *, is_in_team: bool) -> None:
        self.outer = outer
        self.input_verdicts = Verdicts()
        self._is_in_team = is_in_team
        self._sent: dict[str, Memories] = {}
        """The latest memories of each of its agents."""

    def turn_of(self, agent: Any) -> Turn:
        """Return the user's turn for an agent."""
        return self.outer.turn_of(agent)

    async def recall(self, agent: Any, _: list[str], items: list[Any]) -> Memories:
        """Return the memories for a request; the same again while it has the model's thinking."""
        for result in last_results(items) if self._is_in_team else ():
            if await self.input_verdicts.decided():
                await self.outer.note_result(agent, *result)
        has_thinking = thinking_in_turn(items) > 0
        if not has_thinking or agent.name not in self._sent:
            memories = await self._recall(agent, items)
            self._sent[agent.name] = replace(memories, keeps_thinking=not has_thinking)
        return self._sent[agent.name]

    async def _recall(self, agent: Any, items: list[Any]) -> Memories:
        outer = self.outer
        if not self._is_in_team:
            # This is a later call of the user's turn, whose thinking needs its memories unchanged.
            said = ending_with(items, outer.questions.first)
            return await outer.turn_of(agent).arecall(said, thinking=outer.thinking + 1)
        with outer.turn_of(agent).running_tool():
            turn = outer.turns_in_tools[agent.name] = outer.chat_of(author=agent.name).turn(items)
            return await turn.arecall()
