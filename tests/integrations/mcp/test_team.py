"""A coding agent shares the findings of a team with the agents of programs."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem import AgentMemory, attach
from tests.integrations.mcp.serving import connected, run, text_of


@pytest.mark.slow
def test_server_shares_findings_with_a_program_unless_it_serves_a_user(tmp_path: Path) -> None:
    store = f"sqlite:///{tmp_path}/agents.db"
    options = "--node", store, "--team", "builders", "--author", "coder"

    async def body() -> None:
        async with attach(store) as opened, AgentMemory(opened, team="builders") as memory:
            tester = memory.of(author="tester")
            await tester.ashare("The build is red.", topic="build")
            async with connected(*options) as coder:
                finding = {"text": "The build is green.", "topic": "build", "author": "boss"}
                assert not (await coder.call_tool("share_finding", finding)).is_error
                assert (await coder.call_tool("share_finding", {})).is_error
            async with connected(*options, "--user", "alice") as alice:
                names = [one.name for one in (await alice.list_tools()).tools]
                assert [name for name in names if "finding" in name] == ["search_findings"]
                assert (await alice.call_tool("share_finding", {"text": "Private."})).is_error
                found = text_of(await alice.call_tool("search_findings", {"question": "build"}))
            assert found == (await tester.abefore("build")).text
            assert all(word in found for word in ("is red", "is green", "coder", "contested"))
            assert not any(word in found for word in ("boss", "Private"))

    run(body)
