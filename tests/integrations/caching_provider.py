"""A provider that bills its input by the documented rules of Anthropic's and OpenAI's caches.

Both store a prefix only at a breakpoint; a read costs 0.1, and a write 1.25. Anthropic looks up to
20 parts before a breakpoint, and refuses a fifth breakpoint. OpenAI sets a breakpoint at the
end of a request, and looks only at breakpoints and at the ends of the user's messages. No real
provider was asked.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import Any

from crdtmem import AgentMemory
from tests.support.scripted_model import ScriptedModel

INSTRUCTIONS = "You plan journeys, and are brief. " * 150
QUESTIONS = [f"Plan day {day} of my journey." for day in range(12)]
_MARKS = "cache_control", "prompt_cache_breakpoint"


def _parts(body: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield from body.get("tools", ())
    system = [{"content": body[name]} for name in ("system", "instructions") if body.get(name)]
    for message in (*system, *body.get("messages", ()), *body.get("input", ())):
        content = message["content"]
        for part in [{"text": content}] if isinstance(content, str) else content:
            assert part["text"].strip()
            assert part.get("type") != "output_text" or not part.keys() & _MARKS
            yield {**part, "role": message.get("role")}


class CachingProvider(ScriptedModel):
    """Serves Anthropic's Messages API, and OpenAI's Chat Completions and Responses APIs."""

    def __init__(self) -> None:
        super().__init__(self._answer)
        self.bill = 0.0
        self.most_marks = 0
        self._stored: set[str] = set()

    def _answer(self, body: dict[str, Any]) -> Any:
        is_anthropic, prefixes, ends, asked = "/messages" in self.paths[-1], [""], [], []
        for part in _parts(body):
            prefixes.append(
                prefixes[-1]
                + (part.get("text") or json.dumps(part.get("name") or part["function"]))
            )
            assert _MARKS[is_anthropic] not in part
            ends += [len(prefixes) - 1] * (_MARKS[not is_anthropic] in part)
            asked += prefixes[-1:] * (part.get("role") == "user" and not is_anthropic)
        self.most_marks = max(self.most_marks, len(ends))
        ends += [len(prefixes) - 1] * (not is_anthropic or "cache_control" in body)
        if is_anthropic and len(ends) > 4:
            return 400, {"error": {"message": "more than four breakpoints"}}, {}
        back = 20 if is_anthropic else 1
        found = [one for at in ends for one in prefixes[max(0, at - back + 1) : at + 1]]
        read = max([len(one) for one in (*found, *asked) if one in self._stored], default=0)
        written = len(prefixes[max(ends, default=0)]) - read
        self._stored.update([prefixes[at] for at in ends[-4:]])
        self.bill += 0.1 * read + 1.25 * written + len(prefixes[-1]) - read - written
        return 200, self._reply(body, is_anthropic), {}

    def _reply(self, body: dict[str, Any], is_anthropic: bool) -> dict[str, Any]:
        text = f"Day {len(self.asked)}. " + "See the market, and take the ferry back. " * 35
        named = {"id": f"m{len(self.asked)}", "model": body["model"]}
        message = {**named, "type": "message", "role": "assistant"}
        if is_anthropic:
            usage = {"input_tokens": 1, "output_tokens": 1}
            content = [{"type": "text", "text": text}]
            return {**message, "content": content, "stop_reason": "end_turn", "usage": usage}
        if "input" in body:
            content = [{"type": "output_text", "text": text, "annotations": []}]
            output = [{**message, "status": "completed", "content": content}]
            return {**named, "object": "response", "created_at": 1, "output": output}
        choice = {"index": 0, "message": {"role": "assistant", "content": text}}
        choices = [{**choice, "finish_reason": "stop"}]
        return {**named, "object": "chat.completion", "created": 1, "choices": choices}


Chat = Callable[[str, AgentMemory | None], object]
"""Asks all ``QUESTIONS`` of Alice in one conversation, at a provider's URL."""


def billed(chat: Chat, *, remembers: bool = True, place: Any = "message") -> CachingProvider:
    """Return the provider after a conversation with or without a memory."""
    with CachingProvider() as provider, AgentMemory("memory:", place=place) as memory:
        memory.of("alice").remember("The user is allergic to peanuts.", kind="always")
        chat(provider.url, memory if remembers else None)
    assert len(provider.asked) == len(QUESTIONS)
    assert all(("peanuts" in str(one)) == remembers for one in provider.asked)
    return provider


def cost_ratio(chat: Chat) -> float:
    """Return the cost of a conversation's input with a memory, by its cost without."""
    return billed(chat).bill / billed(chat, remembers=False).bill


def assert_history_is_cached(chat: Chat, *, is_claude: bool = True) -> None:
    """Assert that memories add only their own text, and a second write of the first request.

    At OpenAI each answer may be written twice too, since it takes no breakpoint.
    """
    assert cost_ratio(chat) < (1.5 if is_claude else 2)


def system_messages(provider: CachingProvider) -> set[int]:
    """Return the numbers of system messages in the requests of Chat Completions."""
    roles = [[one["role"] for one in body["messages"]] for body in provider.asked]
    return {one.count("system") + one.count("developer") for one in roles}
