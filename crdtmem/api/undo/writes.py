"""Defines which writes an undo takes back, the plan for a key, and the marks on an undo's writes.

The transactions of an undo carry the metadata ``undoes``: the author, the moment, and the context
up to which it has undone. So a later undo subtracts nothing twice from a counter or document. A
restored value names its first write as its origin, by which a later undo recognises it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from crdtmem.api.versions import Version
from crdtmem.crdt.codec import freeze, pack
from crdtmem.crdt.entries import (
    AUTHOR_KIND,
    OPERATION_ID,
    ORIGIN,
    RESCUE,
    RESCUED,
    SUBJECTS,
    UNDOES,
    parse_dot,
    unpack_dot,
)
from crdtmem.crdt.facts.findings import finder_in, for_copy
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidToken
from crdtmem.replica.read_results import EntryView
from crdtmem.replica.transaction import Operation, Options

_NOT_RESTORED: Final = frozenset({UNDOES, ORIGIN, RESCUED, OPERATION_ID, RESCUE, AUTHOR_KIND})
"""Metadata that a value does not keep when it is written again."""


@dataclass(frozen=True, slots=True)
class AuthorWrites:
    """The writes to undo: those of an author since a moment, up to the context ``until``."""

    author: str
    since_us: int
    until: Context
    before: Context | None = None
    """A context of deltas that are known to be older than the moment: gaps there do no harm."""

    def include(self, version: Version) -> bool:
        """Return whether a version is one of these writes."""
        return (
            self.is_writer_of(version)
            and version.physical_us >= self.since_us
            and self.until.vector.covers(dot_of(version))
        )

    def is_writer_of(self, entry: EntryView) -> bool:
        """Return whether an entry names the author as its author, or as the agent behind that."""
        is_found_by = finder_in(entry.metadata) == self.author and UNDOES not in entry.metadata
        return is_found_by or entry.author == self.author

    def unknown(self, missing: Iterable[Sequence[int]]) -> list[Sequence[int]]:
        """Return those of some missing ranges of deltas that may be later than the moment."""
        older = (self.before or Context()).vector
        return [span for span in missing if span[2] > older.get(span[0], 0)]

    def mark(self) -> list[Any]:
        """Return the value of the metadata ``undoes``."""
        return [self.author, self.since_us, str(self.until)]


def writes_undone_by(version: Version) -> AuthorWrites | None:
    """Return which writes were undone by the undo that wrote a version.

    They are read from the metadata ``undoes``. Returns ``None`` if the version has no valid one.
    """
    mark = version.metadata.get(UNDOES)
    if type(mark) is not list or len(mark) != 3:
        return None
    author, since_us, until = mark
    if type(author) is not str or type(since_us) is not int:
        return None
    try:
        return AuthorWrites(author, since_us, Context.of(until))
    except InvalidToken:
        return None


class EarlierUndos:
    """Tracks the earlier undos of an author's writes, except those that were undone in turn.

    The metadata ``undoes`` is ignored on the author's own writes. Otherwise an author could set it
    to protect these writes from an undo.
    """

    def __init__(self, author: str) -> None:
        self._author = author
        self._held: dict[str, tuple[Version, AuthorWrites]] = {}
        self.undone: list[str] = []
        """The dots of undos that were undone."""

    def note(self, version: Version) -> bool:
        """Note the next version; return whether it is of such an undo."""
        mark = writes_undone_by(version)
        if mark is None:
            return False
        for dot, (earlier, _) in list(self._held.items()):
            if mark.include(earlier):
                del self._held[dot]
                self.undone.append(dot)
        if mark.author != self._author or version.author == self._author:
            return False
        self._held[version.dot] = version, mark
        return True

    def wrote(self, version: Version) -> bool:
        """Return whether a version is of one of these undos."""
        return version.dot in self._held

    def marks(self) -> list[tuple[Version, AuthorWrites]]:
        """Return each version that these undos wrote, paired with the writes that it undid."""
        return list(self._held.values())

    def forget(self, version: Version) -> None:
        """Count a version of an undo as the write of any other author."""
        del self._held[version.dot]

    def took_back(self, version: Version) -> bool:
        """Return whether one of these undos has taken back a version."""
        return any(mark.include(version) for _, mark in self._held.values())


class UndoStep(NamedTuple):
    """An operation of an undo, and the trust with which it is written."""

    operation: Operation
    trust: int


class NotUndone(NamedTuple):
    """A field that is not undone, and why."""

    field: Any
    reason: str


@dataclass(slots=True)
class UndoPlan:
    """The operations that undo the writes to one key, and the outcome for each field.

    ``undone`` lists the fields that are restored, and ``left`` those that are not. ``steps`` are
    written before ``removals``, so a reader never misses a value that is written again. ``once``
    identifies steps that would count twice if two nodes undid the same writes concurrently:
    increments, appends and events. Their operation id is a hash of it.
    """

    steps: list[UndoStep]
    removals: list[UndoStep]
    undone: list[Any]
    left: list[NotUndone]
    once: list[str]
    learned: dict[str, UndoPlan]
    """The outcomes for the facts of a turn, by their ids; ``removals`` has their operations."""
    replacements: tuple[tuple[str, str], ...] = ()
    """The ids of the older and the newer fact of each replacement that the undo must withdraw."""
    ends_turn: bool = False
    """Whether the key is a user's turn that would not exist without the writes."""


def new_plan() -> UndoPlan:
    """Return an empty plan."""
    return UndoPlan([], [], [], [], [], {})


def dot_of(version: Version) -> int:
    """Return the dot of a version as a number."""
    dot = parse_dot(version.dot)
    assert dot is not None
    return dot


def is_missing(dot: str, missing: Iterable[Sequence[int]]) -> bool:
    """Return whether a dot is in one of the ranges that the history no longer holds."""
    replica, sequence = unpack_dot(parse_dot(dot) or 0)
    return any(one == replica and first <= sequence <= last for one, first, last in missing)


def origin_of(version: Version) -> str:
    """Return the dot of the original write if a version is a copy, else the version's own dot."""
    return str(version.metadata.get(ORIGIN, version.dot))


def same_value(one: Version, other: Version) -> bool:
    """Return whether two versions hold the same value."""
    return pack(freeze(one.value)) == pack(freeze(other.value))


def restore_options(version: Version, observed: frozenset[int] | None, *, exactly: bool) -> Options:
    """Return the write options that restore a version with its expiry and metadata.

    The write replaces the ``observed`` entries. With ``exactly`` it fails unless these are the only
    entries there.
    """
    kept = {name: said for name, said in version.metadata.items() if name not in _NOT_RESTORED}
    return Options(
        observed=observed,
        conditional=exactly,
        expires_at_us=version.expires_at_us,
        metadata={
            **for_copy(kept, version.physical_us, version.region),
            ORIGIN: origin_of(version),
        },
    )


def persons_in(versions: Iterable[Version]) -> set[str]:
    """Return the names of all persons whom the versions were written about."""
    return {name for version in versions for name in version.metadata.get(SUBJECTS, ())}


def changed_by(author: str) -> str:
    """Return the message that a field is not undone because ``author`` has changed it since."""
    return f"{author or 'an author without a name'} has changed it since"
