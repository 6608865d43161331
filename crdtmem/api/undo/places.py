"""Compares what a field holds with what it would hold without some writes of one author.

A ``FieldHistory`` replays the versions of a field in canonical order. It keeps two states: the
entries that are there now, and those that would be there without the writes. For that it notes the
entries that each of the writes has *hidden*, that is superseded: an author who later replaces the
write has replaced these too. If the states differ, the author's entries are removed, and the hidden
ones are written again.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from crdtmem.api.files.records import linked_id
from crdtmem.api.undo.writes import (
    AuthorWrites,
    NotUndone,
    UndoPlan,
    UndoStep,
    changed_by,
    dot_of,
    is_missing,
    origin_of,
    persons_in,
    restore_options,
    same_value,
    writes_undone_by,
)
from crdtmem.api.versions import Version
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.base import field_element
from crdtmem.crdt.datatypes.flag import DisableWinsFlag, EnableWinsFlag
from crdtmem.crdt.datatypes.log import LogType
from crdtmem.crdt.datatypes.set import AddWinsSet, RemoveWinsSet
from crdtmem.crdt.edits import LOST, MARKS
from crdtmem.crdt.entries import Field, unpack_dot
from crdtmem.crdt.file_keys import is_file_key
from crdtmem.replica.place_operations import Place, restatement, retraction
from crdtmem.replica.transaction import Options, with_added_subjects

GAP_REASON: Final = "the history no longer holds what was there before"

_ADD_WINS: Final = frozenset({EnableWinsFlag.code, AddWinsSet.code})
_REMOVE_WINS: Final = frozenset({DisableWinsFlag.code, RemoveWinsSet.code})


class UndoContext(NamedTuple):
    """The trust of the undoing session, whether trust orders the key, and the time."""

    trust: int
    is_ordered: bool
    now_us: int

    def refusal(self, trusts: Iterable[int]) -> str:
        """Return why the session may not change writes of these trusts; empty if it may."""
        needed = max(trusts, default=self.trust)
        if self.is_ordered and needed > self.trust:
            return f"it was written with a trust of {needed}: undo it with at least that trust"
        return ""

    def trust_over(self, trusts: Iterable[int]) -> int:
        """Return the trust for a correction of such writes; more would lock their authors out."""
        needed = max(trusts, default=self.trust)
        return min(needed, self.trust) if self.is_ordered else self.trust


class FieldHistory:
    """Replays the versions of one field, both with and without the writes to undo.

    ``live`` has the current entries, and ``without_writes`` those that the field would have if the
    author had not written.
    """

    __slots__ = (
        "_covered",
        "_overwrites",
        "_hidden_since",
        "_hidden",
        "_origins",
        "_writes",
        "changed_by",
        "is_gap",
        "is_last_written",
        "live",
        "without_writes",
    )

    def __init__(self, writes: AuthorWrites) -> None:
        self._writes = writes
        self.live: dict[str, Version] = {}
        self.without_writes: dict[str, Version] = {}
        """The entries that would be there without the writes."""
        # By write: the entries that it has hidden. By hidden entry: the order from which on.
        self._hidden: dict[str, frozenset[str]] = {}
        self._hidden_since: dict[str, int] = {}
        self._origins: dict[str, Version] = {}
        # By the latest version of another author that replaced a write: what left
        # ``without_writes`` by it.
        self._overwrites: dict[str, tuple[Version, dict[str, Version]]] = {}
        # By live version of another author: what left ``without_writes`` by it.
        self._covered: dict[str, tuple[Version, dict[str, Version]]] = {}
        self.changed_by: str | None = None
        """Another author who has changed what the writes left."""
        self.is_gap = False
        self.is_last_written = False
        """Whether the latest version is one of the writes, or the expiry of one."""

    def add(self, version: Version, missing: Iterable[Sequence[int]]) -> None:
        """Add the next version. ``missing`` are the deltas that the history no longer holds."""
        replaced = version.superseded
        is_written = self._writes.include(version) and not self._is_copy_of_kept_entry(version)
        if is_written and (
            replaced is None or any(self._is_missing_from_history(dot, missing) for dot in replaced)
        ):
            self.is_gap = True
        hidden: frozenset[str] = frozenset()
        touches = False
        for dot in replaced or ():
            touches |= dot in self._hidden
            hidden |= self._hidden.get(dot, frozenset((dot,)))
        is_written = is_written or self._is_copy_of_write_to_undo(version) or self._expires(version)
        self.is_last_written = is_written
        for dot in replaced or ():
            self.live.pop(dot, None)
            if (cover := self._covered.pop(dot, None)) and version.removed and not is_written:
                self._uncover(version, *cover)
        if not version.removed:
            self.live[version.dot] = version
        if is_written and self._overwrites:
            hidden = self._account_for_other_undo(version, hidden)
        ended = [
            self._overwrites.pop(dot)
            for dot, (cover, _) in list(self._overwrites.items())
            if cover.removed or dot in (replaced or ())
        ]
        if is_written:
            if not version.removed:
                self._hidden[version.dot] = hidden
                self._origins[origin_of(version)] = version
            for dot in hidden:
                self._hidden_since.setdefault(dot, version.order)
            return
        mark = writes_undone_by(version) if touches else None
        is_undo = mark is not None and mark.author == self._writes.author
        if touches and not is_undo and not self._is_copy_of_kept_entry(version):
            self.changed_by = version.author
        covered = {
            dot: self.without_writes.pop(dot)
            for dot in sorted(hidden)
            if dot in self.without_writes
        }
        continued = [left for cover, left in ended if cover.author == version.author]
        if touches or continued:
            self._overwrites[version.dot] = version, covered if touches else continued[0]
        if not version.removed:
            self._covered[version.dot] = version, covered
            origin = origin_of(version)
            for dot, other in list(self.without_writes.items()):
                if origin_of(other) == origin and same_value(version, other):
                    del self.without_writes[dot]
            self.without_writes[version.dot] = version

    def _uncover(self, removal: Version, version: Version, covered: dict[str, Version]) -> None:
        """Bring back what an undone version had replaced concurrently with one of the writes.

        That undo restored nothing, since the write still stood in the place of these entries.
        """
        mark = writes_undone_by(removal)
        if mark is not None and mark.include(version):
            hidden = {dot for live in self.live for dot in self._hidden.get(live, ())}
            self.without_writes |= {dot: one for dot, one in covered.items() if dot in hidden}

    def _account_for_other_undo(self, version: Version, hidden: frozenset[str]) -> frozenset[str]:
        """Return ``hidden``, corrected for the case that ``version`` undoes another author's write.

        ``hidden`` are the dots of the entries that ``version`` supersedes. The other author's
        undone entries must not be restored, so the entries that they had overwritten take their
        place, both in the result and in ``without_writes``.
        """
        mark = None if self._writes.include(version) else writes_undone_by(version)
        for dot, (cover, covered) in self._overwrites.items():
            if mark is not None and mark.include(cover):
                self.without_writes.pop(dot, None)
                self.without_writes.update(covered)
                hidden = hidden.difference([dot]).union(covered)
        return hidden

    def _is_missing_from_history(self, dot: str, missing: Iterable[Sequence[int]]) -> bool:
        """Return whether the history no longer holds an entry that a write has replaced."""
        if dot in self.live or dot in self.without_writes or dot in self._hidden:
            return False
        return is_missing(dot, missing)

    def _is_copy_of_kept_entry(self, version: Version) -> bool:
        """Return whether a version is a restored copy of an entry in ``without_writes``."""
        origin = origin_of(version)
        return origin != version.dot and any(
            origin_of(other) == origin and same_value(version, other)
            for other in self.without_writes.values()
        )

    def _is_copy_of_write_to_undo(self, version: Version) -> bool:
        """Return whether a version is a copy of one of the writes to undo.

        The undo of another author's writes makes such a copy when it restores this author's value.
        """
        if version.removed:
            return False
        other = self._origins.get(origin_of(version))
        return other is not None and same_value(version, other)

    def _expires(self, version: Version) -> bool:
        """Return whether a version only removes writes of the author that had expired."""
        gone = [self.live.get(dot) for dot in version.superseded or ()]
        return (
            version.removed
            and not version.author
            and bool(gone)
            and all(
                one is not None
                and one.dot in self._hidden
                and one.expires_at_us is not None
                and one.expires_at_us <= version.physical_us
                for one in gone
            )
        )

    def take_over(self, version: Version, before: FieldHistory) -> bool:
        """Add a log entry by which an undo restored the entry of ``before``; return whether it did.

        A restored log entry is appended under a new dot, so it belongs to another field than the
        original.
        """
        for dot, other in before.without_writes.items():
            if dot not in before.live and same_value(version, other):
                del before.without_writes[dot]
                self.live[version.dot] = self.without_writes[version.dot] = version
                return True
        if before._is_copy_of_write_to_undo(version):
            self.live[version.dot] = self._origins[origin_of(version)] = version
            self._hidden[version.dot] = frozenset()
            return True
        return False

    def drop(self, dot: str) -> None:
        """Drop an entry from before the moment, whose removal lies in a gap of the history."""
        self.live.pop(dot, None)
        self.without_writes.pop(dot, None)

    # ------------------------------------------------------------------ the difference

    def written(self) -> list[Version]:
        """Return the author's entries that are there now."""
        return [entry for dot, entry in self.live.items() if dot in self._hidden]

    def ever_written(self) -> list[Version]:
        """Return the author's entries, also those that have been removed since."""
        return [*self._origins.values()]

    def to_restore(self, now_us: int) -> list[Version]:
        """Return the unexpired entries that the author superseded and the undo must write again.

        It lacks those that a later write of another author would have replaced: see ``changed_by``.
        """
        back = [
            entry
            for dot, entry in self.without_writes.items()
            if dot not in self.live
            and (entry.expires_at_us is None or entry.expires_at_us > now_us)
        ]
        for entry in self.live.values():
            if entry.dot not in self._hidden and any(
                entry.order > self._hidden_since.get(one.dot, entry.order) for one in back
            ):
                if len(left := [one for one in back if self._leaves(entry, one)]) < len(back):
                    self.changed_by, back = entry.author, left
        return back

    def _leaves(self, later: Version, earlier: Version) -> bool:
        """Return whether a write would have left an earlier entry in the field."""
        return False

    def observed(self) -> frozenset[int]:
        """Return the dots of all entries that are there now."""
        return frozenset(map(dot_of, self.live.values()))


def plan_field(
    held: FieldHistory, place: Place, field: Field | None, by: UndoContext, plan: UndoPlan
) -> None:
    """Add the operations that restore one field of a register, flag, set or log to ``plan``."""
    shown = _shown(place, field)
    written = held.written()
    back = held.to_restore(by.now_us)
    if place.datatype in _ADD_WINS and len(held.live) > len(written):
        # Somebody else has added the same element.
        back = []
    if not written and not back:
        if held.changed_by is not None:
            plan.left.append(NotUndone(shown, changed_by(held.changed_by)))
        return
    if not back and is_file_key(place.key) and all(linked_id(one.value) for one in written):
        # The link of a renamed file stays, as it does after the next rename. The file may keep
        # its new path, if another author has edited it, and could not be read without the link.
        return
    reason = refusal(held, written, by)
    if reason:
        plan.left.append(NotUndone(shown, reason))
        return
    if place.datatype in _REMOVE_WINS:
        stands = _is_present(held.without_writes)
        if stands is _is_present(held.live):
            return
        options = Options(observed=held.observed(), conditional=True)
        for entry in held.without_writes.values():
            if entry.value is stands:
                options = restore_options(entry, held.observed(), exactly=True)
        step = restatement(place, field, stands, options)
        step = with_added_subjects(step, persons_in(held.live.values()))
        plan.steps.append(UndoStep(step, by.trust))
    else:
        _replace(held, place, field, by, plan)
    plan.undone.append(shown)


def refusal(held: FieldHistory, written: list[Version], by: UndoContext) -> str:
    """Return why the writes of a place cannot be taken back; empty if they can."""
    return GAP_REASON if held.is_gap else by.refusal(one.trust for one in written)


def _replace(
    held: FieldHistory, place: Place, field: Field | None, by: UndoContext, plan: UndoPlan
) -> None:
    """Write the hidden entries again, and remove those of the author."""
    for entry, options in rewritten(held, by):
        if place.datatype == LogType.code:
            options = replace(options, observed=None, conditional=False)
            plan.once.append(entry.dot)
        step = restatement(place, field, entry.value, options)
        plan.steps.append(UndoStep(step, min(entry.trust, by.trust)))
    if gone := unreplaced_dots(held, by):
        plan.removals.append(UndoStep(retraction(place, gone, field), by.trust))


def rewritten(held: FieldHistory, by: UndoContext) -> list[tuple[Version, Options]]:
    """Return the entries to write again, each with its options.

    The first one replaces the author's entries, and the others stand beside it.
    """
    written = frozenset(map(dot_of, held.written()))
    # Beside entries of other authors, a condition would replace these too.
    exactly = len(written) == len(held.live)
    found: list[tuple[Version, Options]] = []
    back = held.to_restore(by.now_us)
    for entry in back:
        if found:
            written, exactly = frozenset(), False
        options = restore_options(entry, written, exactly=exactly)
        marks = dict(entry._marks)
        if written and len(back) == 1 and LOST not in marks:
            # A lone value comes back as an edit of the present one, and merges with other edits.
            marks.pop(MARKS, None)
        found.append((entry, replace(options, metadata={**options.metadata, **marks})))
    return found


def unreplaced_dots(held: FieldHistory, by: UndoContext) -> frozenset[int]:
    """Return the dots of the author's entries that need a removal of their own.

    A restored entry keeps its trust, so it cannot replace an entry of higher trust.
    """
    written = held.written()
    first = next(iter(held.to_restore(by.now_us)), None)
    if first is None:
        return frozenset(map(dot_of, written))
    trust = min(first.trust, by.trust)
    return frozenset([dot_of(one) for one in written if by.is_ordered and one.trust > trust])


def _is_present(entries: dict[str, Version]) -> bool:
    values = [entry.value for entry in entries.values()]
    return bool(values) and False not in values


def _shown(place: Place, field: Field | None) -> Any:
    """Return a field as people name it: an element, a path, the dot of a log's entry."""
    inner = None if field is None else field_element(field) if type(field) is not int else field
    if type(inner) is int and type(field) is int:
        inner = str(unpack_dot(field))
    if place.path is None:
        return inner
    if inner is None:
        return list(place.path)
    return [*place.path, f"{DATATYPES_BY_CODE[place.datatype].name}", inner]
