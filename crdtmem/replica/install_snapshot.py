"""Installations: joins another replica's state, or a difference to it, in one atomic step.

A replica that is behind a peer's log receives the peer's state instead of its batches. The join
needs no tombstones: an entry survives if both replicas hold it, or if the replica that lacks it has
never joined its dot. With the vectors L here and V at the peer, there are three kinds:

* ``WHOLE``: the peer's complete state at V.
* ``DIFFERENCE``: the result of set reconciliation between V and L0, our vector at its start: dots
  to drop, entries to add, and the peer's batches after V up to the header's vector. ``wanted``
  lists all dots beyond L0 that were live at V; it decides about entries that arrived here since L0.
* ``CORRECTION``: the result of a repair at equal vectors: entries to restore and dots to drop,
  although the vectors cover them. At any other vector it does nothing, and the repair starts again.

An installation is stored as *markers*, one per chunk, in one commit, which reads the chunks of
packed tables one by one. Recovery feeds them to an
``Assembler`` in log order and installs the result again. Installing is idempotent. Only a
correction restores an entry that the local vector covers. ``merge_states`` has the join itself.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum
from itertools import chain
from typing import Any, Final

from crdtmem.crdt.batch import Batch, SpaceKey, SpaceName, Tips, decode_batch
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.datatypes import NESTED, SHAPES
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.differences import late_dots
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK
from crdtmem.crdt.merge_states import Dots, Merge, merge_difference, merge_states
from crdtmem.crdt.pack_tables import load_packed
from crdtmem.crdt.redaction import AuthorOf, HideId, LiveDots, redact_batch, redact_chunk
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.snapshot import (
    SnapshotHeader,
    decode_header,
    encode_header,
    encode_table,
    load_chunk,
)
from crdtmem.crdt.streams.event import event_rows
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame
from crdtmem.replica.count_records import COUNTS, rows_in, without_digest
from crdtmem.replica.derived_state import Collectible, collectible_in_slices
from crdtmem.replica.group_commit import Flight
from crdtmem.replica.known_operations import Known

_MARKER_VERSION: Final = 1
_REDACTED_VERSION: Final = 2
_DOTS_PER_PART: Final = 50_000


class Kind(IntEnum):
    """The kind of an installation: see the module."""

    WHOLE = 0
    DIFFERENCE = 1
    CORRECTION = 2


@dataclass(slots=True)
class Installation:
    """A state, difference or correction that is joined in a flight of its own.

    ``state`` holds the entries (all, or those to add); the resulting vector is the join of our own
    and ``header.vector``. For a ``DIFFERENCE``, ``base`` is L0, ``compared`` is V, ``wanted`` are
    the dots beyond L0 that were live at V, ``dropped`` the dots to drop, and ``batches`` lead from
    V to the header's vector. A ``CORRECTION`` has only ``state`` and ``dropped``, and is valid at
    the header's vector. ``dropped_from`` limits the search for the dropped dots to some spaces; it
    only saves time, and is not stored. Nor is ``sender``, the replica that has made the header.
    """

    kind: Kind
    header: SnapshotHeader
    state: State
    base: VersionVector = field(default_factory=VersionVector)
    compared: VersionVector = field(default_factory=VersionVector)
    wanted: Dots = field(default_factory=DotBitmap)
    dropped: Dots = field(default_factory=DotBitmap)
    batches: list[Batch] = field(default_factory=list)
    dropped_from: Container[SpaceName] | None = None
    sender: int = 0
    # Places that may need garbage collection later; filled in by ``work``.
    collectible: Collectible = field(default_factory=dict)

    def overlay(self, local: State) -> Merge:
        """Return the join with ``local`` as an overlay to publish."""
        merge = Merge(local)
        for _ in self.work(merge):
            pass
        return merge

    def work(self, merge: Merge) -> Iterator[None]:
        """Stage the join, a slice at a time."""
        local = merge.state
        if self.kind is Kind.WHOLE:
            yield from merge_states(merge, self.state)
        elif self.kind is Kind.DIFFERENCE:
            yield from self._join_difference(merge)
        elif local.vector == self.header.vector:
            # A correction is valid only at the vector at which it was decided.
            yield from merge_difference(merge, self._dropped_in, self.state, None)
        yield from merge.settle()
        self.collectible = yield from collectible_in_slices(self.state)

    def _join_difference(self, merge: Merge) -> Iterator[None]:
        """Stage a ``DIFFERENCE``, a slice at a time."""
        local = merge.state
        arrived = {
            replica: (self.base.get(replica, 0), last)
            for replica, last in local.vector.meet(self.compared).items()
            if last > self.base.get(replica, 0)
        }
        late: set[int] = set()
        if arrived:
            # Entries that arrived since L0 stay only if they were live at V.
            yield from late_dots(local, arrived, late)
        late -= self.wanted.intersection(late)

        def gone(table: Table) -> list[Dots]:
            is_older = table.packed is not None and table.packed.covered_by(self.base)
            return self._dropped_in(table) + ([] if is_older else [late])

        segments = [
            segment
            for batch in self.batches
            if batch.header.last > local.vector.get(batch.header.replica, 0)
            for segment in batch.segments
        ]
        yield from merge_difference(merge, gone, self.state, local.vector, segments)

    def _dropped_in(self, table: Table) -> list[Dots]:
        spaces = self.dropped_from
        return [self.dropped] if spaces is None or table.space in spaces else []

    def vector(self, local: Mapping[int, int]) -> VersionVector:
        """Return the vector after installing into a state at ``local``."""
        vector = VersionVector(local)
        if self.kind is not Kind.CORRECTION:
            vector.join(self.header.vector)
        return vector

    def streams(self) -> set[SpaceKey]:
        """Return the streams that have events among what is installed."""
        held = {
            (table.space, key)
            for table in self.state.tables.values()
            if table.datatype == StreamType.code
            for key in table.slots
        }
        return held | {(row.space, row.stream) for row in event_rows(self.batches)}

    def tips(self, local: Tips) -> dict[int, tuple[int, bytes]]:
        """Return the tips after installing into a state with the tips ``local``."""
        tips = dict(local)
        if self.kind is not Kind.CORRECTION:
            for replica, tip in self.header.tips.items():
                if tip[0] > tips.get(replica, (0, b""))[0]:
                    tips[replica] = tip
        return tips

    def markers(self) -> Iterator[bytes]:
        """Yield the durable form, to be appended in one commit, in order."""
        # The first marker names the number of parts, so unpacked tables are encoded ahead.
        contents = [one.packed or list(encode_table(one)) for one in self.state.tables.values()]
        sets = {"wanted": self.wanted, "dropped": self.dropped}
        count = len(self.batches)
        count += sum([len(one if isinstance(one, list) else one.blobs) for one in contents])
        count += sum([-(-len(dots) // _DOTS_PER_PART) for dots in sets.values()])
        head = (encode_header(self.header), self.base.flat(), self.compared.flat())
        yield pack((_MARKER_VERSION, "install", int(self.kind), count, *head))
        for content in contents:
            for chunk in content if isinstance(content, list) else content.chunks():
                yield pack((_MARKER_VERSION, "chunk", chunk))
        for name, dots in sets.items():
            for some in sliced(sorted(dots) if isinstance(dots, set) else dots, _DOTS_PER_PART):
                yield pack((_MARKER_VERSION, name, flat_dots(some)))
        for batch in self.batches:
            yield pack((_MARKER_VERSION, "batch", batch.data))


def redacted_marker(
    marker: bytes,
    live: LiveDots,
    author_of: AuthorOf | None = None,
    hide_id: HideId | None = None,
    loses_digest: Callable[[Known], bool] | None = None,
) -> bytes | None:
    """Return a marker without the dead entries of some spaces; ``None`` if nothing changes.

    Authors and operation ids are replaced as ``author_of`` and ``hide_id`` say, and the digests of
    ids removed as ``loses_digest`` does. The number of parts stays the same: a chunk without live
    entries becomes an empty list of dots.
    Raises ``MalformedFrame``.
    """
    version, name, *rest = unpack(marker)
    if name == "install" and (hide_id or loses_digest):
        kind, missing, packed, *vectors = rest
        header = decode_header(packed)
        hidden: list[Any] = []
        for one in header.operations:
            listed, known = one[1:], Known(*one[1:])
            if known.digest and loses_digest is not None and loses_digest(known):
                listed = known.first, known.deltas, known.mark_without_digest
            hidden.append((one[0] if hide_id is None else hide_id(one[0]), *listed))
        extra = dict(header.extra)
        if loses_digest is not None and (rows := rows_in(header)):
            extra[COUNTS] = tuple([without_digest(row, loses_digest) for row in rows])
        if hidden == list(header.operations) and extra == header.extra:
            return None
        packed = encode_header(replace(header, operations=hidden, extra=extra))
        return pack((version, name, kind, missing, packed, *vectors))
    if name == "chunk":
        content = redact_chunk(rest[0], live, author_of)
    elif name == "batch":
        content = redact_batch(rest[0], live, author_of, hide_id)
    else:
        return None
    if content is None:
        return None
    return pack(
        (_REDACTED_VERSION, name, content) if content else (_REDACTED_VERSION, "dropped", ())
    )


class Assembler:
    """Decodes installations from their markers, in log order."""

    def __init__(self, local: State | None) -> None:
        """Entries are held with the shelf and the allowance of ``local``.

        Without a state, chunks are checked and then dropped: the installations lack their entries.
        """
        self._local = local
        self._building: Installation | None = None
        self._missing = 0
        self.met_redacted = False
        """Whether any marker was redacted."""

    def feed(self, marker: bytes) -> Installation | None:
        """Add the next marker; return the installation if this was its last one, else ``None``.

        Raises ``MalformedFrame`` for anything that ``markers`` does not write.
        """
        try:
            return self._feed(unpack(marker))
        except (TypeError, ValueError, IndexError) as error:
            raise MalformedFrame(f"a snapshot marker with the wrong shape: {error}") from error

    def _feed(self, body: Any) -> Installation | None:
        version, name, *rest = body
        if version not in (_MARKER_VERSION, _REDACTED_VERSION):
            raise ValueError(f"version {version!r} of a marker")
        self.met_redacted |= version == _REDACTED_VERSION
        if name == "install":
            kind, missing, header, base, compared = rest
            self._building = Installation(
                Kind(kind),
                decode_header(header),
                State(SHAPES) if self._local is None else self._local.beside(),
                VersionVector.from_flat(base),
                VersionVector.from_flat(compared),
            )
            self._missing = missing
        else:
            self._part(name, *rest)
        if self._missing:
            return None
        done, self._building = self._building, None
        if done is not None:
            done.state.vector = done.header.vector.copy()
        return done

    def _part(self, name: str, content: Any) -> None:
        """Add a part of the installation that is being decoded; raises ``ValueError``."""
        building = self._building
        if building is None:
            raise ValueError(f"a {name!r} part without its beginning")
        if name == "chunk" and self._local is None:
            load_chunk(State(SHAPES), content)
        elif name == "chunk":
            load_packed(building.state, content, check=False)
        elif name == "wanted":
            building.wanted.update(dots_from_flat(content))
        elif name == "dropped":
            building.dropped.update(dots_from_flat(content))
        elif name == "batch":
            batch = decode_batch(content, known_fields=NESTED, from_log=True)
            building.batches.append(batch)
        else:
            raise ValueError(f"a part called {name!r}")
        self._missing -= 1


def flat_dots(dots: Iterable[int]) -> list[Any]:
    """Return sorted dots as ``[[replica, step, step, …], …]``: sequences as differences."""
    runs: list[list[int]] = []
    previous = -1
    for dot in dots:
        if not runs or dot >> SEQUENCE_BITS != previous >> SEQUENCE_BITS:
            runs.append([dot >> SEQUENCE_BITS, dot & SEQUENCE_MASK])
        else:
            runs[-1].append(dot - previous)
        previous = dot
    return runs


def dots_from_flat(runs: Any) -> list[int]:
    """Decode the result of ``flat_dots``; raises ``ValueError`` or ``TypeError``."""
    dots: list[int] = []
    for replica, *steps in runs:
        if set(map(type, (replica, *steps))) != {int} or not 0 < replica <= SEQUENCE_MASK:
            raise ValueError("a list of dots is malformed")
        dot = replica << SEQUENCE_BITS
        for step in steps:
            dot += step
            if step < 1 or dot >> SEQUENCE_BITS != replica:
                raise ValueError("a list of dots is malformed")
            dots.append(dot)
    return dots


# ------------------------------------------------------------------ staging


class InstallationStage:
    """Stages an installation into a flight, a slice at a time.

    No other flight may publish meanwhile. If the state changes or is replaced nevertheless,
    ``stands_on`` returns false, and staging has to start again.
    """

    def __init__(self, installation: Installation, state: State, before: Iterator[None]) -> None:
        """``before`` is other work in slices that has to see the state without the installation."""
        self._installation = installation
        self._merge = Merge(state)
        self._digests, self._vector = state.digests, state.vector.copy()
        self._work = chain(before, installation.work(self._merge))

    def stands_on(self, installation: Installation, state: State) -> bool:
        """Return whether this stages the given installation on the current content of a state."""
        return (
            self._installation is installation
            and self._digests is state.digests
            and self._vector == state.vector
        )

    def step(self, tips: Tips) -> Flight | None:
        """Stage the next slice; return ``None``, or the flight if none is left."""
        if next(self._work, self) is None:
            return None
        installation = self._installation
        flight = Flight(self._merge, installation.vector(self._vector))
        flight.markers = installation.markers()
        flight.tips = installation.tips(tips)
        flight.installation = installation
        return flight
