"""The report of ``crdtmem.testing`` has the commands of the memory tool."""

from __future__ import annotations

from crdtmem import connect, connect_sync
from crdtmem.integrations.anthropic import AsyncMemoryTool, MemoryTool
from crdtmem.testing import Regions
from tests.support.reports import events_of


def test_tool_names_its_command_and_the_deletion_that_it_missed():
    async def view():
        async with connect(regions.url("us")) as memory:
            tool = AsyncMemoryTool(memory.space("ada").files)
            await tool.call({"command": "view", "path": "/memories/a"})

    with Regions("eu", "us") as regions:
        tool = MemoryTool(connect_sync(regions.url("eu")).space("ada").files)
        tool.call({"command": "create", "path": "/memories/a", "file_text": "tea"})
        regions.converge()
        regions.cut("eu")
        tool.call({"command": "delete", "path": "/memories/a"})
        regions.run(view())
        read, missed = events_of(regions)[-2:]
    command, _, answer = read.partition(" and got ")
    assert command == "us called AsyncMemoryTool.call({'command': 'view', 'path': '/memories/a'})"
    assert "tea" in answer
    assert missed.endswith(
        "eu called MemoryTool.call({'command': 'delete', 'path': '/memories/a'})"
    )
