"""An agent reads from its space where a user lies, and gives a new user a table."""

from __future__ import annotations

import pytest

from crdtmem import AgentMemory, Policy, connect
from crdtmem.client.connection import NodeConnection
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.user_groups import group_of
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.testing import Regions
from tests.support import inside
from tests.support.keyed import make_key
from tests.support.user_places import own_facts

SPACE = ("memories",)
BEES = "I keep bees."


@pytest.fixture
def regions():
    with Regions("eu") as started:
        yield started


def agent(regions, **options):
    return AgentMemory(regions.shared("eu"), **options)


def counts(regions, user):
    """Return the numbers of a user's facts in the space itself, and in the user's group."""
    space = regions.sync("eu").space(*SPACE)
    return own_facts(space).of(user=user).count(), space.spread_facts.of(user=user).count()


def has_table(memory, user):
    table = memory.engine.replica.state.find(user_space(SPACE, user), FACT)
    return table is not None and table.size > 0


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("is_warm", [False, True])
@pytest.mark.parametrize("call", ["before", "remember", "store"])
def test_default_agent_writes_where_another_has_spread_its_users(regions, call, is_warm):
    second = agent(regions)
    if is_warm:
        second.of("chen").before("Hello.", store=False)
    agent(regions, spread=True).of("alice").remember(BEES)
    for user in ("bruno", "alice"):
        getattr(second.of(user, "may"), call)(["Any honey?"] if call == "store" else "Any honey?")
    assert (counts(regions, "alice"), counts(regions, "bruno")) == ((0, 2), (0, 1))
    assert BEES in second.of("alice").before("Any bees?").text


@pytest.mark.slow
def test_user_stays_in_the_space_itself_after_it_is_spread(regions):
    plain, spreading = agent(regions), agent(regions, spread=True)
    plain.of("alice").remember(BEES)
    spreading.of("bruno").remember(BEES)
    for one in (plain, spreading):
        for user in ("alice", "bruno"):
            assert BEES in one.of(user).before("Any bees?").text
    assert (counts(regions, "alice"), counts(regions, "bruno")) == ((3, 0), (0, 3))


@pytest.mark.parametrize("is_more_in_group", [False, True])
def test_stray_fact_in_the_other_place_hides_no_user(regions, is_more_in_group):
    space = regions.sync("eu").space(*SPACE)
    stray, usual = (own_facts(space), space.spread_facts)[:: 1 if is_more_in_group else -1]
    stray.of(user="alice").add("I like tea.")
    for text in (BEES, "I like rain."):
        usual.of(user="alice").add(text)
    prompt = agent(regions).of("alice").before("Any bees or tea?").text
    assert BEES in prompt
    assert "I like tea." in prompt


def test_user_in_the_common_table_and_an_own_one_is_read_exported_and_erased_whole():
    goats = "I keep goats."
    with Regions("eu", "us") as regions:
        regions.cut("eu")
        agent(regions).of("alice").remember(BEES)
        memory = regions.sync("us")
        memory.space(*SPACE).facts.of(user="alice").add(goats)
        regions.heal()
        regions.converge()
        state = regions["us"].engine.replica.state
        tables = [state.find(space, FACT) for space in (SPACE, user_space(SPACE, "alice"))]
        assert [table.size for table in tables] == [1, 1]
        prompt = agent(regions).of("alice").before("Bees or goats?", store=False).text
        exported = repr(list(memory.export(SPACE, about="alice")))
        for text in (BEES, goats):
            assert text in prompt
            assert text in exported
        memory.erase("alice", reason="asked")
        regions.converge()
        assert counts(regions, "alice") == (0, 0)


@pytest.mark.slow
def test_own_space_with_the_name_of_a_group_spreads_nothing(regions):
    tenant = group_of(SPACE, "alice")
    regions.sync("eu").space(*tenant).facts.of(user="bruno").add(BEES)
    agent(regions).of("alice").before("Hello.")
    assert counts(regions, "alice") == (1, 0)


@pytest.mark.parametrize("call", ["before", "remember"])
def test_only_a_new_user_of_an_agent_gets_a_table(regions, call):
    space, memory = regions.sync("eu").space(*SPACE), agent(regions)
    space.facts.of(user="old").add("I like tea.")
    for user in ("old", "new"):
        getattr(memory.of(user), call)(BEES)
    for user in ("new", "other"):
        space.facts.of(user=user).add("I like rain.")
    assert [has_table(regions["eu"], one) for one in ("old", "new", "other")] == [0, 1, 0]
    assert regions["eu"].engine.replica.state.find(SPACE, FACT).slots.keys() == {
        fact.id for user in ("old", "other") for fact in space.facts.of(user=user).get_all()
    }
    assert not space.policy().chosen
    assert not any("_own_table" in one.metadata for one in space.facts.of(user="new").get_all())


def test_policy_that_is_turned_off_keeps_new_users_in_one_table(regions):
    regions.sync("eu").space(*SPACE).set_policy(Policy(facts_per_user=False))
    agent(regions).of("alice").before(BEES)
    assert not has_table(regions["eu"], "alice")


@pytest.mark.parametrize("spread", [False, True])
def test_turn_with_a_key_to_write_takes_one_request_for_its_message(tmp_path, monkeypatch, spread):
    verbs, call = [], NodeConnection.call

    def counted(self, verb, *given, **options):
        verbs.append(verb)
        return call(self, verb, *given, **options)

    async def scene():
        url = f"unix://{tmp_path}/n/sock"
        async with inside.started(inside.settings_of(tmp_path, "n")) as node, connect(url) as owner:
            key = (await make_key(owner, "write", *SPACE))["key"]
            async with connect(url, key=key) as client:
                memory = AgentMemory(client, timeout_ms=60_000)
                if spread:
                    await owner.space(*SPACE).spread_facts.of(user="alice").add(BEES)
                    await memory.of("alice").abefore("Hello.")
                monkeypatch.setattr(NodeConnection, "call", counted)
                await memory.of("alice").abefore("Any bees?")
                assert verbs == ["turn"]
                assert has_table(node.memory, "alice") is not spread

    inside.run(scene)
