"""Reconstructs operations from lost deltas, so that they can be applied again elsewhere and later.

A repeated operation never supersedes what the lost one had not observed, and never writes a total.

* *Values* are written again and supersede what they had superseded. An entry that was lost itself
  is found by the dot under which it was rescued (metadata ``o``), or else replaced by what it had
  superseded in turn. They get their latest expiry at once, since the first one may have passed.
* *Totals* become the amount that they added, unless a lost reset took it away. *Baselines* become a
  reset of the fields that have not changed since; for other fields, they become a count back of
  exactly what the baseline would still cover.
* *Facts*: claims are values. A label is written unless the place has a newer one.
* *Remove-wins sets and flags*: an addition has no effect if a removal was concurrent with it.
* *Streams*: events are published again, and answers name the new dots. A group's position is
  committed again, unless it covers lost events or another consumer has committed since: then the
  group reads these events again.
* *Bounded counters*: mints are repeated, less what was spent of them. Spending of older rights is
  settled with these rights: see ``coordination.stranded``.
* *Documents*: updates are merged. A removal is repeated only if nothing was written since.

Compactions, garbage collections, changes of the members and what a replica reports of erasures are
not repeated. Policies of spaces, and erasures, are values. Where any other part of a transaction
cannot be repeated, the ``Terms`` decide whether the rest is.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from operator import le
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import REMOVED, Batch, Segment
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE, MAP_TYPE
from crdtmem.crdt.datatypes.bounded import BoundedCounterType, former_holder_of
from crdtmem.crdt.datatypes.counter import CounterType
from crdtmem.crdt.datatypes.document import DocumentType, is_removal
from crdtmem.crdt.datatypes.fact import CLAIM, DECISION, FactType
from crdtmem.crdt.datatypes.flag import DisableWinsFlag
from crdtmem.crdt.datatypes.log import LogType
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import member_field, parse_field
from crdtmem.crdt.datatypes.register import RegisterType
from crdtmem.crdt.datatypes.running_totals import Amounts, RunningField, RunningTotals
from crdtmem.crdt.datatypes.set import RemoveWinsSet
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import (
    OPERATION_ID,
    ORIGIN,
    RESCUE,
    SEQUENCE_BITS,
    VECTOR,
    Entry,
    Field,
    Slot,
    as_siblings,
    parse_dot,
    unpack_dot,
)
from crdtmem.crdt.facts.moves import as_if_unmoved
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.file_keys import is_file_key
from crdtmem.crdt.policy import (
    API_KEY_PREFIX,
    AUDIT_SPACE,
    ERASURES_SPACE,
    SYSTEM_SPACE,
    policy_space,
)
from crdtmem.crdt.prolonging import LIFETIME, PROLONGS, PastProlongations, ending_at, span_in
from crdtmem.crdt.streams.event import answering
from crdtmem.crdt.streams.fields import (
    ATTRIBUTE,
    BEGIN,
    EVENT,
    GROUP,
    LEASES,
    OFFSETS,
    PROGRESS,
    read_position,
)
from crdtmem.crdt.streams.topic import GONE_FIELD
from crdtmem.crdt.subjects import ERASURE
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import ConditionFailed, HistoryGap
from crdtmem.membership.aftermath import Aftermath, Spot
from crdtmem.replica.facts.users import UserSpaces
from crdtmem.replica.place_operations import Place, counts, operation_at, restatement, retraction
from crdtmem.replica.transaction import Operation, Options

_REMOVAL_WINS: Final = (DisableWinsFlag.code, RemoveWinsSet.code)
_BUDGET: Final = BoundedCounterType()
_EVENT_PARTS: Final = 5
"""The parts of an event that answers another."""


class PastDelta(NamedTuple):
    """One delta of a batch, with its segment."""

    segment: Segment
    dot: int
    key: str
    field: Field | None
    value: Any
    superseded: tuple[int, ...]

    @property
    def spot(self) -> Spot:
        """Its space, datatype, key and field."""
        return self.segment.space, self.segment.datatype, self.key, self.field


class Terms(NamedTuple):
    """How a rescue treats one lost transaction.

    With ``is_whole``, it is refused if a part cannot be repeated. ``seen`` covers what its writer
    had joined since the cut. ``has_values`` says that it did more than to move groups of streams.
    """

    aftermath: Aftermath
    is_whole: bool = False
    seen: Mapping[int, int] = {}
    has_values: bool = True

    def leave_out(self, delta: PastDelta, reason: str) -> None:
        """Raise ``ConditionFailed`` if the transaction must not be repeated without a delta."""
        if self.is_whole:
            raise ConditionFailed(
                f"its write to {delta.key!r:.60} cannot be repeated: {reason}",
                hint="name its dot to write the rest of it, or give it up: `crdtmem rescue --help`",
                is_partial=True,
            )


def place_of(delta: PastDelta) -> tuple[Place, Field | None]:
    """Return the place of a delta and its field there; the map itself for an unreadable field."""
    segment = delta.segment
    if segment.datatype == MapType.code and delta.field is not None:
        member = parse_field(delta.field)
        if member is not None and member.datatype in DATATYPES_BY_CODE:
            return Place(segment.space, delta.key, member.path, member.datatype), member.field
    return Place(main_space_of(segment.space), delta.key, None, segment.datatype), delta.field


def held_at(place: Place, state: State, name: Field | None = None) -> tuple[Entry, ...]:
    """Return the entries of a place, or of one of its fields, also inside a map."""
    in_map = place.path is not None
    table = state.find(place.space, MapType.code if in_map else place.datatype)
    if place.path is not None:
        name = member_field(place.path, place.datatype, name)
    return as_siblings(None if table is None else table.view().slot(place.key, name))


def columns(total: Any, width: int) -> Amounts:
    """Return the amounts of a total's value, with the trailing zeros that are not stored."""
    amounts: Amounts = total[1:]
    return amounts + (0,) * (width - len(amounts))


def moved(before: Amounts, after: Amounts, base: Amounts) -> Amounts:
    """Return how much each column of a total grew above its baseline; 0 for pairs."""
    return tuple(
        max(0, new - max(old, floor)) if {type(new), type(old), type(floor)} == {int} else 0
        for old, new, floor in zip(before, after, base, strict=True)
    )


def joined_baselines(baselines: Iterable[Amounts], width: int) -> Amounts:
    """Return the maximum of several baselines, column by column; 0 for pairs."""
    base = tuple(
        max((n for n in column if type(n) is int), default=0)
        for column in zip(*baselines, strict=True)
    )
    return base or (0,) * width


class OriginPast:
    """The totals, resets and superseded dots of the origin's batches, before and beyond the cut."""

    def __init__(self, origin: int, cut: int, batches: Iterable[Batch]) -> None:
        self.origin = origin
        self.superseded: dict[int, tuple[int, ...]] = {}
        self.origins: dict[int, str] = {}
        """The metadata ``o`` of lost entries that were copies already, which a rescue keeps."""
        self._totals: dict[int, Any] = {}
        self._resets: dict[int, list[Amounts]] = {}
        self.budgets: dict[Place, list[PastDelta]] = {}
        """The lost deltas of each bounded counter."""
        self.labels: dict[Place, list[PastDelta]] = {}
        """The lost deltas of each fact's labels."""
        self.identities: dict[int, bytes] = {}
        """The operation id of each lost entry that has one."""
        self._prolongations: dict[tuple[Any, ...], PastProlongations] = {}
        self._ends_us: dict[int, int] = {}
        batches = list(batches)
        for batch in batches:
            for segment in batch.segments:
                self._note_prolongations(segment)
        for batch in batches:
            is_lost = batch.header.last > cut
            for segment in batch.segments:
                for dot, key, name, value, superseded in segment.deltas():
                    delta = PastDelta(segment, dot, key, name, value, superseded)
                    self._note_counting(delta, is_lost=is_lost)
                    if self._prolongations:
                        self._note_end(delta)
                    if is_lost:
                        self.superseded[dot] = superseded
                        if type(identity := segment.stamp.metadata.get(OPERATION_ID)) is bytes:
                            self.identities[dot] = identity
                        if segment.datatype == FactType.code and name != CLAIM:
                            self.labels.setdefault(place_of(delta)[0], []).append(delta)
                        if type(repeats := segment.stamp.metadata.get(ORIGIN)) is str:
                            self.origins[dot] = repeats

    def _note_prolongations(self, segment: Segment) -> None:
        stamp = segment.stamp
        if PROLONGS in stamp.metadata and stamp.expires_at_us is not None:
            for dot, key, *_ in segment.deltas():
                name = segment.space, segment.datatype, key
                of_key = self._prolongations.setdefault(name, PastProlongations())
                of_key.add(dot, stamp.metadata, stamp.expires_at_us)

    def _note_end(self, delta: PastDelta) -> None:
        of_key, stamp = self._prolongations.get(delta.spot[:3]), delta.segment.stamp
        if of_key is None or PROLONGS in stamp.metadata:
            return
        if delta.value is REMOVED:
            of_key.note_removal(delta.superseded)
        elif stamp.expires_at_us is not None:
            self._ends_us[delta.dot] = of_key.end_us(delta.dot, stamp.metadata, stamp.expires_at_us)

    def prolonged(self, delta: PastDelta) -> PastDelta:
        """Return a delta with the latest expiry that the origin has given it."""
        if delta.dot not in self._ends_us:
            return delta
        stamp = ending_at(delta.segment.stamp, self._ends_us[delta.dot])
        return delta._replace(segment=replace(delta.segment, stamp=stamp))

    def _note_counting(self, delta: PastDelta, *, is_lost: bool) -> None:
        place = place_of(delta)[0]
        kind = DATATYPES_BY_CODE.get(place.datatype)
        if is_lost and isinstance(kind, BoundedCounterType):
            self.budgets.setdefault(place, []).append(delta)
        if not isinstance(kind, RunningTotals) or type(delta.value) is not tuple:
            return
        if kind.is_total(delta.value):
            self._totals[delta.dot] = delta.value
        elif is_lost:
            birth = delta.value[0] << SEQUENCE_BITS | delta.value[1]
            self._resets.setdefault(birth, []).append(delta.value[2:])

    def added(self, delta: PastDelta, kind: RunningTotals, held: tuple[Entry, ...]) -> Amounts:
        """Return what a lost total added, without what a lost reset took away.

        Raises ``HistoryGap`` if the total before it is no longer held.
        """
        base = joined_baselines(self._resets.get(delta.dot - delta.value[0], []), kind.width)
        return moved(self.before(delta, kind, held), columns(delta.value, kind.width), base)

    def before(self, delta: PastDelta, kind: RunningTotals, held: tuple[Entry, ...]) -> Amounts:
        """Return the total that a lost one has continued; raises ``HistoryGap``."""
        before: Any = (0, 0)
        if delta.value[0]:
            previous = max(delta.superseded, default=0)
            found = [entry[1] for entry in held if entry[0] == previous]
            before = self._totals.get(previous, found[0] if found else None)
        if before is None:
            raise HistoryGap(
                f"the total before {unpack_dot(delta.dot)} is not held any more",
                hint="give the batches of that replica from before its cut as well",
            )
        return columns(before, kind.width)


def repeat(
    part: Sequence[PastDelta],
    unseen: Container[int],
    past: OriginPast,
    state: State,
    users: UserSpaces,
    *,
    terms: Terms,
) -> Iterator[Operation]:
    """Yield the operations that repeat a run of lost deltas.

    ``unseen`` are the dots that their own transaction superseded, so that no reader ever saw them.
    Raises ``HistoryGap``, and ``ConditionFailed`` as the ``terms`` say.
    """
    whole: set[Place] = set()
    part = [past.prolonged(delta) for delta in part]
    for delta in part:
        place, name = place_of(delta)
        if place.space == SYSTEM_SPACE and place.key.startswith(API_KEY_PREFIX):
            terms.leave_out(delta, "an API key may have been revoked since; change it again")
        if place.space == AUDIT_SPACE or (
            place.space == SYSTEM_SPACE and policy_space(place.key) is None
        ):
            continue
        if place.space == ERASURES_SPACE and not place.key.startswith(ERASURE):
            # Seen records and reports describe the lost replica's own store.
            continue
        kind = DATATYPES_BY_CODE[place.datatype]
        if isinstance(kind, BoundedCounterType):
            yield from _budget(delta, place, past, state, terms)
        elif PROLONGS in delta.segment.stamp.metadata:
            key = delta.segment.space, delta.segment.datatype, delta.key
            span = span_in(stamp := delta.segment.stamp)
            only = Options(metadata={LIFETIME: span.ttl_ms}) if span and span.ttl_ms else None
            yield Operation(*key, "prolong", (stamp.expires_at_us,), only)
        elif isinstance(kind, RunningTotals):
            if kind.is_total(delta.value) and any(delta.value):
                up, down = past.added(delta, kind, held_at(place, state))
                yield from counts(place, _options(delta, None), increment=up, decrement=down)
            elif place not in whole:
                whole.add(place)
                mine = [other for other in part if place_of(other)[0] == place]
                yield from _reset(mine, place, kind, past, state, terms=terms)
        elif isinstance(kind, FactType):
            if place not in whole:
                whole.add(place)
                mine = [other for other in part if place_of(other)[0] == place]
                fields = as_if_unmoved(users.place(place.space, place.key) or {})
                yield from _fact(
                    [d for d in mine if d.dot not in unseen], place, fields, past, state
                )
        elif isinstance(kind, StreamType):
            # Readers see every event, also one that its own transaction superseded.
            if delta.field == EVENT and delta.value is not REMOVED:
                yield _event(delta, place, state, terms)
            elif delta.field != EVENT and delta.dot not in unseen:
                yield from _stream_field(delta, place, past, state, terms)
        elif delta.dot in unseen or place.datatype == MapType.code:
            continue  # Only an unreadable field has its map as its place.
        elif isinstance(kind, DocumentType):
            if type(delta.value) is bytes and _was_edited_meanwhile(delta, part, past, state):
                terms.leave_out(delta, "the file has changed since, and would be merged by letters")
            yield from _document(delta, place, state)
        elif not (is_beatable(delta) and _is_beaten(delta, past, state, terms)):
            yield from _value(delta, place, name, past, state)


def is_beatable(delta: PastDelta) -> bool:
    """Return whether a delta is an addition against which a concurrent removal wins."""
    return delta.value is True and place_of(delta)[0].datatype in _REMOVAL_WINS


def _is_beaten(delta: PastDelta, past: OriginPast, state: State, terms: Terms) -> bool:
    """Return whether a removal, collected or not, was concurrent with an addition."""
    aftermath, (place, name) = terms.aftermath, place_of(delta)
    seen = VersionVector(terms.seen)
    seen.join(aftermath.joined.get(past.origin, {}))
    removals = aftermath.removals.get(delta.spot, [])
    is_beaten = any(
        not seen.covers(dot) and dot >> SEQUENCE_BITS != past.origin for dot in removals
    )
    if not aftermath.is_complete and (is_beaten or not held_at(place, state, name)):
        terms.leave_out(delta, "the log no longer shows whether a removal was concurrent with it")
    return is_beaten and aftermath.is_complete


def answered_by(delta: PastDelta) -> int | None:
    """Return the dot of the event that a delta's event answers; ``None`` for any other delta."""
    is_event = delta.segment.datatype == StreamType.code and delta.field == EVENT
    is_answer = is_event and delta.value is not REMOVED and len(delta.value) == _EVENT_PARTS
    return parse_dot(delta.value[-1]) if is_answer else None


def _event(delta: PastDelta, place: Place, state: State, terms: Terms) -> Operation:
    """Return the operation that publishes an event again, with the new dot of what it answers."""
    parts, answered = delta.value, answered_by(delta)
    if answered is not None and not state.vector.covers(answered):
        former = parts[-1]
        if (renamed := terms.aftermath.events.get(former)) is not None:
            parts = answering(parts, renamed)
        elif answered >> SEQUENCE_BITS in state.evicted:
            terms.leave_out(delta, f"the event {former}, which it answers, was not rescued")
    return operation_at(place, "publish", *parts, options=_options(delta, None))


def is_of_group(delta: PastDelta) -> bool:
    """Return whether a delta only moves a group of a stream, or its leases."""
    of_groups = GROUP, PROGRESS, LEASES, ATTRIBUTE + OFFSETS
    return delta.segment.datatype == StreamType.code and str(delta.field).startswith(of_groups)


def _stream_field(
    delta: PastDelta, place: Place, past: OriginPast, state: State, terms: Terms
) -> Iterator[Operation]:
    """Yield the operation that repeats a commit, a cut or an attribute, if it is the newest."""
    field, removes = str(delta.field), delta.value is REMOVED
    held = held_at(place, state, field)
    is_newest = _observed_by(delta, held, past, state).issuperset(entry[0] for entry in held)
    options = _options(delta, None)
    if field.startswith(GROUP) and removes:
        yield from [operation_at(place, "forget", field[1:])] if held and is_newest else ()
    elif field.startswith((GROUP, PROGRESS)) and not removes:
        is_shared = field.startswith(PROGRESS) or held_at(place, state, PROGRESS + field[1:])
        position = VersionVector() if is_shared else read_position(delta.value)
        lost = position.beyond(state.vector).keys()
        if is_newest and not is_shared and not any(one in state.evicted for one in lost):
            yield restatement(place, field, delta.value, options)
        elif terms.has_values:
            terms.leave_out(delta, f"the group {field[1:]!r:.60} reads these events again")
    elif field == BEGIN and not removes:
        yield operation_at(place, "cut", str(Context(read_position(delta.value))), options=options)
    elif field.startswith(ATTRIBUTE) and field != GONE_FIELD and not is_of_group(delta):
        if is_newest:
            yield restatement(place, field, None if removes else delta.value, options)


def _budget(
    delta: PastDelta, place: Place, past: OriginPast, state: State, terms: Terms
) -> Iterator[Operation]:
    """Yield the operations that repeat a mint, and what the origin went on to spend of it.

    Both go into one transaction, or a client could spend these rights a second time in between.
    """
    lost, held = past.budgets[place], held_at(place, state)
    if not _is_count(delta):
        if delta.value is not REMOVED and former_holder_of(delta.value) is None:
            terms.leave_out(delta, "a delete of a budget needs the rights of all members")
        return
    if not (minted := past.added(delta, _BUDGET, held)[0]):
        return
    if not all(
        _is_count(one)
        and past.before(one, _BUDGET, held)[-1] == columns(one.value, _BUDGET.width)[-1]
        for one in lost
    ):
        terms.leave_out(delta, "rights were also transferred or deleted, and may have been spent")
        return
    added = [past.added(one, _BUDGET, held) for one in lost]
    _, burned, consumed, released, _ = map(sum, zip(*added, strict=True))
    unsettled = [entry for entry in held if former_holder_of(entry[1]) is None]
    holding = _BUDGET.holdings(unsettled).get(past.origin)
    # The rights from before the cut were spent first, and then each mint in turn.
    earlier = 0 if holding is None else max(holding.rights, 0)
    earlier += sum(one[0] for one in added[: lost.index(delta)])
    spent = max(consumed - released, 0)
    consumes = min(max(spent - earlier, 0), minted)
    burns = min(max(spent + burned - earlier, 0), minted) - consumes
    yield from counts(place, _options(delta, None), mint=minted, consume=consumes, burn=burns)


def _is_count(delta: PastDelta) -> bool:
    """Return whether a delta of a bounded counter is a total, and no settlement."""
    return _BUDGET.is_total(delta.value) and former_holder_of(delta.value) is None


def _fact(
    mine: Iterable[PastDelta],
    place: Place,
    fields: Mapping[Any, Slot],
    past: OriginPast,
    state: State,
) -> Iterator[Operation]:
    """Yield the operations on a fact that has ``fields`` now: first claims, then labels."""
    claims = as_siblings(fields.get(CLAIM))
    claimed = {entry[0] for entry in claims}
    labels: list[PastDelta] = []
    for delta in mine:
        if delta.field != CLAIM:
            labels.append(delta)
            continue
        observed = _observed_by(delta, claims, past, state)
        gone = claimed & observed
        claimed -= gone
        if delta.value is not REMOVED:
            claimed.add(delta.dot)
            yield restatement(place, CLAIM, delta.value, _options(delta, frozenset(observed)))
        elif gone:
            yield retraction(place, gone)
    if claimed and not claims:
        # The fact was deleted meanwhile, so its earlier labels had no claim to go with.
        named = {*fields, *(one.field for one in labels)}
        earlier = {one.field: one for one in past.labels.get(place, ()) if one.dot < min(claimed)}
        labels += [one for field, one in earlier.items() if field not in named]
    # A label that is set again after its removal supersedes nothing itself.
    replaced: set[int] = set()
    # A label needs a claim.
    for delta in labels if claimed else ():
        entries = as_siblings(fields.get(delta.field))
        replaced |= _observed_by(delta, entries, past, state)
        is_newer = {entry[0] for entry in entries} - replaced
        removes = delta.value is REMOVED
        # A label has one value, and a newer one stays.
        if not is_newer and not (removes and delta.field == DECISION):
            value = None if removes else delta.value
            yield restatement(place, delta.field, value, _options(delta, None))


def _options(delta: PastDelta, observed: frozenset[int] | None) -> Options:
    """Return the options of the lost write, with its dot as metadata ``o``."""
    stamp = delta.segment.stamp
    own = {
        word: item for word, item in stamp.metadata.items() if word not in (OPERATION_ID, RESCUE)
    }
    own.setdefault(ORIGIN, str(unpack_dot(delta.dot)))
    vector = own.pop(VECTOR, None)
    return Options(
        observed=observed, expires_at_us=stamp.expires_at_us, metadata=own, vector=vector
    )


def _observed_by(
    delta: PastDelta, entries: Sequence[Entry], past: OriginPast, state: State
) -> set[int]:
    """Return what the lost delta had observed, by the dots under which it is held today."""
    renamed = {
        entry[2].metadata[ORIGIN]: entry[0] for entry in entries if ORIGIN in entry[2].metadata
    }
    copies: dict[Any, list[int]] = {}
    is_one_place = type(place_of(delta)[1]) is not int
    for dot, _, stamp in entries:
        if type(identity := stamp.metadata.get(OPERATION_ID)) is bytes:
            copies.setdefault(identity, []).append(dot)
    observed: set[int] = set()
    seen: set[int] = set()
    pending = list(delta.superseded)
    while pending:
        dot = pending.pop()
        if dot in seen:
            continue
        seen.add(dot)
        text = past.origins.get(dot) or str(unpack_dot(dot))
        if state.vector.covers(dot):
            observed.add(dot)
        elif text in renamed:
            observed.add(renamed[text])
        else:
            # Its client may have retried it at another node, whose copy stands in its place.
            observed.update(copies.get(past.identities.get(dot), ()) if is_one_place else ())
            pending += past.superseded.get(dot, ())
    return observed


def _value(
    delta: PastDelta, place: Place, name: Field | None, past: OriginPast, state: State
) -> Iterator[Operation]:
    """Yield the operation that repeats a delta of a register, flag, set or log."""
    entries = _candidates(delta, place, name, state)
    observed = frozenset(_observed_by(delta, entries, past, state))
    if delta.value is not REMOVED:
        removals = {dot for dot, value, _ in entries if value is False}
        if not is_beatable(delta) or removals <= observed:
            options = _options(delta, None if place.datatype == LogType.code else observed)
            yield restatement(place, name, delta.value, options)
    elif place.datatype not in _REMOVAL_WINS:
        if held := observed.intersection([entry[0] for entry in entries]):
            yield retraction(place, held, name)


def _candidates(
    delta: PastDelta, place: Place, name: Field | None, state: State
) -> tuple[Entry, ...]:
    """Return the entries that a lost delta may have observed.

    If the field is a dot, as in logs, its entry may have a new dot now. So a removal gets the
    entries of all fields.
    """
    if type(name) is not int:
        return held_at(place, state, name)
    return _all_at(place, state) if delta.value is REMOVED else ()


def _all_at(place: Place, state: State) -> tuple[Entry, ...]:
    """Return the entries of all fields of a place."""
    table = state.find(place.space, place.datatype if place.path is None else MapType.code)
    slots = {} if table is None else table.slots.get(place.key, {})
    if place.path is not None:
        slots = MAP_TYPE.places(slots).get((place.path, place.datatype), {})
    return tuple(entry for slot in slots.values() for entry in as_siblings(slot))


def _document(delta: PastDelta, place: Place, state: State) -> Iterator[Operation]:
    """Yield the operation that repeats an update or a removal of a document."""
    if type(delta.value) is bytes:
        yield restatement(place, None, delta.value, _options(delta, None))
    elif type(delta.value) is tuple and delta.value[0] is None:
        removed = VersionVector(delta.value[1:])
        content = [entry for entry in _all_at(place, state) if not is_removal(entry)]
        if content and all(_is_covered(entry, removed) for entry in content):
            yield retraction(place, [entry[0] for entry in content])


def _was_edited_meanwhile(
    delta: PastDelta, part: Sequence[PastDelta], past: OriginPast, state: State
) -> bool:
    """Return whether an update is of a file to which a concurrent write has given another text.

    Such edits are merged by lines from the history, which would not show them as concurrent.
    """
    place = Place(delta.segment.space, delta.key, None, RegisterType.code)
    held = held_at(place, state) if is_file_key(delta.key) else ()
    for record in part if held else ():
        if record.spot == (place.space, place.datatype, place.key, None):
            observed = _observed_by(record, held, past, state)
            own = record.value.get("hash") if type(record.value) is dict else None
            others = [one for dot, one, _ in held if dot not in observed and type(one) is dict]
            return any(one.get("exists") and (not own or one.get("hash") != own) for one in others)
    return False


def _is_covered(entry: Entry, removed: VersionVector) -> bool:
    """Return whether a lost removal of a document had observed the content of an entry."""
    if type(entry[1]) is tuple:
        return removed.dominates(dict(entry[1][1:]))
    repeats = parse_dot(entry[2].metadata.get(ORIGIN))
    return removed.covers(entry[0]) or (repeats is not None and removed.covers(repeats))


def _reset(
    deltas: list[PastDelta],
    place: Place,
    kind: RunningTotals,
    past: OriginPast,
    state: State,
    *,
    terms: Terms,
) -> Iterator[Operation]:
    """Yield the operations that repeat one transaction's reset of a counter.

    Its deltas are baselines, removals of zero totals, and a new zero total.
    """
    held = held_at(place, state)
    fields = kind.fields(held)
    unseen = {dot for delta in deltas for dot in delta.superseded}
    taken: set[int] = set()
    zero: PastDelta | None = None
    for delta in deltas:
        is_total = kind.is_total(delta.value)
        if is_total and any(delta.value):
            continue
        # Zero totals are removed without a baseline.
        observed = _observed_by(delta, held, past, state)
        taken |= {
            dot
            for dot, value, _ in held
            if dot in observed and kind.is_total(value) and not any(value[1:])
        }
        if is_total:
            zero = zero if delta.dot in unseen else delta
        elif delta.value is not REMOVED:
            if delta.value[0] != past.origin and not state.vector.covers_all(
                dot for dot in delta.superseded if dot >> SEQUENCE_BITS == delta.value[0]
            ):
                terms.leave_out(delta, "it resets counts that another member has lost")
            running = fields.get(delta.value[0] << SEQUENCE_BITS | delta.value[1])
            if running is None or not running.totals:
                continue
            floor: Amounts = delta.value[2:]
            if all(map(le, running.total(kind.width), floor, strict=False)):
                taken |= {entry[0] for entry in (*running.totals, *running.baselines)}
            elif isinstance(kind, CounterType):
                yield from _take_back(place, kind, running, floor)
            else:
                terms.leave_out(delta, "it deletes a grow-only counter that has counted on since")
    if zero is None:
        if taken:
            yield retraction(place, taken)
    elif isinstance(kind, CounterType):
        yield operation_at(place, "reset", options=_options(zero, frozenset(taken)))
    else:
        yield operation_at(place, "increment", 0, options=_options(zero, None))


def _take_back(
    place: Place, kind: RunningTotals, running: RunningField, floor: Amounts
) -> Iterator[Operation]:
    """Yield counts that take back what a baseline covers of a field that has changed since."""
    base = joined_baselines([entry[1][2:] for entry in running.baselines], kind.width)
    total = running.total(kind.width)
    covered = tuple(map(min, total, floor, strict=False))
    up, down = moved(base, covered, base)
    yield from counts(place, decrement=up, increment=down)
