"""A reader with the wrong ``spread`` is told where the user's facts lie."""

from __future__ import annotations

import pytest

from crdtmem import SyncMemory, attach_sync, connect
from crdtmem.api.facts.other_layout import note_on_other_layout
from crdtmem.testing import Regions
from tests.support.processes import crdtmem
from tests.support.serving import run


def test_note_names_the_layout_that_has_the_users_facts():
    async def scenario():
        app = regions["eu"].space("app")
        await app.spread_facts.of(user="alice").add("Alice likes tea.")
        await app.facts.of(user="bruno").add("Bruno likes rain.")
        note = await note_on_other_layout(app.facts.of(user="alice"), "spread")
        assert "app/users-17, which are only read with spread" in note
        note = await note_on_other_layout(app.spread_facts.of(user="bruno"), "spread")
        assert "app, which are only read without spread" in note
        for facts in (app.facts, app.facts.of(user="chen"), app.spread_facts.of(user="chen")):
            assert await note_on_other_layout(facts, "spread") == ""

    with Regions("eu") as regions:
        regions.run(scenario())


@pytest.mark.deep
@pytest.mark.parametrize("command", ["recall app tea", "prompt app tea", "facts list app"])
@pytest.mark.parametrize("spread", [False, True])
def test_command_finds_a_user_in_either_layout(tmp_path, command, spread):
    with attach_sync(store := f"sqlite:///{tmp_path}/app.db") as memory:
        app = memory.space("app")
        (app.facts if spread else app.spread_facts).of(user="alice").add("Alice likes tea.")
        done = crdtmem(*command.split(), "--user", "alice", *["--spread"] * spread, "--node", store)
    assert "Alice likes tea." in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("opened", [SyncMemory.open, attach_sync])
def test_only_an_empty_prompt_names_the_other_layout(tmp_path, opened):
    with opened(f"sqlite:///{tmp_path}/app.db") as memory:
        app = memory.space("app")
        app.spread_facts.of(user="alice").add("Alice likes tea.")
        assert "only read with spread_facts" in app.facts.of(user="alice").prompt("Tea?").degraded
        assert not app.facts.of(user="chen").prompt("Tea?").degraded
        app.facts.of(user="alice").add("Alice likes green tea.")
        assert not app.facts.of(user="alice").prompt("Tea?").degraded


@pytest.mark.slow
def test_empty_http_answer_names_the_other_layout_if_the_key_reaches_it(tmp_path):
    group = "/v1/spaces/app,users-17/facts"
    requests = {
        f"{group}/recall": {"user": "alice", "question": "tea"},
        f"{group}/assemble": {"user": "alice", "question": "tea", "budget_tokens": 99},
        f"{group}/prompt": {"user": "alice", "messages": "tea"},
    }

    async def scene(served):
        async def answers(*space):
            wanted = {"name": space[-1], "author": "bot", "role": "read", "spaces": (space,)}
            async with connect(str(tmp_path / "node.sock")) as owner:
                key = (await owner.call("create_api_key", (wanted,)))["key"]
            return [
                await served.good("POST", path, body, Authorization=f"Bearer {key}")
                for path, body in requests.items()
            ]

        await served.node.memory.space("app").facts.of(user="alice").add("Alice likes tea.")
        for answer in await answers("app"):
            assert "facts in app, which are only read without" in answer["note"]
            assert not answer.get("degraded")
        assert not any("note" in answer for answer in await answers("app", "users-17"))

    run(tmp_path, scene)


@pytest.mark.slow
@pytest.mark.parametrize("host", ["/mem0/app", "/mem0-spread/app"])
def test_mem0_reaches_the_users_of_both_layouts(tmp_path, host):
    async def scene(served):
        app = served.node.memory.space("app")
        await app.facts.of(user="alice", agent="bot").add("Alice likes tea.")
        await app.spread_facts.of(user="bruno", agent="bot").add("Bruno likes rain.")
        for user in ("alice", "bruno", "chen"):
            body = {"messages": [{"role": "user", "content": "Bees."}], "user_id": user}
            await served.good("POST", f"{host}/v3/memories/add/", body)
        counts = [
            await app.facts.count(everybody=True),
            await app.spread_facts.count(everybody=True),
        ]
        assert counts == [2, 3]
        everybody = {"filters": {"user_id": "*"}}
        listed = await served.good("POST", f"{host}/v3/memories/", everybody)
        assert listed["count"] == 5
        for row in listed["results"]:
            assert await served.good("GET", f"{host}/v1/memories/{row['id']}/") == row
        await app.facts.of(user="bruno").add("Bruno is in both places.")
        await served.good("DELETE", f"{host}/v1/memories/?user_id=bruno")
        assert (await served.good("POST", f"{host}/v3/memories/", everybody))["count"] == 3

    run(tmp_path, scene)
