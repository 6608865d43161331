"""Describes a team's tools to a model. No argument names a team, an author or a trust."""

from __future__ import annotations

from typing import Final

from crdtmem.agent.memory_tools import ToolSpec, schema_of

SHARE: Final = "share_finding"
SEARCH: Final = "search_findings"
SETTLE: Final = "settle_finding"

TEAM_TOOLS: Final = {
    SHARE: ToolSpec(
        "Tell the other agents of your team one thing that you have found out. text: a sentence "
        "that stands alone. topic: a few words for the one question that it answers, such as "
        "'status of the port of Rotterdam'. To confirm a finding, repeat its topic and text; "
        "another text on its topic disputes it. evidence: where you found it, or empty.",
        schema_of("text", "topic", "evidence"),
    ),
    SEARCH: ToolSpec(
        "Search what the agents of your team have found out. The answer has their evidence, and "
        "the sides of the best topic that your prompt has left out.",
        schema_of("question"),
    ),
    SETTLE: ToolSpec(
        "Decide a contested finding of your team. text: the statement that holds. topic: as the "
        "finding's line shows it.",
        schema_of("text", "topic"),
    ),
}
"""The tools by name. A call needs the first argument; the others may be empty."""
