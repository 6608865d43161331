"""Names the fields in which the state holds a stream, and reads the attributes among them.

A stream is one key with several fields: its latest events, its cuts, the position of each consumer
group, and its attributes. ``crdt.datatypes.stream`` writes the fields and explains how they merge.
The names are stored and sent to peers, so they never change.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.codec import pack, thaw
from crdtmem.crdt.entries import Entry, FieldSlots, as_siblings
from crdtmem.crdt.fold_index import KNOWN_FOLDS, marks_in
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector

STREAM: Final = 14
"""The code of the datatype ``stream``."""

EVENT: Final = "e"
"""The field of the latest events."""

BEGIN: Final = "b"
"""The field of the version vector at which the stream begins: the events that it covers are cut."""

FORMS: Final = ("", "archive", "latest")
"""The forms of cuts: each has a field, whose name is ``BEGIN`` followed by the form."""

CUTS: Final = frozenset([BEGIN + form for form in FORMS])
"""The fields of all forms of cuts."""

GROUP: Final = "g"
"""The first letter of the field of a group's position; the group's name follows."""

PROGRESS: Final = "p"
"""The first letter of the field of a shared group's buckets: see ``groups``."""

LEASES: Final = "c"
"""The first letter of the field of a shared group's consumers."""

ATTRIBUTE: Final = "a"
"""The first letter of the field of an attribute; its name follows."""

OFFSETS: Final = "offsets "
"""The prefix of the attribute with the offsets that Kafka's clients commit; the group follows."""


def fields_of(state: State, place: SpaceKey) -> FieldSlots:
    """Return the state of a stream."""
    table = state.find(place[0], STREAM)
    return {} if table is None else table.slots.get(place[1], {})


def is_position(field: object) -> bool:
    """Return whether a field says where a stream or a group stands, which is no person's data."""
    return str(field).startswith((BEGIN, GROUP, PROGRESS, LEASES, ATTRIBUTE + OFFSETS))


def attributes_of(
    state: State, space: SpaceName, name: str, attributes: Iterable[str]
) -> dict[str, Any]:
    """Return those of the given attributes that a stream has, without reading the others."""
    slots = fields_of(state, (space, name))
    fields = {attribute: slots.get(ATTRIBUTE + attribute) for attribute in attributes}
    return {
        attribute: greatest_value(as_siblings(slot))
        for attribute, slot in fields.items()
        if slot is not None
    }


def attribute_names(state: State, space: SpaceName, name: str) -> list[str]:
    """Return the names of all attributes of a stream."""
    fields = fields_of(state, (space, name))
    return [str(field)[1:] for field in fields if str(field).startswith(ATTRIBUTE)]


def greatest_value(entries: Iterable[Entry]) -> Any:
    """Return the value that wins among concurrent writes of an attribute: the greatest encoding."""
    return thaw(max([value for _, value, _ in entries], key=pack))


def read_position(flat: Sequence[int]) -> VersionVector:
    """Return a stored position, which may be folded.

    If its fold was lost with an evicted writer, the events of former members count as unread.
    """
    vector = VersionVector.from_flat(flat)
    if marks := marks_in(vector):
        whole = KNOWN_FOLDS.unfold(vector)
        return VersionVector({name: last for name, last in whole.items() if name not in marks})
    return vector


def joined_position(entries: Iterable[Entry]) -> VersionVector:
    """Return the join of the positions that concurrent entries hold."""
    joined = VersionVector()
    for _, value, _ in entries:
        joined.join(read_position(value))
    return joined
