"""``Host``: serves an open store to the processes of this machine, on a control socket.

The socket is the one that a node of this store would have: same path, mode and protocol, so the
command line and every client reach it. It is bound before the store is recovered: a client that
connects meanwhile waits for its greeting, and does not try to open the store.

Invariants: the holder of the store's lock binds the socket; on closing, the store is free before
the clients lose their connections, so that one of them can open it at once.
"""

from __future__ import annotations

import asyncio
import os
import socket
import stat
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final, Never

from crdtmem.api.shards.one_store import one_shard_fields
from crdtmem.api.wire.verbs import VERBS
from crdtmem.common.ownership import in_children
from crdtmem.common.telemetry import tracer
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.errors import ConfigError, CrdtmemError
from crdtmem.hosting.inspection import Inspection
from crdtmem.membership.node_info import NodeInfo
from crdtmem.memory.memory import Memory
from crdtmem.node.access.rules import RULES
from crdtmem.node.handlers.facts import fact_verbs
from crdtmem.node.handlers.memory import memory_verbs, quick_verbs
from crdtmem.node.handlers.request import Handler, VerbRequest
from crdtmem.node.handlers.shard_guard import require_owned_body
from crdtmem.node.handlers.store import store_verbs
from crdtmem.node.rpc.connection import ControlService
from crdtmem.node.rpc.server import ControlServer
from crdtmem.node.rpc.socket_path import SocketPath
from crdtmem.recall.embedders.choice import ModelChoice
from crdtmem.recall.store_model import use_model
from crdtmem.runtime.admission import AdmissionControl, Bounds
from crdtmem.runtime.allowance import packing_for
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.checkpoints import Checkpointer
from crdtmem.runtime.memory_pressure import Pressure
from crdtmem.runtime.process_tuning import is_own_process
from crdtmem.runtime.recovery import open_engine
from crdtmem.store import Store
from crdtmem.store.streams.archive import open_archive

_CONNECTIONS: Final = 512
"""Most connections of a host. Each attached process has one, and another per memory."""

_CLOSE_S: Final = 2.0
_CLAIM_S: Final = 10.0
_CLAIM_PAUSE_S: Final = 0.02


class _ClaimedPath(SocketPath):
    """A path whose socket listens before its server starts, and that a fork does not copy."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self._listening: socket.socket | None = None
        self._address = str(self.path)
        in_children(self)

    def claim(self) -> socket.socket:
        """Return the listening socket, the same at each call."""
        if self._listening is None:
            self._listening = super().claim()
            # A long path is bound through an alias.
            self._address = self._listening.getsockname()
        return self._listening

    def release(self) -> None:
        """Close the socket too, if no server has done so."""
        if self._listening is not None:
            self._listening.close()
        super().release()

    def after_fork(self) -> None:
        """Close the child's copies of the lock and of all sockets on this path.

        A client notices the end of its host when the last copy of its connection is closed, and no
        other host can claim the path before the last copy of the lock is. The numbers stay taken,
        because objects of the parent still name them.
        """
        if self._lock < 0:
            return
        nothing = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
        os.dup2(nothing, self._lock, inheritable=False)
        for number in [int(entry.name) for entry in Path("/dev/fd").iterdir()]:
            if _path_of_socket(number) == self._address:
                os.dup2(nothing, number, inheritable=False)
        os.close(nothing)


def _path_of_socket(descriptor: int) -> str | None:
    """Return the path on which a socket listens or was accepted; ``None`` for any other file."""
    try:
        if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            return None
        with socket.fromfd(descriptor, socket.AF_UNIX, socket.SOCK_STREAM) as copy:
            name = copy.getsockname()
    except OSError:
        return None  # It was closed since it was listed.
    return name if isinstance(name, str) else None


def client_verbs(memory: Memory) -> dict[str, Handler]:
    """Return the handlers of all requests that clients send to a memory, by verb."""
    return {**memory_verbs(memory), **fact_verbs(memory)}


def _refuse(_request: VerbRequest, _body: Any) -> None:
    raise ConfigError(
        "a program that attached to this store hosts it, but this is a request that needs a node",
        hint="stop the programs that use the store and start `crdtmem node` on it; they may attach "
        "to the node",
    )


def _refuse_writes(refusal: CrdtmemError) -> dict[str, Handler]:
    """Return handlers of the requests that write, by verb; they raise ``refusal``."""

    def refuse(_request: VerbRequest, _body: Any) -> None:
        raise type(refusal)(refusal.message, hint=refusal.hint, **refusal.details)

    return dict.fromkeys(("commit", "erase", "rescue", "reclaim", "move_facts"), refuse)


def _refuse_other_shards(memory: Memory, handlers: Mapping[str, Handler]) -> dict[str, Handler]:
    """Return handlers that raise ``WrongShard`` for another shard's space, which seems empty."""

    def checked(handler: Handler, request: VerbRequest, body: Any) -> None:
        require_owned_body(memory, body)
        handler(request, body)

    # An export checks its space itself: see ``require_exportable``.
    return {
        name: partial(checked, handler) if VERBS[name].names_space and name != "export" else handler
        for name, handler in handlers.items()
    }


class Host:
    """Serves a store until ``close``, or until a defect stops its replica."""

    def __init__(
        self,
        memory: Memory,
        path: SocketPath | None,
        greeting: Mapping[str, Any],
        refusal: CrdtmemError | None = None,
    ) -> None:
        self.memory = memory
        self._ended = asyncio.Event()
        self._greeting_fields = greeting
        admission = AdmissionControl(Bounds(connections=_CONNECTIONS))
        is_one_shard = bool(one_shard_fields(memory.engine.replica.shard))
        self.checks_requests = is_one_shard or refusal is not None
        """Whether the calls of this process must be requests too, since the host refuses some."""
        verbs = client_verbs(memory)
        self.service = ControlService(
            {
                **dict.fromkeys(RULES, _refuse),
                **(_refuse_other_shards(memory, verbs) if is_one_shard else verbs),
                **store_verbs(memory),
                **Inspection(memory, admission, lambda: len(self.service.connections)).verbs(),
                **({} if refusal is None else _refuse_writes(refusal)),
            },
            greeting=self._greeting,
            frame_bytes=memory.limits.frame_bytes,
            quick={} if is_one_shard else quick_verbs(memory),
            folds=lambda: memory.engine.state.folds.linked,
            admission=admission,
        )
        self._server = None if path is None else ControlServer(path, self.service)
        self._pressure = Pressure(admission, self.service.sweep)
        memory.runtime.on_defect.append(self._ended.set)
        # Clients reconnect, and learn the new replica id from the greeting.
        memory.services.after_restart.append(self.service.end_connections)

    @classmethod
    async def open(
        cls,
        store: Store,
        socket_path: str | None,
        greeting: Mapping[str, Any],
        refusal: CrdtmemError | None = None,
        model: ModelChoice | None = None,
    ) -> Host:
        """Serve an open store; close it on failure.

        Without a ``socket_path``, the caller passes connections to ``service``.

        ``greeting`` has fields that the greeting of a node lacks. ``refusal`` is the error of all
        writes, for a ``ReadingCopy``. ``model`` replaces the store's embedding model. Raises
        ``StoreError``s and ``ConfigError``.
        """
        path = None if socket_path is None else _ClaimedPath(socket_path)
        try:
            if path is not None:
                await _claim(path)
            memory, model = _recovered(store, model, is_reading_copy=refusal is not None)
        except BaseException:
            if path is not None:
                path.release()
            store.close()
            raise
        host = cls(memory, path, {**greeting, "model": model.label}, refusal)
        try:
            await memory._await_upgrade()
            if host._server is not None:
                await host._server.start()
            host._pressure.start()
        except BaseException:
            await host.close()
            raise
        return host

    def _greeting(self) -> dict[str, Any]:
        limits = self.memory.limits
        return {
            "region": self.memory.region,
            "replica": self.memory.replica_id,
            "node": "",
            "cluster": "",
            "pid": os.getpid(),
            "limits": limits.for_clients(),
            "time": [*self.memory._times()],
            **({} if tracer() is None else {"traces": True}),
            **one_shard_fields(self.memory.engine.replica.shard),
            **self._greeting_fields,
        }

    async def serve(self) -> Never:
        """Serve until cancelled. Raises ``Defect`` once a defect has stopped the replica."""
        await self._ended.wait()
        assert self.memory.runtime.defect is not None
        raise self.memory.runtime.defect

    async def close(self) -> None:
        """Finish the commits in progress, close the store, then end every connection."""
        if self._server is not None:
            self._server.stop_accepting()
        try:
            await self.memory.close()
        finally:
            await (self._server or self.service).close(timeout_s=_CLOSE_S)
            self._pressure.stop()


async def _claim(path: SocketPath) -> None:
    """Bind the socket, once a former host has released it."""
    path.check()
    loop = asyncio.get_running_loop()
    until_s = loop.time() + _CLAIM_S
    while True:
        try:
            path.claim()
        except ConfigError:
            if loop.time() > until_s:
                raise
            await asyncio.sleep(_CLAIM_PAUSE_S)
        else:
            return


def _recovered(
    store: Store, model: ModelChoice | None, *, is_reading_copy: bool
) -> tuple[Memory, ModelChoice]:
    """Recover the replica of an open store, and run it on this event loop; also return its model.

    The archive comes from ``CRDTMEM_ARCHIVE``, since any of the attached processes may be the host.
    """
    archive = open_archive(os.environ.get("CRDTMEM_ARCHIVE", ""))
    node = NodeInfo(isolated=is_reading_copy, is_embedded=True, is_reading_copy=is_reading_copy)
    packing = packing_for(store)
    engine = open_engine(store, node=node, limits=DEFAULT_LIMITS, packing=packing, defers=True)
    # ``attach`` has no argument ``tune_gc``, so it never tunes another program's collector.
    runtime = Runtime(engine, store, tune_gc=is_own_process())
    runtime.archive = archive
    runtime.checkpointer = Checkpointer(runtime)
    memory = Memory(runtime)
    model = use_model(memory.recall_indexer, model)
    runtime.apply(engine.start(runtime.steady_us()))
    runtime.checkpointer.note_written()
    return memory, model
