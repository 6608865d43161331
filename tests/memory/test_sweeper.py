"""The node completes deletions without a learner, and gives markers their expiry."""

from __future__ import annotations

import pytest

from crdtmem import AgentMemory, Policy
from crdtmem.api.facts.markers import markers_of
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.entries import RESCUED, Stamp
from crdtmem.crdt.facts.turns import ASKED_FIELD, CUT_FIELD, ORIGINS_FIELD, USER_TURN, learned_key
from crdtmem.memory import sweeper
from crdtmem.replica.facts.sweep_targets import unsettled
from crdtmem.testing import Regions

PIN = {"role": "user", "content": "My PIN is 4711.", "id": "m1"}
NOTED = {"role": "assistant", "content": "PIN 4711, noted.", "id": "a1"}


@pytest.fixture
def regions():
    with Regions("eu", "us", model="hashed") as made:
        yield made


@pytest.fixture
def agent(regions):
    with AgentMemory(regions.shared("eu")) as opened:
        yield opened


def facts(regions, name="eu", **options):
    return regions.sync(name).session(**options).space("memories").facts.of(user="alice")


def texts(regions, name="eu"):
    return sorted(map(str, facts(regions, name).every()))


def is_marked(regions, memory_id):
    return bool(regions.run(markers_of(regions["eu"].space("memories").facts, memory_id)))


def deleted_pin(regions, agent, **options):
    agent.of("alice", "may").store([PIN, NOTED])
    (turn,) = facts(regions).every(where={"source": USER_TURN})
    facts(regions, **options).delete(turn.id)
    return turn.id


@pytest.mark.parametrize(("history_days", "days"), [(None, 30), (2, 2), (90, 30)])
@pytest.mark.slow
def test_marker_lasts_until_all_members_have_it_and_then_its_days(
    regions, agent, history_days, days
):
    regions.sync("eu").space("memories").set_policy(Policy(history_days=history_days))
    regions.cut("eu")
    name = deleted_pin(regions, agent)
    regions.advance(days=days + 1)
    regions.heal()
    regions.advance(200_000)
    regions.advance(days=days - 0.1)
    assert is_marked(regions, name)
    regions.advance(days=0.2)
    assert not is_marked(regions, name)
    assert name not in str([*regions.sync("us").export()])


def test_purge_leaves_no_marker_and_an_erasure_removes_markers_and_holes(regions, agent):
    agent.of("alice", "april").store([PIN, NOTED])
    facts(regions).delete_all(linked=True)
    assert not regions.sync("eu").keys(("memories",), "set")
    deleted_pin(regions, agent)
    regions.advance(200_000)
    assert len(regions.sync("eu").keys(("memories",), "set")) == 3
    regions.sync("eu").erase("alice", reason="asked")
    assert not regions.sync("eu").keys(("memories",), "set")


@pytest.mark.sampled
@pytest.mark.parametrize("cause", ["restart", "overflow"])
def test_sweeper_finds_the_orphans_that_it_was_not_told_of(regions, agent, monkeypatch, cause):
    chat = agent.of("alice", "may")
    memories = chat.before([PIN])
    chat.forget(next(facts(regions).every()).id)
    regions.cut("eu")
    if cause == "overflow":
        monkeypatch.setattr(sweeper, "_MOST_DUE", 0)
    else:
        monkeypatch.setattr(sweeper.Sweeper, "note", lambda *_: None)
    with AgentMemory(regions.shared("eu")) as worker:
        worker.of("alice", "may").after(NOTED, memories)
    if cause == "restart":
        assert texts(regions) == [NOTED["content"]]
        regions.crash("eu")
        regions.restart("eu")
    regions.advance(1_000)
    assert texts(regions) == []


def test_marker_does_not_reach_an_answer_of_higher_trust(regions, agent):
    name = deleted_pin(regions, agent)
    said = {"source": "turn:assistant", "session": "may", "metadata": {"_asked": name}}
    facts(regions, trust=3).add("Trusted.", **said)
    facts(regions).add("Late.", **said)
    regions.advance(1_000)
    assert texts(regions) == ["Trusted."]


@pytest.mark.slow
def test_undo_restores_a_turn_for_good_and_a_later_purge_spares_its_answer(regions, agent):
    name = deleted_pin(regions, agent, author="rash")
    regions.advance(200_000)
    regions.sync("eu").undo(author="rash", since=0)
    regions.advance(1_000)
    assert (texts(regions), is_marked(regions, name)) == ([PIN["content"], NOTED["content"]], False)
    facts(regions).delete_all(where={"source": USER_TURN})
    regions.crash("eu")
    regions.restart("eu")
    regions.advance(1_000)
    assert texts(regions) == [NOTED["content"]]


def test_turn_that_a_program_adds_again_after_its_deletion_stays(regions):
    for _ in range(2):
        name = facts(regions).add("Hello.", source=USER_TURN, session="may").id
        regions.converge()
        assert texts(regions, "us") == ["Hello."]
        facts(regions).delete(name)


def test_full_space_deletes_with_a_marker(regions, agent):
    agent.of("alice", "may").store([PIN, NOTED])
    regions.sync("eu").space("memories").set_policy(Policy(quota_keys=1))
    agent.of("alice").forget(name := next(facts(regions).every(where={"source": USER_TURN})).id)
    assert (texts(regions), is_marked(regions, name)) == ([], True)


@pytest.mark.slow
def test_hole_keeps_a_message_out_but_not_a_later_one_with_its_id(regions, agent):
    regions.sync("eu").space("memories").set_policy(Policy(history_days=1))
    name, chat = deleted_pin(regions, agent), agent.of("alice", "may")
    chat.store([{**PIN, "content": "My PIN is lost."}])
    assert facts(regions).delete_all().deleted == 1
    for _ in range(3):
        regions.advance(days=1)
    assert not is_marked(regions, name)
    chat.after(NOTED, chat.before([PIN]))
    chat.store([PIN, NOTED])
    assert texts(regions) == []
    chat.store([{**PIN, "content": "My PIN is safe.", "created_at": regions["eu"].now_us()}])
    assert texts(regions) == ["My PIN is safe."]


def test_cut_does_not_restore_an_answer_that_another_region_has_regenerated(regions, agent):
    chat = agent.of("alice", "may")
    chat.remember("The user has epilepsy.", kind="always")
    asked = [{**PIN, "content": "Swim?"}]
    chat.after("It opens at 9. Mind your epilepsy.", chat.before(asked))
    regions.converge()
    regions.cut("eu")
    chat.forget(next(one.id for one in facts(regions).every() if one.kind))
    with AgentMemory(regions.shared("us")) as other:
        other.of("alice", "may").after("It is closed.", other.of("alice", "may").before(asked))
    regions.heal()
    regions.advance(5_000)
    assert texts(regions) == texts(regions, "us") == ["It is closed.", "Swim?"]


@pytest.fixture(params=[100, 0], ids=["queued", "overflow"])
def any_queue(request, monkeypatch):
    """Runs a test also with a full queue, so that a search has to find each visit."""
    monkeypatch.setattr(sweeper, "_MOST_DUE", request.param)


@pytest.mark.sampled
@pytest.mark.parametrize("facts_per_user", [False, True])
def test_undo_of_a_turn_takes_a_fact_that_another_region_learns_from_it(
    regions, any_queue, facts_per_user
):
    regions.sync("eu").space("memories").set_policy(Policy(facts_per_user=facts_per_user))
    name = facts(regions, author="rash").add(PIN["content"], source=USER_TURN).id
    regions.converge()
    regions.cut("eu")
    regions.sync("eu").undo(author="rash", since=0)
    facts(regions, "us").add("The PIN is set.", key=learned_key(name, 0), evidence=[f"fact:{name}"])
    regions.heal()
    regions.advance(5_000)
    assert (texts(regions), texts(regions, "us"), is_marked(regions, name)) == ([], [], False)


def test_search_finds_rescued_and_cut_memories_and_absent_origins():
    def place(fields, **metadata):
        stamp = Stamp(1, 1, 1, "bot", "eu", 0, None, metadata)
        return {field: (1, value, stamp) for field, value in ({CLAIM: {}} | fields).items()}

    places = {
        "plain": place({ASKED_FIELD: "cut"}),
        "rescued": place({}, **{RESCUED: True}),
        "cut": place({CUT_FIELD: True}),
        "answer": place({ASKED_FIELD: "question", ORIGINS_FIELD: {"gone": "", "plain": ""}}),
    }
    chosen = [memory_id for key in places for memory_id in unsettled(key, places)]
    assert chosen == ["rescued", "cut", "question", "gone"]


@pytest.mark.sampled
def test_concurrent_cuts_of_an_answer_are_united(regions, agent, any_queue):
    chat, illnesses = agent.of("alice", "may"), ("epilepsy", "diabetes")
    for illness in illnesses:
        chat.remember(f"The user has {illness}.", kind="always")
    chat.after("It opens at 9. Mind your epilepsy. Mind your diabetes.", chat.before("Swim?"))
    regions.converge()
    regions.cut("eu")
    for region, illness in zip(regions, illnesses, strict=True):
        (fact,) = facts(regions, region).every(where={"text": {"eq": f"The user has {illness}."}})
        facts(regions, region).delete(fact.id)
    regions.heal()
    regions.advance(5_000)
    assert texts(regions) == texts(regions, "us") == ["It opens at 9.", "Swim?"]
    assert not facts(regions).conflicts()


def test_undo_that_has_not_seen_a_deletion_does_not_restore_its_answer(regions, agent):
    agent.of("alice", "may").store([PIN, NOTED])
    answer, turn = facts(regions).every()
    facts(regions, author="rash").delete(answer.id)
    regions.converge()
    regions.cut("eu")
    facts(regions, "us").delete(turn.id)
    regions.advance(60_000)
    regions.sync("eu").undo(author="rash", since=0)
    assert NOTED["content"] in texts(regions)
    regions.heal()
    regions.advance(5_000)
    assert texts(regions) == []


@pytest.mark.sampled
@pytest.mark.parametrize("owner", ['{"user": "\\ud800"}', "[", '{"user": 1}'])
def test_marker_that_a_client_has_garbled_stops_no_sweep(regions, agent, owner):
    marker = [0, "spared spared_replies", "", owner]
    regions.sync("eu").space("memories").set("gone " + "a" * 26).add(marker)
    name = deleted_pin(regions, agent)
    facts(regions).add("Late.", source="turn:assistant", session="may", metadata={"_asked": name})
    regions.advance(1_000)
    assert texts(regions) == []
