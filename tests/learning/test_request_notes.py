"""Tests a request to forget whose retry or confirmation comes from another process."""

from __future__ import annotations

import asyncio
from itertools import product

import pytest

from crdtmem import AgentMemory, connect_sync
from crdtmem.testing import Regions
from tests.support.inside import run
from tests.support.processes import NodeProcess
from tests.support.shard_fleet import fleet_of
from tests.support.talking import DAY_MS, Talk, fact_text, message, talking

pytestmark = pytest.mark.slow

MARCO, NUTS = fact_text("partner", "Marco"), fact_text("allergy", "nuts")
ASKED, REST = "Scratch what I said of Marco.", "And my allergy is nuts."
CONFIRMED = "I have forgotten that your partner is Marco."


@pytest.fixture
def talk():
    with talking() as opened:
        opened.say("My partner is Marco.", "april")
        yield opened


@pytest.fixture
def other(talk):
    with AgentMemory(talk.regions.shared("eu")) as opened:
        yield opened


def forget(chat, memory_id, asked, flow="before", request=ASKED):
    """Let a turn forget a memory, and leave it without an answer; return its memories."""
    call = {"memory_id": memory_id, "request": request}
    if flow in ("before", "guarded"):
        memories = chat.before([asked], store=flow == "before")
        assert chat.call_tool("forget", call).startswith("Forgotten.")
        if flow == "guarded":
            chat.store([asked])
        return memories
    with chat.turn([asked]) as turn:
        assert turn.call_tool("forget", call).startswith("Forgotten.")
        if flow == "paused":
            turn.accept()
            turn.pause()
        return turn.memories


def retry(chat, asked, flow):
    if flow == "turn":
        with chat.turn([asked]) as turn:
            turn.finish(CONFIRMED)
    else:
        memories = chat.before([asked])
        chat.after(CONFIRMED, memories if flow == "with memories" else None)


def left(talk):
    assert talk.agent.wait_for_learning()
    return talk.ids().keys()


@pytest.mark.parametrize("has_memories", [False, True])
@pytest.mark.parametrize("rest", ["", REST])
@pytest.mark.parametrize("flow", ["before", "guarded", "paused"])
def test_confirmation_from_another_process_stays_out(talk, other, flow, rest, has_memories):
    memories = forget(talk.chat(), talk.ids()[MARCO], message(f"{ASKED} {rest}", ""), flow)
    for _ in range(2):
        other.of("alice", "may").after(CONFIRMED, memories if has_memories else None)
    assert left(talk) - {NUTS} == ({rest} if rest else set())


@pytest.mark.parametrize("is_answered", [False, True])
def test_confirmation_stays_out_at_a_process_with_an_earlier_turn(talk, other, is_answered):
    chat = other.of("alice", "may")
    memories = chat.before("Hello.")
    (chat if is_answered else talk.chat()).after("Hi.", memories)
    forget(talk.chat(), talk.ids()[MARCO], ASKED)
    chat.after("Marco is off my books.")  # No sentence that a cut would take.
    assert left(talk) == {"Hello.", "Hi."}


@pytest.mark.parametrize("has_memories", [False, True])
def test_confirmation_of_a_second_turn_stays_out_at_another_process(talk, other, has_memories):
    talk.say(ASKED, answer="Are you sure?")
    memories = forget(talk.chat(), talk.ids()[MARCO], "Yes.")
    other.of("alice", "may").after(CONFIRMED, memories if has_memories else None)
    assert left(talk) == {"Yes."}


def test_other_answers_are_stored_after_a_request(talk, other):
    chat, slow = other.of("alice", "may"), talk.chat().before("Is it raining?")
    forget(talk.chat(), talk.ids()[MARCO], ASKED)
    chat.after("It is dry.", slow)
    other.of("alice", "june").after("Welcome.")
    chat.before("Unstored.", store=False)
    chat.after("Fine.")
    talk.chat().before("Book a table.")
    with AgentMemory(talk.regions.shared("eu")) as third:
        third.of("alice", "may").after("It is booked.")
    assert {"It is dry.", "Welcome.", "Fine.", "It is booked."} <= left(talk)


def test_lone_answer_is_stored_a_day_after_a_request(talk, other):
    forget(talk.chat(), talk.ids()[MARCO], ASKED)
    talk.regions.advance(DAY_MS + 1_000)
    other.of("alice", "may").after("Your parcel has come.")
    assert left(talk) == {"Your parcel has come."}


def test_rejected_request_leaves_later_calls_alone(talk, other):
    with talk.chat().turn([ASKED]) as turn:
        turn.call_tool("forget", {"memory_id": talk.ids()[MARCO], "request": ASKED})
        turn.reject()
    other.of("alice", "may").after("I cannot do that.")
    assert {MARCO, "I cannot do that."} <= left(talk)


@pytest.mark.parametrize("ids", [("", ""), ("2", "2"), ("2", "3")], ids=" ".join)
@pytest.mark.parametrize("rest", ["", REST])
@pytest.mark.parametrize("again", ["turn", "with memories", "without memories"])
@pytest.mark.parametrize("flow", ["before", "failed"])
def test_retried_request_stores_only_its_rest_once(talk, other, flow, again, rest, ids):
    first, second = [message(f"{ASKED} {rest}", name) for name in ids]
    forget(talk.chat(), talk.ids()[MARCO], first, flow)
    for agent in (other, talk.agent):
        retry(agent.of("alice", "may"), second, again)
        turns = [str(one) for one in talk.facts.every() if one.source]
        assert turns == ([rest] if rest else [])


def test_confirmation_of_a_retried_request_stays_out_at_a_third_process(talk, other):
    forget(talk.chat(), talk.ids()[MARCO], f"{ASKED} {REST}", "failed")
    memories = other.of("alice", "may").before(f"{ASKED} {REST}")
    with AgentMemory(talk.regions.shared("eu")) as third:
        third.of("alice", "may").after(CONFIRMED, memories)
        third.of("alice", "may").after(CONFIRMED)
    assert left(talk) - {NUTS} == {REST}


def test_failed_request_that_stays_in_the_history_is_not_stored_with_the_next_message(talk, other):
    forget(talk.chat(), talk.ids()[MARCO], ASKED, "failed")
    with other.of("alice", "may").turn([ASKED, "Hello?"]) as turn:
        turn.finish("Yes?")
    assert left(talk) == {"Hello?", "Yes?"}


def test_retried_request_in_another_language_stays_out(talk, other):
    asked = "Vergiss meinen Freund."
    forget(talk.chat(), talk.ids()[MARCO], asked, request=asked)
    retry(other.of("alice", "may"), asked, "turn")
    assert not left(talk)


@pytest.mark.parametrize("asked", ["Yes, do it.", "Delete it."])
def test_request_without_a_topic_may_mean_something_else_later(talk, other, asked):
    forget(talk.chat(), talk.ids()[MARCO], asked, request=asked)
    with other.of("alice", "may").turn([asked]) as turn:
        turn.finish("The meeting is off.")
    assert left(talk) == {asked, "The meeting is off."}


def test_statement_that_a_model_took_for_a_request_can_be_made_again_later(talk):
    forget(talk.chat(), talk.ids()[MARCO], "My partner is Marco.", request="")
    talk.regions.advance(601_000)
    talk.say("My partner is Marco.")
    assert MARCO in left(talk)


def test_erasure_takes_the_notes_of_a_request(talk):
    def notes():
        keys = [str(one.get("key")) for one in talk.memory.export()]
        return {one.split()[0] for one in keys} & {"requests", "unanswered"}

    forget(talk.chat(), talk.ids()[MARCO], ASKED)
    assert len(notes()) == 2
    talk.memory.erase("alice", reason="asked")
    talk.regions.advance(5_000)
    assert not notes()


def play_across_workers(urls, **options):
    """Let a user for each flow forget at one worker, and end the turn at another."""
    ends = ["alone", "resumed", "transcript", "turn", "without memories"]
    one, two = [AgentMemory(url, timeout_ms=60_000, **options) for url in urls]
    with one, two:
        for flow, end, name in product(["before", "failed", "paused"], ends, ["", "2"]):
            here, there = [agent.of(f"{flow} {end} {name}", "may") for agent in (one, two)]
            here.remember(MARCO)
            asked = message(f"{ASKED} {REST}", name)
            forget(here, here.find("Marco")[0].id, asked, flow)
            if end == "alone":
                there.after(CONFIRMED)
            elif end == "resumed":
                with there.turn([asked], resumes=True) as turn:
                    turn.finish(CONFIRMED)
            elif end == "transcript":
                there.store([asked, ("assistant", CONFIRMED)])
            else:
                retry(there, asked, end)
            is_stored = flow != "failed" or end not in ("alone", "resumed")
            found = there.find("Is my partner Marco, and what is my allergy?")
            assert [*map(str, found)] == [REST] * is_stored, (flow, end, name)


def test_request_and_confirmation_stay_out_at_a_node_over_http(tmp_path):
    with NodeProcess(tmp_path, "--http=127.0.0.1:0") as node, connect_sync(node.url) as client:
        made = client.call("create_api_key", ({"name": "bot", "author": "bot", "role": "write"},))
        play_across_workers([node.ready["http"]] * 2, key=made["key"])


@pytest.mark.parametrize("options", [{"spread": True}, {"space": ("memories", "one")}], ids=str)
def test_request_and_confirmation_stay_out_on_shards(options):
    async def scene():
        async with fleet_of({"": [0], "memories": [0, 1]}) as fleet:
            await asyncio.to_thread(play_across_workers, [fleet.url(0), fleet.url(1)], **options)

    run(scene)


@pytest.mark.parametrize("door", ["after", "store"])
@pytest.mark.parametrize("wait_ms", [0, 60_000, 3 * DAY_MS])
@pytest.mark.parametrize("confirms", ["here", "there"])
@pytest.mark.parametrize("name", ["", "2"])
def test_answers_to_later_messages_stay_at_the_process_that_forgot(
    talk, other, name, confirms, wait_ms, door
):
    here, there = talk.chat(), other.of("alice", "may")
    memories = forget(here, talk.ids()[MARCO], message(ASKED, name))
    here.after(CONFIRMED, memories) if confirms == "here" else there.after(CONFIRMED)
    talk.regions.advance(wait_ms)
    later = {"Tea?": "Sencha.", "Coffee?": "Kenyan.", "Who was Marco Polo?": "Marco travelled."}
    for question, answer in later.items():
        there.before(question)
        here.after(answer) if door == "after" else here.store([("assistant", answer)])
    talk.regions.advance(5_000)
    assert left(talk) == {*later, *later.values()}


@pytest.mark.parametrize("has_memories", [False, True])
def test_confirmation_that_is_slower_than_the_next_turn_stays_out(talk, other, has_memories):
    memories = forget(talk.chat(), talk.ids()[MARCO], ASKED)
    other.of("alice", "may").before("Tea?")
    talk.chat().after("Sencha.")
    talk.chat().after(CONFIRMED, memories if has_memories else None)
    assert left(talk) == {"Tea?", "Sencha."}


def test_lone_answer_is_stored_a_day_after_a_request_at_the_process_that_forgot(talk):
    forget(talk.chat(), talk.ids()[MARCO], ASKED)
    talk.regions.advance(DAY_MS + 1_000)
    talk.chat().after("Your parcel has come.")
    assert left(talk) == {"Your parcel has come."}


GENERIC = "Please delete the last entry."


@pytest.mark.parametrize("door", ["before", "turn", "store", "store here", "no id"])
@pytest.mark.parametrize("flow", ["before", "guarded", "failed"])
def test_request_that_names_no_matter_is_a_new_message_later(talk, other, flow, door):
    first = message(GENERIC, "" if door == "no id" else "2")
    again, answer = message(GENERIC, "" if door == "no id" else "3"), "The ham is off the list."
    forget(talk.chat(), talk.ids()[MARCO], first, flow, GENERIC)
    talk.regions.advance(60 * DAY_MS)
    chat = talk.chat() if door == "store here" else other.of("alice", "may")
    transcript = [first, ("assistant", CONFIRMED), again, ("assistant", answer)]
    if door == "turn":
        with chat.turn([again]) as turn:
            turn.finish(answer)
    elif not door.startswith("store"):
        chat.after(answer, chat.before([again]))
    for _ in range(2):
        chat.store(transcript)
    talk.regions.advance(5_000)
    assert sorted(map(str, talk.facts.every())) == [GENERIC, answer]


@pytest.mark.parametrize(("name", "wait_ms"), [("3", 60_000), ("2", 28 * DAY_MS)])
@pytest.mark.parametrize("rest", ["", REST])
@pytest.mark.parametrize("flow", ["before", "failed"])
def test_retry_of_a_request_that_names_no_matter_stays_out(talk, other, flow, rest, name, wait_ms):
    first, again = [message(f"{GENERIC} {rest}", one) for one in ("2", name)]
    forget(talk.chat(), talk.ids()[MARCO], first, flow, GENERIC)
    talk.regions.advance(wait_ms)
    retry(chat := other.of("alice", "may"), again, "with memories")
    talk.regions.advance(DAY_MS)
    for asked in (first, again):
        chat.store([asked, ("assistant", CONFIRMED)])
    assert [str(one) for one in talk.facts.every() if one.source] == ([rest] if rest else [])


@pytest.mark.parametrize(("name", "days"), [("3", 29), ("2", 60)])
def test_request_stays_out_under_any_id_for_30_days_and_then_under_its_own(talk, other, name, days):
    forget(talk.chat(), talk.ids()[MARCO], message(ASKED, "2"))
    talk.regions.advance(days * DAY_MS)
    retry(other.of("alice", "may"), message(ASKED, name), "turn")
    assert not left(talk)


@pytest.mark.parametrize("name", ["", "2"])
def test_confirmation_with_memories_in_a_cut_off_region_goes_after_healing(name):
    with Regions("eu", "us", model="hashed") as regions:
        here, there = Talk(regions), Talk(regions, "us")
        with here.agent, there.agent:
            here.say("My partner is Marco.", "april")
            here.chat().before("Tea?")
            memories = here.chat().before([message(ASKED, name)])
            regions.converge()
            regions.cut("eu")
            here.chat().call_tool("forget", {"memory_id": here.ids()[MARCO], "request": ASKED})
            there.chat().after(CONFIRMED, memories)
            there.chat().after("Sencha.")
            regions.heal()
            regions.advance(5_000)
            assert here.ids().keys() == there.ids().keys() == {"Tea?", "Sencha."}
