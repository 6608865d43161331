"""Copies a whole memory into a cluster, beside the data that is there, as ``crdtmem join`` does.

Values are copied as an export and an import would do it. Events get new dots, so every reference to
an event is translated: what an event answers or undoes, the positions of groups, and what a summary
covers. An interrupted copy can be repeated, and writes nothing twice.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from crdtmem.api.session import MemoryProtocol
from crdtmem.api.transfer.export import Record, event_record, export_records, to_json
from crdtmem.api.transfer.importing.events import ImportEvent, locating_errors
from crdtmem.api.transfer.importing.known import ImportPlanner
from crdtmem.api.transfer.importing.writing import EVENTS_PER_PART, import_events
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import ORIGIN, parse_dot, unpack_dot
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_space
from crdtmem.crdt.streams.event import UNDONE, Event
from crdtmem.crdt.streams.summary import is_summary, stream_of
from crdtmem.crdt.version_vector import Context, VersionVector, complete_text
from crdtmem.errors import HistoryGap

if TYPE_CHECKING:
    from crdtmem.memory.memory import Memory

_IMPORTED: Final = ("imported",)
_REPLACING: Final = frozenset({"register", "multi_value", "fact", "map"})
"""The datatypes of which a write takes the place of another value, unless it is a sibling."""


async def copy_memory(source: Memory, target: MemoryProtocol, path: str) -> int:
    """Copy all events and records of ``source``, and return their number. Errors name ``path``."""
    held = set(await target.spaces())
    planner = ImportPlanner(target, _IMPORTED, redirect=False, restore=False)
    streams: list[_StreamCopy] = []
    for space in await source.spaces():
        for name in await source.keys(space, StreamType.code):
            streams.append(_StreamCopy(target, planner, tuple(space), name, path))
            await streams[-1].copy_from(source)

    def lines(records: Iterable[Record]) -> Iterator[ImportEvent]:
        for number, record in enumerate(records, 1):
            if record["operation"] == "publish":
                continue  # The last event of a stream, of which all were copied.
            if tuple(record["space"]) == SYSTEM_SPACE and policy_space(record["key"]) in held:
                continue  # The cluster has rules of its own for this space.
            if record["type"] in _REPLACING:
                record["sibling"] = True
            if record["type"] == "register" and is_summary(record["arguments"][-1]):
                for stream in streams:
                    stream.translate_summary(record)
            yield ImportEvent("record", "", path, number, to_json(record))

    records = filter(None, export_records(source.engine.replica, None, source.now_us()))
    totals = await import_events(target, lines(records), _IMPORTED)
    return totals.events + sum(len(stream.copied) for stream in streams)


class _StreamCopy:
    """Copies one stream, and maps the dot of each source event to the dot of its copy."""

    def __init__(
        self, target: MemoryProtocol, planner: ImportPlanner, space: SpaceName, name: str, path: str
    ) -> None:
        self._target, self._planner, self._path = target, planner, path
        self._space, self._name = space, name
        self._new: dict[str, str] = {}
        self.copied: list[str] = []
        """The former dots, in the order of the events."""

    async def copy_from(self, source: Memory) -> None:
        """Publish the events again, and commit the positions of the groups."""
        stream = source.space(self._space).stream(self._name)
        waiting: dict[str, Event] = {}
        page = None
        while page is None or not page.ended:
            page = await stream.read(after=None if page is None else page.cursor)
            for event in page.events:
                # The dot of an event is known only once it is committed.
                if len(waiting) == EVENTS_PER_PART or not waiting.keys().isdisjoint(_named(event)):
                    await self._publish(waiting)
                waiting[event.dot] = event
        await self._publish(waiting)
        copy = self._target.space(self._space).stream(self._name)
        positions = await copy.groups()
        for group, position in (await stream.groups()).items():
            moved = self._position(position).merge(positions.get(group, Context()))
            try:
                await copy.read(after=moved, limit=1)
            except HistoryGap as gap:
                # The cluster has cut events of its own, which this group never had to read.
                moved = Context.of(gap.details["resume"])
            reader = await copy.subscribe(group)
            reader.seek(moved)
            await reader.commit()

    async def _publish(self, events: dict[str, Event]) -> None:
        """Publish the events that no earlier attempt has copied, and empty ``events``."""
        records = [
            event_record(self._space, self._name, self._with_translated_references(e))
            for e in events.values()
        ]
        lines = [
            ImportEvent("record", "", self._path, number, to_json(record))
            for number, record in enumerate(records, len(self.copied) + 1)
        ]
        for planned in (await self._planner.plan(lines)).planned:
            with locating_errors(planned.events[0]):
                done = await self._target.commit(planned.transaction, self._target.options)
            # A repeated transaction has no results.
            for line, dot in zip(planned.events, done.results, strict=False):
                self._new[line.body["dot"]] = _text(dot)
        if not self._new.keys() >= events.keys():
            await self._find_copies(events)
        self.copied += events
        events.clear()

    async def _find_copies(self, events: Iterable[str]) -> None:
        """Map source events to the copies that an earlier run has left in the target.

        Each copy has the dot of its source event in its metadata. Any of ``events`` for which no
        copy is found is mapped to an empty string.
        """
        after = None
        while True:
            page = await self._target.history(
                self._space, StreamType.code, self._name, after=after, limit=1_000
            )
            self._new |= {one.metadata.get(ORIGIN, ""): one.dot for one in page.versions}
            if (after := page.cursor) is None:
                break
        for dot in events:
            # It was erased since, or another machine has copied it.
            self._new.setdefault(dot, "")

    def _with_translated_references(self, event: Event) -> Event:
        """Return an event whose references to answered and undone events point to their copies."""
        headers, undone = event.headers, event.headers.get(UNDONE)
        if type(undone) is str and self._new.get(undone):
            headers = {**headers, UNDONE: self._new[undone]}
        answers = self._new.get(event.answers) or event.answers
        return replace(event, answers=answers, headers=headers)

    def _position(self, former: Context) -> Context:
        """Translate a cursor of the source into one with the same unread events in the copy."""
        vector = VersionVector()
        for dot in self.copied:
            if not former.vector.covers(parse_dot(dot) or 0):
                break
            if (new := parse_dot(self._new[dot])) is not None:
                replica, sequence = unpack_dot(new)
                vector.join({replica: sequence})
        return Context(vector)

    def translate_summary(self, record: Record) -> None:
        """If a record stores a summary of this stream, rewrite its ``covers`` for the target.

        ``covers`` is the position up to which events are summarised. The copies have new dots, so
        the source's position would be meaningless there. The record is changed in place.
        """
        if (tuple(record["space"]), stream_of(record["key"])) == (self._space, self._name):
            stored = record["arguments"][-1]
            stored["covers"] = complete_text(self._position(Context.of(stored["covers"])))


def _named(event: Event) -> list[str]:
    """Return the dots of the events that an event answers and undoes."""
    return [event.answers, str(event.headers.get(UNDONE))]


def _text(dot: Any) -> str:
    return str(unpack_dot(dot)) if type(dot) is int else str(dot)
