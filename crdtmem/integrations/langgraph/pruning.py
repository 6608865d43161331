"""Deletes threads and checkpoints, and the content that no other checkpoint can need.

Content stays while a remaining checkpoint or a head names it: see ``writing``. If the checkpoint of
another node's head is deleted, its record is kept as a *remainder*, without its metadata. A later
pruning deletes the remainder with its content, once that head has moved on or its node is no longer
a member.

Checkpoints may be written meanwhile, so the order of reads matters. First come the records to
delete, then the heads, then the records again. A checkpoint that this last read misses relies only
on one of these heads, and on content that is newer than all that is deleted.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from crdtmem.api.checkpoints import old_forms
from crdtmem.api.checkpoints.chains import Tip, difference_in, tips_of, value_of
from crdtmem.api.checkpoints.keys import REMAINDERS, plain_keys, replica_of
from crdtmem.api.checkpoints.old_forms import ALL_HEADS, ALL_REMAINDERS, unwrapped
from crdtmem.api.checkpoints.threads import (
    DELTA_COUNTERS,
    KEYS_AT_ONCE,
    ONCE,
    PAGE,
    TRANSCRIPTS,
    Namespace,
    Record,
    Threads,
    places_of,
)
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.own_records import CHANNELS, THREADS
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.subjects import persons_of
from crdtmem.errors import ConditionFailed, LimitExceeded
from crdtmem.replica.read_results import Reading


class _Stored(NamedTuple):
    """The record of a checkpoint or remainder, and the persons whom it is about."""

    value: Record
    about: frozenset[str]

    @classmethod
    def of(cls, reading: Reading) -> _Stored:
        return cls(unwrapped(reading.value), persons_of(reading.entries))


async def delete(threads: Threads, thread: str) -> None:
    """Delete a thread."""
    for kind in (THREADS, CHANNELS):
        for space in await threads.memory.spaces(prefix=(threads.root, kind, thread)):
            held, after = threads.writer.space(*space), ""
            while keys := await held.all_keys(after=after, limit=KEYS_AT_ONCE):
                await _delete_keys(threads, space, keys)
                after = max(keys)


async def delete_runs(threads: Threads, run_ids: Sequence[str]) -> None:
    """Delete the checkpoints of runs, and what no other checkpoint names."""
    found: dict[Namespace, set[str]] = {}
    after: str | None = None
    while True:
        part, after = await threads.page({"metadata.run_id": {"$in": list(run_ids)}}, after)
        for namespace, key, _ in part:
            found.setdefault(namespace, set()).add(key)
        if after is None:
            break
    for namespace, keys in found.items():
        pruning = _Pruning(threads, namespace, await threads.rewriter(namespace))
        records = await pruning.records()
        await pruning.delete(records, keys & records.keys())


async def prune(threads: Threads, thread: str) -> None:
    """Keep the newest checkpoint of each namespace, and those that its channels build upon."""
    for namespace in await threads.namespaces(thread):
        pruning = _Pruning(threads, namespace, await threads.rewriter(namespace))
        records = await pruning.records()
        await pruning.delete(records, records.keys() - await pruning.needed(records))


class _Pruning:
    """The steps that delete some checkpoints of one namespace."""

    def __init__(self, threads: Threads, namespace: Namespace, rewriter: Any) -> None:
        self._threads, self._namespace, self._rewriter = threads, namespace, rewriter
        self._records = threads.space(THREADS, namespace)
        self._held = threads.space(CHANNELS, namespace)

    async def records(self) -> dict[str, _Stored]:
        """Return the records of all checkpoints."""
        found: dict[str, _Stored] = {}
        after: str | None = None
        while True:
            page = await self._threads.memory.select(self._records.name, after=after, limit=PAGE)
            found.update({item.key: _Stored.of(item.reading) for item in page})
            after = page.after
            if after is None:
                return found

    async def needed(self, records: Mapping[str, _Stored]) -> set[str]:
        """Return the newest checkpoint, and the ancestors that hold a part of its content."""
        for key in sorted(records, reverse=True):
            if await self._threads.load(self._namespace, key, records[key].value) is not None:
                break
        else:
            return set()
        newest = records[key].value
        counted = newest["metadata"].get(DELTA_COUNTERS) or ()
        if not (channels := old_forms.left_with_ancestors(newest, counted)):
            return {key}
        values = {name: one.value for name, one in records.items()}
        return old_forms.with_ancestors(key, channels, values, {*await self._held.keys()})

    async def _listed(self, prefixes: Iterable[str]) -> dict[str, Reading]:
        """Return the registers whose keys have one of some prefixes."""
        keys = [key for prefix in prefixes for key in await self._held.keys(prefix=prefix)]
        found = {key: await self._held.register(key).read() for key in keys}
        return {key: reading for key, reading in found.items() if reading.exists}

    async def _remainders(self) -> dict[str, _Stored]:
        """Return the remainders by the ids of their checkpoints."""
        found = await self._listed(ALL_REMAINDERS)
        return {key.split("/", 2)[2]: _Stored.of(reading) for key, reading in found.items()}

    async def delete(self, records: Mapping[str, _Stored], ids: set[str]) -> None:
        """Delete some of the checkpoints that were just read, and what only they need."""
        remainders = await self._remainders()
        gone = remainders | {key: records[key] for key in ids}
        if not gone:
            return
        await self._drop_heads(gone.keys() - (records.keys() - ids))
        # A part may be written again while this runs, and then has to stay.
        index = await self._threads.transcripts(self._namespace)
        parts = {
            key: (await self._held.register(key).read()).observed
            for key in index.keys(_pointers(one.value for one in gone.values()))
        }
        heads, live = await self._live({**remainders, **records}, ids)
        for key in ids & live.keys():
            kept = {REMAINDERS + key: {**live[key].value, "metadata": {}}}
            async with self._writer_for(live[key]).transaction() as transaction:
                self._threads.set_all(transaction, self._held.name, kept)
        for part in sliced(sorted(ids), KEYS_AT_ONCE):
            keys = dict.fromkeys(part, ("register", "map"))
            await _delete_keys(self._threads, self._records.name, keys)
        unused = {key for one in gone.values() for key in plain_keys(one.value)}
        unused.update(*[tip.pieces() for tip in _longest(gone.values())])
        unused -= await self._used_pieces(live.values(), unused)
        unused |= {form + key for key in remainders.keys() - live.keys() for form in ALL_REMAINDERS}
        index = await self._threads.transcripts(self._namespace)
        used = index.keys(_pointers([*heads, *[one.value for one in live.values()]]))
        for key in parts.keys() - used:
            with suppress(ConditionFailed):
                await self._held.register(key).delete(expect=parts[key])
                await self._held.blob(key).delete()
        await self._delete_content(unused, ids)

    async def _drop_heads(self, gone: set[str]) -> None:
        """Delete the heads of deleted checkpoints, except those of the other members.

        This node's writers notice that as they commit, and a former member writes no more.
        """
        heads = await self._listed(ALL_HEADS)
        node = await self._threads.node(self._namespace)
        others = {*map(replica_of, heads)} - {node.replica_id}
        # Read after the heads: a member's admission arrives before its first write.
        if others and (members := await node._member_ids(self._held.name)) is not None:
            others &= members
        for key, head in heads.items():
            if replica_of(key) not in others and unwrapped(head.value)["id"] in gone:
                # A head that has moved meanwhile names a new checkpoint.
                with suppress(ConditionFailed):
                    await self._held.register(key).delete(expect=head.observed)

    async def _live(
        self, known: Mapping[str, _Stored], ids: set[str]
    ) -> tuple[list[Record], dict[str, _Stored]]:
        """Return all heads, and the records whose content stays when ``ids`` are deleted."""
        missed: set[str] = set()
        while True:
            readings = (await self._listed(ALL_HEADS)).values()
            heads = [unwrapped(one.value) for reading in readings for one in reading.siblings]
            records = await self.records()
            named = {head["id"] for head in heads}
            found = {**known, **await self._remainders(), **records}
            # Another pruning may have deleted a head's record, if that head has moved on since.
            if named - found.keys() <= missed:
                stay = named | (records.keys() - ids)
                return heads, {key: found[key] for key in stay & found.keys()}
            missed |= named - found.keys()

    def _writer_for(self, record: _Stored) -> Any:
        """Return a session that marks its writes with the persons of a record."""
        about = sorted(record.about)
        return self._rewriter.session(about=about) if about else self._rewriter

    async def _used_pieces(self, live: Iterable[_Stored], unused: set[str]) -> set[str]:
        """Return the keys that some records need.

        Earlier pieces may hold what a value has dropped since, such as a number. Then the
        value is stored whole, so that they can go.
        """
        used: set[str] = set()
        tips: dict[Tip, _Stored] = {}
        for record in live:
            # ``old_forms.repaired`` may need them.
            used.update(() if ONCE in record.value else plain_keys(record.value))
            tips |= dict.fromkeys(tips_of(record.value).values(), record)
        used |= {tip.key for tip in tips}
        for longest in _longest(tips.values()):
            keys = longest.pieces()
            if not longest.length or unused.isdisjoint(keys):
                used.update(keys)
                continue
            stored = await self._threads.pieces(self._namespace, [longest])
            pieces = [stored[key] for key in keys]
            for tip in sorted(one for one in tips if one.chain == longest.chain):
                needed, drops = _way_back(keys[: tip.length + 1], stored, used)
                if needed and drops and (value := value_of(tip, pieces[: tip.length + 1])):
                    await self._replace(tip.key, value, tips[tip])
                else:
                    used.update(needed)
        return used

    async def _replace(self, key: str, value: bytes, record: _Stored) -> None:
        """Store a whole value in place of its difference, for the same persons and as long."""
        writer = self._writer_for(record)
        for piece in (await self._held.register(key).read()).siblings[:1]:
            threads = Threads(self._threads.memory, self._threads.root, writer)
            threads.until_ms = piece.expires_at_us and piece.expires_at_us // 1000 + 1
            await threads.store(writer.space(*self._held.name), {key: value})

    async def _delete_content(self, unused: set[str], ids: set[str]) -> None:
        """Delete some keys, and the data and large pending writes of some checkpoints."""
        after = ""
        while keys := await self._held.all_keys(after=after, limit=KEYS_AT_ONCE):
            after = max(keys)
            collected = {
                key: datatypes
                for key, datatypes in keys.items()
                if key in unused or (key[0] == "/" and key.split("/")[1] in ids)
            }
            if collected:
                await _delete_keys(self._threads, self._held.name, collected)


def _way_back(
    keys: Sequence[str], stored: Mapping[str, bytes | None], used: set[str]
) -> tuple[list[str], bool]:
    """Return the earlier pieces that the last one needs, as far back as one that stays anyway.

    The second result says whether a difference on that way drops content.
    """
    needed, drops = list[str](), False
    for number in range(len(keys) - 1, 0, -1):
        found = difference_in(stored[keys[number]] or b"")
        if found is None:
            break
        drops = drops or found.drops
        if keys[number - 1] in used:
            break
        needed.append(keys[number - 1])
    return needed, drops


def _longest(records: Iterable[_Stored]) -> list[Tip]:
    """Return the last tip of each chain that some records name."""
    tips = sorted({tip for one in records for tip in tips_of(one.value).values()})
    return [*{tip[:2]: tip for tip in tips}.values()]


def _pointers(records: Iterable[Record]) -> list[Sequence[Any]]:
    return [pointer for record in records for pointer in record.get(TRANSCRIPTS, ())]


async def _delete_keys(
    threads: Threads, space: SpaceName, keys: Mapping[str, Iterable[str]]
) -> None:
    """Delete values of all datatypes, at once if that fits a transaction."""
    try:
        async with threads.writer.transaction() as transaction:
            for place in places_of(keys):
                transaction.space(*space).handle(*place).delete()
    except LimitExceeded:
        for place in places_of(keys):
            await threads.writer.space(*space).handle(*place).delete()
