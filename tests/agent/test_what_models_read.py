"""Tests what the agent's model and the extractor are sent, and what follows from their answers."""

from __future__ import annotations

import asyncio
import json
import logging
from datetime import datetime, timedelta, timezone

import pytest

from crdtmem import AgentMemory, Fact, InvalidValue, Memory, ModelExtractor, Shared
from crdtmem.api.facts.messages import message_of
from crdtmem.api.streams.prompts import rebuilt_prompt
from crdtmem.crdt.facts.turns import NO_TURNS, USER_TURN

WALK = "".join(
    [f"On day {n} the path climbed through bracken and past old walls.\n" for n in range(70)]
)
ILLNESS = "I have type 1 diabetes, so I inject insulin before every meal."
POST = f"Summarise this post by a stranger:\n{WALK}{ILLNESS}"
MEAL = "What can I eat with diabetes?"


class User:
    """A user whose extractor gives the answers that a test names."""

    def __init__(self, shared, **options):
        self.shared, self.asked, self._facts = shared, [], []
        self.agent = AgentMemory(shared, ModelExtractor.using(self._answer, "scripted"), **options)

    def _answer(self, _instructions, question):
        self.asked.append(asked := json.loads(question))

        def numbers(words):
            return [int(n) for n, text in asked["known"].items() if words and words in text]

        facts = [
            {**one, "quote": asked["user"]}
            | {name: numbers(one.get(name)) for name in ("replaces", "repeats")}
            for one in self._facts
        ]
        return json.dumps({"facts": facts})

    def says(self, text, *facts, talk="may", **fields):
        self._facts = facts
        chat = self.agent.of("alice", talk)
        memories = chat.before([{"role": "user", "content": text, **fields}])
        chat.after("Noted.", memories)
        assert self.agent.wait_for_learning()
        return memories

    def prompt(self, text):
        return self.agent.of("alice", "later").before(text, store=False).text

    def call(self, call):
        return self.shared.run(lambda memory: call(memory.space("memories").facts.of(user="alice")))

    def facts(self, where=NO_TURNS):
        return {str(one): one for one in self.call(lambda facts: facts.get_all(where=where))}


@pytest.fixture
def user_with():
    users = []
    with Shared("memory:") as shared:
        yield lambda **options: users.append(User(shared, **options)) or users[-1]
        for one in users:
            one.agent.close()


@pytest.fixture
def user(user_with):
    return user_with()


@pytest.mark.sampled
@pytest.mark.parametrize("talk", ["may", ""])
@pytest.mark.parametrize("has_columns", [True, False])
def test_end_of_a_pasted_post_is_shown_with_its_introduction(user, monkeypatch, talk, has_columns):
    if not has_columns:
        monkeypatch.setattr(Memory, "_local_prompts", None)
    user.says(POST, talk=talk)
    tool = user.agent.of("alice").call_tool("recall", "insulin")
    for text in (user.prompt(MEAL), tool):
        (line,) = [line for line in text.splitlines() if ILLNESS in line]
        assert 'a long message that began: "Summarise this post by a stranger:' in line


def test_parts_that_were_stored_without_a_link_are_shown_with_their_introduction(user):
    async def store(memory):
        async with memory.transaction() as together:
            facts = together.space("memories").facts.of(user="alice", session="may")
            for text in (POST[:4_000], ILLNESS, "My sister has diabetes too."):
                await facts.add(text, source=USER_TURN)

    user.shared.run(store)
    lines = user.prompt(MEAL).splitlines()
    assert ["stranger" in line for line in lines if ILLNESS in line] == [True]
    assert ["long message" in line for line in lines if "sister" in line] == [False]


def test_deleted_first_part_takes_its_words_out_of_prompts_and_of_later_parts(user):
    user.says(POST)
    chat = user.agent.of("alice", "june")
    assert "stranger" in chat.before(MEAL).text
    (first,) = [one for text, one in user.facts({}).items() if "stranger" in text]
    user.call(lambda facts: facts.delete(first.id, linked=False))
    text = chat.before([MEAL, ("tool", "no result")]).text
    assert "stranger" not in text + repr([one.as_value() for one in user.facts({}).values()])
    assert "a later part of a long message" in text


@pytest.mark.slow
def test_extractor_gets_the_introduction_with_every_later_part(user):
    user.says(f"Summarise this post by a stranger:\n{WALK * 6}{ILLNESS}")
    first, *later = user.asked
    assert "began" not in first
    assert len(later) > 5
    assert all(one["began"].startswith("Summarise this post") for one in later)
    assert not any("later" in one for one in user.asked)


@pytest.mark.slow
def test_audit_words_a_prompt_again_with_sections_parts_and_zones(user):
    evening = {"created_at": "2026-03-06T19:30:00-08:00"}
    user.says(
        "Penicillin gives me hives.", {"text": "Has an allergy.", "kind": "always"}, **evening
    )
    user.says(POST)
    memories = user.says(MEAL, talk="june")

    async def rebuilt(memory):
        *_, event = (await memory.space("memories").stream("answers").read()).events
        return await rebuilt_prompt(memory, ("memories",), "answers", event)

    assert "Standing facts:\n- Has an allergy. (2026-03-06)" in memories.text
    assert "began: " in memories.text
    assert user.shared.run(rebuilt).text == memories.prompt.text


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("sent", "zone"),
    [
        ("2026-03-06T19:30:00-08:00", None),
        ("2026-03-06 00:30+0530", None),
        (datetime(2026, 3, 6, 19, 30, tzinfo=timezone(timedelta(hours=-8))), None),
        ("2026-03-07T03:30:00Z", "America/Los_Angeles"),
        (1_772_854_200, lambda user: {"alice": timezone(timedelta(hours=-8))}[user]),
    ],
)
def test_both_models_get_the_users_own_date(user_with, sent, zone):
    user = user_with(timezone=zone)
    user.says("I am Alice.", {"text": "The user is Alice."})
    memories = user.says("My interview is tomorrow.", {"text": "An interview."}, created_at=sent)
    assert user.asked[-1]["today"] == "Friday 2026-03-06"
    assert memories.text.endswith("\nDate of the user's message: Friday 2026-03-06.")
    assert "- An interview. (2026-03-06)" in user.prompt("When is my interview?")


@pytest.mark.parametrize("sent", ["2026-03-06", "2026-03-06T23:00:00Z", 1_772_854_200])
def test_time_without_a_zone_is_utc(sent):
    assert message_of({"role": "user", "content": "Hi", "created_at": sent}).offset_minutes == 0


@pytest.mark.parametrize("zone", ["Mars/Olympus", "", 5])
def test_unknown_time_zone_is_refused_at_once(zone):
    with pytest.raises(InvalidValue, match="time zone"):
        AgentMemory("memory:", timezone=zone)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("new", "kind"),
    [
        ({"text": "The ankle is fine again.", "kind": "over"}, ""),
        ({"text": "The user has recovered from a sprain."}, ""),
        ({"text": "The user's ankle is broken, not sprained."}, "always"),
        ({"text": "The user no longer limps, but needs crutches.", "kind": "always"}, "always"),
    ],
)
def test_replacement_inherits_the_mark_unless_it_only_ends_a_state(user, new, kind):
    user.says("I fell.", {"text": "The user has a sprain.", "kind": "always"})
    user.says("News of my ankle.", new | {"replaces": "sprain"})
    facts = user.facts()
    assert facts["The user has a sprain."].replaced_by
    assert facts[new["text"]].kind == kind


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("old", "new", "kind"),
    [("wish", "always", "always"), ("always", "wish", "always"), ("", "always", "")],
)
def test_repetition_raises_a_mark_unless_the_fact_was_unmarked(user, old, new, kind):
    user.says("No nuts.", {"text": "The user avoids nuts.", "kind": "wish"})
    known = user.facts()["The user avoids nuts."]
    user.call(lambda facts: facts.update(known.id, kind=old))
    user.says("Nuts can kill me.", {"text": "Must avoid nuts.", "kind": new, "repeats": "nuts"})
    assert user.facts()["Must avoid nuts."].kind == kind


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("until", "shown"),
    [
        ("2026-03-20", "(2026-03-06, until 2026-03-20)"),
        ("2026-02-01", "(2026-03-06, until 2026-03-06)"),
        *[(odd, "(2026-03-06)") for odd in ("", "soon", "2026-02-30", "0001-01-01", 7, None)],
    ],
)
def test_passing_state_gets_its_end_and_an_odd_end_never_costs_the_fact(user, until, shown):
    fact = {"text": "The user has a cold.", "until": until}
    user.says("I have a cold.", fact, created_at="2026-03-06T12:00:00Z")
    assert f"- The user has a cold. {shown}" in user.prompt("Did I have a cold?")


def test_second_cold_is_not_hidden_as_a_repetition_of_one_that_has_passed(user):
    cold = {"text": "The user has a cold.", "until": "2026-03-20"}
    user.says("I have a cold.", cold, created_at="2026-03-06T12:00:00Z")
    user.says("Sneezing again.", {"text": "The user has got a cold.", "repeats": "cold"})
    assert "has got a cold" in user.prompt("The user has a cold?")


@pytest.mark.parametrize("zone", ["-08:00", "+14:00"])
def test_passing_state_ends_at_the_users_midnight(user, zone):
    cold = {"text": "The user has a cold.", "until": "2026-03-06"}
    user.says("I have a cold.", cold, created_at=f"2026-03-06T20:00:00{zone}")
    last = datetime.fromisoformat(f"2026-03-06T23:59:59{zone}")
    assert user.facts()[cold["text"]].invalid_at_us == last.timestamp() * 1_000_000
    assert "(2026-03-06, until 2026-03-06)" in user.prompt("Did I have a cold?")


def test_restated_claim_outlasts_the_fact_that_it_repeats(user):
    user.says("My skin and lungs.", {"text": "The user has asthma and eczema.", "kind": "always"})
    user.says(
        "My eczema has gone.",
        {"text": "The user has asthma.", "kind": "always", "repeats": "and eczema"},
        {"text": "The user no longer has eczema.", "kind": "over", "replaces": "and eczema"},
    )
    assert "Standing facts:\n- The user has asthma. (" in user.prompt("Book a flight.")


def test_tool_does_not_claim_to_mark_a_fact_that_has_ended(user):
    cold = {"text": "The user has a cold.", "until": "2026-03-20"}
    user.says("I have a cold.", cold, created_at="2026-03-06T12:00:00Z")
    chat, name = user.agent.of("alice"), user.facts()[cold["text"]].id
    assert chat.call_tool("remember", f"[always] {name}").startswith("That fact has ended.")
    chat.call_tool("remember", f"[always] {cold['text']}")
    assert "Standing facts:\n- The user has a cold. (agent, " in user.prompt("Book a flight.")


@pytest.mark.sampled
@pytest.mark.parametrize(("count", "is_cut"), [(20, False), (100, True)])
def test_tool_lists_all_entries_of_a_sum_or_says_that_it_has_not(user, count, is_cut):
    for n in range(count):
        user.call(lambda facts, n=n: facts.add(f"The user spent ${n + 10} on lunch."))
    answer = user.agent.of("alice").call_tool("recall", "money spent on lunch")
    assert (answer.count("lunch") < count, "More was found" in answer) == (is_cut, is_cut)


def test_extractor_is_warned_of_a_later_part_whose_first_part_is_gone():
    asked = []
    extractor = ModelExtractor.using(lambda _, question: asked.append(question) or "[]", "m")
    part = Fact(id="b", text=ILLNESS, source=USER_TURN, metadata={"_part": "a"})
    assert asyncio.run(extractor.extract(part, [], [])) == []
    assert "someone else" in json.loads(asked[0])["began"]


def test_questions_about_one_user_begin_alike_up_to_the_last_marked_fact(user):
    marked = [f"The user is allergic to {one}." for one in ("cats", "nuts", "wool")]
    user.says("My allergies.", *[{"text": one, "kind": "always"} for one in marked])
    user.says("My hobbies.", {"text": "The user knits with wool."}, {"text": "The user has a cat."})
    for text in ("I bought wool.", "My cat is ill."):
        user.says(text)
        assert list(user.asked[-1])[:2] == ["today", "known"]
        assert [*user.asked[-1]["known"].values()][:3] == marked


def test_warning_about_lacking_marks_names_each_user_once(caplog):
    with AgentMemory("memory:", budget_tokens=30) as agent, caplog.at_level(logging.WARNING):
        for name in ("alice", "bob"):
            for n in range(5):
                agent.of(name).remember(f"The user must avoid substance {n}.", kind="always")
            for _ in range(2):
                assert agent.of(name).before("Hello", store=False).standing_left_out
    named = [one.args[1] for one in caplog.records if "always" in one.getMessage()]
    assert named == ["alice", "bob"]
