"""Checkers of published batches: their entries, order, dots, stamps and collection."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from typing import Any

from crdtmem.crdt.batch import Batch, SpaceName, Tips
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.bounded import BoundedCounterType
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import ERASES, SEQUENCE_BITS, SEQUENCE_MASK, Stamp, unpack_dot
from crdtmem.crdt.facts.turns import MARKER
from crdtmem.crdt.id_records import is_record
from crdtmem.crdt.policy import ERASURES_SPACE, SYSTEM_SPACE, policy_key
from crdtmem.crdt.streams.fields import CUTS
from crdtmem.crdt.table_index import RIGHTS_LABEL
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.membership.rescue import RESCUE_PREFIX
from crdtmem.replica.retried_writes import RETRY_PREFIX
from crdtmem.replica.tasks import SPACE_LABEL
from simulations.checkers.base import Checker, NewItems, identity_of
from simulations.checkers.beliefs import SMALL_STEP_US
from simulations.client_steps import KEYED
from simulations.erasure_steps import record_key
from simulations.ground_truth import Call, History, Written
from simulations.node import Machine
from simulations.world import World

_INTERNAL = (RETRY_PREFIX, RESCUE_PREFIX)
_WHOLE_STATES = 0.002


class Phantoms(Checker):
    """Checks that every entry was written by a client, in that place, and was requested once.

    An entry may have the right dot but a wrong value, place or stamp, after damaged bytes, a
    shifted column or a snapshot with mixed-up origins. So at random moments and at the end, each
    entry of a state is compared with its delta on the writer's disk. Each batch is also checked
    once: every transaction belongs to a client's call, writes only places that the call named, and
    is written at most once per replica.

    Entries of forked replica ids are not checked.
    """

    name = "phantoms"
    about = "every entry was written by a client, in that place, and was asked for once"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._new_batches = NewItems(history.log)
        self._asked: dict[bytes, Call] = {}
        self._new_calls = NewItems(history.calls)
        self._done: set[tuple[int, bytes]] = set()

    def published(self, machine: Machine) -> None:
        """Check new batches, and at rare moments the node's whole state."""
        self._check_new_batches()
        if self.is_drawn(_WHOLE_STATES):
            self._check_state(machine)

    def finished(self) -> None:
        """Check the remaining batches and the state of every running node."""
        self._check_new_batches()
        for machine in self.world.up():
            self._check_state(machine)

    # ------------------------------------------------------------------ states

    def _check_state(self, machine: Machine) -> None:
        history = self.history
        for table, key, field, (dot, value, stamp) in machine.engine.state.entries():
            if dot >> SEQUENCE_BITS in history.forked:
                continue
            found = history.delta(dot)
            if found is None:
                raise self.fail(f"{unpack_dot(dot)} at {key!r} was never written", machine)
            segment, at = found
            name = segment.keys if type(segment.keys) is str else segment.keys[at]
            place = None if segment.fields is None else segment.fields[at]
            if place == 0 and type(place) is int:
                place = dot
            ours = (table.space, table.datatype, key, field)
            theirs = (segment.space, segment.datatype, name, place)
            if ours != theirs or segment.values is None:
                message = f"{unpack_dot(dot)} was written at {theirs}, but is held at {ours}"
                raise self.fail(message, machine)
            written = segment.values[at]
            # As text: 1 equals True, and NaN does not equal itself.
            if repr(written) != repr(value) or _differ(stamp, segment.stamp, history):
                message = (
                    f"{unpack_dot(dot)} at {key!r} was written as {written!r:.80} by "
                    f"{segment.stamp}, but is held as {value!r:.80} by {stamp}"
                )
                raise self.fail(message, machine)

    # ------------------------------------------------------------------ batches

    def _check_new_batches(self) -> None:
        for call in self._new_calls:
            if call.operation_id is not None:
                self._asked[call.operation_id] = call
        for batch in self._new_batches:
            for written in self.history.transactions(batch):
                name = written.operation_id
                if name is not None and not name.startswith(_INTERNAL):
                    self._check_transaction(written, name)

    def _check_transaction(self, written: Written, name: bytes) -> None:
        call = self._asked.get(name)
        dot = unpack_dot(written.first)
        if call is None:
            raise self.fail(f"no client requested {dot}, operation {name!r}")
        if (dot.replica, name) in self._done:
            raise self.fail(f"{dot} is operation {name!r} of {dot.replica:016x} a second time")
        self._done.add((dot.replica, name))
        allowed = _places(call)
        for segment in written.segments:
            if is_record(segment.space, segment.keys, segment.values):
                continue
            keys = {segment.keys} if type(segment.keys) is str else set(segment.keys)
            if segment.space == SYSTEM_SPACE and "r" in written.metadata:
                # A rescue also writes a record of its source: see ``crdtmem.membership.rescue``.
                keys = {key for key in keys if not key.startswith("rescued:")}
            if not keys <= allowed.get((segment.space, segment.datatype), set()):
                message = f"{dot} writes {sorted(keys)} of {segment.space}, without a request"
                raise self.fail(message)


def _differ(stamp: Stamp, written: Stamp, history: History) -> bool:
    return identity_of(stamp, history) != identity_of(written, history)


def _places(call: Call) -> dict[tuple[SpaceName, int], set[str]]:
    """Return the keys that a call may write, by space and datatype."""
    arguments = call.step.arguments
    found: dict[tuple[SpaceName, int], set[str]] = {}
    for space, datatype, key, *_ in arguments.get("operations", ()):
        found.setdefault((tuple(space), DATATYPES[datatype].code), set()).add(key)
    if call.step.kind == "policy":
        code = DATATYPES["register"].code
        key = policy_key(tuple(arguments["space"]))
        found.setdefault((SYSTEM_SPACE, code), set()).add(key)
    elif call.step.kind == "erase":
        assert call.operation_id is not None
        code = DATATYPES["register"].code
        found[ERASURES_SPACE, code] = {record_key(call.operation_id)}
    elif call.step.kind in KEYED or call.step.kind in ("task", "revise"):
        code = DATATYPES[KEYED.get(call.step.kind, arguments.get("datatype", "register"))].code
        found.setdefault((tuple(arguments["space"]), code), set()).add(arguments["key"])
        if call.step.kind == "share":
            found[tuple(arguments["space"]), code].add(arguments["key"] + ".rejected")
        elif call.step.kind == "remember" and arguments["verb"] == "delete":
            found[tuple(arguments["space"]), DATATYPES["set"].code] = {MARKER + arguments["key"]}
    return found


class Delivery(Checker):
    """Checks that published vectors are causally closed, gapless and whole, and never shrink.

    A reply without its question, half a transaction, or a delta joined over a gap are all visible
    as vectors that must not exist. For each publication, the new batches must depend only on
    covered dots, and each replica's sequence must end where a batch ends. By induction the whole
    vector is then closed. A start has no previous publication, so there the full context of each
    last batch is checked. Forked ids get one more check: the new batches must continue, by hash,
    the history that the node had joined before. Each batch is also checked once: it supersedes only
    dots that its writer had joined.
    """

    name = "delivery"
    about = "published vectors are causally closed, gapless and whole, and never shrink"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._new_batches = NewItems(history.log)
        self._before: dict[str, VersionVector] = {}
        self._tips: dict[str, Tips] = {}

    def started(self, machine: Machine) -> None:
        """Check the whole recovered vector."""
        vector = machine.engine.state.vector
        self._require_closed(machine, vector)
        self._before[machine.name] = vector.copy()
        self._tips[machine.name] = self.history.views[machine.name].tips

    def removed(self, machine: Machine) -> None:
        """Drop the machine's last publication."""
        self._before.pop(machine.name, None)
        self._tips.pop(machine.name, None)

    def published(self, machine: Machine) -> None:
        """Check what a publication added to the node's vector."""
        view = self.history.views[machine.name]
        vector, before = view.vector, self._before[machine.name]
        if not vector.dominates(before):
            raise self.fail(f"its vector went from {before} to {vector}", machine)
        for batch in view.news:
            if not vector.dominates(batch.header.dependencies):
                raise self.fail(f"{_name(batch)} came before its dependencies", machine)
        for replica, last in vector.items():
            if last == before.get(replica):
                continue
            tip = view.tips.get(replica, (0, b""))[1]
            if not self.history.ends_whole(replica, last, tip):
                message = f"its vector ends within a batch, at {replica:016x}:{last}"
                raise self.fail(message, machine)
        self._require_chained(machine, self._tips[machine.name], view.tips)
        self._before[machine.name], self._tips[machine.name] = vector, view.tips
        self._check_new_batches()

    def finished(self) -> None:
        """Check the whole vector of every running node."""
        for machine in self.world.up():
            self._require_closed(machine, machine.engine.state.vector)

    def _require_chained(
        self,
        machine: Machine,
        before: Tips,
        now: Tips,
    ) -> None:
        """Fail if a forked id continues with another history than the node had joined.

        Walks back by hash from the id's last batch now, which must lead to its last batch before.
        """
        for replica in self.history.forked & before.keys() & now.keys():
            held, tip = before[replica], now[replica]
            batch = self.history.by_hash.get(tip[1])
            while batch is not None and batch.header.first > held[0] + 1:
                batch = self.history.by_hash.get(batch.header.previous_hash)
            if batch is None or tip == held:
                continue
            if batch.header.first <= held[0] or batch.header.previous_hash != held[1]:
                message = f"it joined {_name(batch)}, of another history than before"
                raise self.fail(message, machine)

    def _require_closed(self, machine: Machine, vector: VersionVector) -> None:
        history = self.history
        tips = machine.replica.tips
        for replica, last in vector.items():
            tip = history.by_hash.get(tips.get(replica, (0, b""))[1])
            batch = tip or history.batch_of(replica << SEQUENCE_BITS | last)
            if batch is not None and not vector.dominates(history.context(batch)):
                message = f"it holds {_name(batch)} without all its dependencies"
                raise self.fail(message, machine)

    def _check_new_batches(self) -> None:
        history = self.history
        for batch in self._new_batches:
            context = history.context(batch)
            own, last = batch.header.replica, batch.header.last
            for dot in history.effects(batch)[1]:
                replica, sequence = dot >> SEQUENCE_BITS, dot & SEQUENCE_MASK
                known = last if replica == own else context.get(replica, 0)
                if sequence > known:
                    message = f"{_name(batch)} supersedes {unpack_dot(dot)}, which it never saw"
                    raise self.fail(message)


def _name(batch: Batch) -> str:
    header = batch.header
    return f"{header.replica:016x}:{header.first}-{header.last}"


class Identities(Checker):
    """Checks that a dot names one delta for ever, and that a replica id continues only with proof.

    A store that was restored, copied or truncated must not continue under its old replica id: it
    would write new deltas under dots that other replicas already hold, and no join can resolve
    that. The history knows the hash of every batch on any disk. Two contents under one dot are a
    violation, and so is a batch on another disk that its writer's disk never held, because it was
    sent too early. A node may start under a used id only if its store proves its continuity. Boot
    numbers must rise. At the end, no two running nodes may share an id.

    Ids whose store was copied without a trace on the disk (a snapshot of the whole machine) are
    excused: that fork can only be detected and fenced.
    """

    name = "identities"
    about = "a dot names one delta for ever, and a replica id continues only with proof"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._conflicts = 0
        self._unsourced = 0
        self._used: dict[int, str] = {}
        self._boots: dict[str, tuple[int, int]] = {}

    def started(self, machine: Machine) -> None:
        """Check the replica id and the boot number of a starting node."""
        view = self.history.views[machine.name]
        before = self.history.past.get(machine.name)
        if before is not None and before.up and before.replica == view.replica:
            # A running process starts a replica anew only after it has retired its id.
            raise self.fail(f"it continues as {view.replica:016x}, which it had retired", machine)
        owner = self._used.get(view.replica)
        excused = view.replica in self.history.copied
        if owner is not None and not excused:
            if not view.continuous:
                message = f"it continues as {view.replica:016x}, though its store cannot prove it"
                raise self.fail(message, machine)
            if owner != machine.name:
                raise self.fail(f"it continues as {view.replica:016x}, {owner}'s id", machine)
        self._used.setdefault(view.replica, machine.name)
        harms = len(self.history.harms.get(machine.name, ()))
        boot, harms_then = self._boots.get(machine.name, (0, harms))
        if harms == harms_then and view.boot <= boot:
            raise self.fail(f"boot {view.boot} comes after boot {boot}", machine)
        self._boots[machine.name] = (view.boot, harms)
        self._check_new_batches()

    def published(self, machine: Machine) -> None:
        """Check the batches that were found on disks since the last time."""
        self._check_new_batches()

    def finished(self) -> None:
        """Check the remaining batches, and fail if two nodes still share a replica id."""
        self._check_new_batches()
        names: dict[int, str] = {}
        for machine in self.world.up():
            other = names.setdefault(machine.engine.replica_id, machine.name)
            if other != machine.name:
                message = f"it and {other} still share {machine.engine.replica_id:016x}"
                raise self.fail(message, machine)

    def _check_new_batches(self) -> None:
        history = self.history
        while self._conflicts < len(history.conflicts):
            first, second, name = history.conflicts[self._conflicts]
            self._conflicts += 1
            header = second.header
            if header.replica not in history.copied:
                message = (
                    f"{header.replica:016x}:{header.first}-{header.last} has another content "
                    f"than {first.header.first}-{first.header.last}, which was there before"
                )
                raise self.fail(message, name)
        while self._unsourced < len(history.unsourced):
            batch, name = history.unsourced[self._unsourced]
            self._unsourced += 1
            origins = history.machines_of.get(batch.header.replica, [])
            if not any(history.harms.get(origin) for origin in origins):
                header = batch.header
                message = (
                    f"it holds {header.replica:016x}:{header.first}-{header.last}, which its "
                    "writer's disk never held"
                )
                raise self.fail(message, name)


class Clocks(Checker):
    """Checks that orders extend causality and that physical stamps fall only by a correction.

    After a clock was set back, a restart, or a checkpoint without the last stamp, a replica could
    write a delta that sorts before the deltas it depends on. Each batch is checked once: along its
    writer's chain, orders must rise strictly, across restarts; and its first order must be above
    the orders of all its dependencies. A physical time may fall only once the clocks of the world
    have differed by more than a small step, and only that far.

    A header names only the dependencies that are new since the previous batch. That is enough,
    because orders rise along the chain.
    """

    name = "clocks"
    about = "orders extend causality, and physical stamps fall only when a clock is corrected"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._new_batches = NewItems(history.log)

    def published(self, machine: Machine) -> None:
        """Check the new batches."""
        self._check_new_batches()

    def finished(self) -> None:
        """Check the remaining batches."""
        self._check_new_batches()

    def _check_new_batches(self) -> None:
        for batch in self._new_batches:
            self._check(batch)

    def _may_fall(self, by_us: int) -> bool:
        machines = *self.world.machines.values(), *self.world.former.values()
        now_us = self.world.kernel.now_us
        errors_us = [error for one in machines for error in one.clock.errors_us(0, now_us)]
        return max(errors_us) - min(errors_us) >= max(SMALL_STEP_US, by_us - SMALL_STEP_US)

    def _check(self, batch: Batch) -> None:
        header = batch.header
        name = f"{header.replica:016x}:{header.first}"
        before = self.history.by_hash.get(header.previous_hash)
        order, physical_us = (0, 0) if before is None else before.transactions[-1][:2]
        for next_order, next_physical_us, _, _ in batch.transactions:
            if next_order <= order:
                raise self.fail(f"{name} has order {next_order} after {order}")
            if next_physical_us < physical_us and not self._may_fall(
                physical_us - next_physical_us
            ):
                raise self.fail(f"{name} is stamped {next_physical_us} after {physical_us}")
            order, physical_us = next_order, next_physical_us
        first_order = batch.transactions[0][0]
        for replica, last in header.dependencies.items():
            dependency = self.history.batch_of(replica << SEQUENCE_BITS | last)
            if dependency is None or replica in self.history.forked:
                continue
            orders = [
                written.order
                for written in self.history.transactions(dependency)
                if written.first & SEQUENCE_MASK <= last
            ]
            if max(orders) >= first_order:
                message = (
                    f"{name} has order {first_order}, but depends on {replica:016x}:{last}, which "
                    "is later"
                )
                raise self.fail(message)


class Stability(Checker):
    """Checks that garbage collection removes only what no concurrent delta can still meet.

    If a removal is collected too early, an addition that it should beat survives on those replicas
    where it arrives late. A collection is any supersession without a client's operation, except of
    entries with a lifetime, which ``expiry`` lets nobody collect before their end. At the end, the
    history knows all deltas that were written concurrently with a collected entry by surviving
    replicas. The collector must have joined all of them. This is causal stability, stated without
    acknowledgements, membership views or clocks.

    If a removal is collected together with the additions beside it, only the removal has to be
    stable, because it wins over them wherever they arrive. Erasures of subjects do not wait for
    stability. Deltas beyond the cut of an evicted replica never reach others and are left out.
    """

    name = "stability"
    about = "garbage collection removes only what no concurrent delta can still meet"

    def finished(self) -> None:
        """Check every collected entry."""
        history = self.history
        survived = VersionVector()
        for machine in self.world.up():
            survived.join(machine.engine.state.vector)
        if history.forked:
            return
        chains = {replica: history.chain(replica) for replica in history.replicas()}
        for batch in history.log:
            if survived.get(batch.header.replica, 0) < batch.header.last:
                continue
            for written in history.transactions(batch):
                for dot in self._collected(written):
                    self._check(batch, dot, chains, survived)

    def _collected(self, written: Written) -> Iterator[int]:
        """Yield the dots that a transaction collects and that have to be stable."""
        if written.operation_id is not None or ERASES in written.metadata:
            return
        # A later cut of a stream covers the earlier ones that it supersedes.
        cuts = [(StreamType.code, field) for field in CUTS]
        # A node reports again when it has erased bytes that arrived late.
        collected = [
            dot
            for dot in collected_by(written)
            if self._place(dot)[1::2] not in cuts and self._place(dot)[0] != ERASURES_SPACE
        ]
        places = {self._place(dot) for dot in collected if self._is_removal(dot)}
        for dot in collected:
            found = self.history.delta(dot)
            if found is not None:
                if self._place(dot) in places and not self._is_removal(dot):
                    continue
                if found[0].stamp.expires_at_us is None:
                    yield dot

    def _delta(self, dot: int) -> tuple[Any, ...]:
        found = self.history.delta(dot)
        return () if found is None else tuple(list(found[0].deltas())[found[1]])

    def _is_removal(self, dot: int) -> bool:
        delta = self._delta(dot)
        return bool(delta) and delta[3] is False

    def _place(self, dot: int) -> tuple[Any, ...]:
        found, delta = self.history.delta(dot), self._delta(dot)
        return () if found is None else (found[0].space, found[0].datatype, *delta[1:3])

    def _check(
        self, batch: Batch, dot: int, chains: dict[int, list[Batch]], survived: VersionVector
    ) -> None:
        history = self.history
        origin = history.batch_of(dot)
        assert origin is not None
        past, known = history.context(origin), history.context(batch)
        for replica, chain in chains.items():
            if replica in (batch.header.replica, dot >> SEQUENCE_BITS):
                continue
            if replica in history.copied:
                # Of two nodes with one id, one may acknowledge what the other has not joined.
                continue
            # Contexts grow along a chain: concurrent are the batches before the first that saw it.
            seen = bisect_left(chain, True, key=lambda item: history.context(item).covers(dot))
            last = chain[seen].header.first - 1 if seen < len(chain) else chain[-1].header.last
            last = min(last, survived.get(replica, 0))
            if last > past.get(replica, 0) and last > known.get(replica, 0):
                message = (
                    f"{batch.header.replica:016x}:{batch.header.first} collected "
                    f"{unpack_dot(dot)}, but had joined {replica:016x} only up to "
                    f"{known.get(replica, 0)}, of {last} that had not seen it"
                )
                raise self.fail(message)


def collected_by(written: Written) -> Iterator[int]:
    """Yield the dots outside the system space that a client-less transaction supersedes.

    Decisions about tasks and rights are no collection: they replace what clients wrote. The same
    holds for the transfers of a retiring member.
    """
    if any(segment.space[-1] in (SPACE_LABEL, RIGHTS_LABEL) for segment in written.segments):
        return
    for segment in written.segments:
        if segment.datatype == BoundedCounterType.code and written.metadata.get("a") == "crdtmem":
            continue
        if segment.space != SYSTEM_SPACE and segment.superseded is not None:
            for _, _, _, _, superseded in segment.deltas():
                yield from (dot for dot in superseded if dot & SEQUENCE_MASK)
