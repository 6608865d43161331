"""No tool or resource gives a model a forgotten text."""

from __future__ import annotations

from pathlib import Path

from mcp import Client

from crdtmem import attach
from crdtmem.integrations.mcp.server import MemoryServer, ServedSpace
from crdtmem.integrations.mcp.tools import TOOLS
from tests.integrations.mcp.serving import result_of, run


def test_no_reading_tool_returns_a_forgotten_text(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/agents.db"

    async def scene(client: Client) -> None:
        entity = {"name": "Al", "entityType": "man", "observations": ["in Rome", "PIN tulip-1"]}
        await result_of(client, "create_entities", entities=[entity])
        for text in "The password is tulip-88.", "There is no password.":
            await result_of(client, "remember", text=text)
        ids = {one["text"]: one["id"] for one in (await result_of(client, "recall"))["memories"]}
        secret, rival = ids["The password is tulip-88."], ids["There is no password."]
        await result_of(client, "relate", id=secret, relation="conflicts", other=rival)
        async with await attach(url) as memory:
            then = str(await memory.joined())
        await result_of(client, "remember", text="in Oslo", replaces=ids["Al: in Rome"])
        pin = await result_of(client, "remember", text="PIN 2", replaces=ids["Al: PIN tulip-1"])
        assert str(await result_of(client, "as_of", moment=then)).count("tulip") > 2
        for name in secret, pin["id"]:
            await result_of(client, "forget", id=name)
        asked = {"question": "What is the password?"}
        calls = {
            "as_of": [{"moment": then}, {"moment": then, **asked}],
            "history": [{"id": name} for name in ids.values()],
            "recall": [{}, asked],
            "prompt": [{"messages": [{"role": "user", "content": asked["question"]}]}],
            "search_nodes": [{"query": "PIN"}],
            "open_nodes": [{"names": ["Al"]}],
        }
        for tool in [name for name, spec in TOOLS.items() if spec.reads]:
            for arguments in calls.get(tool, [{}]):
                assert "tulip" not in str(await result_of(client, tool, **arguments)), tool
        for resource in (await client.list_resources()).resources:
            assert "tulip" not in str(await client.read_resource(resource.uri))
        past = (await result_of(client, "as_of", moment=then))["memories"]
        kept = {"Al is_a man", "Al: in Rome", "There is no password."}
        assert {one["text"] for one in past} == kept

    async def body() -> None:
        served = ServedSpace(space=("memory",), scopes={"user": "al"})
        server = MemoryServer(lambda: attach(url), served)
        try:
            async with Client(server.sdk) as client:
                await scene(client)
        finally:
            await server.close()

    run(body)
