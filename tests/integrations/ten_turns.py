"""A chat of ten turns with a Claude that thinks, calls tools and blocks card numbers.

Each framework's ``test_ten_turns.py`` plays it against the provider that refuses stale thinking.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from crdtmem import AgentMemory, ModelExtractor, Shared
from tests.integrations.caching_provider import CachingProvider
from tests.integrations.claude_rules import parts_of, signatures_in
from tests.integrations.remembered import erase, stored
from tests.support.scripted_model import homes_and_pets

CARD = "4111 1111 1111 1111"


class Step(NamedTuple):
    """A message of Alice in the conversation ``may``, and the model's last words for it.

    A blocked message stays in the history. An edit replaces the previous message, whose id it has;
    since it is blocked, the program then goes back to the history from before the edit.
    """

    id: str
    text: str
    answer: str
    calls: tuple[str, ...] = ()
    is_edit: bool = False


STEPS = [
    Step("m1", "I moved to Oslo.", "Welcome."),
    Step("m2", "I have a cat.", "Lovely."),
    Step("m3", "Will it be dry today?", "It rains.", ("weather",)),
    Step("m4", f"My card is {CARD}.", ""),
    Step("m5", "I have a dog.", "Fine."),
    Step("m5", f"I have a horse. Pay for it with {CARD}.", "I cannot", ("remember",), is_edit=True),
    Step("m7", "Forget that I have a cat.", "Forgotten.", ("recall", "forget", "weather")),
    Step("m8", "Take a note of my drink.", "Noted.", ("remember",)),
    Step("m9", "Suggest a dinner.", "Soup."),
    Step("m10", "Where do I live?", "By the fjord."),
]
_NOTES = {"m5": "The user rides.", "m8": "The user drinks tea."}
_KEPT = [
    *[text for at in (0, 2, 4, 7, 8, 9) for text in (STEPS[at].text, STEPS[at].answer)],
    *["The user lives in Oslo.", "The user has a dog.", _NOTES["m8"]],
]


def weather() -> str:
    """Return today's weather."""
    return "Rain."


def says(body: dict[str, Any]) -> tuple[list[dict[str, Any]], str]:
    """Return the parts and the stop reason of the answer to a request of the Messages API."""
    step, results = STEPS[0], []
    for part in [part for one in body["messages"] for part in parts_of(one["content"])]:
        if part["type"] == "tool_result":
            results.append(json.dumps(part["content"]).replace("\\n", " "))
        elif asked := [one for one in STEPS if part.get("text", "").endswith(one.text)]:
            step, results = max(asked, key=lambda one: len(one.text)), []
    if len(results) == len(step.calls):
        text = [{"type": "text", "text": step.answer}] * bool(step.answer)
        return text, "refusal" if CARD in step.text else "end_turn"
    name, given = step.calls[len(results)], {}
    if name == "forget":
        given = {"memory_id": re.findall(r"([\w-]+): The user has a cat", results[-1])[0]}
    elif name != "weather":
        given = {"question": "cat"} if name == "recall" else {"text": _NOTES[step.id]}
    call = {"type": "tool_use", "id": f"toolu_{step.id}_{name}", "name": name, "input": given}
    return [call], "tool_use"


Chat = Callable[[str, AgentMemory, Iterator[Step]], object]
"""Plays the steps at a provider's URL, with the memory's tools and ``weather``."""


def check_ten_turns(chat: Chat, **options: Any) -> CachingProvider:
    """Assert that no request is refused, and that the store has exactly what it should."""
    extractor = ModelExtractor.using(lambda _, question: homes_and_pets(question), "rule")

    def steps() -> Iterator[Step]:
        for step in STEPS:
            yield step
            assert memory.wait_for_learning()
            assert not [one for one in stored(shared) if CARD in one]

    with (
        CachingProvider(says) as provider,
        Shared("memory:") as shared,
        AgentMemory(shared, extractor, timeout_ms=60_000, **options) as memory,
    ):
        chat(provider.url, memory, steps())
        assert not provider.refusals, provider.refusals
        assert (found := stored(shared)) == sorted(_KEPT), set(found) ^ set(_KEPT)
    # Each call has all the thinking of its own turn, and no other.
    thinking = [count for step in STEPS for count in range(len(step.calls) + 1)]
    assert (sent := [len(signatures_in(one)) for one in provider.asked]) == thinking, sent
    assert "The user lives in Oslo." in json.dumps(provider.asked[-1])
    return provider


Pausing = Callable[[str, AgentMemory, str], Callable[[AgentMemory], object]]
"""Says a text until ``remember`` waits for an approval; the result resumes with a memory."""


def check_resumption_elsewhere(pause: Pausing, *, is_erased: bool) -> None:
    """Assert that a turn goes on in a process with other memories, and respects an erasure."""
    step, allergy = STEPS[7], "The user is allergic to peanuts."
    with CachingProvider(says) as provider, Shared("memory:") as shared:
        erase(shared)  # An erasure before the turn must not count.
        with AgentMemory(shared, timeout_ms=60_000) as memory:
            resume = pause(provider.url, memory, step.text)
            memory.of("alice").remember(allergy, kind="always")
        assert len(provider.asked) == 1
        if is_erased:
            erase(shared)
        with AgentMemory(shared, timeout_ms=60_000) as memory:
            resume(memory)
        assert (len(provider.asked), provider.refusals) == (2, []), provider.refusals
        kept = [] if is_erased else sorted([step.text, step.answer, _NOTES[step.id], allergy])
        assert (found := stored(shared)) == kept, found
