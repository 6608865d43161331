"""Names an adapter and its tools, so that one agent can have several adapters."""

from __future__ import annotations

import re
from typing import Any, Final, NamedTuple

from crdtmem.agent.agent_memory import AgentMemory
from crdtmem.agent.conversation import Conversation
from crdtmem.agent.turn import Turn
from crdtmem.errors import InvalidValue

_NAME: Final = re.compile(r"[\w-]{0,40}", re.ASCII)


class OfferedTool(NamedTuple):
    """A tool of an ``AgentMemory``, as an adapter shows it to a model."""

    name: str
    inner_name: str
    """The name that ``call_tool`` takes."""
    description: str
    parameters: dict[str, Any]

    def works_in(self, chat: Conversation | Turn) -> bool:
        """Return whether a run can use the tool: ``remember`` needs a user, for example."""
        return self.inner_name in chat.tool_specs


def offered_tools(memory: AgentMemory, name: str) -> list[OfferedTool]:
    """Return a memory's tools. An adapter's ``name`` precedes their names, as in ``ops_recall``."""
    if not (isinstance(name, str) and _NAME.fullmatch(name)):
        raise InvalidValue(
            f"the name {name!r:.60} cannot begin the name of a tool",
            hint="use at most 40 ASCII letters, digits, _ and -",
        )
    return [
        OfferedTool(f"{name}_{tool}" if name else tool, tool, *spec)
        for tool, spec in memory.tool_specs.items()
    ]


def adapter_name(usual: str, memory: AgentMemory, name: str) -> str:
    """Return the name by which a framework tells an adapter from the agent's other adapters."""
    suffix = name or (memory.team and memory.team.name)
    return f"{usual}-{suffix}" if suffix else usual
