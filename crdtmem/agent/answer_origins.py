"""``AnswerOrigins``: collects what a model had for an answer, so that the answer can name it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from crdtmem.agent.participant import Participant
from crdtmem.api.facts import Fact
from crdtmem.api.facts.messages import Message, questions_in
from crdtmem.api.session import Session
from crdtmem.crdt.facts.turns import ALSO_ASKED, USER_TURN
from crdtmem.learning.echoes import repeated_by
from crdtmem.learning.turns import parts_of, turn_id

_MOST_ASKED: Final = 64
_MOST_HEARD: Final = 16
"""An answer is compared with so many of the last turns of the user in its history."""


async def turns_of(speaker: Participant, session: Session, said: Sequence[Message]) -> list[Fact]:
    """Return the last turns that the user's messages with ids have, stored or not."""
    asked = [one for one in questions_in(said) if one.id][-_MOST_HEARD:]
    parts = [part for one in await speaker.as_stored(asked) for part in parts_of(one)]
    return turns_of_parts(speaker, session, parts[-_MOST_HEARD:])


def turns_of_parts(
    speaker: Participant, session: Session, parts: Sequence[tuple[str, Message]]
) -> list[Fact]:
    """Return the turns that the parts of a user's message are stored as."""
    facts, own = speaker.own_facts(session), {"source": USER_TURN, "user": speaker.user}
    return [Fact.of({"id": turn_id(facts, key), "text": one.text, **own}) for key, one in parts]


class AnswerOrigins:
    """The origins of the next answer of a conversation: see ``api.facts.origins``."""

    def __init__(self, asked: Sequence[str] = ()) -> None:
        self.asked = [*asked]
        """The ids of the last parts of the user's messages that it answers."""
        self.question = ""
        self.known: Sequence[Fact] = ()
        """The memories of its prompt, and those that the tool ``recall`` has found."""
        self.heard: list[Fact] = []
        """The user's turns in its history."""

    def note_question(self, turns: Sequence[Fact]) -> None:
        """Add the turns of a user's message that the answer answers."""
        last, ids = turns[-1], {one.id for one in turns}
        self.asked = [*[one for one in self.asked if one != last.id], last.id][-_MOST_ASKED:]
        self.heard = [*[one for one in self.heard if one.id not in ids], *turns][-_MOST_HEARD:]
        self.question = str(last)

    def of(self, answer: str) -> dict[str, Any]:
        """Return the ``ORIGINS`` of a part of the answer."""
        repeated = repeated_by(answer, self.question, self.known, self.heard)
        earlier = {name: one for name, one in repeated.items() if name not in self.asked}
        return earlier | dict.fromkeys(self.asked[:-1], ALSO_ASKED)
