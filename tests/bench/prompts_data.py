"""Makes the users' histories for the suite ``prompts``, and stores them as an agent would.

The recorded conversations come without facts. So a rule makes a fact of the first sentence in
which the user says "I", and calls it a wish if it has a word such as "love" or "prefer".
"""

from __future__ import annotations

import gzip
import json
import re
import tomllib
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import cycle, groupby, zip_longest
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from crdtmem import Fact, Memory, NewFact
from crdtmem.api.facts.messages import ASSISTANT, USER, Message
from crdtmem.learning.turn_facts import MARK
from tests.recall.conversations import Conversation, conversations
from tests.support.capabilities import SHARED_DATA
from tests.support.turns import store_turn

CASES = tomllib.loads(Path(__file__).with_name("prompts_cases.toml").read_text("utf-8"))
MARKS = ("right", "wrong", "none", "missing", "turns")
"""The qualities of an extractor. The first three differ in their marks; ``missing`` lacks a third
of the facts, and ``turns`` all."""
NAME, SPACE = "alice", ("memories",)

_TALKS = {"tuning": ("conv-26", "conv-41", "conv-49"), "held-out": ("conv-43", "conv-47")}
_WRONG_SHARE = 0.2
_ABOUT_SPEAKER = re.compile(r"(?:^|[.!?:] )I((?:'m|'ve)? [^.!?]{20,140})[.!]")
_WISH = re.compile(r"\b(love|prefer|enjoy|favorite|hate)\b")
_SMALL_TALK = ("What a day! Funny how much there is to say about {}.", "Any thoughts on {}?")
_THIRD_PERSON = {"'m": " is", "'ve": " has", "I": "they", "my": "their", "me": "them"}


class Turn(NamedTuple):
    """A message, with the fact in it, that fact's kind, and the text of a fact that it ends."""

    role: str
    text: str
    fact: str = ""
    kind: str = ""
    replaces: str = ""


def statement(text: str, fact: str, kind: str = "", replaces: str = "") -> list[Turn]:
    """Return a user's statement and its reply; both facts lack their subject."""
    told = Turn(USER, text, f"The user {fact}", kind, replaces and f"The user {replaces}")
    return [told, Turn(ASSISTANT, "Thanks, I will keep that in mind.")]


def entries_of(said: str, fact: str, things: str, count: int) -> list[list[Turn]]:
    """Return the entries of a sum. Each follows small talk about the same thing."""
    chance, entries = Random(said), []
    for thing, number in zip(cycle(things.split(", ")), chance.sample(range(11, 400), count)):
        told = (one.format(n=number, x=thing) for one in (said, fact))
        chat = Turn(USER, chance.choice(_SMALL_TALK).format(thing))
        reply = Turn(ASSISTANT, f"Many people feel that way about {thing}. Anything to log?")
        entries.append([chat, reply, *statement(*told)])
    return entries


def _recorded_turn(role: str, text: str, subject: str = "The user") -> Turn:
    found = _ABOUT_SPEAKER.search(text) if role == USER else None
    if not found:
        return Turn(role, text)
    said = re.sub(r"^'m|^'ve|\b(I|my|me)\b", lambda word: _THIRD_PERSON[word[0]], found[1])
    return Turn(role, text, f"{subject}{said}.", "wish" if _WISH.search(said) else "")


def talks_of(part: str) -> list[Conversation]:
    """Return a part's conversations of LoCoMo."""
    return [talk for talk in conversations(SHARED_DATA / "locomo") if talk.name in _TALKS[part]]


def sessions_of(talk: Conversation, *, named: bool) -> dict[int, list[Turn]]:
    """Return the sessions by their time. The first speaker is the user; ``named`` keeps names."""
    user, sessions = talk.turns[0].text.partition(": ")[0], defaultdict(list)
    for turn in talk.turns:
        speaker, _, text = turn.text.partition(": ")
        role = USER if speaker == user else ASSISTANT
        sessions[turn.since_us].append(
            _recorded_turn(role, turn.text, user) if named else _recorded_turn(role, text)
        )
    return sessions


def filler_of(part: str) -> list[Turn]:
    """Return the turns of a part's talks and airline chats, in alternating sessions."""
    with gzip.open(SHARED_DATA / "agent_runs" / "airline.jsonl.gz", "rt", encoding="utf-8") as file:
        messages = [
            one
            for one in map(json.loads, file)
            if one["role"] in (USER, ASSISTANT) and one.get("content")
            if one["task"] % 2 == (part == "tuning")
        ]
    chats = [
        [_recorded_turn(one["role"], one["content"]) for one in run]
        for _, run in groupby(messages, lambda one: one["run"])
    ]
    talks = [one for talk in talks_of(part) for one in sessions_of(talk, named=False).values()]
    return [turn for talk, chat in zip_longest(talks, chats, fillvalue=[]) for turn in talk + chat]


def kind_of(turn: Turn, marks: str) -> str:
    """Return the stored kind. With ``wrong`` marks, a fifth of all facts get another kind."""
    chance = Random(turn.fact)
    if marks == "wrong" and chance.random() < _WRONG_SHARE:
        return chance.choice([kind for kind in ("always", "wish", "") if kind != turn.kind])
    return "" if marks == "none" else turn.kind


def is_missed(turn: Turn, marks: str) -> bool:
    """Return whether an extractor of some quality finds no fact in a turn that has one."""
    return marks == "turns" or (marks == "missing" and Random(turn.text).random() < 1 / 3)


@dataclass
class History:
    """Stores a user's conversations, and is the extractor for the turns that change a fact.

    Only those turns go through the learner, so a fact is replaced only if the learner has shown it
    to the extractor. Other facts are written beside their turns, which saves a search for each.
    """

    memory: Memory
    marks: str
    name = version = "labels"

    def __post_init__(self) -> None:
        self._changes: dict[str, Turn] = {}
        self.replaced: set[str] = set()
        self.calls: Counter[str] = Counter()

    def _mark(self, turn: Turn) -> dict[str, Any]:
        return {"kind": kind} if (kind := kind_of(turn, self.marks)) else {}

    async def store(self, at_us: int, turns: Iterable[Turn]) -> None:
        """Store a conversation that took place at a time."""
        scopes = {"user": NAME, "session": f"talk {at_us}"}
        agent, stored = self.memory.session(author="agent"), []
        async with agent.transaction() as together:
            facts = together.space(*SPACE, about=[NAME]).facts.of(**scopes)
            for number, whole in enumerate(turns):
                turn = whole._replace(fact="") if is_missed(whole, self.marks) else whole
                said: dict[str, Any] = {"source": f"turn:{turn.role}", "valid_at": at_us + number}
                if turn.role == USER and not turn.fact and self.marks != "turns":
                    said["metadata"] = {MARK: {"facts": []}}
                stored.append((await facts.add(turn.text, key=f"turn {number}", **said), turn))
        async with self.memory.session(author="extractor").transaction() as together:
            facts = together.space(*SPACE, about=[NAME]).facts.of(**scopes)
            for number, (added, turn) in enumerate(stored):
                if turn.fact:
                    said = {"evidence": [f"fact:{added.id}"], "valid_at": at_us + number}
                    said |= self._mark(turn)
                    fact = await facts.add(turn.fact, key=f"{added.id} 0", **said)
                    # A prompt finds a turn's replaced facts by this note of the learner.
                    await facts.update(added.id, metadata={MARK: {"facts": [fact.id]}})

    async def change(self, at_us: int, turn: Turn) -> None:
        """Store a turn as a conversation of its own, with a task for the learner."""
        self._changes[turn.text] = turn
        scopes = {"user": NAME, "session": f"talk {at_us}"}
        agent, message = self.memory.session(author="agent"), Message(USER, turn.text)
        await store_turn(agent, SPACE, scopes, "turn", message, learn=True, valid_at=at_us)

    async def extract(
        self, turn: Fact, before: Sequence[Fact], known: Sequence[Fact]
    ) -> list[NewFact]:
        """Return the fact of a change, which replaces the old fact if that is ``known``."""
        change = self._changes[str(turn)]
        self.calls[change.text] += 1
        replaced = [fact.id for fact in known if str(fact) == change.replaces]
        self.replaced.update([change.replaces] if replaced else [])
        found = NewFact(change.fact, replaced, **self._mark(change))
        return [] if is_missed(change, self.marks) else [found]
