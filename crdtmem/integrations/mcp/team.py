"""Offers a team's tools to MCP clients, by the ``AgentMemory`` that frameworks use too."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from mcp import types

from crdtmem.agent.team_tools import SEARCH, SHARE, TEAM_TOOLS
from crdtmem.api.session import MemoryProtocol
from crdtmem.errors import InvalidValue

_FAILED: Final = "That failed: "
_BUDGET_TOKENS: Final = 4_000


class ServedTeam:
    """The team of a server. A server with a user only searches, so no user's words are shared."""

    def __init__(self, name: str, user: str) -> None:
        self._name, self._user = name, user
        self.tools = {tool: _described(tool) for tool in ([SEARCH] if user else [SEARCH, SHARE])}
        self.instructions = f" You work in a team of agents: use {' and '.join(self.tools)} too."

    async def call(
        self, memory: MemoryProtocol, author: str, tool: str, arguments: Mapping[str, Any]
    ) -> str:
        """Carry out a tool, and return its answer; raises ``CrdtmemError``."""
        # Imported with the first call, so that the server answers sooner.
        from crdtmem.agent.agent_memory import AgentMemory

        async with AgentMemory(memory, team=self._name, budget_tokens=_BUDGET_TOKENS) as agents:
            answer = await agents.of(self._user, author=author).acall_tool(tool, arguments)
        if answer.startswith(_FAILED):
            raise InvalidValue(answer.removeprefix(_FAILED), hint="see the tool's description")
        return answer


def _described(tool: str) -> types.Tool:
    description, parameters = TEAM_TOOLS[tool]
    hints = types.ToolAnnotations(
        read_only_hint=tool == SEARCH, destructive_hint=False, open_world_hint=False
    )
    return types.Tool(
        name=tool, description=description, input_schema=parameters, annotations=hints
    )
