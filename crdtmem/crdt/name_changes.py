"""Merges concurrent versions of a dict name by name.

The resolver ``merge`` and the operation ``change`` treat a dict as a record whose names change one
by one. An entry holds the whole dict, and its metadata ``CHANGES`` says which write changed each
name last. The node derives that from the entries that the write supersedes::

    [created_us, [replica, sequence, physical_us, …], [index, …], [replica, sequence, …]]

The second item lists earlier writes whose changes are still current. The third gives for each name,
in sorted order, the place in that list of the write that changed it, counted from 1; 0 is the
entry's own write, and an empty list means that for every name. The last item is a version vector of
the writes of this record that the entry succeeds.

Of two versions, a change that the other version succeeds is outdated: its name was changed again,
or removed. Of concurrent changes the latest wins, by physical time. So a removed name needs no
record of its own, a removal removes only changes that its writer had seen, and a clock that is
behind cannot undo a change that it followed.

An entry without this metadata succeeds nothing, and changed all its names itself.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from crdtmem.crdt.codec import INT_ONLY, pack
from crdtmem.crdt.edits import MARKS
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, Entry, pack_dot

CHANGES: Final = "$n"
"""The metadata name of an entry's changes by name."""

_PARTS: Final = 4

_Change = tuple[int, int]
"""The write that changed a name last: its physical time and its dot."""


class _Version(NamedTuple):
    """One concurrent version of a dict: its values, their changes, and the succeeded writes."""

    values: dict[str, Any]
    changes: dict[str, _Change]
    succeeded: dict[int, int]

    def outdates(self, name: str, change: _Change) -> bool:
        """Return whether this version succeeds a change of a name, and does not hold it."""
        dot = change[1]
        return (
            self.succeeded.get(dot >> SEQUENCE_BITS, 0) >= dot & SEQUENCE_MASK
            and self.changes.get(name) != change
        )


def merge_dicts(entries: Iterable[Entry]) -> dict[str, Any] | None:
    """Return the merged dict of the live entries of one place, ``None`` if none holds a dict."""
    merged = _merged(entries)
    return None if merged is None else merged.values


def have_changes(entries: Iterable[Entry]) -> bool:
    """Return whether any entry records which write changed each of its names."""
    return any(CHANGES in stamp.metadata for _, _, stamp in entries)


def first_written_us(entry: Entry) -> int:
    """Return when the key of an entry was first written; the entry's time unless it says so."""
    marks = entry[2].metadata.get(MARKS)
    if type(marks) is tuple and marks and type(marks[0]) is int:
        return marks[0]
    recorded = _recorded_changes(entry)
    return entry[2].recorded_us if recorded is None else int(recorded[0])


def changes_of_write(
    value: Any,
    now_us: int,
    superseded: Iterable[Entry],
    live: Iterable[Entry],
    beside: Iterable[Entry],
) -> tuple[Any, ...] | None:
    """Return the metadata ``CHANGES`` of a write at ``now_us``, ``None`` if it needs none.

    ``superseded`` are the entries that the write supersedes, ``live`` those among them that readers
    saw, and ``beside`` the entries that stay.
    """
    succeeded = _joined(map(_succeeded_by_successor, superseded))
    if not succeeded:
        return None
    for entry in beside:
        # The new entry does not outdate a change in an entry that stays beside it.
        for _, dot in (*_version(entry).changes.values(), (0, entry[0])):
            replica, before = dot >> SEQUENCE_BITS, (dot & SEQUENCE_MASK) - 1
            if succeeded.get(replica, 0) > before:
                succeeded[replica] = before
    known = list(live)
    merged = _merged(known)
    writes: dict[_Change, int] = {}
    indexes: list[int] = []
    for name in sorted(value) if type(value) is dict else ():
        kept = merged is not None and name in merged.values
        if merged is not None and kept and pack(merged.values[name]) == pack(value[name]):
            indexes.append(writes.setdefault(merged.changes[name], len(writes) + 1))
        else:
            indexes.append(0)
    begun = min(map(first_written_us, known), default=now_us)
    return begun, _flat(writes), tuple(indexes) if writes else (), _flat_vector(succeeded)


def exported_changes(entry: Entry) -> tuple[Any, ...]:
    """Return an entry's ``CHANGES`` as they hold under another dot, where the entry is imported."""
    changes, succeeded = _version(entry)[1:]
    writes = {change: index for index, change in enumerate(dict.fromkeys(changes.values()), 1)}
    indexes = tuple([writes[changes[name]] for name in sorted(changes)])
    return first_written_us(entry), _flat(writes), indexes, _flat_vector(succeeded)


def _flat(writes: Iterable[_Change]) -> tuple[int, ...]:
    """Return writes as replica, sequence and physical time of each."""
    flat: list[int] = []
    for physical_us, dot in writes:
        flat += (dot >> SEQUENCE_BITS, dot & SEQUENCE_MASK, physical_us)
    return tuple(flat)


def _flat_vector(vector: dict[int, int]) -> tuple[int, ...]:
    return tuple([number for item in sorted(vector.items()) if item[1] for number in item])


def _merged(entries: Iterable[Entry]) -> _Version | None:
    """Return the merged version of concurrent entries, ``None`` if none holds a dict.

    Entries with any other value are ignored.
    """
    versions = [
        _version(entry)
        for entry in sorted(entries, key=lambda entry: entry[0])
        if type(entry[1]) is dict
    ]
    if len(versions) < 2:
        return versions[0] if versions else None
    found: dict[str, tuple[_Change, Any]] = {}
    for version in versions:
        for name, change in version.changes.items():
            if name in found and found[name][0] >= change:
                continue
            if not any(other.outdates(name, change) for other in versions):
                found[name] = change, version.values[name]
    names = sorted(found)
    return _Version(
        {name: found[name][1] for name in names},
        {name: found[name][0] for name in names},
        _joined(version.succeeded for version in versions),
    )


def _version(entry: Entry) -> _Version:
    """Return an entry as a version; one with another value than a dict has no names."""
    dot, value, stamp = entry
    values: dict[str, Any] = value if type(value) is dict else {}
    own, recorded = (stamp.recorded_us, dot), _recorded_changes(entry)
    if recorded is None:
        return _Version(values, dict.fromkeys(values, own), {})
    _, flat, indexes, vector = recorded
    triples = zip(flat[::3], flat[1::3], flat[2::3], strict=True)
    writes = [own, *[(time, pack_dot(replica, sequence)) for replica, sequence, time in triples]]
    names = sorted(values)
    changes = (
        {name: writes[index] for name, index in zip(names, indexes, strict=True)}
        if indexes
        else dict.fromkeys(names, own)
    )
    return _Version(values, changes, dict(zip(vector[::2], vector[1::2], strict=True)))


def _recorded_changes(entry: Entry) -> tuple[Any, ...] | None:
    """Return the entry's ``CHANGES``, ``None`` without any or for a malformed one."""
    recorded = entry[2].metadata.get(CHANGES)
    if type(recorded) is not tuple or len(recorded) != _PARTS or type(recorded[0]) is not int:
        return None
    _, flat, indexes, vector = recorded
    for part in recorded[1:]:
        if type(part) is not tuple or not INT_ONLY.issuperset(map(type, part)):
            return None
    size = len(entry[1]) if type(entry[1]) is dict else 0
    fits = len(indexes) in (0, size) and min(indexes, default=0) >= 0
    fits = fits and max(indexes, default=0) <= len(flat) // 3
    return recorded if fits and len(flat) % 3 == 0 and len(vector) % 2 == 0 else None


def _succeeded_by_successor(entry: Entry) -> dict[int, int]:
    """Return the writes that a write succeeds by superseding an entry."""
    _, changes, succeeded = _version(entry)
    # The changes of an imported entry have dots that it had elsewhere.
    dots = [entry[0], *[dot for _, dot in changes.values()]]
    return _joined([succeeded, *[{dot >> SEQUENCE_BITS: dot & SEQUENCE_MASK} for dot in dots]])


def _joined(vectors: Iterable[dict[int, int]]) -> dict[int, int]:
    """Return the least vector that covers all of these."""
    joined: dict[int, int] = {}
    for vector in vectors:
        for replica, sequence in vector.items():
            joined[replica] = max(sequence, joined.get(replica, 0))
    return joined
