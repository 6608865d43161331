"""Stores a user's earlier turns in bulk.

A turn leaves what ``AgentMemory`` and its learner leave: both messages, the answer's event, the
fact and the mark. Nothing is searched, and the mark is written with its message. So the history is
shorter than that of real turns.
"""

from __future__ import annotations

import time
from itertools import groupby
from operator import itemgetter
from types import SimpleNamespace
from typing import Any, Final

from crdtmem.api.facts.claim_input import CheckedStatement
from crdtmem.crdt.facts.turns import ASKED, MESSAGE, text_digest
from crdtmem.crdt.own_records import COMPARING, FINDER_CURSOR
from crdtmem.learning.turn_facts import MARK
from crdtmem.learning.turns import ANSWERS
from tests.bench.turns_data import Turn, fact_in, turn_of

SPACE: Final = "memories"

_TURNS_PER_COMMIT: Final = 100
_FACTS_IN_PROMPT: Final = 20


class _Records:
    """The records of one learned turn."""

    def __init__(self, user: str, number: int, turn: Turn, context: str) -> None:
        self.scopes = {"user": user, "session": turn.conversation}
        asked_key, answer_key = (f"turn {side}{number:023x} 0" for side in "ab")
        self.asked_id, self.answer_id = self._id(asked_key), self._id(answer_key)
        fact, fact_key, at_us = fact_in(turn.asked), f"{self.asked_id} 0", time.time_ns() // 1_000
        self.id = self._id(fact_key)
        mark = {
            "facts": [self.id], "verdicts": [], "digests": [text_digest(fact["text"])],
            "read": context, "at_us": at_us,
        }  # fmt: skip
        said = {"key": fact_key, "evidence": [f"fact:{self.asked_id}"], "valid_at": at_us}
        said["kind"] = fact["kind"] or None
        shared = {MESSAGE: text_digest(f"q{number}")}
        marked, linked = shared | {MARK: mark}, shared | {ASKED: self.asked_id}
        self.facts = [(fact["text"], said)]
        self.messages = [
            (turn.asked, {"key": asked_key, "source": "turn:user", "metadata": marked}),
            (turn.answer, {"key": answer_key, "source": "turn:assistant", "metadata": linked}),
        ]

    def _id(self, key: str) -> str:
        return CheckedStatement({}, self.scopes).identities(key)[0]


async def fill(memory: Any, user: int, numbers: range) -> None:
    """Store some turns of a user as learned."""
    for start in range(0, len(numbers), _TURNS_PER_COMMIT):
        name, context = f"u{user}", str(await memory._backend.joined())
        part = numbers[start : start + _TURNS_PER_COMMIT]
        turns = [_Records(name, number, turn_of(user, number), context) for number in part]
        await _store(memory, name, turns, context)


async def save_cursors(memory: Any) -> None:
    """Save the cursors that a learner has after these turns, or the next would read them all."""
    cursor = str(await memory._backend.joined())
    await memory.space(SPACE, COMPARING).register(FINDER_CURSOR).set(cursor)


async def _store(memory: Any, user: str, turns: list[_Records], context: str) -> None:
    async with memory.session(author="agent").transaction() as together:
        place = together.space(SPACE, about=[user])
        await _add(place, [(turn.scopes, *one) for turn in turns for one in turn.messages])
        for at, turn in enumerate(turns):
            basis = SimpleNamespace(context=context, facts=turns[:at][-_FACTS_IN_PROMPT:])
            place.stream(ANSWERS).publish(
                {"turn": turn.answer_id}, kind="answer", key=turn.scopes["session"], basis=basis
            )
    learner = memory.session(author="extractor")
    async with learner.transaction() as together:
        place = together.space(SPACE, about=[user])
        await _add(place, [(turn.scopes, *one) for turn in turns for one in turn.facts])


async def _add(place: Any, facts: list[tuple[dict[str, str], str, dict[str, Any]]]) -> None:
    for scopes, group in groupby(facts, key=itemgetter(0)):
        handle = place.facts.of(**scopes)
        for _, text, said in group:
            await handle._add_absent(text=text, **said)
