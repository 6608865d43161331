"""``OpenDocument``: a document that a handle keeps open from one edit to the next.

To build a document, all of its updates are merged, and each new Yjs client id makes it larger. So
the handle keeps the document with its client id, and before an edit reads only the updates that
arrived since. The number of entries shows whether older entries still exist: compaction replaces
many by one, and a delete removes them.

An edit that changed letters of a value within a plain text is written as the replacement of that
value, as in files (``api.texts.words``). Yjs merges letters: two agents that change 09:30 to 09:45
and to 10:30 would get 10:45, which nobody wrote. So both stand side by side, and an equal edit
counts once. All else is written as it was made: insertions, formatted texts, maps and arrays.

A kept document must equal the stored one, because two different edits with the same client id and
number would corrupt it. So after a change that was not written, and after a delete, a new document
with a new client id is built.

Under a user's operation id, the client id of an edit follows from that id and the edit's items. Two
attempts that insert the same between the same neighbours then write the same items, which count
once. Any difference gives another client id.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final

import pycrdt

from crdtmem.api.backend import Backend
from crdtmem.api.document_conflict import DocumentConflict
from crdtmem.api.texts.made_edits import edits_made, edits_of_values, replacing
from crdtmem.api.texts.updates import text_update
from crdtmem.api.texts.words import Edit, edits
from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.codec import varint
from crdtmem.crdt.datatypes.document import update_of, updates_of, visible
from crdtmem.crdt.datatypes.yjs_displaced import (
    DisplacedItem,
    DisplacedValue,
    deleting_update,
    superseded_by,
)
from crdtmem.crdt.datatypes.yjs_format import CLIENT_ID_BITS, Unreadable, parse, without_deletions
from crdtmem.crdt.datatypes.yjs_updates import (
    absorb,
    client_id,
    clients_of,
    compact,
    displaced_items,
    displaced_values,
    hold_content,
    materialise,
    plain_value,
)
from crdtmem.crdt.entries import Entry
from crdtmem.crdt.slices import finish
from crdtmem.crdt.version_vector import AnyContext, Context
from crdtmem.replica.read_results import Reading

_KEPT_BYTES: Final = 16 * 1024 * 1024
"""A document with larger updates is not kept, but built for each edit."""

_WIDE: Final = 1 << CLIENT_ID_BITS - 1
"""With this bit, a client id takes eight bytes in an update: no content has them by chance."""


class OpenDocument:
    """A document as of a context, and the local changes since."""

    __slots__ = (
        "_changes", "_context", "_count", "_displaced", "_held", "_size_bytes", "_written",
        "document", "replica",
    )  # fmt: skip

    def __init__(self, reading: Reading, replica: int, client: int) -> None:
        shown = visible(list(reading.entries))
        self.replica = replica
        self.document: pycrdt.Doc[Any] = materialise(map(update_of, shown), client)
        self._held = {entry[0] for entry in shown}
        self._size_bytes = sum(len(update_of(entry)) for entry in shown)
        self._record_reading(reading)
        # ``None`` after a merge that may have changed them, until all updates are read again.
        self._displaced: list[DisplacedItem] | None = self._find_displaced(shown)
        changes = self._changes = list[bytes]()
        self.document.observe(lambda event: changes.append(event.update))

    def _find_displaced(self, shown: list[Entry]) -> list[DisplacedItem]:
        return finish(displaced_items(list(map(update_of, shown)), self.document))

    def _record_reading(self, reading: Reading) -> None:
        self._count: int = reading.value
        self._context = reading.context
        # The dots of updates that were written since; the next reading has them, unless deleted.
        self._written = set[int]()

    @property
    def context(self) -> Context:
        """The context of the last reading that was merged."""
        return self._context

    @property
    def is_reusable(self) -> bool:
        """Whether the open document can be reused: without unwritten changes, and not too large."""
        return not self._changes and self._size_bytes <= _KEPT_BYTES

    def holds(self, entry: Entry) -> bool:
        """Return whether the document was opened with an entry, or has written it."""
        return entry[0] in self._held

    def take_changes(self) -> bytes | None:
        """Return the local changes as one update, or ``None``, and clear them."""
        changes = self._changes[:]
        self._changes.clear()
        if not changes:
            return None
        return changes[0] if len(changes) == 1 else compact(changes)

    def repeatable(self, changes: bytes, name_of: Callable[[bytes], str]) -> bytes:
        """Return the first changes with a client id from the hex digits that name their items.

        The document must not be edited again.
        """
        own = varint(self.document.client_id)
        try:
            items = without_deletions(changes, parse(changes)[1])
        except Unreadable:
            items = changes
        client = _WIDE | int(name_of(items.replace(own, varint(_WIDE))), 16) % _WIDE
        is_free = client not in clients_of(self.document)
        return changes.replace(own, varint(client)) if is_free else changes

    def superseding(self, changes: bytes, update: bytes) -> bytes:
        """Return ``update``, which also deletes the displaced values of names in ``changes``."""
        displaced = self._displaced or []
        superseded = set(superseded_by(changes, displaced))
        if not superseded:
            return update
        self._displaced = [one for one in displaced if one.item not in superseded]
        return pycrdt.merge_updates(update, deleting_update(superseded))

    def note_written(self, dot: int, size_bytes: int) -> None:
        """Record the dot and size of the update that stored the local changes."""
        self._held.add(dot)
        self._written.add(dot)
        self._size_bytes += size_bytes

    def merge_new(self, reading: Reading) -> bool:
        """Merge a reading that holds only the updates since the last one; return whether it could.

        Returns ``False`` if the reading is not enough, for example because older updates were
        compacted or deleted.
        """
        entries = reading.entries
        if self._count + len(entries) != reading.value or any(map(_replaces_updates, entries)):
            return False
        if not self._written.issubset([entry[0] for entry in entries]):
            return False
        return self._absorb(entries, reading) and self._displaced is not None

    def merge_all(self, reading: Reading) -> bool:
        """Merge the unseen updates from a full reading; return ``False`` if content was deleted.

        An update that has disappeared was either compacted or deleted. Its dot does not show which,
        because a compaction also covers the dots of deleted updates. So the contents are compared.
        """
        shown = visible(list(reading.entries))
        gone = self._held.difference([entry[0] for entry in shown])
        if gone and not hold_content(list(map(update_of, shown)), self.document):
            return False
        self._held -= gone
        if not self._absorb(shown, reading):
            return False
        if self._displaced is None:
            self._displaced = self._find_displaced(shown)
        return True

    def _keeps_displaced(self, update: bytes) -> bool:
        """Return whether the update that was just merged left the displaced items as they were."""
        if self._displaced is None:
            return False
        try:
            _, written = parse(update)
            is_plain = all(written.cover(parse(change)[1]) for change in self._changes)
            return is_plain and not superseded_by(update, self._displaced)
        except Unreadable:
            return False

    def _absorb(self, entries: Iterable[Entry], reading: Reading) -> bool:
        """Merge the entries that are new here. Returns ``False`` if one cannot be merged."""
        for entry in entries:
            if entry[0] in self._held:
                continue
            update = update_of(entry)
            if not absorb(self.document, update):
                self._displaced = None
                return False
            if _replaces_updates(entry) or not self._keeps_displaced(update):
                self._displaced = None
            self._changes.clear()
            self._held.add(entry[0])
            self._size_bytes += len(update)
        self._changes.clear()
        self._record_reading(reading)
        return True


def _replaces_updates(entry: Entry) -> bool:
    """Return whether an entry is a removal or a compaction, and so replaces older updates."""
    return type(entry[1]) is not bytes


async def open_document(
    backend: Backend,
    place: SpaceKey,
    kept: OpenDocument | None = None,
    at_least: AnyContext | None = None,
) -> OpenDocument:
    """Return the current document: the kept one with new updates merged, or a newly built one."""
    replica = backend.replica_id
    if kept is not None and kept.is_reusable and kept.replica == replica:
        if kept.merge_new(
            await backend.read_updates(*place, after=kept.context, at_least=at_least)
        ):
            return kept
    else:
        kept = None
    reading = await backend.read_updates(*place, at_least=at_least)
    if kept is not None and kept.merge_all(reading):
        return kept
    space, key = place
    client = _WIDE | client_id(replica, (*space, key), backend.draw_number())
    return OpenDocument(reading, replica, client)


# ------------------------------------------------------------------ conflicts


def conflicts_in(entries: Iterable[Entry]) -> list[DocumentConflict]:
    """Return the conflicts of a document, one for each path."""
    found: dict[tuple[str | int, ...], DocumentConflict] = {}
    for one in _displaced_values(entries):
        if one.is_conflict:
            conflict = found.setdefault(one.path, DocumentConflict(one.path, one.shown, []))
            conflict.displaced.append(one.value)
    return list(found.values())


def settling_update(entries: Iterable[Entry], conflict: DocumentConflict) -> bytes | None:
    """Return the update that deletes the displaced values which a conflict shows, if any."""
    seen = {repr(value) for value in (conflict.value, *conflict.displaced)}
    items = [
        one.item
        for one in _displaced_values(entries)
        if one.path == conflict.path and repr(one.value) in seen
    ]
    return deleting_update(items) if items else None


def _displaced_values(entries: Iterable[Entry]) -> list[DisplacedValue]:
    updates = updates_of(entries)
    return finish(displaced_values(updates, materialise(updates)))


# ------------------------------------------------------------------ replaced values


def texts_in(document: pycrdt.Doc[Any]) -> dict[str, str]:
    """Return each root of a document as a string, by name; empty for a root that is no text."""
    return {name: str(document.get(name, type=pycrdt.Text)) for name in sorted(document.keys())}


def has_replaced_value(before: Mapping[str, str], after: Mapping[str, str]) -> bool:
    """Return whether an edit in any of the texts may have replaced a value, such as a number.

    Pure insertions and deletions do not count, nor does typing or deleting at the end of a word.
    """
    return any(_text_replaces_value(before.get(name, ""), text) for name, text in after.items())


def _text_replaces_value(old: str, new: str) -> bool:
    if old == new or not old or not new:
        return False
    start, end = _common_prefix_and_suffix(old, new)
    # Whole lines, as values are found in them.
    start = old.rfind("\n", 0, start) + 1
    tail = old.find("\n", len(old) - end)
    end = 0 if tail < 0 else len(old) - tail
    found = edits(old[start : len(old) - end], new[start : len(new) - end])
    return any(_is_replacement(old[start:], edit) for edit in found)


def _is_replacement(old: str, edit: Edit) -> bool:
    """Return whether an edit replaces a value, rather than extending or shortening a word."""
    former, text = old[edit.start : edit.end].strip(), edit.text.strip()
    if not former or not text:
        return False
    is_typing = former.startswith(text) or text.startswith(former)
    return not (is_typing and former.isalpha() and text[: len(former) + 1].isalpha())


def _common_prefix_and_suffix(old: str, new: str) -> tuple[int, int]:
    """Return the lengths of the common prefix and suffix of two texts, which do not overlap."""
    most = min(len(old), len(new))
    start = _largest_equal_size(most, lambda size: old[:size] == new[:size])
    rest = most - start
    return start, _largest_equal_size(
        rest, lambda size: old[len(old) - size :] == new[len(new) - size :]
    )


def _largest_equal_size(most: int, is_equal: Callable[[int], bool]) -> int:
    """Return the largest size up to ``most`` for which ``is_equal`` holds, by binary search."""
    return bisect_left(range(1, most + 1), True, key=lambda size: not is_equal(size))


def whole_value_update(
    entries: Iterable[Entry], before: Mapping[str, str], edited: pycrdt.Doc[Any], changes: bytes
) -> bytes | None:
    """Return an update with the same result as the user's edits, but which replaces whole values.

    A value is a word, number or date: see ``api.texts.words``. ``entries`` are the updates with
    which the document was opened, and ``before`` its texts at that time. Returns ``None`` if
    ``changes`` only insert, or change anything other than plain text.
    """
    held = updates_of(entries)
    if texts_in(materialise(held)) != before:
        return None
    after = texts_in(edited)
    steps = edits_made(held, changes, after)
    if not any(replacing(before.get(name, ""), found) for name, found in steps.items()):
        return None
    made: list[bytes] = []
    for name, text in after.items():
        if any(
            form or type(part) is not str
            for part, form in edited.get(name, type=pycrdt.Text).diff()
        ):
            return None
        update = text_update([*held, *made], text, name, partial(edits_of_values, steps[name]))
        made += [update] if update is not None else []
    if not made or plain_value(materialise([*held, *made])) != plain_value(edited):
        return None
    return made[0] if len(made) == 1 else compact(made)
