"""A provider that bills its input by the documented rules of Anthropic's and OpenAI's caches.

Both store a prefix only at a breakpoint; a read costs 0.1, and a write 1.25. Anthropic looks up to
20 parts before a breakpoint, and refuses a fifth breakpoint. OpenAI sets a breakpoint at the
end of a request, and looks only at breakpoints and at the ends of the user's messages. Claude
thinks before each answer, and refuses a history by ``claude_rules``. No real provider was asked.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import Any

from crdtmem import AgentMemory
from tests.integrations.claude_rules import as_stream, reason_to_refuse, thinking_for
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
            assert part.get("text", "no text part").strip()
            assert part.get("type") != "thinking" or not part.keys() & _MARKS
            assert part.get("type") != "output_text" or not part.keys() & _MARKS
            yield {**part, "role": message.get("role")}


def _billed_text(part: dict[str, Any]) -> str:
    fields = "thinking", "name", "function", "tool_use_id"
    return part.get("text") or json.dumps([*map(part.get, fields)])


def _day_plan(body: dict[str, Any]) -> tuple[list[dict[str, Any]], str]:
    day = len(body.get("messages") or body["input"])
    text = f"Day {day}. " + "See the market, and take the ferry back. " * 35
    return [{"type": "text", "text": text}], "end_turn"


class CachingProvider(ScriptedModel):
    """Serves Anthropic's Messages API, and OpenAI's Chat Completions and Responses APIs.

    ``says`` returns the parts and the stop reason of an answer, in Anthropic's form.
    """

    def __init__(self, says: Callable[[Any], tuple[list[Any], str]] = _day_plan) -> None:
        super().__init__(self._answer)
        self.says = says
        self.refusals: list[str] = []
        self.bill = 0.0
        self.most_marks = 0
        self._stored: set[str] = set()

    def _answer(self, body: dict[str, Any]) -> Any:
        is_anthropic, prefixes, ends, asked = "/messages" in self.paths[-1], [""], [], []
        for part in _parts(body):
            prefixes.append(prefixes[-1] + _billed_text(part))
            assert _MARKS[is_anthropic] not in part
            ends += [len(prefixes) - 1] * (_MARKS[not is_anthropic] in part)
            asked += prefixes[-1:] * (part.get("role") == "user" and not is_anthropic)
        self.most_marks = max(self.most_marks, len(ends))
        ends += [len(prefixes) - 1] * (not is_anthropic or "cache_control" in body)
        surplus = "more than four breakpoints" if len(ends) > 4 else ""
        if is_anthropic and (reason := surplus or reason_to_refuse(body)):
            self.refusals.append(reason)
            return 400, {"error": {"message": reason}}, {}
        back = 20 if is_anthropic else 1
        found = [one for at in ends for one in prefixes[max(0, at - back + 1) : at + 1]]
        read = max([len(one) for one in (*found, *asked) if one in self._stored], default=0)
        written = len(prefixes[max(ends, default=0)]) - read
        self._stored.update([prefixes[at] for at in ends[-4:]])
        self.bill += 0.1 * read + 1.25 * written + len(prefixes[-1]) - read - written
        reply = self._reply(body, is_anthropic)
        if is_anthropic and body.get("stream"):
            return 200, as_stream(reply), {"Content-Type": "text/event-stream"}
        return 200, reply, {}

    def _reply(self, body: dict[str, Any], is_anthropic: bool) -> dict[str, Any]:
        parts, reason = self.says(body)
        named = {"id": f"m{len(self.asked)}", "model": body["model"]}
        message = {**named, "type": "message", "role": "assistant"}
        if is_anthropic:
            usage = {"input_tokens": 1, "output_tokens": 1}
            content = [thinking_for(body), *parts]
            return {**message, "content": content, "stop_reason": reason, "usage": usage}
        text = parts[0]["text"]
        if "input" in body:
            content = [{"type": "output_text", "text": text, "annotations": []}]
            output = [{**message, "status": "completed", "content": content}]
            return {**named, "object": "response", "created_at": 1, "output": output}
        choice = {"index": 0, "message": {"role": "assistant", "content": text}}
        choices = [{**choice, "finish_reason": "stop"}]
        return {**named, "object": "chat.completion", "created": 1, "choices": choices}


Chat = Callable[[str, AgentMemory | None], object]
"""Asks all ``QUESTIONS`` of Alice in one conversation, at a provider's URL."""


def billed(chat: Chat, *, remembers: bool = True, place: Any = None) -> CachingProvider:
    """Return the provider after a conversation with or without a memory."""
    with CachingProvider() as provider, AgentMemory("memory:", place=place) as memory:
        memory.of("alice").remember("The user is allergic to peanuts.", kind="always")
        chat(provider.url, memory if remembers else None)
    assert provider.refusals == []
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
