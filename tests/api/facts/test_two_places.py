"""A user who has facts both in a spread space and in a group is read and forgotten in both."""

from __future__ import annotations

import asyncio
import json

import pytest
from mcp import Client

from crdtmem import AgentMemory, ConditionFailed, NewFact, Shared, attach, attach_sync
from crdtmem.api.facts.tokens import about_tokens
from crdtmem.crdt.entries import dot_text
from crdtmem.crdt.facts.user_groups import group_of
from crdtmem.integrations.mcp.server import MemoryServer, ServedSpace
from crdtmem.testing import Regions
from tests.integrations.mcp import serving as mcp
from tests.support import inside
from tests.support.owner import owner_session
from tests.support.processes import crdtmem
from tests.support.serving import run as serving
from tests.support.shard_fleet import fleet_of
from tests.support.user_places import places

BEES, GOATS, RAIN = "I keep bees.", "I keep goats.", "I like rain."
BOTH = "Bees or goats?"


@pytest.fixture
def regions():
    with Regions("eu") as started:
        yield started


def found(regions, region="eu"):
    return regions.sync(region).space("memories").facts.of(user="alice")


def texts(facts):
    return sorted(map(str, facts))


def stored(regions):
    return sorted(str(fact) for one in places(regions.sync("eu")) for fact in one.get_all())


@pytest.mark.sampled
@pytest.mark.parametrize("spread", [False, True])
def test_agents_read_what_both_sides_of_a_partition_have_stored(spread):
    with Regions("eu", "us") as regions:
        regions.cut("eu")
        AgentMemory(regions.shared("eu")).of("alice").remember(BEES)
        AgentMemory(regions.shared("us"), spread=True).of("alice").remember(GOATS)
        regions.heal()
        regions.converge()
        alice = AgentMemory(regions.shared("eu"), spread=spread).of("alice")
        assert {str(one) for one in alice.find(BOTH)} == {BEES, GOATS}
        prompt = alice.before(BOTH).text
        assert BEES in prompt
        assert GOATS in prompt


def test_running_agent_notices_a_second_place(regions):
    own, grouped = places(regions.sync("eu"))
    own.add(BEES)
    places(regions.sync("eu"), user="bruno")[1].add(RAIN)
    alice = AgentMemory(regions.shared("eu")).of("alice")
    assert BEES in alice.before(BOTH).text
    grouped.add(GOATS)
    regions.advance(61_000)
    assert GOATS in alice.before("And goats?").text


@pytest.mark.slow
def test_two_places_share_one_budget(regions):
    for at, facts in enumerate(places(regions.sync("eu"))):
        for number in range(40):
            facts.add(f"My hive {at}-{number} has bees.")
    memory = AgentMemory(regions.shared("eu"), budget_tokens=400)
    prompt = memory.of("alice").before("Which hive has bees?").prompt
    assert about_tokens(prompt.text) <= 400
    assert "hive 0-" in prompt.text
    assert "hive 1-" in prompt.text


@pytest.mark.sampled
@pytest.mark.parametrize("named", [0, 1])
@pytest.mark.parametrize("by_tool", [False, True])
def test_forget_takes_both_copies_and_only_reports_an_equal_sentence(regions, named, by_tool):
    both = places(regions.sync("eu"))
    (bees,) = {facts.add(BEES).id for facts in both}
    other = both[named].of(session="may").add(BEES).id
    both[0].add(GOATS)
    both[1].add(RAIN)
    alice = AgentMemory(regions.shared("eu")).of("alice")
    if by_tool:
        with alice.turn("Hello.") as turn:
            assert f"should go too:\n{other}" in turn.call_tool("forget", bees)
    else:
        alice.forget(bees)
    assert [facts.get(bees) for facts in both] == [None, None]
    assert [one for one in stored(regions) if one != "Hello."] == [BEES, GOATS, RAIN]


def test_forget_leaves_the_same_text_under_a_key_of_the_other_place(regions):
    billing, birth = places(regions.sync("eu"))
    birth.add("Berlin", key="birth city")
    AgentMemory(regions.shared("eu")).of("alice").forget(billing.add("Berlin", key="billing").id)
    assert stored(regions) == ["Berlin"]


def test_rejected_turn_forgets_nothing_in_either_place(regions):
    ids = [facts.add(BEES).id for facts in places(regions.sync("eu"))]
    alice = AgentMemory(regions.shared("eu")).of("alice")
    with alice.turn("Hello.") as turn:
        turn.call_tool("forget", ids[0])
        assert not alice.find("Bees?")
        turn.reject()
    assert [str(one) for one in alice.find("Bees?")] == [BEES]
    assert stored(regions).count(BEES) == 2


@pytest.mark.sampled
@pytest.mark.parametrize("way", ["forget", "tool", "delete"])
def test_forget_cuts_an_answer_in_the_other_place(regions, way):
    own, grouped = places(regions.sync("eu"))
    secret = own.add("The user keeps eleven beehives in Porto.").id
    grouped.add(RAIN)
    alice = AgentMemory(regions.shared("eu"), spread=True).of("alice", "may")
    alice.before("How many beehives?")
    alice.after("You keep eleven beehives in Porto. Have a fine day.")
    if way == "tool":
        with alice.turn("Hello.") as turn:
            turn.call_tool("forget", secret)
    else:
        (alice.forget if way == "forget" else found(regions).delete)(secret)
    assert "Have a fine day." in stored(regions)
    assert "Porto" not in repr(stored(regions))


@pytest.mark.slow
def test_agent_client_http_and_mem0_read_places_on_two_shards():
    def prompt(url, user):
        with Shared(url) as shared, AgentMemory(shared, timeout_ms=60_000) as agent:
            return agent.of(user).before(BOTH, store=False).text

    async def scene():
        async with fleet_of({"": [0], "memories": [0, 1]}, http__listen="127.0.0.1:0") as fleet:
            owner = fleet.map.placement.owner
            user = next(one for one in "abcdefgh" if owner(group_of(("memories",), one)) == 1)
            client = await fleet.client()
            for facts, text in zip(places(client, user=user), (BEES, GOATS), strict=True):
                await facts.add(text)
            text = await asyncio.to_thread(prompt, fleet.url(0), user)
            assert BEES in text
            assert GOATS in text
            async with owner_session(base_url=fleet.nodes[1, "eu"].readiness()["http"]) as http:
                body = {"filters": {"user_id": user}}
                listed = await (await http.post("/mem0/memories/v3/memories/", json=body)).json()
                path, alice = (
                    "/v1/spaces/memories/facts",
                    client.space("memories").facts.of(user=user),
                )
                asked = {"user": user, "as_of": "now"}
                past = await (await http.get(path, params=asked)).json()
                assert sorted(fact["text"] for fact in past["facts"]) == [BEES, GOATS]
            goats, bees = await alice.get_all()
            await alice.relate(goats, "replaces", bees)
            assert [*(await alice.get(bees.id)).replaced_by] == [goats.id]
            assert (await alice.delete_all()).deleted == 2
            assert sorted(one["memory"] for one in listed["results"]) == [BEES, GOATS]

    inside.run(scene)


@pytest.mark.slow
def test_commands_read_and_delete_in_both_places(tmp_path):
    with attach_sync(store := f"sqlite:///{tmp_path}/app.db") as memory:

        def run(*words):
            return crdtmem(*words, "--user", "alice", "--node", store).stdout

        own, grouped = places(memory, "app")
        ids = [own.add(BEES).id, grouped.add(GOATS).id]
        places(memory, "app", "bruno")[0].add(RAIN)
        for command in (("facts", "list", "app"), ("recall", "app", BOTH), ("prompt", "app", BOTH)):
            shown = run(*command)
            assert BEES in shown
            assert GOATS in shown
        assert json.loads(run("facts", "get", "app", ids[0], "--json"))["text"] == BEES
        assert run("facts", "delete-all", "app").strip() == "2"
        assert memory.space("app").facts.count(everybody=True) == 1


@pytest.mark.slow
def test_mcp_reads_changes_and_forgets_in_both_places(tmp_path):
    url = f"sqlite:///{tmp_path}/agents.db"

    async def scene(client, own, grouped):
        bees = (await own.add(BEES)).id
        await grouped.add(GOATS)
        recalled = await mcp.result_of(client, "recall", question=BOTH)
        assert {one["text"] for one in recalled["memories"]} == {BEES, GOATS}
        said = [{"role": "user", "content": BOTH}]
        text = (await mcp.result_of(client, "prompt", messages=said))["text"]
        assert BEES in text
        assert GOATS in text
        await mcp.result_of(client, "remember", text=RAIN, replaces=bees)
        assert str(await own.get(bees)) == RAIN
        await mcp.result_of(client, "forget", id=(await own.add(GOATS)).id)
        assert [str(one) for facts in (own, grouped) for one in await facts.get_all()] == [RAIN]
        await own.delete(bees)
        await grouped.add(GOATS)
        versions = (await mcp.result_of(client, "history", id=bees))["versions"]
        assert [version["text"] for version in versions] == [None]

    async def body():
        server = MemoryServer(
            lambda: attach(url), ServedSpace(space=("app",), scopes={"user": "alice"})
        )
        try:
            async with await attach(url) as memory, Client(server.sdk) as client:
                await scene(client, *places(memory, "app"))
        finally:
            await server.close()

    mcp.run(body)


def message(role, text, name=None):
    return {"role": role, "content": text, **({"id": name} if name else {})}


def history(*, with_ids=True):
    asked = [(BEES, "Sweet."), (GOATS, "Loud."), (RAIN, "Wet.")]
    return [
        one
        for at, (question, answer) in enumerate(asked)
        for one in (message("user", question, with_ids and f"m{at}"), message("assistant", answer))
    ]


def talk_in_both_places(regions, said):
    """Store the first exchange in the space and the second in the group; return the latter chat."""
    regions.cut("eu")
    for at, region in (0, "eu"), (2, "us"):
        chat = AgentMemory(regions.shared(region), spread=bool(at)).of("alice", "may")
        chat.after(said[at + 1]["content"], chat.before([said[at]]))
    regions.heal()
    regions.converge()
    regions.advance(61_000)
    return chat


@pytest.mark.sampled
@pytest.mark.parametrize("with_ids", [False, True])
def test_transcript_stores_only_what_neither_place_has(with_ids):
    with Regions("eu", "us") as regions:
        talk_in_both_places(regions, said := history(with_ids=with_ids)).store(said)
        regions.converge()
        assert stored(regions) == sorted(one["content"] for one in said)


@pytest.mark.sampled
@pytest.mark.parametrize("later_ms", [0, 61_000, 90 * 86_400_000])
@pytest.mark.parametrize("with_ids", [False, True])
def test_transcript_leaves_out_a_message_forgotten_in_the_other_place(with_ids, later_ms):
    with Regions("eu", "us") as regions:
        chat = talk_in_both_places(regions, said := history(with_ids=with_ids))
        chat.forget(next(one.id for one in chat.find(BEES) if str(one) == BEES))
        regions.advance(later_ms)
        chat.store(said)
        regions.converge()
        assert stored(regions) == [GOATS, RAIN, "Loud.", "Wet."]


@pytest.mark.sampled
@pytest.mark.parametrize("later_ms", [0, 61_000])
@pytest.mark.parametrize("by_turn", [False, True])
def test_turn_leaves_out_a_message_forgotten_in_the_other_place(by_turn, later_ms):
    with Regions("eu", "us") as regions:
        chat = talk_in_both_places(regions, said := history())
        places(regions.sync("us"), user="bruno")[0].add(RAIN)
        chat.forget(next(one.id for one in chat.find(BEES) if str(one) == BEES))
        regions.advance(later_ms)
        for question, answer in (said[0], "Sweet again."), (said[4], "Wet."):
            if by_turn:
                with chat.turn([question]) as turn:
                    turn.finish(answer)
            else:
                chat.after(answer, chat.before([question]))
        regions.converge()
        assert stored(regions) == [GOATS, RAIN, "Loud.", "Wet."]


@pytest.mark.sampled
@pytest.mark.parametrize("way", ["method", "tool by id", "tool by text"])
def test_mark_changes_in_both_places(regions, way):
    both = places(regions.sync("eu"))
    (bees,) = {facts.add(BEES).id for facts in both}
    both[1].add(RAIN)
    alice = AgentMemory(regions.shared("eu")).of("alice")
    if way == "method":
        alice.remember(BEES, kind="always")
    else:
        with alice.turn("Hello.") as turn:
            answer = turn.call_tool("remember", f"[always] {bees if way == 'tool by id' else BEES}")
            assert answer == f"Remembered as {bees}."
    assert [facts.get(bees).kind for facts in both] == ["always", "always"]
    alice.remember(BEES, kind="")
    assert not any(facts.get(bees).kind for facts in both)
    assert [one for one in stored(regions) if one != "Hello."] == [BEES, BEES, RAIN]


@pytest.mark.slow
def test_commands_change_a_fact_in_both_places(tmp_path):
    with attach_sync(store := f"sqlite:///{tmp_path}/app.db") as memory:

        def run(command, *words):
            return crdtmem("facts", command, "app", *words, "--user", "alice", "--node", store)

        def pets():
            return [str(facts.get(pet)) for facts in both]

        def token():
            return json.loads(run("get", pet, "--json").stdout)["observed"]

        both = places(memory, "app")
        (pet,) = {facts.add(BEES, key="pet").id for facts in both}
        (rain,) = {facts.add(RAIN).id for facts in both}
        for words in (
            ("update", pet, "--text", "Cats."),
            ("add", "--key", "pet", "Dogs."),
            ("resolve", pet, "--text", "Hens."),
        ):
            run(*words)
            assert pets() == [words[-1]] * 2
        run("update", pet, "--text", GOATS, "--expect", token())
        assert pets() == [GOATS] * 2
        both[1].update(pet, text=BEES)
        (dot,) = both[1].get(pet).observed.dots
        run("resolve", pet, "--claim", dot_text(dot))
        assert pets() == [BEES] * 2
        run("relate", pet, "replaces", rain)
        assert all(pet in facts.get(rain).replaced_by for facts in both)
        run("delete", pet, "--expect", token())
        assert [facts.get(pet) for facts in both] == [None, None]


@pytest.mark.slow
def test_mcp_corrects_and_relates_in_both_places(tmp_path):
    url = f"sqlite:///{tmp_path}/agents.db"

    async def body():
        server = MemoryServer(
            lambda: attach(url), ServedSpace(space=("app",), scopes={"user": "alice"})
        )
        try:
            async with await attach(url) as memory, Client(server.sdk) as client:
                both = places(memory, "app")
                (pet,) = {(await facts.add(BEES)).id for facts in both}
                (rain,) = {(await facts.add(RAIN)).id for facts in both}
                await mcp.result_of(client, "remember", text=GOATS, replaces=pet)
                await mcp.result_of(client, "relate", id=pet, relation="replaces", other=rain)
                for facts in both:
                    assert str(await facts.get(pet)) == GOATS
                    assert pet in (await facts.get(rain)).replaced_by
        finally:
            await server.close()

    mcp.run(body)


def test_pages_counts_and_searches_cover_both_places_and_show_a_copy_once(regions):
    own, grouped = places(regions.sync("eu"))
    for facts, text in (own, BEES), (grouped, GOATS), (own, RAIN), (grouped, RAIN):
        facts.add(text)
    alice, then = found(regions), regions.sync("eu").joined()
    first = alice.get_all(limit=2)
    assert [*map(str, [*first, *alice.get_all(after=first.after)])] == [RAIN, GOATS, BEES]
    assert (alice.count(), texts(alice.search("keep"))) == (3, [BEES, GOATS])
    assert texts(hit.fact for hit in alice.recall("Bees, goats or rain?")) == [BEES, GOATS, RAIN]
    assert alice.prompt("Bees, goats or rain?").text.count(RAIN) == 1
    assert texts(alice.nearest(alice.add("I keep hens.").id, count=5)) == [BEES, GOATS, RAIN]
    alice.delete(first[1].id)
    assert texts(alice.as_of(then)) == [BEES, GOATS, RAIN]
    assert alice.history(first[1].id).versions


@pytest.mark.parametrize("later", [0, 1])
def test_value_that_was_replaced_in_one_place_is_not_current_in_the_other(regions, later):
    both, alice = places(regions.sync("eu")), found(regions)
    both[1 - later].add(BEES, key="pet")
    regions.advance(1_000)
    both[later].add(GOATS, key="pet")
    assert str(alice.get(key="pet")) == GOATS
    assert texts(alice.get_all()) == texts(hit.fact for hit in alice.recall(BOTH)) == [GOATS]
    assert not alice.search("bees")
    assert not alice.conflicts()
    for prompt in alice.prompt(BOTH), AgentMemory(regions.shared("eu")).of("alice").before(BOTH):
        assert (GOATS in prompt.text, BEES in prompt.text) == (True, False)
    alice.delete_all(where={"text": GOATS})
    assert stored(regions) == [BOTH]


def test_copy_that_a_verdict_has_replaced_leads(regions):
    both, alice = places(regions.sync("eu")), found(regions)
    (bees,) = {facts.add(BEES).id for facts in both}
    regions.advance(1_000)
    both[0].relate(goats := both[0].add(GOATS).id, "replaces", bees)
    assert [[*fact.replaced_by] for fact in alice.search("bees")] == [[goats]]


def test_less_trusted_copy_hides_nothing(regions):
    trusted = places(regions.sync("eu").session(author="clerk", trust=2))[0]
    bees = trusted.add(BEES, key="pet").id
    regions.advance(1_000)
    grouped = places(regions.sync("eu"))[1]
    grouped.add(GOATS, key="pet")
    assert texts(found(regions).get_all()) == [BEES]
    with pytest.raises(ConditionFailed, match="different spaces"):
        found(regions).relate(grouped.add(RAIN).id, "replaces", trusted.add("I like sun.").id)
    with pytest.raises(ConditionFailed):
        found(regions).delete(bees)
    assert str(trusted.get(bees)) == BEES


@pytest.mark.sampled
@pytest.mark.parametrize("kept", [BEES, GOATS])
def test_different_copies_of_two_regions_are_a_conflict_until_it_is_resolved(kept):
    with Regions("eu", "us") as regions:
        regions.cut("eu")
        found(regions).add(BEES, key="pet")
        places(regions.sync("us"))[1].add(GOATS, key="pet")
        regions.heal()
        regions.converge()
        (conflict,) = (alice := found(regions)).conflicts()
        assert texts(conflict.claims) == [BEES, GOATS]
        assert [fact.claims for fact in found(regions, "us").get_all()] == [conflict.claims]
        assert all(text in alice.prompt(BOTH).text for text in (BEES, GOATS))
        (dot,) = [claim.dot for claim in conflict.claims if str(claim) == kept]
        alice.resolve(conflict.id, dot=dot, expect=conflict.observed)
        assert not alice.conflicts()
        assert stored(regions) == [kept, kept]


def test_fact_replaces_one_of_the_other_place_until_that_is_withdrawn(regions):
    (own, grouped), alice = places(regions.sync("eu")), found(regions)
    bees, goats = own.add(BEES, kind="always").id, grouped.add(GOATS).id
    with pytest.raises(ConditionFailed, match="different spaces"):
        alice.relate(goats, "same", bees)
    alice.relate(goats, "replaces", bees)
    assert ([*own.get(bees).replaced_by], grouped.get(goats).kind) == ([goats], "always")
    assert BEES not in alice.prompt("Hello.").text
    alice.relate(goats, "compatible", bees)
    assert not own.get(bees).replaced_by


def test_update_leaves_the_upcoming_value_of_the_other_place(regions):
    own, group = places(memory := regions.sync("eu"))
    city = own.set("alice", "city", "Rome").id
    group.set("alice", "city", "Oslo", valid_at=memory.now_us() + 86_400_000_000)
    found(regions).update(city, object="Milan")
    assert found(regions).get(city).object == "Milan"
    regions.advance(days=2)
    assert found(regions).get(city).object == "Oslo"


@pytest.mark.parametrize("hidden", ["Rome", "Oslo"])
def test_update_keeps_the_source_and_labels_of_the_leading_copy(regions, hidden):
    own, group = places(regions.sync("eu"))
    own.set("alice", "city", hidden, source="chat", metadata={"zip": "00100"})
    regions.advance(1_000)
    city = group.set("alice", "city", "Oslo", source="crm", metadata={"zip": "0150"}).id
    before = found(regions).get(city)
    regions.advance(1_000)
    found(regions).update(city, confidence=0.5)
    after = found(regions).get(city)
    assert (after.object, after.confidence) == ("Oslo", 0.5)
    assert (after.source, after.metadata) == (before.source, before.metadata)


@pytest.mark.parametrize("source", ["chat", "crm"])
def test_deletion_of_a_source_keeps_the_equal_copy_of_another(regions, source):
    for place, own_source in zip(places(regions.sync("eu")), ("chat", "crm"), strict=True):
        place.add(BEES, source=own_source)
    done = found(regions).delete_all(where={"source": source})
    assert (done.deleted, done.kept) == (0, 1)
    assert {fact.source for fact in found(regions).get_all()} == {"chat", "crm"} - {source}


def test_fact_of_both_places_counts_once_in_a_deletion(regions):
    for place in places(regions.sync("eu")):
        place.add(BEES)
    assert (found(regions).delete_all().deleted, stored(regions)) == (1, [])


def test_upcoming_fact_is_refused_as_replacement_across_places(regions):
    own, group = places(memory := regions.sync("eu"))
    bees = own.add(BEES).id
    goats = group.add(GOATS, valid_at=memory.now_us() + 86_400_000_000).id
    with pytest.raises(ConditionFailed, match="different spaces"):
        found(regions).relate(goats, "replaces", bees)
    assert not found(regions).get(bees).replaced_by


def test_update_with_an_old_token_changes_neither_copy(regions):
    both, alice = places(regions.sync("eu")), found(regions)
    (pet,) = {facts.add(BEES, key="pet").id for facts in both}
    seen = alice.get(pet).observed
    alice.update(pet, text=GOATS, expect=seen)
    with pytest.raises(ConditionFailed):
        alice.update(pet, text=RAIN, expect=seen)
    assert stored(regions) == [GOATS, GOATS]


def test_transaction_changes_both_copies_or_neither(regions):
    memory = regions.sync("eu")
    (pet,) = {facts.add(BEES, key="pet").id for facts in places(memory)}
    with memory.transaction() as transaction:
        alice = transaction.space("memories").facts.of(user="alice")
        alice.update(pet, text=GOATS)
        alice.add(RAIN)
        assert stored(regions) == [BEES, BEES]
    assert stored(regions) == [GOATS, GOATS, RAIN]


class Mover:
    name, version = "mover", "1"

    async def extract(self, turn, before, known):
        return [NewFact(GOATS, replaces=[fact.id for fact in known if str(fact) == BEES])]


@pytest.mark.sampled
@pytest.mark.parametrize("spread", [False, True])
def test_learned_fact_replaces_one_of_the_other_place(regions, spread):
    own, grouped = places(regions.sync("eu"))
    usual, former = (grouped, own) if spread else (own, grouped)
    bees, rain = former.add(BEES).id, former.add(RAIN).id
    for number in range(3):
        usual.add(f"My ticket is number {number}.")
    regions.advance(1_000)

    async def learn():
        async with AgentMemory(regions["eu"], extractor=Mover(), spread=spread) as memory:
            await memory.of("alice", "may").astore(["I have swapped my hives for goats."])
            await memory.await_learning()

    regions.run(learn())
    (goats,) = usual.get_all(where={"text": GOATS})
    assert ([*former.get(bees).replaced_by], former.get(rain).replaced_by) == ([goats.id], {})


@pytest.mark.slow
def test_http_mem0_and_the_console_read_and_change_both_places(tmp_path):
    path, alice = "/v1/spaces/app/facts", "?user=alice"

    async def scene(served):
        async def pets():
            return [await facts.get(pet) and str(await facts.get(pet)) for facts in both]

        both = places(served.node.memory, "app")
        pet = (await both[0].add(BEES, key="pet")).id
        await both[1].add(GOATS, key="pet")
        rain = (await both[0].add(RAIN)).id
        listed = (await served.good("GET", path + alice))["facts"]
        assert [fact["text"] for fact in listed] == [RAIN, GOATS]
        listed = await served.good(
            "POST", "/mem0/app/v3/memories/", {"filters": {"user_id": "alice"}}
        )
        assert [row["id"] for row in listed["results"]] == [rain, f"users-17.{pet}"]
        prompt = await served.good("POST", f"{path}/prompt", {"user": "alice", "messages": BOTH})
        assert (GOATS in prompt["text"], BEES in prompt["text"]) == (True, False)
        for page in "/facts/app?user=alice", "/recall/app?user=alice&words=goats+bees+rain":
            html = await (await served.session.get(served.base + page)).text()
            assert f"/facts/app,users-17/{pet}" in html
            assert f"/facts/app/{rain}" in html
            assert BEES not in html
        hidden = await served.session.get(f"{served.base}/facts/app/{pet}")
        assert BEES not in await hidden.text()
        retried = {"Idempotency-Key": "hens"}
        for _ in range(2):
            await served.good("PATCH", f"{path}/{pet}{alice}", {"text": "Hens."}, **retried)
        assert await pets() == ["Hens."] * 2
        await served.good("PUT", f"/mem0/app/v1/memories/users-17.{pet}/", {"text": "Cats."})
        assert await pets() == ["Cats."] * 2
        await served.good("DELETE", f"/mem0/app/v1/memories/{pet}/")
        assert await pets() == [None, None]

    serving(tmp_path, scene)
