"""Offers a team's tools to MCP clients, by the ``AgentMemory`` that frameworks use too."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from mcp import types

from crdtmem.api.session import MemoryProtocol
from crdtmem.errors import InvalidValue

_FAILED: Final = "That failed: "
_BUDGET_TOKENS: Final = 4_000


class ServedTeam:
    """The team of a server. A server with a user only searches, so no user's words are shared."""

    def __init__(self, name: str, user: str) -> None:
        self._name, self._user = name, user
        self.tools = _tools(may_share=not user)
        self.instructions = f" You work in a team of agents: use {' and '.join(self.tools)} too."

    async def call(
        self, memory: MemoryProtocol, author: str, tool: str, arguments: Mapping[str, Any]
    ) -> str:
        """Carry out a tool, and return its answer; raises ``CrdtmemError``."""
        from crdtmem.agent.agent_memory import AgentMemory

        async with AgentMemory(memory, team=self._name, budget_tokens=_BUDGET_TOKENS) as agents:
            answer = await agents.of(self._user, author=author).acall_tool(tool, arguments)
        if answer.startswith(_FAILED):
            raise InvalidValue(answer.removeprefix(_FAILED), hint="see the tool's description")
        return answer


def _tools(may_share: bool) -> dict[str, types.Tool]:
    # The package imports the whole memory, which would delay the start of a server without a team.
    from crdtmem.agent.team_tools import SEARCH, SHARE, TEAM_TOOLS

    tools = {}
    for name in [SEARCH, SHARE] if may_share else [SEARCH]:
        description, parameters = TEAM_TOOLS[name]
        hints = types.ToolAnnotations(
            read_only_hint=name == SEARCH, destructive_hint=False, open_world_hint=False
        )
        tools[name] = types.Tool(
            name=name, description=description, input_schema=parameters, annotations=hints
        )
    return tools
