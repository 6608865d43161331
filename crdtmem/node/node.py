"""Composes and runs a node: store, engine, mesh, peer connections, control socket and faces.

This module decides nothing about data; it starts and stops the parts in a safe order.

Start: open the store, whose lock keeps a second process out; recover; open the control socket and
the faces; connect to peers; report readiness. Stop: accept no new connection; complete the group
commit in progress and answer its callers; close the store; depart from the mesh; close each
connection after its written data.

Invariants: the readiness line is printed only when clients and peers can connect; after a stop the
store records a clean end; a node that finds a defect of its own stops, and ``run_node`` raises the
defect (see ``Runtime.stop_for``); it listens beyond loopback only if the settings allow that.
"""

from __future__ import annotations

import asyncio
import gc
import importlib
import json
import logging
import os
import signal
import stat
import sys
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, Final

from crdtmem.api.opening import Opening
from crdtmem.client.client import Client
from crdtmem.client.owner_token import find_token
from crdtmem.common.telemetry import tracer
from crdtmem.common.wall_clock import elapsed_us
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import Context
from crdtmem.engine import Engine
from crdtmem.errors import NotCovered, StoreError
from crdtmem.membership.node_info import NodeInfo
from crdtmem.memory.memory import Memory
from crdtmem.node.access.audit import Audit
from crdtmem.node.access.gate import Gate
from crdtmem.node.access.reads import DailyReads
from crdtmem.node.access.tokens import find_key
from crdtmem.node.belonging.copies import notice_clone
from crdtmem.node.belonging.founding import is_cluster_gone
from crdtmem.node.belonging.keeper import Belonging
from crdtmem.node.belonging.previous_upgrade import check_before_migration
from crdtmem.node.checks import check_start
from crdtmem.node.gap_record import OwnHistory
from crdtmem.node.handlers.access import access_verbs
from crdtmem.node.handlers.departure import retire_and_stop
from crdtmem.node.handlers.facts import fact_verbs
from crdtmem.node.handlers.memory import memory_verbs, quick_verbs
from crdtmem.node.handlers.node import node_verbs
from crdtmem.node.handlers.shard_guard import ShardGuard
from crdtmem.node.handlers.shards import shard_verbs
from crdtmem.node.handlers.state_gate import StateGate
from crdtmem.node.handlers.store import store_verbs
from crdtmem.node.health.findings import find_problems, not_ready
from crdtmem.node.health.links import LinkWatch
from crdtmem.node.health.watch import HealthWatch
from crdtmem.node.logs import keeping_crash_dump
from crdtmem.node.model_workers import NodeJudges, NodeLearners
from crdtmem.node.parts import Face
from crdtmem.node.peers.connections import PeerConnections
from crdtmem.node.peers.gossip_mesh import MeshMember
from crdtmem.node.peers.keyring import find_ring, load_or_create_node_key, load_or_create_ring
from crdtmem.node.recall_model import use_configured_model
from crdtmem.node.reload import Hangup
from crdtmem.node.rpc.connection import ControlService
from crdtmem.node.rpc.server import ControlServer
from crdtmem.node.rpc.socket_path import SocketPath, control_path
from crdtmem.node.secret_files import ring_path
from crdtmem.node.service_manager import READY, STOPPING, notify_service_manager
from crdtmem.node.settings import Settings
from crdtmem.node.shards.catch_up import ShardCatchUp
from crdtmem.node.shards.copy_source import connect_as_node, copy_source_if_due
from crdtmem.node.shards.keeper import ShardKeeper
from crdtmem.node.stranded_writes import stranded_writes_error
from crdtmem.node.thread_upkeep import tend_threads
from crdtmem.replica.shard import Shard
from crdtmem.replication.session import SyncConfig
from crdtmem.runtime.admission import AdmissionControl
from crdtmem.runtime.allocator import keep_pages_of_answers
from crdtmem.runtime.allowance import Squeeze, packing_for
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.checkpoints import Checkpointer
from crdtmem.runtime.history_fetch import HistoryFetch
from crdtmem.runtime.machine_memory import allowed_memory_bytes
from crdtmem.runtime.memory_pressure import Pressure
from crdtmem.runtime.process_tuning import is_own_process, own_process, without_collections
from crdtmem.runtime.recovery import open_engine
from crdtmem.store import Store, open_store, shown_store
from crdtmem.store.streams.archive import open_archive
from crdtmem.system.event_loop import new_server_loop
from crdtmem.system.process import on_signal, resident_bytes
from crdtmem.version import __version__
from gossip.wire.node_keys import NodeKey

_log = logging.getLogger("crdtmem.node")
_STANDBY_S: Final = 0.5
_STANDING_BY: Final = "STATUS=standing by until the store is free\nEXTEND_TIMEOUT_USEC=60000000"
_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)

_FOUNDING_MS: Final = 5_000
"""How long a start waits for the commit that founds a cluster."""

_SWITCH_S: Final = 0.0002
"""How long a computing thread may hold the interpreter while the event loop waits."""

LATE_MODULES: Final = (
    "crdtmem.crdt.dot_hashes",
    "crdtmem.replication.requester",
    "crdtmem.api.wire.queries",
    "crdtmem.api.facts.facts",
    "crdtmem.crdt.datatypes.yjs_updates",
    "crdtmem.history.sorted_runs",
    "crdtmem.recall.index_keeper",
    "statistics",
)
"""Modules that a node needs soon after it is ready, in the order of their likely use.

The functions that use them import them. The node imports them in advance, one per turn of its loop,
so that no request waits for all of them. A thread cannot do that: if a request imports a module of
the same package meanwhile, Python hands one of the two a half-initialised module.
"""


class Node:
    """A running node, made by ``Node.start``. ``stopping`` is set once the node is to stop."""

    stranded: NotCovered | None = None
    """Set by the stop if the node could not retire, and writes would be lost with its store."""

    earlier_cluster_at = ""

    def __init__(
        self, settings: Settings, memory: Memory, key: NodeKey | None, belonging: Belonging
    ) -> None:
        self.settings = settings
        self.belonging = belonging
        self.memory = memory
        self.runtime = memory.runtime
        self.history_fetch = _history_fetch(memory.runtime, settings)
        self.history = OwnHistory(memory, settings.history, self.history_fetch)
        self.stopping = asyncio.Event()
        self._is_retiring = False
        memory.runtime.on_defect.append(self.stopping.set)
        self.started_at_us = elapsed_us()
        """The monotonic time, for durations: the wall clock may be set."""
        ring, self.ring_is_new = load_or_create_ring(settings)
        self.peers = PeerConnections(settings, memory.runtime, ring)
        self.meshing = MeshMember(settings, memory.runtime, self.peers, ring, key)
        bounds = settings.admission.bounds(_allowed_memory_bytes())
        self.admission = memory.admission = AdmissionControl(bounds)
        self._model = use_configured_model(memory.recall_indexer, settings.recall)
        self._set_up_recall()
        self._reconnect_after_restarts()
        name = f"{settings.region}/{settings.node_name}"
        self.audit = Audit(memory, name, settings.audit.records)
        self.gate = Gate(memory, DailyReads(self.audit.note_read), settings.http.admin_key_file)
        self.gate.cancel_claims_of_ended_keys()
        memory.services.after_restart.append(self.gate.cancel_claims_of_ended_keys)
        self.health = HealthWatch(
            memory,
            settings,
            LinkWatch(memory.runtime, self.peers, self.meshing),
            find_problems=lambda: find_problems(self),
            not_ready=lambda: not_ready(self),
        )
        self.judges = NodeJudges(memory, settings.judge)
        self.learners = NodeLearners(memory, settings.learn)
        self.shards = ShardKeeper(memory, settings)
        self.shard_catch_up = ShardCatchUp(memory, settings, self.shards, self.gate, self.audit)
        verbs = {
            **shard_verbs(self, self.shards, self.shard_catch_up.records),
            **memory_verbs(memory),
            **fact_verbs(memory),
            **store_verbs(memory, backed_up=self.health.note_backup),
            **node_verbs(self),
            **access_verbs(self.gate, self.audit),
        }
        self._verbs = self.audit.watch(verbs), quick_verbs(memory)
        self._guard: ShardGuard | None = None
        self.state_gate = StateGate(memory, *self._verbs)
        self.service = ControlService(
            self.state_gate.handlers,
            greeting=self.greeting,
            frame_bytes=settings.limits.frame_bytes,
            quick=self.state_gate.quick,
            folds=lambda: self.runtime.engine.state.folds.linked,
            admission=self.admission,
            gate=self.gate,
        )
        self.state_gate.on_change.append(self.gate.verbs_changed)
        self.state_gate.hold_until_caught_up()
        memory.services.after_restart.append(self.state_gate.hold_until_caught_up)
        self.control = ControlServer(SocketPath(control_path(settings)), self.service)
        make_room = Squeeze(self.runtime, self.admission.bounds.memory_bytes).make_room
        sweep = self.service.sweep
        self.pressure = Pressure(self.admission, sweep, self._report_free_memory, make_room)
        self.peers.on_received = self.pressure.note_received
        # Clients reconnect, and learn the new replica id from the greeting.
        memory.services.after_restart.append(self.service.end_connections)
        self.faces: list[Face] = []
        memory.engine.replica.on_shard.append(self._shard_changed)

    def _reconnect_after_restarts(self) -> None:
        """Let peers and the mesh meet the engine anew whenever it changes its replica id."""
        services = self.memory.services
        services.before_restart.append(self.peers.pause)
        services.after_restart.append(self.peers.resume)
        services.after_restart.append(self.meshing.restart)

    def _set_up_recall(self) -> None:
        """Give recall the node's bounds on memory, and tell the mesh its model."""
        indexer, settings = self.memory.recall_indexer, self.settings.recall
        indexer.require_room = self.admission.require_room
        self.memory.search_service.resize_cache(settings.cache_bytes)
        if settings.index_bytes != "auto":
            indexer.limit_indexes(settings.index_bytes)
        # Without its path, which differs between machines.
        self.meshing.model = indexer.chosen_model.rpartition("/")[2][:64]

    @classmethod
    async def start(
        cls,
        settings: Settings,
        *,
        found: bool = False,
        separate: bool = False,
        tune_gc: bool = True,
        faces: Sequence[Callable[[Node], Face]] = (),
    ) -> Node:
        """Open the store, recover, and serve. Raises ``StoreError``s and ``ConfigError``.

        ``found`` founds a new cluster from the content of the store, unless a member answers.
        ``separate`` makes a copied store a memory of its own. See ``belonging`` for both.
        ``faces`` are factories, since this module may not import the faces.
        """
        _log.info("crdtmem %s starts, store %s", __version__, shown_store(settings.store))
        check_start(settings)
        archive = open_archive(settings.archive)
        if found and settings.shards.file:
            found = await is_cluster_gone(settings, find_ring(settings))
        await copy_source_if_due(settings, found=found)
        belonging = Belonging(settings, separate=separate)
        belonging.require_store(found=found)
        store = await _open_store_or_stand_by(settings)
        # The runtime of a node's own process begins with a full collection.
        with without_collections() if is_own_process() else nullcontext():
            engine, key, found = await _recover_checked(store, settings, belonging, found=found)
            # Clients can arrive before ``engine.start`` has decided whether this replica may write.
            engine.replica.writable = False
            runtime = Runtime(engine, store, tune_gc=tune_gc)
        runtime.archive = archive
        runtime.checkpointer = Checkpointer(
            runtime,
            log_bytes=settings.checkpoints.log_bytes,
            sync_log_bytes=settings.sync_log.budget_bytes,
            retention_us=settings.history.least_days * 24 * 3_600 * 1_000_000,
            is_deadline=settings.history.retention_days != "auto",
        )
        runtime.linger_us = int(settings.group_commit.linger_ms * 1_000)
        node = cls(settings, Memory(runtime), key, belonging)
        try:
            node._log_sealing()
            found = node.shards.open(found=found)
            node._shard_changed(None)
            node.pressure.start()
            node.gate.start()
            for make in faces:
                node.add_face(make(node))
            await node.control.start()
            for face in node.faces:
                await face.start()
            if not settings.isolated:
                await node._start_networking()
            runtime.apply(engine.start(runtime.steady_us(), found=found))
            runtime.checkpointer.note_written()
            if settings.history.fetch:
                node.history_fetch.start()
            node._start_background_work()
            await node._await_founding()
            await node.memory._await_upgrade()
            belonging.record(node)
            await node.shard_catch_up.await_first()
            await node.learners.announce()
        except BaseException:
            await node.stop()
            raise
        return node

    def _start_background_work(self) -> None:
        # Open index and model now, so that the first question need not wait for them.
        self.runtime.spawn(self.memory.recall_indexer.reopen())
        self.belonging.start(self)
        self.runtime.spawn(self.audit.retention.run())
        self.runtime.spawn(self.history.run())
        self.runtime.spawn(tend_threads(self.memory))
        self.judges.start()
        self.learners.start()
        self.health.start()

    async def _start_networking(self) -> None:
        """Listen for peers, and join the mesh."""
        metadata = await self.runtime.in_store(self.runtime.store.metadata)
        self.belonging.hold_back(self)
        await self.meshing.open()
        self.peers.start()
        self.meshing.start(metadata)

    async def _await_founding(self) -> None:
        """Wait until a node that founds its cluster is a member, so that it is ready when started.

        If the store does not commit, the node starts all the same, and its alarms say why.
        """
        if founder := self.memory.engine.membership.founding:
            try:
                await self.memory.wait_for(Context({founder: 1}), timeout_ms=_FOUNDING_MS)
            except NotCovered:
                _log.warning("the store has not committed the founding of the cluster yet")

    async def stop(self) -> None:
        """Stop every part, in the order of the module's docstring. Idempotent."""
        self.stopping.set()
        await self.judges.stop()
        await self.learners.stop()
        await self.health.stop()
        self.gate.close()
        self.control.stop_accepting()
        for face in self.faces:
            face.stop_accepting()
        self.peers.stop_accepting()
        self.belonging.record(self)
        self.meshing.stop_updates()
        await self.runtime.close()
        await self.meshing.close(leave=True)
        await self.control.close()
        for face in self.faces:
            await face.close()
        await self.peers.close()
        self.pressure.stop()

    def _shard_changed(self, _former: Shard | None) -> None:
        """Guard the verbs once the node is of a shard, and end the waits for tenants that left."""
        shard = self.shards.shard
        if shard is not None and self._guard is not None:
            self._guard.refuse_waiting(shard)
        elif shard is not None:
            self._guard = ShardGuard(self.memory, self._connect_to_all_shards)
            self.state_gate.change_verbs(*self._guard.guarded(*self._verbs))
            self.shards.start()
            self.shard_catch_up.start()
            # Clients learn of shards from the greeting.
            for end in (self.service.end_connections, *[one.end_connections for one in self.faces]):
                asyncio.get_running_loop().call_soon(end)

    def _connect_to_all_shards(self) -> Opening[Client]:
        key_file = self.settings.http.admin_key_file
        key = (find_key(key_file) if key_file else "") or None
        return connect_as_node(self.settings, [self.readiness()["control"]], key)

    def stop_for(self, signal_name: str) -> None:
        """Log a signal, and begin to stop; with ``retire_on_stop``, SIGTERM retires first."""
        _log.info("%s received", signal_name)
        if signal_name != "SIGTERM" or not self.settings.retire_on_stop or self.stopping.is_set():
            self.stopping.set()
        elif not self._is_retiring:
            self._is_retiring = True
            self.runtime.before_close.append(self._check_for_stranded_writes)
            self.runtime.spawn(retire_and_stop(self))

    async def _check_for_stranded_writes(self) -> None:
        self.stranded = await stranded_writes_error(self.runtime)
        if self.stranded is not None:
            _log.error("%s", self.stranded)

    def _report_free_memory(self) -> None:
        """Tell the engine how much memory is left for replication, and recall for its indexes."""
        engine, room = self.memory.engine, self.admission.room
        limit_bytes = self.admission.bounds.memory_bytes
        self.memory.recall_indexer.note_memory(self.admission.memory_bytes, limit_bytes)
        if engine.sync.intake.room is not room and not self.runtime.closed:
            self.runtime.attempt(lambda: engine.set_room(room, self.runtime.steady_us()))

    def add_face(self, face: Face) -> None:
        """Add a face that was not started yet."""
        self.faces.append(face)
        self.memory.services.after_restart.append(face.end_connections)

    def _log_sealing(self) -> None:
        """Log which traffic is not protected, and where a new key ring was written."""
        path = ring_path(self.settings)
        if self.settings.isolated:
            _log.warning("isolated, as set: this node connects to no other node and admits none")
        elif self.settings.mesh.plain_text:
            _log.warning(
                "plain text, as set: every machine on the network path can read, write and join"
            )
        elif self.ring_is_new and path is not None:
            _log.info(
                "made the key ring %s: copy it to each node, and name the copy with --keyring", path
            )
        elif self.ring_is_new:
            _log.info("made a key ring in memory: set mesh.keyring if other nodes are to join")

    def greeting(self) -> dict[str, Any]:
        """Return the greeting that a client receives when it connects."""
        limits, shard = self.settings.limits, self.shards.shard
        return {
            "region": self.memory.region,
            "replica": self.memory.replica_id,
            "node": self.settings.node_name,
            "cluster": self.settings.cluster,
            "pid": os.getpid(),
            "model": self._model,
            "limits": limits.for_clients(),
            "time": [*self.memory._times()],
            # A client that knows other nodes uses one of those until this one has caught up.
            **({"caught_up": False} if self.memory.engine.membership.state_wait.is_waiting else {}),
            **({} if shard is None else {"shard": (shard.number, shard.map.version)}),
            # A tracing client sends the context of its span only to a node that traces.
            **({} if tracer() is None else {"traces": True}),
        }

    def readiness(self) -> dict[str, Any]:
        """Return the fields of the readiness line."""
        return {
            "region": self.memory.region,
            "replica": f"{self.memory.replica_id:016x}",
            "listen": self.peers.address,
            "control": f"unix://{self.control.path}",
            **{face.name: face.url for face in self.faces},
            "pid": os.getpid(),
        }


def node_info(settings: Settings) -> NodeInfo:
    """Return the settings that the engine needs."""
    return NodeInfo(
        name=settings.node_name,
        cluster=settings.cluster,
        peers=len(settings.peers),
        joins=bool(settings.join),
        isolated=settings.isolated,
        short_lived=settings.short_lived,
        evict_after_us=settings.evict_after_ms * 1_000,
        remove_after_us=settings.remove_after_ms * 1_000,
        most_away=settings.away_members,
        address=settings.listen,
        skew_alarm_us=settings.clock.skew_alarm_ms * 1_000,
        flight_deltas=settings.group_commit.flight_deltas,
        shard=settings.shards.number if settings.shards.file or settings.shards.number else None,
    )


async def _open_store_or_stand_by(settings: Settings) -> Store:
    """Open the store; while another node holds it on a server, wait to take over (failover)."""
    stands_by = False
    while True:
        try:
            if not settings.isolated:
                check_before_migration(settings.store)
            return open_store(settings.store)
        except StoreError as error:
            if not stands_by and not error.details.get("may_wait"):
                raise
            if not stands_by:
                _log.info("standing by until the store is free: %s", error.message)
            stands_by = True
            notify_service_manager(_STANDING_BY)
        await asyncio.sleep(_STANDBY_S)


def _history_fetch(runtime: Runtime, settings: Settings) -> HistoryFetch:
    assert isinstance(runtime.checkpointer, Checkpointer)
    return HistoryFetch(runtime, runtime.checkpointer, settings.history.fetch_bytes_per_s)


async def _recover_checked(
    store: Store, settings: Settings, belonging: Belonging, *, found: bool
) -> tuple[Engine, NodeKey | None, bool]:
    """Return the engine, the key pair, and whether to found; close the store on failure."""
    try:
        await notice_clone(store, settings)
        engine = _recover(store, settings)
        if not settings.isolated:
            engine.membership.require_previous_upgrade()
        belonging.part_from_original(engine)
        key = load_or_create_node_key(settings, store)
        engine.node.identity = "" if key is None else key.public.hex()
        return engine, key, await belonging.check(engine, store, found=found)
    except BaseException:
        store.close()
        raise


def _recover(store: Store, settings: Settings) -> Engine:
    """Recover the engine from a store, and log the duration."""
    began_us = elapsed_us()
    engine = open_engine(
        store,
        region=settings.region,
        node=node_info(settings),
        limits=settings.limits,
        sync=SyncConfig(credit_bytes=settings.streams.credit_window_bytes),
        packing=_packing(store, settings),
        defers=True,
    )
    keys = engine.replica.census.keys()
    # Sorted now, so that the first status does not stop the event loop.
    engine.replica.census.names()
    took_s = round((elapsed_us() - began_us) / 1e6, 3)
    _log.info(
        "recovered replica %016x: %d keys, %d records replayed, %.3f s",
        engine.replica_id,
        keys,
        engine.replayed_records,
        took_s,
        extra={"keys": keys, "records": engine.replayed_records, "took_s": took_s},
    )
    return engine


async def _run(
    settings: Settings,
    announce: Callable[[dict[str, Any]], None],
    *,
    found: bool,
    separate: bool,
    faces: Sequence[Callable[[Node], Face]],
    reread: Callable[[], Settings] | None,
) -> None:
    node = await Node.start(settings, found=found, separate=separate, faces=faces)
    loop = asyncio.get_running_loop()
    for number in _STOP_SIGNALS:
        on_signal(loop, number, partial(node.stop_for, number.name))
    if hasattr(signal, "SIGHUP"):
        on_signal(loop, signal.SIGHUP, Hangup(node, reread))
    try:
        with keeping_crash_dump(settings):
            announce(node.readiness() | _console_link(node))
            notify_service_manager(READY)
            node.runtime.spawn(_import_late_modules())
            await node.stopping.wait()
        _log.info("stopping")
        notify_service_manager(STOPPING)
    finally:
        await node.stop()
        _log.info("stopped after %.0f s", (elapsed_us() - node.started_at_us) / 1e6)
    if node.runtime.defect is not None:
        raise node.runtime.defect
    if node.belonging.refusal is not None:
        raise node.belonging.refusal
    if node.stranded is not None:
        raise node.stranded


def _console_link(node: Node) -> dict[str, str]:
    """Return the field of the readiness line with a link that opens the console.

    The link holds the owner's token, so it is left out where the output may end up in a shared log.
    """
    http, url = node.settings.http, node.readiness().get("http")
    if not url or node.settings.needs_key(http) or http.allow_keyless:
        return {}
    if _is_output_private() and (token := find_token()):
        return {"console": f"{url}/?token={token}"}
    _log.info("`crdtmem token --console` prints a link that opens the console")
    return {}


def _is_output_private() -> bool:
    """Return whether standard output is a terminal, or a file that only its owner can read."""
    mode = os.fstat(sys.stdout.fileno()).st_mode
    return sys.stdout.isatty() or (stat.S_ISREG(mode) and not mode & (stat.S_IRWXG | stat.S_IRWXO))


async def _import_late_modules() -> None:
    for name in LATE_MODULES:
        await asyncio.sleep(0)
        importlib.import_module(name)
    # Modules are never freed, so the collector need not visit them: see ``process_tuning``.
    gc.freeze()


def run_node(
    settings: Settings,
    *,
    as_json: bool = False,
    found: bool = False,
    separate: bool = False,
    faces: Sequence[Callable[[Node], Face]] = (),
    reread: Callable[[], Settings] | None = None,
) -> None:
    """Run a node until SIGTERM, SIGINT or the ``stop`` verb; print a line when it is ready.

    ``reread`` loads the settings again for SIGHUP (see ``reload``).

    The line is ``ready region=… replica=… listen=… control=… pid=…`` and each face's url, or
    one JSON object. Raises ``StoreError``s and ``ConfigError`` when it cannot start, and ``Defect``
    when the node stopped itself: the command line then exits with 7. Raises ``NotCovered`` (exit
    code 4) if ``retire_on_stop`` has left writes that no lasting member is known to hold.
    """

    def announce(ready: dict[str, Any]) -> None:
        if as_json:
            line = json.dumps({"ready": True, **ready})
        else:
            line = "ready " + " ".join(f"{name}={value}" for name, value in ready.items())
        sys.stdout.write(line + "\n")
        sys.stdout.flush()

    own_process()
    keep_pages_of_answers()
    sys.setswitchinterval(_SWITCH_S)
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        runner.run(
            _run(settings, announce, found=found, separate=separate, faces=faces, reread=reread)
        )


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """Return uvloop's factory if it is installed: it halves the cost of a small frame."""
    try:
        import uvloop
    except ImportError:
        return new_server_loop
    return uvloop.new_event_loop


def _packing(store: Store, settings: Settings) -> Callable[[State], None]:
    """Return the argument ``packing`` of ``open_engine``."""
    memory = settings.memory
    return packing_for(
        store,
        None if memory.unpacked_bytes == "auto" else memory.unpacked_bytes,
        memory.shelf_folder,
        idle_ms=None if memory.idle_ms == "auto" else memory.idle_ms,
        limit_bytes=settings.admission.bounds(_allowed_memory_bytes()).memory_bytes,
    )


def _allowed_memory_bytes() -> int | None:
    """Return the memory that the process may use; ``None`` if its use cannot be measured."""
    return None if resident_bytes() is None else allowed_memory_bytes()
