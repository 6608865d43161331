"""Derives from a conversation the questions to search for, and the memories that it has already.

"Yes, book it" has no topic, so the request before it is searched for too. The less a message says
by itself, the more that request weighs.

Invariant: the questions are the same before and after the user's last message is stored.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.messages import ASSISTANT, USER, Message, questions_in
from crdtmem.api.facts.phrases import has_cue, has_cues, topic_words
from crdtmem.crdt.facts.fact_ids import CITATION_PREFIX
from crdtmem.crdt.facts.turns import SPEAKERS, USER_TURN

EARLIER_MESSAGES: Final = 6
"""The most messages of the user between a request and its follow-up."""

MAJOR: Final = 0.5
"""The weight from which a question is a topic of the conversation."""

MINOR: Final = 0.15
"""The weight of an earlier topic, for which only facts are searched."""

_TURNS_PER_MESSAGE: Final = 3
"""A generous number of the turns that one message leaves, with its answer."""
_MOST_STORED: Final = 400
_FEW_WORDS: Final = 3
_OWN_TOPIC_WORDS: Final = 9
"""A message with more words of a topic needs no earlier request, unless it answers a question."""
_QUESTION_LETTERS: Final = 2_000
_PART_LETTERS: Final = 200
"""A turn of this length that stands within a message is a part of that message."""
_SENTENCE_END: Final = re.compile(r"(?<=[.!\u3002\n])\s*")
_QUESTION_MARKS: Final = ("?", "\uff1f", "\u061f")


class Question(NamedTuple):
    """A text to search for, and how much its hits count."""

    text: str
    weight: float


class StoredTurn(NamedTuple):
    """A turn of the conversation, as the memory holds it."""

    id: str
    source: str | None
    text: str


def turns_for(messages: Sequence[Message]) -> int:
    """Return how many of its conversation's last turns the ``Dialogue`` of some messages needs."""
    return min((len(messages) + EARLIER_MESSAGES) * _TURNS_PER_MESSAGE, _MOST_STORED)


class Dialogue:
    """The messages of a model's call, and the conversation's last ``turns``, newest first."""

    def __init__(self, messages: Sequence[Message], turns: Sequence[StoredTurn]) -> None:
        said = [one._replace(text=_stored_form(one.text)) for one in messages]
        said = [one for one in said if one.text and one.role in (USER, ASSISTANT)]
        self._texts = Counter([one.text for one in said])
        while said and said[-1].role != USER:
            said.pop()
        self.last = said.pop().text if said else ""
        """The user's last message."""
        end = self._end_of_last(turns)
        self.newest = {one.id for one in turns[:end] if self.has_text(one.text)}
        """The ids of the turns that were stored since the last message, and of that message."""
        self.present = self.newest | self._matched(turns[end:], said)
        """The ids of the stored turns that are among the messages."""
        if not questions_in(said):
            said = [Message(SPEAKERS[one.source], one.text) for one in turns[end:]][::-1] + said
        self.questions = _questions(as_question(self.last), said) if self.last else []
        """The texts to search for, the weightiest first."""
        self.resumes = any(
            has_cue(text, "resumes") for text, weight in self.questions if weight >= 1
        )
        """Whether the user refers to the previous conversation."""

    def has_text(self, turn: str) -> bool:
        """Return whether a message has the text of a turn, of any conversation."""
        return _is_among(turn, self._texts)

    def _end_of_last(self, turns: Sequence[StoredTurn]) -> int:
        """Return the number of the newest turns up to the last message; 0 if it is not stored."""
        end = 0
        for at, turn in enumerate(turns):
            if turn.source == USER_TURN and _is_among(turn.text, [self.last]):
                end = at + 1
            elif end or turn.source == USER_TURN:
                break
        return end

    @staticmethod
    def _matched(turns: Sequence[StoredTurn], said: Sequence[Message]) -> set[str]:
        """Return the ids of the turns of some messages: an older "Yes" is another turn."""
        left, found = Counter([one.text for one in said]), set()
        for turn in turns:
            text = turn.text
            if left.get(text, 1) and _is_among(text, left):
                found.add(turn.id)
                left[text] = left.get(text, 1) - 1
        return found


def is_learned_from(fact: Fact, turn_ids: Collection[str]) -> bool:
    """Return whether all evidence of a fact is among some turns."""
    for cited in fact.evidence:
        if cited.removeprefix(CITATION_PREFIX) not in turn_ids:
            return False
    return bool(fact.evidence)


class Aim(Enum):
    """What a message is for, as far as its wording shows."""

    SUM = auto()
    """A question that needs every entry: "What have I spent in all?"."""
    PAST = auto()
    """A question about what has happened, to which no wish applies: "When did we meet?"."""
    ANSWER = auto()
    """Any other question: "Where do I live?", or "What would look good in the garden?"."""
    REQUEST = auto()
    """A request for advice or work, to which wishes apply."""
    REMARK = auto()


def aim_of(message: str) -> Aim:
    """Return the aim of a message."""
    is_request, is_past, is_sum = has_cues(message, "requests", "past", "sums")
    if is_request and not is_past:
        return Aim.REQUEST
    if is_sum:
        return Aim.SUM
    if is_past and not is_request:
        return Aim.PAST
    return Aim.ANSWER if is_past or any(map(message.__contains__, _QUESTION_MARKS)) else Aim.REMARK


def has_topic(message: str) -> bool:
    """Return whether a message says more than "Hello" or "Where were we?"."""
    return topic_words(message) > 2 * has_cue(message, "resumes")


def _questions(last: str, before: Sequence[Message]) -> list[Question]:
    words = topic_words(last)
    reply = before[-1].text if before and before[-1].role == ASSISTANT else ""
    is_asked = reply.endswith(_QUESTION_MARKS)
    answers = is_asked and not last.endswith(_QUESTION_MARKS)
    if words > _OWN_TOPIC_WORDS and not answers:
        return [Question(last, 1.0)]
    request = _request([one.text for one in questions_in(before) if one.text != last])
    resumes, continues = has_cues(last, "resumes", "continues")
    if resumes:
        own, earlier = 1.0, MINOR
    elif not (words or last.endswith(_QUESTION_MARKS)):
        own, earlier = 0.0 if continues else MAJOR, 1.0
    elif words <= _FEW_WORDS:
        own, earlier = (MAJOR, 1.0) if continues or answers or not words else (1.0, MAJOR)
    else:
        is_short = words <= 2 * _FEW_WORDS
        own, earlier = 1.0, MAJOR if (continues or answers) and is_short else MINOR
    found = [Question(last, own), Question(request, earlier)] if request else [Question(last, 1.0)]
    # "Yes" may accept an offer whose topic only the assistant has named.
    offer = _SENTENCE_END.split(reply[-_PART_LETTERS:])[-1]
    if is_asked and own < earlier and topic_words(offer) > 1:
        found.append(Question(offer, 2 * MINOR if request else 1.0))
    return sorted([one for one in found if one.weight], key=lambda one: -one.weight)


def _request(earlier: Sequence[str]) -> str:
    """Return the latest message with a topic of its own, and the details that were added since."""
    parts: list[str] = []
    for text in map(as_question, reversed(earlier[-EARLIER_MESSAGES:])):
        words = topic_words(text)
        if words or has_cue(text, "resumes"):
            parts.insert(0, text)
            is_whole = words >= _FEW_WORDS or text.endswith(_QUESTION_MARKS)
            if words > _FEW_WORDS or (is_whole and not has_cue(text, "continues")):
                break
    return as_question(" ".join(parts))


def _is_among(text: str, texts: Collection[str]) -> bool:
    return text in texts or (len(text) >= _PART_LETTERS and any(text in one for one in texts))


def _stored_form(text: str) -> str:
    return text.encode("utf-8", "replace").decode().strip()


def as_question(text: str) -> str:
    """Return a text as valid Unicode, and only the beginning and the end of a long one."""
    text, half = _stored_form(text), _QUESTION_LETTERS // 2
    return text if len(text) <= 2 * half else f"{text[:half]} {text[-half:]}"
