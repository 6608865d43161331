"""``Candidate``: connects to the process that hosts a store, or makes this process the host.

A candidate connects to the host of its store and stays connected. When there is none, or when the
connection is lost, it tries to open the store. The store's lock lets one candidate succeed, which
becomes the host, and all other candidates connect to it. The lock ends with its process, so after a
``kill -9`` the next host only has to recover the store.

A candidate runs in a thread with an event loop of its own, so a program that blocks its main loop
does not stop the other processes. All memories that a process attached to one store share a
candidate; it ends with the last of them, or when the interpreter exits.

A node can be the host of a file too. No candidate replaces a node: they wait until it is back.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures.thread  # noqa: F401 - registers its own call at exit
import logging
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import Future, wait
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from crdtmem.client.address import Address, parse_address
from crdtmem.client.connection import NodeConnection, copy_error
from crdtmem.client.serving_process import FoundSocket
from crdtmem.client.transport import open_connection
from crdtmem.common.backoff import Backoff
from crdtmem.common.event_loops import OwnLoop, cancel_and_wait
from crdtmem.common.ownership import Owner, in_children
from crdtmem.crdt.subjects import CLOSING_S
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import Closed, ConfigError, CrdtmemError, StoreLocked, Unreachable
from crdtmem.recall.embedders.choice import ModelChoice
from crdtmem.store import open_store
from crdtmem.system.event_loop import new_server_loop
from crdtmem.system.socket_paths import check_socket_path

if TYPE_CHECKING:
    from crdtmem.hosting.host import Host
    from crdtmem.memory.memory import Memory

_GREETING_MS: Final = 60_000
"""How long a host may take to recover its store before it greets, unless a caller waits longer."""

_ATTEMPT_MS: Final = 5_000
"""How long one connection waits for the greeting.

It may have stayed open after its host has ended; a new connection then reaches the new host.
"""

_PAUSE_S: Final = 0.02
_LONGEST_PAUSE_S: Final = 1.0
_EXIT_S: Final = 5.0
STORE_FIELD: Final = "store"
"""The field of a host's greeting that names its store; the greeting of a node has none."""

_log = logging.getLogger("crdtmem.host")


def _socket_beside(store: Path) -> str:
    try:
        return check_socket_path(str(store.with_suffix(".sock")))
    except ValueError as error:
        raise ConfigError(
            f"{store} can have no control socket: {error}", hint="give the store a shorter name"
        ) from error


class Candidate(ABC):
    """Connects to the host of a store, or becomes it, until ``close``."""

    def __init__(
        self,
        shown: str,
        address: Address,
        *,
        timeout_ms: int,
        model: ModelChoice | None = None,
        locked: StoreLocked | None = None,
    ) -> None:
        """Start the thread. ``shown`` names the store in messages, and ``address`` its host.

        ``model`` is the embedding model with which this process would host the store. With
        ``locked`` it never does: it follows the holder of that lock, or else raises the error.
        """
        self.shown = shown
        self.address = address
        self._model = model
        self._locked = locked
        self.members = 0
        """The number of memories that use this candidate."""
        self.settled: Future[None] = Future()
        """Done once there is a host, or failed with the error that prevents one."""
        self.trouble: CrdtmemError | None = None
        """The error of the last attempt to open the store here; ``None`` while there is a host."""
        self.erasures_s = 0.0
        """The time that the closing host may take to finish erasures."""
        self._timeout_ms = timeout_ms
        self._last_lock: tuple[StoreLocked, float] | None = None
        self._ended: Future[None] = Future()
        self._thread = OwnLoop("crdtmem-host", self._run_thread, new_server_loop)
        self._loop = self._thread.loop
        self._task: asyncio.Task[None] | None = None
        self._owner = Owner("store", self._loop)
        self._thread.start()

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop of the thread."""
        return self._loop

    @property
    def has_ended(self) -> bool:
        """Whether the thread has ended, or is about to."""
        return self._ended.done()

    @property
    def is_forked(self) -> bool:
        """Whether this process is a child, in which the thread does not run."""
        return self._owner.is_forked

    def awaited_lock(self) -> StoreLocked | None:
        """Return the error of the lock that has kept the store from getting a host so far."""
        if self._last_lock is None or self.settled.done():
            return None
        error, met_s = self._last_lock
        # Attempts are at most a pause apart, until a host has the lock and recovers the store.
        return self._not_shared(error) if self._loop.time() < met_s + 2 * _LONGEST_PAUSE_S else None

    # ------------------------------------------------------------------ the thread

    def _run_thread(self) -> None:
        """Run the event loop of the thread until ``_serve`` ends."""
        asyncio.set_event_loop(self._loop)
        self._task = self._loop.create_task(self._serve())
        try:
            self._loop.run_until_complete(self._task)
        except asyncio.CancelledError:
            self._settle(Closed("this memory was closed", hint="attach again"))
        except Exception as error:
            self._settle(error)
            if not isinstance(error, CrdtmemError):
                raise
        finally:
            # Adapters run tasks here too. A thread in a model call of theirs is not awaited.
            self._loop.run_until_complete(cancel_and_wait(asyncio.all_tasks(self._loop)))
            self._loop.run_until_complete(self._loop.shutdown_asyncgens())
            self._loop.close()
            self._ended.set_result(None)

    def _settle(self, error: Exception | None = None) -> None:
        """Complete ``settled``, with an error if there can be no host."""
        self.trouble = None
        if self.settled.done():
            return
        if error is None:
            self.settled.set_result(None)
        else:
            self.settled.set_exception(error)

    async def _serve(self) -> None:
        """Follow the host, or be the host, until cancelled.

        Raises errors only until ``settled`` is done.
        """
        pauses = Backoff(_PAUSE_S, _LONGEST_PAUSE_S, jitter=(0.5, 1.0))
        holder: Any = -1
        locked_until_s = 0.0
        while True:
            try:
                if await self._attempt():
                    pauses.reset()
            except StoreLocked as error:
                # The process that holds the lock may be about to listen, and each has time to.
                now_s = self._loop.time()
                self._last_lock = error, now_s
                if (found := error.details.get("pid", error.details.get("holder"))) != holder:
                    holder = found
                    locked_until_s = now_s + self._timeout_ms / 1_000
                elif now_s > locked_until_s:
                    self.trouble = self._not_shared(error)
                    if not self.settled.done():
                        raise self.trouble from error
            except CrdtmemError as error:
                if not self.settled.done():
                    raise
                if self._task is None:  # The error has taken the place of the cancellation.
                    _log.warning("%s was not closed cleanly: %s", self.shown, error)
                    return
                if self.trouble is None or self.trouble.message != error.message:
                    _log.warning("%s cannot be opened here: %s", self.shown, error)
                self.trouble = error
            await pauses.wait()

    def _not_shared(self, error: StoreLocked) -> StoreLocked:
        return StoreLocked(
            f"{error.message}, which does not share it",
            hint="open it by crdtmem.attach in every process; the control socket of a node that "
            "has it open can be attached to by its URL",
            **error.details,
        )

    async def _follow(self) -> bool:
        """Stay connected to the host until it ends; return ``False`` if no process listens."""
        stream = await self._connect_to_host()
        if stream is None:
            return False
        try:
            self._note_host(stream.greeting)
            self._adopt_model(stream.greeting["model"])
            self._settle()
            await stream.wait_lost(float("inf"))
        finally:
            await stream.close(Closed("this memory was closed", hint="attach again"))
        return True

    def _adopt_model(self, label: str | None) -> None:
        """Give up the chosen model if the host has another, so that failovers do not alternate."""
        if self._model is None or self._model.label == label:
            return
        # Before that, ``attach`` raises an error.
        if self.settled.done():
            words = "the new host of %s does not use the model %s, but %s"
            _log.warning(words, self.shown, self._model.label, label or "static")
        self._model = None

    async def _connect_to_host(self) -> NodeConnection | None:
        """Connect to the host and await its greeting; return ``None`` if no process listens."""
        greeting_ms = max(_GREETING_MS, self._timeout_ms)
        until_s = self._loop.time() + greeting_ms / 1_000
        while True:
            try:
                return await open_connection(
                    self.address,
                    timeout_ms=min(_ATTEMPT_MS, greeting_ms),
                    patience_ms=2 * greeting_ms,
                )
            except Unreachable as error:
                if isinstance(error.__cause__, FileNotFoundError | ConnectionRefusedError):
                    return None
                is_silent = error.__cause__ is None or isinstance(error.__cause__, TimeoutError)
                if not is_silent or self._loop.time() >= until_s:
                    raise
            await asyncio.sleep(_PAUSE_S)

    def _note_host(self, greeting: dict[str, Any]) -> None:  # noqa: B027 - optional
        """Check the greeting of a host, before it is followed."""

    @abstractmethod
    async def _attempt(self) -> bool:
        """Follow the host, or be the host, until that ends; return whether there was a host."""

    async def _serve_as(self, host: Host) -> None:
        """Let ``attach`` return, and serve. Raises ``Defect`` if serving ends."""
        if self._model is not None and not self.settled.done():
            # ``attach`` raises the errors of the model; other processes are served meanwhile.
            await host.memory.recall_indexer.model()
        self._settle()
        _log.info("this process hosts %s", self.shown)
        try:
            await host.serve()
        finally:
            erased = host.memory.engine.replica.erased
            self.erasures_s = CLOSING_S if erased.erasures else 0.0

    # ------------------------------------------------------------------ the end

    def close(self) -> Future[None]:
        """Start to close; return a future that is done when the thread has ended. Idempotent."""
        if not self._ended.done():
            try:
                self._loop.call_soon_threadsafe(self._cancel)
            except RuntimeError:
                # The loop was closed since: the thread is at its end.
                if not self._loop.is_closed():
                    raise
        return self._ended

    def _cancel(self) -> None:
        # A second cancellation would interrupt the closing of the store.
        task, self._task = self._task, None
        if task is not None:
            task.cancel()


class FileCandidate(Candidate):
    """The candidate for a store in a file, whose host serves a control socket beside it."""

    def __init__(self, store: Path, *, refusal: CrdtmemError | None = None, **options: Any) -> None:
        """``refusal`` is the error of all writes, for a ``ReadingCopy``."""
        self.store = store
        self.socket_path = _socket_beside(store)
        self._refusal = refusal
        self._may_host = True
        self.hosted: Memory | None = None
        """The memory while this process hosts it, unless the host has to refuse some calls."""
        self._last_published = Context()
        super().__init__(str(store), parse_address(FoundSocket(self.socket_path)), **options)

    @property
    def published(self) -> Context:
        """The writes that this process has published as the host. Any thread may read it."""
        hosted = self.hosted
        return (
            self._last_published if hosted is None else Context(hosted.engine.state.vector.copy())
        )

    async def _attempt(self) -> bool:
        if await self._follow():
            return True
        if self._locked is not None:
            raise copy_error(self._locked)
        if self._may_host:
            await self._host()
        return False

    def _note_host(self, greeting: dict[str, Any]) -> None:
        self._check_store(greeting)
        self._may_host = STORE_FIELD in greeting

    def _check_store(self, greeting: dict[str, Any]) -> None:
        """Raise ``ConfigError`` if the socket belongs to another store with a similar name."""
        if STORE_FIELD in greeting:
            is_ours = self._is_own_store(Path(greeting[STORE_FIELD]))
        else:
            lock = self.store.with_name(f"{self.store.name}-lock")
            try:
                is_ours = lock.read_text(encoding="ascii").strip() == str(greeting.get("pid"))
            except FileNotFoundError:
                is_ours = False
        if not is_ours:
            raise ConfigError(
                f"{self.store.with_suffix('.sock')} is the control socket of another store than "
                f"{self.store.name}",
                hint="give the stores of a folder names that differ before the last dot",
            )

    def _is_own_store(self, hosted: Path) -> bool:
        """Return whether the host's path names this store, maybe by another mount or letter case.

        The host's folder may not exist in this container, so the file is sought beside the socket.
        """
        beside = Path(self.socket_path).resolve().with_name(hosted.name)
        try:
            return self.store in (hosted, beside) or beside.samefile(self.store)
        except FileNotFoundError:
            return False

    async def _host(self) -> None:
        """Open the store and serve it. Raises ``StoreError``s, and ``Defect`` if serving ends."""
        store = open_store(self.store)
        try:
            # Only a host needs these modules.
            from crdtmem.hosting.host import Host
        except BaseException:
            store.close()
            raise
        greeting = {STORE_FIELD: str(self.store)}
        host = await Host.open(store, self.socket_path, greeting, self._refusal, self._model)
        try:
            self.hosted = None if host.checks_requests else host.memory
            await self._serve_as(host)
        finally:
            self._last_published = self.published
            self.hosted = None
            await host.close()


class _Candidates:
    """The candidates of this process, by store."""

    def __init__(self) -> None:
        self._gate = threading.Lock()
        self._by_store: dict[Path | str, Candidate] = {}
        in_children(self)
        # Closing a store needs executors. They end at exit too, before the calls of ``atexit``, in
        # a call that their module registered when it was imported; the last one registered is the
        # first to be made.
        getattr(threading, "_register_atexit", atexit.register)(self.close_all)

    def join(
        self, store: Path | str, kind: Callable[..., Candidate] = FileCandidate, **options: Any
    ) -> Candidate:
        """Return the candidate for a store, and count one more memory.

        If there is none, one of that ``kind`` is started with the ``options``.
        """
        with self._gate:
            candidate = self._by_store.get(store)
            if candidate is None or candidate.has_ended:
                candidate = kind(store, **options)
                self._by_store[store] = candidate
            candidate.members += 1
            return candidate

    def of(self, store: Path | str) -> Candidate | None:
        """Return the candidate for a store, if this process has one."""
        with self._gate:
            return self._by_store.get(store)

    async def leave(self, candidate: Candidate) -> None:
        """Count one memory less; without any, close the candidate."""
        if candidate.is_forked:
            return
        with self._gate:
            candidate.members -= 1
            if candidate.members:
                return
            self._by_store = {at: one for at, one in self._by_store.items() if one is not candidate}
        await asyncio.shield(asyncio.wrap_future(candidate.close()))

    def close_all(self) -> None:
        """Close all candidates at the exit of the interpreter, so that other processes can host."""
        with self._gate:
            candidates = list(self._by_store.values())
        ending = [candidate.close() for candidate in candidates]
        for candidate, ended in zip(candidates, ending, strict=True):
            try:
                wait([ended], timeout=_EXIT_S)
                ended.result(timeout=candidate.erasures_s)
            except TimeoutError:
                _log.warning("a store was still being closed when the program ended")

    def after_fork(self) -> None:
        """Forget, in a forked child, the candidates of the parent."""
        self._by_store, self._gate = {}, threading.Lock()


CANDIDATES: Final = _Candidates()
"""The candidates of this process."""
