"""Reads the versions of a key, and plans what an undo does with it.

A key with many versions is read twice: first since the moment, to see which fields the author has
written, then from the beginning, but keeping only these. Events replace nothing, so a stream in
which the author has only published is read since the moment both times.

An entry that was removed within a gap of the history still looks live among the versions. So the
state is read too, where such an entry could change the plan.

Versions show the expiry that they were written with. So a key with an expiry has its prolongations
read too, and the plan sees each version with its latest expiry.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from crdtmem.api.backend import Backend
from crdtmem.api.past_prolongations import read_prolongations
from crdtmem.api.undo.claims import ClaimHistory
from crdtmem.api.undo.copies import as_merge_of_adds, leave_out_copies
from crdtmem.api.undo.counters import CounterHistory
from crdtmem.api.undo.facts import as_caused, plan_fact
from crdtmem.api.undo.places import FieldHistory, UndoContext, plan_field
from crdtmem.api.undo.streams import PublishedEvents, plan_attributes
from crdtmem.api.undo.topics import TopicHistory
from crdtmem.api.undo.writes import AuthorWrites, NotUndone, UndoPlan, dot_of, new_plan, origin_of
from crdtmem.api.versions import Version, with_labels_removed_by_deleter
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.base import element_field
from crdtmem.crdt.datatypes.bounded import BoundedCounterType
from crdtmem.crdt.datatypes.document import DocumentType
from crdtmem.crdt.datatypes.fact import CLAIM, FactType
from crdtmem.crdt.datatypes.log import LogType
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import parse_field
from crdtmem.crdt.datatypes.running_totals import RunningTotals
from crdtmem.crdt.datatypes.set import AddWinsSet, RemoveWinsSet
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import ORIGIN, UNDOES, Field, pack_dot, parse_dot
from crdtmem.crdt.facts.findings import is_team_space
from crdtmem.crdt.prolonging import PastProlongations
from crdtmem.crdt.streams.fields import EVENT
from crdtmem.errors import HistoryGap, LimitExceeded
from crdtmem.replica.log_page import cursor_text
from crdtmem.replica.place_operations import Place

if TYPE_CHECKING:
    from crdtmem.api.undo.documents import DocumentHistory

_PAGE: Final = 1_000
_LONG_PAGE: Final = 2_000
"""A version takes about 3 KB while its page is built and sent."""

_BY_FIELD: Final = frozenset({AddWinsSet.code, RemoveWinsSet.code, MapType.code, LogType.code})
"""Datatypes whose keys may have a million fields, which do not depend on each other."""


class NewGap(Exception):
    """The node got a snapshot since the keys were found, or the client uses another node."""


class KeyPlanner:
    """Reads the versions of one key, and plans the undo of the author's writes to it."""

    def __init__(self, space: SpaceName, datatype: int, key: str, writes: AuthorWrites) -> None:
        self._whole = Place(space, key, None, datatype)
        self._writes = writes
        self._fields: dict[Place, dict[Field, FieldHistory]] = {}
        self._counted: dict[Place, CounterHistory] = {}
        self._edited: dict[Place, DocumentHistory] = {}
        self._published = PublishedEvents(writes)
        self._budgets: set[Place] = set()
        # By log and the first dot of an entry: the field to which an undo has returned it.
        self._returned: dict[tuple[Place, str], FieldHistory] = {}

    @property
    def is_slow(self) -> bool:
        """Whether ``plan`` may take long: for documents, and keys with many fields."""
        return bool(self._edited) or any(len(held) > _PAGE for held in self._fields.values())

    async def read(self, backend: Backend) -> None:
        """Read the versions of the key. Raises ``NewGap``, and ``HistoryGap`` at an older gap."""
        if await self._read_versions(backend):
            await self._drop_removed(backend)
        await leave_out_copies(backend, self._whole, self._fields)

    async def _read_versions(self, backend: Backend) -> bool:
        """Read the key's versions for the plan; return whether its history has a gap."""
        space, key, _, datatype = self._whole
        name, after = (space, datatype, key), None
        page = await backend.history(*name, limit=_PAGE)
        last_claim: Version | None = None
        wanted: set[Any] | None = None
        prolongations: PastProlongations | None = None
        if page.cursor is not None and datatype in _BY_FIELD:
            wanted = await self._written_fields(backend)
        elif page.cursor is not None and datatype == StreamType.code:
            events = {(self._whole, EVENT)}
            if await self._written_fields(backend) <= events:
                wanted = events
                page = await backend.history(*name, after=self._before_writes, limit=_LONG_PAGE)
        while True:
            self._require_no_new_gap(page.missing)
            if datatype == FactType.code:
                # A node does this only within one page.
                page = with_labels_removed_by_deleter(page, last_claim)
                last_claim = next((v for v in page.versions[::-1] if v.field == CLAIM), last_claim)
            if prolongations is None and any(one.expires_at_us for one in page.versions):
                prolongations = await read_prolongations(backend, name, self._writes.since_us)
            for version in page.versions:
                if prolongations is not None and version.removed:
                    prolongations.note_removal(
                        {parse_dot(d) or 0 for d in version.superseded or ()}
                    )
                if wanted is None or self._address(version) in wanted:
                    self._add(_prolonged(version, prolongations), page.missing)
            after = page.cursor
            if after is None:
                return bool(page.missing)
            page = await backend.history(*name, after=after, limit=_LONG_PAGE)

    def _require_no_new_gap(self, missing: list[list[int]]) -> None:
        """Raise ``NewGap`` unless the missing deltas are older than the period, or have expired."""
        known = self._writes.until.vector
        for replica, first, last in self._writes.unknown(missing):
            if first > 1 or last > known.get(replica, 0):
                raise NewGap

    async def _drop_removed(self, backend: Backend) -> None:
        """Drop the entries older than ``since_us`` that the key no longer holds.

        The versions that removed them are missing from the history, so the replay still has them as
        live.
        """
        places: list[FieldHistory | DocumentHistory] = [*self._edited.values()]
        places += [held for fields in self._fields.values() for held in fields.values()]
        doubtful = [
            (held, version)
            for held in places
            for version in held.live.values()
            if version.physical_us < self._writes.since_us
        ]
        if not doubtful:
            return
        space, key, _, datatype = self._whole
        try:
            live = {entry[0] for entry in (await backend.read(space, datatype, key)).entries}
        except LimitExceeded as error:
            raise HistoryGap("the key is too large to compare with its versions") from error
        for held, version in doubtful:
            if dot_of(version) not in live:
                held.drop(version.dot)

    @property
    def _before_writes(self) -> str:
        """A cursor before all versions since the moment: no order precedes the time of writing."""
        return cursor_text(max(0, self._writes.since_us - 1), pack_dot(1, 1))

    async def _written_fields(self, backend: Backend) -> set[Any]:
        """Return the fields that the author has written since the moment."""
        space, key, _, datatype = self._whole
        found: set[Any] = set()
        after: str | None = self._before_writes
        while after is not None:
            page = await backend.history(space, datatype, key, after=after, limit=_LONG_PAGE)
            self._require_no_new_gap(page.missing)
            found.update(
                self._address(version)
                for version in page.versions
                if self._writes.include(version) or _may_restore(version)
            )
            after = page.cursor
        return found

    def _address(self, version: Version) -> Any:
        """Return what a version must be read with: its field, or its counter or document."""
        place, field = self._place_of(version)
        return (place, field) if _is_plain(place) else place

    def _place_of(self, version: Version) -> tuple[Place, Field | None]:
        space, key, _, datatype = self._whole
        kind = DATATYPES_BY_CODE[datatype]
        if datatype == MapType.code:
            member = parse_field(element_field(version.field))
            if member is not None and member.datatype in DATATYPES_BY_CODE:
                return Place(space, key, member.path, member.datatype), member.field
        if not kind.nested:
            return self._whole, None
        if datatype in (LogType.code, DocumentType.code):
            dot = parse_dot(version.field) if type(version.field) is str else None
            return self._whole, dot_of(version) if dot is None else dot
        return self._whole, element_field(version.field)

    def _add(self, version: Version, missing: list[list[int]]) -> None:
        place, field = self._place_of(version)
        kind = DATATYPES_BY_CODE[place.datatype]
        if isinstance(kind, BoundedCounterType):
            if self._writes.include(version):
                self._budgets.add(place)
        elif isinstance(kind, RunningTotals):
            self._counted.setdefault(place, CounterHistory(self._writes)).add(version, missing)
        elif isinstance(kind, DocumentType):
            # Imported here, so that an undo without documents does not load pycrdt.
            from crdtmem.api.undo.documents import DocumentHistory

            self._edited.setdefault(place, DocumentHistory(self._writes)).add(version, missing)
        elif field == EVENT and isinstance(kind, StreamType):
            self._published.add(version)
        else:
            name: Any = field
            if isinstance(kind, FactType) and is_team_space(place.space):
                claims = self._fields.setdefault(place, {CLAIM: TopicHistory(self._writes)})[CLAIM]
                assert isinstance(claims, TopicHistory)
                claims.note_undo(version)
            history = ClaimHistory if isinstance(kind, FactType) and name == CLAIM else FieldHistory
            held = self._fields.setdefault(place, {}).setdefault(name, history(self._writes))
            if isinstance(kind, FactType):
                version = as_caused(version, self._fields[place], self._writes)
            if place.datatype == LogType.code and _may_restore(version) and not version.removed:
                # What returns to a log is a new entry, at its end.
                origin = place, origin_of(version)
                before = self._returned.get(
                    origin, self._fields[place].get(parse_dot(origin[1]) or 0)
                )
                if before is not None and held.take_over(version, before):
                    self._returned[origin] = held
                    return
            held.add(as_merge_of_adds(version, place, held, self._writes.author), missing)

    def plan(self, by: UndoContext, replica: int, draw_number: Callable[[], int]) -> UndoPlan:
        """Return what is to be done with the key.

        ``draw_number`` returns random numbers, for the client ids of documents.
        """
        plan = new_plan()
        for place, fields in self._fields.items():
            kind = DATATYPES_BY_CODE[place.datatype]
            if isinstance(kind, FactType):
                plan_fact(fields, place, by, plan)
            elif isinstance(kind, StreamType):
                plan_attributes(fields, place, by, plan)
            else:
                for field, held in fields.items():
                    plan_field(held, place, field, by, plan)
        for place, counted in self._counted.items():
            counted.plan(place, by, plan)
        for place, edited in self._edited.items():
            from crdtmem.crdt.datatypes.yjs_updates import client_id

            client = client_id(
                replica, (*place.space, place.key, *(place.path or ())), draw_number()
            )
            edited.plan(place, by, client, plan)
        for place in self._budgets:
            shown = None if place.path is None else list(place.path)
            plan.left.append(NotUndone(shown, "a budget is corrected with mint and burn"))
        self._published.plan(self._whole, by, plan)
        return plan


def _prolonged(version: Version, prolongations: PastProlongations | None) -> Version:
    """Return a version with its latest expiry."""
    if prolongations is None or version.expires_at_us is None:
        return version
    ends_us = prolongations.end_us(dot_of(version), version.metadata, version.expires_at_us)
    return version if ends_us == version.expires_at_us else replace(version, expires_at_us=ends_us)


def _may_restore(version: Version) -> bool:
    """Return whether a version is of an undo, or is an entry that a replica has put back."""
    return UNDOES in version.metadata or (ORIGIN in version.metadata and not version.author)


def _is_plain(place: Place) -> bool:
    """Return whether the fields of a place do not depend on each other."""
    kind = DATATYPES_BY_CODE[place.datatype]
    return not isinstance(kind, RunningTotals | DocumentType)
