"""Moves the expiry of entries to a later time without writing them again.

Writing a value again to keep it alive would hide a concurrent write of another value. A
*prolongation* is an entry of its own beside the entries that it prolongs. It supersedes none of
them, its value is nil, and readers do not see it. Its expiry counts for the dots that its metadata
``PROLONGS`` lists, if it is later than theirs. So concurrent prolongations join by maximum, and
writes that supersede the prolonged entries are unaffected. Only an edit that keeps the expiry names
the write that set it, under ``KEPT_FROM``, and so shares a concurrent prolongation of that write.

A key with fields is prolonged as a whole: the prolongation is in the field ``WHOLE_KEY``, and names
no dots but the time since when the key has been prolonged without a gap. It counts for every entry
of the key that expires after that time, so that nothing comes back that has expired.

A write with a lifetime *renews* its key by such a prolongation. In a map or a set, that counts only
for the members that record the same lifetime under ``LIFETIME``, and for those that record none,
whose writers may rely on any later write. These two kinds of members have gone without a gap since
different times, so a ``Span`` names both.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any, Final, NamedTuple

from crdtmem.crdt.codec import INT_ONLY, pack
from crdtmem.crdt.entries import (
    EXPIRY,
    SEQUENCE_BITS,
    SEQUENCE_MASK,
    Entry,
    Metadata,
    Siblings,
    Stamp,
    as_siblings,
    pack_dot,
    unpack_dot,
)

PROLONGS: Final = "$e"
"""The metadata name of the prolonged dots, ``[replica, sequence, …]``, or of a ``Span``:
``[since]`` or ``[since, lifetime, since for recorded lifetimes]``."""

KEPT_FROM: Final = "$k"
"""The metadata name of the dot whose expiry an edit has kept, as ``[replica, sequence]``."""

LIFETIME: Final = "$t"
"""The metadata name of a member's ``ttl_ms``. With 0, no write renews the member."""

MOST_LIFETIMES: Final = 32
"""For so many lifetimes at a time, writes renew the members of one key. Each read pays for them."""

MOST_LONGER_SPANS: Final = 8
"""So many spans of one lifetime stay beside each other, if each ends before the previous one."""

WHOLE_KEY: Final = pack("expiry")
"""The field for the prolongation of a whole key. No member and no element has it: a text is its own
field in a set, and packed within a list in a map."""


class Span(NamedTuple):
    """A prolongation of a whole key: entries that expire after a time last until ``until_us``.

    That time is ``recorded_since_us`` for entries that record a lifetime, and else ``since_us``. Of
    the former, it counts only for those with the lifetime ``ttl_ms``, unless that is 0.
    """

    since_us: int
    until_us: int
    ttl_ms: int
    recorded_since_us: int

    def metadata(self) -> Metadata:
        """Return the metadata of the entry that stores the span."""
        if not self.ttl_ms and self.since_us == self.recorded_since_us:
            return {PROLONGS: (self.since_us,), EXPIRY: self.until_us}
        return {
            PROLONGS: (self.since_us, self.ttl_ms, self.recorded_since_us),
            EXPIRY: self.until_us,
        }


def is_prolongation(entry: Entry) -> bool:
    """Return whether an entry only prolongs other entries."""
    return PROLONGS in entry[2].metadata


def any_prolongs(entries: Iterable[Entry]) -> bool:
    """Return whether any entry prolongs others. Entries written together share their stamp."""
    stamps = {id(stamp): stamp for _, _, stamp in entries}
    return any(PROLONGS in stamp.metadata for stamp in stamps.values())


def prolongation_metadata(until_us: int, dots: Iterable[int]) -> Metadata:
    """Return the metadata of an entry that prolongs these dots."""
    numbers = [part for dot in sorted(dots) for part in (dot >> SEQUENCE_BITS, dot & SEQUENCE_MASK)]
    return {PROLONGS: tuple(numbers), EXPIRY: until_us}


def expiry_dot(entry: Entry) -> int:
    """Return the dot of the write that has set an entry's expiry."""
    numbers = _numbers(entry[2].metadata, KEPT_FROM)
    return pack_dot(*numbers) if len(numbers) == 2 and min(numbers) > 0 else entry[0]


def kept_from(entry: Entry) -> Metadata:
    """Return the metadata by which a new entry shares the prolongations of the one it replaces."""
    return {KEPT_FROM: tuple(unpack_dot(expiry_dot(entry)))}


def lifetime_in(metadata: Metadata) -> int | None:
    """Return the lifetime that some metadata records, ``None`` also for a malformed one."""
    ttl_ms = metadata.get(LIFETIME)
    return ttl_ms if type(ttl_ms) is int and ttl_ms >= 0 else None


def new_spans(spans: Iterable[Span], now_us: int, until_us: int, ttl_ms: int) -> list[Span]:
    """Return the spans that prolong a key's entries of one lifetime, or with 0 all of them.

    Each replaces those of its lifetime that end no later. It begins where the lasting spans for the
    same entries begin, since these are removed when they end. So a span for all also extends those
    for one.

    A longer span does not stand in for a new one: a concurrent delete may remove it, and one from a
    clock that was ahead may not have begun. Below ``MOST_LONGER_SPANS`` that have begun, the new
    span takes the end of the shortest, and so replaces it.
    """
    lasting = [span for span in spans if span.until_us > now_us]
    lifetimes = {span.ttl_ms for span in lasting} - {0}
    is_one_too_many = ttl_ms and ttl_ms not in lifetimes and len(lifetimes) >= MOST_LIFETIMES
    if until_us <= now_us or is_one_too_many:
        return []
    own = [span for span in lasting if span.ttl_ms == ttl_ms and span.since_us <= now_us]
    longer_us = {span.until_us for span in own if span.until_us > until_us}
    if len(longer_us) >= MOST_LONGER_SPANS:
        until_us = min(longer_us)
    since_us = min([now_us, *[span.since_us for span in lasting]])
    shorter = () if ttl_ms else {span.ttl_ms for span in lasting if span.until_us < until_us}

    def span_of(own_ms: int) -> Span:
        begun = [span.recorded_since_us for span in lasting if span.ttl_ms in (0, own_ms)]
        return Span(since_us, until_us, own_ms, min([now_us, *begun]))

    return [span_of(one) for one in sorted({ttl_ms, *shorter})]


def prolonged(entries: tuple[Entry, ...], spans: tuple[Span, ...] = ()) -> tuple[Entry, ...]:
    """Return the entries of one place without prolongations, each with its latest expiry.

    ``spans`` are the prolongations of the whole key.
    """
    if not spans and not any_prolongs(entries):
        return entries
    until = _named_ends(entries)
    held = [entry for entry in entries if not is_prolongation(entry)]
    for entry in held if until else ():
        until[entry[0]] = max(until.get(entry[0], 0), until.get(expiry_dot(entry), 0))
    return tuple([_until(entry, until.get(entry[0], 0), spans) for entry in held])


def _named_ends(entries: tuple[Entry, ...]) -> dict[int, int]:
    """Return the latest end for each dot that the prolongations of one place name."""
    until: dict[int, int] = {}
    for _, _, stamp in entries:
        numbers = _numbers(stamp.metadata)
        if stamp.expires_at_us is not None and len(numbers) % 2 == 0:
            for dot in map(pack_dot, numbers[::2], numbers[1::2], strict=False):
                until[dot] = max(stamp.expires_at_us, until.get(dot, 0))
    return until


def own_ends(entries: tuple[Entry, ...]) -> dict[int, int]:
    """Return the ends of a place's expiring entries by dot, without what ``KEPT_FROM`` shares.

    Whoever removes a prolongation that an entry only shares need not have seen that entry.
    """
    until = _named_ends(entries)
    return {
        dot: max(stamp.expires_at_us, until.get(dot, 0))
        for dot, _, stamp in entries
        if stamp.expires_at_us is not None
    }


def resting_on(
    prolongation: Entry, beside: tuple[Entry, ...], entries: tuple[Entry, ...]
) -> list[Entry]:
    """Return those entries of one place that would end sooner without a prolongation.

    ``beside`` is the place of the prolongation: the same one, or the field ``WHOLE_KEY``.
    """
    held = [entry for entry in entries if not is_prolongation(entry)]
    if all(stamp.expires_at_us is None for _, _, stamp in held):
        return []

    def ends_us(among: Iterable[Entry]) -> list[int | None]:
        given = tuple(filter(is_prolongation, among))
        moved = prolonged((*held, *given), spans_of_key({WHOLE_KEY: Siblings(given)}))
        return [stamp.expires_at_us for _, _, stamp in moved]

    others = [entry for entry in beside if entry[0] != prolongation[0]]
    both = zip(held, ends_us(beside), ends_us(others), strict=True)
    return [entry for entry, with_us, without_us in both if with_us != without_us]


def _numbers(metadata: Metadata, name: str = PROLONGS) -> tuple[int, ...]:
    """Return the numbers under a name in some metadata, none if they are malformed."""
    numbers = metadata.get(name)
    return numbers if type(numbers) is tuple and INT_ONLY.issuperset(map(type, numbers)) else ()


def _until(entry: Entry, until_us: int, spans: tuple[Span, ...]) -> Entry:
    """Return an entry with its expiry moved to ``until_us``, and on by the spans of its key."""
    dot, value, stamp = entry
    if stamp.expires_at_us is None:
        return entry
    ends_us = _end_us(max(stamp.expires_at_us, until_us), stamp.metadata, spans)
    if ends_us == stamp.expires_at_us:
        return entry
    return dot, value, ending_at(stamp, ends_us)


def _end_us(ends_us: int, metadata: Metadata, spans: tuple[Span, ...]) -> int:
    """Return the time to which sorted spans move the end of an entry with some metadata."""
    own_ms = lifetime_in(metadata) if spans else None
    if own_ms is None:
        own = [span[:2] for span in spans]
    else:
        own = [(since, until) for _, until, ttl, since in spans if ttl == own_ms or not ttl]
        own.sort()
    for since_us, later_us in own:
        if since_us < ends_us:
            ends_us = max(ends_us, later_us)
    return ends_us


def ending_at(stamp: Stamp, ends_us: int) -> Stamp:
    """Return a stamp with another expiry."""
    replica, order, physical_us, author, region, trust, _, metadata = stamp.identity()
    return Stamp(replica, order, physical_us, author, region, trust, ends_us, metadata)


def spans_of_key(place: Any) -> tuple[Span, ...]:
    """Return the prolongations of a key with fields, in order; none for any other place."""
    if type(place) is not dict or WHOLE_KEY not in place:
        return ()
    spans = [span_in(stamp) for _, _, stamp in as_siblings(place[WHOLE_KEY])]
    return tuple(sorted(filter(None, spans)))


def span_in(stamp: Stamp) -> Span | None:
    """Return the span that an entry stores, if any."""
    return _span_of(_numbers(stamp.metadata), stamp.expires_at_us)


def _span_of(numbers: tuple[int, ...], until_us: int | None) -> Span | None:
    if not until_us or len(numbers) not in (1, 3):
        return None
    return Span(numbers[0], until_us, numbers[1] if len(numbers) > 1 else 0, numbers[-1])


class PastProlongations:
    """The prolongations in the history of one key, for those who write its entries again.

    Add them all first. Then go through the key's deltas in order, with ``end_us`` for each entry
    and ``note_removal`` for each removal.
    """

    def __init__(self) -> None:
        self._until: dict[int, int] = {}
        # By all that is not its end: the longest span, and its dot.
        self._spans: dict[Span, tuple[Span, int]] = {}

    def add(self, dot: int, metadata: Metadata, until_us: int) -> None:
        """Add the entry of a prolongation."""
        numbers = _numbers(metadata)
        if span := _span_of(numbers, until_us):
            name = span._replace(until_us=0)
            self._spans[name] = max(self._spans.get(name, (span, dot)), (span, dot))
        elif len(numbers) % 2 == 0:
            for named in map(pack_dot, numbers[::2], numbers[1::2], strict=False):
                self._until[named] = max(until_us, self._until.get(named, 0))

    def note_removal(self, dots: Collection[int]) -> None:
        """Forget the spans among some dots, since they do not count for later entries."""
        for name in [name for name, (_, dot) in self._spans.items() if dot in dots]:
            del self._spans[name]

    def end_us(self, dot: int, metadata: Metadata, expires_at_us: int) -> int:
        """Return the latest expiry of an entry, had nothing superseded it."""
        kept = _numbers(metadata, KEPT_FROM)
        dots = (dot, pack_dot(*kept)) if len(kept) == 2 else (dot,)
        ends_us = max(expires_at_us, *[self._until.get(one, 0) for one in dots])
        return _end_us(ends_us, metadata, tuple(sorted([one for one, _ in self._spans.values()])))
