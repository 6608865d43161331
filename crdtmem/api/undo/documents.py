"""Takes the edits of one author out of a document.

Merged text shows no authors, but each update is a version of its own. So the document is built
again, update by update, and pycrdt undoes those of the author: letters that other authors have
typed since stay where they are. What differs then from the document of today is written as one more
update.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import pycrdt

from crdtmem.api.texts.updates import text_in, text_of
from crdtmem.api.undo.places import GAP_REASON, UndoContext
from crdtmem.api.undo.writes import (
    AuthorWrites,
    EarlierUndos,
    NotUndone,
    UndoPlan,
    UndoStep,
    changed_by,
    dot_of,
    is_missing,
    persons_in,
    writes_undone_by,
)
from crdtmem.api.versions import Version
from crdtmem.crdt.datatypes.yjs_displaced import deleting_update
from crdtmem.crdt.datatypes.yjs_format import Deletions, Item, Unreadable, parse, without_deletions
from crdtmem.crdt.datatypes.yjs_updates import absorb, displaced_items, materialise, plain_value
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK
from crdtmem.crdt.file_keys import is_file_key
from crdtmem.crdt.slices import finish
from crdtmem.replica.place_operations import Place, operation_at, retraction
from crdtmem.replica.transaction import with_added_subjects

_AUTHOR = "author"
"""The origin of the author's updates, by which pycrdt tells them from others."""


class DocumentHistory:
    """Replays the versions of a document, and plans the update that undoes the author's edits."""

    def __init__(self, writes: AuthorWrites) -> None:
        self._writes = writes
        self._undos = EarlierUndos(writes.author)
        self._updates: list[Version] = []
        self._removals: list[Version] = []
        self.live: dict[str, Version] = {}
        self._known: set[str] = set()
        self._is_gap = self._is_partial = self._has_writes = False

    def add(self, version: Version, missing: Sequence[Sequence[int]]) -> None:
        """Add the next version. ``missing`` are the deltas that the history no longer holds."""
        self._is_partial |= bool(missing)
        self._undos.note(version)
        self._has_writes |= self._writes.include(version)
        self._is_gap |= version.superseded is None and self._writes.include(version)
        for dot in version.superseded or ():
            self.live.pop(dot, None)
            # The writes were made to a text that is not known any more.
            self._is_gap |= self._has_writes and dot not in self._known and is_missing(dot, missing)
        self._known.add(version.dot)
        if version.removed:
            return
        self.live[version.dot] = version
        if type(version.value) is list and version.value[0] is None:
            self._removals.append(version)
            return
        self._updates.append(version)

    def drop(self, dot: str) -> None:
        """Drop an entry from before the moment, whose removal lies in a gap of the history."""
        version = self.live.pop(dot)
        if version in self._updates:
            self._updates.remove(version)

    def plan(self, place: Place, by: UndoContext, client: int, plan: UndoPlan) -> None:
        """Add to a plan the update that takes the edits back; ``client`` is its client id."""
        shown = None if place.path is None else list(place.path)
        updates = self._updates_of_others_and_author()
        # Sessions that write down the same merge send equal updates, which count once.
        others = [one for one in _not_undone(updates) if not self._is_own(one)]
        of_others = {_bytes_of(one) for one in others}
        own = [one for one in updates if self._is_own(one) and _bytes_of(one) not in of_others]
        written = {one.dot for one in own if self._counts(one)}
        if not written and not any(map(self._counts, self._removals)):
            return
        again = self._restoring_undo_dots(updates, written)
        content = [one for one in self.live.values() if one not in self._removals]
        if self._is_gap or (again and self._is_partial):
            plan.left.append(NotUndone(shown, GAP_REASON))
        elif reason := by.refusal(one.trust for one in content):
            plan.left.append(NotUndone(shown, reason))
        elif all(self._is_own(one) or self._undos.wrote(one) for one in updates):
            # Nobody else has ever written here.
            if content:
                plan.removals.append(UndoStep(retraction(place, map(dot_of, content)), by.trust))
                plan.undone.append(shown)
        elif new := self._first_update_after_delete(updates):
            plan.left.append(NotUndone(shown, changed_by(new.author)))
        else:
            now = [one for one in updates if not _is_removed(one, self._removals)]
            if again:
                written = written | again | {one.dot for one in own}
            undo = partial(_difference, updates, now, client=client)
            if is_file_key(place.key):
                update = _file_difference(undo, updates, now, written, others)
            else:
                update = undo(written)
            if update is not None:
                # The update may return text of any earlier one.
                step = with_added_subjects(
                    operation_at(place, "update", update), persons_in(updates)
                )
                plan.steps.append(UndoStep(step, by.trust_over(one.trust for one in updates)))
                plan.undone.append(shown)
            elif written:
                # Whoever has replaced the author's text since, has written it anew.
                first = [one.dot in written for one in updates].index(True)
                later = [one for one in updates[first:] if one.dot not in written][-1:]
                plan.left += [NotUndone(shown, changed_by(one.author)) for one in later]

    def _updates_of_others_and_author(self) -> list[Version]:
        """Return the updates that would be there if the author had not deleted the document."""
        # An undo removes a document that only the author wrote, and nothing of other authors.
        undos = [one for one in self._removals if self._undos.wrote(one)]
        others = [one for one in self._removals if one not in undos and not self._is_own(one)]
        return [
            version
            for version in self._updates
            if not _is_removed(version, undos if self._is_own(version) else [])
            and not _is_removed(version, others)
        ]

    def _restoring_undo_dots(self, updates: list[Version], written: set[str]) -> set[str]:
        """Return the dots of the updates by earlier undos that follow the first one in ``written``.

        These updates may have restored text of the author.
        """
        first = min([one.order for one in updates if one.dot in written], default=0)
        return {
            one.dot for one in updates if written and one.order > first and self._undos.wrote(one)
        }

    def _first_update_after_delete(self, updates: list[Version]) -> Version | None:
        """Return the first update by another author after the author deleted the document, if any.

        Such an update belongs to a new document, and cannot be merged into the old one.
        """
        removed = [one.order for one in self._removals if self._counts(one)]
        return next(
            (
                one
                for one in updates
                if removed and one.order > min(removed) and not self._counts(one)
            ),
            None,
        )

    def _is_own(self, version: Version) -> bool:
        """Return whether a version is one of the writes, or of those that were taken back."""
        return self._writes.include(version) or self._undos.took_back(version)

    def _counts(self, version: Version) -> bool:
        """Return whether a version is one of the writes, and was not taken back before."""
        return self._writes.include(version) and not self._undos.took_back(version)


def _not_undone(updates: list[Version]) -> list[Version]:
    """Return the updates that no undo among them has taken back."""
    marks = [mark for mark in map(writes_undone_by, updates) if mark is not None]
    return [one for one in updates if not any(mark.include(one) for mark in marks)]


def _file_difference(
    undo: Callable[..., bytes | None],
    updates: list[Version],
    now: list[Version],
    written: set[str],
    others: list[Version],
) -> bytes | None:
    """Return the update that undoes edits of a file, and makes no line that nobody wrote.

    Words that another author has replaced too do not return. If edits that others have built on
    cannot be taken out of their lines, only those after the last edit of others are undone.
    """
    edits = [one for one in others if _is_edit(one)]
    deleted = parse(pycrdt.merge_updates(*map(_bytes_of, edits)))[1] if edits else None
    update = undo(written, deleted=deleted)
    last = max([one.order for one in edits], default=0)
    latest = {one.dot for one in updates if one.dot in written and one.order > last}
    if update is None or not latest or latest == written:
        return update
    unknown = {*text_of([*map(_bytes_of, now), update]).split("\n")}
    own = [one for one in updates if one.dot in written and _is_edit(one)]
    for versions in (_without_corrections(edits, own), updates):
        document = materialise([])
        for version in versions:
            absorb(document, _bytes_of(version))
            unknown.difference_update(text_in(document).split("\n"))
    return undo(latest, deleted=deleted) if unknown else update


def _is_edit(version: Version) -> bool:
    """Return whether a version is a readable update, and neither compacted nor of an undo."""
    if type(version.value) is not bytes or writes_undone_by(version):
        return False
    try:
        parse(version.value)
    except Unreadable:
        return False
    return True


def _without_corrections(edits: list[Version], own: list[Version]) -> list[Version]:
    """Return the edits, except those that only delete words which lost a clash with ``own``."""
    replaced = parse(pycrdt.merge_updates(*map(_bytes_of, own)))[1] if own else Deletions(())
    rivals: list[Item] = []
    kept: list[Version] = []
    for version in edits:
        items, deletions = parse(version.value)
        if not deletions.without(replaced).cover(deletions):
            rivals += items
        if items or not any(map(deletions.within, rivals)):
            kept.append(version)
    return kept


def _difference(
    updates: list[Version],
    now: list[Version],
    written: set[str],
    *,
    client: int,
    deleted: Deletions | None = None,
) -> bytes | None:
    """Return the update that turns a document into the same without some updates.

    Returns ``None`` if both show the same. ``now`` are the updates that are there. The ids in
    ``deleted`` do not return.
    """
    present = materialise([_bytes_of(version) for version in now])
    whole = materialise([_bytes_of(version) for version in updates])
    document: pycrdt.Doc[Any] = pycrdt.Doc(client_id=client)
    roots: list[Any] = [document.get(name, type=pycrdt.Text) for name in sorted(whole.keys())]
    manager = pycrdt.UndoManager(scopes=roots, capture_timeout_millis=0)
    manager.include_origin(_AUTHOR)
    for version in updates:
        data, is_written = _bytes_of(version), version.dot in written
        if is_written and deleted is not None and _is_edit(version):
            data = without_deletions(data, deleted)
        with document.transaction(origin=_AUTHOR if is_written else None):
            absorb(document, data)
    while manager.can_undo():
        manager.undo()
    own = _displaced_of_author(now, present, written)
    if plain_value(document) == plain_value(present):
        return own
    # A merged document counts displaced values as deleted: repeating that would drop them.
    state = present.get_state()
    update = without_deletions(document.get_update(state), parse(present.get_update(state))[1])
    return update if own is None else pycrdt.merge_updates(update, own)


def _displaced_of_author(
    now: list[Version], present: pycrdt.Doc[Any], written: set[str]
) -> bytes | None:
    """Return the update that deletes the displaced values of the ``written`` updates, if any."""
    displaced = finish(displaced_items([_bytes_of(version) for version in now], present))
    if not displaced:
        return None
    ids = {item.id for one in now if one.dot in written for item in parse(_bytes_of(one))[0]}
    own = [one.item for one in displaced if one.item.id in ids]
    return deleting_update(own) if own else None


def _bytes_of(version: Version) -> bytes:
    """Return the update in a version, compacted or not."""
    update: bytes = version.value[0] if type(version.value) is list else version.value
    return update


def _is_removed(version: Version, removals: list[Version]) -> bool:
    """Return whether a removal of the document covers an update."""
    dot = dot_of(version)
    return any(
        dict(map(tuple, removal.value[1:])).get(dot >> SEQUENCE_BITS, 0) >= dot & SEQUENCE_MASK
        for removal in removals
    )
