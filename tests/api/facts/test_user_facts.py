"""``facts.of(user=…)`` finds a user in the space or in a group, through every interface."""

from __future__ import annotations

import pytest

from crdtmem import attach_sync, connect
from crdtmem.client.connection import NodeConnection
from crdtmem.crdt.facts.user_groups import group_of
from crdtmem.testing import Regions
from tests.support.processes import crdtmem
from tests.support.serving import run
from tests.support.user_places import own_facts, places

TEA = "Alice likes tea."


@pytest.fixture
def memory():
    with Regions("eu") as regions:
        yield regions.sync("eu")


def counts(memory, user):
    return [facts.count() for facts in places(memory, "app", user)]


def test_users_stay_where_they_are_and_a_new_one_gets_a_group(memory):
    app = memory.space("app")
    app.facts.of(user="bruno").add("Bruno likes rain.")
    tea = app.spread_facts.of(user="alice").add(TEA).id
    for user in ("alice", "bruno", "chen"):
        app.facts.of(user=user).add("Is a customer.")
        app.facts.add("Has paid.", user=user)
    assert [counts(memory, user) for user in ("alice", "bruno", "chen")] == [[0, 3], [3, 0], [0, 2]]
    assert TEA in app.facts.of(user="alice").prompt("Tea?").text
    assert app.facts.of(user="bruno").get(tea) is None


@pytest.mark.parametrize("is_in_group", [False, True])
def test_past_of_a_user_without_facts_is_read_in_the_former_place(memory, is_in_group):
    if not is_in_group:
        places(memory, "app", "bruno")[1].add("Bruno likes rain.")
    added = places(memory, "app")[is_in_group].add(TEA)
    alice = memory.space("app").facts.of(user="alice")
    alice.delete_all()
    assert [*map(str, alice.as_of(added.committed.context))] == [TEA]
    assert alice.history(added.id).versions
    then = places(memory, "app")[not is_in_group].add("Alice likes rain.").committed.context
    assert [*map(str, alice.as_of(then))] == ["Alice likes rain."]
    assert [*map(str, alice.as_of(added.committed.context))] == [TEA]


def test_space_that_only_has_the_name_of_a_group_is_not_read(memory):
    tenant = memory.space(*group_of(("app",), "alice")).facts
    tenant.of(user="alice").add(TEA)
    then = tenant.of(user="bruno").add("Bruno likes rain.").committed.context
    alice = memory.space("app").facts.of(user="alice")
    assert (alice.count(), alice.as_of(then), alice.delete_all().deleted) == (0, [], 0)


@pytest.mark.slow
def test_client_asks_once_for_the_layout_and_makes_sure_of_a_miss(tmp_path, monkeypatch):
    verbs, call = [], NodeConnection.call

    def counted(self, verb, *given, **options):
        verbs.append(verb)
        return call(self, verb, *given, **options)

    async def scene(served):
        app = served.node.memory.space("app")
        rain = (await app.facts.of(user="bruno").add("Bruno likes rain.")).id
        async with connect(str(tmp_path / "node.sock")) as client:
            facts = client.space("app").facts
            await facts.of(user="bruno").get(rain)
            monkeypatch.setattr(NodeConnection, "call", counted)
            await facts.of(user="bruno").get(rain)
            assert verbs == ["read"]
            tea = (await app.spread_facts.of(user="alice").add(TEA)).id
            assert (await facts.of(user="alice").update(tea, confidence=1)).action == "update"
            assert await facts.of(user="bruno").count() == 1
            await app.spread_facts.of(user="bruno").add("Bruno likes snow.")
            assert (await facts.of(user="bruno").delete_all()).deleted == 2

    run(tmp_path, scene)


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
def test_http_finds_a_user_in_a_group_if_the_key_reaches_it(tmp_path):
    path = "/v1/spaces/app/facts"
    requests = {
        f"{path}/recall": {"user": "alice", "question": "tea"},
        f"{path}/assemble": {"user": "alice", "question": "tea", "budget_tokens": 99},
        f"{path}/prompt": {"user": "alice", "messages": "tea"},
    }

    async def scene(served):
        async def answers(*space):
            wanted = {"name": space[-1], "author": "bot", "role": "read", "spaces": (space,)}
            async with connect(str(tmp_path / "node.sock")) as owner:
                key = (await owner.call("create_api_key", (wanted,)))["key"]
            return [
                await served.good("POST", route, body, Authorization=f"Bearer {key}")
                for route, body in requests.items()
            ]

        await served.node.memory.space("app").spread_facts.of(user="alice").add(TEA)
        for space in ("app",), group_of(("app",), "alice"):
            assert all(TEA in repr(answer) for answer in await answers(*space))
        with pytest.raises(AssertionError, match="forbidden"):
            await answers(*group_of(("app",), "bruno"))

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
        await own_facts(app).of(user="bruno").add("Bruno is in both places.")
        await served.good("DELETE", f"{host}/v1/memories/?user_id=bruno")
        assert (await served.good("POST", f"{host}/v3/memories/", everybody))["count"] == 3

    run(tmp_path, scene)
