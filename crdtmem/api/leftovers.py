"""Finds the live entries that hold only deleted content, so that an export leaves them out.

Files, blobs and LangGraph's threads keep such *leftovers* for concurrent writers:

- the record, links and contents of a deleted file, and a file's contents of a former kind;
- the editions of a text, unless they are needed to merge it;
- the parts of a blob, or of a large item of a store, that its register does not name;
- the channels of a thread without checkpoints, and the content that only remainders need.

An entry is a leftover only if stored data says so; a key that merely has such a form is exported.
Deleted text within a document's updates is the matter of ``yjs_removed``.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from crdtmem.api.files.records import blob_key, is_alive, is_record, link_key, linked_id
from crdtmem.api.langgraph.chains import tips_of
from crdtmem.api.langgraph.keys import plain_keys
from crdtmem.api.langgraph.old_forms import ALL_HEADS, ALL_REMAINDERS, unwrapped
from crdtmem.api.langgraph.threads import TRANSCRIPTS
from crdtmem.api.langgraph.transcript_parts import PARTS, Transcripts
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import pack, thaw
from crdtmem.crdt.datatypes.codes import DOCUMENT, FACT, MAP, MULTI_VALUE, REGISTER
from crdtmem.crdt.datatypes.document import updates_of
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.datatypes.member import parse_field
from crdtmem.crdt.entries import Entry, Field, FieldSlots, as_siblings
from crdtmem.crdt.file_keys import file_of
from crdtmem.crdt.own_records import CHANNELS, THREADS
from crdtmem.crdt.subjects import changed_us
from crdtmem.replica.frozen_views import FrozenViews
from crdtmem.replica.read_results import SpaceReader

_OF_FILES: Final = frozenset({REGISTER, MULTI_VALUE, DOCUMENT, MAP})
_PART_ROOTS: Final = ((), ("$large",))
"""The paths in a map below which a blob, and a large item of a store, have writes and parts."""

_WRITE_ID: Final = re.compile(r"[0-9a-f]{16,}")
_WRITES: Final = pack("writes")

_Place = tuple[int, str]
"""A datatype and a key."""


class Leftovers:
    """The leftovers of one space, during one export."""

    def __init__(self, views: FrozenViews, space: SpaceName, reader: SpaceReader) -> None:
        self._views, self._space, self._reader = views, space, reader
        self._of_threads: frozenset[str] | None = None

    def removed_from(self, datatype: int, key: str, place: Any) -> Any:
        """Return the place of a key without leftovers; ``None`` if nothing else is there."""
        if "//" in key and datatype in _OF_FILES and self._is_of_deleted_file(datatype, key):
            return None
        if self._space[-3:-2] == (CHANNELS,) and key in self._unused_channels():
            return None
        return self._without_unnamed_parts(key, place) if datatype == MAP else place

    def begun_us(self, datatype: int, key: str, place: Any) -> int | None:
        """Return the time of the oldest entry without which the entries of a key have no meaning.

        These are the updates of a document, the claims of a fact, and the contents of a file.
        """
        places = [place] if datatype == DOCUMENT else []
        if datatype == FACT:
            places = [place.get(CLAIM)]
        elif (file := file_of(key)) and datatype in _OF_FILES:
            records = [thaw(entry[1]) for entry in self._entries(file)]
            needed = _places_of_file(file, [*filter(is_record, records)])
            places = [self._views.slot(self._space, *part) for part in needed]
        slots = [slot for one in places for slot in (one.values() if type(one) is dict else [one])]
        stamps = [stamp for slot in slots for _, _, stamp in as_siblings(slot)]
        return min([changed_us(one.metadata, one.physical_us) for one in stamps], default=None)

    def _entries(self, key: str, space: SpaceName | None = None) -> tuple[Entry, ...]:
        slot = self._views.slot(space or self._space, REGISTER, key)
        return self._reader.of_key(slot).live(slot)

    def _is_of_deleted_file(self, datatype: int, key: str) -> bool:
        """Return whether a place belongs to a file, and no read of that file needs it."""
        file = file_of(key)
        if file == key and datatype == REGISTER:
            linked = {linked_id(thaw(entry[1])) for entry in self._entries(key)}
            file = linked.pop() or file if len(linked) == 1 else file
        if file is None or (file == key and datatype == MAP):
            return False
        held = [(entry[2].trust, thaw(entry[1])) for entry in self._entries(file)]
        if not held or not all(is_record(value) for _, value in held):
            return False
        ranked = [trust for trust, value in held if is_alive(value)]
        least = max(ranked, default=None) if self._reader.trust_ordered else None
        records = [value for trust, value in held if least is None or trust >= least]
        if (datatype, key) in _places_of_file(file, records):
            return False
        return (datatype, key) != (MULTI_VALUE, file) or not self._needs_editions(file, records)

    def _needs_editions(self, file: str, records: list[dict[str, Any]]) -> bool:
        """Return whether a file's editions merge into anything else than its document's text."""
        texts = [one for one in records if one.get("exists", True) and one.get("edition")]
        if not texts or (len(records) == 1 and texts[0].get("hash")):
            return False
        from crdtmem.api.files.editions import editions_in, merge_editions
        from crdtmem.api.texts.updates import text_of

        held = as_siblings(self._views.slot(self._space, MULTI_VALUE, file))
        fields: Any = self._views.slot(self._space, DOCUMENT, file) or {}
        document = [entry for slot in fields.values() for entry in as_siblings(slot)]
        editions = editions_in([(stamp.trust, thaw(value)) for _, value, stamp in held])
        return bool(editions) and merge_editions(editions) != (text_of(updates_of(document)), ())

    def _without_unnamed_parts(self, key: str, place: FieldSlots) -> Any:
        """Return a map without the parts of writes that the register of its key does not name."""
        marks = [field for field in place if type(field) is bytes and _WRITES in field]
        writes = {(path[:-2], path[-1]) for path in map(_path_of, marks) if _is_write(path)}
        if not writes:
            return place
        paths = {field: _path_of(field) for field in place}
        named = b"".join([pack(entry[1]) for entry in self._entries(key)])
        with_parts = {path[:-1] for path in paths.values()}
        unused = {
            (*root, kind, write)
            for root, write in writes
            if write.encode() not in named and (*root, "parts", write) in with_parts
            for kind in ("writes", "parts")
        }
        kept = {f: place[f] for f, path in paths.items() if unused.isdisjoint((path, path[:-1]))}
        return kept or None

    def _unused_channels(self) -> frozenset[str]:
        """Return the keys among a thread's channels that only deleted checkpoints need."""
        if self._of_threads is None:
            self._of_threads = frozenset(self._find_unused_channels())
        return self._of_threads

    def _find_unused_channels(self) -> set[str]:
        keys = self._keys(self._space, REGISTER)
        heads = [key for key in keys if key.startswith(ALL_HEADS)]
        remainders = [key for key in keys if key.startswith(ALL_REMAINDERS)]
        if not heads and not remainders:
            return set()
        threads = (*self._space[:-3], THREADS, *self._space[-2:])
        checkpoints = self._keys(threads, REGISTER)
        if not any(self._entries(key, threads) for key in checkpoints):
            return {*keys, *self._keys(self._space, MAP)}
        if not remainders:
            return set()
        parts = Transcripts(key for key in keys if key.startswith(PARTS))
        used = self._content_of(checkpoints, threads, parts)
        return {*heads, *remainders} | (self._content_of(remainders, self._space, parts) - used)

    def _keys(self, space: SpaceName, datatype: int) -> list[str]:
        table = self._views.state.tables.get((space, datatype))
        return [] if table is None else self._views.keys(table)

    def _content_of(self, keys: list[str], space: SpaceName, parts: Transcripts) -> set[str]:
        """Return the keys among the channels that the checkpoints' records at some keys name."""
        found: set[str] = set()
        pointers: list[Any] = []
        for key in keys:
            for entry in self._entries(key, space):
                match thaw(entry[1]):
                    case {"versions": dict()} | [{"versions": dict()}] as stored:
                        record = unwrapped(stored)
                        found.update(plain_keys(record))
                        found.update(*[tip.pieces() for tip in tips_of(record).values()])
                        pointers += record.get(TRANSCRIPTS, ())
        return found | parts.keys(pointers)


def _places_of_file(file: str, records: list[dict[str, Any]]) -> Iterator[_Place]:
    """Yield the places that the reads of a file need, given its concurrent records."""
    existing = [record for record in records if record.get("exists", True)]
    if existing:
        yield REGISTER, file
        yield from [(REGISTER, link_key(record["path"], file)) for record in records]
    for record in existing:
        if record.get("large"):
            blob = blob_key(file, str(record.get("hash")))
            yield from [(REGISTER, blob), (MAP, blob)]
        else:
            yield (DOCUMENT if record.get("text", True) else MULTI_VALUE), file


def _path_of(field: Field) -> tuple[str, ...]:
    member = parse_field(field)
    return () if member is None else member.path


def _is_write(path: tuple[str, ...]) -> bool:
    """Return whether a map's member marks a write in parts."""
    is_mark = path[-2:-1] == ("writes",) and path[:-2] in _PART_ROOTS
    return is_mark and _WRITE_ID.fullmatch(path[-1]) is not None
