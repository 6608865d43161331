"""Refuses an erasure that would delete a value, document or file that began as the data of others.

An edit cannot add a person. But 0.8.0 has let it, and a settlement or concurrent first writes may
still mix the data of several. Nothing tells which part is whose, so the operator has to decide.

Such a key is recognised by a version in the log that was not about all its persons: of a value the
first, of a document or file any. An import lacks the first version, so an edited value that it
brings counts as mixed if it has several persons. A value of one person alone was put as that
person's, except by 0.8.0, whose log shows an edit of an unmarked value just like a put.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from typing import Any, Final

from crdtmem.api.files.records import RecordEntry, resolve
from crdtmem.crdt.batch import KeyPlace, SpaceKey, SpaceName
from crdtmem.crdt.codec import pack, thaw
from crdtmem.crdt.datatypes.codes import DOCUMENT, REGISTER
from crdtmem.crdt.datatypes.document import visible
from crdtmem.crdt.edits import MARKS, UNITES, is_stub
from crdtmem.crdt.entries import ORIGIN, as_siblings
from crdtmem.crdt.features import THIS_RELEASE
from crdtmem.crdt.file_keys import file_of
from crdtmem.crdt.own_records import own_records
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.prolonging import is_prolongation
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.subjects import is_blank, persons_of
from crdtmem.crdt.table import Table
from crdtmem.crdt.table_walks import walk
from crdtmem.errors import ConditionFailed
from crdtmem.membership.members import MEMBER_PREFIX, read_features, records_upgrade
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.slices import Slicer
from crdtmem.runtime.subjects.logged_entries import Logged, entries_of, search_log
from crdtmem.store import LogRecord

_MOST_NAMED: Final = 5
_MOST_LISTED: Final = 100


class _Origins:
    """Follows the log's versions of keys with some ``persons``, to learn whose data they were."""

    def __init__(self, persons: dict[KeyPlace, frozenset[str]]) -> None:
        self.persons = persons
        self.began_as: dict[KeyPlace, frozenset[str]] = {}
        self._latest: dict[KeyPlace, frozenset[str]] = {}
        self._emptied: dict[KeyPlace, bool] = {}
        self._deletions: set[int] = set()
        self._is_before_upgrade = False

    def note_member(self, key: str, value: Any) -> None:
        """Note a register of the system space, which may show who writes what follows."""
        if records_upgrade(key, value):
            self._is_before_upgrade = False
            self.persons = {
                place: persons
                for place, persons in self.persons.items()
                if not self._is_own_value(place) or not self.began_as.get(place, persons)
            }
        elif key.startswith(MEMBER_PREFIX) and type(value) is dict:
            self._is_before_upgrade |= THIS_RELEASE not in read_features(value.get("features"))

    def _is_own_value(self, place: KeyPlace) -> bool:
        return len(self.persons[place]) == 1 and place[1] != DOCUMENT and not file_of(place[2])

    def note(self, version: Logged) -> None:
        """Note a version of one of the keys."""
        place, entry = version[:3], version.entry
        persons, value, metadata = persons_of([entry]), entry[1], entry[2].metadata
        is_empty, text = is_blank(entry), (version.space, DOCUMENT, version.key)
        if file_of(version.key) and type(value) is dict:
            is_empty = self._emptied[text] = not persons and value.get("size") == 0
            # A new file may get the id of a deleted one.
            if is_empty or (
                self._deletions.intersection(version.superseded) and ORIGIN not in metadata
            ):
                self.began_as.pop(place, None)
                self.began_as.pop(text, None)
            if not value.get("exists"):
                self._deletions.add(entry[0])
        if is_empty or (self._emptied.get(place) and not persons):
            self.began_as.pop(place, None)
            self._latest.pop(place, None)
        elif self._is_own_value(place):
            before = self._latest.get(place) if version.superseded else None
            may_edit = self._is_before_upgrade and metadata.keys().isdisjoint((ORIGIN, UNITES))
            if persons == self.persons[place] != before:
                is_doubtful = may_edit and before == frozenset()
                self.began_as[place] = frozenset() if is_doubtful else persons
            self._latest[place] = persons
        elif place not in self.began_as:
            is_unknown = len(persons) > 1 and {ORIGIN, MARKS} <= metadata.keys()
            self.began_as[place] = frozenset() if is_unknown else persons
        elif (file_of(version.key) or type(value) is bytes) and not self._is_before_upgrade:
            # An edit keeps the persons, so this version was made without knowing of them.
            self.began_as[place] &= persons


async def refuse_shared_values(runtime: Runtime, slicer: Slicer, name: str) -> None:
    """Raise ``ConditionFailed`` if a person's erasure would delete such a key."""
    mixed: dict[KeyPlace, frozenset[str]] = {}
    paths: dict[SpaceKey, str] = {}

    def collect() -> Generator[None]:
        state = yield from runtime.engine.replica.subjects.about(name)
        tables = [
            table for table in state.tables.values() if table.datatype in (REGISTER, DOCUMENT)
        ]
        for table, keys in walk(state, tables):
            for key in keys:
                if name in (persons := _persons_if_editable(table, key, name)):
                    mixed[table.space, table.datatype, key] = persons
                    if table.datatype == REGISTER and file_of(key):
                        paths[table.space, key] = _path_in(table.slots[key], key)
            yield

    def is_wanted(space: SpaceName, datatype: int, keys: Iterable[str]) -> bool:
        return space == SYSTEM_SPACE or (
            space in spaces and any((space, datatype, key) in mixed for key in keys)
        )

    def versions(record: LogRecord) -> Iterable[Logged]:
        is_likely = any(label in record.data for label in first_labels)
        return entries_of(record, is_wanted) if is_likely else ()

    await slicer.run(collect())
    if not mixed:
        return
    spaces = {SYSTEM_SPACE, *[space for space, _, _ in mixed]}
    first_labels = {pack(space[0]) for space in spaces}
    origins = _Origins(mixed)
    erased, joined = runtime.engine.replica.erased, runtime.engine.state.vector
    async for logged_versions in search_log(runtime, versions):
        for version in logged_versions:
            dot, value, stamp = entry = version.entry
            if version.space == SYSTEM_SPACE:
                origins.note_member(version.key, value)
            # The log holds erased entries until the next pass.
            elif version[:3] in origins.persons and not (
                is_stub(entry)
                or is_prolongation(entry)
                or erased.erasure_by_subject(dot, stamp, joined)
                or erased.erasure_by_place(*version[:4], dot)
            ):
                origins.note(version)
        if not origins.persons:
            return
    # The text of a deleted file has no path, and does not count.
    shared = sorted({
        (space_text(space), paths.get((space, key), key))
        for (space, datatype, key), persons in origins.persons.items()
        if persons - origins.began_as.get((space, datatype, key), persons)
        and (not file_of(key) or (space, key) in paths)
    })  # fmt: skip
    if shared:
        named = [f"{key!r:.80} in {space}" for space, key in shared[:_MOST_NAMED]]
        raise ConditionFailed(
            f"nothing was erased: edits have mixed the person's data with that of others in "
            f"{len(shared)} of the values and files, such as {', '.join(named)}",
            hint="write what should stay anew without about=, a file or document under another "
            "name, and delete the rest; then repeat the erasure",
            shared=len(shared),
            keys=[[*place] for place in shared[:_MOST_LISTED]],
        )


def _path_in(slot: Any, key: str) -> str:
    """Return the path in the records of a file; the key, if these are none."""
    record = resolve(
        key, [RecordEntry(dot, "", thaw(value)) for dot, value, _ in as_siblings(slot)]
    )
    return key if record is None else record.path


def _persons_if_editable(table: Table, key: str, name: str) -> frozenset[str]:
    """Return the persons of what a person's erasure takes of a key, if others may have a part."""
    slot, is_of_file = table.slots[key], file_of(key) is not None
    if table.datatype == DOCUMENT:
        updates = [entry for held in slot.values() for entry in as_siblings(held)]
        return persons_of(visible(updates))
    own = [entry for entry in as_siblings(slot) if name in persons_of([entry])]
    if is_of_file:
        return persons_of(e for e in own if type(e[1]) is dict and e[1].get("exists"))
    is_record = own_records(table.space).include
    return persons_of(
        e for e in own if not (is_stub(e) or is_prolongation(e) or is_record(key, e[1]))
    )
