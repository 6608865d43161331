"""Shows the clash of a file as a ``Conflict``, in place of the stored rows that a node lists.

Those rows are records with hashes, or editions with marks. The conflict keeps the row's address,
and its ``field`` is the file's present path.
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from cachetools import FIFOCache

from crdtmem.api.backend import InternalBackend
from crdtmem.api.files.editions import MERGED_BYTES
from crdtmem.api.files.reader import FileReader, StoredRecord
from crdtmem.api.files.records import content_hash, is_record
from crdtmem.api.files.sides import Clash, clash_among
from crdtmem.crdt.codec import pack
from crdtmem.crdt.entries import parse_dot
from crdtmem.errors import ConditionFailed
from crdtmem.replica.read_results import Conflict, listed_parts

LISTED_BYTES: Final = 1024 * 1024
"""A list of conflicts shows a longer content by its size and hash."""

_MOST_CHECKED: Final = 10_000

_is_open: Final = FIFOCache[bytes, bool](_MOST_CHECKED)
"""Whether the large texts of concurrent records clash, by the digest of those records."""

_is_open_lock: Final = threading.Lock()


def as_conflict(row: Conflict, path: str, clash: Clash) -> Conflict:
    """Return the clash of the file at a path, at the address of a row."""
    siblings = [
        replace(side.entry, value=side.content).as_value() | {"parts": listed_parts(side.parts)}
        for side in clash.sides
    ]
    return replace(row, field=path, value=clash.content, siblings=siblings)


async def files_at(reader: FileReader, file: str) -> list[StoredRecord]:
    """Return the files that exist at the present path of one of them; none if it is deleted."""
    held = await reader.held(file)
    return await reader.existing_at(held.record.path) if held and held.record.exists else []


async def listed_conflict(backend: InternalBackend, row: Conflict) -> Conflict | None:
    """Return the conflict for a file's row as lists show it; ``None`` if its contents merge."""
    digest = _digest_of_large(row)
    if digest and _is_open.get(digest) is False:
        return None
    try:
        conflict = await _read_conflict(FileReader(backend, row.space, None), row)
    except ConditionFailed:
        return None  # A write has just replaced the contents.
    if digest:
        with _is_open_lock:
            _is_open[digest] = conflict is not None
    return conflict


async def is_open(backend: InternalBackend, row: Conflict) -> bool:
    """Return whether lists show a file's row; the same large texts are merged only once."""
    if (digest := _digest_of_large(row)) and (known := _is_open.get(digest)) is not None:
        return known
    return not _may_merge(row) or await listed_conflict(backend, row) is not None


def _may_merge(row: Conflict) -> bool:
    """Return whether only the file's blobs, or the policy, tell whether a row is a conflict."""
    trusts = {sibling.get("trust", 0) for sibling in row.siblings}
    return len(trusts) > 1 or bool(_large_records(row))


def _large_records(row: Conflict) -> list[dict[str, Any]]:
    values = [sibling["value"] for sibling in row.siblings]
    return [
        value
        for value in values
        if is_record(value) and value.get("large") and value.get("exists", True)
    ]


def _digest_of_large(row: Conflict) -> bytes:
    """Return a digest of the records of large texts, which have their hashes and marks."""
    if not _large_records(row) or len({sibling.get("trust", 0) for sibling in row.siblings}) > 1:
        return b""
    return hashlib.sha256(pack([(s["dot"], s["value"]) for s in row.siblings])).digest()


async def _read_conflict(reader: FileReader, row: Conflict) -> Conflict | None:
    if not (existing := await files_at(reader, row.key)):
        return row
    path = existing[0].record.path
    if any(not r.get("text", True) or r.get("size", 0) > MERGED_BYTES for r in _large_records(row)):
        return _by_records(row, path)
    if (clash := await clash_among(reader, existing)) is None:
        # Only the history tells whether edits without editions clash, so regions may differ.
        return None if _may_merge(row) else row
    conflict = as_conflict(row, path, clash)
    for sibling in conflict.siblings:
        sibling["value"] = _listed(sibling["value"])
        for part in sibling["parts"]:
            if "value" in part:
                part["value"] = _listed(part["value"])
    return replace(conflict, value=_listed(conflict.value))


def _listed(content: str | bytes) -> Any:
    data = content.encode() if isinstance(content, str) else content
    return content if len(data) <= LISTED_BYTES else {"hash": content_hash(data), "size": len(data)}


def _by_records(row: Conflict, path: str) -> Conflict:
    """Return the conflict of contents that cannot merge, without reading their blobs."""
    siblings = []
    for sibling in sorted(row.siblings, key=lambda sibling: (sibling["order"], sibling["dot"])):
        if is_record(record := sibling["value"]) and record.get("exists", True):
            value = {"hash": record.get("hash"), "size": record.get("size")}
            siblings.append(sibling | {"value": value, "parts": listed_parts({(): value})})
    leader = max(reversed(siblings), key=lambda sibling: sibling["trust"])
    return replace(row, field=path, value=leader["value"], siblings=siblings)


def is_listed_as(conflict: Conflict, clash: Clash, existing: Sequence[StoredRecord]) -> bool:
    """Return whether a conflict that was read earlier still has the sides of a clash."""
    dots = {parse_dot(sibling["dot"]) for sibling in conflict.siblings}
    of_sides = {parse_dot(side.entry.dot) for side in clash.sides}
    return dots == of_sides or any(dots == held.dots for held in existing)


def content_named(answer: Any, clash: Clash) -> Any:
    """Return the content of the side that a list shows as ``answer``, or else the answer."""
    contents = [clash.content, *[side.content for side in clash.sides]]
    if type(answer) is dict:
        return next((c for c in contents if content_hash(c) == answer.get("hash")), answer)
    return answer
