"""Reads a checkpoint for people: its lists of messages, its other values, and what it waits for.

The reducer of a ``DeltaChannel`` is code of the program. So its writes are combined by the rule of
LangGraph's ``add_messages`` if they are messages, and the result says that this is assumed.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from itertools import takewhile
from operator import eq
from typing import Any, Final, NamedTuple

import msgpack

from crdtmem.api.facts.messages import message_of
from crdtmem.api.langgraph.chains import Tip, is_difference, value_of
from crdtmem.api.langgraph.old_forms import left_with_ancestors
from crdtmem.api.langgraph.plain_data import (
    CLASS,
    JSON_FACTOR,
    Allowance,
    TranscriptPointer,
    Unreadable,
    count_items,
    plain_data,
)
from crdtmem.api.langgraph.threads import (
    BRANCH,
    DELTA_COUNTERS,
    ERROR,
    HISTORIES,
    INTERRUPT,
    NO_HISTORY,
    Namespace,
    StoredCheckpoint,
    Threads,
)
from crdtmem.api.langgraph.transcript_parts import TranscriptPart
from crdtmem.crdt.own_records import CHANNELS
from crdtmem.errors import InvalidValue, LimitExceeded, MalformedFrame

READ_BYTES: Final = 64 << 20
"""What one view may read of blobs and chains, and what it may spend on decoding."""

_PIECE_BYTES: Final = 2_048
"""What asking for a piece is taken to cost."""
_STEP_BYTES: Final = 256
"""What a look at one part of a transcript is taken to cost."""
_MESSAGES: Final = "messages"
_REMOVE_ALL: Final = "__remove_all__"
_OVERWRITE: Final = "__overwrite__"
_RESUME: Final = "__resume__"
_ROLES: Final = frozenset({"human", "ai", "system", "tool", "function", "chat", "remove"})


class ShownMessage(NamedTuple):
    """A message: ``calls`` are tools with their arguments, ``parts`` the kinds of other content."""

    role: str
    text: str
    name: str
    calls: list[tuple[str, str]]
    parts: list[str]
    has_failed: bool


class ShownValue(NamedTuple):
    """The value of a channel as text; if ``is_unreadable``, the reason why it is not shown."""

    channel: str
    text: str
    is_unreadable: bool


class Chat(NamedTuple):
    """A channel of messages, as plain data; ``is_assumed`` if they were combined from writes."""

    channel: str
    messages: list[Any]
    is_assumed: bool


class CheckpointView(NamedTuple):
    """What a checkpoint holds. ``due`` are its next nodes, ``writes`` what its tasks wrote."""

    id: str
    about: list[str]
    chats: list[Chat]
    values: list[ShownValue]
    due: list[str]
    questions: list[ShownValue]
    errors: list[ShownValue]
    writes: list[ShownValue]


class _BoundedThreads(Threads):
    """Reads threads within an allowance, whatever their records say."""

    def __init__(self, memory: Any, root: str, reader: Any) -> None:
        super().__init__(memory, root, reader)
        self._allowance = Allowance(READ_BYTES)

    async def values(self, namespace: Namespace, tips: Sequence[Tip]) -> list[bytes | None]:
        """See ``Threads``."""
        self._allowance.spend(_PIECE_BYTES * sum([abs(tip.length) + 1 for tip in tips]))
        return await super().values(namespace, tips)

    def _value_of(self, tip: Tip, pieces: Sequence[bytes | None]) -> bytes | None:
        self._allowance.spend(sum(map(len, filter(None, pieces))))
        for piece in filter(is_difference, filter(None, pieces)):
            count_items(piece[1:], self._allowance)
        return value_of(tip, pieces, self._allowance.spend)

    def _entries_of(
        self, part: TranscriptPart, stored: bytes | None
    ) -> Sequence[tuple[str, bytes]]:
        if stored is not None:
            count_items(stored, self._allowance)
        return super()._entries_of(part, stored)

    def _metadata_of(self, stored: bytes) -> Any:
        self._allowance.spend(JSON_FACTOR * len(stored))
        return super()._metadata_of(stored)

    def _before_search(self, steps: int) -> None:
        self._allowance.spend(_STEP_BYTES * steps)

    async def _blob(self, namespace: Namespace, key: str) -> bytes | None:
        self._allowance.spend(await self.space(CHANNELS, namespace).blob(key).size() or 0)
        return await super()._blob(namespace, key)


async def view_of(
    memory: Any, reader: Any, root: str, namespace: Namespace, checkpoint_id: str
) -> CheckpointView | Unreadable | None:
    """Return the view of a checkpoint; ``None`` if it is not here, or lacks any of its content."""
    threads, allowance = _BoundedThreads(memory, root, reader), Allowance(READ_BYTES)
    try:
        if (stored := await threads.load(namespace, checkpoint_id)) is None:
            return None
        histories = {name: stored.values[name] for name in stored.record.get(HISTORIES, ())}
        counted = stored.record["metadata"].get(DELTA_COUNTERS) or ()
        earlier = left_with_ancestors(stored.record, counted) - stored.values.keys()
        histories |= await threads.histories(namespace, checkpoint_id, sorted(earlier))
        values = await asyncio.to_thread(_decoded, stored.channels, allowance)
        for name, value in [*values.items()]:
            if isinstance(value, TranscriptPointer):
                entries = await threads.entries(namespace, value.transcript, value.head)
                numbered = {str(at): data for at, (_, data) in enumerate(entries)}
                values[name] = [*(await asyncio.to_thread(_decoded, numbered, allowance)).values()]
        return await asyncio.to_thread(_view, stored, values, histories, allowance)
    except LimitExceeded as error:
        return Unreadable(error.message)
    except (
        AttributeError, InvalidValue, LookupError, MalformedFrame, TypeError, ValueError,
        msgpack.UnpackException,
    ):  # fmt: skip
        # Any client may have written the record, in any shape.
        return Unreadable("it does not have the form that CrdtSaver writes")


def _decoded(values: dict[str, bytes], allowance: Allowance) -> dict[str, Any]:
    # The smallest first, so that one large value takes no allowance from the others.
    names = sorted(values, key=lambda name: len(values[name]))
    found = {name: plain_data(values[name], allowance) for name in names}
    return {name: found[name] for name in values}


def _view(
    stored: StoredCheckpoint,
    values: dict[str, Any],
    histories: dict[str, bytes],
    allowance: Allowance,
) -> CheckpointView:
    chats, others = [], []
    for name, value in sorted(values.items()):
        if type(value) is list and value and all(_is_message(one, name) for one in value):
            chats.append(Chat(name, value, False))
        elif not name.startswith(BRANCH) and value != []:
            others.append(_shown(name, value))
    for name, history in sorted(histories.items()):
        writes = _writes_in(history, allowance)
        if messages := _added(writes, name):
            chats.append(Chat(name, messages, True))
        elif writes:
            others.append(_shown(f"{name} (its writes, in order)", writes))
    pending = [one for one in stored.writes if not one.channel.startswith(BRANCH)]
    written = [_shown(one.channel, plain_data(one.data, allowance)) for one in pending]
    return CheckpointView(
        stored.id, sorted(stored.about), sorted(chats, key=lambda one: one.channel != _MESSAGES),
        others, sorted([name.removeprefix(BRANCH) for name in values if name.startswith(BRANCH)]),
        [one for one in written if one.channel == INTERRUPT],
        [one for one in written if one.channel == ERROR],
        [one for one in written if not one.channel.startswith("__")],
    )  # fmt: skip


def _writes_in(history: bytes, allowance: Allowance) -> list[Any]:
    """Return the seed and the writes of a history, as ``history_entries`` does, but decoded."""
    entries = msgpack.Unpacker(max_buffer_size=len(history))
    entries.feed(data := history.removeprefix(NO_HISTORY))
    found = []
    while entries.tell() < len(data):
        allowance.spend(_PIECE_BYTES)
        entries.read_array_header()
        entries.skip()
        if not data.startswith((b"\xc4", b"\xc5", b"\xc6"), entries.tell()):
            raise ValueError("a write must be binary data")
        found.append(plain_data(entries.unpack(), allowance))
    return found


def _is_message(value: Any, channel: str) -> bool:
    match value:
        case {"role": str(), "content": _}:
            return True
        case {"type": str(kind), "content": _}:
            return not value.get("role") and (kind in _ROLES or kind.endswith("MessageChunk"))
        case str() | [str(), str()]:
            return channel == _MESSAGES
    return False


def _added(writes: list[Any], channel: str) -> list[Any] | None:
    """Return the messages after some writes; ``None`` if these are no messages."""
    messages: dict[object, Any] = {}
    for write in writes:
        added = write
        if type(write) is dict and (write.get(CLASS) == "Overwrite" or _OVERWRITE in write):
            added = write.get(_OVERWRITE, write.get("value"))
            messages.clear()
        for one in added if type(added) is list else [added]:
            if not _is_message(one, channel):
                return None
            fields = one if type(one) is dict else {}
            name = str(fields["id"]) if fields.get("id") else object()
            if fields.get("type") != "remove":
                messages[name] = one
            elif name == _REMOVE_ALL:
                messages.clear()
            else:
                messages.pop(name, None)
    return [*messages.values()]


def _shown(channel: str, value: Any) -> ShownValue:
    for one in value if type(value) is list else [value]:
        if isinstance(one, Unreadable):
            return ShownValue(channel, one.reason, True)
    if channel == INTERRUPT and type(value) is list:
        asked = [one.get("value", one) if type(one) is dict else one for one in value]
        return ShownValue(channel, "\n".join(map(_text, asked)), False)
    return ShownValue(channel, _text(value), False)


def _text(value: Any) -> str:
    return value if type(value) is str else json.dumps(value, ensure_ascii=False, default=str)


def shown_message(value: Any) -> ShownMessage:
    """Return one of the messages of a ``Chat`` as a page shows it."""
    role, text, *_ = message_of(value)
    fields = value if type(value) is dict else {}
    calls = [_call(one) for one in _dicts(fields.get("tool_calls"))]
    parts = [str(one.get("type")) for one in _dicts(fields.get("content"))]
    return ShownMessage(
        "assistant" if role == "AIMessageChunk" else str(role), text, str(fields.get("name") or ""),
        calls, [*dict.fromkeys(one for one in parts if one != "text")],
        fields.get("status") == "error",
    )  # fmt: skip


def shown_write(channel: str, data: bytes | None, allowance: Allowance) -> ShownValue:
    """Return a pending write as text, a message as a line; a large write has no ``data``."""
    value = Unreadable("it is too large") if data is None else plain_data(data, allowance)
    items = value if type(value) is list else [value]
    if channel == _RESUME and items:
        # The graph stores the answer itself, and the task a list of all its answers.
        return _shown("answer to the interrupt", items[0] if len(items) == 1 else items)
    if items and all(_is_message(one, channel) for one in items):
        lines = [
            " ".join([f"{one.role}:", one.text, *[f"calls {tool} {of}" for tool, of in one.calls]])
            for one in map(shown_message, items)
        ]
        return ShownValue(channel, "\n".join(lines), False)
    return _shown(channel, value)


def changes_since(
    base: CheckpointView | Unreadable | None, view: CheckpointView, limit: int
) -> tuple[int, list[ShownMessage], list[ShownValue]]:
    """Return how many new messages are left out, the last ``limit``, and as many changed values."""
    messages, values, shared = view.chats[0].messages if view.chats else [], view.values, 0
    if isinstance(base, CheckpointView):
        before = base.chats[0].messages if base.chats else []
        shared = sum(takewhile(bool, map(eq, before, messages, strict=False)))
        values = sorted({*values} - {*base.values})
    first = max(shared, len(messages) - limit)
    return first - shared, [*map(shown_message, messages[first:])], values[:limit]


def _dicts(value: Any) -> list[dict[str, Any]]:
    return [one for one in value if type(one) is dict] if type(value) is list else []


def _call(call: dict[str, Any]) -> tuple[str, str]:
    """Return the tool and the arguments of a call, in LangChain's form or in OpenAI's."""
    called = call["function"] if type(call.get("function")) is dict else call
    return str(called.get("name")), _text(called.get("args", called.get("arguments")))
