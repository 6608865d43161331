"""Reads the application's writes from a journal, and finds those that missed an earlier write."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import REMOVED, SpaceName
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE, DataType
from crdtmem.crdt.datatypes.base import field_element
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.datatypes.member import parse_field
from crdtmem.crdt.entries import Field
from crdtmem.crdt.space_names import space_text
from crdtmem.replica.changes import visible_segments
from crdtmem.testing.journal import CommitEntry, FaultEntry

_SHOWN_CHARACTERS: Final = 60


@dataclass(frozen=True, slots=True)
class Write:
    """One delta of a commit. Its text is a clause, such as ``eu wrote trip['city'] = 'Rome'``."""

    commit: CommitEntry
    space: SpaceName
    key: str
    datatype: DataType
    field: Field | None
    value: Any

    def sees(self, other: Write) -> bool:
        """Return whether this write's region held the other write when it committed."""
        header = other.commit.batch.header
        return self.commit.vector.get(header.replica, 0) >= header.last

    def __str__(self) -> str:
        path, datatype, field = [self.key], self.datatype.name, self.field
        if datatype == "map" and field is not None and (member := parse_field(field)):
            path += member.path
            datatype, field = DATATYPES_BY_CODE[member.datatype].name, member.field
        place = space_text(self.space) + "".join(f"[{_short(name)}]" for name in path)
        return f"{self.commit.region} {_deed(datatype, place, field, self.value)}"


def _deed(datatype: str, place: str, field: Field | None, value: Any) -> str:
    """Describe a delta. Values in an internal form, such as a counter's totals, are left out."""
    match datatype:
        case "register" | "multi_value" if value is REMOVED:
            return f"deleted {place}"
        case "register" | "multi_value":
            return f"wrote {place} = {_short(thaw(value))}"
        case "flag" | "flag_disable_wins":
            return f"{'enabled' if value is True else 'disabled'} {place}"
        case "set" | "set_remove_wins" if field is not None:
            element = _short(field_element(field))
            if value is True:
                return f"added {element} to {place}"
            return f"removed {element} from {place}"
        case "log" if value is not REMOVED:
            return f"appended {_short(thaw(value))} to {place}"
        case "fact" if field == CLAIM and value is REMOVED:
            return f"deleted the fact {place}"
        case "fact" if field == CLAIM:
            parts = [value[name] for name in ("subject", "predicate", "object") if name in value]
            return f"claimed {_short(value.get('text') or parts)} in {place}"
    return f"changed the {datatype} {place}"


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= _SHOWN_CHARACTERS else f"{text[:_SHOWN_CHARACTERS]}…"


def writes_of(journal: Iterable[FaultEntry | CommitEntry]) -> Iterator[Write]:
    """Yield the writes that a change feed would show, oldest first."""
    for entry in journal:
        if isinstance(entry, CommitEntry):
            for segment in visible_segments(entry.batch, None):
                datatype = DATATYPES_BY_CODE[segment.datatype]
                for _, key, field, value, _ in segment.deltas():
                    yield Write(entry, segment.space, key, datatype, field, value)


class Overlap(IntEnum):
    """How much two writes have in common. A closer pair is more likely to explain a failure."""

    VALUE = 0
    """Both replace one value, so one may be lost."""
    KEY = 1
    """Both change one key, and merge."""
    NONE = 2
    """They change different keys, which can still break a rule that spans both."""


class Race(NamedTuple):
    """A write, and an earlier write that its region did not hold."""

    overlap: Overlap
    write: Write
    missed: Write


def races_of(writes: Iterable[Write]) -> list[Race]:
    """Return the first of the closest races of each region and key; the closest come first."""
    # A region that holds a replica's latest write in a scope holds its earlier ones too.
    latest: defaultdict[object, dict[int, Write]] = defaultdict(dict)
    races: dict[object, Race] = {}
    for write in writes:
        key, replica = (write.space, write.key), write.commit.batch.header.replica
        scopes: dict[Overlap, object] = {Overlap.KEY: key, Overlap.NONE: None}
        if write.datatype.conflicting:
            scopes[Overlap.VALUE] = (key, write.datatype.code, write.field)
        for overlap, scope in scopes.items():
            for writer, other in latest[scope].items():
                if writer != replica and not write.sees(other):
                    known = races.get((replica, key))
                    if known is None or overlap < known.overlap:
                        races[replica, key] = Race(overlap, write, other)
            latest[scope][replica] = write
    return sorted(races.values(), key=lambda race: race.overlap)
