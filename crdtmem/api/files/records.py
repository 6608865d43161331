"""The record of a file: where it is, whether it exists, and what it holds.

Each file has an id that it keeps for ever, also when it is renamed. Three places have that id as
their key: a register with the file's record, a document with its text, and a register
(``multi_value``) with its bytes if it is binary, or with the editions of an edited text (see
``editions``). A content beyond the limit of a value is a blob, whose key follows from the hash in
the record. An id is the path at which the file was created, ``//``, and a hash, so the files of a
path are found by the prefix of their keys. Where a file was renamed to, a *link* register names its
id.

Every change of a file writes its record in the same transaction. Concurrent changes therefore leave
several records, and these rules, the same on every replica, read them as one:

- A file exists if one of its records says so: a change survives a concurrent delete.
- It lies where the record with the most renames says, so a concurrent edit undoes no rename.
- ``size`` and ``hash`` of a single record describe the content exactly. With several records the
  content is a merge that no writer has seen, and both are unknown; unless all are of writers that
  created the file with one content (``new``).
- The record of a text that is a blob holds the ``marks`` of its edition.
- Editions describe the text if each record says so: its write stored one (``edition`` is ``own``),
  or left the text as it was (``earlier``), or created the file.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from crdtmem.api.files.paths import clean_path
from crdtmem.crdt.file_keys import HASH_LETTERS, ID_LETTERS
from crdtmem.errors import InvalidValue

OWN_EDITION: Final = "own"
_EARLIER_EDITION: Final = "earlier"


class RecordEntry(NamedTuple):
    """One of the entries of a record: its place in the canonical order, and its value."""

    order: int
    dot: str
    value: Any


class LargeContent(NamedTuple):
    """A content that is a blob, as one entry of a record describes it."""

    hash: str
    is_text: bool
    marks: bytes | None
    order: int
    is_new: bool


@dataclass(frozen=True, slots=True)
class FileInfo:
    """A file, as a listing or a write returns it."""

    path: str
    """The path from the root of the space, without a leading slash."""
    id: str
    """Names the file for good: it stays the same when the file is renamed."""
    is_text: bool
    """Whether the content is ``str``, and not ``bytes``."""
    size: int | None
    """The size in bytes, of a text in UTF-8; ``None`` like ``hash``."""
    hash: str | None
    """A hash of the content; ``None`` after a merge of concurrent changes, until the next write."""


@dataclass(frozen=True, slots=True)
class FileRecord:
    """A file's record, resolved from all concurrent entries of its register.

    ``moves`` counts its renames.
    """

    id: str
    path: str
    moves: int
    exists: bool
    is_text: bool
    size: int | None
    hash: str | None
    place: tuple[int, str]
    """The latest entry's place in the canonical order."""
    blobs: tuple[LargeContent, ...] = ()
    """The contents that are blobs, the latest last."""
    is_large: bool = False
    """Whether the latest entry's content is a blob."""
    has_short_text: bool = False
    """Whether an entry's content is a text that is no blob."""
    editions: frozenset[str] | None = None
    """The hashes of the texts that its entries stored as editions; ``None`` if one lacks it."""

    @property
    def merges(self) -> bool:
        """Whether the content is a text within the limit of a value."""
        return self.is_text and not self.blobs

    def info(self) -> FileInfo:
        """Return what a listing shows."""
        return FileInfo(self.path, self.id, self.is_text, self.size, self.hash)

    def value(self, **changes: Any) -> dict[str, Any]:
        """Return the value to store, with some parts changed: ``exists=False`` deletes."""
        value = {
            "path": self.path,
            "moves": self.moves,
            "text": self.is_text,
            "size": self.size,
            "hash": self.blobs[-1].hash if self.is_large else self.hash,
            "exists": self.exists,
            "large": True if self.is_large else None,
            "marks": self.blobs[-1].marks if self.is_large else None,
            "edition": _EARLIER_EDITION if self.editions is not None and self.merges else None,
            **changes,
        }
        return {name: part for name, part in value.items() if part is not None}


def content_hash(content: str | bytes) -> str:
    """Return the hash by which contents are compared."""
    data = content.encode() if isinstance(content, str) else content
    return hashlib.sha256(data).hexdigest()[:HASH_LETTERS]


def file_id(path: str, hashed: str, attempt: int = 0) -> str:
    """Return the id of a file that is created with a content.

    Machines that create the same file at once give it one id, and equal bytes.
    """
    if attempt:
        hashed = content_hash(f"{hashed} {attempt}")
    return f"{path}//{hashed[:ID_LETTERS]}"


def is_first_content(file: str, hashed: object) -> bool:
    """Return whether a hash is the one from which the id of a file was made."""
    return isinstance(hashed, str) and file.endswith(f"//{hashed[:ID_LETTERS]}")


def is_unchanged(record: FileRecord) -> bool:
    """Return whether a file still has the path and the content with which it was created."""
    return record.exists and record.id == file_id(record.path, record.hash or "")


def edition_text(value: Any) -> str | None:
    """Return the text of a stored edition; ``None`` for any other value."""
    text = value.get("text") if isinstance(value, Mapping) and "marks" in value else None
    return text if isinstance(text, str) else None


def blob_key(file: str, hashed: str) -> str:
    """Return the key of a blob with one content of a file. No path begins like it."""
    return f"//{file}//{hashed}"


def link_key(path: str, file: str) -> str:
    """Return the key under which a path names a file that was created elsewhere."""
    return f"{path}//{content_hash(f'link {file}')[:ID_LETTERS]}"


def linked_id(value: Any) -> str | None:
    """Return the id that a link names; ``None`` if the value is no link."""
    linked = value.get("file") if isinstance(value, Mapping) else None
    return linked if isinstance(linked, str) else None


def described_file(key: str, value: Any) -> tuple[bool, FileInfo | None]:
    """Return whether a register is a file's record or link, and the file if it exists."""
    if linked_id(value) is not None:
        return True, None
    record = resolve(key, [RecordEntry(0, "", value)])
    return record is not None, record.info() if record is not None and record.exists else None


def resolve(file: str, said: Iterable[RecordEntry]) -> FileRecord | None:
    """Return a file's record out of its entries; ``None`` if none of them is a file's."""
    entries = sorted([entry for entry in said if is_record(entry.value)])
    if not entries:
        return None
    alive = [entry for entry in entries if entry.value.get("exists", True)]
    latest = (alive or entries)[-1]
    placed = max(entries, key=lambda entry: (entry.value["moves"], entry.order, entry.dot)).value
    value = latest.value
    is_exact = all(
        entry is latest or (entry.value.get("new") and entry.value == value) for entry in entries
    )
    return FileRecord(
        file,
        placed["path"],
        placed["moves"],
        exists=bool(alive),
        is_text=bool(value.get("text", True)),
        size=value.get("size") if is_exact else None,
        hash=value.get("hash") if is_exact else None,
        place=(latest.order, latest.dot),
        blobs=_blobs(alive or entries),
        is_large=bool(value.get("large")),
        has_short_text=any(e.value.get("text", True) and not e.value.get("large") for e in alive),
        editions=_editions(file, [entry.value for entry in entries]),
    )


def _editions(file: str, values: Iterable[Mapping[str, Any]]) -> frozenset[str] | None:
    own: set[str] = set()
    for value in values:
        is_created = value.get("new") and is_first_content(file, value.get("hash"))
        if value.get("edition") == OWN_EDITION:
            own.add(str(value.get("hash")))
        elif value.get("edition") != _EARLIER_EDITION and not is_created:
            if value.get("text", True) and not value.get("large"):
                return None
    return frozenset(own)


def _blobs(entries: Iterable[RecordEntry]) -> tuple[LargeContent, ...]:
    return tuple([
        LargeContent(
            str(value.get("hash")),
            bool(value.get("text", True)),
            value["marks"] if type(value.get("marks")) is bytes else None,
            order,
            bool(value.get("new")),
        )
        for order, _, value in entries
        if value.get("large")
    ])  # fmt: skip


def is_alive(value: Any) -> bool:
    """Return whether a value is the record of a file that exists."""
    return is_record(value) and bool(value.get("exists", True))


def is_record(value: Any) -> bool:
    """Return whether a value is a file's record; other programs may write into the space too."""
    if not isinstance(value, Mapping) or type(value.get("moves")) is not int:
        return False
    path = value.get("path")
    try:
        return isinstance(path, str) and path != "" and clean_path(path) == path
    except InvalidValue:
        return False
