"""The types of the specification: dots, deltas, batches, operations.

They are immutable tuples that can be compared and hashed. A table lists the operations that a
schedule may name, each with its datatype and whether it writes or removes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple, TypeAlias

Vector: TypeAlias = Mapping[str, int]
FrozenVector: TypeAlias = tuple[tuple[str, int], ...]


class Dot(NamedTuple):
    """The name of one delta."""

    replica: str
    sequence: int

    def __str__(self) -> str:
        return f"{self.replica}:{self.sequence}"


class Place(NamedTuple):
    """The address of a value; ``field`` is an element, or the dot of a field's creation as text."""

    kind: str
    key: str
    field: str


class Entry(NamedTuple):
    """A value in a place, written by one delta."""

    value: Any
    order: int
    trust: int


class Delta(NamedTuple):
    """Removes ``supersedes`` from ``place``, and adds ``entry`` unless that is ``None``."""

    dot: Dot
    place: Place
    supersedes: frozenset[Dot]
    entry: Entry | None


class Operation(NamedTuple):
    """A user's request. ``observed`` is ``None`` if the user passed none."""

    verb: str
    arguments: tuple[str, ...] = ()
    observed: frozenset[Dot] | None = None
    trust: int = 1


class Event(NamedTuple):
    """One operation and its dots, for the oracle.

    For a rescued operation, ``rescues`` names the first dot of the original, and ``knew`` is the
    causal past of the original if its meaning depends on that.
    """

    operation: Operation
    dots: tuple[Dot, ...]
    rescues: Dot | None = None
    knew: FrozenVector | None = None


class Batch(NamedTuple):
    """One transaction: the unit of log, delivery and visibility (rules 4 and 7)."""

    origin: str
    first: int
    last: int
    after: FrozenVector
    order: int
    deltas: tuple[Delta, ...]
    events: tuple[Event, ...]


class Total(NamedTuple):
    """The running totals of a counter field, written by its owner only."""

    plus: int
    minus: int


class Baseline(NamedTuple):
    """The amount of a counter field that resets have taken back."""

    plus: int
    minus: int


class Update(NamedTuple):
    """The additions of one edit of a document, and the earlier additions that it removes."""

    adds: frozenset[str]
    removes: frozenset[str]


class Account(NamedTuple):
    """A replica's own running totals in a bounded counter."""

    minted: int = 0
    spent: int = 0
    transferred: tuple[tuple[str, int], ...] = ()


class Refused(Exception):
    """The rules forbid this step; nothing was changed."""


Table: TypeAlias = dict[Place, dict[Dot, Entry]]

PRESENT = "present"
REMOVED = "removed"
REMOVAL_KINDS = ("remove_wins", "disable_wins")

VERBS: dict[str, tuple[str, str]] = {
    "put": ("register", "write"),
    "replace": ("register", "write"),
    "delete": ("register", "remove"),
    "add": ("add_wins", "write"),
    "discard": ("add_wins", "remove"),
    "enable": ("enable_wins", "write"),
    "disable": ("enable_wins", "remove"),
    "include": ("remove_wins", "write"),
    "exclude": ("remove_wins", "remove"),
    "allow": ("disable_wins", "write"),
    "forbid": ("disable_wins", "remove"),
    "increment": ("counter", "write"),
    "decrement": ("counter", "write"),
    "reset": ("counter", "remove"),
    "mint": ("bounded", "write"),
    "spend": ("bounded", "write"),
    "transfer": ("bounded", "write"),
    "append": ("log", "write"),
    "strike": ("log", "remove"),
    "edit": ("document", "write"),
    "erase": ("document", "remove"),
}
FIELD_IS_NAMED = ("add_wins", "remove_wins")


def freeze(vector: Vector) -> FrozenVector:
    """Return a vector that can be compared and hashed."""
    return tuple(sorted(vector.items()))


def covers(vector: Vector, other: Iterable[tuple[str, int]]) -> bool:
    """Return whether ``vector`` covers every dot that ``other`` covers."""
    return all(vector.get(replica, 0) >= sequence for replica, sequence in other)


def parse_dot(text: str) -> Dot:
    """Return the dot that ``str(dot)`` wrote."""
    replica, _, sequence = text.partition(":")
    return Dot(replica, int(sequence))
