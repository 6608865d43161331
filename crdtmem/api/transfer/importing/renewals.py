"""Plans the writes for known records whose source has prolonged them since their last import.

A prolongation keeps the dot of its entry, so a later export has the same record with a later
expiry. Such a record is written again in place of its copy, which prolongs nothing else. A log's
order would change by that, so a log is prolonged as a whole, as it was at its source.

A copy that has expired meanwhile is written again too. One that was deleted or replaced stays so,
and so does one of which the history does not tell.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final, NamedTuple

from crdtmem.api.past_prolongations import read_prolongations
from crdtmem.api.session import MemoryProtocol
from crdtmem.api.transfer.export import kind_of, record_options
from crdtmem.api.transfer.importing.records import RecordRow, operation_id_of
from crdtmem.api.versions import Version
from crdtmem.crdt.batch import KeyPlace
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.codes import LOG, REGISTER
from crdtmem.crdt.entries import ORIGIN, SUBJECTS, parse_dot, unpack_dot
from crdtmem.crdt.prolonging import PastProlongations
from crdtmem.crdt.subjects import with_persons
from crdtmem.errors import LimitExceeded
from crdtmem.replica.read_results import EntryView
from crdtmem.replica.transaction import Operation, Transaction

_PAGE: Final = 2_000


class _Copy(NamedTuple):
    """The entry that a record has here."""

    dot: str
    ends_us: int | None


type _Copies = dict[Any, _Copy]
"""Entries by their own dots, and by those from which they were imported."""


class Renewals:
    """Compares known records with their copies; it keeps what it has read of the latest key."""

    def __init__(self, memory: MemoryProtocol) -> None:
        self._memory = memory
        self._place: KeyPlace | None = None
        self._live: _Copies = {}
        self._past: _Copies | None = None
        # The end to which a planned transaction prolongs the key as a whole.
        self._prolonged_us = 0

    async def transaction(self, row: RecordRow) -> Transaction | None:
        """Return the write that gives a known record its later end, ``None`` if there is none."""
        until_us = row.record.get("expires_at_us")
        if until_us is None or until_us <= self._memory.now_us() or not _can_be_prolonged(row):
            return None
        copy = await self._copy_of(row)
        if copy is None or copy.ends_us is None or copy.ends_us >= until_us:
            return None
        place, record = (row.space, row.code, row.key), row.record
        transaction = Transaction(author=record.get("author", ""), trust=record.get("trust", 0))
        transaction.operation_id = operation_id_of(["renewal", *place, row.dots[-1], until_us])
        options, is_log = record_options(record), kind_of(record) == "log"
        if is_log and copy.ends_us > self._memory.now_us():
            if until_us <= self._prolonged_us:
                return None
            self._prolonged_us = until_us
            transaction.metadata = with_persons({}, options.metadata.get(SUBJECTS, ()))
            transaction.add(Operation(*place, "prolong", (until_us,)))
            return transaction
        if not is_log:
            options = replace(options, observed=frozenset({parse_dot(copy.dot) or 0}))
        transaction.add(Operation(*place, record["operation"], (*record["arguments"],), options))
        return transaction

    async def _copy_of(self, row: RecordRow) -> _Copy | None:
        """Return the entry of a record, if it is live or has only expired."""
        place, dots = (row.space, row.code, row.key), [str(unpack_dot(dot)) for dot in row.dots]
        if place != self._place:
            self._live = await _live_copies(self._memory, place)
            self._place, self._past, self._prolonged_us = place, None, 0
        copies = self._live
        if copies.keys().isdisjoint(dots):
            if self._past is None:
                self._past = await _past_copies(self._memory, place)
            copies = self._past
        return next((copies[dot] for dot in dots if dot in copies), None)


def _can_be_prolonged(row: RecordRow) -> bool:
    kind = DATATYPES_BY_CODE[row.code]
    return "prolong" in kind.operations and not (row.is_edited or row.is_overwritten)


def _names_of(entry: EntryView) -> list[str]:
    origin = entry.metadata.get(ORIGIN)
    return [entry.dot, origin] if type(origin) is str else [entry.dot]


async def _live_copies(memory: MemoryProtocol, place: KeyPlace) -> _Copies:
    """Return the entries that a key shows; none if they are too many for one answer."""
    try:
        entries = (await memory.read(*place)).siblings
    except LimitExceeded:
        return {}
    found = {name: _Copy(one.dot, one.expires_at_us) for one in entries for name in _names_of(one)}
    if place[1] == REGISTER and len(entries) > 1:
        # An export of this memory has merged values as one, with the last of their ends.
        last_us = max([one.expires_at_us or 0 for one in entries])
        found |= {one.dot: _Copy(one.dot, last_us) for one in entries if one.expires_at_us}
    return found


async def _past_copies(memory: MemoryProtocol, place: KeyPlace) -> _Copies:
    """Return the expiring entries in a key's history that nothing but their end has taken away."""
    past = _KeyPast(await read_prolongations(memory, place), is_log=place[1] == LOG)
    after: str | None = None
    while True:
        page = await memory.history(*place, after=after, limit=_PAGE)
        for version in page.versions:
            past.add(version)
        if (after := page.cursor) is None:
            return past.copies(memory.now_us(), has_gap=bool(page.missing))


class _KeyPast:
    """Follows the expiring entries of a key through its versions."""

    def __init__(self, prolongations: PastProlongations, *, is_log: bool) -> None:
        self._prolongations, self._is_log = prolongations, is_log
        # By dot, the ends of the entries that nobody has deleted or replaced.
        self._ends_us: dict[str, int] = {}
        self._removed: set[str] = set()
        self._by_field: dict[str, list[str]] = {}
        # The dot of the last entry under each of its names.
        self._latest: dict[str, str] = {}

    def add(self, version: Version) -> None:
        """Add the next version."""
        ends_us, superseded = self._ends_us, version.superseded or ()
        for dot in ends_us.keys() & superseded:
            if version.removed and version.physical_us >= ends_us[dot]:
                self._removed.add(dot)
            else:
                del ends_us[dot]
        if version.removed:
            self._prolongations.note_removal({parse_dot(dot) or 0 for dot in superseded})
            return
        self._latest |= dict.fromkeys(_names_of(version), version.dot)
        if not self._is_log:
            # A write has nothing to supersede where it follows an expired entry.
            beside = [dot for dot in self._by_field.get(repr(version.field), ()) if dot in ends_us]
            for dot in beside:
                if ends_us[dot] <= version.physical_us:
                    del ends_us[dot]
            self._by_field[repr(version.field)] = [*beside, version.dot]
        if version.expires_at_us is not None:
            written = parse_dot(version.dot) or 0, version.metadata, version.expires_at_us
            ends_us[version.dot] = self._prolongations.end_us(*written)

    def copies(self, now_us: int, *, has_gap: bool) -> _Copies:
        """Return the entries that are left, but none that a delete within a gap could hide.

        A log's entry that has not ended is only prolonged, which brings no deleted one back.
        """
        return {
            name: _Copy(dot, ends_us)
            for name, dot in self._latest.items()
            if (ends_us := self._ends_us.get(dot)) is not None
            and (not has_gap or dot in self._removed or (self._is_log and ends_us > now_us))
        }
