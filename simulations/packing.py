"""Packs the tables of simulated nodes at random moments, with the production packer.

Packing must never change an answer, whatever is under way: a snapshot, a checkpoint, a repair or
an erasure. A real node packs seldom, so a simulated one has a tiny allowance
(``unpacked_bytes``), and after some calls (``packing_percent``) packs as if it had none. The
draws have a random stream of their own. In a world without these settings nothing is packed.

The shelf is simulated, so the file and the encryption of the real one need tests of their own.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final
from weakref import WeakSet

from crdtmem.crdt.packed import Blob, Shelf
from crdtmem.crdt.table import State, Table
from crdtmem.errors import StoreCorrupt
from crdtmem.runtime.checkpoints import Checkpointer
from simulations.environment import Computer

_LEFT_UNPACKED: Final = (0, 0, 0.5, 0.9)
"""The shares of the unpacked bytes that a node keeps when it packs at random."""

_TRANSFER_PERCENT: Final = 30
"""Snapshots and repairs take only a few calls, so a node packs more often meanwhile."""


class ShelvedChunk:
    """One chunk on a simulated shelf."""

    def __init__(self, shelf: SimulatedShelf, data: bytes, *, is_on_disk: bool) -> None:
        self._shelf, self.data, self._is_on_disk = shelf, data, is_on_disk

    def read(self) -> bytes:
        """Return the chunk; raises ``StoreCorrupt`` if the disk fails."""
        if self._is_on_disk:
            self._shelf.before_read()
        return self.data


class SimulatedShelf(Shelf):
    """The shelf of one machine. While its disk is full, new chunks stay in memory."""

    def __init__(self, machine: Computer) -> None:
        self._machine = machine
        self._random = machine.world.kernel.random(f"shelf/{machine.name}")
        self.chunks: WeakSet[ShelvedChunk] = WeakSet()
        """The chunks that are still referred to."""
        self.is_full = False
        self.fails = 0.0
        """The probability that a read of the node fails. Those of checkers never do."""
        self.has_failed = False

    def put(self, chunk: bytes) -> Blob:
        """Keep a chunk for as long as the result is referred to."""
        if self.is_full:
            self._machine.world.sometimes("a chunk packed onto a full shelf")
        shelved = ShelvedChunk(self, chunk, is_on_disk=not self.is_full)
        self.chunks.add(shelved)
        return shelved

    def before_read(self) -> None:
        """Raise ``StoreCorrupt`` if this read fails."""
        if self.fails and self._machine.depth and self._random.random() < self.fails:
            self.report_loss()
            raise StoreCorrupt("the shelf cannot be read: EIO", hint="start the node again")

    def report_loss(self) -> None:
        """Have the node ended, as the runtime does when its shelf has lost a chunk."""
        self.has_failed = True


class MachinePacking:
    """Packs the tables of one machine, and counts what its node was doing meanwhile."""

    def __init__(self, machine: Computer) -> None:
        self._machine = machine
        self._random = machine.world.kernel.random(f"packing/{machine.name}")
        self.shelf = SimulatedShelf(machine)
        self._state: State | None = None
        self._misses = self._packed_tables = 0

    def prepare(self, state: State) -> None:
        """Give a new state the machine's shelf and allowance, before anything is loaded."""
        config = self._machine.world.config
        state.packing.shelf = self.shelf
        state.packing.allowance_bytes = config.unpacked_bytes
        state.packing.chunk_entries = config.sync.chunk_entries

    def after_call(self) -> bool:
        """Perhaps pack, between two calls of a running node; return whether it has packed."""
        replica, config = self._machine.replica, self._machine.world.config
        if config.unpacked_bytes is None:
            return False
        packing = replica.state.packing
        replica.packer.overshoot_bytes = min(replica.packer.overshoot_bytes, config.overshoot_bytes)
        percent = config.packing_percent
        if percent and _transfers_under_way(self._machine):
            percent = _TRANSFER_PERCENT
        if self._random.random() * 100 < percent:
            self.pack_down_to(int(packing.unpacked_bytes * self._random.choice(_LEFT_UNPACKED)))
        elif packing.excess_bytes > 0:
            replica.pack()
        return self._count()

    def pack_down_to(self, allowance_bytes: int) -> None:
        """Pack as if the node had this allowance."""
        replica = self._machine.replica
        packing = replica.state.packing
        usual_bytes, packing.allowance_bytes = packing.allowance_bytes, allowance_bytes
        try:
            while replica.pack():
                continue
        finally:
            packing.allowance_bytes = usual_bytes

    def _count(self) -> bool:
        """Count the rare paths since the last call; return whether a table was packed."""
        world, state = self._machine.world, self._machine.replica.state
        packing = state.packing
        if state is not self._state:
            self._state, self._misses, self._packed_tables = state, 0, packing.packed_tables
            if packing.packed_tables:
                world.sometimes("a start with packed tables")
        unpacked = packing.misses - self._misses
        packed = packing.packed_tables - self._packed_tables + unpacked
        self._misses, self._packed_tables = packing.misses, packing.packed_tables
        if unpacked:
            world.sometimes("a packed table unpacked")
        if packed > 0:
            world.sometimes("a table packed")
            for work in _work_under_way(self._machine):
                world.sometimes(f"a table packed during {work}")
        return packed > 0


def _transfers_under_way(machine: Computer) -> list[str]:
    """Return the exchanges of state with peers that a node has begun and not ended."""
    sync = machine.engine.sync
    under_way = {
        "the sending of a snapshot": len(sync.outbound),
        "the receiving of a snapshot": sync.inbound._incoming or machine.replica.installations,
        "a repair": sync.repair._led or sync.repair._followed,
    }
    return [name for name, work in under_way.items() if work]


def _work_under_way(machine: Computer) -> list[str]:
    """Return all long procedures that a node has begun and not ended."""
    assert machine.executor is not None
    replica, checkpointer = machine.replica, machine.executor.checkpointer
    assert isinstance(checkpointer, Checkpointer)
    under_way = {
        "a commit": replica.flight is not None,
        "a checkpoint": checkpointer._running,
        "an erasure": replica.erased.erasures and checkpointer.has_to_scrub,
    }
    return [name for name, work in under_way.items() if work] + _transfers_under_way(machine)


@contextmanager
def packed_as_before(machines: Iterable[Computer]) -> Iterator[None]:
    """Let a checker read through production code, and afterwards undo what that has unpacked."""
    with ExitStack() as stack:
        for machine in machines:
            if machine.engine.state.packing.allowance_bytes is not None:
                stack.enter_context(_restored(machine.engine.state))
        yield


@contextmanager
def _restored(state: State) -> Iterator[None]:
    packing = state.packing
    packed = [(table, table.packed) for table in state.tables.values() if table.packed is not None]
    lines: tuple[dict[Table, int], ...] = dict(packing.used), dict(packing.watched)
    counts = packing.allowance_bytes, packing.watched_bytes, packing.misses
    packing.allowance_bytes = None
    try:
        yield
    finally:
        for table, content in packed:
            if table.packed is None:
                for drop in packing.on_pack:
                    drop(table)
                table.adopt(content)
        for line, before in zip((packing.used, packing.watched), lines, strict=True):
            line.clear()
            line.update(before)
        for table in packing.watched:
            table.watch()
        packing.allowance_bytes, packing.watched_bytes, packing.misses = counts
