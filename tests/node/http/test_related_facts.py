"""Every interface corrects, deletes and settles facts that have verdicts of every kind."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from mcp import Client

from crdtmem.client.client import connect
from crdtmem.integrations.mcp.server import MemoryServer, ServedSpace
from tests.integrations.mcp.serving import result_of
from tests.node.http.pages.page_reader import look, press
from tests.support.fact_samples import added, alice
from tests.support.processes import crdtmem
from tests.support.serving import run

pytestmark = pytest.mark.slow

PARIS, ROME, AGAIN = "She lives in Paris.", "She lives in Rome.", "Her home is Rome."
OSLO, LIMA, NEW = "She lives in Oslo.", "She lives in Lima.", "She lives in Bern."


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


async def related(facts):
    """Add Paris, then Rome and its repetition, then Oslo, which Lima contradicts."""
    texts = PARIS, ROME, AGAIN, OSLO, LIMA
    ids = dict(zip(texts, await added(facts, *texts), strict=True))
    for later, relation, earlier in (
        (ROME, "replaces", PARIS),
        (AGAIN, "same", ROME),
        (OSLO, "replaces", ROME),
        (LIMA, "conflicts", OSLO),
    ):
        await facts.relate(ids[later], relation, ids[earlier])
    return ids


CASES = (
    # The call, its fact, the facts that prompts then show, and the number of conflicts.
    ("update", PARIS, {OSLO, LIMA}, 1),
    ("update", ROME, {OSLO, LIMA}, 1),
    ("update", AGAIN, {OSLO, LIMA}, 1),
    ("update", OSLO, {NEW, LIMA}, 0),
    ("resolve", OSLO, {NEW}, 0),
    ("resolve", LIMA, {NEW}, 0),
    ("delete", PARIS, {OSLO, LIMA}, 1),
    ("delete", AGAIN, {OSLO, LIMA}, 1),
    ("delete", OSLO, {LIMA}, 0),
    ("delete", LIMA, {OSLO}, 0),
)


@pytest.mark.parametrize("door", [by_python, by_http, by_command, by_mcp, by_console])
def test_no_call_revives_a_replaced_fact_or_loses_another(door, tmp_path: Path) -> None:
    async def scene(served) -> None:
        facts = alice(served.node.memory)
        async with door(served) as act:
            for verb, text, current, conflicts in CASES:
                if door is by_mcp and (verb, text) == ("update", OSLO):
                    continue  # Its one tool settles a fact that has a rival.
                ids = await related(facts)
                await act(verb, ids[text])
                stored = {str(one) for one in await facts.get_all()}
                assert stored - {NEW} == ids.keys() - {text if verb != "resolve" else ""}
                shown = (await facts.prompt("Where does she live? Her home?")).text
                assert {one for one in stored if one in shown} == current, (verb, text, shown)
                assert len(await facts.conflicts()) == conflicts, (verb, text)
                await facts.delete_all()

    run(tmp_path, scene)
