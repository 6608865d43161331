"""Documents: shared text, maps and arrays that merge concurrent edits character by character.

The pycrdt library merges the edits; this module stores and replicates its updates. Each update is
an entry with a field of its own. A reading merges the live updates and shows the document's roots
as plain values (see ``yjs_updates``). Garbage collection compacts many small stable updates into
one, which supersedes them. Values::

    update                                   bytes: one update of a user
    (update, (replica, sequence), …)         a compaction, with the last dot of each replica in it
    (None, (replica, sequence), …)           a removal, with the last dot of each replica in it

A removal is needed when a delete and a compaction are concurrent: the delete does not supersede the
compaction, which would bring the content back. All compacted updates are stable, so the deleting
replica holds them, and its removal covers and hides the whole compaction. A stable removal is
collected together with the compactions that it hides. Nothing else follows from the dots of a
compaction: earlier updates may have been deleted, or left out because they are large.

Yjs applies an update quickly only after those that it builds on. So compactions are read first, and
each takes the earliest updates that are left, or the latest compactions.

Equal entries give equal values. An update is checked where it is written. A document is deleted as
a whole or not at all. Compaction changes no reading, takes only stable updates, and may happen on
two replicas at once, since updates may overlap.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping
from itertools import islice
from typing import Any, ClassVar, Final

from crdtmem.crdt.batch import REMOVED
from crdtmem.crdt.datatypes.base import (
    DISPLACED,
    MOST_DISPLACED,
    OWN_DOT,
    Call,
    Places,
    Reader,
    Rest,
    SlicedType,
    WriteView,
    live_entries,
)
from crdtmem.crdt.datatypes.log import canonical_order
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, Entry, FieldSlots
from crdtmem.crdt.file_keys import file_of
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.subjects import common_persons, persons_of, require_same_persons
from crdtmem.errors import ConditionFailed, InvalidValue

COMPACT_AT_COUNT: Final = 64
"""The number of stable updates from which compaction is worth a delta for each of them."""

COMPACT_AT_PARTS: Final = 8
"""The number of small compactions from which on they are compacted again."""

_GROWTH: Final = 8
"""Compactions join an earlier one of up to so many times their size: it is written again then."""

COMPACT_MOST_COUNT: Final = 1_000
"""The most updates in one compaction, which has to fit a transaction."""

COMPACT_LIMIT_BYTES: Final = 256 * 1024
"""The largest compacted update: far below the limit on values, so that every node accepts it."""


class DocumentType(SlicedType):
    """A pycrdt document, stored as its updates."""

    name = "document"
    code = 12
    collectible = True
    expiring = False
    operations: ClassVar[Mapping[str, str]] = {"update": "update", "delete": "delete"}

    def touches(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> tuple[Entry, ...]:
        """Return the entries of all visible updates."""
        held = tuple([entry for _, entries in view.fields() for entry in entries])
        return self.noticed(held, view.observed)

    def unnoticed(self, entries: tuple[Entry, ...]) -> frozenset[int]:
        """Return the dots of removals and of the compactions that they hide."""
        shown = {entry[0] for entry in visible(list(entries))}
        return frozenset([entry[0] for entry in entries if entry[0] not in shown])

    def replaced(
        self, held: tuple[Entry, ...], rest: Rest, dot: int, value: Any, superseded: Iterable[int]
    ) -> Iterable[tuple[int, int]]:
        """Return the updates that a compaction replaces, or the removed guards."""
        if value is not REMOVED:
            if type(value) is not tuple or value[0] is None:
                return ()
            reach = dict(value[1:])
            return [
                (entry[0], dot)
                for entry in rest()
                if entry[0] & SEQUENCE_MASK <= reach.get(entry[0] >> SEQUENCE_BITS, 0)
            ]
        if all(type(entry[1]) is not tuple for entry in held):
            return ()
        guards = self.unnoticed(tuple(rest()))
        return [(gone, 0) for gone in superseded if gone in guards]

    def update(self, view: WriteView, data: Any) -> int:
        """Add an update; returns its dot. Raises ``InvalidValue`` for bytes that are none."""
        # Imported here, so that programs without documents do not load pycrdt.
        from crdtmem.crdt.datatypes.yjs_updates import check_update

        about = frozenset[str]()
        # The record of a file decides whose it is.
        if not view.restores and file_of(view.key) is None:
            updates = (held[0] for _, held in view.fields() if not is_removal(held[0]))
            is_marked = view.subjects or persons_of(islice(updates, 1))
            if is_marked and (content := visible([e for _, held in view.fields() for e in held])):
                require_same_persons(view.key, view.subjects, [about := persons_of(content)])
        return view.put(check_update(data), (), OWN_DOT, about=about)

    def restate(self, field: Any, value: Any) -> Call:
        """Return the update, compacted or not."""
        return "update", value[0] if type(value) is tuple else value

    def delete(self, view: WriteView) -> None:
        """Remove the document as this replica holds it.

        A concurrent update survives, but shows only content that does not depend on removed
        updates. Raises ``ConditionFailed`` unless every visible update was observed and may be
        superseded, since part of a document has no meaning.
        """
        content = visible([entry for _, entries in view.fields() for entry in entries])
        if not content:
            return
        if len(view.supersede(content)) < len(content):
            raise ConditionFailed(
                f"the document {view.key!r:.80} holds updates of higher trust or not observed",
                hint="read it again, and delete with the trust of its writers",
            )
        # Without the persons of the content, the removal would keep the key after their erasure.
        view.put((None, *_extent(content)), (), OWN_DOT, about=common_persons(content))
        for entry in content:
            view.remove((entry[0],), entry[0])

    def exists(self, place: FieldSlots | None, reader: Reader) -> bool:
        """Return whether any update is visible."""
        return bool(self._shown(place, reader))

    def value_in_slices(
        self, place: Places, reader: Reader, also: list[str]
    ) -> Generator[None, None, dict[str, Any]]:
        """Return the roots as plain values by name, in slices except for the library's own calls.

        Adds the paths of displaced values (see ``yjs_displaced``) to ``also``.
        """
        from crdtmem.crdt.datatypes.yjs_updates import (
            displaced_values,
            materialise_in_slices,
            plain_value,
        )

        held: list[Entry] = []
        for part in sliced(place):
            held += live_entries([slot for _, slot in part], reader)
            yield
        updates = [update_of(entry) for entry in visible(held)]
        document = yield from materialise_in_slices(updates)
        displaced = yield from displaced_values(updates, document)
        paths = {"/".join(map(str, one.path)) for one in displaced if one.is_conflict}
        also += [DISPLACED + path for path in sorted(paths)[:MOST_DISPLACED]]
        return plain_value(document)

    def _shown(self, place: FieldSlots | None, reader: Reader) -> list[Entry]:
        if place is None:
            return []
        return visible([entry for slot in place.values() for entry in reader.live(slot)])

    def collect(self, view: WriteView, stable: Callable[[int], bool]) -> None:
        """Remove stable removals with the updates that they hide, and compact small updates.

        Compactions are compacted apart from updates, and more rarely. Otherwise a few new edits
        would write a long document again. Each waits until the one before is stable.
        """
        held = [entry for _, entries in list(view.fields()) for entry in entries]
        settled = [entry for entry in held if is_removal(entry) and stable(entry[0])]
        for entry in held:
            if entry in settled or _is_hidden(entry, settled):
                view.remove((entry[0],), entry[0])
        shown = visible(held)
        parts = [entry for entry in shown if _is_compaction(entry)]
        if not all(stable(entry[0]) for entry in parts):
            return
        updates = [entry for entry in shown[len(parts) :] if stable(entry[0])]
        for chosen in (_latest_parts(parts), _earliest_updates(updates)):
            if chosen:
                self._compact(view, chosen)

    def merge(self, view: WriteView) -> None:
        """Merge the visible updates into one, as far as its size allows.

        Only for a caller that then deletes the document: a concurrent delete by another replica,
        which observed some of the updates, does not remove the merged one.
        """
        chosen: list[Entry] = []
        room_bytes = COMPACT_LIMIT_BYTES
        for entry in visible([entry for _, entries in view.fields() for entry in entries]):
            size_bytes = len(update_of(entry))
            if size_bytes <= room_bytes and view.supersede((entry,)):
                chosen.append(entry)
                room_bytes -= size_bytes
        if len(chosen) > 1:
            self._compact(view, chosen)

    def _compact(self, view: WriteView, chosen: list[Entry]) -> None:
        from crdtmem.crdt.datatypes.yjs_updates import compact

        try:
            merged = compact([update_of(entry) for entry in chosen])
        except InvalidValue:
            # One entry is not an update. Readers skip it, and the entries stay as they are.
            return
        view.put((merged, *_extent(chosen)), (), OWN_DOT, about=persons_of(chosen))
        for entry in chosen:
            view.remove((entry[0],), entry[0])


def updates_of(entries: Iterable[Entry]) -> list[bytes]:
    """Return the visible updates among a document's entries, for ``materialise``."""
    return [update_of(entry) for entry in visible(list(entries))]


def is_removal(entry: Entry) -> bool:
    """Return whether an entry of a document records a removal, and has no update."""
    return type(entry[1]) is tuple and entry[1][0] is None


def _is_compaction(entry: Entry) -> bool:
    return type(entry[1]) is tuple and entry[1][0] is not None


def update_of(entry: Entry) -> bytes:
    """Return the update in an entry, compacted or not."""
    value: bytes = entry[1][0] if type(entry[1]) is tuple else entry[1]
    return value


def _latest_parts(parts: list[Entry]) -> list[Entry]:
    """Return the latest compactions if they are due to be compacted into one, else none."""
    latest: list[Entry] = []
    room_bytes = COMPACT_LIMIT_BYTES
    for entry in reversed(parts):
        room_bytes -= len(update_of(entry))
        if room_bytes < 0:
            break
        latest.insert(0, entry)
    first_bytes, *others_bytes = [len(update_of(entry)) for entry in latest] or [0]
    if others_bytes and first_bytes <= _GROWTH * sum(others_bytes):
        return latest
    return latest[1:] if len(others_bytes) >= COMPACT_AT_PARTS else []


def _earliest_updates(updates: list[Entry]) -> list[Entry]:
    """Return the earliest updates that fit one compaction, if there are enough to compact."""
    if len(updates) < COMPACT_AT_COUNT:
        return []
    chosen: list[Entry] = []
    room_bytes = COMPACT_LIMIT_BYTES
    for entry in updates:
        size_bytes = len(update_of(entry))
        if size_bytes > COMPACT_LIMIT_BYTES and not chosen:
            if size_bytes > 2 * COMPACT_LIMIT_BYTES:
                continue
            # Alone, so that it is read before those that build on it.
            return [entry]
        room_bytes -= size_bytes
        if room_bytes < 0 or len(chosen) == COMPACT_MOST_COUNT:
            break
        chosen.append(entry)
    return chosen


def _extent(entries: Iterable[Entry]) -> list[tuple[int, int]]:
    """Return the highest sequence that entries and their compactions cover, per replica, sorted."""
    reach: dict[int, int] = {}
    for dot, value, _ in entries:
        own = (dot >> SEQUENCE_BITS, dot & SEQUENCE_MASK)
        for replica, sequence in (own, *(value[1:] if type(value) is tuple else ())):
            reach[replica] = max(reach.get(replica, 0), sequence)
    return sorted(reach.items())


def _is_hidden(entry: Entry, removals: Iterable[Entry]) -> bool:
    """Return whether a removal covers everything that a compaction covers."""
    if type(entry[1]) is not tuple or is_removal(entry):
        return False
    for removal in removals:
        reach = dict(removal[1][1:])
        if all(reach.get(replica, 0) >= sequence for replica, sequence in entry[1][1:]):
            return True
    return False


def visible(entries: list[Entry]) -> list[Entry]:
    """Return the entries whose updates readers see, compactions first, in canonical order."""
    removals = [entry for entry in entries if is_removal(entry)]
    shown = [
        entry for entry in entries if not is_removal(entry) and not _is_hidden(entry, removals)
    ]
    shown.sort(key=lambda entry: (not _is_compaction(entry), canonical_order(entry)))
    return shown
