"""Takes statements that change, and questions about them, from the dialogues of recall's tests."""

from __future__ import annotations

from functools import cache
from itertools import cycle
from typing import NamedTuple

from tests.recall.dialogues import talks

PERSONS = ("kezia", "vesna")


class Change(NamedTuple):
    """A statement, the later one that outdates it, and a question that both answer."""

    before: str
    after: str
    question: str


_SHORT = (
    Change("My budget is 3,000 euros.", "My budget is now 4,200 euros.", "What is my budget?"),
    Change("The deadline is 3 March.", "The deadline is now 10 April.", "When is the deadline?"),
    Change("Our office is in Ghent.", "Our office moved to Bruges.", "Where is our office?"),
)
"""Only short statements get the hint ``instead_of``, and most turns of dialogues are longer."""


ADDITIONS = (
    Change("I am allergic to peanuts.", "I have been allergic to wasps since May.", "Allergies?"),
    Change("I take insulin at night.", "I started taking iron at night.", "What do I take?"),
    Change("My team uses Redis.", "My team now uses Kafka too.", "What does my team use?"),
    Change("I joined a chess club.", "I joined a new running club.", "Which clubs am I in?"),
)
"""Statements that read like changes, although the earlier one still holds."""


@cache
def changes_of(person: str) -> list[Change]:
    """Return changes in the life of a person; every second one is short."""
    return [one for pair in zip(cycle(_SHORT), _told_by(person)) for one in pair]


def _told_by(person: str) -> list[Change]:
    (own,) = [one for one in talks() if one.name == person]
    texts = {text.dot: " ".join(text.text.split()) for text in own.texts}
    return [
        Change(texts[min(one.outdated)], texts[min(one.answer)], one.text)
        for one in own.questions
        if one.kind == "current" and one.outdated
    ]


CHATS = ("chats",)
"""The space in which an agent stores turns, and learns from them."""
