"""``CrdtSaver``: LangGraph's checkpoints, so that a graph may go on in another process or region.

The saver serializes what ``api.checkpoints`` stores. Its methods without ``await`` work on any
thread that runs no event loop, the others on any loop.

Nothing in a region tells a new thread from one whose checkpoints are still on their way, and a
graph that begins anew hides the interrupt that arrives later. So ``handover`` adds to a config the
context that other regions have to wait for, and a thread is not resumed where it has no checkpoint.
"""

from __future__ import annotations

import json
import logging
import random
import sys
import threading
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from functools import partial
from typing import Any, Final, TypeVar

from cachetools import FIFOCache
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    CheckpointTuple,
    get_checkpoint_id,
    get_serializable_checkpoint_metadata,
)
from langgraph.checkpoint.serde.types import RESUME

from crdtmem.api.checkpoints.threads import (
    PAGE,
    Namespace,
    PendingWrite,
    StoredCheckpoint,
    Threads,
    history_entries,
)
from crdtmem.api.lost_writes import lost_of
from crdtmem.api.session import MemoryProtocol
from crdtmem.api.shards.tenants import concerning, with_answering_shards
from crdtmem.crdt.own_records import CHANNELS
from crdtmem.errors import ConditionFailed, InvalidValue, NotCovered
from crdtmem.integrations.langgraph import pruning
from crdtmem.integrations.langgraph.runs import RUNTIME, LoadedThread, Run, run_of
from crdtmem.integrations.langgraph.serializer import AllowedType, load_value, strict_serializer
from crdtmem.integrations.langgraph.store import CrdtStore
from crdtmem.integrations.langgraph.transcripts import restored_transcript, split_transcripts
from crdtmem.integrations.langgraph.users import note_start, users_of
from crdtmem.integrations.langgraph.writing import NewCheckpoint, Recent, Writing
from crdtmem.synchronous.reach import AdapterMemory, AnyMemory, sync_method

T = TypeVar("T")
_log = logging.getLogger("crdtmem.langgraph")
_AT_ONCE: Final = 16
"""Checkpoints that a listing loads at the same time."""

_NO_TASK: Final = "00000000-0000-0000-0000-000000000000"
"""The task under which LangGraph writes the answer of a resumption."""

_HANDOVERS_AT_MOST: Final = 1_000
_READS_AT_MOST: Final = 2_000
_PERSONS_AT_MOST: Final = 20_000
"""The most checkpoints and threads whose persons a saver remembers."""

_AT_LEAST: Final = "crdtmem_at_least"
"""The name of a context in a config: reads wait until it has been joined."""


class CrdtSaver(BaseCheckpointSaver[str], AdapterMemory):
    """LangGraph's checkpointer over a memory, so that any process or region can continue a thread.

    The methods without ``await`` work on any thread that runs no event loop, the others on any
    loop. A checkpoint is marked as the data of its run's user, so that an erasure removes it. A
    run whose user is erased meanwhile stores nothing more, and raises ``ConditionFailed``.

    - ``memory`` is a ``Shared``, the URL or path to open one from, an open asynchronous memory, or
      a session of one. A saver that has opened a URL must be closed: call ``close``, or use
      ``with``.
    - ``types`` are further classes that a checkpoint may hold. Ordinary types, the classes in the
      graph's schemas, and those that this saver has written are always allowed. Reading any other
      raises ``InvalidValue``, because a writer of the space could otherwise run code here.
    - ``serde`` is a serializer in place of LangGraph's, such as an ``EncryptedSerializer``.
    - ``root`` is the first label of all spaces, and ``author`` the author of all writes.
    - ``timeout_ms`` is how long a read waits for a thread from another region: see ``ahandover``.
    - ``store_once`` stores only what a channel's value adds to its predecessor, so that a chat
      takes the room of its messages. Any saver continues such a thread in that form.
    - ``ttl_ms`` lets a thread expire as a whole, between 1 and 1.25 times so many milliseconds
      after its last checkpoint.
    - ``key`` is the API key for the URL of a node; the default is ``CRDTMEM_KEY``.
    - ``durability`` is that of all writes, such as ``"majority"``: see ``Session.session``.

    ```python
    with CrdtSaver("sqlite:///agents.db") as saver:
        graph = builder.compile(checkpointer=saver)
        graph.invoke(question, {"configurable": {"thread_id": "ticket-17"}})
    ```

    See ``docs/langgraph.md#store-a-chat-once`` for the values that ``store_once`` stores in full,
    and ``docs/langgraph.md#erase-a-user`` for the effects of an erasure on a thread.
    """

    def __init__(
        self,
        memory: AnyMemory,
        *,
        types: Sequence[AllowedType] = (),
        serde: Any = None,
        root: str = "checkpoints",
        author: str = "",
        timeout_ms: int = 10_000,
        store_once: bool = False,
        ttl_ms: int | None = None,
        key: str | None = None,
        durability: str | None = None,
    ) -> None:
        if ttl_ms is not None and (type(ttl_ms) is not int or ttl_ms <= 0):
            raise InvalidValue(
                f"ttl_ms must be a whole number above 0, not {ttl_ms!r:.40}",
                hint="pass milliseconds",
            )
        BaseCheckpointSaver.__init__(self, serde=strict_serializer(serde, types))
        AdapterMemory.__init__(self, memory, key=key, durability=durability)
        self._root = root
        self._author = author
        self._timeout_ms = timeout_ms
        self._store_once = store_once
        self._ttl_ms = ttl_ms
        self._recent = Recent()
        self._arrived = FIFOCache[str, bool](_HANDOVERS_AT_MOST)
        # The persons of recent checkpoints; under ``None`` those of the last one in a namespace.
        self._persons = FIFOCache[tuple[Namespace, str | None], frozenset[str]](_PERSONS_AT_MOST)
        # For calls outside a graph's run, such as ``update_state``: the read behind a checkpoint.
        self._reads = FIFOCache[tuple[Namespace, str | None], Run](_READS_AT_MOST)
        # Guards these two, which are used on the callers' threads.
        self._lock = threading.Lock()

    # ------------------------------------------------------------------ coroutines

    async def ahandover(self, config: Any) -> Any:
        """Return a copy of a config with which another region can safely continue the thread.

        The copy has one more string in ``configurable``: the context of all that this region has
        now. A graph that runs with it waits until its region has joined that context, and raises
        ``NotCovered`` after ``timeout_ms``. Without it, that region might not have the latest
        checkpoint yet. Of several shards only the thread's is needed: another one that is away is
        left out, with a warning. ``handover`` does the same without ``await``.
        """

        async def joined(memory: MemoryProtocol) -> str:
            # The graph's nodes may have written to other shards too, such as that of a store.
            with concerning(await with_answering_shards(memory, self._space_of(config))):
                return str(await memory.joined())

        context = await self.ask(joined)
        return {**config, "configurable": {**config["configurable"], _AT_LEAST: context}}

    async def aget_tuple(self, config: Any) -> CheckpointTuple | None:
        """Return the checkpoint that a config names, else the thread's newest; ``None`` if none."""
        place = _namespace(config), get_checkpoint_id(config)
        run = run_of(config)
        read = run or Run()
        stored = await self._ask(partial(self._load_for, read, config), config)
        about = frozenset[str]() if stored is None else stored.about
        if run is not None:
            note_start(run, config, about.difference(self._options.get("about", ())))
        store = getattr(config["configurable"].get(RUNTIME), "store", None)
        if run is not None and isinstance(store, CrdtStore):
            await store._note_start(run, users_of(config).marks)
        elif run is None and stored is not None:
            with self._lock:
                self._reads[place[0], stored.id] = read
        self._remember_persons(place[0], stored.id if stored else None, about)
        self._recent.note(place[0], stored)
        return None if stored is None else self._tuple(stored)

    async def aget_delta_channel_history(self, *, config: Any, channels: Sequence[str]) -> Any:
        """Return each ``DeltaChannel``'s last snapshot before a checkpoint, and later writes."""
        wanted = _namespace(config), get_checkpoint_id(config), channels
        histories = await self._ask(lambda threads: threads.histories(*wanted), config)
        found: dict[str, dict[str, Any]] = {name: {"writes": []} for name in histories}
        for name, history in histories.items():
            for task, data in history_entries(history):
                if task is None:
                    found[name]["seed"] = self._load(data)
                else:
                    found[name]["writes"].append((task, name, self._load(data)))
        return found

    async def aget_transcript(self, *, config: Any, ref: Any) -> Any:
        """Return the list that a ``TranscriptChannel`` had at a checkpoint."""
        transcript = _namespace(config), ref.transcript_id, ref.head
        entries = await self._ask(lambda threads: threads.entries(*transcript), config)
        return restored_transcript(ref, entries, self._load)

    async def alist(self, config: Any, **wanted: Any) -> AsyncIterator[CheckpointTuple]:
        """Yield checkpoints, the newest first; ``wanted`` are ``filter``, ``before``, ``limit``."""
        listing = _Listing(config, **wanted)
        while not listing.ended:
            for stored in await self._ask(listing.next, config):
                yield self._tuple(stored)

    async def aput(self, config: Any, checkpoint: Any, metadata: Any, new_versions: Any) -> Any:
        """Store a checkpoint, and return the config that names it.

        Raises ``NotCovered`` if the run resumes a thread that has no checkpoint in this region,
        and ``ConditionFailed`` if a ``DeltaChannel`` or transcript continues what was deleted, or
        if the state was erased since the run read it.
        """
        namespace = _namespace(config)
        values = checkpoint["channel_values"]
        versions = checkpoint["channel_versions"]
        apart = ("channel_values", "channel_versions")
        rest = {name: part for name, part in checkpoint.items() if name not in apart}
        parent = get_checkpoint_id(config)
        if parent is None and _is_resumption(values.get("__start__")):
            raise NotCovered(
                f"the thread {namespace.thread!r:.80} is resumed, but has no checkpoint here",
                hint="if it ran in another region, resume it with the config that "
                "saver.handover(config) returns there",
            )
        said = dict(get_serializable_checkpoint_metadata(config, metadata))
        said.pop(_AT_LEAST, None)
        values, pointers, parts = split_transcripts(values, self._dump)
        record = {
            "parent": parent,
            "versions": dict(versions),
            # What JSON cannot hold is of no use for a filter.
            "metadata": json.loads(json.dumps(said, default=str)),
            **({"transcripts": pointers} if pointers else {}),
        }
        changed = {
            name: self._dump(values[name]) if name in values else None for name in new_versions
        }
        unchanged = {name: partial(self._dump, values[name]) for name in values.keys() - changed}
        new = NewCheckpoint(
            namespace, checkpoint["id"], record, self._dump(rest), changed, unchanged, parts
        )
        about = await self._persons_of(config)
        self._remember_persons(namespace, checkpoint["id"], about)
        run = self._run_behind(config)
        if run is not None and run_of(config) is None:
            with self._lock:
                self._reads[namespace, new.id] = run
        await self._write(
            lambda threads: Writing(threads, self._recent, new).put(once=self._store_once),
            config,
            about,
        )
        if run is not None and not namespace.name and namespace.thread in run.threads:
            run.threads[namespace.thread].latest = new.id
        return _config(namespace, checkpoint["id"])

    async def aput_writes(
        self, config: Any, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Store what a task wrote after a checkpoint."""
        place = namespace, _ = _namespace(config), config["configurable"]["checkpoint_id"]
        pending = [
            PendingWrite(task_path, task_id, WRITES_IDX_MAP.get(name, index), name, self._dump(one))
            for index, (name, one) in enumerate(writes)
        ]
        about = await self._persons_of(config)
        await self._write(lambda threads: threads.put_writes(*place, pending), config, about)
        is_answer = task_id == _NO_TASK and any(name == RESUME for name, _ in writes)
        if is_answer and await self._ask(lambda threads: threads.has_ended(*place)):
            # LangGraph returns the last state then, also if a run is resumed twice.
            _log.warning(
                "the thread %r waits for no answer here, so this one is dropped; if another "
                "region asks, resume with the config that saver.handover(config) returns there",
                namespace.thread,
            )

    async def adelete_thread(self, thread_id: str) -> None:
        """Delete a thread with all its namespaces.

        Concurrent checkpoints that build on the deleted values disappear too. The next ``prune`` or
        ``delete_thread`` removes their remaining bytes.
        """
        await self._ask(lambda threads: pruning.delete(threads, str(thread_id)))

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Delete the checkpoints of runs, in all threads."""
        if run_ids:
            await self._ask(lambda threads: pruning.delete_runs(threads, [*map(str, run_ids)]))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Copy a thread with all its checkpoints."""
        await self._ask(lambda threads: threads.copy(str(source_thread_id), str(target_thread_id)))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Delete threads, or all but the newest checkpoint of each of their namespaces.

        Older checkpoints stay where a ``DeltaChannel`` of the newest one builds upon them.

        To protect concurrent checkpoints, this method and ``delete_for_runs`` keep the values of
        each other node's last checkpoint. A later call removes them if it runs at that node, or
        once that node has written again or been evicted.

        A run raises ``ConditionFailed`` if its ``DeltaChannel`` or ``TranscriptChannel`` builds on
        a checkpoint that is removed meanwhile. Repeat the run.
        """
        await self._ask(partial(_prune, thread_ids, strategy))

    # ------------------------------------------------------------------ without await

    handover = sync_method(ahandover)
    get_tuple = sync_method(aget_tuple)
    get_delta_channel_history = sync_method(aget_delta_channel_history)
    get_transcript = sync_method(aget_transcript)
    put = sync_method(aput)
    put_writes = sync_method(aput_writes)
    delete_thread = sync_method(adelete_thread)
    delete_for_runs = sync_method(adelete_for_runs)
    copy_thread = sync_method(acopy_thread)
    prune = sync_method(aprune)

    def list(self, config: Any, **wanted: Any) -> Iterator[CheckpointTuple]:
        """Do what ``alist`` does."""
        listing = _Listing(config, **wanted)
        while not listing.ended:
            yield from map(self._tuple, self._run(listing.next, config))

    def get_next_version(self, current: Any, channel: None) -> str:
        """Return a channel's next version; a random part keeps those of two regions apart."""
        number = 0 if current is None else int(str(current).split(".")[0])
        return f"{number + 1:032}.{random.getrandbits(64):016x}"

    # ------------------------------------------------------------------ the memory

    async def _ask(self, call: Callable[[Threads], Awaitable[T]], config: Any = None) -> T:
        return await self.ask(partial(self._call, call, config))

    _run = sync_method(_ask)

    async def _call(
        self, call: Callable[[Threads], Awaitable[T]], config: Any, memory: MemoryProtocol
    ) -> T:
        """Call a function with the threads, once they include the context of a config."""
        named = config["configurable"] if config else {}
        if _AT_LEAST in named:
            try:
                await self._wait_for_handover(memory, config)
            except NotCovered as error:
                hint = "retry later, or in the region where it ran"
                if lost_of(error):
                    hint = f"it never will: go on without {_AT_LEAST} in the config"
                raise NotCovered(
                    f"the thread {named.get('thread_id')!r:.80} was handed over, and has not "
                    "arrived here in time",
                    hint=hint,
                    **error.details,
                ) from error
        writer = self.writer(memory, author=self._author)
        return await call(Threads(memory, self._root, writer, self._ttl_ms))

    async def _load_for(self, run: Run, config: Any, threads: Threads) -> StoredCheckpoint | None:
        """Load a config's checkpoint, and note in a run what the memory held before that."""
        namespace = _namespace(config)
        threads.restored = self._recent.chain_values(namespace)
        await run.context(threads.memory, (self._root, CHANNELS))
        if namespace.name or namespace.thread in run.threads:
            return await threads.load(namespace, get_checkpoint_id(config))
        digest = await (await threads.node(namespace)).erasures_digest()
        stored = await threads.load(namespace, get_checkpoint_id(config))
        about, latest = (stored.about, stored.id) if stored else (frozenset[str](), None)
        run.threads[namespace.thread] = LoadedThread(about, digest, latest)
        return stored

    def _run_behind(self, config: Any) -> Run | None:
        """Return the run, or else the single read, whose state a write continues."""
        if (run := run_of(config)) is not None:
            return run
        with self._lock:
            return self._reads.get((_namespace(config), get_checkpoint_id(config)))

    async def _write(
        self, call: Callable[[Threads], Awaitable[None]], config: Any, about: Iterable[str]
    ) -> None:
        """Call a function with threads whose writes have the persons and context of a run."""
        run, thread = self._run_behind(config), _namespace(config).thread

        async def write(memory: MemoryProtocol) -> None:
            writer = self.writer(memory, author=self._author, about=tuple(about))
            if run is not None:
                writer = writer.made_from(await run.context(memory, (self._root, CHANNELS)))
            threads = Threads(memory, self._root, writer, self._ttl_ms)
            if run is not None and thread in run.threads:
                await _refuse_erased_words(threads, thread, run.threads[thread])
            await call(threads)

        await self.ask(write)

    def _space_of(self, config: Any) -> tuple[str, ...]:
        """Return a space on the shard of a config's thread."""
        return self._root, CHANNELS, str(config["configurable"].get("thread_id", ""))

    async def _wait_for_handover(self, memory: MemoryProtocol, config: Any) -> None:
        """Wait for a config's context. Only the first call of a run looks for other shards."""
        context, spaces = config["configurable"][_AT_LEAST], [self._space_of(config)]
        if str(context) not in self._arrived:
            spaces = await with_answering_shards(memory, spaces[0])
        with concerning(spaces):
            await memory.wait_for(context, timeout_ms=self._timeout_ms)
        self._arrived[str(context)] = True

    async def _persons_of(self, config: Any) -> frozenset[str]:
        """Return a run's data subjects: its users, and the subjects of the state it continues."""
        namespace, before = _namespace(config), get_checkpoint_id(config)
        if (namespace, None) not in self._persons and before is not None:
            about = await self._ask(lambda threads: threads.persons(namespace, before))
            self._remember_persons(namespace, before, about)
        # A fork has also read the newest checkpoint, whose persons are not its own.
        with self._lock:
            known = self._persons.get((namespace, before), self._persons.get((namespace, None), ()))
            graph = self._persons.get((Namespace(namespace.thread, ""), None), ())
        # After an erasure, only the run still knows whose state it holds.
        loaded = run.threads.get(namespace.thread) if (run := run_of(config)) else None
        inherited = loaded.about if loaded else ()
        users = users_of(config).checked().marks
        return users.union(known, inherited, graph if namespace.name else ())

    def _remember_persons(
        self, namespace: Namespace, checkpoint_id: str | None, about: frozenset[str]
    ) -> None:
        with self._lock:
            self._persons[namespace, checkpoint_id] = about
            self._persons[namespace, None] = about

    # ------------------------------------------------------------------ serialization

    def _dump(self, value: Any) -> bytes:
        kind, data = self.serde.dumps_typed(value)
        return b"%s\n%s" % (kind.encode(), data)

    def _load(self, stored: bytes) -> Any:
        kind, _, data = stored.partition(b"\n")
        return load_value(self.serde, (kind.decode(), data))

    def _tuple(self, stored: StoredCheckpoint) -> CheckpointTuple:
        namespace, checkpoint_id, record, data, _, writes, _ = stored
        checkpoint: Any = {
            **self._load(data),
            "channel_versions": dict(record["versions"]),
            "channel_values": {name: self._load(one) for name, one in stored.channels.items()},
        }
        parent = record["parent"]
        return CheckpointTuple(
            config=_config(namespace, checkpoint_id),
            checkpoint=checkpoint,
            metadata=dict(record["metadata"]),
            parent_config=None if parent is None else _config(namespace, parent),
            pending_writes=[(one.task, one.channel, self._load(one.data)) for one in writes],
        )


class _Listing:
    """The checkpoints that a call of ``list`` asks for, a part at a time."""

    def __init__(
        self,
        config: Any,
        filter: Any = None,  # noqa: A002 - LangGraph names it
        before: Any = None,
        limit: int | None = None,
    ) -> None:
        named: Mapping[str, Any] = config["configurable"] if config else {}
        self._thread = named.get("thread_id")
        self._name = named.get("checkpoint_ns")
        self._id = named.get("checkpoint_id")
        self._wanted = dict(filter or {})
        self._before = (get_checkpoint_id(before) if before else None) or ""
        self._left = sys.maxsize if limit is None else limit
        self._names: list[tuple[str, Namespace]] = []
        self._page = min(self._left, PAGE)
        self._page_before: str | None = self._before
        self._after: str | None = None
        self.ended = limit is not None and limit <= 0

    async def next(self, threads: Threads) -> list[StoredCheckpoint]:
        """Return the next checkpoints, and set ``ended`` after the last."""
        if self._thread is None:
            where = {f"metadata.{name}": {"$eq": one} for name, one in self._wanted.items()}
            records, self._after = await threads.page(where, self._after)
            self.ended = self._after is None
        else:
            records = await threads.records(await self._next_names(threads))
        fitting = [one for one in records if self._fits(one[1], one[2])]
        found: list[StoredCheckpoint] = []
        # A checkpoint that lacks content is left out, and does not count towards the limit.
        while fitting and (count := min(_AT_ONCE, self._left - len(found))):
            part, fitting = fitting[:count], fitting[count:]
            found += await threads.load_all(part)
        self._left -= len(found)
        self.ended = self.ended or not self._left
        return found

    async def _next_names(self, threads: Threads) -> list[tuple[str, Namespace]]:
        """Return the next ids of the thread. Pages grow, since a filter may reject many."""
        if not self._names and self._page_before is not None:
            thread = str(self._thread)
            self._names = await threads.ids(thread, self._name, self._page_before, self._page)
            self._page_before = self._names[-1][0] if len(self._names) >= self._page else None
            self._page *= 4
        names, self._names = self._names[:_AT_ONCE], self._names[_AT_ONCE:]
        self.ended = not self._names and self._page_before is None
        return [name for name in names if self._id in (None, name[0])]

    def _fits(self, checkpoint_id: str, record: Mapping[str, Any]) -> bool:
        metadata = record["metadata"]
        return (
            self._id in (None, checkpoint_id)
            and (not self._before or checkpoint_id < self._before)
            and all(metadata.get(name) == one for name, one in self._wanted.items())
        )


def _namespace(config: Any) -> Namespace:
    named = config["configurable"]
    return Namespace(str(named["thread_id"]), named.get("checkpoint_ns", ""))


def _config(namespace: Namespace, checkpoint_id: str) -> Any:
    named = {"thread_id": namespace.thread, "checkpoint_ns": namespace.name}
    return {"configurable": {**named, "checkpoint_id": checkpoint_id}}


def _is_resumption(begun: object) -> bool:
    """Return whether a graph's input is a ``Command(resume=…)``, which answers an interrupt."""
    # The saver needs only a part of LangGraph. A graph has imported the rest.
    types = sys.modules.get("langgraph.types")
    return types is not None and isinstance(begun, types.Command) and begun.resume is not None


async def _refuse_erased_words(threads: Threads, thread: str, loaded: LoadedThread) -> None:
    """Raise ``ConditionFailed`` if an erasure by words has taken a value of a run's state.

    The replica cannot refuse such a copy, which has a new key and does not name the erased person.
    """
    namespace = Namespace(thread, "")
    if (
        loaded.latest is not None
        and await (await threads.node(namespace)).erasures_digest() != loaded.erasures_digest
        and await threads.lacks_content(namespace, loaded.latest)
    ):
        raise ConditionFailed(
            f"a part of the thread {thread!r:.80} has been erased since this run read it",
            hint="run the graph again, from the newest checkpoint",
            is_erased=True,
        )


async def _prune(thread_ids: Sequence[str], strategy: str, threads: Threads) -> None:
    if strategy not in ("keep_latest", "delete"):
        raise InvalidValue(
            f"no strategy is called {strategy!r:.40}", hint='use "keep_latest" or "delete"'
        )
    for thread in map(str, thread_ids):
        await (pruning.delete if strategy == "delete" else pruning.prune)(threads, thread)
