"""Finds a subject's data that earlier versions wrote without naming the subject.

Before 0.8.0, ``about`` replaced the user as a fact's subject: see ``facts_lacking_user``. Before
0.4.0, copies of entries named no subject.

An erasure finds entries by their subjects, so it would miss these copies: the later states of a
claimed task and the requests with its result, the removal of an element from a remove-wins set, an
undo event, text that an undo returned to a document, and the summary of a stream.

The search reads the log twice. The first pass finds the subject's entries, the *sources*, and their
keys. The second finds the copies under these keys.

Events that a stream's ``join`` or a fork copied have no link to their source, and cannot be found.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

from crdtmem.crdt.batch import Segment, SpaceName, SpaceTest, decode_batch
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.datatypes.codes import FACT, REGISTER
from crdtmem.crdt.datatypes.document import DocumentType
from crdtmem.crdt.datatypes.fact import CLAIM, user_of
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import parse_field
from crdtmem.crdt.datatypes.set import RemoveWinsSet
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.entries import ERASES, SUBJECTS, UNDOES, Entry, Field, as_siblings, parse_dot
from crdtmem.crdt.facts.user_spaces import is_user_space, main_space_of, user_space
from crdtmem.crdt.packed import Packed
from crdtmem.crdt.policy import HIDDEN_SPACES
from crdtmem.crdt.streams.event import UNDO
from crdtmem.crdt.streams.fields import EVENT
from crdtmem.crdt.streams.summary import MARKED, is_summary, stream_of
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.table_walks import walk
from crdtmem.crdt.text.spelling import other_forms
from crdtmem.replica.subjects.copies import Copy, CopySearch
from crdtmem.replica.subjects.mentions import Mention
from crdtmem.replica.subjects.store_items import Person, is_distinctive
from crdtmem.replica.tasks import SPACE_LABEL

RUNS: Final = ("runs",)
"""The default space of the events of runs, which a user marked only through ``trace_metadata``."""

_COPIED_IN_PLACE: Final = frozenset(
    {DocumentType.code, MapType.code, RemoveWinsSet.code, StreamType.code}
)


def lacks_user(claim: Entry, person: Person) -> bool:
    """Return whether a person is the user of a claim, but not among its subjects."""
    subjects = claim[2].metadata.get(SUBJECTS, ())
    return any(user not in subjects and person.has_id(user) for user in user_of(claim[1]))


def is_event_of_own_thread(event: Mention, name: str) -> bool:
    """Return whether an unmarked event is of a run whose thread is named after a person."""
    return event.field == name and not event.about and is_distinctive(name)


def may_have_user(person: Person) -> Callable[[bytes], bool]:
    """Return a test of whether a chunk or a record of the log may hold a claim of a person."""
    names = person.name, *other_forms(person.name)
    forms = [name.encode("utf-8", "surrogatepass") for name in names]
    return lambda data: any(form in data for form in forms)


def facts_lacking_user(state: State, person: Person) -> Iterator[tuple[Table, list[str]]]:
    """Yield the keys of the facts with a claim that ``lacks_user``, in slices, like ``walk``."""
    may_match = may_have_user(person)

    def sieve(table: Table, packed: Packed) -> Iterator[bool]:
        return map(may_match, packed.chunks() if is_searched(table.space) else ())

    def is_searched(space: SpaceName) -> bool:
        if not (person.name and is_user_space(space)):
            return True
        return space == user_space(main_space_of(space), person.name)

    tables = (state.find(space, FACT) for space in list(state.index.spaces(FACT)))
    for table, keys in walk(state, filter(None, tables), sieve):
        found = [
            key
            for key in (keys if is_searched(table.space) else ())
            if any(lacks_user(claim, person) for claim in as_siblings(table.slot(key, CLAIM)))
        ]
        yield table, found


class UnmarkedCopies(CopySearch):
    """A search of the log for copies of a subject's entries that do not name the subject.

    Pass all batches in log order to ``note_sources``, and then again to ``note_copies``. The result
    is in ``found``.

    If ``person`` is ``None``, the sources are the entries that earlier erasures have redacted.
    History expiry redacts entries too, so spaces whose policy limits the history (``is_shortened``)
    are then left out.
    """

    def __init__(self, person: str | None, is_shortened: SpaceTest) -> None:
        super().__init__()
        self._person, self._is_shortened = person, is_shortened
        self._sources = DotBitmap()

    def note_sources(self, data: bytes) -> None:
        """Note the sources in a batch, and the keys under which they may have copies."""
        if self._person is not None and pack(self._person) not in data:
            return
        for segment in decode_batch(data, known_fields=NESTED, from_log=True).segments:
            is_marked = self._person in segment.stamp.metadata.get(SUBJECTS, ())
            if is_marked or (self._person is None and not segment.space):
                self._sources.add_run(segment.first, segment.count)
            if not _may_be_copied(segment):
                continue
            for _, key, _, _, superseded in segment.deltas():
                if is_marked or self._supersedes_erased_entry(segment, superseded):
                    self.keys.add((segment.space, segment.datatype, key))

    def _supersedes_erased_entry(self, segment: Segment, superseded: tuple[int, ...]) -> bool:
        """Return whether a delta superseded an erased entry, and so reveals that entry's key."""
        if self._person is not None or self._is_shortened(segment.space):
            return False
        # An erasure leaves an attribute in a stream whose latest event it removes.
        is_trace = segment.datatype == StreamType.code and ERASES in segment.stamp.metadata
        return is_trace or any(map(self._sources.__contains__, superseded))

    def _copies_in(self, segment: Segment) -> Iterator[Copy]:
        if SUBJECTS in segment.stamp.metadata:
            return
        space, datatype = segment.space, segment.datatype
        for dot, key, field, value, superseded in segment.deltas():
            if datatype == REGISTER:
                if self._is_derived_from_source(space, key, value):
                    yield Copy(space, datatype, key)
            elif (space, datatype, key) not in self.keys:
                continue
            elif datatype == StreamType.code:
                is_undo = field == EVENT and value[1:2] == (UNDO,)
                if is_undo and (parse_dot(value[-1]) or 0) in self._sources:
                    yield Copy(space, datatype, key, dot)
            elif datatype == DocumentType.code:
                if UNDOES in segment.stamp.metadata:
                    yield Copy(space, datatype, key)
            elif value is False and _is_element(datatype, field):
                if any(map(self._sources.__contains__, superseded)):
                    yield Copy(space, datatype, key, field)

    def _is_derived_from_source(self, space: SpaceName, key: str, value: Any) -> bool:
        """Return whether a register holds a task, result or summary derived from a source key."""
        if is_summary(value):
            return MARKED not in value and (space, StreamType.code, stream_of(key)) in self.keys
        return self._is_of_sought_task(space, key, value)


def _may_be_copied(segment: Segment) -> bool:
    if not segment.space or segment.space in HIDDEN_SPACES or segment.values is None:
        return False
    is_task = segment.datatype == REGISTER and segment.space[-1] == SPACE_LABEL
    return is_task or segment.datatype in _COPIED_IN_PLACE


def _is_element(datatype: int, field: Field | None) -> bool:
    """Return whether a field is an element of a remove-wins set, which may be a map's member."""
    member = parse_field(field) if datatype == MapType.code and field is not None else None
    return RemoveWinsSet.code in (datatype, member and member.datatype)
