"""Tests the rule of removals against a model of the manual's table, and over a year of talk."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.crdt.facts.turns import NO_TURNS, TURNS
from crdtmem.testing import Regions
from tests.support.depth import THOROUGH
from tests.support.talking import DAY_MS, MARKED, Talk, fact_text, message, talking


@dataclass(eq=False)
class Item:
    """A message, a reply, a learned fact, or a program's fact."""

    kind: str
    text: str
    chat: str
    turn: Item | None = None
    topic: str = ""
    name: str = ""
    id: str = ""
    ended_by: set = field(default_factory=set)


class Side:
    """The items that a user may expect in one region, and the actions that change them."""

    def __init__(self, talk, numbers):
        self.talk, self.numbers, self.items = talk, numbers, []

    def of(self, *kinds, **fields):
        return [
            one
            for one in self.items
            if one.kind in kinds and all(getattr(one, name) == it for name, it in fields.items())
        ]

    def drop(self, going):
        self.items = [one for one in self.items if one not in going]

    def replies(self, turn):
        """Return the answers to a message; one answer serves all messages in a row."""
        said, names, found = self.of("message", "reply", chat=turn.chat), set(), []
        for one in said[said.index(turn) :]:
            if one.kind == "message" and not found:
                names.add(one.name)
            elif one.kind == "reply" and one.turn.name in names:
                found.append(one)
            else:
                break
        return found

    def linked(self, item):
        if item.kind == "message":
            return self.of("learned", turn=item) + self.replies(item)
        if item.kind == "learned" and item.turn in self.items:
            return [item.turn, *self.replies(item.turn)]
        return []

    def say(self, chat, topics, name=""):
        number, new, sentences = next(self.numbers), [], []
        turn = Item("message", "", chat, name=name or f"m{number}")
        for topic, repeats in topics.items():
            known = [one for one in self.of("learned", "stored", topic=topic) if not one.ended_by]
            value = known[0].text.split()[-1][:-1] if repeats and known else f"{topic}{number}"
            new.append(Item("learned", fact_text(topic, value), chat, turn, topic))
            sentences.append(f"My {topic} is {value}.")
            for old in [one for one in known if one.text != new[-1].text]:
                old.ended_by.add(new[-1])
        turn.text = " ".join([*sentences, f"That is note {number}."])
        new += [turn, reply := Item("reply", f"Reply {number}.", chat, turn)]
        memories = self.talk.say([message(turn.text, turn.name)], chat, reply.text)
        self.add(new)
        return memories

    def add(self, new):
        old = {one.id for one in self.items}
        ids = {str(one): one.id for one in self.talk.facts.every() if one.id not in old}
        for one in new:
            one.id = ids[one.text]
        self.items += new

    def remember(self, chat, topics):
        self.say(chat, topics)
        for fact in self.of("learned", topic=min(topics), ended_by=set())[:1]:
            if not self.of("stored", text=fact.text):
                self.talk.chat("").remember(fact.text)
                self.add([Item("stored", fact.text, "", topic=fact.topic)])

    def resend(self, chat, topics):
        """Edit the last message, which no other turn follows."""
        self.say(chat, topics)
        turn = self.of("message")[-1]
        self.drop(going := {turn, *self.linked(turn)})
        for one in self.items:
            one.ended_by -= going
        memories = self.say(chat, {min(topics): True}, turn.name)
        assert {*memories.withdrawn} == {one.id for one in going}

    def regenerate(self, chat, topics):
        self.say(chat, topics)
        turn, reply = self.items[-2:]
        self.talk.say([message(turn.text, turn.name)], chat, f"Another {reply.text}")
        self.drop([reply])
        self.add([Item("reply", f"Another {reply.text}", chat, turn)])

    def restart(self, chat, topics):
        """Use the id of an earlier message, whose facts are marked, for a new one."""
        self.say(chat, dict.fromkeys(MARKED, True))
        name = self.of("message")[-1].name
        self.say(chat, topics)
        assert not self.say(chat, topics, name).withdrawn

    def delete(self, item):
        going = self.linked(item)
        self.take(item, going, self.talk.facts.delete(item.id).linked)

    def filter_with_linked(self, item):
        going = self.linked(item)
        self.take(
            item, going, self.talk.facts.delete_all(where={"id": item.id}, linked=True).linked
        )

    def take(self, item, going, named):
        assert {*named} == {one.id for one in going}
        self.drop([item, *going])

    def delete_alone(self, item):
        self.take(item, [], self.talk.facts.delete(item.id, linked=False).linked)

    def filter(self, item):
        assert self.talk.facts.delete_all(where={"id": item.id}).linked_left == len(
            self.linked(item)
        )
        self.drop([item])

    def purge(self, _):
        self.talk.facts.delete_all(where=TURNS)
        self.drop(self.of("message", "reply"))

    def delete_chat(self, item):
        self.talk.facts.of(session=item.chat or "may").delete_all()
        self.drop([one for one in self.items if one.chat == (item.chat or "may")])

    def expire(self, item):
        self.talk.facts.update(item.id, ttl_ms=500)
        self.drop([item])

    def forget_fact(self, item):
        """Forget the newest learned fact, preferably one that a program has stored too."""
        both = [one for one in self.of("learned") if self.of("stored", text=one.text)]
        self.forget([item, *self.of("learned"), *both][-1])

    def forget(self, item):
        answer = self.talk.chat("new").call_tool("forget", item.id)
        if self.of("learned", turn=item):
            assert answer.startswith("Nothing was deleted")
            return
        equal = [item, *self.of("learned", text=item.text)]
        self.drop([one for told in equal for one in (told, *self.linked(told))])

    def check(self):
        stored = {one.id: one for one in self.talk.facts.every()}
        assert {name: str(one) for name, one in stored.items()} == {
            one.id: one.text for one in self.items
        }
        facts = self.of("learned", "stored")
        for fact in facts:
            assert bool(stored[fact.id].replaced_by) == bool(fact.ended_by), fact.text
        prompt = self.talk.chat("new").before("What is my dose, allergy and home?", store=False)
        lines = [one for one in prompt.prompt.facts if not one.replaced_by]
        current = {one.text for one in facts if not one.ended_by}
        assert {str(one) for one in lines if not one.source} == current
        assert {one.turn.id for one in facts if one.turn and one.ended_by}.isdisjoint(
            one.id for one in lines
        )
        for text in current:
            assert text in [
                str(hit.fact) for hit in self.talk.facts.recall(text, where=NO_TURNS, count=100)
            ]


_SPEECH = st.tuples(
    st.sampled_from(["say", "say", "say", "remember", "resend", "regenerate", "restart"]),
    st.sampled_from(["may", "june"]),
    st.dictionaries(st.sampled_from([*MARKED, "home"]), st.booleans(), min_size=1),
)
_REMOVALS = (
    "delete delete_alone filter filter_with_linked purge delete_chat expire forget forget_fact"
)
_REMOVAL = st.tuples(st.sampled_from(_REMOVALS.split()), st.integers(0, 40))


@pytest.mark.property
@pytest.mark.timeout(1_800)
@settings(max_examples=settings().max_examples if THOROUGH else 5)
@given(st.lists(st.tuples(st.booleans(), _SPEECH, st.none() | _REMOVAL), min_size=3, max_size=8))
def test_removals_in_two_regions_keep_spared_facts_and_revive_no_ended_fact(rounds):
    with Regions("eu", "us", model="hashed") as regions:
        numbers = itertools.count(100)
        sides = [Side(Talk(regions, name), numbers) for name in regions.names]
        with sides[0].talk.agent, sides[1].talk.agent:
            for is_swapped, (speech, *arguments), removal in rounds:
                speaking, removing = sides[::-1] if is_swapped else sides
                common = [*removing.items]
                regions.cut("eu")
                getattr(speaking, speech)(*arguments)
                if removal and common:
                    getattr(removing, removal[0])(common[-1 - removal[1] % len(common)])
                regions.heal()
                regions.advance(3_000)
                regions.converge()
                speaking.drop({*common} - {*removing.items})
                removing.items = [*speaking.items]
                for side in sides:
                    side.check()


@pytest.mark.deep
@pytest.mark.timeout(1_800)
def test_year_of_purges_keeps_the_allergy_without_the_forgotten_matter_or_the_old_dose():
    told = {
        3: "My allergy is peanuts. My partner is Marco.",
        20: "My dose is 10mg.",
        200: "Book a table, my partner is Marco.",
        340: "After the bleeding my dose is 3mg.",
        350: "My partner is Marco, and my allergy is peanuts.",
    }
    with talking() as talk:
        for day in range(365):
            talk.say(told.get(day, f"My errand{day} is shopping."), f"day {day}")
            talk.regions.advance(days=1)
            oldest_us = talk.regions["eu"].now_us() - 30_000 * DAY_MS
            talk.facts.delete_all(where={**TURNS, "created_at_us": {"lt": oldest_us}})
        memories = talk.chat().before("Please forget Marco.")
        assert talk.forget(fact_text("partner", "Marco"), "may").startswith("Forgotten.")
        talk.chat().after("I have forgotten Marco.", memories)
        talk.facts.of(session="day 340").delete_all()
        prompt = talk.prompt("Who is my partner, and what is my dose?")
        assert "allergy is peanuts" in prompt
        assert not any(word in prompt for word in ("Marco", "10mg", "3mg"))
        assert talk.facts.count(where=NO_TURNS) == 360 + 2 + 1
        assert talk.facts.count(where=TURNS) <= 2 * 30
