"""Reads the exports of version 0.1.0, and recognises what that version has imported.

Its exports have no digests of their records and no shares of their counters. They may have records
of the audit log, and the extent of a document's compacted update.

Its imports left neither markers nor notes. They are recognised by the origin dots in the entries
and history of a key, and by the values that they wrote. Otherwise an import would repeat them.
"""

from __future__ import annotations

from typing import Any, Final

from crdtmem.api.session import MemoryProtocol
from crdtmem.api.transfer.export import (
    Record,
    amount_of,
    check_record,
    counted_by,
    digest_of,
    from_json,
    kind_of,
    operation_names,
    to_json,
)
from crdtmem.api.transfer.importing.events import ImportEvent, label
from crdtmem.api.transfer.importing.planning import plan
from crdtmem.api.transfer.importing.records import RecordRow
from crdtmem.api.transfer.importing.stored_keys import StoredKeys
from crdtmem.crdt.batch import KeyPlace, SpaceKey, SpaceName
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.codes import FACT, LOG, MAP, REGISTER
from crdtmem.crdt.entries import ORIGIN, parse_dot, unpack_dot
from crdtmem.crdt.policy import AUDIT_SPACE, SYSTEM_SPACE
from crdtmem.errors import LimitExceeded
from crdtmem.replica.transaction import Operation

_VERSIONS_PER_PAGE: Final = 5_000
_HISTORY_PAGES: Final = 20


# ------------------------------------------------------------------ exports


def is_audit_record(body: dict[str, Any]) -> bool:
    """Return whether an unchecked record is of the audit log, which no import may write."""
    return bool(body["space"] == [*AUDIT_SPACE])


def read_record(body: Any) -> Record:
    """Return the record of a JSON value, without an update's extent. Raises ``InvalidValue``."""
    record = check_record(from_json(body))
    arguments = record["arguments"]
    if kind_of(record) == "document" and "update" in operation_names(record):
        return {**record, "arguments": arguments[: 1 if record["type"] == "document" else 4]}
    return record


def assumed_shares(row: RecordRow) -> dict[str, tuple[int, int]]:
    """Return the ``cluster_shares`` of a counter whose record lists none.

    The whole amount is attributed to the origin of its latest write.
    """
    replica = unpack_dot(row.dots[-1]).replica
    return {f"{replica:016x}": (amount_of(row.record), _time_of(row.record))}


# ------------------------------------------------------------------ unmarked imports


def missing_operations(operations: list[Operation]) -> list[Operation]:
    """Return what an unmarked import has left out of an event's operations: only its fact."""
    return [step for step in operations if step.datatype == FACT]


class UnmarkedImports:
    """Finds the events that were imported into a memory without a marker or a note.

    ``space`` is the space of the import.
    """

    def __init__(self, memory: MemoryProtocol, space: SpaceName, stored: StoredKeys) -> None:
        self._memory = memory
        self._space = space
        self._stored = stored
        self._logs: dict[SpaceKey, frozenset[str]] = {}
        self._origins: tuple[KeyPlace | None, frozenset[str]] = (None, frozenset())
        self._marked: KeyPlace | None = None

    def note_marked(self, row: RecordRow) -> None:
        """Note that a record has a marker or a note, so that its key need not be read."""
        self._marked = row.space, row.code, row.key

    async def was_imported(self, row: RecordRow) -> bool:
        """Return whether an entry of a record's key, present or replaced, has its dot as origin."""
        place = (row.space, row.code, row.key)
        if (
            not row.dots
            or row.is_edited
            or place == self._marked
            or not await self._stored.holds(*place)
        ):
            return False
        if self._origins[0] != place:
            self._origins = place, await self._origins_of(*place)
        return any(str(unpack_dot(dot)) in self._origins[1] for dot in row.dots)

    async def was_edited(self, row: RecordRow) -> bool:
        """Return whether a record without digests was edited after its export.

        The record is compared with the live entry that has its dot. If there is no such entry, the
        record counts as unedited.
        """
        stated = None if row.has_digests else _value_in(row.record)
        if stated is None or not await self._stored.holds(row.space, row.code, row.key):
            return False
        present = await self._stored.contents((row.space, row.code, row.key))
        held = [] if present is None else present.live_value_of(row)
        return bool(held) and digest_of(to_json(stated)) != digest_of(to_json(held[0]))

    async def _origins_of(self, space: SpaceName, code: int, key: str) -> frozenset[str]:
        """Return the origin dots in the entries and the history of a key."""
        found: set[Any] = set()
        is_whole = True
        try:
            reading = await self._memory.read(space, code, key)
            found |= {view.metadata.get(ORIGIN) for view in reading.siblings}
        except LimitExceeded:
            # The value is too large for one answer, but the history comes in pages.
            is_whole = False
        if not is_whole or (code != LOG and space != SYSTEM_SPACE):
            found |= {
                version.metadata.get(ORIGIN) for version in await self._versions(space, code, key)
            }
        return frozenset(origin for origin in found if type(origin) is str)

    async def _versions(self, space: SpaceName, code: int, key: str) -> list[Any]:
        """Return the versions of a key that the history holds, up to ``_HISTORY_PAGES`` pages."""
        versions: list[Any] = []
        after: str | None = None
        for _ in range(_HISTORY_PAGES):
            page = await self._memory.history(
                space, code, key, after=after, limit=_VERSIONS_PER_PAGE
            )
            versions += page.versions
            if (after := page.cursor) is None:
                break
        return versions

    async def counted_before(self, row: RecordRow) -> dict[str, Any]:
        """Return the amounts of a counter that were imported, by their origin, from the history."""
        found = counted_by(row.record)
        if found is None or not await self._stored.holds(row.space, row.code, row.key):
            return {}
        path, kind, operation = found
        member = None if path is None else [path, DATATYPES[kind].code]
        versions = [
            version
            for version in await self._versions(row.space, row.code, row.key)
            if version.field == member and not version.removed
        ]
        values = {version.dot: version.value for version in versions}
        tally: dict[str, Any] = {}
        for version in versions:
            origin = parse_dot(version.metadata.get(ORIGIN))
            if origin is None:
                continue
            before = next((values[dot] for dot in version.superseded or () if dot in values), [0])
            moved = [_column(version.value, n) - _column(before, n) for n in range(3)]
            if kind == "bounded_counter":
                amount = moved[2 if operation == "consume" else 0]
            else:
                amount = moved[0] - moved[1]
            if amount:
                source = f"{unpack_dot(origin).replica:016x}"
                # The same record is recognised by its dot, a later one by its time.
                same = str(unpack_dot(origin)) == row.record.get("dot")
                tally[source] = [amount, _time_of(row.record) if same else 0]
        return tally

    async def compare(self, event: ImportEvent) -> str:
        """Compare an event with the value at its place: ``same``, ``other``, or ``nothing``."""
        body, source = event.body, event.source
        if event.shape == "turn":
            return await self._compare_turn(event)
        if event.shape in ("message", "chat"):
            first = plan(event, self._space)[0]
            if not await self._stored.holds(self._space, LOG, first.key):
                return "nothing"
            place = (self._space, first.key)
            if place not in self._logs:
                self._logs[place] = await self._digests_of(first.key)
            return "same" if digest_of(first.arguments[0]) in self._logs[place] else "other"
        if event.shape == "object":
            key = f"object:{source}:{event.line}"
            if await self._stored.holds(self._space, REGISTER, key):
                if (await self._memory.read(self._space, REGISTER, key)).value == body:
                    return "same"
        return "nothing"

    async def _digests_of(self, log: str) -> frozenset[str]:
        """Return digests of a log's entries; empty if the log is too large for one answer."""
        try:
            reading = await self._memory.read(self._space, LOG, log)
        except LimitExceeded:
            return frozenset()
        return frozenset(map(digest_of, reading.value))

    async def _compare_turn(self, event: ImportEvent) -> str:
        body = event.body
        key = f"fact:{event.source}:{label(event, 'id')}"
        if not await self._stored.holds(self._space, MAP, key):
            return "nothing"
        held = (await self._memory.read(self._space, MAP, key)).value or {}
        if str(held.get("session", "0")) != label(event, "session", "0"):
            return "nothing"
        return "same" if held.get("text") == body["text"] else "other"


def _value_in(record: dict[str, Any]) -> Any:
    """Return the value that a record writes, for comparison with a stored entry.

    Returns ``None`` for operations that store no plain value, such as those of counters and sets.
    """
    kind, operation, arguments = record["type"], record["operation"], record["arguments"]
    if kind == "fact" and arguments and type(arguments[0]) is dict and len(arguments[0]) == 1:
        ((name, change),) = arguments[0].items()
        return (
            change
            if name == "claim" or type(change) is not dict
            else next(iter(change.values()), None)
        )
    is_plain = kind in ("register", "multi_value", "log") or (kind, operation) == ("map", "set")
    return arguments[-1] if is_plain and arguments else None


def _time_of(record: dict[str, Any]) -> int:
    """Return the time of a record, 0 if it has none in microseconds."""
    time_us = record.get("time_us")
    return time_us if type(time_us) is int else 0


def _column(total: Any, column: int) -> int:
    """Return one amount of a running total, in which trailing zeros are left out."""
    amount = total[column + 1] if len(total) > column + 1 else 0
    return amount if type(amount) is int else 0
