"""The machine of one region: a disk, a clock, a memory, and its streams to the other regions.

The streams carry the production sync protocol. Each region dials those that were named before it,
so there is no gossip mesh, and no region is evicted unless the test does so.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from random import Random
from typing import Final
from zlib import crc32

from crdtmem.crdt.batch import REMOVED, Batch
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.features import FEATURES
from crdtmem.membership.members import announcement_operation
from crdtmem.membership.node_info import NodeInfo
from crdtmem.memory.memory import Memory
from crdtmem.node.rpc.connection import ControlService
from crdtmem.node.thread_upkeep import tend_threads
from crdtmem.recall.embedders.choice import ModelChoice
from crdtmem.recall.store_model import use_model
from crdtmem.replica.changes import visible_segments
from crdtmem.replica.effects import Disconnect, Send
from crdtmem.replica.transaction import Transaction
from crdtmem.runtime.history_fetch import HistoryFetch
from crdtmem.runtime.recovery import open_engine
from crdtmem.runtime.replica_id_change import draw_replica_id
from crdtmem.store.memory import open_memory_store
from crdtmem.testing.journal import CommitEntry
from crdtmem.testing.node_service import node_service
from crdtmem.testing.process import Process
from crdtmem.testing.runtime import VirtualRuntime
from crdtmem.testing.world.devices import Clock, Device
from crdtmem.testing.world.geography import Geography
from crdtmem.testing.world.measurement import Measurement
from crdtmem.testing.world.network import Network, Stream

_JOIN_US: Final = 60_000_000
_SYNC_US: Final = 1_000
_REDIAL_US: Final = 500_000


class Machine:
    """An ``Endpoint`` of the network, which runs a memory. Its methods are called on the loop."""

    def __init__(
        self,
        name: str,
        network: Network,
        model: ModelChoice | None,
        record: Callable[[CommitEntry], None],
        watch: Callable[[Memory], None],
        geography: Geography,
    ) -> None:
        self.name, self._network, self._model, self._record = name, network, model, record
        self._watch = watch
        self.measurement: Measurement | None = None
        self._heap = heap = network.kernel
        self._peers = list(network.endpoints)
        self._joins, self._serves_clients = bool(self._peers), False
        self._random = heap.random(f"machine/{name}")
        self._device = Device(heap.random(f"disk/{name}"), len(self._peers) + 1, _SYNC_US)
        self.clock = Clock(heap)
        self._streams: dict[int, Stream] = {}
        self._dialling: set[str] = set()
        self._clean_ups: set[asyncio.Task[None]] = set()
        network.add(name, self, geography.latency_us)
        self.start()

    @property
    def accepts(self) -> bool:
        """Whether the memory is open."""
        return not self._runtime.closed

    def vector(self) -> Mapping[int, int]:
        """Return the writes that the memory holds now, or held when it crashed."""
        return self._runtime.engine.state.vector.copy()

    def start(self) -> None:
        """Recover a new memory from the disk, and dial."""
        self.process = Process(self.name, self.clock, is_node=True)
        """Owns the node's side of the clients' connections."""
        self._service: ControlService | None = None
        self._store = open_memory_store(self._device.disk)
        engine = open_engine(
            self._store,
            region=self.name,
            node=NodeInfo(name=self.name, joins=self._joins),
            draw_id=partial(draw_replica_id, self._random.getrandbits),
        )
        self._runtime: VirtualRuntime = VirtualRuntime(
            engine, self._store, heap=self._heap, clock=self.clock, device=self._device,
            random=self._random, committed=self._committed, published=self._published,
        )  # fmt: skip
        self._runtime.handlers.update({Send: self._send, Disconnect: self._disconnect})
        self.memory = Memory(self._runtime)
        self.memory.services.before_restart.append(self._close_streams)
        self._label = use_model(self.memory.recall_indexer, self._model).label
        self._watch(self.memory)
        self._note("start")
        HistoryFetch(self._runtime, self.memory._start()).start()
        self._runtime.spawn(tend_threads(self.memory))
        for peer in self._peers:
            self._dial(peer)
        if self._serves_clients:
            self.serve_clients()

    def serve_clients(self) -> ControlService:
        """Return the service for clients, which also runs after each restart from now on."""
        self._serves_clients = True
        if self._service is None:
            random = Random(self._random.getrandbits(64))  # noqa: S311 - simulated keys
            self._service = node_service(self.memory, self._label, random)
        return self._service

    async def join(self) -> None:
        """Wait for the admission to the cluster, and make a first write, in the system space.

        A member that has never written may have to reach another one after a restart.
        """
        runtime, transaction = self._runtime, Transaction(author="crdtmem")
        transaction.add(announcement_operation(self.memory.replica_id, FEATURES))
        transaction.finalize(self.memory.limits)
        ticket, now_us = runtime.ticket(), runtime.steady_us()
        runtime.apply(
            runtime.engine.submit(ticket, transaction, now_us, deadline_us=now_us + _JOIN_US)
        )
        await ticket

    def crash(self) -> None:
        """End the process at once; the disk keeps only what was synced. Idempotent."""
        self._streams.clear()
        self.process.release_all()
        if self._service is not None and self._service.gate is not None:
            self._service.gate.close()
        self._network.reset(self.name)
        self._store.crash()
        if self.accepts:
            self._note("crash")
            self._clean_ups.add(task := self._runtime.crash())
            task.add_done_callback(self._clean_ups.discard)

    def lose_disk(self) -> None:
        """Crash, and start on an empty disk. The bytes that were under way never arrive."""
        others = [name for name in self._network.endpoints if name != self.name]
        self.crash()
        if self.measurement is not None:
            self.measurement.lost_disk(self.name)
        for name in others:
            self._network.break_streams(name, self.name)
        inode = self._device.disk.inode + len(self._network.endpoints)
        self._device, self._joins = Device(self._device.random, inode, _SYNC_US), bool(others)
        self.start()

    def propose_eviction(self, replica: int) -> bool:
        """Propose to evict a member that never returns; return whether that is under way here."""
        runtime = self._runtime
        epoch = runtime.engine.epoch
        if replica in epoch.leaving or replica in epoch.settled:
            return True
        if replica in epoch.members and runtime.engine.replica.writable:
            runtime.apply(runtime.engine.evict(replica, runtime.steady_us(), forced=True))
        return False

    async def close(self) -> None:
        """Close the memory, and wait for the end of those that crashed."""
        self.process.release_all()
        await self.memory.close()
        await asyncio.gather(*self._clean_ups, return_exceptions=True)

    def _note(self, kind: str) -> None:
        self._network.trace.note(self._heap.now_us, kind, self.name)

    def _committed(self, batch: Batch) -> None:
        self._note("publish")
        self._record(CommitEntry(self._heap.elapsed_us, self.name, batch, vector := self.vector()))
        for segment in visible_segments(batch, None) if self.measurement is not None else ():
            assert self.measurement is not None
            is_replacing = DATATYPES_BY_CODE[segment.datatype].conflicting
            for dot, key, field, value, _ in segment.deltas():
                place = (segment.space, segment.datatype, key, field) if is_replacing else None
                content = None if value is REMOVED else crc32(ascii(value).encode())
                self.measurement.wrote(self.name, dot, vector, place, content)

    def _published(self) -> None:
        if self.measurement is not None:
            self.measurement.published(self.name, self._runtime.engine.state.vector)

    # ------------------------------------------------------------------ streams

    def _dial(self, peer: str) -> None:
        is_connected = any(stream.peer_name == peer for stream in self._streams.values())
        if self.accepts and not is_connected and peer not in self._dialling:
            self._dialling.add(peer)
            self._network.connect(self.name, peer, partial(self._dial_later, peer))

    def _dial_later(self, peer: str) -> None:
        self._dialling.discard(peer)
        self._heap.after(_REDIAL_US, self._dial, peer)

    def opened(self, stream: Stream, *, initiator: bool) -> None:
        """Report a new stream to the engine."""
        self._dialling.discard(stream.peer_name)
        self._streams[stream.number] = stream
        runtime = self._runtime
        runtime.attempt(
            lambda: runtime.engine.connected(
                stream.number, runtime.steady_us(), initiator=initiator
            )
        )

    def received(self, stream: Stream, data: bytes) -> None:
        """Pass received bytes to the engine."""
        runtime = self._runtime
        runtime.attempt(lambda: runtime.engine.receive(stream.number, data, runtime.steady_us()))

    def lost(self, stream: Stream) -> None:
        """Report the end of a stream to the engine, and dial again."""
        if self._streams.pop(stream.number, None) is not None and self.accepts:
            runtime = self._runtime
            runtime.attempt(lambda: runtime.engine.disconnected(stream.number, runtime.steady_us()))
            if stream.peer_name in self._peers:
                self._dial_later(stream.peer_name)

    def datagram(self, source: str, data: bytes) -> None:
        """Do nothing: only a gossip mesh sends datagrams."""

    def _send(self, effect: Send) -> None:
        if (stream := self._streams.get(effect.peer)) is not None:
            stream.send(effect.frame)

    def _disconnect(self, effect: Disconnect) -> None:
        if (stream := self._streams.get(effect.peer)) is not None:
            self._close(stream)

    def _close(self, stream: Stream) -> None:
        stream.close()
        self._heap.after(0, self.lost, stream)

    def _close_streams(self) -> None:
        for stream in self._streams.values():
            self._close(stream)
