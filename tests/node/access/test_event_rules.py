"""API keys and streams: who sets rules, publishes, reads and commits positions."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem.client.client import connect
from crdtmem.errors import Forbidden
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run

_RULE = {"version": 1, "authors": ["ada"], "masked": ["pin"]}


def test_rule_is_set_by_admins_and_checks_the_author_of_the_key(tmp_path: Path) -> None:
    path = "/v1/spaces/team/stream/calls"
    setting = {"operation": "set", "name": "rule it's", "value": _RULE}

    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            admin = await make_key(owner, "admin", "team")
            ada = await make_key(owner, "write", "team")
            bob = await make_key(owner, "write", "team", author="bob")
        step = {"space": ["team"], "datatype": "stream", "key": "calls", "do": setting}
        for asked, body in ((path, setting), ("/v1/transactions", {"operations": [step]})):
            refused = await served.ask("POST", asked, body, bearer(ada))
            assert refused.code == "forbidden", refused
        async with await connect(served.base, key=ada["key"]) as client:
            calls = client.space("team").stream("calls")
            with pytest.raises(Forbidden, match="admin"):
                await calls.rule("it's", version=1)
            async with client.transaction() as draft:
                draft.space("team").stream("calls").set("owner", "ada")
        async with await connect(served.base, key=admin["key"]) as client:
            await client.space("team").stream("calls").rule("it's", **_RULE)
        event = {"operation": "publish", "value": {"pin": 7}, "kind": "it's"}
        assert (await served.ask("POST", path, event, bearer(ada))).status == 200
        refused = await served.ask("POST", path, event, bearer(bob))
        assert (refused.code, "'bob'" in refused.value["detail"]) == ("forbidden", True)
        read = await served.ask("GET", f"{path}/events", headers=bearer(bob))
        assert [event["value"] for event in read.value["events"]] == [{"pin": "***"}]

    run(tmp_path, scene)


def test_key_reads_and_replays_the_streams_of_its_spaces_only(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            for space in ("team", "other"):
                await owner.space(space).stream("calls").publish(space)
            made = await make_key(owner, "read", "team")
        async with await connect(served.base, key=made["key"]) as client:
            calls, foreign = (client.space(name).stream("calls") for name in ("team", "other"))
            reader = await calls.subscribe("auditors")
            assert [event.value for event in await reader.take()] == ["team"]
            # A position is kept in the stream, and so needs the right to write.
            for refused in (reader.commit(), calls.publish(1), calls.cut(await calls.end())):
                with pytest.raises(Forbidden):
                    await refused
            for refused in (foreign.read(), foreign.read(last=1), foreign.groups()):
                with pytest.raises(Forbidden):
                    await refused

    run(tmp_path, scene)
