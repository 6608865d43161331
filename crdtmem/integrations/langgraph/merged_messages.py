"""Joins the lists of messages of two branches.

The unit is an *exchange*: a message together with the results of its tool calls. So no join puts
anything between a call and its results. An exchange is known by its message's id, or else by its
place among those of the base.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Hashable, Mapping, Sequence
from difflib import SequenceMatcher
from itertools import takewhile
from typing import Any, Final

from langchain_core.messages import BaseMessage

from crdtmem.api.facts.messages import field_of

_BOTH: Final = "\n\nA concurrent run of this call returned:\n"

_Exchange = list[Any]
_Dump = Callable[[Any], bytes]


def are_messages(value: Any) -> bool:
    """Return whether a value is a list of messages, as objects or as dicts with a role."""
    return type(value) is list and all(
        isinstance(one, BaseMessage) or (type(one) is dict and "role" in one) for one in value
    )


def have_ids(value: Any) -> bool:
    """Return whether a value is a list of messages with ids, which counts each of them once."""
    return are_messages(value) and all(field_of(one, "id") for one in value)


def is_final_answer(message: Any) -> bool:
    """Return whether a message is the model's, and calls no tool."""
    return _role(message) in ("ai", "assistant") and not _calls(message)


def merged_messages(
    base: list[Any] | None, older: list[Any], newer: list[Any], dump: _Dump, *, only_adds: bool
) -> list[Any]:
    """Return ``newer`` with the changes of ``older``, whose messages come first.

    Without a ``base``, nothing counts as removed. A call of ``older`` is left out until all its
    results are there. With ``only_adds``, the messages of ``newer`` stay as they are, and nothing
    comes after its last question.
    """
    sides = _exchanges(older), _exchanges(newer)
    common = _shared(*sides) if base is None else _exchanges(base)
    before, theirs, ours = [_keyed(one, common, dump) for one in (common, *sides)]
    if base is not None:
        theirs = _without_taken_ids(theirs, {key: ours[key] for key in ours.keys() - before.keys()})
    kept = {
        key: one if only_adds else _merged(before.get(key), theirs.get(key), one)
        for key, one in ours.items()
        if only_adds or key in theirs or one != before.get(key)
    }
    places = {key: at for at, key in enumerate(kept)}
    last = _last_question([*kept.values()]) if only_adds else len(kept)
    added: dict[int, list[Any]] = {}
    place = 0
    for key, one in theirs.items():
        if key in places:
            place = max(place, places[key] + 1)
        elif key not in ours and one != before.get(key) and _is_complete(one):
            added.setdefault(min(place, last), []).extend(one)
    rows = enumerate([*kept.values(), []])
    return [message for at, one in rows for message in (*added.get(at, ()), *one)]


def _exchanges(messages: Sequence[Any]) -> list[_Exchange]:
    found: list[_Exchange] = []
    for message in messages:
        if found and field_of(message, "tool_call_id") and field_of(found[-1][0], "tool_calls"):
            found[-1].append(message)
        else:
            found.append([message])
    return found


def _shared(older: Sequence[_Exchange], newer: Sequence[_Exchange]) -> list[_Exchange]:
    """Return the messages with which two lists begin, which stand for their base."""
    equal = takewhile(lambda two: two[0][0] == two[1][0], zip(older, newer, strict=False))
    return [one[:1] for one, _ in equal]


def _keyed(
    exchanges: Sequence[_Exchange], base: Sequence[_Exchange], dump: _Dump
) -> dict[Hashable, _Exchange]:
    """Return exchanges by a key that each shares with its versions in the other lists."""
    keys: list[Any] = [field_of(one[0], "id") for one in exchanges]
    if not all(keys) or len({*keys}) < len(keys):
        old, new = ([dump(one[0]) for one in side] for side in (base, exchanges))
        start = len(_shared([[one] for one in old], [[one] for one in new]))
        places = {at: at for at in range(start)}
        rest = SequenceMatcher(None, old[start:], new[start:], autojunk=False)
        for old_at, new_at, size in rest.get_matching_blocks():
            places |= {start + new_at + step: start + old_at + step for step in range(size)}
        seen: set[Hashable] = set()
        for at, key in enumerate(keys):
            keys[at] = key if key and key not in seen else places.get(at, object())
            seen.add(key)
    return dict(zip(keys, exchanges, strict=True))


def _without_taken_ids(
    older: Mapping[Hashable, _Exchange], added: Mapping[Hashable, _Exchange]
) -> dict[Hashable, _Exchange]:
    """Give a new id to each message under whose id the other branch has added another content."""
    found = {}
    for key, (first, *results) in older.items():
        content = field_of(first, "content")
        if key not in added or content == field_of(added[key][0], "content"):
            found[key] = [first, *results]
            continue
        own = f"{key}-{zlib.crc32(repr(content).encode(errors='replace')):08x}"
        found[own] = [_with(first, id=own), *results]
    return found


def _with(message: Any, **fields: Any) -> Any:
    return message | fields if type(message) is dict else message.model_copy(update=fields)


def _merged(base: _Exchange | None, older: _Exchange | None, newer: _Exchange) -> _Exchange:
    """Return an exchange with the changes of both branches; each call keeps one result."""
    if older is None or older == base:
        return newer
    if newer == base:
        return older
    first = older[0] if base and newer[0] == base[0] else newer[0]
    old, theirs, ours = (
        {field_of(one, "tool_call_id"): one for one in side[1:]}
        for side in (base or [], older, newer)
    )
    results = [_result(old.get(call), theirs.get(call), ours.get(call)) for call in _calls(first)]
    return [first, *[one for one in results if one is not None]]


def _result(base: Any, older: Any, newer: Any) -> Any:
    """Return the one result of a call. It tells of both outcomes, as each has happened."""
    if older is None or older == base:
        return newer
    if newer is None or newer == base:
        return older
    one, other = field_of(older, "content"), field_of(newer, "content")
    if type(one) is type(other) is str:
        theirs, ours = one.split(_BOTH), other.split(_BOTH)
        return _with(newer, content=_BOTH.join(dict.fromkeys([*theirs, *ours])))
    first, second = (
        it if type(it) is list else [{"type": "text", "text": it}] for it in (one, other)
    )
    return _with(newer, content=[*[part for part in first if part not in second], *second])


def _role(message: Any) -> Any:
    return field_of(message, "role") or field_of(message, "type")


def _calls(message: Any) -> list[Any]:
    return [field_of(call, "id") for call in field_of(message, "tool_calls") or ()]


def _is_complete(exchange: _Exchange) -> bool:
    return {*_calls(exchange[0])} <= {field_of(one, "tool_call_id") for one in exchange[1:]}


def _last_question(exchanges: Sequence[_Exchange]) -> int:
    """Return the place of the user's last message, or else of the last exchange."""
    asked = [at for at, one in enumerate(exchanges) if _role(one[0]) in ("human", "user")]
    return max(asked, default=max(0, len(exchanges) - 1))
