"""Defines what a merge works on: versions, the parts that they hold, and contests between them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from crdtmem.crdt.edits.nodes import Key, Long, Node

REPLICA_BITS: Final = 64
REPLICA_MASK: Final = (1 << REPLICA_BITS) - 1


def write_name(replica: int, order: int) -> int:
    """Return the integer that names a write in a merge; later orders have greater names."""
    return order << REPLICA_BITS | replica


@dataclass(frozen=True, slots=True, eq=False)
class Version:
    """One sibling: its own write, and by replica the last order that it has seen."""

    write: int
    seen: Mapping[int, int]

    def sees(self, write: int) -> bool:
        """Return whether this version is that write, or follows it."""
        return write == self.write or write >> REPLICA_BITS <= self.seen.get(
            write & REPLICA_MASK, -1
        )


def is_common(write: int, versions: Sequence[Version]) -> bool:
    """Return whether at least two versions know a write."""
    return sum([version.sees(write) for version in versions]) > 1


class Held(NamedTuple):
    """What one version holds of one part."""

    version: Version
    value: Any
    node: Long


class Side(dict[Key, Held]):
    """The members of one version's list or text, in order.

    One member may stand for a stretch that all versions share; ``members`` has every value.
    """

    def __init__(
        self, version: Version, members: Sequence[Any], held: Iterable[tuple[Key, Held]]
    ) -> None:
        super().__init__(held)
        self.version, self.members = version, members


class Member(NamedTuple):
    """A step of a path into a list or text; ``label`` is the id of a record, as a dict."""

    key: Key
    is_line: bool
    label: dict[str, Any] | None = None


type Path = tuple[str | Member, ...]


class Contest(NamedTuple):
    """A part on which a version has lost, and its value there: ``ABSENT`` for a removal.

    A ``complaint`` says why the schema has refused the merge of that part.
    """

    loser: Version
    path: Path
    value: Any
    complaint: str = ""

    def below(self, step: str | Member) -> Contest:
        """Return this contest as the container of its part sees it."""
        return Contest(self.loser, (step, *self.path), self.value, self.complaint)


class Merged(NamedTuple):
    """A merged part. ``losers`` hold another value for it as a whole, and ``leader`` this one."""

    value: Any
    node: Node
    contests: Sequence[Contest] = ()
    losers: Sequence[Held] = ()
    leader: Version | None = None


class Row(NamedTuple):
    """One member of a sequence: who holds it, and its merge, which is ``None`` if it is removed."""

    key: Key
    held: Sequence[Held]
    merged: Merged | None
