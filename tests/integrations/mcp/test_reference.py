"""The server gives the answers of MCP's reference memory server, which runs beside it."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest
from mcp import Client

from tests.integrations.mcp.serving import connected, run
from tests.support.servers import mcp_memory_script

_CALLS = 300

_NAMES = ["Alice", "alice", "Bob", "Zoë", "Ünal & Söhne", "a/b", "", "日本", "x" * 300]
_TYPES = ["person", "Person", "town", ""]
_TEXTS = ["likes tea", "Likes tea", "likes tea.", 'is 1.80 m "tall"', "", "Bob", "line\nbreak"]
_LINKS = ["knows", "lives_in", "is_a", "observed"]


@pytest.fixture(scope="module")
def reference() -> list[str]:
    """Return the command of the reference server."""
    return ["node", str(mcp_memory_script())]


class _Calls:
    """Draws calls of the nine tools; a call names nothing twice."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)

    def _some(self, items: list[str], most: int = 3) -> list[str]:
        return self._random.sample(items, self._random.randint(0, most))

    def _relations(self) -> list[dict[str, str]]:
        draw = self._random.choice
        drawn = [(draw(_NAMES), draw(_NAMES), draw(_LINKS)) for _ in range(draw([0, 1, 2, 3]))]
        return [
            {"from": start, "to": end, "relationType": link}
            for start, end, link in dict.fromkeys(drawn)
        ]

    def draw(self) -> tuple[str, dict[str, Any]]:
        """Return a tool and its arguments."""
        draw, some = self._random.choice, self._some
        return draw([
            lambda: ("create_entities", {"entities": [
                {"name": name, "entityType": draw(_TYPES), "observations": some(_TEXTS)}
                for name in some(_NAMES)
            ]}),
            lambda: ("create_relations", {"relations": self._relations()}),
            lambda: ("add_observations", {"observations": [
                {"entityName": name, "contents": some(_TEXTS)} for name in some(_NAMES, 2)
            ]}),
            lambda: ("delete_entities", {"entityNames": some(_NAMES, 1)}),
            lambda: ("delete_observations", {"deletions": [
                {"entityName": name, "observations": some(_TEXTS)} for name in some(_NAMES)
            ]}),
            lambda: ("delete_relations", {"relations": self._relations()}),
            lambda: ("read_graph", {}),
            lambda: ("search_nodes", {"query": draw(["TEA", "", "b", "person", "zoë", "none"])}),
            lambda: ("open_nodes", {"names": some(_NAMES)}),
        ])()  # fmt: skip


async def _answer(client: Client, tool: str, arguments: dict[str, Any]) -> tuple[Any, ...]:
    result = await client.call_tool(tool, arguments)
    text = result.content[0].text  # type: ignore[union-attr]
    if result.is_error:
        # The reference names the entity that is missing; crdtmem also says what to do.
        return True, text.partition(" (")[0]
    return False, text, result.structured_content


@pytest.mark.slow
@pytest.mark.smoke
def test_random_calls_have_equal_answers(reference: list[str], tmp_path: Path) -> None:
    async def body() -> None:
        calls = _Calls(seed=9)
        file = {"MEMORY_FILE_PATH": str(tmp_path / "memory.jsonl")}
        command, *arguments = reference
        async with (
            connected("--node", f"sqlite:///{tmp_path}/agents.db") as ours,
            connected(*arguments, command=command, environment=file) as theirs,
        ):
            for number in range(_CALLS):
                tool, given = calls.draw()
                expected = await _answer(theirs, tool, given)
                assert await _answer(ours, tool, given) == expected, (number, tool, given)

    run(body)
