"""Decides what an exported claim replaces of a fact that the memory holds already.

A record repeats a write, so its operation would replace all claims, as an undo does. But its author
has not read this memory's claims: it is a statement (see ``crdt.succession``). It corrects only an
earlier version of itself that an import has written. Siblings replace only such versions, and only
if one of them is upcoming. An edited record is its editor's correction.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

from crdtmem.api.session import MemoryProtocol
from crdtmem.api.transfer.export import record_options
from crdtmem.api.transfer.importing.records import RecordRow
from crdtmem.api.transfer.importing.stored_keys import StoredKeys
from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM, checked_claim
from crdtmem.crdt.entries import ORIGIN, parse_dot, unpack_dot
from crdtmem.crdt.facts.findings import FINDING
from crdtmem.crdt.succession import has_same_value, is_earlier, is_outdated, lifetime
from crdtmem.replica.read_results import EntryView, Reading

_MOST_SIBLINGS: Final = 1_000
"""The claims of one fact that are carried over from one part of an export to the next."""


class HeldFacts:
    """Compares the records of one import. An export has each fact's labels behind its claims."""

    def __init__(self, memory: MemoryProtocol, stored: StoredKeys) -> None:
        self._memory = memory
        self._stored = stored
        self._outdated: SpaceKey | None = None
        self._siblings: dict[SpaceKey, list[RecordRow]] = {}
        self._unfinished: list[RecordRow] = []

    def note(self, rows: list[RecordRow]) -> None:
        """Note the next records of the export, also those that were imported before."""
        self._siblings = {}
        for row in (*self._unfinished, *rows):
            if row.code == FACT and row.record.get("sibling") and _claim_in(row) is not None:
                self._siblings.setdefault((row.space, row.key), []).append(row)
        last = self._siblings.get((rows[-1].space, rows[-1].key), []) if rows else []
        # The further claims of the last fact may be among the next records.
        self._unfinished = last[-_MOST_SIBLINGS:] if last and last[-1] is rows[-1] else []

    async def merged(self, row: RecordRow) -> RecordRow | None:
        """Return a row with the claims that it replaces; ``None`` if its claim is outdated."""
        record = row.record
        if row.code != FACT or row.is_overwritten:
            return row
        if (stated := _claim_in(row)) is None:
            return None if self._outdated == (row.space, row.key) and not row.is_edited else row
        self._outdated = None
        siblings = self._siblings.get((row.space, row.key), [])
        is_timeline = any(self._time_of(_claim_in(one)) for one in siblings) and not row.is_edited
        if (record.get("sibling") and not is_timeline) or FINDING in record.get("metadata", ()):
            return row
        if not await self._stored.holds(row.space, FACT, row.key):
            return row
        claim = checked_claim(stated)
        held = _claims_in(await self._memory.read(row.space, FACT, row.key))
        if row.is_edited:
            return _replacing(row, held)
        if record.get("sibling"):
            listed = [record_options(one.record).metadata.get(ORIGIN) for one in siblings]
            gone = [one for one in held if one.metadata.get(ORIGIN) not in listed]
            gone = [] if row in self._unfinished else gone
            return _replacing(row, [one for one in gone if _is_corrected(one, row, claim)])
        others = [one for one in held if not _is_corrected(one, row, claim)]
        trusted = [one for one in others if one.trust >= record.get("trust", 0)]
        if any(_has_taken_over(one, row, claim, self._memory.now_us()) for one in trusted):
            self._outdated = row.space, row.key
            return None
        staying = {
            one.dot
            for one in others
            if _stays(one, row, claim) or self._time_of(one.value) != self._time_of(claim)
        }
        return _replacing(row, [one for one in held if one.dot not in staying]) if staying else row

    def _time_of(self, claim: Any) -> int:
        """Return when an upcoming claim begins; 0 for any other."""
        begin_us = claim.get("valid_at_us") if type(claim) is dict else None
        return begin_us if type(begin_us) is int and begin_us > self._memory.now_us() else 0


def _claim_in(row: RecordRow) -> Any:
    changes = row.record["arguments"][0] if row.record["arguments"] else None
    return changes.get(CLAIM) if type(changes) is dict else None


def _replacing(row: RecordRow, claims: list[EntryView]) -> RecordRow:
    dots = [parse_dot(one.dot) for one in claims]
    return replace(row, replaced=frozenset(dot for dot in dots if dot is not None))


def _claims_in(reading: Reading) -> list[EntryView]:
    """Return the entries of a fact without its labels."""
    claims = reading.value.get("claims", [reading.value]) if reading.exists else []
    dots = {claim["dot"] for claim in claims}
    return [one for one in reading.siblings if one.dot in dots]


def _is_corrected(held: EntryView, row: RecordRow, claim: dict[str, Any]) -> bool:
    """Return whether a held claim was imported from an earlier export of a record's fact."""
    origin = parse_dot(held.metadata.get(ORIGIN))
    if origin is None or held.value.get("created_at_us") != claim.get("created_at_us"):
        return False
    replica = unpack_dot(origin).replica
    return not any(unpack_dot(dot).replica == replica and dot < origin for dot in row.dots[:1])


def _has_taken_over(held: EntryView, row: RecordRow, claim: dict[str, Any], now_us: int) -> bool:
    """Return whether a held claim is about a later time than a record's.

    A record without ``valid_at`` held when it was written. The time of an imported claim is that of
    its import, so it does not show which of the two was written first.
    """
    if is_outdated(claim, held.value, held.physical_us, now_us):
        return True
    written_us = row.record.get("time_us")
    if "valid_at_us" in claim or type(written_us) is not int or has_same_value(claim, held.value):
        return False
    unknown_us = written_us if ORIGIN in held.metadata else held.physical_us
    return bool(written_us < held.value.get("valid_at_us", unknown_us) <= now_us)


def _stays(held: EntryView, row: RecordRow, claim: dict[str, Any]) -> bool:
    """Return whether a held claim is later, or has the value from another source or for longer."""
    if is_earlier(claim, held.value, held.physical_us):
        return True
    lasts_longer = lifetime(held.expires_at_us) > lifetime(row.record.get("expires_at_us"))
    is_of_other = held.value.get("source") != claim.get("source")
    return has_same_value(claim, held.value) and (lasts_longer or is_of_other)
