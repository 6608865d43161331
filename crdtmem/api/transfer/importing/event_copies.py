"""Translates the references to events in an export, since imported events get new dots.

An event names the event that it answers or undoes. The position of a group, and that of a summary,
covers events. A dot is known only once its event is committed, so a record with references waits
for the records before it. The import keeps two dots for each event, about 150 bytes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import takewhile
from typing import Any, Final

from crdtmem.api.session import MemoryProtocol
from crdtmem.api.transfer.importing.events import ImportEvent
from crdtmem.api.transfer.importing.records import RecordRow
from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.entries import ORIGIN, parse_dot, unpack_dot
from crdtmem.crdt.streams.event import UNDONE
from crdtmem.crdt.streams.fields import STREAM
from crdtmem.crdt.streams.summary import is_summary, stream_of
from crdtmem.crdt.version_vector import Context, VersionVector, complete_text
from crdtmem.errors import HistoryGap
from crdtmem.replica.transaction import Transaction

_VERSIONS_PER_PAGE: Final = 1_000
_POSITION: Final = "position"
"""Stands for all earlier events among the references of a record."""


def _references(record: dict[str, Any]) -> list[str]:
    """Return the dots that a record, which may be unchecked, answers and undoes."""
    match record.get("type"), record.get("operation"), record.get("arguments"):
        case "stream", "publish", [_, _, _, headers, str(answered)]:
            return [answered, str(headers.get(UNDONE))] if type(headers) is dict else [answered]
        case "stream", "commit", [str(), str()]:
            return [_POSITION]
        case "register", "set", [{"covers": str()} as value] if is_summary(value):
            return [_POSITION]
    return []


def has_references(event: ImportEvent) -> bool:
    """Return whether a line of a file is a record that refers to events."""
    return event.shape == "record" and bool(_references(event.body))


def split_at_references(events: list[ImportEvent]) -> Iterator[list[ImportEvent]]:
    """Yield some lines in runs, of which none has an event together with a reference to it."""
    start, published = 0, set[str]()
    for at, event in enumerate(events):
        if has_references(event) and not published.isdisjoint(_references(event.body)):
            yield events[start:at]
            start, published = at, set()
        if event.body.get("operation") == "publish":
            published |= {str(event.body.get("dot")), _POSITION}
    yield events[start:]


class EventCopies:
    """The dots that the events of one file have in the memory into which it is imported."""

    def __init__(self, memory: MemoryProtocol) -> None:
        self._memory = memory
        # By stream and dot in the file: the dot of the copy, until then the negated origin.
        self._copies: dict[SpaceKey, dict[int, int]] = {}
        # By stream and origin: the dots of the events that the history showed.
        self._earlier: dict[SpaceKey, dict[int | None, int | None]] = {}

    def note(self, row: RecordRow) -> None:
        """Note the next record of the file, whether it is new or not."""
        if row.is_event and row.dots:
            self._copies.setdefault((row.space, row.key), {})[row.dots[0]] = -row.dots[-1]

    def note_committed(
        self, transaction: Transaction, events: list[ImportEvent], results: Sequence[Any]
    ) -> None:
        """Note the new dots of a transaction's events. One that was repeated has no results."""
        steps = [step for step in transaction.steps if step.datatype == STREAM]
        for event, step, copy in zip(events, steps, results, strict=False):
            if event.shape == "record" and event.body["operation"] == "publish":
                copies = self._copies.setdefault((step.space, event.body["key"]), {})
                copies[parse_dot(event.body.get("dot")) or 0] = copy

    async def translated(self, row: RecordRow) -> RecordRow:
        """Return a record whose references name the copies."""
        if not _references(row.record):
            return row
        stream, arguments = (row.space, row.key), list(row.record["arguments"])
        if row.is_event:
            headers, arguments[4] = arguments[3], await self._renamed(stream, arguments[4])
            if type(headers) is dict and UNDONE in headers:
                arguments[3] = {**headers, UNDONE: await self._renamed(stream, headers[UNDONE])}
        elif row.code == STREAM:
            groups = await self._memory.space(row.space).stream(row.key).groups()
            arguments[1] = await self._position(stream, arguments[1], groups.get(arguments[0]))
        elif (stream := (row.space, stream_of(row.key))) in self._copies:
            covers = await self._position(stream, arguments[0]["covers"], None)
            arguments[0] = {**arguments[0], "covers": covers}
        return replace(row, record={**row.record, "arguments": arguments})

    async def _renamed(self, stream: SpaceKey, named: Any) -> Any:
        """Return the dot of an event's copy, as text; without a copy, what was named."""
        copies = await self._copies_of(stream, [parse_dot(named) or 0])
        return str(unpack_dot(copies.pop())) if copies else named

    async def _copies_of(self, stream: SpaceKey, dots: Iterable[int]) -> set[int]:
        """Return the copies of some events. The history shows those of an earlier import."""
        copies = [*filter(None, map(self._copies.get(stream, {}).get, dots))]
        if min(copies, default=0) < 0 and stream not in self._earlier:
            earlier, page = self._earlier.setdefault(stream, {}), None
            history = partial(self._memory.history, stream[0], STREAM, stream[1])
            while page is None or page.cursor is not None:
                page = await history(after=page.cursor if page else None, limit=_VERSIONS_PER_PAGE)
                for version in page.versions:
                    origin = version.metadata.get(ORIGIN, version.dot)
                    earlier[parse_dot(origin)] = parse_dot(version.dot)
        held = [copy if copy > 0 else self._earlier[stream].get(-copy) for copy in copies]
        return set(filter(None, held))

    async def _position(self, stream: SpaceKey, former: str, held: Context | None) -> str:
        """Return the position ``held``, moved past the copies of the events that ``former`` covers.

        A group that the memory has already passes no other event: it may read a copy again, but
        misses nothing.
        """
        covered = takewhile(Context.of(former).vector.covers, self._copies.get(stream, ()))
        copies, blocked = await self._copies_of(stream, covered), set[int]()
        cursor = held or Context()
        try:
            await self._memory.read_events(*stream, after=cursor, limit=1)
        except HistoryGap as gap:
            # The memory has cut events of its own, which this group cannot read any more.
            cursor = Context.of(gap.details["resume"])
        position, has_ended = VersionVector(cursor.vector), not copies
        while not has_ended:
            page = await self._memory.read_events(*stream, after=cursor)
            for event in page.events:
                replica, sequence = unpack_dot(dot := parse_dot(event.dot) or 0)
                if dot in copies and replica not in blocked:
                    position[replica] = sequence
                    copies.remove(dot)
                elif held is not None:
                    blocked.add(replica)
            cursor, has_ended = page.cursor, page.ended or page.lacking or not copies
        return complete_text(Context(position))
