"""A full space deletes memories with their traces, which count only beyond an allowance."""

from __future__ import annotations

import pytest

from crdtmem import AgentMemory, Policy, SyncMemory
from crdtmem.errors import QuotaExceeded
from crdtmem.replica.staging import quotas
from crdtmem.testing import Regions
from tests.support.talking import Talk, fact_text, message, talking

pytestmark = pytest.mark.slow

QUOTAS = pytest.mark.parametrize("quota", ["quota_keys", "quota_entries"])
MARCO, TOLD = fact_text("partner", "Marco"), "My partner is Marco."


@pytest.fixture
def talk():
    with talking() as opened:
        yield opened


def set_quota(talk, quota, limit):
    talk.memory.space("memories").set_policy(Policy(**{quota: limit}))


@QUOTAS
@pytest.mark.parametrize("allowance", [0, 1_000])
@pytest.mark.parametrize("door", ["tool", "delete"])
def test_message_deleted_in_a_full_space_stays_out(talk, monkeypatch, door, allowance, quota):
    monkeypatch.setattr(quotas, "_LEAST_ALLOWANCE", allowance)
    talk.say(TOLD, answer="Marco it is.")
    set_quota(talk, quota, 1)
    talk.forget(MARCO) if door == "tool" else talk.facts.delete(talk.ids()[MARCO])
    set_quota(talk, quota, None)
    talk.chat().store([TOLD, ("assistant", "Marco it is.")])
    assert not talk.ids()


@QUOTAS
def test_full_space_cuts_answers_and_withholds_the_request(talk, caplog, quota):
    talk.say(TOLD, "april")
    talk.say("Who is my partner?", "june", "Your partner is Marco. Have a nice day.")
    talk.chat().before([asked := message("Forget Marco. I like tea.")])
    assert talk.agent.wait_for_learning()
    set_quota(talk, quota, 1)
    assert talk.forget(MARCO, "may").startswith("Forgotten.")
    set_quota(talk, quota, None)
    with AgentMemory(talk.regions.shared("eu")) as other:
        other.of("alice", "may").after("Marco is forgotten.")
        other.of("alice", "may").store([asked])
    assert talk.ids().keys() == {"Who is my partner?", "Have a nice day."}
    assert "the rest of a request to forget is not stored" in caplog.text
    assert " again" not in caplog.text


def test_fact_that_a_cut_off_region_learns_goes_after_a_deletion_in_a_full_space():
    with Regions("eu", "us", model="hashed") as regions:
        facts = regions.sync("eu").space("memories").facts.of(user="alice")
        turn = facts.add(TOLD, source="turn:user", session="may").id
        regions.converge()
        regions.cut("eu")
        there = Talk(regions, "us")
        with there.agent:
            there.facts.add(MARCO, evidence=[f"fact:{turn}"], session="may", key=f"{turn} 0")
        regions.sync("eu").space("memories").set_policy(Policy(quota_keys=1))
        facts.delete(turn)
        regions.heal()
        regions.advance(5_000)
        assert not there.ids()


@QUOTAS
def test_deletion_frees_room_although_it_leaves_traces(talk, quota):
    name = quota.removeprefix("quota_")
    turn = talk.facts.add(TOLD, source="turn:user", session="may").id
    set_quota(talk, quota, talk.memory.usage("memories")[name])
    talk.facts.delete(turn)
    talk.regions.advance(600_000)
    assert talk.memory.usage("memories")[name] == 0
    talk.facts.add("Hello.", source="turn:user", session="may")
    with pytest.raises(QuotaExceeded):
        talk.facts.add("Bye.", source="turn:user", session="may")


@QUOTAS
def test_traces_beyond_the_allowance_count_also_after_a_restart(tmp_path, monkeypatch, quota):
    monkeypatch.setattr(quotas, "_LEAST_ALLOWANCE", 0)
    keys = [f"gone {letter * 26}" for letter in "abcde"]
    with SyncMemory.open(url := f"sqlite:///{tmp_path}/m.db") as memory:
        memory.space("a").set_policy(Policy(**{quota: 2}))
        for key in keys[:4]:
            memory.space("a").set(key).add(1)
    with SyncMemory.open(url) as memory:
        assert memory.usage("a")[quota.removeprefix("quota_")] == 2
        with pytest.raises(QuotaExceeded):
            memory.space("a").set(keys[4]).add(1)
        memory.space("a").set(keys[0]).delete()
        memory.space("a").put("room", 1)


@QUOTAS
def test_deletion_admits_no_other_write_to_a_full_space(talk, quota):
    name = talk.facts.add(MARCO).id
    set_quota(talk, quota, 1)
    with pytest.raises(QuotaExceeded), talk.memory.transaction() as together:  # noqa: PT012
        together.space("memories").facts.of(user="alice").delete(name)
        together.space("memories").put_many({"a": 1, "b": 2, "c": 3})
    assert MARCO in talk.ids()
