"""``attach``: open a store that any number of processes use at once, or connect to a node.

Each process has a client; one of them also hosts the store (``candidate``). After the host has
ended, the clients repeat their unanswered calls at the next one, as they do with nodes.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from crdtmem.api.opening import Opening
from crdtmem.api.shards.one_store import warn_of_other_shards
from crdtmem.client.api_key import NO_KEY, chosen_key, hint_for_key
from crdtmem.client.client import Client, connect
from crdtmem.client.connection import copy_error
from crdtmem.client.failover import SILENCE_MS
from crdtmem.client.serving_process import process_at, unresponsive_process_hint
from crdtmem.common.event_loops import deadline_after, retrieve_error
from crdtmem.common.store_urls import is_postgres
from crdtmem.crdt.version_vector import AnyContext, Context
from crdtmem.errors import ConfigError, CrdtmemError, StoreLocked, StoreReadOnly, Unreachable
from crdtmem.hosting.candidate import CANDIDATES, Candidate, FileCandidate
from crdtmem.hosting.reading_copy import ReadingCopy
from crdtmem.recall.embedders.choice import ModelChoice
from crdtmem.store import file_of, require_psycopg, shown_store
from crdtmem.store.backup_file import is_backup, require_no_backup
from crdtmem.store.outdated import formats_behind
from crdtmem.system.sockets import is_socket


def attach(
    *urls: str | os.PathLike[str],
    timeout_ms: int | None = None,
    retry: bool = True,
    seen: AnyContext | None = None,
    key: str | None = None,
    model: str | os.PathLike[str] | None = None,
) -> Opening[Client]:
    """Open a store together with other processes: ``sqlite:///agents.db``, or its ``Path``.

    The first process opens the store and hosts it; later processes connect to the host. When the
    host ends, another process takes its place; calls under way are repeated there within their
    time-out. If a node has the store open, this connects to the node.

    Processes on several machines share ``postgresql://user@host/database?schema=NAME`` in the same
    way, through its server. There a frozen host is replaced too, and a node is not found.

    A backup, and a file that can only be read, such as one on a read-only file system, is read as
    it is at this moment and stays unchanged; writes raise ``StoreReadOnly``.

    The store of a shard that no node has open shows and changes that shard alone, and a warning is
    logged. Erasures, policies and the export of a person raise ``ConditionFailed`` there, and calls
    about another shard's spaces raise ``WrongShard``.

    ``model`` is the embedding model of recall, as in ``Memory.open``. Only the first process can
    change it: if the host or node has another model, ``ConfigError`` is raised.

    With the URLs of nodes it is the same as ``connect``, which also explains the other arguments.
    A store cannot check an API key, so with one, also in ``CRDTMEM_KEY``, it is a ``ConfigError``.

    Raises ``StoreLocked`` if a process has the store open that does not share it, other
    ``StoreError``s, and the errors of ``connect``.

    Await it, or enter it with ``async with``.
    """
    chosen = None if model is None else ModelChoice.of(model)

    async def opened() -> Client:
        memory = await _attached(urls, chosen, key, timeout_ms=timeout_ms, retry=retry, seen=seen)
        await require_model(memory, chosen)
        return memory

    return Opening(opened())


def attach_to_read(url: str, *, timeout_ms: int | None, follows: bool) -> Opening[Client]:
    """Attach to a store for reading, and leave it as it is if an earlier release can still open it.

    Such a store is read at the process that has it open, or else from a temporary copy. A caller
    that ``follows`` later writes would wait for good at a copy, so it gets ``StoreReadOnly``.
    """
    options: dict[str, Any] = {"timeout_ms": timeout_ms}
    wait_ms = SILENCE_MS if timeout_ms is None else timeout_ms
    store = url if is_postgres(url) else _file(url)

    async def opened() -> Client:
        if not formats_behind(url) or (isinstance(store, Path) and is_backup(store)):
            return await attach(url, timeout_ms=timeout_ms)
        refusal = StoreReadOnly(
            f"{shown_store(url)} has an earlier release's format, and nothing writes to it now",
            hint="start its program or node first; a command that only reads does not upgrade it",
        )
        try:
            copy = await asyncio.to_thread(ReadingCopy, store)
        except StoreLocked as locked:
            candidate = _join(store, timeout_ms=wait_ms, locked=locked)
            return await _opened(candidate, wait_ms, **options)
        if follows:
            copy.delete()
            raise refusal
        return await _opened_copy(copy, refusal, None, wait_ms, **options)

    return Opening(opened())


async def require_model(memory: Client, model: ModelChoice | None) -> None:
    """Close a client and raise ``ConfigError`` if its host or node has another embedding model."""
    if model is None:
        return
    try:
        deadline_s = deadline_after(memory.nodes.timeout_ms)
        greeting = (await memory.nodes.live(deadline_s)).greeting
        if greeting["model"] != model.label:
            raise _other_model(greeting, model)
    except BaseException:
        await memory.close()
        raise


def _other_model(greeting: Mapping[str, Any], model: ModelChoice) -> ConfigError:
    if "store" in greeting:
        server = f"the process {greeting['pid']}, which hosts the store,"
        change = "close all programs that use the store, and start this one first"
    else:
        server, change = "the node", "restart the node with that model as its setting recall.model"
    has = f"uses the model {greeting['model']}" if greeting["model"] else "has no recall"
    return ConfigError(
        f"the model {model.label} was asked for, but {server} {has}",
        hint=f"name no model to use the present one, or {change}",
    )


async def _attached(
    urls: Sequence[str | os.PathLike[str]],
    model: ModelChoice | None,
    key: str | None,
    **options: Any,
) -> Client:
    stores = [url for url in urls if _names_store(url)]
    if not stores:
        return await connect(*urls, key=key, **options)
    if (key := chosen_key(key)) is not None or len(urls) > 1:
        raise ConfigError(
            "a store is attached to alone, and without an API key",
            hint=hint_for_key(key, "name only nodes, which check keys, or one store and no key"),
        )
    wait_ms = SILENCE_MS if options["timeout_ms"] is None else options["timeout_ms"]
    if is_postgres(url := stores[0]):
        return await _opened(_join(str(url), timeout_ms=wait_ms, model=model), wait_ms, **options)
    file = _file(url)
    try:
        # A candidate creates files beside the store before it opens it.
        require_no_backup(file)
        return await _opened(_join(file, timeout_ms=wait_ms, model=model), wait_ms, **options)
    except StoreReadOnly as error:
        if not file.is_file():
            raise
        words = f"the store {file} can only be read here: {error.message}"
        refusal = error if is_backup(file) else StoreReadOnly(words, hint=error.hint)
    copy = await asyncio.to_thread(ReadingCopy, file)
    return await _opened_copy(copy, refusal, model, wait_ms, **options)


def _join(store: Path | str, **options: Any) -> Candidate:
    """Return this process's candidate for a file, or for the store at a URL of PostgreSQL."""
    if isinstance(store, Path):
        return CANDIDATES.join(store, **options)
    require_psycopg()
    from crdtmem.hosting.postgres.candidate import PostgresCandidate

    return CANDIDATES.join(store, PostgresCandidate, **options)


async def _opened_copy(
    copy: ReadingCopy,
    refusal: CrdtmemError,
    model: ModelChoice | None,
    wait_ms: int,
    **options: Any,
) -> Client:
    """Return an open client of a copy, whose writes raise ``refusal``; delete it on failure."""
    try:
        candidate = _join(copy.store, timeout_ms=wait_ms, refusal=refusal, model=model)
        return await _opened(candidate, wait_ms, copy=copy, **options)
    except BaseException:
        copy.delete()
        raise


async def _opened(
    candidate: Candidate, wait_ms: int, *, copy: ReadingCopy | None = None, **options: Any
) -> Client:
    """Return an open client of the candidate's host."""
    try:
        await _await_host(candidate, wait_ms)
        memory = _Attached(candidate, copy, **options)
    except BaseException as error:
        await CANDIDATES.leave(candidate)
        if isinstance(error, CrdtmemError):
            raise copy_error(error) from error
        raise
    try:
        await memory.open()
    except BaseException:
        await memory.close()
        raise
    return memory


async def _await_host(candidate: Candidate, timeout_ms: int) -> None:
    """Wait until the store has a host. Raises the error that prevents it.

    The wait goes on beyond the time-out while a host recovers a large store, but not if the host's
    process is suspended.
    """
    settled = asyncio.wrap_future(candidate.settled)
    # A caller that has left does not retrieve the error.
    settled.add_done_callback(retrieve_error)
    try:
        async with asyncio.timeout(timeout_ms / 1_000):
            await asyncio.shield(settled)
    except TimeoutError as error:
        host = process_at(candidate.socket_path) if isinstance(candidate, FileCandidate) else 0
        if hint := unresponsive_process_hint(host, ""):
            message = f"the host of {candidate.shown} did not answer in time"
            raise Unreachable(message, hint=hint) from error
        await asyncio.shield(settled)


def awaited_lock(urls: Sequence[str | os.PathLike[str]]) -> StoreLocked | None:
    """Return the error of the lock for which an ``attach`` of this process is waiting, if any.

    A caller that gives up sooner than ``attach`` can name the cause with it.
    """
    if len(urls) != 1 or not _names_store(urls[0]) or str(urls[0]).startswith("memory:"):
        return None
    candidate = CANDIDATES.of(url if is_postgres(url := urls[0]) else _file(url))
    return None if candidate is None else candidate.awaited_lock()


def hosting_candidate(memory: object) -> FileCandidate | None:
    """Return the candidate of a client whose store is a writable file that this process hosts.

    Returns ``None`` for a client with a ``timeout_ms``, whose calls need their connection.
    """
    if not isinstance(memory, _Attached) or memory.nodes.bound_ms is not None:
        return None
    candidate = memory._candidate
    return candidate if isinstance(candidate, FileCandidate) and candidate.hosted else None


def _names_store(url: str | os.PathLike[str]) -> bool:
    """Return whether a URL or path names a store, not a node."""
    text = os.fspath(url)
    if is_postgres(url):
        return True
    if isinstance(url, str) and ":" in text:
        return text.startswith(("sqlite:", "memory:"))
    return not text.endswith(".sock") and not is_socket(text)


def _file(url: str | os.PathLike[str]) -> Path:
    """Return the file of a store. Raises ``ConfigError`` for a store that has none."""
    path = file_of(url) if isinstance(url, str) else Path(url)
    if path is None:
        raise ConfigError(
            "a store in memory is private to its process",
            hint="open it by Memory.open, or name a file: sqlite:///agents.db",
        )
    # This process may change its directory before it hosts the store.
    return path.resolve()


class _Attached(Client):
    """A client that belongs to a candidate."""

    def __init__(self, candidate: Candidate, copy: ReadingCopy | None, **options: Any) -> None:
        super().__init__(candidate.address.url, key=NO_KEY, **options)
        self.nodes.change_addresses((candidate.address,))
        self.nodes.expect_host_takeover()
        self._candidate: Candidate | None = candidate
        self._copy = copy

    async def open(self) -> None:
        """Make the first connection, to another host if this one ends meanwhile."""
        self.nodes.check_owner()
        deadline_s = deadline_after(self.nodes.timeout_ms)
        warn_of_other_shards((await self.nodes.live(deadline_s)).greeting)
        self.nodes.require_given_seen()

    @property
    def seen(self) -> Context:
        """See ``Client``. It covers the calls that this process has made at its own host."""
        if isinstance(self._candidate, FileCandidate):
            return super().seen.merge(self._candidate.published)
        return super().seen

    async def _ask(self, *args: Any, **kwargs: Any) -> Any:
        """Call the host; without one, the error says why this process cannot open the store."""
        try:
            return await super()._ask(*args, **kwargs)
        except Unreachable as error:
            trouble = None if self._candidate is None else self._candidate.trouble
            if trouble is None:
                raise
            raise Unreachable(
                f"the process that hosted the store has ended, and this process cannot open it: "
                f"{trouble.message}",
                hint=trouble.hint,
                **error.details,
            ) from error

    async def close(self) -> None:
        """Close the connection. With the last one, this process stops hosting the store."""
        await super().close()
        self.nodes.saw(self.seen)
        candidate, self._candidate = self._candidate, None
        if candidate is not None:
            await CANDIDATES.leave(candidate)
            if self._copy is not None:
                self._copy.delete()
