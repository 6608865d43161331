"""Describes exported records: their targets, their dots, and what they write and count.

A record is recognised by its dots: see ``api.transfer.importing.known``. The record of a counter
has the total as its argument, and the share of each cluster in its metadata.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from typing import Any, Final

from crdtmem.api.transfer.export import (
    PARTS,
    STRANDED_WITH,
    amount_of,
    counted_by,
    digest_of,
    kind_of,
    record_options,
    to_json,
)
from crdtmem.api.transfer.importing.events import ImportEvent
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.entries import OPERATION_ID, ORIGIN, unpack_dot
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.replica.transaction import OVERWRITTEN, Operation, Transaction

_PLAIN: Final = frozenset({("register", "set"), ("multi_value", "set")})
_OWN_METADATA: Final = frozenset({OPERATION_ID, ORIGIN})
"""Metadata of an exported record that a note replaces: its digests and its origin."""


@dataclass(slots=True)
class RecordRow:
    """An exported record that is being imported, with its destination and its identity.

    ``dots`` identify the exported entries. ``markers`` are the keys of the registers that record
    their import: see ``api.transfer.importing.known``.
    """

    event: ImportEvent
    record: dict[str, Any]
    space: SpaceName
    key: str
    dots: list[int]
    markers: list[str]
    is_moved: bool
    """Whether it goes to another place than that from which it was exported."""
    is_edited: bool
    has_digests: bool
    was_moved: bool
    """Whether its place was edited after the export."""
    replaced: frozenset[int] | None = None
    """The dots of the claims that it replaces, if read: see ``held_facts``."""

    @property
    def code(self) -> int:
        """The code of the record's datatype."""
        return DATATYPES[self.record["type"]].code

    @property
    def target(self) -> SpaceName | None:
        """The space to which it is moved, ``None`` if it keeps its own."""
        return self.space if self.is_moved else None

    @property
    def can_use_note(self) -> bool:
        """Whether its import can be recorded in a shared note: see ``api.transfer.import_notes``.

        Otherwise the record needs marker registers of its own.
        """
        is_exported = self.has_digests and not (self.was_moved or self.is_edited)
        return (
            is_exported
            and bool(self.dots)
            and self.space != SYSTEM_SPACE
            and not self.needs_own_transaction
        )

    @property
    def is_overwritten(self) -> bool:
        """Whether the record is an overwritten version, which is imported into the history only."""
        return bool(self.record["operation"] == OVERWRITTEN)

    @property
    def is_event(self) -> bool:
        """Whether the record publishes an event."""
        return bool(self.record["operation"] == "publish")

    @property
    def is_counted(self) -> bool:
        """Whether the record has the total of a counter."""
        return counted_by(self.record) is not None

    @property
    def needs_own_transaction(self) -> bool:
        """Whether the record needs a transaction of its own.

        Siblings in one transaction would supersede each other. An append that two regions import at
        once is written twice; its operation id, which then stands for this record alone, removes
        the copy.
        """
        return bool(self.record.get("sibling")) or self.is_counted or kind_of(self.record) == "log"

    @property
    def is_plain(self) -> bool:
        """Whether it is a plain value, whose entry needs no metadata of its own."""
        record = self.record
        return (
            (record["type"], record["operation"]) in _PLAIN
            and len(record["arguments"]) == 1
            and record.get("expires_at_us") is None
            and record.get("metadata", {}).keys() <= _OWN_METADATA
            # A key with other letters may be written under the name that the space holds.
            and self.key.isascii()
        )

    @property
    def group(self) -> tuple[Any, ...]:
        """A key for batching: only records with equal keys may share a transaction."""
        record = self.record
        named = self.can_use_note and (self.is_plain, self.target)
        return record.get("author"), record.get("trust"), named, self.is_event


class KeyContents:
    """The present contents of a key, for looking up whether it still holds a record's value."""

    def __init__(self, reading: Any) -> None:
        self._value = reading.value
        views = reading.siblings
        self._entries = {view.metadata.get(ORIGIN): view.value for view in views}
        self._entries |= {view.dot: view.value for view in views}
        listed = self._value if type(self._value) is list else ()
        self._elements = frozenset(digest_of(to_json(item)) for item in listed)

    def live_value_of(self, row: RecordRow) -> list[Any]:
        """Return the value of the live entry with one of a record's dots, as a list of 0 or 1."""
        dots = [str(unpack_dot(dot)) for dot in row.dots]
        return [self._entries[dot] for dot in dots if dot in self._entries][:1]

    def has_item_of(self, row: RecordRow) -> bool:
        """Return whether a set, map or log has the element, member or entry of a record."""
        if row.record["type"] == "log":
            return bool(self.live_value_of(row))
        sought, value = row.record["arguments"][0], self._value
        if row.record["type"] != "map":
            return digest_of(to_json(sought)) in self._elements
        for name in sought if type(sought) in (list, tuple) else [sought]:
            if type(value) is not dict or name not in value:
                return False
            value = value[name]
        return True


def marker_keys(
    event: ImportEvent, space: SpaceName, key: str, dots: list[int], *, is_edited: bool
) -> list[str]:
    """Return the keys of the registers that mark a record as imported, one for each dot.

    The keys of an edited record also depend on its content, so that it is imported as a new record.
    """
    content = [event.body["operation"], event.body["arguments"]] if is_edited else []
    return [digest("record", space, key, str(unpack_dot(dot)), *content) for dot in dots]


def counter_transaction(row: RecordRow, difference: int) -> Transaction:
    """Return a transaction that changes a counter by a difference, if there is one."""
    found = counted_by(row.record)
    assert found is not None
    path, kind, name = found
    transaction = Transaction(author=row.record.get("author", ""), trust=row.record.get("trust", 0))
    if not difference or (name == "transfer" and difference < 0):
        # Only an operator takes stranded rights back, so that it happens once.
        return transaction
    opposite = {"mint": "burn", "consume": "release"}
    arguments: tuple[Any, ...] = (abs(difference),)
    if name == "transfer":
        arguments = (difference, STRANDED_WITH)
    elif name not in opposite:
        name = "increment" if difference > 0 else "decrement"
    elif difference < 0:
        name = opposite[name]
    if path is not None:
        name, arguments = "apply", (path, kind, name, *arguments)
    options = record_options(row.record)
    transaction.add(Operation(row.space, row.code, row.key, name, arguments, options))
    return transaction


def cluster_shares(record: dict[str, Any]) -> dict[str, tuple[int, int]]:
    """Return the amount and the time of the last count per cluster, from a counter's record.

    The result is empty if the metadata lacks them.
    """
    named = (record.get("metadata") or {}).get(PARTS)
    if type(named) is not dict or not all(map(_is_part, named.items())):
        return {}
    return {source: (part[0], part[1]) for source, part in named.items()}


def amount_added_by_edit(record: dict[str, Any]) -> int:
    """Return by how much the amount of a counter's record was edited after the export."""
    parts = cluster_shares(record)
    return amount_of(record) - sum(part[0] for part in parts.values()) if parts else 0


def _is_part(named: tuple[Any, Any]) -> bool:
    source, part = named
    if type(source) is not str or type(part) is not list or [*map(type, part)] != [int, int]:
        return False
    return len(source) == 16 and set(source) <= set("0123456789abcdef")


def digest(*identity: Any) -> str:
    """Return the key of the marker of an imported event."""
    return hashlib.blake2b(_text(identity), digest_size=16).hexdigest()


def operation_id_of(identity: Any) -> bytes:
    """Return the operation id by which all regions recognise an import."""
    return hashlib.blake2b(_text(identity), digest_size=16).digest()


def _text(identity: Any) -> bytes:
    return json.dumps(identity, sort_keys=True).encode()
