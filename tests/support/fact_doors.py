"""Updates, resolves and deletes alice's facts in the space ``team`` through each interface."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

from mcp import Client

from crdtmem.client.client import connect
from crdtmem.integrations.mcp.server import MemoryServer, ServedSpace
from tests.integrations.mcp.serving import result_of
from tests.node.http.pages.page_reader import look, press
from tests.support.fact_samples import alice
from tests.support.processes import crdtmem

NEW = "She lives in Bern."
"""The text that an update or a resolution writes."""


@asynccontextmanager
async def by_python(served):
    async with await connect(served.node.readiness()["control"]) as client:

        async def act(verb, name):
            said = {} if verb == "delete" else {"text": NEW}
            await getattr(alice(client), verb)(name, **said)

        yield act


@asynccontextmanager
async def by_http(served):
    async def act(verb, name):
        path = f"/v1/spaces/team/facts/{name}"
        await served.good(*{
            "update": ("PATCH", path, {"text": NEW}),
            "resolve": ("POST", f"{path}/resolve", {"text": NEW}),
            "delete": ("DELETE", path),
        }[verb])  # fmt: skip

    yield act


@asynccontextmanager
async def by_command(served):
    async def act(verb, name):
        said = () if verb == "delete" else ("--text", NEW)
        words = "facts", verb, "team", name, *said, "--user", "alice"
        done = await asyncio.to_thread(
            crdtmem, *words, "--node", served.node.readiness()["control"]
        )
        assert done.returncode == 0, done.stderr

    yield act


@asynccontextmanager
async def by_mcp(served):
    space = ServedSpace(space=("team",), scopes={"user": "alice"})
    server = MemoryServer(lambda: connect(served.node.readiness()["control"]), space)
    try:
        async with Client(server.sdk) as client:

            async def act(verb, name):
                if verb == "delete":
                    await result_of(client, "forget", id=name)
                else:
                    await result_of(client, "remember", text=NEW, replaces=name)

            yield act
    finally:
        await server.close()


@asynccontextmanager
async def by_console(served):
    async def act(verb, name):
        page = {"update": "/correct", "delete": "/delete", "resolve": ""}[verb]
        path = f"/facts/team/{name}{page}"
        fields = (await look(served, path)).fields
        if verb == "resolve":
            fields = {one: fields[one] for one in ("observed", "once")}
        said = {} if verb == "delete" else {"text": NEW}
        assert (await press(served, path, fields | said)).status == 303

    yield act


DOORS = by_python, by_http, by_command, by_mcp, by_console
