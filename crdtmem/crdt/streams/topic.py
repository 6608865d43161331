"""Reads what Kafka's clients have stored in a stream, as far as retention and erasure concern it.

The attribute ``topic`` has the settings of the topic. The attribute ``kafka-gone`` has the last
events of each partition that are gone, so that its start passes only these, and its end never
falls. Any program may set either attribute, so readers here skip what has the wrong shape. No
setting keeps an event that the policy of its space deletes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.codec import pack, thaw
from crdtmem.crdt.entries import FieldSlots, as_siblings
from crdtmem.crdt.streams.event import Event, EventRow, bucket_of, event_of
from crdtmem.crdt.streams.fields import ATTRIBUTE, CUTS, OFFSETS, fields_of
from crdtmem.crdt.streams.publication import KAFKA
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector

STRIPES: Final = 4
"""The partitions of each writer. Events and commits are stored by stripe, so it never changes."""

TOPIC: Final = "topic"
GONE: Final = "kafka-gone"
"""The names of the two attributes."""

GONE_FIELD: Final = ATTRIBUTE + GONE

CLEANUP: Final = "cleanup.policy"
RETENTION_MS: Final = "retention.ms"
RETENTION_BYTES: Final = "retention.bytes"
COMPACTION_LAG_MS: Final = "min.compaction.lag.ms"
MESSAGE_BYTES: Final = "max.message.bytes"

_CHANGED: Final = "$changed"
"""Beside the settings: when each was last set or deleted, so that concurrent changes merge."""

CUT, DELETED, ENDED = "cut", "deleted", "ended"
"""How events of a stripe go: by a cut, by ``DeleteRecords``, or without moving its start."""

COMPACTED: Final = "compacted"
"""Noted for the writers whose events a topic's own setting has compacted."""

HOLDS: Final = "holds"
"""Begins the row of a group's offsets with its native position, and the position for retention."""

type Lasts = dict[tuple[int, int], int]
"""A sequence for each writer and stripe."""

_MOST_SEQUENCE: Final = 1 << 56
_THROUGH: Final = STRIPES
"""In place of a stripe: the row has the sequence up to which the other rows describe the cut."""


def settings_of(fields: FieldSlots) -> dict[str, Any]:
    """Return the settings that clients have given a topic, each as it was changed last."""
    return _merged_settings(fields)[0]


def with_change_times(
    fields: FieldSlots, settings: Mapping[str, Any], now_us: int
) -> dict[str, Any]:
    """Return the attribute that stores new settings, each with the time of its change."""
    former, times = _merged_settings(fields)
    for name in former.keys() | settings.keys():
        if former.get(name) != settings.get(name):
            times[name] = max(now_us, times.get(name, 0) + 1)
    return {**settings, _CHANGED: dict(sorted(times.items()))}


def _merged_settings(fields: FieldSlots) -> tuple[dict[str, Any], dict[str, int]]:
    """Return a topic's settings, and when each was changed; the greatest encoding wins a tie."""
    held = [value for _, value, _ in as_siblings(fields.get(ATTRIBUTE + TOPIC))]
    settings: dict[str, Any] = {}
    times: dict[str, int] = {}
    for value in map(thaw, sorted(held, key=pack) if len(held) > 1 else held):
        own = value if type(value) is dict else {}
        noted = own.pop(_CHANGED, None)
        noted = noted if type(noted) is dict else {}
        for name in {**settings, **own, **noted}:
            at_us = noted.get(name)
            at_us = at_us if type(at_us) is int and 0 < at_us < 1 << 62 else 0
            if at_us >= times.get(name, 0):
                settings.pop(name, None)
                settings |= {name: own[name]} if name in own else {}
                times |= {name: at_us} if at_us else {}
    return settings, times


def limit_of(settings: Mapping[str, Any], name: str) -> int | None:
    """Return a setting that is a number; ``None`` if it is absent, or -1 for no limit."""
    value = settings.get(name)
    return value if type(value) is int and value >= 0 else None


def is_compacted(settings: Mapping[str, Any]) -> bool:
    """Return whether a topic keeps only the latest record of each key."""
    return "compact" in str(settings.get(CLEANUP))


def was_compacted(fields: FieldSlots) -> bool:
    """Return whether events replace each other by ``record_key``; that outlasts the setting."""
    return is_compacted(settings_of(fields)) or Gone(fields).has(COMPACTED)


def deletes(settings: Mapping[str, Any]) -> bool:
    """Return whether the limits of a topic count, which compaction alone sets aside."""
    return "delete" in str(settings.get(CLEANUP, "delete"))


def is_used_by_kafka(fields: FieldSlots, *, has_records: bool) -> bool:
    """Return whether a stream still exists, and a client has created it, committed or produced."""
    marks = ATTRIBUTE + TOPIC, GONE_FIELD
    if any(name in marks or str(name).startswith(ATTRIBUTE + OFFSETS) for name in fields):
        return True
    return has_records and not CUTS.issuperset(fields)


def is_record(event: Event) -> bool:
    """Return whether a Kafka client has produced an event."""
    return bool(_note_of(event))


def _note_of(event: Event) -> Mapping[str, Any]:
    """Return the header that a listener gives an event; ``StoredEvent`` applies the same test."""
    own = event.headers.get(KAFKA)
    if type(own) is dict and type(own.get("bucket")) is type(time_ms := own.get("time_ms")) is int:
        return own if time_ms.bit_length() < 64 else {}
    return {}


def stripe_of(event: Event) -> int:
    """Return the stripe of an event that was read."""
    bucket: int = own["bucket"] if (own := _note_of(event)) else bucket_of(event)
    return bucket % STRIPES


def record_key(row: EventRow) -> tuple[str, bool, int]:
    """Return what the records have in common that replace each other in a compacted topic."""
    event = event_of(row)
    return event.key or event.answers, "hex" in _note_of(event), stripe_of(event)


class Gone:
    """The last events of a stream's stripes that are gone. Concurrent values join by maximum."""

    def __init__(self, fields: FieldSlots) -> None:
        self._held = _joined([rows for _, rows, _ in as_siblings(fields.get(GONE_FIELD))])
        self.has_changed = False

    def has(self, way: str) -> bool:
        """Return whether any event has gone in one way."""
        return any(one == way for one, _, _ in self._held)

    def last(self, way: str, writer: int, stripe: int) -> int:
        """Return the last sequence of a stripe that has gone in one way; 0 if none has."""
        return self._held.get((way, writer, stripe), 0)

    def last_cut(self, writer: int, stripe: int, cut: int) -> int:
        """Return a stripe's last sequence within its writer's ``cut``.

        That is the cut itself if its events were not noted, as under a full quota.
        """
        is_noted = self.last(CUT, writer, _THROUGH) >= cut
        return min(self.last(CUT, writer, stripe), cut) if is_noted else cut

    def note(self, way: str, lasts: Lasts) -> None:
        """Note some events that go."""
        for (writer, stripe), last in lasts.items():
            if last > self.last(way, writer, stripe):
                self._held[way, writer, stripe], self.has_changed = last, True

    def note_cut(self, begin: Mapping[int, int], cut: Mapping[int, int], lasts: Lasts) -> None:
        """Note the ``lasts`` of the events between the stream's ``begin`` and a new ``cut``."""
        for writer, through in cut.items():
            if through > (former := begin.get(writer, 0)):
                before = {(writer, at): self.last_cut(writer, at, former) for at in range(STRIPES)}
                self.note(CUT, {**before, (writer, _THROUGH): through})
        self.note(CUT, lasts)

    def as_step(self) -> tuple[Any, ...]:
        """Return the operation of the stream that stores these notes."""
        return "set", GONE, [(*name, last) for name, last in sorted(self._held.items())]


def _joined(values: Iterable[Any]) -> dict[tuple[str, int, int], int]:
    held: dict[tuple[str, int, int], int] = {}
    for rows in values:
        for row in rows if type(rows) is tuple else ():
            is_sound = type(row) is tuple and [*map(type, row)] == [str, int, int, int]
            if is_sound and 0 < row[3] < _MOST_SEQUENCE:
                held[row[:3]] = max(row[3], held.get(row[:3], 0))
    return held


def joined_notes(values: Iterable[Any], joined: Mapping[int, int]) -> list[tuple[Any, ...]]:
    """Return the value of ``GONE`` with the notes of several, for sequences that are ``joined``.

    Notes are written from several places at once, so each write adds to those that are there.
    """
    return [
        (way, writer, stripe, min(last, joined[writer]))
        for (way, writer, stripe), last in sorted(_joined(values).items())
        if joined.get(writer)
    ]


def notes_of_erased(state: State, rows: Iterable[EventRow]) -> Iterator[tuple[SpaceKey, Gone]]:
    """Yield the notes that keep the ends of partitions, for each topic that loses some events."""
    by_place: dict[SpaceKey, list[tuple[EventRow, Event]]] = {}
    for row in rows:
        by_place.setdefault((row.space, row.stream), []).append((row, event_of(row)))
    for place, erased in by_place.items():
        fields = fields_of(state, place)
        if is_used_by_kafka(fields, has_records=any(is_record(one) for _, one in erased)):
            gone = Gone(fields)
            for row, event in erased:
                gone.note(ENDED, {(row.replica, stripe_of(event)): row.sequence})
            if gone.has_changed:
                yield place, gone


def stored_holds(rows: Any) -> tuple[VersionVector, VersionVector] | None:
    """Return both vectors of the row ``HOLDS`` in a group's offsets, if there is one."""
    for row in rows if type(rows) is tuple else ():
        if type(row) is tuple and [*map(type, row)] == [str, tuple, tuple] and row[0] == HOLDS:
            with suppress(ValueError):  # Another program has set the attribute.
                return VersionVector.from_flat(row[1]), VersionVector.from_flat(row[2])
    return None


def released_by(fields: FieldSlots, group: str, native: VersionVector) -> VersionVector:
    """Return the events that a group does not hold back from retention.

    These are the events of its ``native`` position. A group of Kafka also releases those that are
    older than the group, in the partitions for which it has never committed.
    """
    for _, rows, _ in as_siblings(fields.get(ATTRIBUTE + OFFSETS + group)):
        if (held := stored_holds(rows)) is not None and held[0] == native:
            held[1].join(native)
            return held[1]
    return native
