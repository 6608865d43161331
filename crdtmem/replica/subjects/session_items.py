"""Finds a person's unmarked items in sessions of the OpenAI Agents SDK, by the person's turns.

Several users may share a session, so its name alone proves nothing. A message is the person's if a
turn of that person has the session's name, the message's text, and about its time. The calls,
results and answers up to the next message belong to it, unless another run was still open.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM, user_of
from crdtmem.crdt.entries import Entry, as_siblings
from crdtmem.crdt.facts.turns import USER_TURN
from crdtmem.crdt.subjects import persons_of
from crdtmem.crdt.table import State

SESSIONS: Final = ("sessions",)
"""The default space of a ``CrdtSession``."""

LARGE: Final = (*SESSIONS, "large")
"""The space of the blobs that hold large items; the log has their keys."""

_RUN_US: Final = 3_600 * 1_000_000
"""A session stores a message when its run begins, and the turn follows within this time."""

Turns = dict[str, list[int]]
"""The texts of a person's messages in one conversation, each with the times of its turns."""


def turns_by_session(found: State, has_id: Callable[[str], bool]) -> dict[str, Turns]:
    """Return a person's messages among the facts of a partial state."""
    sessions: dict[str, Turns] = {}
    tables = [table for table in found.tables.values() if table.datatype == FACT]
    for slot in [slot for table in tables for slot in table.slots.values()]:
        for _, claim, stamp in as_siblings(slot.get(CLAIM)):
            if any(map(has_id, user_of(claim))) and claim.get("source") == USER_TURN:
                turns = sessions.setdefault(claim.get("session", ""), {})
                turns.setdefault(claim.get("text", "").strip(), []).append(stamp.recorded_us)
    return sessions


def unmarked_items(log: Sequence[Entry], turns: Turns) -> Iterator[Entry]:
    """Yield the entries of a session's log, in its order, that belong to some turns."""

    def has_turn(entry: Entry) -> bool:
        times = turns.get(_question(entry[1]) or "", ())
        return any(abs(at_us - entry[2].recorded_us) <= _RUN_US for at_us in times)

    matches = Counter(_question(entry[1]) for entry in log if has_turn(entry))
    is_own, last = False, None
    for entry in log:
        text = _question(entry[1])
        if persons_of([entry]) or (type(entry[1]) is not dict and not _is_call(last)):
            is_own = False  # A large item that answers no call may be another user's message.
        elif text is not None:
            # If the session has a text more often than the turns do, another user has said it too.
            is_question = has_turn(entry) and matches[text] <= len(turns[text])
            if is_question:
                yield entry
            is_own = is_question and (is_own or last is None or _is_answer(last))
        elif is_own:
            yield entry
        last = entry[1]


def _question(item: Any) -> str | None:
    """Return the text of a user's message, or ``None`` for any other item."""
    if type(item) is not dict or item.get("role") != "user":
        return None
    content = item.get("content")
    parts: Iterable[Any] = content if isinstance(content, tuple | list) else [{"text": content}]
    texts = [part.get("text") for part in parts if type(part) is dict]
    return "\n".join([text for text in texts if type(text) is str]).strip()


def _is_call(item: Any) -> bool:
    return type(item) is dict and str(item.get("type")).endswith("_call")


def _is_answer(item: Any) -> bool:
    return type(item) is dict and item.get("role") == "assistant"
