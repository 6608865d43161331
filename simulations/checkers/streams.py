"""Checks that every node holds every event of each stream, in an order that extends causality.

The state of a stream is only its latest events, so no digest covers the others: a lost event would
not be noticed by a comparison of states. The expected events are those that clients published, as
far as the node's vector covers them. An event may lack only if a cut covers it, or while a gap
before it is not filled yet. At the end no gap may be left. Each event must be held as it was
published. In the canonical order all nodes show the same sequence, each as far as it is final
there. A view, kept since the process started, must equal a replay in that order.

A policy cuts a call only together with an answer, unless it has waited for days, and cuts no event
that a group has not read or a member lacks.

Of the copies that a retry has left of an event, a view has the first in canonical order, and a
consumer any. The others may lack once one is cut or archived.

Streams with events of erased subjects are left out: see ``erasure``.

What a group has committed as read, a consumer must have taken, unless it was cut. A client never
takes an event again after its own commit of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from crdtmem.api.streams.views import ViewCache, view
from crdtmem.crdt.batch import KeyPlace, SpaceName
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import SUBJECTS, pack_dot, parse_dot, unpack_dot
from crdtmem.crdt.streams.event import (
    Event,
    EventPage,
    EventRow,
    answered_by,
    order_of,
    with_answered,
)
from crdtmem.crdt.streams.fields import BEGIN, EVENT
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.runtime.streams import retention
from crdtmem.store.streams.archive import extent_of
from crdtmem.store.streams.table import EventTable
from simulations.checkers.base import NewItems, SampledChecker, is_quiet
from simulations.checkers.event_copies import copies_of
from simulations.checkers.operations import Delta, Operations, Places, place_of
from simulations.fact_agents import event_reader
from simulations.ground_truth import History
from simulations.node import Machine
from simulations.world import World

_ALL = 1 << 30
_Copies = dict[int, list[int]]


class Streams(SampledChecker):
    """Checks the events, order, cuts, views and consumer groups of all streams."""

    name = "streams"
    about = "every node holds every event of each stream, in causal order, and views equal a replay"
    looks = 0.03

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._operations = history.index(Operations)
        self._places = history.index(Places)
        self._new_batches = NewItems(history.log)
        self._kept: dict[tuple[str, int, KeyPlace], ViewCache] = {}
        # By place, the events that any node has shown as final, by their rank.
        self._final: dict[KeyPlace, set[tuple[int, int]]] = {}

    def published(self, machine: Machine) -> None:
        """Check new cuts at once, and the node at random moments."""
        for batch in self._new_batches:
            for segment in batch.segments:
                if segment.datatype == StreamType.code and "i" not in segment.stamp.metadata:
                    for dot, key, field, _, _ in segment.deltas():
                        if field == BEGIN:
                            self._check_cut((segment.space, segment.datatype, key), dot)
        super().published(machine)

    def removed(self, machine: Machine) -> None:
        """Drop the machine's views."""
        self._kept = {key: kept for key, kept in self._kept.items() if key[0] != machine.name}

    def look(self, machine: Machine) -> None:
        """Compare the events of a node with those that its vector covers."""
        if self.history.forked or not is_quiet(machine):
            return
        self._operations.update()
        vector = machine.engine.state.vector
        for place in self._operations.places():
            space, datatype, name = place
            if datatype != StreamType.code or place in self._operations.unchecked:
                continue
            page = _events(machine, space, name)
            begin = self._begin(place, vector)
            published = self._events(place)
            copies, gone = (
                copies_of(published.values()),
                extent_of(machine.engine.state, space, name),
            )
            optional = {dot for dot, same in copies.items() if any(map(begin.covers, same))}
            archived = {
                dot
                for dot, same in copies.items()
                if any(map(gone.end.covers, same[: same.index(dot)]))
            }
            self._check_final(machine, place, begin, copies)
            rows = {pack_dot(row.replica, row.sequence): row.data for row in page.rows}
            if len(rows) < len(page.rows):
                raise self.fail(f"the stream {name} shows an event twice", machine)
            held = [dot for dot in rows if not begin.covers(dot)]
            for dot in held:
                if dot not in published or not _is_written(rows[dot], published[dot], copies):
                    message = f"the stream {name} shows another {unpack_dot(dot)} than was written"
                    raise self.fail(message, machine)
            ranks = {dot: rank for rank, dot in enumerate(held)}
            for applied in self._operations.at(place):
                names = [asked.name for asked in applied.asked if asked.place == place]
                if not applied.is_in(vector) or "publish" not in names:
                    continue
                dots = [*range(applied.first, applied.first + applied.count)]
                if applied.is_rescue or names != ["publish"] * len(applied.asked):
                    # The other operations of the transaction, or a rescue's mark, have dots too.
                    dots = [dot for dot in dots if dot in published]
                dots = [
                    dot
                    for dot in dots
                    if not begin.covers(dot) and dot not in optional and dot not in archived
                ]
                lacking = [dot for dot in dots if dot not in ranks]
                if lacking and not page.stuck:
                    message = f"the event {unpack_dot(lacking[0])} of the stream {name} is lost"
                    raise self.fail(message, machine)
                if lacking or not dots:
                    continue
                before = [dot for dot in held[ranks[dots[0]] :] if applied.basis.covers(dot)]
                if before:
                    message = f"the stream {name} shows {unpack_dot(before[0])} after its effect"
                    raise self.fail(message, machine)
            if not page.stuck and machine.replica.writable:
                canonical = sorted(held, key=lambda dot: (published[dot].stamp.order, dot))
                later = {
                    dot
                    for dot, same in copies.items()
                    if any(one in ranks for one in same[: same.index(dot)])
                }
                folded = [dot for dot in self._view(machine, place) if dot not in optional]
                if folded != [dot for dot in canonical if dot not in later and dot not in optional]:
                    raise self.fail(f"a view of the stream {name} differs from a replay", machine)

    def _begin(self, place: KeyPlace, vector: VersionVector | None = None) -> VersionVector:
        """Return what the cuts of a stream cover, of those within a vector if given."""
        begin = VersionVector()
        for delta in self._places.deltas(*place):
            if delta.field == BEGIN and (vector is None or vector.covers(delta.dot)):
                begin.join(VersionVector.from_flat(delta.value))
        return begin

    def _events(self, place: KeyPlace) -> dict[int, Delta]:
        """Return all events that were ever published to a stream."""
        deltas = self._places.deltas(*place)
        return {one.dot: one for one in deltas if one.field == EVENT and not one.removes_only}

    def _check_final(
        self, machine: Machine, place: KeyPlace, begin: VersionVector, copies: _Copies
    ) -> None:
        """Check that the causally stable events of a stream are in canonical order at a node.

        They must also match the stable events seen at any node before, apart from events that were
        cut.
        """
        stable = machine.engine.epoch.stable_vector(machine.engine.state.vector)
        shown = [
            (order_of(row.data), pack_dot(row.replica, row.sequence))
            for row in _events(machine, place[0], place[2], begin, stable).rows
        ]
        if shown != sorted(set(shown)):
            raise self.fail(f"the stream {place[2]} is not in canonical order", machine)
        known = self._final.setdefault(place, set())
        end = min(max(shown, default=(0, 0)), max(known, default=(0, 0)))
        cut = self._begin(place)
        for rank in known.symmetric_difference(shown):
            same = copies.get(rank[1], [rank[1]])
            if rank <= end and same[0] == rank[1] and not any(map(cut.covers, same)):
                message = f"the stream {place[2]} is final without {unpack_dot(rank[1])} at a node"
                raise self.fail(message, machine)
        known.update(shown)

    def _view(self, machine: Machine, place: KeyPlace) -> list[int]:
        """Return the events of a stream in the order in which a view has folded them."""
        read = partial(event_reader(machine).read, place[0], place[2])
        kept = self._kept.setdefault((machine.name, machine.run_number, place), {})
        try:
            # Nothing that is read here waits.
            view(kept, _with_event_dots, read).send(None)
        except StopIteration as ended:
            folded: list[int] = ended.value
        return folded

    def _check_cut(self, place: KeyPlace, dot: int) -> None:
        """Check that a retention cut removed no event that is still needed.

        An event is needed if a member lacks it, a group has not read it, or it is a recent call
        whose answer is not cut too.
        """
        deltas = self._places.deltas(*place)
        cuts = {one.dot: VersionVector.from_flat(one.value) for one in deltas if one.field == BEGIN}
        events = self._events(place).values()
        (delta,) = (one for one in deltas if one.dot == dot)
        cut, before = cuts[dot], VersionVector()
        for former in delta.superseded:
            before.join(cuts.get(former, {}))
        answered = {one.value[4] for one in events if len(one.value) > 4 and cut.covers(one.dot)}
        copies = copies_of(events)
        answered |= {
            str(unpack_dot(dot)) for one in answered for dot in copies.get(parse_dot(one) or 0, ())
        }
        since_us = delta.stamp.physical_us - retention.ANSWER_DAYS * retention._DAY_US
        batch: Any = self.history.batch_of(dot)
        basis = self.history.context(batch)
        groups = _group_positions(self._places.live(*place, basis).values())
        members = {
            member
            for machine in self.world.up()
            if machine.engine.replica_id == batch.header.replica
            for member in machine.engine.epoch.members & basis.keys()
        }
        for event in events:
            # An earlier cut of a copy has taken the event with it.
            if not cut.covers(event.dot) or any(
                map(before.covers, copies.get(event.dot, [event.dot]))
            ):
                continue
            name, is_call = unpack_dot(event.dot), event.value[1:2] == ("call",)
            if is_call and event.stamp.physical_us > since_us and str(name) not in answered:
                raise self.fail(f"the call {name} was cut without its answer")
            for node in self.history.views.values():
                if node.replica in members and not node.durable.covers(event.dot):
                    raise self.fail(f"the event {name} was cut, but {node.machine} lacks it")
            for group, position in groups.items():
                if not position.covers(event.dot):
                    raise self.fail(f"the event {name} was cut, unread by the group {group!r}")

    def finished(self) -> None:
        """Check every running node, that none lacks events any more, and all groups."""
        super().finished()
        if self.history.forked:
            return
        for machine in self.world.up():
            if len(machine.engine.sync.events):
                raise self.late("events before a snapshot never arrived", machine)
        self._check_groups()

    def _check_groups(self) -> None:
        taken: dict[tuple[KeyPlace, str], set[int]] = {}
        for call in self.history.calls:
            if call.step.kind == "consume":
                place, group = place_of(call.step.arguments, "stream"), f"client {call.client}"
                dots = [parse_dot(event.dot) or 0 for event in call.taken]
                taken.setdefault((place, group), set()).update(dots)
                committed = _group_positions(self._places.live(*place, call.demanded).values())
                if group in committed and (again := list(filter(committed[group].covers, dots))):
                    message = f"{unpack_dot(again[0])} came again after {group} had committed it"
                    raise self.fail(message, call.machine)
        for (place, group), got in taken.items():
            cut = self._begin(place)
            events = self._events(place)
            copies = copies_of(events.values())
            left = [
                dot
                for dot in events
                if not any(one in got or cut.covers(one) for one in copies.get(dot, [dot]))
            ]
            for delta in self._places.deltas(*place):
                position = _group_positions([delta]).get(group, VersionVector())
                if skipped := list(filter(position.covers, left)):
                    raise self.fail(f"{group} never got {unpack_dot(skipped[0])}, but committed it")


def _group_positions(deltas: Iterable[Delta]) -> dict[str, VersionVector]:
    """Return each consumer group's position, computed from the live deltas of a stream."""
    positions: dict[str, VersionVector] = {}
    for delta in deltas:
        if type(delta.field) is str and delta.field.startswith("g") and not delta.removes_only:
            joined = positions.setdefault(delta.field[1:], VersionVector())
            joined.join(VersionVector.from_flat(delta.value))
    return positions


def _is_written(data: bytes, delta: Delta, copies: _Copies) -> bool:
    """Return whether a row holds an event; an archived answer may name another copy."""
    written = EventRow((), "", 0, 0, pack(_written(delta)))
    named = copies.get(parse_dot(answered_by(written.data)) or 0, ())
    allowed = [written, *[with_answered(written, str(unpack_dot(dot))) for dot in named]]
    return data in [row.data for row in allowed]


def _written(delta: Delta) -> tuple[Any, ...]:
    stamp, identity = delta.stamp, delta.stamp.metadata.get("i")
    subjects = [stamp.metadata[SUBJECTS]] if SUBJECTS in stamp.metadata else []
    shared = stamp.order, stamp.physical_us, stamp.region, stamp.author
    return *shared, identity, delta.value, *subjects


def _with_event_dots(state: list[int] | None, events: Sequence[Event]) -> list[int]:
    return [*(state or ()), *(parse_dot(event.dot) or 0 for event in events)]


def _events(
    machine: Machine,
    space: SpaceName,
    name: str,
    after: VersionVector | None = None,
    stable: VersionVector | None = None,
) -> EventPage:
    """Return the events of a node beyond a vector, the archived ones first."""
    assert machine.store is not None
    assert machine.executor is not None
    extent = extent_of(machine.engine.state, space, name)
    older = extent._replace(begin=after or VersionVector())
    archived = machine.executor.archive.latest(older, "", _ALL)
    held = older.begin.copy()
    held.join(extent.end)
    read = partial(EventTable.read, space=space, stream=name, after=held, stable=stable)
    page = machine.store.read_events(partial(read, limit=_ALL, limit_bytes=_ALL))
    return replace(page, rows=[*archived, *page.rows])
