"""Events of streams: what a reader gets, and the row in which a store keeps each.

A row repeats all that a reader needs, so that reading a stream needs neither the log nor the state.
Rows travel to a reader as they are stored, and an event is decoded when it is first looked at.

Each event belongs to one of ``BUCKETS`` *buckets*, by which consumers share a stream. The bucket
follows from the row alone, so it is the same in every region. It must never change, because groups
store their positions by bucket.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import lru_cache
from gc import get_referents
from itertools import count, repeat
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from crdtmem.crdt.batch import Batch, SpaceName
from crdtmem.crdt.codec import pack, unpack, unpack_thawed
from crdtmem.crdt.entries import OPERATION_ID, SEQUENCE_MASK, SUBJECTS, pack_dot, written_us
from crdtmem.crdt.streams.fields import EVENT, STREAM
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import InvalidValue, MalformedFrame

BUCKETS: Final = 32
"""The number of buckets of every stream, and so the most consumers that can share one."""

ORIGINALS: Final = "originals"
"""The order in which views read: that of arrival, with each event as its first copy in canonical
order. A later copy is returned as long as the node lacks the first, which then arrives late."""

WITH_SUBJECTS: Final = b"\x97"
"""The first byte of the data of an event with subjects: MessagePack's array of seven elements."""

UNDO: Final = "undo"
"""The kind of the event that an undo publishes to take an earlier event back."""

UNDONE: Final = "undoes"
"""The header that names the event which an event takes back."""

PART_OF: Final = "part_of"
"""The header of an event into which a fork copied the first part of another: that event's dot."""

REJECTED_KIND: Final = "rejected"
"""The kind of the copy of an event that a group has rejected; its header ``dot`` names that."""

_AUTHOR: Final = 3
"""The position of the author in the data of an event."""

_DEFAULTS: Final[tuple[Any, ...]] = (None, "", "", None, "")
_MISSING_PARTS: Final = [list(_DEFAULTS[given:]) for given in range(len(_DEFAULTS) + 1)]

type PackedEvent = tuple[int, int, bytes]
"""An event on the wire and in the archive: its replica, its sequence and its data."""


@dataclass(slots=True, unsafe_hash=True)
class EventRow:
    """An event as stores and peers keep it; ``data`` is packed.

    When events are cut, the last row of each replica stays with empty ``data``, so that a reader
    whose cursor is before it learns that it has missed events. ``answers``, ``key`` and
    ``operation``, the operation id, repeat parts of ``data``, so that a store can index them.
    ``variant`` tells the store which of several transactions with that id has published the event.
    """

    space: SpaceName
    stream: str
    replica: int
    sequence: int
    data: bytes
    answers: str = ""
    key: str = ""
    operation: bytes | None = None
    variant: int = 0


@dataclass(slots=True, unsafe_hash=True)
class EventGap:
    """The events that a stream lacks here: those beyond ``after`` and within ``through``.

    A snapshot leaves such a gap, since it holds only the latest events. ``position`` is the id of
    the gap in the store.
    """

    position: int
    space: SpaceName
    stream: str
    after: VersionVector
    through: VersionVector


@dataclass(slots=True, unsafe_hash=True)
class EventPage:
    """A page of event rows from a store, and the cursor at which the next page starts.

    ``ended`` is true if no further event is stored here. ``stuck`` is true if the page stops at an
    ``EventGap`` that no peer has filled yet.
    """

    rows: list[EventRow]
    cursor: VersionVector
    ended: bool
    stuck: bool
    erased: Mapping[tuple[int, int], int] | None = None
    """The last sequence, by writer and stripe, of the passed rows that are erased but stored."""

    def first(self, count: int) -> EventPage:
        """Return the page with at most ``count`` rows; its cursor covers none of the others."""
        if count >= len(self.rows):
            return self
        cursor = self.cursor | {row.replica: row.sequence - 1 for row in self.rows[count:][::-1]}
        held = VersionVector({replica: last for replica, last in cursor.items() if last})
        return EventPage(self.rows[:count], held, ended=False, stuck=False)


class _DecodedOnUse:
    """The base of ``Event``: fills the fields from the packed event when one is first read."""

    __slots__ = ("_packed",)
    _packed: PackedEvent

    def __getstate__(self) -> Any:
        """Return the fields alone: the packed form may hold a value that the program has masked."""
        state: Any = super().__getstate__()
        state[1].pop("_packed", None)
        return state

    if not TYPE_CHECKING:  # The type checker would accept every attribute.

        def __getattr__(self, name: str) -> Any:
            if name not in _FIELDS:
                raise AttributeError(f"an event has no attribute {name!r}", name=name, obj=self)
            # Unless the program has assigned a field, the referents are class and packed form.
            if len(get_referents(self)) > 2:
                _decode_unassigned(self)
            else:
                _decode(self)
            return getattr(self, name)


@dataclass(slots=True, unsafe_hash=True)
class Event(_DecodedOnUse):
    """An event of a stream.

    ``kind`` and ``key`` are texts of the publisher, empty if it gave none, and ``headers`` a dict.
    ``answers`` is the dot of the event that this one answers. ``at_us`` is the publisher's time in
    microseconds, ``order`` its place in the canonical order, which extends causality. ``about`` has
    the persons whose data the event is.
    """

    value: Any
    kind: str
    key: str
    headers: dict[str, Any]
    answers: str
    dot: str
    author: str
    region: str
    at_us: int
    order: int
    about: tuple[str, ...] = ()

    def as_value(self) -> dict[str, Any]:
        """Return the event as a plain dict, with its time as text."""
        named = {one.name: getattr(self, one.name) for one in fields(self)}
        return {**named, "about": list(self.about), "time": as_text(self.at_us)}


_FIELDS: Final = frozenset([one.name for one in fields(Event)])


@dataclass(slots=True)
class EventsRead:
    """A page of events, and the cursor at which the next page starts.

    ``ended`` is true if this node has no further event now. ``lacking`` is true if the node is
    still fetching the next events from its peers; later events are delivered only after those.
    """

    events: list[Event]
    cursor: Context
    ended: bool
    lacking: bool

    def as_value(self) -> dict[str, Any]:
        """Return the page as a plain dict."""
        return {
            "events": [event.as_value() for event in self.events],
            "cursor": str(self.cursor),
            "ended": self.ended,
            "lacking": self.lacking,
        }


class LazyEventsRead(EventsRead):
    """An ``EventsRead`` that makes its events only when ``events`` is first accessed.

    A node sends ``packed`` to a client instead. ``moved`` covers the same events as the page's
    cursor, and has a shorter text.
    """

    __slots__ = ("erased", "packed")
    packed: list[PackedEvent]
    erased: Mapping[tuple[int, int], int] | None

    @classmethod
    def of(cls, page: EventPage, moved: VersionVector | None = None) -> LazyEventsRead:
        """Return the read of a page. ``dataclasses.replace`` needs the inherited constructor."""
        read = cls.__new__(cls)
        read.packed = [(row.replica, row.sequence, row.data) for row in page.rows]
        read.cursor = Context(moved or page.cursor)
        read.ended, read.lacking, read.erased = page.ended, page.stuck, page.erased
        return read

    def __getattr__(self, name: str) -> Any:
        if name != "events":
            raise AttributeError(name)
        self.events = events_of(self.packed)
        return self.events


def event_rows(batches: Iterable[Batch]) -> Iterator[EventRow]:
    """Yield the rows of all events in some batches, in the order of publication."""
    for batch in batches:
        for segment in batch.segments:
            if segment.datatype != STREAM or segment.values is None:
                continue
            stamp = segment.stamp
            at_us = written_us(stamp.metadata, stamp.physical_us)
            shared = stamp.order, at_us, stamp.region, stamp.author
            identity, subjects = stamp.metadata.get(OPERATION_ID), stamp.metadata.get(SUBJECTS)
            named = () if subjects is None else (subjects,)
            space, replica, keys = segment.space, stamp.replica, segment.keys
            # The columns themselves: ``deltas`` would take as long as all the rest.
            streams = repeat(keys) if type(keys) is str else keys
            sequences = count(segment.first & SEQUENCE_MASK)
            columns = sequences, streams, segment.fields or (), segment.values
            for sequence, stream, field, value in zip(*columns, strict=False):
                if field == EVENT:
                    data = pack((*shared, identity, value, *named))
                    _, _, key, _, answers = value + _DEFAULTS[len(value) :]
                    key = key or answers
                    yield EventRow(space, stream, replica, sequence, data, answers, key, identity)


def with_variants(
    rows: Sequence[EventRow], variants: Iterable[tuple[range, int]]
) -> Sequence[EventRow]:
    """Return rows with the variants that ``KnownOperations.variants`` has for their dots."""
    for dots, variant in variants:
        rows = [
            replace(row, variant=variant) if pack_dot(row.replica, row.sequence) in dots else row
            for row in rows
        ]
    return rows


def received_row(gap: EventGap, replica: int, sequence: int, data: bytes) -> EventRow:
    """Return the row of an event that a peer sent; raises ``MalformedFrame``."""
    row = EventRow(gap.space, gap.stream, replica, sequence, data)
    if not data:
        return row
    return replace(
        row, answers=event_of(row).answers, key=key_of(data), operation=operation_of(data)
    )


def with_author(row: EventRow, author: str) -> EventRow:
    """Return an event under another author."""
    parts = unpack(row.data)
    return replace(row, data=pack((*parts[:_AUTHOR], author, *parts[_AUTHOR + 1 :])))


def author_of(row: EventRow) -> str:
    """Return the author of an event."""
    author: str = unpack(row.data)[_AUTHOR]
    return author


def operation_of(data: bytes) -> bytes | None:
    """Return the id of the operation that published an event, if it had one.

    Damaged data has none either: reading the event reports the damage.
    """
    try:
        operation = unpack(data)[4]
    except MalformedFrame, TypeError, LookupError:
        return None
    return operation if type(operation) is bytes else None


def time_of(data: bytes) -> int:
    """Return the publisher's time of an event, in microseconds."""
    at_us: int = unpack(data)[1]
    return at_us


def content_of(data: bytes) -> bytes:
    """Return the parts of an event that its copies share: operation id, content and subjects."""
    return pack(unpack(data)[4:])


def shares_operations(events: Iterable[Event]) -> bool:
    """Return whether events that were read have the same operation id and different replicas."""
    packed = filter(None, [getattr(event, "_packed", None) for event in events])
    writers = {(operation, one[0]) for one in packed if (operation := operation_of(one[2]))}
    return len(dict(writers)) < len(writers)


def answered_by(data: bytes) -> str:
    """Return the dot of the event that an event answers; empty if there is none."""
    # Without subjects the data ends with this dot, so most events need no unpacking.
    if data[:1] != WITH_SUBJECTS and b":" not in data[-21:]:
        return ""
    return "".join(unpack(data)[5][4:])


def answering(parts: Sequence[Any], dot: str) -> tuple[Any, ...]:
    """Return the parts of an answer with another dot, also in the header of an event it undoes."""
    value, kind, key, headers, former = parts
    if headers and headers.get(UNDONE) == former:
        headers = {**headers, UNDONE: dot}
    return value, kind, key, headers, dot


def with_answered(row: EventRow, dot: str) -> EventRow:
    """Return an answer that names another dot."""
    whole = unpack(row.data)
    return replace(row, data=pack((*whole[:5], answering(whole[5], dot), *whole[6:])))


def key_of(data: bytes) -> str:
    """Return the key by which an event is found: its own, or else the event that it answers."""
    parts: tuple[str, ...] = unpack(data)[5]
    return "".join(parts[2:3]) or "".join(parts[4:])


def order_of(data: bytes) -> int:
    """Return the hybrid clock's order of an encoded event, which is the first item of ``data``."""
    # The order is mostly a 64-bit number; reading only that takes a tenth of the time of unpacking.
    return int.from_bytes(data[2:10]) if data[1] == 0xCF else unpack(data)[0]


def event_of(row: EventRow) -> Event:
    """Return the event in a row; raises ``MalformedFrame``."""
    return decode_event(row.replica, row.sequence, row.data)


def decode_event(replica: int, sequence: int, data: bytes) -> Event:
    """Return an event from its data; raises ``MalformedFrame``."""
    (event,) = events_of([(replica, sequence, data)])
    _decode(event)
    return event


def events_of(packed: Iterable[PackedEvent]) -> list[Event]:
    """Return events that are decoded on first use, which may raise ``MalformedFrame``."""
    events, new = [], object.__new__
    for one in packed:
        event: Any = new(Event)
        event._packed = one
        events.append(event)
    return events


def _decode_unassigned(event: Event) -> None:
    """Decode the fields of an event that its program has not assigned."""
    stored = decode_event(*event._packed)
    for name in sorted(_FIELDS):
        try:
            object.__getattribute__(event, name)
        except AttributeError:
            setattr(event, name, getattr(stored, name))


def _decode(event: Any) -> None:
    """Set the fields of an event from its packed form; raises ``MalformedFrame``."""
    replica, sequence, data = event._packed
    try:
        order, at_us, region, author, _, parts, *subjects = unpack_thawed(data)
        value, kind, key, headers, answers = parts + _MISSING_PARTS[len(parts)]
        about = tuple(*subjects)
    except (TypeError, ValueError, IndexError) as error:
        raise MalformedFrame(f"an event with the wrong shape: {error}") from error
    texts = type(region) is type(author) is type(kind) is type(key) is type(answers) is str
    named = {} if headers is None else headers
    if not texts or type(named) is not dict or not type(order) is type(at_us) is int:
        raise MalformedFrame("an event with parts of wrong types")
    event.value, event.kind, event.key = value, kind, key
    event.headers, event.answers, event.about = named, answers, about
    event.author, event.region = author, region
    event.at_us, event.order = at_us, order
    event.dot = f"{_replica_text(replica)}:{sequence}"


@lru_cache(256)
def _replica_text(replica: int) -> str:
    return f"{replica:016x}"


def bucket_of(event: Event) -> int:
    """Return the bucket of an event that was read: see ``bucket_of_row``.

    An event that a program has built or copied has no operation id, so its key or dot decides.
    """
    packed = getattr(event, "_packed", None)
    return bucket_of_key(event.key or event.dot) if packed is None else bucket_of_row(*packed)


def bucket_of_key(key: str) -> int:
    """Return the bucket of all events with a key."""
    return crc32(key.encode()) % BUCKETS


def bucket_of_row(replica: int, sequence: int, data: bytes) -> int:
    """Return the bucket of a stored event: that of its key, or else one that spreads events evenly.

    Without a key, the operation id and the value decide, so that the copies which a retry leaves in
    two regions reach the same consumer. Without an operation id there are no copies, and the dot
    decides.
    """
    operation, parts = unpack(data)[4:6]
    if len(parts) > 2 and parts[2]:
        return bucket_of_key(parts[2])
    if type(operation) is not bytes:
        return bucket_of_key(f"{replica:016x}:{sequence}")
    return crc32(pack(parts[0]), crc32(operation)) % BUCKETS


def checked_buckets(buckets: Collection[int], last: int | None) -> frozenset[int]:
    """Return the buckets that a read selects; raises ``InvalidValue``."""
    if last is not None:
        raise InvalidValue("the last events cannot be read by bucket", hint="leave out `last`")
    is_listed = isinstance(buckets, Collection) and len(buckets) > 0
    if not is_listed or not all(type(one) is int and 0 <= one < BUCKETS for one in buckets):
        hint = f"pass at least one number from 0 to {BUCKETS - 1}"
        raise InvalidValue(f"expected bucket numbers, got {buckets!r:.60}", hint=hint)
    return frozenset(buckets)


def subjects_of_event(data: bytes) -> tuple[str, ...]:
    """Return the persons whose data an event is."""
    named: tuple[str, ...] = unpack(data)[6] if data[:1] == WITH_SUBJECTS else ()
    return named
