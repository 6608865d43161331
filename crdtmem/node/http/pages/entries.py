"""Describes the entries that a search for a person has found, in the terms of their writers.

The text of a ``Mention`` is made for searching. So each entry of a page is read once more, and
named as the file, task, thread or fact that it belongs to. crdtmem's own records are listed too,
since an erasure takes them, but show their content only if the searched words are in it.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from crdtmem.api.files.records import described_file, edition_text, linked_id
from crdtmem.api.langgraph.chains import is_difference
from crdtmem.api.langgraph.threads import BRANCH
from crdtmem.api.langgraph.transcript_parts import PARTS
from crdtmem.api.session import Session
from crdtmem.api.streams.audit import events_at
from crdtmem.crdt.codec import unpack
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.facts.turns import LEARNING
from crdtmem.crdt.file_keys import file_of
from crdtmem.crdt.own_records import NOTES_KEY, THREADS, own_records
from crdtmem.crdt.table_index import TASK_PREFIX, TASKS_LABEL
from crdtmem.errors import HistoryGap, MalformedFrame
from crdtmem.learning.turns import ANSWERS
from crdtmem.node.http.pages.parts import path_to
from crdtmem.node.http.pages.readable import is_binary, readable
from crdtmem.node.http.pages.threads import thread_of
from crdtmem.node.http.pages.visit import Visit
from crdtmem.replica.subjects.mentions import Mention
from crdtmem.replica.transaction import WriteOptions

_WRITE_OF_BLOB: Final = re.compile(r"[0-9a-f]{16}")
_UNREAD: Final = object()


class ShownEntry(NamedTuple):
    """An entry with the name of what it belongs to, the page of that, and its content."""

    mention: Mention
    name: str
    path: str
    text: str


def own_record(one: Mention) -> str:
    """Return what crdtmem keeps in an entry that it has written for itself; else an empty text."""
    if one.datatype == "fact":
        return "crdtmem's note on a fact" if str(one.field).startswith("metadata:_") else ""
    if one.datatype == "stream":
        is_answer = one.key == ANSWERS and one.text.startswith("turn ") and " basis " in one.text
        return "List of the memories behind an answer" if is_answer else ""
    if thread := thread_of(one.space):
        is_named = one.key.startswith(("/", BRANCH)) and not one.key.startswith(PARTS)
        is_record = one.datatype == "register" and (one.space[1] == THREADS or is_named)
        return f"Checkpoint record of the thread {thread.thread}" if is_record else ""
    if one.datatype == "set" and NOTES_KEY.fullmatch(one.key):
        return "crdtmem's note on a conversation"
    if one.space[-1] == TASKS_LABEL and own_records(one.space).may_lie_under(one.key):
        if one.key.startswith(TASK_PREFIX):
            return "Task of learning from a message" if LEARNING in one.space else ""
        return "Worker's request for a task"
    return "crdtmem's own record" if own_records(one.space).may_lie_under(one.key) else ""


async def shown_entries(visit: Visit, found: Sequence[Mention]) -> list[ShownEntry]:
    """Return the entries of one page; each costs a few reads."""
    return await asyncio.gather(*[_shown(visit, one) for one in found])


async def _shown(visit: Visit, one: Mention) -> ShownEntry:
    record = own_record(one)
    if record and "value" not in one.matched:
        return ShownEntry(one, record, _path(one), "")
    if (value := await _value(visit, one)) is _UNREAD:
        # The search has put a replacement character for each byte that is no text.
        is_text = one.datatype in ("fact", "document") or not is_binary(one.text)
        value = one.text if is_text else "(binary data)"
    if file := await _of_file(visit, one, value):
        return file
    name, value = _named(one, value)
    return ShownEntry(one, record or name, _path(one), await asyncio.to_thread(readable, value))


async def _value(visit: Visit, one: Mention) -> Any:
    """Return the value of an entry; ``_UNREAD`` if it is gone, or its mention says all."""
    memory, place = visit.memory, (one.space, one.datatype, one.key)
    if one.datatype == "stream":
        stream = Session(memory, WriteOptions()).space(one.space).stream(one.key)
        with suppress(HistoryGap):  # Retention has removed it since the search.
            events = await events_at(memory, one.space, one.key, {one.dot}, await stream.end(), 1)
            return next((event.value for event in events if event.dot == one.dot), _UNREAD)
    if one.datatype in ("register", "multi_value"):
        siblings = (await memory.read(*place)).siblings
    elif one.datatype == "map" and one.field:
        siblings = (await memory.read_member(*place, one.field)).siblings
    else:
        return one.field if one.datatype == "set" else _UNREAD
    return next((entry.value for entry in siblings if entry.dot == one.dot), _UNREAD)


async def _of_file(visit: Visit, one: Mention, value: Any) -> ShownEntry | None:
    """Return an entry as a part of its file; ``None`` if it belongs to none."""
    if (file := file_of(one.key)) is None:
        return None
    file = linked_id(value) or file
    (record,) = await visit.memory.get_many(one.space, [file])
    is_file, info = described_file(file, record)
    if not is_file:
        return None
    name = f"file {info.path}" if info else f"deleted file {file.rpartition('//')[0]}"
    path = path_to("files", one.space, path=info.path) if info else ""
    if one.datatype == "register" or (one.datatype == "map" and type(value) is not bytes):
        return ShownEntry(one, f"Record of the {name}", path, "")
    return ShownEntry(one, f"Content of the {name}", path, readable(edition_text(value) or value))


def _named(one: Mention, value: Any) -> tuple[str, Any]:
    """Return the name of what an entry belongs to, and the part of its value that a writer gave."""
    if thread := thread_of(one.space):
        return f"Thread {thread.thread}", _of_thread(one, value)
    match one.datatype, one.field, value:
        case "fact", str(part), _ if part != CLAIM:
            kind, _, name = part.partition(":")
            return f"{kind.capitalize()} of a fact", [name, value] if value else name
        case "fact", _, _:
            return "Fact or message", value
        case "stream", _, _:
            return f"Event in the stream {one.key}", value
        case "register", _, {"value": given} if _is_task(one):
            outcome = {name: value[name] for name in ("result", "error") if value.get(name)}
            return f"Task {value.get('kind') or ''}".strip(), [given, outcome] if outcome else given
        case "map", ["parts" | "writes", str(write), *_], _ if _WRITE_OF_BLOB.fullmatch(write):
            return f"Part of the blob {one.key}", value if type(value) is bytes else ""
        case "map", list(member), _:
            return f"Map {', '.join([one.key, *member])}", value
    return f"{one.datatype.replace('_', '-').capitalize()} {one.key}", value


def _is_task(one: Mention) -> bool:
    return one.space[1:][-1:] == (TASKS_LABEL,) and one.key.startswith(TASK_PREFIX)


def _of_thread(one: Mention, value: Any) -> Any:
    """Return the content of a channel's value, of a part of a transcript, or of a task's write."""
    match value:
        case [str(), str(channel), bytes(data)]:
            return f"(next node: {channel.removeprefix(BRANCH)})" if BRANCH in channel else data
        case bytes() if one.key.startswith(PARTS) and file_of(one.key) is None:
            with suppress(MalformedFrame, TypeError, ValueError):  # Any client may have written it.
                return [data for _, data in unpack(value)]
        case bytes() if is_difference(value):
            return "(a change of an earlier value; the thread's page shows the result)"
    return value


def _path(one: Mention) -> str:
    """Return the path of the page that shows an entry, or what it belongs to."""
    if thread := thread_of(one.space):
        return path_to("threads", one.space[:1], thread.thread)
    if one.datatype == "fact":
        return path_to("facts", one.space, one.key)
    if one.datatype == "stream":
        return path_to("events", one.space, stream=one.key)
    if one.datatype == "bounded_counter":
        return path_to("budgets", one.space, prefix=one.key)
    if _is_task(one):
        return path_to("tasks", one.space[:-1], one.key.removeprefix(TASK_PREFIX))
    return path_to("values", one.space, key=one.key, datatype=one.datatype)
