"""Describes what a transaction of this replica counted and appended, and how that is taken back.

A compensation counts back what the copy counted, except what a reset has removed since, and removes
what it appended. Rights that were transferred twice are not created or lost. ``deduplication``
decides which copies are compensated for.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import starmap
from typing import Any, Final, NamedTuple

from cachetools import FIFOCache

from crdtmem.crdt.batch import Batch, Segment, superseded_dots
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.bounded import BoundedCounterType
from crdtmem.crdt.datatypes.counter import CounterType, GrowOnlyCounter
from crdtmem.crdt.datatypes.log import LogType
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.running_totals import Amounts, RunningField, RunningTotals
from crdtmem.crdt.entries import (
    AUTHOR,
    SEQUENCE_BITS,
    SEQUENCE_MASK,
    TRUST,
    UNDOES,
    Field,
    Metadata,
    as_siblings,
    pack_dot,
    unpack_dot,
)
from crdtmem.crdt.field_order import are_lone
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.membership.reconstruct_operations import (
    PastDelta,
    columns,
    held_at,
    joined_baselines,
    moved,
    place_of,
)
from crdtmem.replica.count_records import CountRecord
from crdtmem.replica.place_operations import Place, counts, operation_at, retraction
from crdtmem.replica.transaction import Operation

Recounts = FIFOCache[int, tuple[int, Amounts]]
"""By the birth of a field that a compensation has replaced: that of the new one, and its base."""

LastTotals = dict[Place, tuple[int, Amounts]]
"""The birth and the amounts of the last total that a transaction wrote to each counter."""


class _Step(NamedTuple):
    """One change of a running total, in the field that began with the dot ``birth``."""

    birth: int
    before: Amounts
    after: Amounts


@dataclass(slots=True)
class OwnCopy:
    """One transaction of this replica: what it counted and what it appended."""

    rank: tuple[int, int]
    """Its order and its first dot; of several copies the one with the lowest rank stays."""
    author: str
    trust: int
    undoes: Any
    counted: dict[Place, list[_Step]] = field(default_factory=dict)
    appended: dict[Place, list[int]] = field(default_factory=dict)
    other: LastTotals = field(default_factory=dict)
    """The totals of the other copy, once the two have met."""
    awaited: VersionVector | None = None
    """What has to be stable before a reset is taken to have missed the other copy."""

    @property
    def is_empty(self) -> bool:
        """Whether nothing could be taken back."""
        return not (self.counted or self.appended)

    def within(self, places: Container[Place]) -> OwnCopy:
        """Return the part of the copy that lies in some places."""
        part = OwnCopy(self.rank, self.author, self.trust, self.undoes)
        part.counted = {place: one for place, one in self.counted.items() if place in places}
        part.appended = {place: one for place, one in self.appended.items() if place in places}
        part.other = {place: one for place, one in self.other.items() if place in places}
        return part

    def encoded(self) -> bytes:
        """Return the copy as a checkpoint holds it: its own dots without the replica."""
        counted = [
            (*place, [(birth & SEQUENCE_MASK, before, after) for birth, before, after in steps])
            for place, steps in self.counted.items()
        ]
        appended = [
            (*place, [dot & SEQUENCE_MASK for dot in dots]) for place, dots in self.appended.items()
        ]
        other = [(*place, (*unpack_dot(one[0]), one[1])) for place, one in self.other.items()]
        head = self.rank[0], self.rank[1] & SEQUENCE_MASK, self.author, self.trust, self.undoes
        return pack((*head, counted, appended, other))

    @staticmethod
    def first_in(own: int, data: bytes) -> int:
        """Return the first dot of an encoded copy."""
        return pack_dot(own, unpack(data)[1])

    @classmethod
    def decode(cls, own: int, data: bytes) -> OwnCopy:
        """Return the copy that a replica has ``encoded``."""
        order, first, author, trust, undoes, counted, appended, other = unpack(data)
        copy = cls((order, pack_dot(own, first)), author, trust, undoes)
        for *place, steps in counted:
            copy.counted[Place(*place)] = [_Step(pack_dot(own, at), *rest) for at, *rest in steps]
        for *place, sequences in appended:
            copy.appended[Place(*place)] = [pack_dot(own, one) for one in sequences]
        for *place, (replica, sequence, amounts) in other:
            copy.other[Place(*place)] = pack_dot(replica, sequence), amounts
        return copy


def grow_only_places(copy: OwnCopy) -> set[Place]:
    """Return the grow-only counters of a copy."""
    return {place for place in copy.counted if place.datatype == GrowOnlyCounter.code}


def _placed(segment: Segment) -> Iterator[tuple[Place, int, Any]]:
    """Yield the place, dot and value of each entry that a segment writes."""
    for delta in starmap(partial(PastDelta, segment), segment.deltas()) if segment.values else ():
        yield place_of(delta)[0], delta.dot, delta.value


def note_recounts(recounts: Recounts, segments: list[Segment], state: State) -> None:
    """Record the fields of grow-only counters that a compensation replaces, before it is joined."""
    replaced: dict[Place, int] = {}
    for segment in segments:
        for place, dot, value in _placed(segment):
            if place.datatype != GrowOnlyCounter.code:
                continue
            if len(value) > GrowOnlyCounter.width + 1:
                replaced[place] = pack_dot(*value[:2])
            elif place in replaced:
                former = _TOTALS[place.datatype].fields(held_at(place, state)).get(replaced[place])
                recounts[replaced[place]] = dot - value[0], _base_of(former, GrowOnlyCounter.width)


def _base_of(running: RunningField | None, width: int) -> Amounts:
    """Return the amounts up to which resets have covered a field."""
    return joined_baselines((entry[1][2:] for entry in running.baselines) if running else (), width)


class EarlierTotals:
    """Looks up earlier totals: in the batches that are being recorded, else in the state."""

    def __init__(self, own: int, batches: Iterable[Batch], state: State) -> None:
        self._own = own
        self._batches = batches
        self._state = state
        self._fresh: dict[int, Any] | None = None

    def value(self, segment: Segment, key: str, name: Field | None, dot: int) -> Any:
        """Return the value that ``dot`` wrote to a place, ``None`` if it is no longer held."""
        if self._fresh is None:
            self._fresh = dict(self._own_values())
        if dot in self._fresh:
            return self._fresh[dot]
        table = self._state.find(segment.space, segment.datatype)
        for entry in as_siblings(None if table is None else table.slot(key, name)):
            if entry[0] == dot:
                return entry[1]
        return None

    def _own_values(self) -> Iterator[tuple[int, Any]]:
        for batch in self._batches:
            if batch.header.replica == self._own:
                for segment in batch.segments:
                    if segment.values is not None and segment.datatype in _COUNTING:
                        yield from zip(
                            range(segment.first, segment.first + segment.count),
                            segment.values,
                            strict=True,
                        )


_TOTALS: Final = {
    code: kind for code, kind in DATATYPES_BY_CODE.items() if isinstance(kind, RunningTotals)
}
_COUNTING: Final = frozenset(
    {GrowOnlyCounter.code, CounterType.code, BoundedCounterType.code, MapType.code}
)
COMPENSATED: Final = _COUNTING | {LogType.code}


def copy_of(
    rank: tuple[int, int], metadata: Metadata, segments: list[Segment], earlier: EarlierTotals
) -> OwnCopy:
    """Return what a transaction of this replica counted and appended."""
    copy = OwnCopy(rank, metadata.get(AUTHOR, ""), metadata.get(TRUST, 0), metadata.get(UNDOES))
    for segment in segments:
        if segment.values is None or segment.datatype not in COMPENSATED:
            continue
        in_map = segment.datatype == MapType.code
        if in_map and segment.fields is not None and are_lone(segment.fields):
            # Plain values: nothing was counted or appended.
            continue
        if segment.datatype == LogType.code and type(segment.keys) is str:
            place = Place(segment.space, segment.keys, None, LogType.code)
            dots = range(segment.first, segment.first + segment.count)
            copy.appended.setdefault(place, []).extend(dots)
            continue
        if segment.datatype in _TOTALS and segment.fields is None:
            if _count_in_bulk(copy, segment, earlier):
                continue
        for dot, key, name, value, superseded in segment.deltas():
            if in_map:
                place, _ = place_of(PastDelta(segment, dot, key, name, value, superseded))
            else:
                place = Place(segment.space, key, None, segment.datatype)
            if place.datatype == LogType.code:
                copy.appended.setdefault(place, []).append(dot)
                continue
            kind = _TOTALS.get(place.datatype)
            if kind is not None and kind.is_total(value):
                before = earlier.value(segment, key, name, max(superseded, default=0))
                if value[0] == 0 or before is not None:
                    start = (0,) * kind.width if value[0] == 0 else columns(before, kind.width)
                    step = _Step(dot - value[0], start, columns(value, kind.width))
                    copy.counted.setdefault(place, []).append(step)
    return copy


def written_by(segments: list[Segment]) -> tuple[LastTotals, set[Place]]:
    """Return the last totals of a transaction, and all places that it counted or appended to."""
    totals: LastTotals = {}
    logs: set[Place] = set()
    for segment in segments:
        if segment.datatype in COMPENSATED:
            for place, dot, value in _placed(segment):
                kind = _TOTALS.get(place.datatype)
                if kind is not None and kind.is_total(value):
                    totals[place] = dot - value[0], columns(value, kind.width)
                elif place.datatype == LogType.code:
                    logs.add(place)
    return totals, logs.union(totals)


def totals_by_birth(segments: list[Segment]) -> dict[int, Amounts] | None:
    """Return the last totals of a transaction; ``None`` if it has neither counted nor appended."""
    totals: dict[int, Amounts] = {}
    has_appended = False
    for segment in segments:
        if segment.values is None or segment.datatype not in COMPENSATED:
            continue
        if segment.datatype == LogType.code:
            has_appended = True
        elif (kind := _TOTALS.get(segment.datatype)) is not None:
            for dot, value in enumerate(segment.values, segment.first):
                if kind.is_total(value):
                    totals[dot - value[0]] = columns(value, kind.width)
        elif segment.fields is None or not are_lone(segment.fields):
            of_members, places = written_by([segment])
            totals.update(of_members.values())
            has_appended |= len(places) > len(of_members)
    return totals if totals or has_appended else None


def shown_in(state: State, own: OwnCopy, other: CountRecord) -> tuple[LastTotals, set[Place]]:
    """Return ``written_by`` of a recorded copy in the places of an own one, as a state shows it."""
    totals: LastTotals = {}
    for place in own.counted:
        births = _TOTALS[place.datatype].fields(held_at(place, state)).keys() & other.totals.keys()
        if births:
            totals[place] = max(births), other.totals[max(births)]
    dots = range(other.known.first, other.known.first + other.known.deltas)
    logs = {place for place in own.appended if any(held_at(place, state, dot) for dot in dots)}
    return totals, logs.union(totals)


def is_other_last_in(copy: OwnCopy, state: State) -> bool:
    """Return whether a state shows that the other copy's writer has not counted there since."""
    for place, (birth, amounts) in copy.other.items():
        kind = _TOTALS[place.datatype]
        shown = [
            (its_birth, [columns(one[1], kind.width) for one in running.totals], running.baselines)
            for its_birth, running in kind.fields(held_at(place, state)).items()
            if its_birth >= birth and its_birth >> SEQUENCE_BITS == birth >> SEQUENCE_BITS
        ]
        if len(shown) != 1 or shown[0][:2] != (birth, [amounts]) or shown[0][2]:
            return False
    return bool(copy.other)


def deleted_totals(segment: Segment) -> Iterator[tuple[int, Place, int, int]]:
    """Yield dot, place, birth and amount of each field of a grow-only counter that is deleted."""
    if segment.datatype in (GrowOnlyCounter.code, MapType.code):
        for place, dot, value in _placed(segment):
            if place.datatype == GrowOnlyCounter.code and len(value) > GrowOnlyCounter.width + 1:
                yield dot, place, pack_dot(*value[:2]), value[2]


def held_part(copy: OwnCopy, state: State) -> OwnCopy:
    """Return the part of a copy whose counters and appended entries a state still holds."""
    held = {place for place in copy.counted if held_at(place, state)}
    for place, dots in copy.appended.items():
        if any(held_at(place, state, dot) for dot in dots):
            held.add(place)
    return copy.within(held)


def half_reset_in(copy: OwnCopy, state: State) -> set[Place]:
    """Return the counters in which a reset has covered this copy, but not the one that stays."""
    found: set[Place] = set()
    for place in copy.other.keys() & copy.counted.keys():
        if place.datatype != CounterType.code:
            continue
        fields = _TOTALS[place.datatype].fields(held_at(place, state))
        own = copy.counted[place][-1]
        if _counts(*copy.other[place], fields) and not _counts(own.birth, own.after, fields):
            found.add(place)
    return found


def _counts(birth: int, total: Amounts, fields: Mapping[int, RunningField]) -> bool:
    """Return whether a field of a counter holds a total that no reset has covered."""
    running = fields.get(birth)
    if running is None or not running.totals:
        return False
    base = _base_of(running, CounterType.width)
    return any(amount > floor for amount, floor in zip(total, base, strict=True))


def _count_in_bulk(copy: OwnCopy, segment: Segment, earlier: EarlierTotals) -> bool:
    """Add a step per total: from before its first count in the segment to after its last.

    Totals only grow, so this equals the steps of all counts. Returns ``False``, having added
    nothing, if the segment has other values than totals.
    """
    kind, values = _TOTALS[segment.datatype], segment.values
    assert values is not None
    if max(map(len, values)) > kind.width + 1:
        return False
    births = [dot - value[0] for dot, value in enumerate(values, segment.first)]
    totals = list(zip(segment.key_column, births, strict=False))
    last = {total: index for index, total in enumerate(totals)}
    first = {totals[index]: index for index in range(len(totals) - 1, -1, -1)}
    for (key, birth), end in last.items():
        index = first[key, birth]
        before = (0,) if values[index][0] == 0 else None
        if before is None:
            dot = segment.first + index
            item = 0 if segment.superseded is None else segment.superseded[index]
            before = earlier.value(segment, key, None, max(superseded_dots(item, dot), default=0))
        if before is None:
            # What the first count added is unknown, and is not taken back.
            before = values[index]
        start, after = columns(before, kind.width), columns(values[end], kind.width)
        if start != after:
            place = Place(segment.space, key, None, segment.datatype)
            copy.counted.setdefault(place, []).append(_Step(birth, start, after))
    return True


def compensations(
    copy: OwnCopy, state: State, half_reset: set[Place], recounts: Recounts
) -> Iterator[Operation]:
    """Yield the operations that compensate for one transaction."""
    for place, steps in copy.counted.items():
        kind = _TOTALS[place.datatype]
        fields = kind.fields(held_at(place, state))
        totals = [0] * kind.width
        latest: RunningField | None = None
        for step in steps:
            running = fields.get(step.birth)
            if place in half_reset:
                base = (0,) * kind.width
            elif (recount := recounts.get(step.birth)) is not None:
                birth, base = recount
                while (recount := recounts.get(birth)) is not None and not any(recount[1]):
                    birth = recount[0]
                # The first total of the present field holds the step, unless a delete covers it.
                running = fields.get(birth)
                if running is None or not running.totals or running.baselines:
                    continue
                latest = running
            elif running is not None and running.totals:
                latest, base = running, _base_of(running, kind.width)
            else:
                continue
            more = moved(step.before, step.after, base)
            totals = [total + amount for total, amount in zip(totals, more, strict=True)]
        if place.datatype == CounterType.code:
            yield from counts(place, decrement=totals[0], increment=totals[1])
        elif place.datatype == BoundedCounterType.code:
            # Net amounts, and gains of rights first, or a step could be refused for lack of them.
            minted, consumed = totals[0] - totals[1], totals[2] - totals[3]
            yield from counts(place, mint=-minted, release=consumed, burn=minted, consume=-consumed)
        elif latest is not None and totals[0]:
            yield from _recount(place, totals[0], latest)
    for place, dots in copy.appended.items():
        if held := [dot for dot in dots if held_at(place, state, dot)]:
            # The observed dots keep the log from removing the other copies as well.
            yield retraction(place, held)


def _recount(place: Place, excess: int, running: RunningField) -> Iterator[Operation]:
    """Yield the operations that reduce a grow-only counter: they replace its field by a lower one.

    They are refused, and made again later, if the field was incremented meanwhile.
    """
    yield retraction(place, [entry[0] for entry in (running.totals[-1], *running.baselines)])
    yield operation_at(place, "increment", running.excess(GrowOnlyCounter.width)[0] - excess)
