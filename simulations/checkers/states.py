"""Checkers that compare a replica's state with the history, its log, and other replicas."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from crdtmem.crdt.batch import Batch, KeyPlace, Tips
from crdtmem.crdt.datatypes import DATATYPES, DATATYPES_BY_CODE, SHAPES
from crdtmem.crdt.dot_hashes import hash_dots
from crdtmem.crdt.entries import SEQUENCE_BITS, as_siblings, unpack_dot
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.resolvers import RESOLVERS
from crdtmem.crdt.snapshot import encode_chunks, load_chunk
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import CrdtmemError, StoreError
from crdtmem.replica.effects import Alarm
from crdtmem.replica.install_snapshot import Installation, Kind
from crdtmem.replica.read_results import SpaceReader, entries_of_place
from crdtmem.replication.snapshot_receive import _WRONG_DIGEST
from crdtmem.runtime.recovery import rederive
from crdtmem.testing.world.event_heap import EPOCH_US
from simulations.checkers.base import (
    Checker,
    SampledChecker,
    identity_of,
    is_quiet,
    lacks_lost_entry,
    lost_entries,
    must_be_equal,
    slots_of,
)
from simulations.ground_truth import History
from simulations.node import Machine
from simulations.world import World

_LANE: Final = (1 << 64) - 1
_NAMED: Final = 5


class Model:
    """The live dots at a vector according to the history, and their digest."""

    __slots__ = ("_history", "_superseded_early", "lanes", "live", "vector")

    def __init__(self, history: History) -> None:
        self._history = history
        self._superseded_early: set[int] = set()
        self.live: set[int] = set()
        self.vector = VersionVector()
        self.lanes = (0, 0)

    def advance(self, vector: Mapping[int, int], tips: Tips | None = None) -> None:
        """Move the model to a vector that covers its current one."""
        added: list[int] = []
        superseded: list[int] = []
        for batch in self._history.between(self.vector, vector, tips):
            adds, drops = self._history.effects(batch)
            added += adds
            superseded += drops
        self.vector = VersionVector(vector)
        before = self.live
        # A dot that is superseded before it arrives, against causal delivery, never becomes live.
        self._superseded_early.update(dot for dot in superseded if not self.vector.covers(dot))
        fresh = set(added).difference(superseded, self._superseded_early)
        dropped = before.intersection(superseded)
        before -= dropped
        before |= fresh
        plus, minus = hash_dots(fresh), hash_dots(dropped)
        first, second = self.lanes
        self.lanes = ((first + plus[0] - minus[0]) & _LANE, (second + plus[1] - minus[1]) & _LANE)


class Oracle(Checker):
    """Checks that a replica's live dots are exactly those that the deltas up to its vector leave.

    A replica that lost, kept or restored an entry by mistake looks like any other, and two replicas
    with the same defect agree. So ``Model`` computes the live dots from the history alone: an entry
    is live if the vector covers its delta and no covered delta supersedes it. Each node has a model
    that follows its vector. At random moments, after every start and at the end, their digests are
    compared. If they differ, the message names the dots that were lost, came back, or lie beyond
    the vector.

    The model shares no code with the join. It costs one set operation per delta and node.
    """

    name = "oracle"
    about = "a replica's live dots are exactly those that the deltas up to its vector leave"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._models: dict[str, Model] = {}

    def started(self, machine: Machine) -> None:
        """Start a new model, and compare it with the recovered state."""
        self._models[machine.name] = Model(self.history)
        self._compare(machine)

    def removed(self, machine: Machine) -> None:
        """Drop the machine's model."""
        self._models.pop(machine.name, None)

    def published(self, machine: Machine) -> None:
        """Compare the node with its model, at random moments."""
        if self.is_drawn():
            self._compare(machine)

    def finished(self) -> None:
        """Compare every running node with its model."""
        for machine in self.world.up():
            self._compare(machine)

    def _compare(self, machine: Machine) -> None:
        model, state = self._models[machine.name], machine.engine.state
        beyond = self.history.unknown(state.vector)
        if beyond:
            replica, last = next(iter(beyond.items()))
            written = self.history.last(replica)
            message = f"the vector has {replica:016x}:{last}, but only {written} were ever durable"
            raise self.fail(message, machine)
        model.advance(state.vector, machine.replica.tips)
        if state.digest() == model.lanes or lacks_lost_entry(self.history, machine):
            return
        held = {entry[0] for _, _, _, entry in state.entries()}
        twins = _spared_twins(self.history, machine, held - model.live)
        if not twins or held - twins != model.live:
            raise self.fail(_difference(held - twins, model, state.vector), machine)


def _spared_twins(history: History, machine: Machine, surplus: set[int]) -> set[int]:
    """Return those of some dots whose supersession is meant for their id's other history.

    Two histories of a cloned id use one dot at two keys. A removal at one key leaves the other.
    """
    state = machine.engine.state
    twins = {
        (entry[0], table.space, table.datatype, key, field)
        for table, key, field, entry in state.entries()
        if entry[0] in surplus and entry[0] >> SEQUENCE_BITS in history.forked
    }
    written, superseded = set[tuple[Any, ...]](), set[tuple[Any, ...]]()
    for batch in history.between({}, state.vector, machine.replica.tips) if twins else ():
        for segment in batch.segments:
            for dot, key, field, _, gone in segment.deltas():
                place = segment.space, segment.datatype, key, field
                written.add((dot, *place))
                superseded.update([(one, *place) for one in gone])
    return {dot for dot, *_ in (twins & written) - superseded}


def _difference(held: set[int], model: Model, vector: VersionVector) -> str:
    """Describe how the dots of a replica differ from the model."""
    parts = []
    if lost := model.live - held:
        parts.append(f"lost {named(lost)}")
    surplus = held - model.live
    if back := {dot for dot in surplus if vector.covers(dot)}:
        parts.append(f"came back {named(back)}")
    if early := surplus - back:
        parts.append(f"beyond its vector {named(early)}")
    return "; ".join(parts) or "the entries are right, but their digest is not"


def named(dots: Iterable[int]) -> str:
    """Return dots as text: the first few, and the number of the others."""
    listed = sorted(dots)
    text = ", ".join(str(unpack_dot(dot)) for dot in listed[:_NAMED])
    return text if len(listed) <= _NAMED else f"{text} and {len(listed) - _NAMED} more"


_READS: Final = 0.2
_SAMPLE: Final = 30
_LATER_US: Final = 3_600_000_000
_RESOLVED: Final = frozenset(DATATYPES[name].code for name in ("register", "multi_value", "map"))
Answers = dict[str, Any]


class Agreement(Checker):
    """Checks that replicas with equal vectors have equal digests and give equal answers.

    Replicas with the same dots may still answer differently: by another value under a dot, another
    order, or a resolver that depends on more than the siblings. At random moments, a node's digest
    and a sample of its keys are compared with all nodes of the same vector. At the end, every key
    is read on every node with every resolver, at several times if it holds entries that expire.

    Nodes that joined different histories of a forked replica id are not compared.
    """

    name = "agreement"
    about = "equal vectors imply equal digests, and equal reads of every key by every resolver"

    def published(self, machine: Machine) -> None:
        """Compare the node with all nodes of the same vector, at random moments."""
        if not self.is_drawn():
            return
        for other in self.world.up():
            if other is not machine and must_be_equal(self.history, machine, other):
                self._compare_digests(machine, other)
                if self.is_drawn(_READS):
                    keys = _keys(machine)
                    chosen = self._random.sample(keys, min(_SAMPLE, len(keys)))
                    self._compare_reads(machine, [other], chosen, (self.world.kernel.now_us,))

    def finished(self) -> None:
        """Compare all nodes with the first one: digests, keys and every reading."""
        machines = list(self.world.up())
        if not machines:
            return
        first, *others = machines
        now_us = self.world.kernel.now_us
        moments = (EPOCH_US, now_us, now_us + _LATER_US)
        for other in others:
            if must_be_equal(self.history, first, other):
                self._compare_digests(first, other)
                ours, theirs = _keys(first), _keys(other)
                if ours != theirs:
                    differing = sorted(set(ours) ^ set(theirs))
                    raise self.fail(f"it and {other.name} hold different keys: {differing}", first)
        self._compare_reads(first, others, _keys(first), moments)

    def _compare_digests(self, machine: Machine, other: Machine) -> None:
        if machine.engine.state.digest() != other.engine.state.digest():
            message = f"it and {other.name} have equal vectors, but different digests"
            raise self.fail(message, machine)

    def _compare_reads(
        self,
        machine: Machine,
        others: Iterable[Machine],
        keys: Iterable[KeyPlace],
        moments: Sequence[int],
    ) -> None:
        others = [other for other in others if must_be_equal(self.history, machine, other)]
        for place in keys:
            for now_us in moments if _expires(machine, place) else moments[-1:]:
                ours = self._readings(machine, place, now_us)
                for other in others:
                    theirs = self._readings(other, place, now_us)
                    if ours != theirs:
                        raise self.fail(_differing_answer(place, ours, theirs, other.name), machine)

    def _readings(self, machine: Machine, place: KeyPlace, now_us: int) -> Answers:
        """Return all answers of a node about one key, by name."""
        space, code, key = place
        kind = DATATYPES_BY_CODE[code]
        held = slots_of(machine, space, code).get(key)
        reader = SpaceReader(now_us, machine.replica.policy(space))
        entries = entries_of_place(held, nested=kind.nested, reader=reader)
        conflicts = sorted(repr(field) for field, _ in kind.conflicts(held, reader))
        answers: Answers = {
            # As text, here and below: NaN is not equal to itself.
            "value": repr(kind.value(held, reader)),
            "exists": kind.exists(held, reader),
            "also": kind.also(held, reader),
            # ``repr`` also tells 1 from True, which are equal.
            "entries": [
                (dot, repr(value), identity_of(stamp, self.history))
                for dot, value, stamp in entries
            ],
            "conflicts": conflicts,
        }
        if code in _RESOLVED and conflicts:
            for name, version in RESOLVERS:
                resolved = SpaceReader(now_us, Policy(name, version))
                answers[f"{name}@{version}"] = repr(kind.value(held, resolved))
        return answers


def _differing_answer(place: KeyPlace, ours: Answers, theirs: Answers, other: str) -> str:
    """Describe the first answer in which two nodes differ."""
    what = next(name for name in ours | theirs if ours.get(name) != theirs.get(name))
    return f"{place}, {what}: {ours.get(what)!r:.200} here, {theirs.get(what)!r:.200} on {other}"


def _expires(machine: Machine, place: KeyPlace) -> bool:
    """Return whether a node holds an entry of this key that expires."""
    space, code, key = place
    held = slots_of(machine, space, code).get(key)
    slots = held.values() if DATATYPES_BY_CODE[code].nested and held else [held]
    return any(entry[2].expires_at_us is not None for slot in slots for entry in as_siblings(slot))


def _keys(machine: Machine) -> list[KeyPlace]:
    """Return the place of every key that a node holds, sorted."""
    tables = machine.engine.state.tables
    return sorted((*place, key) for place in tables for key in slots_of(machine, *place))


_LOOKS = 0.002


class Joins(Checker):
    """Checks that the join of two whole states equals the state of the joined vectors.

    A new node receives a snapshot, other nodes receive deltas, and both must end up equal. At rare
    random moments, one node's state is written as a snapshot, read back, and joined with a copy of
    another node's state by the production code for installations. The result must hold exactly the
    entries that are live at the joined vector by the history. A second join must change nothing.

    The nodes themselves are not changed. Worlds with a forked replica id are not checked.
    """

    name = "joins"
    about = "the join of two states is the state of the joined vectors"

    def published(self, machine: Machine) -> None:
        """Join the node's state with that of a node with another vector, at rare moments."""
        if self.history.forked or not self.is_drawn(_LOOKS):
            return
        vector = machine.engine.state.vector
        others = [m for m in self.world.up() if m.engine.state.vector != vector]
        others = [m for m in others if not lacks_lost_entry(self.history, m)]
        if others and not lacks_lost_entry(self.history, machine):
            self._join(machine, self._random.choice(others))

    def finished(self) -> None:
        """Join the states of two nodes, which are equal by now."""
        machines = list(self.world.up())
        if len(machines) > 1 and not self.history.forked:
            self._join(machines[0], machines[1])

    def _join(self, machine: Machine, other: Machine) -> None:
        theirs = other.engine
        installation = Installation(Kind.WHOLE, theirs.snapshot_header(), _copy(theirs.state))
        joined = _copy(machine.engine.state)
        for _ in range(2):
            vector = installation.vector(joined.vector)
            installation.overlay(joined).publish()
            joined.vector = vector
        model = Model(self.history)
        model.advance(joined.vector)
        held = {entry[0] for _, _, _, entry in joined.entries()}
        if held != model.live:
            message = (
                f"joined with {other.name}'s state it lacks {named(model.live - held)} "
                f"and holds {named(held - model.live)}, which is superseded"
            )
            raise self.fail(message, machine)
        if joined.digest() != model.lanes:
            raise self.fail(f"joined with {other.name}'s state its digest is wrong", machine)


def _copy(state: State) -> State:
    """Return a copy of a state that went through a snapshot."""
    copy = State(SHAPES)
    for chunk in encode_chunks(state):
        load_chunk(copy, chunk)
    copy.vector = state.vector.copy()
    copy.rebuild_derived()
    return copy


class Snapshots(Checker):
    """Checks that the entries of each snapshot match its digest, in worlds that pack.

    A receiver refuses a snapshot that does not, and asks again. That hides a sender's defect, such
    as a chunk that is sent after its table has changed, until a busy cluster admits no newcomer.

    Worlds with a forked replica id are not checked.
    """

    name = "snapshots"
    about = "the entries of each snapshot match its digest, also if its tables were packed"

    def alarmed(self, machine: Machine, alarm: Alarm) -> None:
        """Fail if a large snapshot was refused for its digest."""
        self._check(machine, alarm.message)

    def disconnected(self, machine: Machine, error: CrdtmemError) -> None:
        """Fail if a small snapshot was refused for its digest."""
        self._check(machine, error.message)

    def _check(self, machine: Machine, message: str) -> None:
        packs = self.world.config.unpacked_bytes is not None
        if packs and _WRONG_DIGEST in message and not self.history.forked:
            raise self.fail(f"it has received {_WRONG_DIGEST}", machine)


class Repair(Checker):
    """Checks that a lost entry returns, and that no entry is dropped that was not superseded.

    The fault ``lost_entry`` removes an entry from one replica's memory and store, like a defect
    would. The other replicas must restore it there. They must not drop it as well, because absence
    proves nothing. Each repair reports which entries it restored and dropped. By the history,
    dropped entries must be superseded and restored ones live. At the end, every node must hold the
    entries that were lost, unless they were superseded.

    This covers every repair, whichever node started it.
    """

    name = "repair"
    about = "a lost entry returns, and no entry is dropped that was not superseded"

    def alarmed(self, machine: Machine, alarm: Alarm) -> None:
        """Compare a repair's report with the history."""
        if alarm.name != "repaired" or self.history.forked:
            return
        live = self._live(machine)
        names = {str(unpack_dot(dot)): dot for dot in live}
        dropped = [names[text] for text in alarm.details["dropped"] if text in names]
        if dropped:
            message = f"a repair dropped {named(dropped)}, which nothing superseded"
            raise self.fail(message, machine)
        restored = [text for text in alarm.details["restored"] if text not in names]
        if restored:
            message = f"a repair brought back {', '.join(restored)}, which was superseded"
            raise self.fail(message, machine)

    def finished(self) -> None:
        """Fail if a node lacks a lost entry that is still live."""
        lost = {dot for harms in self.history.harms.values() for dot in lost_entries(harms)}
        if not lost or self.history.forked:
            return
        for machine in self.world.up():
            held = {entry[0] for *_, entry in machine.engine.state.entries()}
            if missing := lost & self._live(machine) - held:
                message = f"{named(missing)}, which one node had lost, is missing here too"
                raise self.fail(message, machine)

    def _live(self, machine: Machine) -> set[int]:
        model = Model(self.history)
        model.advance(machine.engine.state.vector, machine.replica.tips)
        return model.live


_MANY_BATCHES: Final = 200


class Resurrection(Checker):
    """Checks that a superseded entry never becomes live again.

    A deleted entry could return through a peer that was away, a snapshot from a lagging node, a
    checkpoint beside a log, or a removal that was collected too early. Per node, the checker
    collects all dots that deltas within its vector supersede. After each publication, the places
    that its deltas changed must not hold those dots. At random moments, after a start and at the
    end, the whole state is searched.

    A dot that is superseded at one vector stays so at every greater one.
    """

    name = "resurrection"
    about = "a superseded entry never becomes live again"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._superseded: dict[str, set[int]] = {}

    def started(self, machine: Machine) -> None:
        """Collect the superseded dots of the recovered vector, and search the state."""
        view = self.history.views[machine.name]
        superseded_dots = self._superseded[machine.name] = set()
        for batch in self.history.between({}, view.vector, view.tips):
            superseded_dots.update(self.history.effects(batch)[1])
        self._check_state(machine)

    def removed(self, machine: Machine) -> None:
        """Drop the machine's superseded dots."""
        self._superseded.pop(machine.name, None)

    def published(self, machine: Machine) -> None:
        """Search the changed places; at random moments and after a snapshot, the whole state."""
        superseded_dots = self._superseded[machine.name]
        news = self.history.views[machine.name].news
        is_much = len(news) > _MANY_BATCHES
        for batch in news:
            gone = self.history.effects(batch)[1]
            superseded_dots.update(gone)
            if gone and not is_much:
                self._check_changed_places(machine, batch)
        if self.is_drawn() or is_much:
            self._check_state(machine)

    def finished(self) -> None:
        """Search the whole state of every running node."""
        for machine in self.world.up():
            self._check_state(machine)

    def _check_changed_places(self, machine: Machine, batch: Batch) -> None:
        state = machine.engine.state
        for segment in batch.segments:
            if segment.superseded is None:
                continue
            table = state.find(segment.space, segment.datatype)
            if table is None:
                continue
            view = table.view()
            for _, key, field, _, superseded in segment.deltas():
                held = as_siblings(view.slot(key, field)) if superseded else ()
                for entry in held:
                    if entry[0] in superseded:
                        message = f"{unpack_dot(entry[0])} at {key!r} survives what superseded it"
                        raise self.fail(message, machine)

    def _check_state(self, machine: Machine) -> None:
        superseded_dots = self._superseded[machine.name]
        for table, key, _, entry in machine.engine.state.entries():
            dot = entry[0]
            if dot in superseded_dots and not _spared_twins(self.history, machine, {dot}):
                message = f"{unpack_dot(dot)} at {table.space} {key!r} has come back"
                raise self.fail(message, machine)


Content = dict[tuple[Any, ...], tuple[object, ...]]


class StateRebuild(SampledChecker):
    """Checks that the state in memory equals the state that checkpoint and log lead to.

    A state is built by joins over weeks, and rebuilt from the store after a crash. If the two
    differed, a restart would change what users see. At rare random moments without a commit in
    progress, and at the end, the production code of recovery derives the state again. Vector,
    digest and every entry must be equal. Where nodes pack, that also holds for a start that keeps
    all tables packed, and trusts their stored summaries.

    The store is only read, and not opened a second time. Stores that a fault damaged may fail to
    read.
    """

    name = "state_rebuild"
    about = "the state in memory equals the state that checkpoint and log lead to"
    looks = 0.002

    def look(self, machine: Machine) -> None:
        """Derive the node's state from its store, and compare."""
        store = machine.store
        if store is None or not is_quiet(machine):
            return
        try:
            derived = [rederive(store)]
            if machine.engine.state.packing.allowance_bytes is not None:
                derived.append(rederive(store, _pack_all, summaries=True))
        except StoreError as error:
            if self.history.harms.get(machine.name):
                return
            raise self.fail(f"the state cannot be derived: {error}", machine) from error
        for again in derived:
            self._compare(machine, again)

    def _compare(self, machine: Machine, again: State) -> None:
        state = machine.engine.state
        if again.vector != state.vector:
            message = f"the vector is {state.vector}, the store leads to {again.vector}"
            raise self.fail(message, machine)
        held, derived = content(state, self.history), content(again, self.history)
        if held != derived:
            differing = held.keys() ^ derived.keys() or {
                name for name in held if held[name] != derived[name]
            }
            some = sorted(map(repr, differing))[:3]
            raise self.fail(f"{len(differing)} entries differ, such as {some}", machine)
        if again.digest() != state.digest():
            raise self.fail("the entries are equal, but their digests differ", machine)


def _pack_all(state: State) -> None:
    state.packing.allowance_bytes = 0


def content(state: State, history: History) -> Content:
    """Return every entry of a state, by place and dot."""
    return {
        (table.space, table.datatype, key, field, dot): (repr(value), identity_of(stamp, history))
        for table, key, field, (dot, value, stamp) in state.entries()
    }
