"""Keeps old events of streams in object storage or a folder, and reads them from there.

The member that cuts streams first writes their events as *slices*: files of consecutive events in
canonical order, which is the same in every region. A slice never changes. Its name consists of the
canonical position of its last event, the writer's replica id and a checksum, so names sort like
events.

Slices may overlap, because two members may archive at once, or one may repeat its work after a
crash: readers skip the events that they have read. They also ignore the slices of unknown writers,
which another shard may have written into the same folder. Other memories are refused: see
``archive_owners``.

The erasure of a subject replaces the slices that hold its events by slices with other names. A
reader that misses a slice therefore lists the folder again.
"""

from __future__ import annotations

import re
import zlib
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import lru_cache
from hashlib import sha256
from itertools import chain
from pathlib import Path
from threading import Lock
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from crdtmem.common.addresses import mistake_in
from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.datatypes.stream import begin_of
from crdtmem.crdt.streams.event import EventPage, EventRow, key_of, order_of
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import ConfigError, HistoryGap, StoreCorrupt, Unreachable
from crdtmem.store.files import sync_directory
from crdtmem.store.streams.archive_owners import OWNERS, Claimant, Owners
from crdtmem.system.files import make_private

DISCARD: Final = "discard"
"""In place of a URL: gives up the memory's archive, so that retention deletes events again."""

ARCHIVE_NEEDED_HINT: Final = (
    "set archive on every node, and CRDTMEM_ARCHIVE where programs attach to a store"
)
"""The hint of an error that the lack of an archive causes."""

Shown = Callable[[EventRow], EventRow | None]
"""Returns an event as readers see it, ``None`` if it was erased."""

_BUCKET_WARNING: Final = (
    "earlier versions and soft-deleted objects in the bucket of the archive, if it keeps any, as "
    "those of Google do by default: crdtmem cannot find that out"
)
"""What a receipt cannot cover: obstore reads objects only, not the settings of a bucket."""

_CLUSTER: Final = re.compile("[0-9a-f]{16}")
_FOLDER: Final = re.compile("[0-9a-f]{32}")
_NAME: Final = re.compile("(?:[0-9a-f]{16}-){3}(?P<writer>[0-9a-f]{16})-[0-9a-f]{8}")
_FORMAT: Final = 1
_SLICES_KEPT: Final = 20
_OUTLINES_KEPT: Final = 4_000
_MOST_LISTINGS: Final = 100
_KEY_HASHES: Final = 1 << 15
"""The number of different hashes of keys: enough that few of a slice's 2,000 events collide."""
_RETRIES: Final = {"max_retries": 3, "retry_timeout": timedelta(seconds=20)}
"""Limits the retries of a request, because a process cannot exit while one is running."""


class Extent(NamedTuple):
    """The boundaries between the cut, the archived and the locally stored events of a stream.

    Events up to ``begin`` were cut, those up to ``end`` are archived, and those beyond ``stored``
    are in the members' stores. ``known`` is the state's version vector, which names the replicas of
    this cluster. ``folder`` is the stream's folder in the archive.
    """

    space: SpaceName
    stream: str
    begin: VersionVector
    end: VersionVector
    stored: VersionVector
    known: VersionVector
    folder: str


def extent_of(state: State, space: SpaceName, stream: str) -> Extent:
    """Return the extent of a stream. Its folder is a hash: a name may be too long for a path."""
    forms, folder = ([""], ["archive"], ["", "archive"]), sha256(pack((space, stream))).hexdigest()
    begin, end, stored = [begin_of(state, space, stream, *form) for form in forms]
    return Extent(space, stream, begin, end, stored, state.vector, folder[:32])


def is_whole(extent: Extent, outlines: Iterable[Outline]) -> bool:
    """Return whether the slices in ``outlines``, sorted by name, hold all archived events."""
    cursor = extent.begin.copy()
    for part in outlines:
        if cursor.dominates(part.after.meet(extent.end)):
            cursor.join(part.through)
    return cursor.dominates(extent.end)


class Slice(NamedTuple):
    """Successive events in canonical order: those beyond ``after`` and within ``through``.

    ``copies`` names the rows that are not to be written, because their originals are archived.
    ``later`` has the later copies of each original, one of which a reader may have had instead.
    """

    after: VersionVector
    through: VersionVector
    rows: list[EventRow]
    copies: frozenset[tuple[int, int]] = frozenset()
    later: Mapping[tuple[int, int], Sequence[tuple[int, int]]] = MappingProxyType({})

    def between(self, after: VersionVector, end: VersionVector, key: str) -> list[EventRow]:
        """Return the events beyond a vector and within another, with ``key`` if it is given."""
        rows = [row for row in self.rows if not key or key_of(row.data) == key]
        rows = [row for row in rows if row.sequence > after.get(row.replica, 0)]
        return [row for row in rows if row.sequence <= end.get(row.replica, 0)]

    def distinct(self, rows: list[EventRow], after: VersionVector) -> tuple[list[EventRow], int]:
        """Return the rows of which a cursor covers no copy, and how many of them a page may have.

        A page ends with an original that has copies, for the reason in ``distinct.next_page``. The
        number is 0 if there is no such original.
        """
        left, most = list[EventRow](), 0
        for row in rows:
            copies = self.later.get((row.replica, row.sequence), ())
            if all(sequence > after.get(replica, 0) for replica, sequence in copies):
                left.append(row)
                most = most or (len(left) if copies else 0)
        return left, most


class Outline(NamedTuple):
    """A summary of a slice, small enough to cache for thousands: its vectors and its keys' hashes.

    The vectors name every replica that ever wrote. As arrays they take 16 bytes per replica, a
    tenth of a ``VersionVector``. ``key_hashes`` has one character per hash, so that a read by key
    can skip most slices without loading them.
    """

    flat_after: Sequence[int] = ()
    flat_through: Sequence[int] = ()
    key_hashes: str = ""

    @classmethod
    def of(cls, part: Slice) -> Outline:
        """Return the outline of a slice."""
        key_hashes = "".join({_key_hash(key_of(row.data)) for row in part.rows})
        return cls(array("Q", part.after.flat()), array("Q", part.through.flat()), key_hashes)

    @property
    def after(self) -> VersionVector:
        """The vector beyond which the slice's events lie."""
        return _vector(self.flat_after)

    @property
    def through(self) -> VersionVector:
        """The vector that covers the slice's events; empty for a slice that is missing."""
        return _vector(self.flat_through)

    def may_hold(self, key: str) -> bool:
        """Return whether the slice may have an event with a key; without one, always."""
        return not key or _key_hash(key) in self.key_hashes


def _vector(flat: Sequence[int]) -> VersionVector:
    return VersionVector(zip(flat[::2], flat[1::2], strict=True))


def _key_hash(key: str) -> str:
    return chr(zlib.crc32(key.encode()) % _KEY_HASHES)


class Archive:
    """The archived events of all streams.

    Its methods block. Call them on a worker thread and through ``ask``, which translates the errors
    of the storage.
    """

    def __init__(self, storage: Any = None, *errors: type[Exception]) -> None:
        """``storage`` is an ``obstore`` store that raises ``errors``, or ``None`` for none."""
        self.storage, self._errors = storage, errors
        # A slice that is missing raises an error, and so is not remembered: it may come back.
        self._cached_slice = lru_cache(_SLICES_KEPT)(self._load)
        self._cached_outline = lru_cache(_OUTLINES_KEPT)(self._load_outline)
        self._listed: tuple[Any, list[str]] = None, []
        self.discards = False
        """Whether the setting is ``DISCARD``."""
        self.taker = 0
        """The cluster that the setting lets take the archive over."""
        self.claimant: Claimant | None = None
        """Describes the member that uses the archive."""
        self.may_delete = True
        """False while the last check has found that member's cluster on probation."""
        self._allowed: Claimant | None = None
        self._checking = Lock()
        self._writers: set[int] = set()

    def ask[T](self, method: Callable[..., T], *given: Any) -> T:
        """Call a method. Raises as ``check_owners`` does."""
        if self._allowed is not self.claimant:
            self.check_owners()
        with self._translated():
            return method(self, *given)

    def check_owners(self) -> None:
        """Read the archive's owners, and bring them up to date.

        Raises ``ConfigError`` for another memory's archive, ``Unreachable`` if the storage fails.
        """
        with self._checking, self._translated():
            if (who := self.claimant) is None:
                return
            try:
                held = Owners.decode(bytes(self.storage.get(OWNERS).bytes()))
            except FileNotFoundError:
                held = Owners()
            try:
                owners = held.after_check(who, self._list_writers)
            except ConfigError:
                self._allowed, self.may_delete = None, False
                if self.taker != who.lineage[0]:
                    raise
                owners = held.taken_over(who)
            if owners != held and who.may_write:
                self._store(OWNERS, owners.encode())
            own, self._allowed, self._writers = owners.find(who.lineage[0]), who, set()
            self.may_delete = who.may_write and own is not None and own.trusted_us <= who.now_us

    def _list_writers(self) -> set[int]:
        """Return the writers of all slices. A member that is refused lists them only once."""
        if not self._writers:
            names = (one["path"] for part in self.storage.list() for one in part)
            slices = (_NAME.fullmatch(name.partition("/")[2]) for name in names)
            self._writers = {int(found["writer"], 16) for found in slices if found is not None}
        return self._writers

    @contextmanager
    def _translated(self) -> Iterator[None]:
        try:
            yield
        except self._errors as error:
            hint = "check the setting archive, its credentials, and the storage"
            raise Unreachable(f"the archive fails: {_error_summary(error)}", hint=hint) from None

    @property
    def is_local(self) -> bool:
        """Whether the storage is a folder of this machine."""
        return self.storage is not None and isinstance(self.storage.prefix, Path)

    def unerasable_locations(self) -> list[str]:
        """Describe where the storage may keep deleted slices, for the receipt of an erasure."""
        if self.storage is None or self.is_local:
            return []
        return [_BUCKET_WARNING]

    def put(self, extent: Extent, writer: int, part: Slice, shown: Shown) -> str:
        """Write a slice durably, each event as ``shown`` returns it, and return its name.

        ``writer`` is this replica.
        """
        last = part.rows[-1]
        rank = f"{order_of(last.data):016x}-{last.replica:016x}-{last.sequence:016x}-{writer:016x}"
        originals = [row for row in part.rows if (row.replica, row.sequence) not in part.copies]
        rows = filter(None, map(shown, originals))
        return self._put(extent[:2], f"{extent.folder}/{rank}", part, rows)

    def folders(self) -> list[str]:
        """Return the folders of all streams, also of deleted ones."""
        listed = self.storage.list_with_delimiter()["common_prefixes"]
        return sorted(filter(_FOLDER.fullmatch, listed))

    def names(self, folder: str, known: VersionVector) -> list[str]:
        """Return the slices of ``known`` writers in a folder as they are listed now."""
        paths = sorted([one["path"] for one in self.storage.list(folder).collect()])
        return [path for path in paths if _is_slice(path.partition("/")[2], known)]

    def discard_partial(self, folder: str, known: VersionVector) -> None:
        """Delete the files that crashes have left of slices; the storage does not list them."""
        for path in (self.storage.prefix / folder).glob("*#*") if self.is_local else ():
            if _is_slice(path.name.partition("#")[0], known):
                path.unlink(missing_ok=True)

    def rewrite(self, name: str, shown: Shown) -> tuple[str, Outline]:
        """Replace a slice if ``shown`` changes or omits any of its events; return the one left.

        A crash may leave both, which does no harm. Raises ``HistoryGap`` if the slice is gone.
        """
        try:
            part = self._load(name)
        except FileNotFoundError:
            words = "a slice left the archive while it was being erased"
            raise HistoryGap(words, hint="wait: the archive is listed again") from None
        rows = [*filter(None, map(shown, part.rows))]
        if rows != part.rows:
            stream = part.rows[0].space, part.rows[0].stream
            former, name = name, self._put(stream, name.rpartition("-")[0], part, rows)
            self.storage.delete(former)
            if self.is_local:
                sync_directory((self.storage.prefix / name).parent)
            self._listed = None, []
        return name, Outline.of(part._replace(rows=rows))

    def _put(self, stream: SpaceKey, rank: str, part: Slice, held: Iterable[EventRow]) -> str:
        """Write some events of a slice durably, and return its name."""
        rows = [
            (row.replica, row.sequence, row.data, *part.later.get((row.replica, row.sequence), ()))
            for row in held
        ]
        vectors = part.after.flat(), part.through.flat()
        data = pack((_FORMAT, *stream, *vectors, zlib.compress(pack(rows), 1)))
        name = f"{rank}-{zlib.crc32(data):08x}"
        self._store(name, data)
        return name

    def _store(self, name: str, data: bytes) -> None:
        self.storage.put(name, data)
        if self.is_local:
            file = self.storage.prefix / name
            make_private(file)
            for path in (file, file.parent, self.storage.prefix):
                sync_directory(path)

    def trim(self, extent: Extent, begin: VersionVector) -> None:
        """Delete the slices of which ``begin`` covers all events, unless on probation."""
        self._listed = None, []
        for name in self._names(extent) if self.may_delete else ():
            through = self._outline(name).through
            if not (through and begin.dominates(through)):
                break
            self.storage.delete(name)

    def before(self, extent: Extent, order: int) -> VersionVector:
        """Return a cursor after which all archived events of this order or a higher one follow."""
        cursor = extent.begin.copy()
        # A name begins with the order of the last event.
        older = [one for one in self._names(extent) if int(one.split("/")[1][:16], 16) < order]
        if older:
            cursor.join(self._outline(older[-1]).through.meet(extent.end))
        return cursor

    def read(
        self, extent: Extent, after: VersionVector, key: str, limit: int, originals: bool = True
    ) -> EventPage:
        """Return the next archived events after a cursor, with ``key`` if it is given.

        If there are none, the cursor of the empty page is the end of the archive. Raises
        ``HistoryGap`` if a needed slice is missing. Without ``originals``, an event is left out if
        the cursor covers a copy of it.
        """
        cursor, end = after.copy(), extent.end

        def is_new(name: str) -> bool:
            return not cursor.dominates(self._outline(name).through.meet(end))

        for names in self._listings(extent):
            for name, part in self._outlines(names[bisect_left(names, True, key=is_new) :], key):
                if not cursor.dominates(part.after.meet(end)) or self._is_gone(name, key):
                    break
                rows = self._slice(name).between(cursor, end, key) if part.may_hold(key) else []
                most = 0
                if rows and not originals and self._slice(name).later:
                    rows, most = self._slice(name).distinct(rows, after)
                shown = rows[: min(limit, most or limit)]
                passed = {row.replica: row.sequence for row in shown}
                cursor.join(passed if most or rows[limit:] else part.through.meet(end))
                if rows:
                    return EventPage(shown, cursor, ended=False, stuck=False)
            if cursor.dominates(end):
                return EventPage([], cursor, ended=False, stuck=False)
        cursor.join(end)
        words = f"no archive here has the next events of the stream {extent.stream!r}"
        hint = f"{ARCHIVE_NEEDED_HINT}, or read on from `resume`"
        raise HistoryGap(words, hint=hint, resume=str(Context(cursor)))

    def latest(self, extent: Extent, key: str, limit: int) -> list[EventRow]:
        """Return the last archived events, in order; slices that are lost are passed over."""
        rows, end, passed = list[EventRow](), extent.end, "~"
        # ``None`` repeats the last listing, and now skips the missing slices as lost.
        for listed in chain(self._listings(extent), [None]):
            names = self._names(extent) if listed is None else listed
            earlier = names[: bisect_left(names, passed)]
            for name, part in self._outlines(earlier, key, backwards=True):
                follows = part.through.dominates(end) and not self._is_gone(name, key)
                if listed is not None and not follows:
                    break
                if part.may_hold(key):
                    rows = self._slice(name).between(extent.begin, end, key) + rows
                if part.flat_through:
                    end, passed = end.meet(part.after), name.rpartition("-")[0]
                if len(rows) >= limit:
                    return rows[-limit:]
            if extent.begin.dominates(end):
                break
        return rows

    def _outlines(
        self, names: Sequence[str], key: str, *, backwards: bool = False
    ) -> Iterator[tuple[str, Outline]]:
        """Yield the name and outline of each slice, but merge adjoining slices that lack ``key``.

        A merged outline comes with the name that was passed last. Merging spares a read by key the
        comparison of vectors for each slice, whose cost grows with the number of replicas.
        """
        merged: Outline | None = None
        last = ""
        for name in reversed(names) if backwards else names:
            part = self._outline(name)
            lacks_key = bool(part.flat_through) and not part.may_hold(key)
            if merged is not None:
                older, newer = (part, merged) if backwards else (merged, part)
                if lacks_key and older.flat_through == newer.flat_after:
                    merged, last = Outline(older.flat_after, newer.flat_through), name
                    continue
                yield last, merged
            # The first slice of a run also comes alone, so that a gap before it ends the loading.
            yield name, part
            merged, last = part if lacks_key else None, name
        if merged is not None:
            yield last, merged

    def _listings(self, extent: Extent) -> Iterator[list[str]]:
        """Yield the list of a stream's slices, then a fresh list for as long as it changes.

        An erasure, perhaps on another member, replaces slices by files with other names. A reader
        then misses a listed slice, and a list that is made during the exchange may have neither
        name.
        """
        former = None
        for _ in range(_MOST_LISTINGS):
            names = self._names(extent)
            if names == former:
                return
            yield names
            former, self._listed = names, (None, [])

    def _names(self, extent: Extent) -> list[str]:
        """Return the slices of a stream; they are listed again after each cut."""
        listed = self._listed
        if listed[0] != extent[:4] and self.storage is not None:
            self._listed = listed = extent[:4], self.names(extent.folder, extent.known)
        return listed[1]

    def _is_gone(self, name: str, key: str) -> bool:
        """Return whether a slice that is needed for a key is missing; its outline may be kept."""
        part = self._outline(name)
        return not part.flat_through or (part.may_hold(key) and not self._slice(name).through)

    def _slice(self, name: str) -> Slice:
        try:
            return self._cached_slice(name)
        except FileNotFoundError:
            # It was listed before a cut or an erasure, and deleted since; or its folder is away.
            return Slice(VersionVector(), VersionVector(), [])

    def _outline(self, name: str) -> Outline:
        try:
            return self._cached_outline(name)
        except FileNotFoundError:
            return Outline()

    def _load_outline(self, name: str) -> Outline:
        return Outline.of(self._cached_slice(name))

    def _load(self, name: str) -> Slice:
        data = bytes(self.storage.get(name).bytes())
        if zlib.crc32(data) != int(name[-8:], 16) or unpack(data)[0] != _FORMAT:
            words = f"the archived slice {name} is damaged, or newer than this node"
            raise StoreCorrupt(words, hint="restore it from a copy, or upgrade the node")
        _, space, stream, after, through, body = unpack(data)
        stored = unpack(zlib.decompress(body))
        rows = [EventRow(space, stream, *row[:3]) for row in stored]
        later = {row[:2]: row[3:] for row in stored if len(row) > 3}
        vectors = VersionVector.from_flat(after), VersionVector.from_flat(through)
        return Slice(*vectors, rows, later=later)


def _is_slice(name: str, known: VersionVector) -> bool:
    found = _NAME.fullmatch(name)
    return found is not None and int(found["writer"], 16) in known


def open_archive(url: str) -> Archive:
    """Return the archive at a URL, which may be empty or ``DISCARD``. Raises ``ConfigError``."""
    url, has_taker, taker = url.partition("#take-over=")
    options: Any = {"mkdir": True} if url[:5] == "file:" else {"retry_config": _RETRIES}
    try:
        if "@" in url or "?" in url:
            raise ValueError("credentials come from the environment, not from the URL")
        if not url or url == DISCARD:
            archive = Archive()
            archive.discards = bool(url)
            return archive
        if has_taker and not _CLUSTER.fullmatch(taker):
            raise ValueError("#take-over= needs the id of this cluster, which a refusal names")
        if not url.startswith("file:") and (mistake := mistake_in(url)):
            raise ValueError(f"the address cannot be read: {mistake}")
        from obstore.exceptions import BaseError
        from obstore.store import from_url

        archive = Archive(from_url(url, **options), BaseError, OSError)
        archive.taker = int(taker or "0", 16)
        return archive
    except Exception as error:  # noqa: BLE001 - each means that the setting is wrong
        hint = "install crdtmem[archive], and write s3://BUCKET/PREFIX, gs://…, az://… or file:///…"
        raise ConfigError(
            f"archive: {_error_summary(error)}", hint=hint, settings=("archive",)
        ) from None


def _error_summary(error: Exception) -> str:
    """Return an error's first line, cut at ``?``, since a URL's query may hold credentials."""
    return str(error).partition("\n")[0].partition("?")[0]
