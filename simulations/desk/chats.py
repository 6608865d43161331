"""Chats in which callers tell where they have moved to, and the checks of what is learned of them.

The agents use ``AgentMemory``, and each node runs a learner. Its model is a rule: a new town
replaces the known ones.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from typing import Any, Final

from crdtmem import AgentMemory
from simulations.desk.app import CHATS, Desk
from simulations.desk.findings import Findings, finding_for
from simulations.desk.holdings import NodeContents
from simulations.desk.ledger import Ledger, Step

CALLERS: Final = 20
KEPT: Final = 200
"""Each chat deletes the conversation that began so many chats earlier."""

_TOLD: Final = "I moved to town {}."
_LEARNED: Final = "The user lives in town {}."
_PATIENCE_MS: Final = 120_000
"""Longer than the client's own time-outs, so that the ledger gets the errors of these."""


async def chat(desk: Desk, number: int) -> None:
    """Let a caller tell an agent of a move, in a conversation of its own."""
    memory = AgentMemory(desk.session, space=CHATS, author="", timeout_ms=_PATIENCE_MS)
    talk, text = memory.of(*_scopes(number).values()), _TOLD.format(number)
    memories = await desk.track("turn", talk.abefore(text), text=text)
    await desk.track("reply", talk.aafter("Noted.", memories))
    if number >= KEPT:
        old = desk.session.space(CHATS).facts.of(**_scopes(number - KEPT))
        await desk.track("delete chat", old.delete_all(), text=_TOLD.format(number - KEPT))


def _scopes(number: int) -> dict[str, str]:
    return {"user": f"caller-{number % CALLERS}", "session": f"chat {number}"}


def extracted(asked: dict[str, Any]) -> str:
    """Return the model's answer to a learner's question."""
    text = _fact_of(asked["user"])
    fact = {"quote": asked["user"], "text": text, "replaces": [*asked["known"]]}
    return json.dumps({"facts": [fact]})


def learning(ledger: Ledger, held: NodeContents) -> Findings:
    """Check that no acknowledged turn is lost, and that each turn has given exactly one fact."""
    turns = {f"fact:{one.id}": one for one in held.chats if one.source == "turn:user"}
    kept = set(map(str, turns.values()))
    told = _texts(ledger.acknowledged("turn")) - _texts(ledger.steps["delete chat"])
    yield from finding_for(told - kept, "acknowledged turns that are lost")
    yield from finding_for(_texts(ledger.acknowledged("delete chat")) & kept, "deleted turns")
    found = Counter(
        (fact.evidence, fact.user, str(fact)) for fact in held.chats if fact.source is None
    )
    due: Counter[tuple[tuple[str, ...], str | None, str]] = Counter(
        ((name,), turn.user, _fact_of(turn)) for name, turn in turns.items()
    )
    yield from finding_for(due - found, "turns that were not learned")
    yield from finding_for(found - due, "learned facts that are doubled, or have no turn")


def _texts(steps: list[Step]) -> set[str]:
    return {step.details["text"] for step in steps}


def _fact_of(turn: object) -> str:
    return _LEARNED.format(re.findall(r"\d+", str(turn))[0])
