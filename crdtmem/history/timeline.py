"""Computes the contents of a key at any moment from the few records that concern it.

The answer has to equal that of a replica which had joined exactly the given context. So the key's
deltas that the context covers are joined in log order, by the code that joined them first, into a
state that holds nothing else. The policy of the space is computed in the same way.

Not every delta is held separately:

- A *joined state* is an installation (``install_snapshot``). It is joined again if the context
  covers everything that it brought, and left out if the context covers nothing of it. In between,
  it is unknown what was live.
- Of the entries before the *beginning* of the history, those are known that are live now, or that
  the log has kept (``runtime.compaction``). Any other that was overwritten since is named by the
  delta that superseded it, but its value is gone.

Both unknown cases raise ``HistoryGap``, with the context from which reads are exact again.

An *anchor* holds the contents of the key at some vector. A context that covers it needs no older
records.

Invariants: equal deltas and equal contexts give equal states on every replica; no answer is a
guess; arguments are never modified.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import Segment, SpaceKey, SpaceName, decode_batch
from crdtmem.crdt.codec import unpack
from crdtmem.crdt.datatypes import NESTED, SHAPES
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, Entry, Slot, as_siblings, as_slot
from crdtmem.crdt.facts.moves import as_original, is_of_move
from crdtmem.crdt.slices import finish, sliced
from crdtmem.crdt.snapshot import SnapshotHeader, load_chunk
from crdtmem.crdt.table import Overlay, State
from crdtmem.crdt.table_walks import TableViews
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import HistoryGap, MalformedFrame
from crdtmem.history.batch_excerpt import cut_out
from crdtmem.replica.fact_walks import fact_parts
from crdtmem.replica.facts.users import UserSpaces, united
from crdtmem.replica.followed_filters import is_lasting
from crdtmem.replica.install_snapshot import Installation, Kind, dots_from_flat
from crdtmem.replica.reader import ReadSide

_HINT: Final = "read as of details['resume'], or a later moment"

Gone = dict[int, tuple[int, int]]


def history_gap(message: str, resume: Mapping[int, int], **details: Any) -> HistoryGap:
    """Return the error for a moment that cannot be read; from ``resume`` on, reads are exact."""
    return HistoryGap(message, hint=_HINT, resume=str(Context(resume)), **details)


@dataclass(slots=True, unsafe_hash=True)
class JoinedState:
    """An installation in the log: its records, and what it covered.

    ``first`` and ``last`` are the ordinals of its markers, and ``sets`` those of the markers that
    list dots. ``before`` is the vector joined before it, ``order`` the highest order of the
    transactions that it covers. The other fields are those of ``Installation``.
    """

    first: int
    last: int
    kind: Kind
    order: int
    before: VersionVector
    vector: VersionVector
    base: VersionVector
    compared: VersionVector
    sets: tuple[int, ...]

    def brought(self, known: VersionVector) -> Gone:
        """Return the ranges of sequences that arrived only with it and are not in ``known``."""
        before = self.before.copy()
        before.join(known)
        return self.vector.beyond(before)

    @property
    def needed(self) -> VersionVector:
        """The vector that a context must cover to include this installation."""
        needed = self.vector.copy()
        if self.kind is Kind.DIFFERENCE:
            needed.join(self.base)
        return needed


class Excerpt(NamedTuple):
    """The deltas of some places in one record, or the part of an installation that it holds."""

    ordinal: int
    segments: Sequence[Segment] = ()
    part: tuple[str, Any] | None = None


@dataclass(slots=True, unsafe_hash=True)
class TimelineBase:
    """The starting point of a timeline: the contents of some places at the version ``vector``.

    If ``is_partial`` is true, this is the beginning of the history, and ``state`` holds only those
    entries of that version that are still live now.
    """

    vector: VersionVector = field(default_factory=VersionVector)
    state: State = field(default_factory=lambda: State(SHAPES))
    is_partial: bool = False

    @classmethod
    def of_chunks(
        cls, vector: VersionVector, chunks: Iterable[bytes], places: Iterable[SpaceKey]
    ) -> TimelineBase:
        """Return the base for the chunks of an anchor, which may hold other places too."""
        return cls(vector, narrowed(_load_chunks(*chunks), places))


class PastState(ReadSide):
    """A read-only view of some places as they were at one context in the past."""

    def __del__(self) -> None:
        # These callbacks tie the state and its indexes into a reference cycle. A node's collector
        # is tuned to run rarely, so the cycle would keep the whole state for many minutes.
        self.state.packing.on_pack.clear()

    def settle(self, vector: Mapping[int, int]) -> None:
        """Set the vector and load the policies, after everything has been joined."""
        self.state.vector = VersionVector(vector)
        self._policies.note_all()

    @property
    def depends_on_time(self) -> bool:
        """Whether any entry expires or begins later."""
        return not all(is_lasting(entry) for _, _, _, entry in self.state.entries())


# ------------------------------------------------------------------ reading records


def excerpt_of(ordinal: int, data: bytes, places: Sequence[SpaceKey], *, marker: bool) -> Excerpt:
    """Return the excerpt of a record for some places. Raises ``MalformedFrame``."""
    if not marker:
        return Excerpt(ordinal, cut_out(data, places))
    try:
        _, name, *rest = unpack(data)
        if name == "chunk":
            return Excerpt(ordinal, part=(name, narrowed(_load_chunks(rest[0]), places)))
        if name == "batch":
            batch = decode_batch(rest[0], known_fields=NESTED, from_log=True)
            return Excerpt(ordinal, part=(name, replace(batch, segments=cut_out(rest[0], places))))
        if name in ("wanted", "dropped"):
            return Excerpt(ordinal, part=(name, DotBitmap(dots_from_flat(rest[0]))))
    except (TypeError, ValueError, IndexError) as error:
        raise MalformedFrame(f"a snapshot marker with the wrong shape: {error}") from error
    return Excerpt(ordinal, part=("install", None))


def _load_chunks(*chunks: bytes) -> State:
    state = State(SHAPES)
    for chunk in chunks:
        load_chunk(state, chunk)
    return state


def narrowed(
    state: State, places: Iterable[SpaceKey], within: VersionVector | None = None
) -> State:
    """Return a copy of a state with only some places, and of them only what ``within`` covers."""
    return finish(narrowed_in_slices(state, places, within))


def narrowed_in_slices(
    state: State,
    places: Iterable[SpaceKey],
    within: VersionVector | None = None,
    users: UserSpaces | None = None,
) -> Generator[None, None, State]:
    """Return the same a slice at a time: what the places hold is taken at one moment.

    The facts of users' spaces are copied to their main space. Pass the ``users`` of a replica's own
    state.
    """
    found = State(state.shapes)
    if within is not None and not within:
        # An empty vector covers nothing.
        return found
    taken: list[tuple[SpaceName, int, str, tuple[list[Any], list[Any]]]] = []
    places, users = list(dict.fromkeys(places)), users or UserSpaces(state)
    for space in {space for space, _ in places}:
        yield from users.catch_up(space)
    views = TableViews(state)
    for space, key in places:
        if fact := united(fact_parts(views, users, space, key).values()):
            taken.append((space, FACT, key, (list(fact), list(fact.values()))))
        for datatype, table in state.in_space.get(space, {}).items():
            held = None if datatype == FACT else views.unlikely_slot(table, key)
            if held is not None and table.nested:
                taken.append((space, datatype, key, (list(held), list(held.values()))))
            elif held is not None:
                slot = _covered_slot(held, within)
                if slot is not None:
                    found.table(space, datatype).slots[key] = slot
    for space, datatype, key, fields in taken:
        kept: dict[Any, Slot] = {}
        for part in sliced(zip(*fields, strict=True)):
            covered = [(name, _covered_slot(slot, within)) for name, slot in part]
            kept.update([(name, slot) for name, slot in covered if slot is not None])
            yield
        if kept:
            found.table(space, datatype).slots[key] = kept
    return found


def _covered_slot(slot: Slot, within: VersionVector | None) -> Slot | None:
    if within is None:
        return slot
    kept = [entry for entry in as_siblings(slot) if within.covers(entry[0])]
    return as_slot(kept) if kept else None


# ------------------------------------------------------------------ the timeline


class Timeline:
    """The history of some places that is held, from a base on."""

    def __init__(
        self,
        excerpts: Iterable[Excerpt],
        joined: Iterable[JoinedState],
        base: TimelineBase,
        redacted: VersionVector | None = None,
    ) -> None:
        """``redacted`` covers the removals that may be missing, and all that they removed."""
        self._base = base
        self._redacted = redacted or VersionVector()
        self._excerpts = sorted(excerpts, key=lambda excerpt: excerpt.ordinal)
        self._joined = sorted(joined, key=lambda state: state.first)
        self._replaced = _replaced_since(base.vector, self._excerpts) if base.is_partial else {}

    def as_of(self, vector: VersionVector) -> PastState:
        """Return the places as a replica that had joined exactly ``vector`` would show them.

        Raises ``HistoryGap`` if a needed delta is no longer held.
        """
        base = self._base
        whole = self._whole_state(vector) if base.is_partial else None
        if whole is not None:
            return whole.as_of(vector)
        self._require_held(vector)
        past = PastState()
        for place, table in _copy_tables(base.state).items():
            past.state.table(*place).slots.update(table)
        for space, datatype, key, name, entry in self._replaced.values():
            held = past.state.table(space, datatype)
            slots, at = (held.slots.setdefault(key, {}), name) if held.nested else (held.slots, key)
            others = [one for one in as_siblings(slots.get(at)) if one[0] != entry[0]]
            slots[at] = as_slot([*others, entry])
        waiting = [state for state in self._joined if self._is_covered(state, vector)]
        overlay = Overlay(past.state)
        parts: dict[int, list[tuple[str, Any]]] = {state.first: [] for state in waiting}
        for excerpt in self._excerpts:
            while waiting and waiting[0].last < excerpt.ordinal:
                overlay = self._join(past.state, overlay, waiting.pop(0), parts, vector)
            if excerpt.part is not None:
                if waiting and waiting[0].first <= excerpt.ordinal:
                    parts[waiting[0].first].append(excerpt.part)
                continue
            for segment in excerpt.segments:
                piece = _slice_between(segment, base.vector, vector)
                if piece is not None:
                    overlay.join(piece)
        for state in waiting:
            overlay = self._join(past.state, overlay, state, parts, vector)
        overlay.publish(digests=False)
        past.settle(vector)
        return past

    def _whole_state(self, vector: VersionVector) -> Timeline | None:
        """Return a timeline that begins at a later snapshot than the beginning of the history.

        It is the last snapshot that ``vector`` covers completely; ``None`` if there is none.
        """
        for joined in reversed(self._joined):
            covered = joined.vector
            if joined.kind is not Kind.WHOLE or not vector.dominates(covered):
                continue
            # An older one may hold entries whose removals are no longer held.
            if covered.dominates(self._base.vector) and covered.dominates(self._redacted):
                state = State(SHAPES)
                for ordinal, _, part in self._excerpts:
                    if joined.first <= ordinal <= joined.last and part and part[0] == "chunk":
                        _merge_chunk(state, part[1])
                others = [other for other in self._joined if other is not joined]
                return Timeline(self._excerpts, others, TimelineBase(covered, state))
        return None

    def _require_held(self, vector: VersionVector) -> None:
        """Raise ``HistoryGap`` unless everything is held that a moment needs.

        ``details["resume"]`` is the smallest later context for which that is true.
        """
        resume = vector.copy()
        resume.join(self._base.vector)
        why = "" if resume == vector else "the history that is held here begins after this moment"
        size = -1
        while size != (size := sum(resume.values())):
            for state in self._joined:
                if self._is_partly_covered(state, resume):
                    why = why or (
                        "part of what this moment covers arrived here in a snapshot, "
                        "which holds only what was live at its end"
                    )
                    resume.join(state.needed)
            if self._base.is_partial and (removed := self._later_removals(resume)):
                why = why or (
                    "a value of this moment was overwritten since, and was written before "
                    "the beginning of the history that is held here"
                )
                resume.join(removed)
        if why:
            raise history_gap(why, resume)

    def _is_covered(self, state: JoinedState, vector: VersionVector) -> bool:
        """Return whether a moment includes an installation that the base does not."""
        if not vector.dominates(state.needed):
            return False
        if state.kind is Kind.CORRECTION:
            return not self._base.vector.dominates(state.vector)
        return bool(state.brought(self._base.vector))

    def _is_partly_covered(self, state: JoinedState, vector: VersionVector) -> bool:
        """Return whether a moment may include only a part of an installation."""
        if state.kind is Kind.CORRECTION or vector.dominates(state.needed):
            return False
        brought = state.brought(self._base.vector)
        if self._base.is_partial:
            # Any delta in it may have removed an entry from the beginning.
            return bool(brought)
        return any(vector.get(replica, 0) >= first for replica, (first, _) in brought.items())

    def _join(
        self,
        local: State,
        overlay: Overlay,
        joined: JoinedState,
        parts: Mapping[int, list[tuple[str, Any]]],
        vector: VersionVector,
    ) -> Overlay:
        """Join an installation again, as far as it concerns these places."""
        overlay.publish(digests=False)
        # The vector joined before the installation, limited to what the moment covers.
        local.vector = joined.before.meet(vector)
        local.vector.join(self._base.vector)
        header = SnapshotHeader(vector=joined.vector)
        state = State(SHAPES)
        installation = Installation(joined.kind, header, state, joined.base, joined.compared)
        for name, content in parts[joined.first]:
            if name == "chunk":
                _merge_chunk(state, content)
            elif name == "batch":
                installation.batches.append(content)
            elif name == "wanted":
                installation.wanted.update(content)
            elif name == "dropped":
                installation.dropped.update(content)
        state.vector = joined.vector.copy()
        installation.overlay(local).publish(digests=False)
        return Overlay(local)

    def _later_removals(self, vector: VersionVector) -> dict[int, int]:
        """Return the deltas after a moment that removed entries from before the beginning."""
        begins = self._base.vector
        gone: set[int] = set()
        later: dict[int, int] = {}
        for excerpt in self._excerpts:
            for segment in excerpt.segments:
                for dot, _, _, _, superseded in segment.deltas():
                    removed = [other for other in superseded if begins.covers(other)]
                    if vector.covers(dot):
                        gone.update(removed)
                    else:
                        later.update(dict.fromkeys(removed, dot))
        removals = VersionVector()
        for lost_dot, dot in later.items():
            if lost_dot not in gone and lost_dot not in self._replaced:
                removals.join({dot >> SEQUENCE_BITS: dot & SEQUENCE_MASK})
        return removals


def _replaced_since(
    begins: VersionVector, excerpts: Sequence[Excerpt]
) -> dict[int, tuple[SpaceName, int, str, Any, Entry]]:
    """Return, by dot, the known entries from before the beginning that were replaced since.

    They are no longer live, but a kept batch or the copy of a move shows what they held, and their
    later removal proves that they were live until then.
    """
    known: dict[int, tuple[SpaceName, int, str, Any, Entry]] = {}
    replaced: set[int] = set()
    dead: set[int] = set()
    for segment in (segment for excerpt in excerpts for segment in excerpt.segments):
        for dot, key, name, value, superseded in segment.deltas():
            (dead if begins.covers(dot) else replaced).update(superseded)
            if segment.values is None:
                continue
            entry = dot, value, segment.stamp
            for one in (entry, as_original(entry)) if is_of_move(segment.stamp) else (entry,):
                if begins.covers(one[0]):
                    known.setdefault(one[0], (segment.space, segment.datatype, key, name, one))
    return {dot: one for dot, one in known.items() if dot in replaced and dot not in dead}


def _copy_tables(state: State) -> dict[tuple[Any, int], dict[str, Any]]:
    """Return the contents of a state's tables in new dictionaries."""
    return {
        place: {key: dict(held) if table.nested else held for key, held in table.slots.items()}
        for place, table in state.tables.items()
    }


def _merge_chunk(state: State, chunk: State) -> None:
    """Add the places of a chunk to a state; the fields of one key may span several chunks."""
    for place, slots in _copy_tables(chunk).items():
        table = state.table(*place)
        for key, held in slots.items():
            if table.datatype == FACT:
                # Its main space and a user's space may each have entries of one field.
                table.slots[key] = united((table.slots.get(key), held))
            elif table.nested and key in table.slots:
                table.slots[key].update(held)
            else:
                table.slots[key] = held


def _slice_between(segment: Segment, known: VersionVector, wanted: VersionVector) -> Segment | None:
    """Return the deltas of a segment that ``wanted`` covers and ``known`` does not, or ``None``."""
    replica, first = segment.first >> SEQUENCE_BITS, segment.first & SEQUENCE_MASK
    begin = max(0, known.get(replica, 0) + 1 - first)
    end = min(segment.count, wanted.get(replica, 0) + 1 - first)
    if begin >= end:
        return None
    if end - begin == segment.count:
        return segment

    def cut(column: Any) -> Any:
        return column if column is None or type(column) is str else column[begin:end]

    return replace(
        segment,
        first=segment.first + begin,
        count=end - begin,
        keys=cut(segment.keys),
        fields=cut(segment.fields),
        values=cut(segment.values),
        superseded=cut(segment.superseded),
    )
