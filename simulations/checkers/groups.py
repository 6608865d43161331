"""Checks what shared consumer groups promise, against what their consumers have handled.

* Nothing is skipped: an event that a written position covers was handled before, or rejected.
* Order per key: an event is handled only after each event of its key that its publisher's node had.
* No write sets a bucket back from a position that its replica had.
* A transaction counts no event, and a rejection copies none, that one before it at its replica did.

Any copy of a retried publication stands for the others. Positions are read from the deltas, without
the code that writes them. Worlds with a forked replica id are not checked.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import permutations

from crdtmem.crdt.batch import KeyPlace
from crdtmem.crdt.codec import pack, thaw
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, parse_dot, unpack_dot
from crdtmem.crdt.streams.event import BUCKETS, bucket_of_row
from crdtmem.crdt.version_vector import VersionVector
from simulations.checkers.base import Checker
from simulations.checkers.event_copies import copies_of
from simulations.checkers.operations import Applied, Delta, Operations, Places, place_of
from simulations.ground_truth import History
from simulations.group_steps import GROUP, HandledEvents
from simulations.world import World

_FLOOR, _PROGRESS = "g" + GROUP, "p" + GROUP


class Groups(Checker):
    """Checks the shared group of each stream, at the end of a run."""

    name = "groups"
    about = "a shared group skips no event, keeps the order of each key, and counts an event once"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._operations, self._places = history.index(Operations), history.index(Places)
        self._record = history.index(HandledEvents)

    def finished(self) -> None:
        """Check each stream that a ``share`` step has named."""
        steps = [call.step for call in self.history.calls if call.step.kind == "share"]
        if self.history.forked or not steps:
            return
        self._operations.update()
        for place in sorted({place_of(step.arguments, "stream") for step in steps}):
            events = {one.dot: one for one in _entries(self._places.deltas(*place), "e")}
            copies = copies_of(events.values())
            # The rank among all handlings, and the time, of the first one of each event.
            first = dict.fromkeys(self._rejected(place, copies), (-1, 0))
            for rank, (dot, call) in enumerate(self._record.handled):
                for copy in copies.get(dot, [dot]):
                    first.setdefault(copy, (rank, call.at_us))
            self._check_positions(place, events, first)
            self._check_order(events, first)
            self._check_counted_once(place)

    def _rejected(self, place: KeyPlace, copies: dict[int, list[int]]) -> Iterator[int]:
        """Yield the rejected events and their copies, and check that none was rejected again."""
        published = _entries(self._places.deltas(*place[:2], f"{place[2]}.rejected"), "e")
        by_event: dict[int, list[Delta]] = {}
        # A rescue publishes a copy again, without the mark in the group.
        for delta in [one for one in published if "r" not in one.stamp.metadata]:
            by_event.setdefault(parse_dot(thaw(delta.value[3])["dot"]) or 0, []).append(delta)
        for dot, deltas in by_event.items():
            for one, other in permutations(deltas, 2):
                if self._basis(other.dot).covers(one.dot):
                    raise self.fail(f"the event {unpack_dot(dot)} was rejected again")
            yield from copies.get(dot, [dot])

    def _basis(self, dot: int) -> VersionVector:
        """Return what the writer of a delta had joined or staged before it."""
        batch = self.history.batch_of(dot)
        assert batch is not None
        basis = VersionVector(self.history.context(batch))
        basis[dot >> SEQUENCE_BITS] = (dot & SEQUENCE_MASK) - 1
        return basis

    def _check_positions(
        self, place: KeyPlace, events: dict[int, Delta], first: dict[int, tuple[int, int]]
    ) -> None:
        deltas = {delta.dot: delta for delta in self._places.deltas(*place)}
        uncovered = {dot: _bucket(event) for dot, event in events.items()}
        # In the order of the history, the first write that covers an event is the one to blame.
        for applied in self._operations.at(place):
            own = map(deltas.get, range(applied.first, applied.first + applied.count))
            for delta in [one for one in own if one and one.field in (_FLOOR, _PROGRESS)]:
                reached, machine = _positions(delta), applied.call.machine
                for former in [_positions(deltas[dot]) for dot in delta.superseded]:
                    if not all(map(VersionVector.dominates, reached, former, strict=False)):
                        raise self.fail(f"{unpack_dot(delta.dot)} sets a bucket back", machine)
                for dot in [
                    dot for dot, bucket in uncovered.items() if reached[bucket].covers(dot)
                ]:
                    del uncovered[dot]
                    if dot not in first or first[dot][1] > applied.call.at_us:
                        message = f"{unpack_dot(dot)} was committed, but nobody had handled it"
                        raise self.fail(message, machine)

    def _check_order(self, events: dict[int, Delta], first: dict[int, tuple[int, int]]) -> None:
        by_key: dict[str, list[int]] = {}
        for dot, event in events.items():
            by_key.setdefault("".join(event.value[2:3]), []).append(dot)
        for rank, (dot, call) in enumerate(self._record.handled):
            key = "".join(events[dot].value[2:3]) if dot in events else ""
            for earlier in filter(self._basis(dot).covers, by_key[key]) if key else ():
                if earlier not in first or first[earlier][0] > rank:
                    message = (
                        f"{unpack_dot(dot)} was handled before {unpack_dot(earlier)}, of {key!r}"
                    )
                    raise self.fail(message, call.machine)

    def _check_counted_once(self, place: KeyPlace) -> None:
        counts: dict[int, list[Applied]] = {}
        for applied in self._operations.at(place):
            for dot in dict.fromkeys(self._record.counted.get(applied.operation_id, ())):
                counts.setdefault(dot, []).append(applied)
        for dot, transactions in counts.items():
            for one, other in permutations(transactions, 2):
                if other.saw(one):
                    raise self.fail(f"{unpack_dot(dot)} was counted again", other.call.machine)


def _entries(deltas: Iterable[Delta], field: str) -> list[Delta]:
    return [delta for delta in deltas if delta.field == field and not delta.removes_only]


def _positions(delta: Delta) -> list[VersionVector]:
    """Return the position of each bucket in a delta of a group's floor or progress."""
    positions = [VersionVector()] * BUCKETS
    rows = (
        [] if delta.removes_only else [(-1, delta.value)] if delta.field == _FLOOR else delta.value
    )
    for mask, flat, *_ in rows:
        position = VersionVector.from_flat(flat)
        positions = [position if mask >> at & 1 else one for at, one in enumerate(positions)]
    return positions


def _bucket(event: Delta) -> int:
    data = pack((0, 0, "", "", event.stamp.metadata.get("i"), event.value))
    return bucket_of_row(*unpack_dot(event.dot), data)
