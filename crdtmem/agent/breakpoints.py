"""Marks the history before the memories, for providers that cache a request only at breakpoints.

By default the only breakpoint is the end of the request. That prefix has this turn's memories,
which the next request lacks, so every request would pay for writing the cache and none would read
it. A *mark* is the fields that make a part of a message a breakpoint.

Anthropic looks for earlier prefixes up to 20 parts before a breakpoint, so one mark is enough. It
rejects a request with more than four. OpenAI compares prefixes only at the breakpoints of the
present request, so the previous request's mark is repeated. Its Responses API takes no mark on an
answer, and it ignores surplus marks.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from crdtmem.agent.message_content import content_of, with_content
from crdtmem.api.facts.messages import ASSISTANT, USER, message_of

ANTHROPIC: Final = "cache_control"
OPENAI: Final = "prompt_cache_breakpoint"

_NAMES: Final = frozenset({ANTHROPIC, OPENAI})
_MOST_AT_ANTHROPIC: Final = 4
_GPT: Final = re.compile(r"(?:openai/)?gpt-([5-9])(?:\.(\d+))?(?!\d)")
_FIRST_WITH_BREAKPOINTS: Final = 5, 6


def openai_mark(model: str, options: Mapping[str, Any] | None) -> dict[str, Any] | None:
    """Return the mark for a model with some ``prompt_cache_options``; ``None`` if it needs none.

    Models before GPT-5.6 cache any prefix, and do not know the mark.
    """
    if options:
        is_automatic = options.get("mode") != "explicit"
    else:
        named = _GPT.match(model)
        is_automatic = bool(
            named and (int(named[1]), int(named[2] or 0)) >= _FIRST_WITH_BREAKPOINTS
        )
    return {OPENAI: {"mode": "explicit"}} if is_automatic else None


def mark_in(messages: Sequence[Any]) -> dict[str, Any] | None:
    """Return the first mark that a program has set in some messages."""
    marks = ({name: part[name]} for part in _parts(messages) for name in part.keys() & _NAMES)
    return next(marks, None)


def with_breakpoints(
    messages: Sequence[Any], end: int, mark: Mapping[str, Any], *, elsewhere: int = 0
) -> list[Any]:
    """Return a copy of the messages in which the history before the index ``end`` is marked.

    ``elsewhere`` counts the request's breakpoints outside the messages, such as on its tools. If
    Anthropic's limit leaves no room for another, no message is changed.
    """
    sent, roles = [*messages], [message_of(one).role for one in messages[:end]]
    answered = max([at for at, role in enumerate(roles) if role == ASSISTANT], default=-1)
    if ANTHROPIC not in mark:
        # Of consecutive messages of the user, only the last has ended a request.
        places = [at for at in range(answered) if roles[at] == USER != roles[at + 1]][-2:]
    elif elsewhere + sum(ANTHROPIC in part for part in _parts(sent)) < _MOST_AT_ANTHROPIC:
        places = [at for at in range(answered + 1) if _marked(sent[at], mark) is not None][-1:]
    else:
        places = []
    for at in places:
        if (content := _marked(sent[at], mark)) is not None:
            sent[at] = with_content(sent[at], content)
    return sent


def _parts(messages: Sequence[Any]) -> Iterator[Mapping[str, Any]]:
    for content in map(content_of, messages):
        for part in content if isinstance(content, list | tuple) else ():
            if isinstance(part, Mapping):
                yield part
                yield from _parts([part])  # The result of a tool has parts of its own.


def _marked(message: Any, mark: Mapping[str, Any]) -> list[Any] | None:
    """Return a message's content with a mark on its last text; ``None`` if it has no text."""
    content = content_of(message)
    parts = [*content] if isinstance(content, list | tuple) else [content]
    for at in reversed(range(len(parts))):
        part = {"type": "text", "text": parts[at]} if isinstance(parts[at], str) else parts[at]
        is_text = isinstance(part, Mapping) and part.get("type") in ("text", "input_text")
        if is_text and part["text"].strip():
            parts[at] = part if part.keys() & _NAMES else {**part, **mark}
            return parts
    return None
