"""An outdated turn appears with the fact that holds now, in recall, prompts and the audit."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.api.facts import Facts
from crdtmem.api.streams.prompts import rebuilt_prompt
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, LEARNED, USER_TURN, text_digest

_ASKED = "Book the train tickets"
_OLD, _NEW = "The user pays by Visa 1234.", "The user pays by Amex."


async def _tell(facts: Facts, change: str) -> None:
    turn = await facts.add(f"{_ASKED} on my Visa 1234.", source=USER_TURN)
    await facts.add("I will book the train tickets on card 1234.", source=ASSISTANT_TURN)
    await facts.add("I will book the train tickets today.", source=ASSISTANT_TURN)
    old = await facts.add(_OLD, evidence=[f"fact:{turn.id}"])
    mark = {"facts": [old.id], "digests": [text_digest(_OLD)]}
    await facts.update(turn.id, metadata={LEARNED: mark})
    await facts.update(old.id, text=_NEW if change == "update" else _OLD, confidence=0.9)
    for text in {"verdict": [_NEW], "chain": ["The user pays cash.", _NEW]}.get(change, []):
        new = await facts.add(text)
        await facts.relate(new.id, "replaces", old.id)
        old = new


def _audited_lines(change: str, **more: Any) -> list[str]:
    async def scene() -> list[str]:
        async with await Memory.open("memory:") as memory:
            facts, stream = memory.space("a").facts.of(user="ann"), memory.space("a").stream("s")
            await _tell(facts, change)
            asked = {"budget_tokens": 500, "count": 3, **more}
            prompt = await facts.assemble(_ASKED, **asked)
            await stream.publish("Done.", basis=prompt)
            await facts.delete_all()
            rebuilt = await rebuilt_prompt(memory, ("a",), "s", (await stream.read()).events[0])
            past = await facts.assemble(_ASKED, as_of=prompt.context, **asked)
            assert rebuilt is not None
            assert rebuilt.text == past.text == prompt.text
            return prompt.text.splitlines()

    return asyncio.run(scene())


@pytest.mark.sampled
@pytest.mark.parametrize("change", ["verdict", "chain", "update"])
def test_turn_and_its_echo_quote_new_fact_that_is_no_hit(change: str) -> None:
    marks = [("1234" in one, f"outdated; now: {_NEW}" in one) for one in _audited_lines(change)]
    assert sorted(marks) == [(False, False), (True, True), (True, True)]


def test_update_of_confidence_outdates_no_turn() -> None:
    assert ["outdated" in line for line in _audited_lines("none")] == [False] * 3


def test_turn_is_only_marked_if_filter_excludes_new_fact() -> None:
    (line,) = _audited_lines("verdict", where={"source": USER_TURN})
    assert line.endswith(", outdated)")
