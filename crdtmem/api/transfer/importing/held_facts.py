"""Decides what an exported claim replaces of a fact that the memory holds already.

A record repeats a write, so its operation would replace all claims, as an undo does. But its author
has not read this memory's claims: it is a statement (see ``crdt.succession``). It corrects only an
earlier version of itself that an import has written. Siblings replace nothing, and an edited record
is its editor's correction.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from crdtmem.api.session import MemoryProtocol
from crdtmem.api.transfer.importing.records import RecordRow
from crdtmem.api.transfer.importing.stored_keys import StoredKeys
from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM, checked_claim
from crdtmem.crdt.entries import ORIGIN, parse_dot, unpack_dot
from crdtmem.crdt.facts.findings import FINDING
from crdtmem.crdt.succession import has_same_value, is_earlier, is_outdated, lifetime
from crdtmem.replica.read_results import EntryView, Reading


class HeldFacts:
    """Compares the records of one import. An export has each fact's labels behind its claims."""

    def __init__(self, memory: MemoryProtocol, stored: StoredKeys) -> None:
        self._memory = memory
        self._stored = stored
        self._outdated: SpaceKey | None = None

    async def merged(self, row: RecordRow) -> RecordRow | None:
        """Return a row with the claims that it replaces; ``None`` if its claim is outdated."""
        record = row.record
        if row.code != FACT or row.is_overwritten:
            return row
        changes = record["arguments"][0] if record["arguments"] else None
        if type(changes) is not dict or CLAIM not in changes:
            return None if self._outdated == (row.space, row.key) and not row.is_edited else row
        self._outdated = None
        if record.get("sibling") or FINDING in record.get("metadata", ()):
            return row
        if not await self._stored.holds(row.space, FACT, row.key):
            return row
        claim = checked_claim(changes[CLAIM])
        held = _claims_in(await self._memory.read(row.space, FACT, row.key))
        if row.is_edited:
            return _replacing(row, held)
        others = [one for one in held if not _is_corrected(one, row, claim)]
        trusted = [one for one in others if one.trust >= record.get("trust", 0)]
        if any(_has_taken_over(one, row, claim, self._memory.now_us()) for one in trusted):
            self._outdated = row.space, row.key
            return None
        if not (staying := {one.dot for one in others if _stays(one, row, claim)}):
            return row
        return _replacing(row, [one for one in held if one.dot not in staying])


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
