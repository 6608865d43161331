"""Keeps the checkpoints of LangGraph's threads in a memory, as bytes that a saver serialized.

A namespace of a thread has two spaces. In ``(root, "threads", thread, namespace)`` each checkpoint
is a register with its *record*, and its pending writes are a map of the same key. ``(root,
"channels", thread, namespace)`` holds the values of channels (see ``chains``) and the parts of
transcripts, which checkpoints share. All that is written under a name of its own, so regions
disagree only on the ``leaves``. Values beyond ``_INLINE_BYTES`` are blobs, written before the
transaction that names them.

This module has the layout and the reads; the saver's ``writing`` stores checkpoints, and
``pruning`` deletes them. A checkpoint that lacks any of its content counts as deleted, and is never
shown in part. That happens if an erasure takes single values.

A checkpoint is about the user whom its run served, and about all persons of the checkpoint before,
whose state it repeats.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import msgpack

from crdtmem.api.backend import InternalBackend
from crdtmem.api.blob import write_expiring
from crdtmem.api.langgraph import old_forms
from crdtmem.api.langgraph.chains import Tip, tips_of, value_of
from crdtmem.api.langgraph.leaves import Leaves, is_dead
from crdtmem.api.langgraph.read_ahead import ReadAhead
from crdtmem.api.langgraph.transcript_parts import PARTS, TranscriptPart, Transcripts, entries_of
from crdtmem.api.session import MemoryProtocol
from crdtmem.api.shards.tenants import backend_of, joined_at
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.own_records import CHANNELS, LEAVES, THREADS
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.subjects import is_refused_as_erased, persons_of
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import ConditionFailed

SHORTENED: Final = "shortened"
"""Marks a record whose metadata has long values, which lie beside those of the channels."""

TRANSCRIPTS: Final = "transcripts"
"""The name of a checkpoint's pointers in its record: ids of transcripts, and numbers of entries."""

HISTORIES: Final = "histories"
"""Names, in a record, each ``DeltaChannel`` whose tip leads to a history in place of a value."""

ONCE: Final = "once"
"""Marks a record that was written with ``store_once``, and all that continue it."""

DELTA_COUNTERS: Final = "counters_since_delta_snapshot"
"""Metadata that names the channels of which a checkpoint may hold only the latest changes."""

INTERRUPT, ERROR = "__interrupt__", "__error__"
"""LangGraph's channels for the question of a task, and for its failure."""

BRANCH, TASKS = "branch:to:", "__pregel_tasks"
"""LangGraph's prefix of the channel that starts a node, and its channel of sent tasks."""

START: Final = "__start__"
"""LangGraph's channel for a run's input, which the first task then writes to the state."""

KEYS_AT_ONCE: Final = 2_000
PAGE: Final = 1_000
_INLINE_BYTES: Final = 128 * 1024
_TRANSACTION_BYTES: Final = 2 * 1024 * 1024

NO_HISTORY: Final = b"history\n"
"""An empty history. Pairs of a task and its write follow it; the task of a seed is ``None``."""

_PERIODS: Final = 4
"""An expiry is rounded up to a multiple of the lifetime divided by this."""


_NOTHING_AHEAD: Final = ReadAhead()
_NO_ENTRIES: Final = Observed()


class Namespace(NamedTuple):
    """A namespace of a thread; that of the graph itself is empty."""

    thread: str
    name: str

    @property
    def label(self) -> str:
        """The name as a label of a space, which is never empty."""
        return f"-{self.name}" if not self.name or self.name[0] == "-" else self.name


Record = dict[str, Any]
"""What is stored of a checkpoint beside its values."""

NamedRecord = tuple[Namespace, str, Record]
"""A record with the namespace and id of its checkpoint."""


class PendingWrite(NamedTuple):
    """What a task wrote to a channel after a checkpoint."""

    path: str
    task: str
    number: int
    channel: str
    data: bytes


class StoredCheckpoint(NamedTuple):
    """A checkpoint as it is stored; ``values`` has the values and histories of its channels."""

    namespace: Namespace
    id: str
    record: Record
    data: bytes
    values: dict[str, bytes]
    writes: list[PendingWrite]
    about: frozenset[str]

    @property
    def channels(self) -> dict[str, bytes]:
        """The values of its channels, without histories."""
        histories = self.record.get(HISTORIES, ())
        return {name: value for name, value in self.values.items() if name not in histories}


class Threads:
    """The threads of one saver, in one memory, for one call. ``writer`` is the session that writes.

    With ``ttl_ms`` all writes expire at ``until_ms``. That time is rounded up, so that regions
    agree on it and a busy thread is prolonged only a few times per lifetime.
    """

    def __init__(
        self, memory: MemoryProtocol, root: str, writer: Any, ttl_ms: int | None = None
    ) -> None:
        self.root = root
        self.writer = writer
        self.memory = memory
        self._spaces: dict[tuple[str, Namespace], Any] = {}
        self.restored: Mapping[Tip, bytes] = {}
        """Values that need not be joined again, as long as all their pieces are stored."""
        self.generations: dict[str, int] = {}
        self._ahead = _NOTHING_AHEAD
        self.until_ms: int | None = None
        if ttl_ms is not None:
            period = max(1, ttl_ms // _PERIODS)
            self.until_ms = -(-(memory.now_us() // 1000 + ttl_ms) // period) * period

    @property
    def ttl_ms(self) -> int | None:
        """The lifetime of a write that is made now."""
        return self.until_ms and max(1, self.until_ms - self.memory.now_us() // 1000)

    def name(self, kind: str, namespace: Namespace) -> SpaceName:
        """Return the name of one of the two spaces of a namespace."""
        return self.root, kind, namespace.thread, namespace.label

    def space(self, kind: str, namespace: Namespace) -> Any:
        """Return one of the two spaces of a namespace."""
        if (kind, namespace) not in self._spaces:
            self._spaces[kind, namespace] = self.writer.space(self.name(kind, namespace))
        return self._spaces[kind, namespace]

    async def node(self, namespace: Namespace) -> InternalBackend:
        """Return the backend of the node that takes the writes to a namespace now."""
        return await backend_of(self.writer._backend, self.name(CHANNELS, namespace))

    # ------------------------------------------------------------------ writes

    async def rewriter(self, namespace: Namespace) -> Any:
        """Return a session for data that is read from now on, which a later erasure refuses."""
        space = self.space(CHANNELS, namespace).name
        return self.writer.made_from(await joined_at(self.memory, space))

    def set_all(self, transaction: Any, space: SpaceName, values: Mapping[str, Any]) -> None:
        """Add the writes of registers to a transaction."""
        if (ttl_ms := self.ttl_ms) is None:
            transaction.put_many(space, values)
            return
        written = transaction.space(space)
        for key, value in values.items():
            written.put(key, value, ttl_ms=ttl_ms)

    def apart(self, values: Mapping[str, bytes]) -> list[str]:
        """Return the keys of the values that do not fit into one transaction with the others."""
        found, left, places = [], _TRANSACTION_BYTES, self.memory.limits.batch_deltas // 2
        for key, value in values.items():
            if len(value) > min(left, _INLINE_BYTES) or not places:
                found.append(key)
            else:
                left, places = left - len(value), places - 1
        return found

    async def store(self, space: Any, values: Mapping[str, bytes]) -> None:
        """Store values of any size and number, in as many transactions as that takes."""
        left = dict(values)
        for key in [key for key, value in values.items() if len(value) > _INLINE_BYTES]:
            await write_expiring(space.blob(key), left.pop(key), self.ttl_ms)
        while left:
            later = {key: left.pop(key) for key in self.apart(left)}
            async with self.writer.transaction() as transaction:
                self.set_all(transaction, space.name, left)
            left = later

    async def put_writes(
        self, namespace: Namespace, checkpoint_id: str, writes: Sequence[PendingWrite]
    ) -> None:
        """Store pending writes. One that is there is kept, unless its index is negative."""
        new = {_write_key(checkpoint_id, one.task, one.number): one for one in writes}
        if not self.apart({key: one.data for key, one in new.items()}):
            # Writes are seldom repeated, so a condition stands in for the read.
            try:
                return await self._set_writes(namespace, checkpoint_id, new, _NO_ENTRIES)
            except ConditionFailed as error:
                if ends_run(error):
                    raise
        pending = self.space(THREADS, namespace).map(checkpoint_id)
        tasks = {task: await pending.get([task], {}) for task in {one.task for one in writes}}
        new = {
            key: one
            for key, one in new.items()
            if one.number < 0 or str(one.number) not in tasks[one.task]
        }
        return await self._set_writes(namespace, checkpoint_id, new, None)

    async def _set_writes(
        self,
        namespace: Namespace,
        checkpoint_id: str,
        writes: Mapping[str, PendingWrite],
        expected: Observed | None,
    ) -> None:
        large = self.apart({key: one.data for key, one in writes.items()})
        for key in large:
            blob = self.space(CHANNELS, namespace).blob(key)
            await write_expiring(blob, writes[key].data, self.ttl_ms)
        if writes:
            async with self.writer.transaction() as transaction:
                written = transaction.space(self.name(THREADS, namespace)).map(checkpoint_id)
                for key, (path, task, index, channel, data) in writes.items():
                    member = [path, channel, None if key in large else data]
                    written.set([task, str(index)], member, expect=expected, ttl_ms=self.ttl_ms)

    async def prolong(self, thread: str) -> None:
        """Let all of a thread that expires live until ``until_ms``."""
        for kind in (CHANNELS, THREADS):
            for space in await self.memory.spaces(prefix=(self.root, kind, thread)):
                held, after = self.writer.space(space), ""
                while keys := await held.all_keys(after=after, limit=KEYS_AT_ONCE):
                    after = max(keys)
                    async with self.writer.transaction() as transaction:
                        for place in places_of(keys):
                            transaction.space(space).handle(*place).prolong(ttl_ms=self.ttl_ms)

    # ------------------------------------------------------------------ reads

    async def read_ahead(self, namespace: Namespace, checkpoint_id: str | None) -> ReadAhead:
        """Let a node make the reads for a checkpoint, or for the newest, in one request."""
        space = self.space(THREADS, namespace).name
        if (
            reads := await self.writer._backend._read_thread(space, checkpoint_id or "")
        ) is not None:
            self._ahead = ReadAhead.of(namespace, reads)
        return self._ahead

    def forget_ahead(self) -> None:
        """Make all further reads anew, as is needed before a deletion that relies on them."""
        self._ahead = _NOTHING_AHEAD

    async def greatest(self, namespace: Namespace) -> list[str]:
        """Return the greatest id of a namespace's checkpoints, if it has any."""
        found = self._ahead.greatest.pop(namespace, None)
        if found is None:
            found = await self.space(THREADS, namespace).keys(reverse=True, limit=1)
        return found

    async def leaves(self, namespace: Namespace) -> Leaves:
        """Read the leaves of a namespace."""
        reading = self._ahead.leaves.pop(namespace, None)
        if reading is None:
            reading = await self.space(CHANNELS, namespace).register(LEAVES).read()
        if namespace.name:
            return Leaves.of_reading(reading, await self.generation(namespace.thread))
        found = Leaves.of_reading(reading)
        self.generations[namespace.thread] = found.generation
        return found

    async def generation(self, thread: str) -> int:
        """Return the generation of a thread, as it was read last."""
        if thread not in self.generations:
            await self.leaves(Namespace(thread, ""))
        return self.generations[thread]

    async def lacks_content(self, namespace: Namespace, checkpoint_id: str) -> bool:
        """Return whether a checkpoint has a record, but not all the values that this names."""
        # Pruning deletes the record first, so the record is read last.
        stored = await self.load(namespace, checkpoint_id)
        return stored is None and bool(await self.space(THREADS, namespace).get(checkpoint_id))

    async def persons(self, namespace: Namespace, checkpoint_id: str) -> frozenset[str]:
        """Return the persons of a checkpoint."""
        return (await self._record(namespace, checkpoint_id))[1]

    async def _record(self, namespace: Namespace, key: str) -> tuple[Any, frozenset[str]]:
        """Return the record of a checkpoint, and its persons."""
        if known := self._ahead.records.pop((namespace, key), None):
            return known
        reading = await self.space(THREADS, namespace).register(key).read()
        return reading.value, persons_of(reading.entries)

    async def load(
        self, namespace: Namespace, checkpoint_id: str | None, record: Record | None = None
    ) -> StoredCheckpoint | None:
        """Return a checkpoint, or else the one with the greatest id: see ``Lineage.ends``.

        ``record`` spares reading it; the result then names no persons.
        """
        if checkpoint_id:
            return await self._load(namespace, checkpoint_id, record)
        space, lacking = self.space(THREADS, namespace), set[str]()
        # Each round begins at the newest, since a checkpoint may be pruned for a newer one.
        while ids := {*await space.keys(reverse=True, limit=2 * len(lacking) + 1)} - lacking:
            for key in sorted(ids, reverse=True):
                if (stored := await self._load(namespace, key, None)) is not None:
                    return stored
            lacking |= ids
        return None

    async def load_all(self, records: Sequence[NamedRecord]) -> list[StoredCheckpoint]:
        """Return the whole checkpoints among some, without persons; a chain is read only once."""
        read: dict[Namespace, dict[Tip, bytes | None]] = {}
        for namespace, _, record in records:
            await self.generation(namespace.thread)
            chained = [tip for tip in tips_of(record).values() if tip.length]
            read.setdefault(namespace, {}).update(dict.fromkeys(chained))
        for namespace, held in read.items():
            held.update(zip([*held], await self.values(namespace, [*held]), strict=True))
        loaded = await asyncio.gather(*[self._load(*one, read[one[0]]) for one in records])
        return [stored for stored in loaded if stored is not None]

    async def _load(
        self,
        namespace: Namespace,
        checkpoint_id: str,
        record: Record | None,
        read: Mapping[Tip, bytes | None] = MappingProxyType({}),
    ) -> StoredCheckpoint | None:
        """Return a checkpoint; ``read`` has the values that were read for it already."""
        about = frozenset[str]()
        if record is None:
            record, about = await self._record(namespace, checkpoint_id)
        if record is None or is_dead(record, await self.generation(namespace.thread)):
            return None
        tips = tips_of(record)
        own = [Tip(f"/{checkpoint_id}")]
        if record.get(SHORTENED):
            own.append(Tip(metadata_key(checkpoint_id)))
        wanted = [*own, *[tip for tip in tips.values() if tip not in read]]
        found = await self.values(namespace, wanted)
        writes = await self.pending(namespace, checkpoint_id)
        data, *more = found[: len(own)]
        held = {**read, **dict(zip(wanted, found, strict=True))}
        values = {name: value for name, tip in tips.items() if (value := held[tip]) is not None}
        if data is None:
            return None
        if lacking := [name for name in tips if name not in values]:
            whole = await old_forms.repaired(
                record,
                lacking,
                record.get(HISTORIES, ()),
                lambda keys: self.values(namespace, [*map(Tip, keys)]),
            )
            if whole is None:
                return None
            record, copies = whole
            values |= copies
        if TRANSCRIPTS in record:
            transcripts = await self.transcripts(namespace)
            self._before_search(len(record[TRANSCRIPTS]) * len(transcripts))
            if not all(transcripts.is_whole(*one) for one in record[TRANSCRIPTS]):
                return None
        for long in filter(None, more):
            record = {**record, "metadata": {**record["metadata"], **self._metadata_of(long)}}
        data = old_forms.without_notice(data)
        return StoredCheckpoint(namespace, checkpoint_id, record, data, values, writes, about)

    async def histories(
        self, namespace: Namespace, checkpoint_id: str, channels: Iterable[str]
    ) -> dict[str, bytes]:
        """Return for each channel its last value before a checkpoint, and the writes since.

        A checkpoint stores that for each ``DeltaChannel``. Where it does not, the records and
        pending writes of its ancestors are read, without their other values.
        """
        space = self.space(THREADS, namespace)
        found, wanted = dict.fromkeys(channels, b""), {*channels}
        key, seen = checkpoint_id, set[str]()
        while wanted and key and key not in seen and (record := await space.get(key)) is not None:
            if is_dead(record, await self.generation(namespace.thread)):
                break
            seen.add(key)
            is_ancestor, stored = key != checkpoint_id, record.get(HISTORIES, ())
            writes = await self.pending(namespace, key) if is_ancestor else []
            tips = {
                name: tip
                for name, tip in tips_of(record).items()
                if name in wanted and (is_ancestor or name in stored)
            }
            values = dict(zip(tips, await self.values(namespace, [*tips.values()]), strict=True))
            for name in [*wanted]:
                found[name] = packed_writes(writes, name) + found[name]
                if (value := values.get(name)) is not None:
                    found[name] = (value if name in stored else seeded(value)) + found[name]
                    wanted.remove(name)
            key = record["parent"]
        return found | {name: NO_HISTORY + found[name] for name in wanted}

    async def transcripts(self, namespace: Namespace) -> Transcripts:
        """Return the index of a namespace's transcripts."""
        return Transcripts(await self.space(CHANNELS, namespace).keys(prefix=PARTS))

    async def entries(
        self, namespace: Namespace, transcript: str, head: int
    ) -> list[tuple[str, bytes]]:
        """Return the first entries of a transcript that are stored here, with their ids."""
        parts = (await self.transcripts(namespace)).parts(transcript, head)
        values = await self.values(namespace, [Tip(part.key) for part in parts])
        held = map(self._entries_of, parts, values, strict=False)
        return [entry for entries in held for entry in entries]

    async def values(self, namespace: Namespace, tips: Sequence[Tip]) -> list[bytes | None]:
        """Return the values at some tips, ``None`` for each that is not stored whole."""
        found: dict[Tip, bytes | None] = {}
        wanted = sorted(tips, key=attrgetter("length"))
        # Pruning may make a piece whole and delete the older ones while a chain is being read.
        for _ in range(2):
            longest = {(tip.first, tip.chain): tip for tip in wanted}
            pieces = await self.pieces(namespace, [*longest.values()])
            chains = {name: [pieces[key] for key in tip.pieces()] for name, tip in longest.items()}
            for tip in wanted:
                chain = chains[tip.first, tip.chain]
                needed = chain[: tip.length + 1]
                known = None if None in needed else self.restored.get(tip)
                found[tip] = value = known or self._value_of(tip, needed)
                if value is not None:
                    chain[tip.length] = value  # A longer tip of the chain begins here.
            wanted = [tip for tip in wanted if tip.length and found[tip] is None]
        return [found[tip] for tip in tips]

    def _entries_of(
        self, part: TranscriptPart, stored: bytes | None
    ) -> Sequence[tuple[str, bytes]]:
        return entries_of(part, stored)

    def _metadata_of(self, stored: bytes) -> Any:
        return json.loads(stored)

    def _before_search(self, steps: int) -> None:
        """Do nothing: only a reader of threads that another program wrote has to bound its work."""

    def _value_of(self, tip: Tip, pieces: Sequence[bytes | None]) -> bytes | None:
        return value_of(tip, pieces)

    async def _blob(self, namespace: Namespace, key: str) -> bytes | None:
        data: bytes | None = await self.space(CHANNELS, namespace).blob(key).read()
        return data

    async def pieces(self, namespace: Namespace, tips: Sequence[Tip]) -> dict[str, bytes | None]:
        """Return the pieces of some tips by their keys, in requests of about 2 MiB."""
        held = self.space(CHANNELS, namespace)
        requests, left = [list[str]()], _TRANSACTION_BYTES
        ahead = self._ahead.pieces.pop(namespace, {})
        found: dict[str, bytes | None] = {}
        for tip in tips:
            if ahead and all(map(ahead.__contains__, named := tip.pieces())):
                found |= {key: ahead[key] for key in named}
                continue
            is_small = 0 < tip.weight <= _TRANSACTION_BYTES
            for keys in sliced(tip.pieces(), tip.length + 1 if is_small else 1):
                size = tip.weight if is_small else _INLINE_BYTES
                if size > left:
                    requests.append([])
                    left = _TRANSACTION_BYTES
                requests[-1] += keys
                left -= size
        for request in filter(None, requests):
            for key, value in zip(request, await held.get_many(request), strict=True):
                found[key] = await self._blob(namespace, key) if type(value) is dict else value
        return found

    async def pending(self, namespace: Namespace, checkpoint_id: str) -> list[PendingWrite]:
        """Return pending writes in the order in which a run applies them."""
        pending = self._ahead.pending.pop((namespace, checkpoint_id), None)
        if pending is None:
            pending = await self.space(THREADS, namespace).map(checkpoint_id).get()
        found = []
        for task, members in (pending or {}).items():
            for index, (path, channel, data) in members.items():
                if data is None:
                    data = await self._blob(namespace, _write_key(checkpoint_id, task, int(index)))
                # An erasure by words takes a large write's blob, and leaves its member.
                if data is not None:
                    found.append(PendingWrite(path, task, int(index), channel, data))
        return sorted(found)

    async def namespaces(self, thread: str) -> list[Namespace]:
        """Return the namespaces of a thread that have checkpoints."""
        spaces = await self.memory.spaces(prefix=(self.root, THREADS, thread))
        return [namespace_of(space) for space in spaces]

    async def ids(
        self, thread: str, name: str | None, before: str, count: int
    ) -> list[tuple[str, Namespace]]:
        """Return the ids of a thread's newest ``count`` checkpoints, of one namespace or all.

        The last id comes with all namespaces that have it, so the next page may begin before it.
        """
        chosen = await self.namespaces(thread) if name is None else [Namespace(thread, name)]
        spaces = [self.space(THREADS, one) for one in chosen]
        listed = await asyncio.gather(
            *[space.keys(reverse=True, after=before, limit=count) for space in spaces]
        )
        found = [(key, one) for one, keys in zip(chosen, listed, strict=True) for key in keys]
        found.sort(reverse=True)
        return found[:count] + [one for one in found[count:] if one[0] == found[count - 1][0]]

    async def records(self, names: Sequence[tuple[str, Namespace]]) -> list[NamedRecord]:
        """Return the records of checkpoints, without those that were deleted."""
        found = await asyncio.gather(
            *[self.space(THREADS, namespace).get(key) for key, namespace in names]
        )
        return [
            (namespace, key, record)
            for (key, namespace), record in zip(names, found, strict=True)
            if record is not None
        ]

    async def page(
        self, where: Mapping[str, Any], after: str | None
    ) -> tuple[list[NamedRecord], str | None]:
        """Return a page of the records of all threads that a filter selects, newest first."""
        prefix = (self.root, THREADS)
        page = await self.memory.select(prefix, where=where, newest=True, after=after, limit=100)
        return [(namespace_of(item.space), item.key, item.value) for item in page], page.after


def ends_run(error: ConditionFailed) -> bool:
    """Return whether a write was refused for an erasure or a deletion, so that no retry helps."""
    return is_refused_as_erased(error) or "is_deleted" in error.details


def namespace_of(space: SpaceName) -> Namespace:
    """Return the namespace that one of its two spaces belongs to."""
    label = space[3]
    return Namespace(space[2], label[1:] if label[0] == "-" else label)


def places_of(keys: Mapping[str, Iterable[str]]) -> list[tuple[str, str]]:
    """Return the pairs of datatype and key in a result of ``all_keys``."""
    return [(datatype, key) for key, datatypes in keys.items() for datatype in datatypes]


def seeded(value: bytes) -> bytes:
    """Return a history that has only a seed: the value to which later writes are applied."""
    return NO_HISTORY + bytes(msgpack.packb((None, value)))


def packed_writes(writes: Iterable[PendingWrite], channel: str) -> bytes:
    """Return the writes to one channel, in the form in which a history ends with them."""
    return b"".join(
        [msgpack.packb((one.task, one.data)) for one in writes if one.channel == channel]
    )


def history_entries(history: bytes) -> list[tuple[str | None, bytes]]:
    """Return the tasks and writes of a history, oldest first; the task of a seed is ``None``."""
    entries = msgpack.Unpacker(use_list=False, max_buffer_size=len(history))
    entries.feed(history.removeprefix(NO_HISTORY))
    return [*entries]


def metadata_key(checkpoint_id: str) -> str:
    """Return the key of the long values of a checkpoint's metadata."""
    return f"/{checkpoint_id}/metadata"


def _write_key(checkpoint_id: str, task: str, index: int) -> str:
    return f"/{checkpoint_id}/{task}/{index}"
