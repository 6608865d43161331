"""Reads the records and contents of a space's files, now or as of an earlier context.

Several files may lie at one path after concurrent changes: two machines created it with different
contents, or renamed two files to one name. They are read as one file, in which their texts merge
(``merging``). Of binary files the latest is read. The next write makes them one.

The document of a file is its text as long as the file has one record. After concurrent edits it is
a weave of letters, and the text is the merge of the writers' ``editions``. If one of them stored
none, their texts are taken from the history; if that has expired too, the document is read.

Unless ``trust_ordered`` is false, only the most trusted files of a path count, and of each file
only the most trusted records and contents.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial, reduce
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from cachetools import FIFOCache

from crdtmem.api.backend import InternalBackend
from crdtmem.api.files.editions import Edition, MergedText, Side, editions_in, merge_editions
from crdtmem.api.files.merging import (
    merge_edits,
    merge_unrelated,
    off_loop_if_long,
    with_woven_order,
)
from crdtmem.api.files.paths import is_below
from crdtmem.api.files.records import (
    FileRecord,
    RecordEntry,
    blob_key,
    content_hash,
    edition_text,
    is_alive,
    is_record,
    linked_id,
    resolve,
)
from crdtmem.api.listing import keys_of
from crdtmem.api.policies import find_policy
from crdtmem.api.shards.tenants import backend_of, concerning
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import DOCUMENT, MULTI_VALUE, REGISTER
from crdtmem.crdt.datatypes.document import updates_of
from crdtmem.crdt.entries import ORIGIN, UNDOES, parse_dot
from crdtmem.crdt.file_keys import TEXT_ROOT, is_file_key
from crdtmem.crdt.subjects import persons_of
from crdtmem.crdt.version_vector import AnyContext, Context, VersionVector
from crdtmem.errors import ConditionFailed, HistoryGap, InvalidToken, NotCovered

if TYPE_CHECKING:
    from crdtmem.replica.read_results import EntryView

BINARY: Final = MULTI_VALUE

_CATCH_UP_MS: Final = 3_000
_READS_AT_ONCE: Final = 50
_USUAL_KEYS: Final = 3
_MOST_KEYS: Final = 10_000
_MOST_CHECKED: Final = 10_000


class StoredRecord(NamedTuple):
    """A file's record as it was read from its register.

    ``dots`` identify the register's entries, for a conditional write. ``about`` names the persons
    whose data the file is, and ``trust`` is the highest of its entries. ``restored`` are the
    record's ``editions`` if an undo wrote one of its entries. ``outranked`` are the less trusted
    files at its path.
    """

    record: FileRecord
    dots: frozenset[int]
    about: frozenset[str]
    trust: int = 0
    restored: frozenset[str] | None = None
    outranked: tuple[StoredRecord, ...] = ()


_well_woven: Final = FIFOCache[tuple[StoredRecord, str], None](_MOST_CHECKED)
"""The concurrent records, with the hash of their document, that merge into just that text."""

_well_woven_lock: Final = threading.Lock()


class FileReader:
    """Reads the files of one space: as they are now, or ``as_of`` a context."""

    def __init__(
        self, backend: InternalBackend, space: SpaceName, as_of: AnyContext | None
    ) -> None:
        self._backend = backend
        self._space = space
        self._as_of = as_of
        self._busy = asyncio.Semaphore(_READS_AT_ONCE)
        self._last_merge: tuple[Sequence[Edition], MergedText] = (), MergedText("")

    async def joined(self, awaited: Context | None = None) -> Context:
        """Return the context that the memory has joined, after a short wait for another one."""
        if awaited is not None:
            # The caller compares the two.
            with suppress(NotCovered):
                await self._backend.read(
                    self._space, REGISTER, "//", at_least=awaited, timeout_ms=_CATCH_UP_MS
                )
        return await (await backend_of(self._backend, self._space)).joined()

    # ------------------------------------------------------------------ records

    async def orders_trust(self) -> bool:
        """Return whether the policy of the space protects trusted files."""
        policy, _ = await find_policy(self._backend, self._space)
        return policy.trust_ordered is not False

    async def trusted[Written: (StoredRecord, EntryView)](
        self, competing: Sequence[Written]
    ) -> Sequence[Written]:
        """Return the competing entries or files that count under the policy of the space."""
        trusts = {one.trust for one in competing}
        if len(trusts) > 1 and await self.orders_trust():
            return [one for one in competing if one.trust == max(trusts)]
        return competing

    async def held(self, file: str) -> StoredRecord | None:
        """Return a file's record by its id."""
        async with self._busy:
            reading = await self._backend.read(self._space, REGISTER, file, as_of=self._as_of)
        trusted = await self.trusted(reading.siblings)
        if not any(is_alive(entry.value) for entry in trusted):
            # A change of any trust survives a concurrent delete, as it does in a register.
            trusted = [
                *trusted,
                *await self.trusted([e for e in reading.siblings if is_alive(e.value)]),
            ]
        record = resolve(file, [RecordEntry(one.order, one.dot, one.value) for one in trusted])
        if record is None:
            return None
        if len(trusted) < len(reading.siblings) and record.merges:
            # The text may contain an edit that was concurrent with the first trusted one.
            record = replace(record, size=None, hash=None)
        restored = record.editions if any(UNDOES in one.metadata for one in trusted) else None
        if _is_concurrent_with_undo(trusted):
            # An undo restores an earlier edition, which a concurrent edit would outdate.
            blobs = tuple([large._replace(marks=None) for large in record.blobs])
            record = replace(record, editions=None, blobs=blobs)
        dots = frozenset([entry[0] for entry in reading.entries])
        trust = max(one.trust for one in trusted)
        return StoredRecord(record, dots, persons_of(reading.entries), trust, restored)

    async def ids_at(self, path: str) -> list[str]:
        """Return the ids of the files that lie or lay at a path, sorted."""
        keys = await self._keys_at(path)
        return sorted(_ids(dict(zip(keys, await self._values(keys), strict=True))))

    async def _keys_at(self, path: str) -> list[str]:
        place = self._backend, self._space, "register"
        # Most paths have one key, and a page of the usual size would read a hundred.
        keys = await keys_of(*place, prefix=f"{path}//", limit=_USUAL_KEYS)
        if len(keys) == _USUAL_KEYS:
            keys = await keys_of(*place, prefix=f"{path}//")
        return keys

    async def ids_within(self, path: str) -> list[str]:
        """Return the ids of the files that lie or lay at a path or below it, sorted."""
        keys = await keys_of(self._backend, self._space, "register", prefix=f"{path}/")
        keys = [key for key in keys if is_file_key(key)]
        return sorted(_ids(dict(zip(keys, await self._values(keys), strict=True))))

    async def at(self, path: str) -> list[StoredRecord]:
        """Return the files at a path, deleted ones too, sorted by id."""
        found = await asyncio.gather(*[self.held(file) for file in await self.ids_at(path)])
        here = [held for held in found if held is not None and held.record.path == path]
        trusted = await self.trusted([held for held in here if held.record.exists])
        outranked = tuple([held for held in here if held.record.exists and held not in trusted])
        return [
            held._replace(outranked=outranked) if held in trusted[:1] else held
            for held in here
            if held not in outranked
        ]

    async def existing_at(self, path: str) -> list[StoredRecord]:
        """Return the files that exist at a path, sorted by id."""
        return [held for held in await self.at(path) if held.record.exists]

    async def is_folder(self, path: str) -> bool:
        """Return whether files exist below a path."""
        keys = await keys_of(self._backend, self._space, "register", prefix=f"{path}/")
        # Most new files find no key but those of their own path.
        is_used = any(not key.startswith(f"{path}//") for key in keys)
        return is_used and any(record.exists for record in await self.below(path))

    async def below(self, folder: str) -> list[FileRecord]:
        """Return the records of all files in a folder, deleted ones too, sorted by path and id."""
        prefix = f"{folder}/" if folder else ""
        keys = await keys_of(self._backend, self._space, "register", prefix=prefix)
        return await self._records_of(keys, lambda path: is_below(path, folder))

    async def page_below(self, folder: str, after: str, limit: int) -> list[FileRecord]:
        """Return the records of ``below`` after a path, of ``limit`` existing paths or more."""
        prefix = f"{folder}/" if folder else ""
        place = self._backend, self._space, "register"
        found: list[FileRecord] = []
        size = min(limit, _MOST_KEYS)
        while len({record.path for record in found if record.exists}) < limit:
            keys = await keys_of(*place, prefix=prefix, after=after, limit=size)
            last = keys[-1] if len(keys) == size else None
            for path in _paths_with_later_keys(last or ""):
                if path > after and is_below(path, folder):
                    keys += await self._keys_at(path)
            found += await self._records_of(keys, partial(_is_between, folder, after, last))
            if last is None:
                break
            after, size = last, min(2 * size, _MOST_KEYS)
        return found

    async def _records_of(
        self, keys: list[str], is_wanted: Callable[[str], bool]
    ) -> list[FileRecord]:
        """Return the sorted records that some keys hold or link to, if their paths are wanted."""
        values = dict(zip(keys, await self._values(keys), strict=True))
        files = _ids(values)
        far = sorted(files - values.keys())
        values |= dict(zip(far, await self._values(far), strict=True))
        # The value of a register is its present one, and hides its siblings.
        singly = files if self._as_of is not None else files & await self._contested()
        read = await asyncio.gather(*map(self.held, singly))
        records = [resolve(file, [_only(values[file])]) for file in files - singly]
        records += [held.record for held in read if held is not None]
        below = [one for one in records if one is not None and is_wanted(one.path)]
        counts = Counter(record.path for record in below if record.exists)
        shared = await asyncio.gather(*[self.at(path) for path in counts if counts[path] > 1])
        below = [record for record in below if counts[record.path] <= 1]
        below += [held.record for at_path in shared for held in at_path]
        return sorted(below, key=lambda record: (record.path, record.id))

    async def links(self) -> dict[str, list[str]]:
        """Return the keys of all links, by the ids that they name."""
        found: dict[str, list[str]] = {}
        keys = await keys_of(self._backend, self._space, "register")
        for key, value in zip(keys, await self._values(keys), strict=True):
            linked = linked_id(_latest(value))
            if linked is not None:
                found.setdefault(linked, []).append(key)
        return found

    async def _values(self, keys: list[str]) -> list[Any]:
        return await self._backend.get_many(self._space, keys) if keys else []

    async def _contested(self) -> set[str]:
        """Return the keys of the registers that have several entries."""
        return {
            conflict.key
            for conflict in await self._backend.conflicts(self._space, merged=True, groups=False)
            if conflict.datatype == "register"
        }

    # ------------------------------------------------------------------ contents

    async def updates(self, file: str) -> list[bytes]:
        """Return the updates of a file's document."""
        async with self._busy:
            reading = await self._backend.read_updates(self._space, file)
        return updates_of(reading.entries)

    async def text(self, file: str) -> str:
        """Return the text in the document of one file."""
        if self._as_of is None:
            from crdtmem.api.texts.updates import text_of

            return text_of(await self.updates(file))
        reading = await self._backend.read(self._space, DOCUMENT, file, as_of=self._as_of)
        text = reading.value.get(TEXT_ROOT) if isinstance(reading.value, Mapping) else None
        return text if isinstance(text, str) else ""

    async def content(self, records: Iterable[FileRecord]) -> str | bytes:
        """Return the content of the files at one path, of which there is at least one."""
        listed = list(records)
        latest = max(listed, key=lambda record: record.place)
        if latest.is_text:
            return (await self.merged(listed)).text
        for large in reversed(latest.blobs if latest.is_large else ()):
            if (data := await self.blob(latest, large.hash)) is not None:
                return data.decode() if large.is_text else data
        if binary := await self.trusted(await self.binary_entries(latest.id)):
            return as_bytes(binary[-1].value)
        # The latest record is of a rename, and a concurrent write has made the file a text.
        return (await self._merged_text(latest)).text if latest.hash is None else b""

    async def merged(self, records: Sequence[FileRecord]) -> MergedText:
        """Return the text of the files at one path, with the sides of its clash."""
        ordered = sorted([record for record in records if record.is_text], key=lambda r: r.place)
        files = await asyncio.gather(*map(self._merged_text, ordered))
        if len(files) < 2:
            return files[0] if files else MergedText("")
        return await off_loop_if_long([file.text for file in files], partial(_as_one, files))

    async def _merge(self, editions: Sequence[Edition]) -> MergedText:
        """Return the merge of editions, which one call often needs several times."""
        if (last := self._last_merge)[0] != editions:
            texts = [edition.text for edition in editions]
            last = editions, await off_loop_if_long(texts, partial(merge_editions, editions))
            self._last_merge = last
        return last[1]

    async def _merged_with_blobs(self, record: FileRecord) -> MergedText:
        """Return the text of a file that at least one of its writers has left as a blob."""
        editions = None if record.hash else await self.editions(record)
        if not editions:
            editions = await self._large_editions(record)
            if record.has_short_text or not editions:
                # Its writer stored no edition, so this text is only in the document.
                written_us = 0 if record.is_large else record.place[0]
                short = Edition.of(await self.text(record.id), None, written_us)
                editions = sorted([*editions, short], key=_edition_order)
        return await self._merge(editions)

    async def _merged_text(self, record: FileRecord) -> MergedText:
        """Return the text of one file."""
        if any(large.is_text for large in record.blobs):
            return await self._merged_with_blobs(record)
        woven = MergedText(await self.text(record.id))
        if record.hash == content_hash(woven.text):
            return woven
        # Read after the document, which a concurrent edit may have reached just before.
        held = await self.held(record.id)
        if held is None:
            return woven
        if held.record.hash is not None:
            return MergedText(await self.text(record.id))
        checked = held, content_hash(woven.text)
        if checked in _well_woven:
            return woven
        editions = await self.editions(held.record)
        is_related = editions is not None and len({one.origin for one in editions}) < 2
        merged = None if is_related else await self._merged_from_history(held, woven.text)
        if merged is None and held.restored:
            editions = await self.editions(replace(held.record, editions=held.restored))
        if merged is None and editions:
            merged = await self._merge(editions)
        if merged == woven:
            with _well_woven_lock:
                _well_woven[checked] = None
        return merged or woven

    async def contents(self, file: str) -> Sequence[EntryView]:
        """Return the entries with a file's binary contents and editions, the latest last."""
        async with self._busy:
            reading = await self._backend.read(self._space, BINARY, file, as_of=self._as_of)
        return sorted(reading.siblings, key=_order_key)

    async def editions(self, record: FileRecord) -> list[Edition] | None:
        """Return the editions of a text, the leading one last; ``None`` if a writer stored none."""
        if record.editions is None:
            return None
        stored = [
            one for one in await self.contents(record.id) if edition_text(one.value) is not None
        ]
        stored = [] if record.blobs and not record.has_short_text else stored
        editions = editions_in([(one.trust, one.value) for one in await self.trusted(stored)])
        if not record.editions <= {content_hash(edition.text) for edition in editions}:
            return None
        large = await self._large_editions(record)
        return sorted([*editions, *large], key=_edition_order) if large else editions

    async def _large_editions(self, record: FileRecord) -> list[Edition]:
        texts = [large for large in record.blobs if large.is_text]
        # Every edit descends from the text with which the file was created.
        edited = [large for large in texts if not large.is_new]
        return [
            Edition.of(data.decode(), large.marks, large.order)
            for large in (edited if edited or record.has_short_text else texts)
            if (data := await self.blob(record, large.hash)) is not None
        ]

    async def binary_entries(self, file: str) -> list[EntryView]:
        """Return the concurrent versions of a file's binary content, the latest last."""
        return [entry for entry in await self.contents(file) if edition_text(entry.value) is None]

    async def record_entries(self, file: str) -> list[EntryView]:
        """Return the concurrent records of a file, whatever their trust, the latest last."""
        reading = await self._backend.read(self._space, REGISTER, file, as_of=self._as_of)
        return [
            entry for entry in sorted(reading.siblings, key=_order_key) if is_record(entry.value)
        ]

    async def superseded_by_edit(self, file: str, base: str) -> frozenset[int]:
        """Return the dots of the entries that are replaced when one version of a file is edited.

        ``base`` is the content hash of that version. The entries are the file records with this
        hash, and the binary contents to which no record with another hash refers.
        """
        hashes = {entry.dot: entry.value.get("hash") for entry in await self.record_entries(file)}
        dots = [dot for dot, hashed in hashes.items() if hashed == base]
        others = {*hashes.values()} - {base}
        dots += [
            entry.dot
            for entry in await self.binary_entries(file)
            if content_hash(as_bytes(entry.value)) not in others
        ]
        return frozenset([dot for dot in map(parse_dot, dots) if dot is not None])

    async def _merged_from_history(self, held: StoredRecord, woven: str) -> MergedText | None:
        """Merge the texts of concurrent writers; ``None`` if the history does not have them."""
        file = held.record.id
        said = await self.record_entries(file)
        # The records that one undo restores share a moment: only their originals tell the texts.
        is_mixed = _is_concurrent_with_undo(said)
        dots = [
            str(one.metadata.get(ORIGIN, one.dot))
            if UNDOES in one.metadata and not is_mixed
            else one.dot
            for one in said
        ]
        if not dots:
            return None
        try:
            with concerning([self._space]):
                moments = [await self._backend.moment(dot=dot) for dot in dots]
            common = reduce(
                VersionVector.meet, [one.vector for one in moments[1:]], moments[0].vector
            )
            contexts = Context(common), reduce(Context.merge, moments), *moments
            readers = [FileReader(self._backend, self._space, one) for one in contexts]
            if await readers[0].held(file) is None:
                return None
            base, joined = [await one.text(file) for one in readers[:2]]
            written = [await one._written_text(file) for one in readers[2:]]
        except HistoryGap, NotCovered:
            # The original of a restored import was written in another cluster.
            return None
        # Other programs may have edited the document alone.
        if joined != woven:
            return None
        merged = await off_loop_if_long(written, partial(merge_edits, base, written))
        return merged if held.record.editions else with_woven_order(merged, woven)

    async def _written_text(self, file: str) -> str:
        """Return the text that a write left: the merge of its records if an undo wrote several."""
        held = await self.held(file)
        editions = await self.editions(held.record) if held and held.restored else None
        return merge_editions(editions).text if editions else await self.text(file)

    async def blob(self, record: FileRecord, hashed: str) -> bytes | None:
        """Return a content that is a blob; ``None`` if a concurrent edit has replaced it.

        The record of a rename still names such a content.
        """
        # Imported here, as few files are large.
        from crdtmem.api.blob import Blob

        key = blob_key(record.id, hashed)
        data = await Blob(self._backend, self._space, key, _read_only).read(as_of=self._as_of)
        if data is None:
            held = await self.held(record.id)
            if record.hash is not None or held is None or held.record.blobs != record.blobs:
                raise ConditionFailed(
                    f"{record.path!r:.80} is being replaced", hint="read it again"
                )
        return data


def _as_one(files: Sequence[MergedText]) -> MergedText:
    """Return the merge of the files at one path, the latest last, with the clashes of all."""
    texts = [file.text for file in files]
    merged = merge_unrelated(texts)
    within = [
        Side(side.written, merge_unrelated([*texts[:at], side.text, *texts[at + 1 :]]).text)
        for at, file in enumerate(files)
        for side in file.sides
    ]
    return merged._replace(sides=(*merged.sides, *within))


def _edition_order(edition: Edition) -> tuple[Any, ...]:
    return edition[:3]


def _is_concurrent_with_undo(entries: Sequence[EntryView]) -> bool:
    """Return whether an undo wrote one of a record's entries without having seen another one."""
    for mark in [one.metadata[UNDOES] for one in entries if UNDOES in one.metadata]:
        try:
            author, _, until = mark
            seen = Context.of(until).vector
        except TypeError, ValueError, InvalidToken:
            return True
        for one in entries:
            its_mark = one.metadata.get(UNDOES)
            is_same_undo = type(its_mark) is list and its_mark[:1] == [author]
            if not is_same_undo and not seen.covers(parse_dot(one.dot) or 0):
                return True
    return False


def _paths_with_later_keys(key: str) -> list[str]:
    """Return the paths that sort up to a key, while their own keys may sort after it.

    For example, the path ``a`` precedes ``a.md``, but its key ``a//…`` follows ``a.md//…``.
    """
    path = key.partition("//")[0]
    return [path[:end] for end in range(1, len(path) + 1) if key[end : end + 2] <= "//"]


def _is_between(folder: str, after: str, last: str | None, path: str) -> bool:
    return is_below(path, folder) and after < path and (last is None or path <= last)


def _order_key(entry: EntryView) -> tuple[int, str]:
    return entry.order, entry.dot


def as_bytes(value: Any) -> bytes:
    """Return the bytes of a binary file; other programs may have written a text there."""
    return value.encode() if isinstance(value, str) else bytes(value)


def _read_only(*_: Any) -> Any:
    raise AssertionError("the reader writes nothing")


def _ids(values: Mapping[str, Any]) -> set[str]:
    """Return the ids of the files that some registers are about, by records and by links."""
    return {linked_id(_latest(value)) or key for key, value in values.items()}


def _latest(value: Any) -> Any:
    # A policy that keeps all values reads as their list.
    return value[-1] if isinstance(value, list) and value else value


def _only(value: Any) -> RecordEntry:
    return RecordEntry(0, "", _latest(value))
