"""A simulated machine with a production node on it.

Engine, executor and mesh are the production code (see ``executor`` and ``mesh``). ``Machine`` adds
what a computer and its operating system provide: a disk, a clock, a network card, and ways to
start, stop, crash and pause. It dials its configured peers, or those that the mesh chooses.

Nothing scheduled by one run of the process happens in the next. A machine that is down neither
sends nor receives. All input to the executor goes through ``enter``, so that a fault can crash the
node between any two effects.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

from crdtmem.crdt.entries import as_siblings
from crdtmem.errors import CrdtmemError, Overloaded, StoreCorrupt, StoreError
from crdtmem.membership.node_info import NodeInfo
from crdtmem.memory.full_node import admit_while_full
from crdtmem.replica.effects import Disconnect, Send
from crdtmem.replica.transaction import Transaction
from crdtmem.replication.handshake import DUPLICATE
from crdtmem.replication.intake import Room
from crdtmem.runtime.admission import AdmissionControl, Bounds
from crdtmem.runtime.allowance import Squeeze
from crdtmem.runtime.checkpoints import Checkpointer
from crdtmem.runtime.executor import write_flight
from crdtmem.runtime.history_fetch import HistoryFetch
from crdtmem.runtime.maintenance import Services
from crdtmem.runtime.recovery import open_engine
from crdtmem.store.memory import MemoryStore
from crdtmem.store.memory_disk import MemoryDisk
from crdtmem.testing.world.event_heap import Event
from crdtmem.testing.world.network import Stream
from gossip.errors import GossipError
from gossip.wire.sealed_streams import StreamSeal
from simulations.connections import VirtualConnection, overhead_of
from simulations.environment import MESHES, Computer, Crashed, Environment
from simulations.executor import Ticket, VirtualExecutor
from simulations.mesh import VirtualMesh
from simulations.mesh_streams import Exchange
from simulations.packing import MachinePacking
from simulations.protocol_v2 import ProtocolTranslator

ENTRY_BYTES: Final = 100
"""What each entry takes in this model, whatever its value, and each packed table.

In a world that packs, the tables that count against the allowance take what the packer estimates.
"""

_FLIGHT_DELTAS: Final = 5
"""The size of flights while memory is limited, so that one takes a small part of it."""


class MachineMemory:
    """Simulates the memory limit of one machine. Without a limit, nothing is measured.

    The production ``AdmissionControl`` decides from the measured use which requests are refused or
    delayed. Use is measured after each publication instead of ten times a second. So at most one
    group commit lies between two measurements, as on a real machine, where a commit takes time.
    """

    def __init__(self, machine: Computer, packing: MachinePacking) -> None:
        self._machine, self._packing = machine, packing
        self._admission = AdmissionControl(Bounds())
        self.was_full = False

    @property
    def limit_bytes(self) -> int:
        """What the node may use, 0 for any amount."""
        return self._admission.bounds.memory_bytes

    def used_bytes(self) -> int:
        """Return what the node uses: its tables, and the batches that wait to be joined."""
        replica = self._machine.replica
        packing = replica.state.packing
        tables, counted_bytes = packing.unpacked(), 0
        if packing.allowance_bytes is not None:
            tables = [table for table in tables if not packing.bytes_of(table)]
            counted_bytes = packing.unpacked_bytes + ENTRY_BYTES * packing.packed_tables
        entries = sum(len(as_siblings(slot)) for one in tables for *_, slot in one.view().places())
        return counted_bytes + ENTRY_BYTES * entries + replica.inbox.size

    def limit(self, limit_bytes: int) -> None:
        """Change the limit; 0 for none."""
        self._admission = AdmissionControl(Bounds(memory_bytes=limit_bytes))
        if self._machine.up:
            self._machine.enter(self.measure)

    def measure(self) -> None:
        """Measure the node, and tell it how much memory is left. Only while the node is up."""
        executor = self._machine.executor
        assert executor is not None
        engine = executor.engine
        if self.limit_bytes:
            self._squeeze()
            self._admission.sample(executor.steady_us(), self.used_bytes())
            self.was_full |= self._admission.full
            engine.replica.flight_deltas = _FLIGHT_DELTAS
        elif engine.replica.flight_deltas == _FLIGHT_DELTAS:
            self._packing.prepare(engine.state)
            engine.replica.flight_deltas = engine.node.flight_deltas
        room = self._admission.room
        if engine.sync.intake.room is not room:
            if room is not Room.AMPLE:
                self._machine.world.sometimes("a node short of memory")
            executor.attempt(lambda: engine.set_room(room, executor.steady_us()))

    def _squeeze(self) -> None:
        """Let a node that packs lower its allowance; it packs the excess at the end of the call."""
        engine = self._machine.engine
        self._packing.prepare(engine.state)
        runtime: Any = SimpleNamespace(engine=engine, pack_soon=lambda: None)
        Squeeze(runtime, self.limit_bytes).make_room(self.used_bytes())

    def admit(self, transaction: Transaction) -> None:
        """Have a write refused with ``Overloaded`` if it grows the state while memory is short."""
        if self._admission.full:
            admit_while_full(self._admission, self._machine.engine.replica, transaction)


_REDIAL_US: Final = (250_000, 10_000_000)
_PROOF_US: Final = 10_000_000
_RESTART_US: Final = 200_000


class Machine(Computer):
    """One machine of a world, with its node while that runs."""

    def __init__(self, world: Environment, name: str, region: str, number: int) -> None:
        super().__init__(world, name, region, number)
        self.packing = MachinePacking(self)
        self.memory = MachineMemory(self, self.packing)
        self.peers: list[str] = []
        self.mesh: VirtualMesh | None = None
        self.dark = False
        self.executor: VirtualExecutor | None = None
        self.services: Services | None = None
        self.pauses = 0
        # Whether the next start founds a new cluster; the protocol versions: see ``protocol_v2``.
        self.founds = False
        self.protocol_versions = (1, 1)
        self.is_short_lived = False
        # Whether the platform is about to remove the machine.
        self.is_stopping = False
        self._is_discarded = False
        self._connections: dict[int, VirtualConnection] = {}
        self._dialling: set[str] = set()
        self._dialled: set[str] = set()
        self._pauses_us: dict[str, int] = {}
        self._redials: dict[str, Event] = {}
        self._waiting: list[Callable[[], None]] = []
        self._published_vector: Any = None

    # ------------------------------------------------------------------ looking

    @property
    def accepts(self) -> bool:
        """Whether the network can reach a node here."""
        return self.executor is not None

    @property
    def process(self) -> object:
        """An object that differs between two runs of the process."""
        return self.executor

    @property
    def known(self) -> list[str]:
        """The configured machine names: peers, or the seeds of the mesh."""
        return self.seeds if self.world.mesh_kind else self.peers

    def date_us(self) -> int:
        """Return the date by which the node reads; not for checkers, since it reads its clocks."""
        return self.clock.now_us() if self.executor is None else self.executor.date_us()

    def configure_peers(self, names: Iterable[str]) -> None:
        """Configure peers or seeds for the next start."""
        known = [name for name in names if name != self.name]
        if self.world.mesh_kind:
            self.seeds = known
        else:
            self.peers = known

    # ------------------------------------------------------------------ process

    def _node_info(self) -> NodeInfo:
        config = self.world.config
        return NodeInfo(
            name=self.name,
            cluster="simulated",
            peers=len(self.peers),
            joins=bool(self.seeds),
            short_lived=self.is_short_lived,
            evict_after_us=config.evict_after_us,
            remove_after_us=config.remove_after_us,
            most_away=config.most_away,
        )

    def start(self) -> None:
        """Start the node: open the store, recover, listen, dial. Does nothing while it runs.

        If the store cannot be opened, the node stays down, and the trace notes that.
        """
        if self.executor is not None or self._is_discarded:
            return
        config = self.world.config
        self.run_number += 1
        self.contacts.starts_us.append(self.world.kernel.now_us)
        self.packing.shelf.chunks.clear()
        try:
            store = MemoryStore(
                f"memory:{self.name}", self.device.disk, self.device.faults, read_only=False
            )
            self.store = store
            engine = open_engine(
                store,
                region=self.region,
                node=self._node_info(),
                limits=config.limits,
                sync=config.sync,
                draw_id=self.draw_id,
                packing=self.packing.prepare,
            )
        except StoreError:
            if self.store is not None:
                self.store.crash()
            self.world.note("start failed", self.name)
            return
        executor = VirtualExecutor(engine, store, self)
        executor.linger_us = config.linger_us
        executor.handlers.update({Send: self._send, Disconnect: self._disconnect})
        executor.checkpointer = checkpointer = Checkpointer(
            executor,
            log_bytes=config.checkpoint_bytes,
            sync_log_bytes=config.sync_log_bytes,
            retention_us=config.retention_us,
            is_deadline=config.is_deadline,
        )
        self.storing = 0
        self.services = Services(executor)
        self.services.before_restart.append(self._drop_streams)
        self.services.after_restart.append(self._id_changed)
        self.executor = executor
        self.dark = False
        self.world.note("start", self.name, number=self.run_number)
        founds = self.founds
        self._watch()
        # A node opens its listeners before the engine may write, and timers fire meanwhile.
        engine.replica.writable = False
        for _ in range(2):
            executor.apply(engine.replica.handle_timeout(executor.steady_us()))
        self.enter(
            lambda: executor.attempt(lambda: engine.start(executor.steady_us(), found=founds))
        )
        # A pass over the store may be due since before the start.
        checkpointer.note_written()
        if config.fetches_history:
            self.enter(HistoryFetch(executor, checkpointer).start)
        for peer in self.peers:
            self.dial(peer)
        if self.world.mesh_kind and self.executor is executor:
            self.mesh = VirtualMesh(self, executor, MESHES[self.world.mesh_kind])
            self.enter(self.mesh.start)

    def crash(self, *, silent: bool = False) -> None:
        """Crash at once and lose everything that was not synced.

        ``silent``: peers are not notified, as in a power cut. A write in progress may still reach
        the disk; the seed decides.
        """
        executor, store = self.executor, self.store
        if executor is None or store is None:
            return
        self.world.note("crash", self.name)
        if executor.engine.state.packing.packed_tables:
            self.world.sometimes("a crash with packed tables")
        flight = executor.engine.replica.flight
        # After a failed commit, no write is in progress.
        writing = self.storing and flight is not None and executor.broken is None
        if writing and self.random.random() < 0.3:
            self._finish_write(executor, store)
        self._end(silent=silent)
        store.crash()

    def crash_with(self, last: Callable[[], None]) -> None:
        """Crash at once, and call ``last`` for what the disk does with the write in progress."""
        store = self.store
        if self.executor is None or store is None:
            return
        self.world.note("crash", self.name)
        self._end(silent=False)
        last()
        store.crash()

    def _finish_write(self, executor: VirtualExecutor, store: MemoryStore) -> None:
        """Let the write in progress reach the disk, although its node crashes."""
        flight = executor.engine.replica.flight
        assert flight is not None
        try:
            write_flight(store, flight, executor.clocks.stamp_us(executor.steady_us()))
        except StoreError:
            # The disk failed for this write.
            return
        self.world.sometimes("a crash between the commit and its answer")

    def stop(self) -> None:
        """Stop cleanly: refuse queued requests, leave the mesh, close the store."""
        executor, store = self.executor, self.store
        if executor is None or store is None:
            return
        if self.storing or executor.broken is not None:
            # A clean stop would have to wait for the disk, so this one is a crash.
            self.crash()
            return
        self.world.note("stop", self.name)
        executor.closed = True
        error = Overloaded("this node is stopping", hint="use another node")
        self.enter(lambda: executor.attempt(lambda: executor.engine.refuse_everyone(error)))
        if self.mesh is not None and self.executor is executor:
            self.enter(self.mesh.leave)
        if self.executor is executor:
            self._end(silent=False)
            store.close()

    def _end(self, *, silent: bool) -> None:
        self.executor = None
        self.services = None
        self.dark = silent
        self.crash_after_effects = None
        self.paused = False
        self._connections.clear()
        self.contacts.ended(self.world.kernel.now_us)
        self._dialling.clear()
        self._dialled.clear()
        self._redials.clear()
        self._waiting.clear()
        self.world.network.reset(self.name, silent=silent)
        self.world.report("ended", self)
        self.mesh = None

    def discard(self) -> None:
        """Destroy the disk of a machine that is down; it never starts again."""
        self._is_discarded = True
        self.store, self.device.disk = None, MemoryDisk()
        self.world.kernel.drop_calls_of(self.fire)

    def pause(self) -> None:
        """Pause the process: nothing runs, and its connections stay open."""
        if self.up:
            self.paused = True
            self.pauses += 1
            self.world.note("pause", self.name)

    def resume(self) -> None:
        """Continue, and run everything that became due in the meantime."""
        if self.paused:
            self.paused = False
            self.world.note("resume", self.name)
            executor = self.executor
            waiting, self._waiting = self._waiting, []
            for work in waiting:
                # One of these calls may end the process, which drops the others.
                if self.executor is executor:
                    self.enter(work)

    # ------------------------------------------------------------------ entering

    def enter(self, work: Callable[[], None]) -> None:
        """Run work in the node. Everything that a node does happens within this call."""
        if self.paused:
            self._waiting.append(work)
            return
        self.depth += 1
        try:
            work()
            has_packed = self.depth == 1 and self.up and self.packing.after_call()
        except Crashed:
            self.world.sometimes("a crash between two effects")
            self.crash()
            return
        except StoreCorrupt:
            if not self.packing.shelf.has_failed:
                raise
            has_packed = False
        finally:
            self.depth -= 1
        if self.packing.shelf.has_failed:
            self._restart_after_shelf_failure()
        elif self.executor is not None:
            self._report_changes(has_packed=has_packed)

    def _report_changes(self, *, has_packed: bool) -> None:
        vector = self.replica.state.vector
        has_published = vector is not self._published_vector
        if has_published:
            self._published_vector = vector
            self.world.note("publish", self.name)
            if self.mesh is not None:
                self.mesh.look_soon()
            self._look("published")
        elif has_packed:
            self._look("packed")
        if self.memory.limit_bytes and (has_published or has_packed):
            self.enter(self.memory.measure)

    def _look(self, event: str) -> None:
        """Report an event to the watchers, which are not part of the node."""
        depth, self.depth = self.depth, 0
        self.world.report(event, self)
        self.depth = depth

    def _restart_after_shelf_failure(self) -> None:
        """End the process once its call has returned, and start it as a service manager would."""
        if not self.depth:
            self.packing.shelf.has_failed = False
            self.world.sometimes("a node ended by its shelf")
            self.crash()
            self.world.kernel.after(_RESTART_US, self.start)

    def _watch(self) -> None:
        self._published_vector = None
        self.world.report("started", self)

    # ------------------------------------------------------------------ streams

    def dial(self, peer: str) -> None:
        """Open a stream to a machine, unless there is one.

        Each configured peer is dialled at least once, even if it has connected first.
        """
        met = peer in self._dialled or peer not in self.peers
        under_way = peer in self._dialling or (met and self._has_stream(peer))
        if self.executor is None or under_way or not self._seeks(peer):
            return
        if peer in self._redials and self.world.network.link(self.name, peer).has_congestion:
            # On a thin link, the order in which peers return decides who sends the backlog.
            return
        self._dialling.add(peer)
        executor = self.executor
        self.world.network.connect(
            self.name, peer, lambda: self.fire(executor, partial(self._refused, peer))
        )

    def unproven(self) -> int:
        """Return how many streams that this machine has dialled wait for the peer's proof."""
        return sum(one.initiator and not one.is_announced for one in self._connections.values())

    def _seeks(self, peer: str) -> bool:
        return peer in self.peers or (self.mesh is not None and self.mesh.seeks(peer))

    def _has_stream(self, peer: str) -> bool:
        return any(one.stream.peer_name == peer for one in self._connections.values())

    def _refused(self, peer: str) -> None:
        self._dialling.discard(peer)
        self._dial_later(peer)

    def _dial_later(self, peer: str) -> None:
        """Dial after a pause that doubles until the engine accepts the peer.

        A peer has one timer, as it has one task in ``PeerConnections``. Both ends of a stream come
        here when it ends, so timers that added up would double with each refused stream.
        """
        if (earlier := self._redials.get(peer)) is not None:
            earlier.cancel()
        shortest_us, longest_us = _REDIAL_US
        pause_us = self._pauses_us.get(peer, shortest_us)
        self._pauses_us[peer] = min(2 * pause_us, longest_us)
        executor = self.executor
        assert executor is not None
        pause_us = int(pause_us * self.random.uniform(0.5, 1.0))
        self._redials[peer] = executor.after(pause_us, partial(self._redial, peer))

    def _redial(self, peer: str) -> None:
        self._redials.pop(peer, None)
        self.dial(peer)

    def opened(self, stream: Stream, *, initiator: bool) -> None:
        """Begin the handshake on a new stream."""
        if initiator:
            self._dialling.discard(stream.peer_name)
            self._dialled.add(stream.peer_name)
            if self.mesh is not None and stream.peer_name not in (*self.peers, *self.mesh.targets):
                # A node cancels the attempt to connect to a former target.
                stream.close()
                return
        translator = None
        if self.protocol_versions != (1, 1):
            translator = ProtocolTranslator(self.protocol_versions[0])
        connection = VirtualConnection(self, stream, translator, initiator=initiator)
        self._connections[stream.number] = connection
        assert self.executor is not None
        self.executor.after(_PROOF_US, partial(self._expect_proof, connection))

    def _expect_proof(self, connection: VirtualConnection) -> None:
        if connection.is_announced or not connection.stream.open:
            return
        if connection.has_handshake_advanced():
            assert self.executor is not None
            self.executor.after(_PROOF_US, partial(self._expect_proof, connection))
        else:
            self._close(connection)

    def received(self, stream: Stream, data: bytes) -> None:
        """Pass received bytes to the engine."""
        if self.paused:
            self._waiting.append(partial(self._receive, stream.number, data))
        else:
            self.enter(partial(self._receive, stream.number, data))

    def _receive(self, number: int, data: bytes) -> None:
        executor, connection = self.executor, self._connections.get(number)
        if executor is None or connection is None:
            return
        try:
            plain, unopened = connection.receive(data)
        except GossipError:
            self.world.sometimes("a damaged record")
            self._close(connection)
            return
        engine = executor.engine
        if connection.is_proven and not connection.is_announced:
            connection.is_announced, initiator = True, connection.initiator
            executor.attempt(
                lambda: engine.connected(number, executor.steady_us(), initiator=initiator)
            )
        if connection.is_announced and (plain or unopened):
            if (session := engine.sync.sessions.get(number)) is not None and session.open:
                self.contacts.heard(number, connection.stream.peer_name, self.world.kernel.now_us)
            met, inbound = len(engine.sync.by_replica), engine.sync.inbound
            broken_bytes = 0 if inbound.is_arriving else inbound.received_bytes
            executor.attempt(lambda: engine.receive(number, plain, executor.steady_us(), unopened))
            if session is not None and session.open:
                self._pauses_us.pop(connection.stream.peer_name, None)
            if inbound.is_arriving and 0 < broken_bytes <= inbound.received_bytes:
                self.world.sometimes("a snapshot resumed")
            if self.mesh is not None and len(engine.sync.by_replica) != met:
                self._streams_changed()

    def lost(self, stream: Stream) -> None:
        """Report the end of a stream to the engine, and dial again if needed."""
        self.enter(partial(self._lost, stream))

    def _lost(self, stream: Stream) -> None:
        connection = self._connections.pop(stream.number, None)
        if connection is None:
            return
        self.contacts.lost(stream.number, self.world.kernel.now_us)
        interpreter = connection.translator
        if interpreter is not None and interpreter.agreed:
            self.world.sometimes(f"a stream of version {interpreter.agreed}, of two programs")
        executor = self.executor
        if executor is None:
            return
        executor.attempt(lambda: executor.engine.disconnected(stream.number, executor.steady_us()))
        peer = stream.peer_name
        if self.executor is executor:
            self._streams_changed()
            if self._seeks(peer) and not self._has_stream(peer):
                self._dial_later(peer)

    def _streams_changed(self) -> None:
        if self.mesh is not None:
            self.mesh.connections_changed()

    def hang_up(self, replicas: Iterable[int]) -> None:
        """Close the streams with these replicas."""
        for replica in replicas:
            session = self.engine.sync.by_replica.get(replica)
            connection = None if session is None else self._connections.get(session.peer)
            if connection is not None:
                self._close(connection, drops_queued=False)

    def datagram(self, source: str, data: bytes) -> None:
        """Pass a datagram to the mesh, if there is one."""
        if self.mesh is not None:
            self.mesh.datagram(source, data)

    def asked(self, exchange: Exchange, frame: bytes) -> None:
        """Pass the request of an exchange to the mesh."""
        assert self.mesh is not None, "only machines with a mesh exchange requests"
        self.mesh.asked(exchange, frame)

    def stream_seal(self) -> StreamSeal:
        """Return a new seal for an incoming stream of the mesh."""
        assert self.mesh is not None, "only machines with a mesh exchange requests"
        return self.mesh.stream_seal(initiator=False)

    def _send(self, effect: Send) -> None:
        connection = self._connections.get(effect.peer)
        if connection is None or not connection.stream.open:
            return
        if effect.skipped:
            self.world.sometimes("a large frame resumed")
        connection.send(effect)
        self.world.overhead_bytes[connection.stream.peer_name] += overhead_of(effect.frame)
        if connection.queued_bytes > self.world.config.buffer_bytes:
            self.world.sometimes("a stream dropped for its unread bytes")
            self._close(connection)

    def _disconnect(self, effect: Disconnect) -> None:
        connection = self._connections.get(effect.peer)
        if connection is not None:
            self.world.report("disconnected", self, effect.error)
            self.world.report("closed", self, connection.stream, effect.error)
            if effect.error.details.get("reason") == DUPLICATE:
                self.world.sometimes("two streams crossed")
            self._close(connection)

    def _close(self, connection: VirtualConnection, *, drops_queued: bool = True) -> None:
        connection.close(drops_queued=drops_queued)
        executor = self.executor
        assert executor is not None
        executor.after(0, partial(self._lost, connection.stream))

    def _drop_streams(self) -> None:
        for connection in list(self._connections.values()):
            self._close(connection)

    def _id_changed(self) -> None:
        """Continue after the replica id has changed within the process."""
        self.world.sometimes("a node went on under a new id")
        self._watch()
        if self.mesh is not None:
            self.mesh.begin_again()

    # ------------------------------------------------------------------ callers

    def commit(
        self,
        transaction: Transaction,
        answered: Callable[[Any, CrdtmemError | None], None],
        *,
        after: Any = None,
        wait_us: int = 0,
    ) -> None:
        """Submit a transaction to the node, like ``LocalWrites.submit``."""
        executor = self.executor
        if executor is None:
            answered(None, Overloaded("the node is down"))
            return
        ticket = Ticket(answered)

        def submit() -> None:
            try:
                executor.check_open()
                transaction.finalize(executor.engine.limits)
            except CrdtmemError as error:
                ticket.set_exception(error)
                return
            now_us = executor.steady_us()
            executor.attempt(
                lambda: executor.engine.submit(
                    ticket, transaction, now_us, after=after, deadline_us=now_us + wait_us
                )
            )

        self.enter(submit)
