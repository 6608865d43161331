"""HTTP shares and settles findings by the rules of Python, with a key and across shards."""

from __future__ import annotations

import re

import pytest

from crdtmem import Team, connect
from crdtmem.teams.answers import record_answer
from crdtmem.teams.findings import Findings
from tests.node.http.pages.page_reader import look
from tests.support import inside
from tests.support.keyed import bearer, make_key
from tests.support.owner import owner_session
from tests.support.serving import Served, run
from tests.support.shard_fleet import fleet_of

PATH = "/v1/spaces/teams,scouts/findings"


async def share(served, agent, text, path=PATH, observed=None, **headers):
    body = {"agent": agent, "text": text, "topic": "gate", "observed": observed}
    return await served.good("POST", path, body, **headers)


async def sides(served, **headers):
    topic = await served.good("GET", f"{PATH}?topic=Gate", **headers)
    return [(one["text"], one["agents"]) for one in topic["sides"]], topic["observed"]


async def share_settle_and_undo(served, **key):
    await share(served, "a", "C1", **key)
    early = {"text": "B12", "topic": "gate"}
    assert (
        await served.ask("POST", f"{PATH}/settle", early, key | {"Idempotency-Key": "s"})
    ).status == 409
    for agent, text in [("a", "C1"), ("a", "B12"), ("b", "B12"), ("c", "A7")]:
        await share(served, agent, text, **key, Idempotency_Key=agent + text)
    assert (await share(served, "a", "C1", **key, Idempotency_Key="aC1"))["repeated"]
    found, observed = await sides(served, **key)
    assert found == [("B12", 2), ("A7", 1)]
    told = await served.good("GET", f"{PATH}/prompt?question=gate&by_record=true", **key)
    assert told["findings"].startswith("- gate: B12 (b in ")
    records = (await served.good("GET", f"{PATH}/records", **key))["records"]
    assert {one["agent"]: one["weight"] for one in records} == {"a": 2, "b": 2, "c": 0.5}
    await share(served, "late", "D9", **key)
    assert (await share(served, "boss", "B12", f"{PATH}/settle", observed, **key))["contested"]
    assert (await sides(served, **key))[0] == [("B12", 2), ("D9", 1)]
    for is_repeated in (False, True):
        done = await share(served, "boss", "B12", f"{PATH}/settle", **key, Idempotency_Key="s")
        assert (done["contested"], done["repeated"]) == (False, is_repeated)
    undo = {"author": "boss", "since": "1h", "space": ["teams", "scouts"]}
    await served.good("POST", "/v1/undo", undo, **key)
    assert (await sides(served, **key))[0] == [("B12", 2), ("D9", 1), ("A7", 1)]


@pytest.mark.slow
def test_agents_behind_one_key_share_settle_and_undo(tmp_path):
    async def scene(served):
        async with await connect(served.node.readiness()["control"]) as owner:
            writer, reader = [
                bearer(await make_key(owner, one, "teams")) for one in ("write", "read")
            ]
        await share_settle_and_undo(served, **writer)
        assert (await served.ask("POST", PATH, {"text": "E4"}, reader)).status == 403
        assert (await served.ask("POST", "/v1/spaces/notes/findings", {"text": "E4"})).status == 404

    run(tmp_path, scene)


@pytest.mark.slow
def test_team_works_through_a_node_of_another_shard():
    async def scene():
        async with (
            fleet_of({"": 0, "teams": 1}, http__listen="127.0.0.1:0") as fleet,
            owner_session() as session,
        ):
            served = Served(fleet.nodes[0, "eu"], session)
            await share_settle_and_undo(served)
            assert "2 agents" in (await look(served, "/spaces/teams,scouts")).text
            findings = Findings(await fleet.client(), Team("scouts", by_record=True), "c")
            await findings.share("B12", topic="gate")
            assert "A7" not in (await findings.prompt("Which gate?", 500)).text

    inside.run(scene)


@pytest.mark.slow
def test_console_leads_with_29_scouts_and_names_the_dissenter(tmp_path):
    async def scene(served):
        for number in range(30):
            done = await share(served, f"s{number}", "B12" if number < 29 else "A7", X_Author="app")
        planner = served.node.memory.session(author="app")
        told = await Findings(planner, "scouts").prompt("", 500)
        await record_answer(planner, Team("scouts"), "trip", "B12", told, "planner")
        for path in ("/conflicts", "/spaces/teams,scouts"):
            page = await look(served, path)
            assert re.search(r"B12 29 agents: .* A7 1 agent: s29 ", page.text), page.text
        assert "s29 app 0 1 0.50" in page.text
        assert told.text[2:] in (await look(served, page.links["planner in trip"])).text
        assert re.search(
            "B12.*A7.*s29", (await look(served, f"/facts/teams,scouts/{done['id']}")).text
        )

    run(tmp_path, scene)
