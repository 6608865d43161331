"""Plans the transactions of an import, without events that were imported before in any region.

Each imported event leaves a *marker*: a register in the space ``crdtmem/imports``, written by the
same transaction. Its key is a digest of the event's identity, its value a digest of the content. So
a repeated import changes nothing, from any node and after any number of other writes.

An exported record is identified by its dot. The records of a transaction share one register, a
*note*, unless they were edited or are being restored: see ``api.transfer.import_notes``. In its own
cluster a record needs no marker: if the memory has joined the dot, it holds the record, or the
record was replaced since. A record that was edited since its export is new: its content is part of
its identity. Of a counter, only the difference to the amount imported before is counted; a map
holds that amount per cluster, with the time up to which it counts.

``old_forms`` recognises the imports that have neither markers nor notes. ``renewals`` finds the
known records that have a later expiry now.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from cachetools import FIFOCache

from crdtmem.api.covered_spaces import without_group
from crdtmem.api.facts.placing import place_statement
from crdtmem.api.langgraph.item_spaces import space_of
from crdtmem.api.session import MemoryProtocol
from crdtmem.api.shards.tenants import concerning, placement_of, tenant_of
from crdtmem.api.transfer.export import (
    PARTS,
    admission_key,
    counted_by,
    counter_key,
    detect_record_edits,
    record_options,
)
from crdtmem.api.transfer.import_notes import (
    BEFORE_NOTES,
    NOTE,
    NOTE_OF_OTHERS,
    NOTE_OF_STREAM,
    ContentDigests,
    Note,
    operation_id_of_note,
    pack_event_digests,
    unpack_note,
)
from crdtmem.api.transfer.importing.event_copies import EventCopies
from crdtmem.api.transfer.importing.events import (
    ImportEvent,
    located_error,
    locating_errors,
    refuse,
)
from crdtmem.api.transfer.importing.formats import source_of
from crdtmem.api.transfer.importing.held_facts import HeldFacts
from crdtmem.api.transfer.importing.old_forms import (
    UnmarkedImports,
    assumed_shares,
    missing_operations,
    read_record,
)
from crdtmem.api.transfer.importing.planning import (
    APPENDED,
    author_of,
    content_of,
    identity_of,
    plan,
    without_counts,
)
from crdtmem.api.transfer.importing.records import (
    RecordRow,
    amount_added_by_edit,
    cluster_shares,
    counter_transaction,
    digest,
    marker_keys,
    operation_id_of,
)
from crdtmem.api.transfer.importing.renewals import Renewals
from crdtmem.api.transfer.importing.stored_keys import StoredKeys
from crdtmem.api.transfer.importing.teams import TeamMoves
from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.datatypes.codes import FACT, MAP, REGISTER
from crdtmem.crdt.datatypes.fact import CLAIM, scopes_in
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.entries import ORIGIN, SEQUENCE_MASK, SUBJECTS, parse_dot, unpack_dot
from crdtmem.crdt.facts.fact_ids import is_id_of_statement, successors
from crdtmem.crdt.facts.user_groups import group_of
from crdtmem.crdt.policy import IMPORTS_SPACE, SYSTEM_SPACE, policy_key, policy_space
from crdtmem.crdt.policy_choices import with_named_schema
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.subjects import CHANGED_AT_SOURCE, changed_us
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import CrdtmemError, Forbidden, NotCovered
from crdtmem.replica.subjects.store_items import ROOT
from crdtmem.replica.transaction import Operation, Options, Transaction, check_space

_RECORDS_PER_TRANSACTION: Final = 100
_NAMED_BY_FILE: Final = ("turn", "message", "details", "object")
_RECENT: Final = 10_000
_NOTES_PER_PAGE: Final = 1_000
_EVENTS_PER_TURN: Final = 16
"""The number of events that are planned before an embedded memory does other work."""

_COLLECTIONS: Final = frozenset({"set", "set_remove_wins", "map", "log"})
_SAMPLE: Final = 64
_SOURCES: Final = 100
_PARTLY_IN_BACKUP: Final = "a counter that a restored backup holds in part (set it by hand)"
_OUTDATED: Final = "records of a fact that has a later value here (--restore writes them)"
_CATCH_UP_MS: Final = 5_000
"""The time to wait for writes of this cluster that have not been joined here."""


class Planned(NamedTuple):
    """A transaction to commit, and the events that it writes.

    If the memory refuses a transaction of several events, ``apart()`` returns one transaction for
    each.
    """

    transaction: Transaction
    events: list[ImportEvent]
    apart: Callable[[], list[Planned]] | None = None


@dataclass(slots=True)
class EventWrite:
    """The operations that import one event, and the marker that records the import.

    The marker is a register: ``key`` is its key, ``content`` its new value, and ``before`` its
    current value, ``None`` for an event that was never imported.
    """

    event: ImportEvent
    key: str
    before: str | None
    content: str
    operations: list[Operation]

    @property
    def author(self) -> str:
        """The author of the event."""
        return author_of(self.event)

    @property
    def can_be_batched(self) -> bool:
        """Whether the event can share a transaction: it is new, and appends or counts nothing."""
        return self.before is None and all(
            step.datatype not in APPENDED for step in self.operations
        )

    def plan_alone(self) -> Planned:
        """Return a transaction for this event alone."""
        identity = operation_id_of([self.key, self.before, self.content])
        transaction = Transaction(author=self.author, operation_id=identity)
        for operation in self.operations:
            transaction.add(operation)
        transaction.put(IMPORTS_SPACE, REGISTER, self.key, self.content)
        return Planned(transaction, [self.event])


@dataclass(slots=True)
class PlannedPart:
    """The planned transactions and the counts for some events of a file."""

    planned: list[Planned] = field(default_factory=list)
    known: int = 0
    deleted: int = 0
    """The known events whose key was deleted since."""
    adopted: int = 0
    """The planned events whose values existed already."""
    skipped: Counter[str] = field(default_factory=Counter)
    refused: list[CrdtmemError] = field(default_factory=list)
    """The errors of events of other products, which do not end the import."""
    noted: list[tuple[str, str]] = field(default_factory=list)
    """The events in notes: the key of the register that each would have, and its content."""


class ImportPlanner:
    """Plans the events of one file, in parts, without those that were imported before."""

    def __init__(
        self,
        memory: MemoryProtocol,
        space: SpaceName,
        *,
        redirect: bool,
        restore: bool,
        spread: bool = False,
        is_personal: bool = False,
    ) -> None:
        self._is_personal = is_personal
        self._memory = memory
        self._space = space
        self._redirect = redirect
        self._restore = restore
        self._spread = spread
        self._stored = StoredKeys(memory)
        self._held = HeldFacts(memory, self._stored)
        self._teams = TeamMoves()
        self.copies = EventCopies(memory)
        self._renewals = Renewals(memory)
        self._unmarked = UnmarkedImports(memory, space, self._stored)
        # The groups of the latest exported facts by their ids: only a claim names its user.
        self._groups = FIFOCache[str, SpaceName](_RECENT)
        self._joined: Context | None = None
        # The shards whose notes were read. Without shards there is only shard 0.
        self._shards: set[int] = set()
        self._absent: set[int] = set()
        # The id of the memory's cluster, read once writes are absent; ``None`` if it is not known.
        self._cluster: str | None = None
        self._replicas: set[str] = set()
        self._redirected: SpaceName | None = None
        # The contents of planned events by their markers, which cannot be read yet: those of the
        # latest parts, and those of the part that is being planned.
        self._recent = FIFOCache[str, str](_RECENT)
        self._of_part: dict[str, str] = {}
        # The claims of the latest planned facts by their ids, which cannot be read yet.
        self._claims = FIFOCache[str, dict[str, Any]](_RECENT)
        self._claimed: SpaceKey | None = None
        self._sources: dict[str, str] = {}
        # The dots of noted records by the space to which they were moved.
        self._noted: dict[SpaceName | None, DotBitmap] = {}
        self._has_markers = False
        self._planned: list[RecordRow] = []
        self._contents = ContentDigests()

    async def plan(self, events: list[ImportEvent]) -> PlannedPart:
        """Return the finalized transactions that write the new events.

        Raises the error of an event, with its position; then no event counts as planned.
        """
        self._planned, self._of_part = [], {}
        with concerning(await self._read_notes(events)):
            part = await self._plan(events)
        self._recent.update(self._of_part)
        for row in self._planned:
            self._note(row.target, row.dots)
        self._contents.update(pack_event_digests(part.noted))
        return part

    async def _plan(self, events: list[ImportEvent]) -> PlannedPart:
        part = PlannedPart()
        records: list[ImportEvent] = []
        remaining: list[ImportEvent] = []
        for event in events:
            if event.shape == "skipped":
                part.skipped[event.body["reason"]] += event.body["count"]
            elif event.shape == "refused":
                part.refused.append(event.body["error"])
            elif event.shape == "record":
                records.append(event)
            else:
                remaining.append(event)
        if records:
            await self._plan_records(records, part)
        if remaining:
            await self._plan_events(remaining, part)
        return part

    # ------------------------------------------------------------------ what the memory holds

    async def _read_markers(self, keys: Iterable[str]) -> dict[str, Any]:
        """Return the values of markers by key, ``None`` for those that do not exist."""
        listed = list(dict.fromkeys(keys))
        values = await self._memory.get_many(IMPORTS_SPACE, listed) if listed else []
        return dict(zip(listed, values, strict=True))

    async def _read_notes(self, events: list[ImportEvent]) -> list[SpaceName]:
        """Load the notes of earlier imports, once for each shard; return the spaces of the events.

        A note lists what one transaction has imported: see ``api.transfer.import_notes``. Like a
        marker, it lies on the shard of that transaction, so no other shard is needed.
        """
        written = [event for event in events if event.shape not in ("skipped", "refused")]
        spaces = list(dict.fromkeys(map(self._place_of, written)))
        placement = await placement_of(self._memory, spaces[0]) if spaces else None
        owned = {0 if placement is None else placement.owner(space): space for space in spaces}
        if placement is not None and self._joined is not None:
            with concerning(spaces):
                self._joined = self._joined.merge(await self._memory.joined())
        if not (unread := owned.keys() - self._shards):
            return spaces
        with concerning([owned[number] for number in unread]):
            first = await self._memory.keys(IMPORTS_SPACE, REGISTER, limit=1)
            self._has_markers |= bool(first) and first[0] < BEFORE_NOTES
            async for value in self._stored_notes(NOTE):
                note = unpack_note(value)
                self._note(note.space, {*note.origins, *note.dots})
            async for value in self._stored_notes(NOTE_OF_OTHERS):
                self._contents.update(value)
        self._shards |= unread
        return spaces

    async def _stored_notes(self, prefix: str) -> AsyncIterator[bytes]:
        """Yield the notes of earlier imports."""
        after = ""
        while keys := await self._memory.keys(
            IMPORTS_SPACE, REGISTER, prefix=prefix, after=after, limit=_NOTES_PER_PAGE
        ):
            for value in await self._memory.get_many(IMPORTS_SPACE, keys):
                yield value
            after = keys[-1]

    def _note(self, space: SpaceName | None, dots: Iterable[int]) -> None:
        self._noted.setdefault(space, DotBitmap()).update(dots)

    def _is_noted(self, row: RecordRow) -> bool:
        """Return whether a record is unedited and listed in the note of an earlier import."""
        noted = None if row.was_moved or row.is_edited else self._noted.get(row.target)
        return noted is not None and any(dot in noted for dot in row.dots)

    # ------------------------------------------------------------------ exported records

    async def _plan_records(self, events: list[ImportEvent], part: PlannedPart) -> None:
        """Plan exported records: group the new ones in transactions, and count the known ones."""
        rows = [self._row(event) for event in events]
        await self._wait_for_missing(rows)
        self._held.note(rows)
        held = await self._read_markers(key for row in rows for key in row.markers)
        group: list[RecordRow] = []
        for number, row in enumerate(rows, 1):
            if number % _EVENTS_PER_TURN == 0:
                await asyncio.sleep(0)
            self.copies.note(row)
            known = self._is_noted(row) or any(held[key] is not None for key in row.markers)
            if row.is_counted and row.dots:
                if await self._is_partly_in_backup(row):
                    part.skipped[_PARTLY_IN_BACKUP] += 1
                    continue
                counted = await self._count(row, is_known=known)
                if counted is not None:
                    part.planned.append(self._finalized(counted))
                else:
                    part.known += 1
                    part.deleted += await self._is_gone(row)
                continue
            if known:
                self._unmarked.note_marked(row)
            known = known or self._is_own(row) or await self._unmarked.was_imported(row)
            if known and await self._unmarked.was_edited(row):
                row = replace(
                    row,
                    is_edited=True,
                    markers=marker_keys(row.event, row.space, row.key, row.dots, is_edited=True),
                )
                known = any((await self._read_markers(row.markers)).values())
            if known and (renewal := await self._renewals.transaction(row)) is not None:
                part.planned += self._transactions_of(group)
                part.planned.append(self._finalized(Planned(renewal, [row.event])))
                group = []
                continue
            if known and row.space != SYSTEM_SPACE and not row.is_overwritten:
                is_gone = await self._is_gone(row)
                known = not (is_gone and self._restore)
                part.deleted += is_gone and known
            if known or await self._is_orphan(row):
                part.known += 1
                # A group ends at a known record, as it did in the region that imported that: then
                # both regions give the group the same operation id.
                part.planned += self._transactions_of(group)
                group = []
                continue
            with locating_errors(row.event):
                row = await self.copies.translated(row)
                merged = row if self._restore else await self._held.merged(row)
            if merged is None:
                part.skipped[_OUTDATED] += 1
                continue
            row = merged
            if group and (
                row.needs_own_transaction
                or group[-1].group != row.group
                or tenant_of(self._memory, group[-1].space) != tenant_of(self._memory, row.space)
            ):
                part.planned += self._transactions_of(group)
                group = []
            group.append(row)
            if row.needs_own_transaction or len(group) == _RECORDS_PER_TRANSACTION:
                part.planned += self._transactions_of(group)
                group = []
        part.planned += self._transactions_of(group)

    def _row(self, event: ImportEvent) -> RecordRow:
        """Check an exported record; return it with its target and its import registers."""
        with locating_errors(event):
            record = read_record(event.body)
            space, key = check_space(record["space"], self._memory.limits), record["key"]
            named = policy_space(key) if space == SYSTEM_SPACE else space
            if self._redirect and named is not None:
                if self._redirected and without_group(named) != without_group(self._redirected):
                    refuse(event, *several_spaces(named, self._redirected))
                self._redirected = named
                space, key = (
                    (SYSTEM_SPACE, policy_key(self._group_like(named) or self._space))
                    if space == SYSTEM_SPACE
                    else (self._place_of(event), key)
                )
        origin = (record.get("metadata") or {}).get(ORIGIN)
        dots = [dot for text in (record.get("dot"), origin) if (dot := parse_dot(text)) is not None]
        self._replicas |= {f"{unpack_dot(dot).replica:016x}" for dot in dots[:1]}
        edits = detect_record_edits(record)
        was_moved, is_edited = edits or (False, False)
        if counted_by(record) is not None:
            is_edited = amount_added_by_edit(record) != 0
        is_moved = was_moved or (list(space), key) != (record["space"], record["key"])
        has_digests = edits is not None or space == SYSTEM_SPACE
        if (renamed := self._teams.renamed(record, space)) is not record:
            record, key = renamed, renamed["key"]
        if (self._is_personal and space != SYSTEM_SPACE) or _is_about_person(record):
            # By this time the memory refuses what is older than an erasure of the person.
            metadata, time_us = record.get("metadata", {}), record.get("time_us")
            if type(time_us) is int:
                dated = {**metadata, CHANGED_AT_SOURCE: changed_us(metadata, time_us)}
                record = {**record, "metadata": dated}
        row = RecordRow(
            event, record, space, key, dots, [], is_moved, is_edited, has_digests, was_moved
        )
        if self._has_markers or self._restore or not row.can_use_note:
            row.markers = marker_keys(event, space, key, dots, is_edited=is_edited)
        return row

    def _is_own(self, row: RecordRow) -> bool:
        """Return whether a record is as it was exported, and this memory has joined its dot."""
        assert self._joined is not None
        is_new = row.is_moved or row.is_edited
        return not is_new and any(map(self._joined.vector.covers, row.dots))

    async def _wait_for_missing(self, rows: list[RecordRow]) -> None:
        """Wait for writes of this cluster that the records name and that are not joined yet."""
        if self._joined is None:
            self._joined = await self._memory.joined()
        vector = self._joined.vector
        missing: dict[int, int] = {}
        for dot in (dot for row in rows for dot in row.dots):
            replica = unpack_dot(dot).replica
            if replica in vector and replica not in self._absent and not vector.covers(dot):
                missing[replica] = max(missing.get(replica, 0), dot & SEQUENCE_MASK)
        if missing:
            try:
                await self._memory.wait_for(Context(missing), timeout_ms=_CATCH_UP_MS)
            except NotCovered:
                # A copied store may continue as another cluster, whose writes never arrive.
                self._absent |= missing.keys()
                self._cluster = await self._cluster_id()
            self._joined = self._joined.merge(await self._memory.joined())

    async def _cluster_id(self) -> str | None:
        """Return the id of the memory's cluster; ``None`` if its record may not be read."""
        own = self._memory.replica_id
        try:
            admission = (await self._memory.read(SYSTEM_SPACE, REGISTER, admission_key(own))).value
        except Forbidden:
            return None
        found = admission.get("cluster_id") if type(admission) is dict else None
        # A founder that has just started has no record yet, and gives its id to the cluster.
        return found if type(found) is str else f"{own:016x}"

    async def _is_gone(self, row: RecordRow) -> bool:
        """Return whether a record's key was deleted; with ``restore``, also if its element was."""
        place = (row.space, row.code, row.key)
        if not await self._stored.holds(*place):
            return True
        if not self._restore or row.record["type"] not in _COLLECTIONS:
            return False
        present = await self._stored.contents(place)
        return present is not None and not present.has_item_of(row)

    async def _is_orphan(self, row: RecordRow) -> bool:
        """Return whether a record labels a fact that was imported before, and deleted since."""
        if row.code != FACT or row.is_overwritten:
            return False
        changes = row.record["arguments"][0] if row.record["arguments"] else None
        if type(changes) is not dict or "claim" in changes:
            self._claimed = row.space, row.key
            return False
        return self._claimed != (row.space, row.key) and not await self._stored.holds(
            row.space, row.code, row.key
        )

    def _transactions_of(self, rows: list[RecordRow]) -> list[Planned]:
        """Return one transaction for all records, or one per record if any of them is invalid.

        So the error can name the invalid record.
        """
        if not rows:
            return []

        def apart() -> list[Planned]:
            return [self._finalized(self._transaction_of([row])) for row in rows]

        try:
            planned = self._finalized(self._transaction_of(rows))
        except CrdtmemError:
            return apart()
        return [planned._replace(apart=apart) if len(rows) > 1 else planned]

    def _finalized(self, planned: Planned) -> Planned:
        with locating_errors(planned.events[0]):
            planned.transaction.finalize(self._memory.limits)
        return planned

    def _transaction_of(self, rows: list[RecordRow]) -> Planned:
        """Return the transaction that writes some records."""
        record = rows[0].record
        transaction = Transaction(author=record.get("author", ""), trust=record.get("trust", 0))
        self._planned += [row for row in rows if row.can_use_note]
        if not self._restore and rows[0].can_use_note:
            origins = [row.dots[-1] for row in rows]
            note = Note(rows[0].target, origins, [row.dots[0] for row in rows]).packed()
            transaction.operation_id = operation_id_of_note(note)
            key = (NOTE_OF_STREAM if rows[0].is_event else NOTE) + transaction.operation_id.hex()
            transaction.put(IMPORTS_SPACE, REGISTER, key, note)
            if rows[0].is_plain:
                for row in rows:
                    transaction.put(row.space, row.code, row.key, row.record["arguments"][0])
            else:
                for row in rows:
                    transaction.add(_operation_of(row, record_options(row.record)))
            return Planned(transaction, [row.event for row in rows])
        for row in rows:
            record, options = row.record, record_options(row.record)
            if row.is_edited:
                # The record's dot names another content.
                kept = {name: item for name, item in options.metadata.items() if name != ORIGIN}
                # Of competing values, the edited one replaces only itself.
                joined = filter((self._joined or Context()).vector.covers, row.dots)
                replaced = frozenset(joined) if record.get("sibling") else None
                options = replace(options, metadata=kept, observed=replaced)
            transaction.add(_operation_of(row, options))
        markers = [key for row in rows for key in row.markers]
        for key in markers:
            transaction.put(IMPORTS_SPACE, REGISTER, key, True)
        if all(row.markers for row in rows) and not self._restore:
            # A restored record was written under this id before, and would be taken for a retry.
            transaction.operation_id = operation_id_of(markers)
        return Planned(transaction, [row.event for row in rows])

    # ------------------------------------------------------------------ counters

    def _is_copied_store(self, row: RecordRow) -> bool:
        """Return whether this store is a copy of the exporting cluster's, older than a record.

        A restored backup is an example. The result is false for a member of that cluster which is
        merely disconnected: it will receive the counts by replication.
        """
        assert self._joined is not None
        parts = (row.record.get("metadata") or {}).get(PARTS)
        if (
            row.is_moved
            or self._cluster is None
            or type(parts) is not dict
            or self._cluster in parts
        ):
            return False
        replica = unpack_dot(row.dots[0]).replica
        return replica in self._absent and not self._joined.vector.covers(row.dots[0])

    async def _is_partly_in_backup(self, row: RecordRow) -> bool:
        """Return whether this store already includes an unknown share of an exported counter.

        That is the case if the store is an older copy of the exporting cluster's, has the counter,
        and has no record of an earlier import of it.
        """
        if not self._is_copied_store(row) or not await self._stored.holds(
            row.space, row.code, row.key
        ):
            return False
        key = counter_key(row.space, row.record)
        return not (await self._memory.read(IMPORTS_SPACE, MAP, key)).value

    async def _count(self, row: RecordRow, *, is_known: bool) -> Planned | None:
        """Return the transaction that adds the new part of a counter, ``None`` if it has none.

        ``is_known`` says whether an edit of its amount was imported before. A deleted counter is
        restored with all that is known of it.
        """
        assert self._joined is not None
        is_gone = self._restore and await self._is_gone(row)
        edit = 0 if is_known else amount_added_by_edit(row.record)
        if not (row.is_moved or is_gone or edit) and self._joined.vector.covers(row.dots[0]):
            return None
        key = counter_key(row.space, row.record)
        tally: dict[str, Any] = (await self._memory.read(IMPORTS_SPACE, MAP, key)).value or {}
        if not tally and not row.is_moved:
            tally = await self._unmarked.counted_before(row)
        difference = edit
        changed: dict[str, list[int]] = {}
        shares = cluster_shares(row.record) or assumed_shares(row)
        for source, (amount, until_us) in shares.items():
            is_here = not row.is_moved and int(source, 16) in self._joined.vector
            if is_here and not self._is_copied_store(row):
                # This part was counted by this cluster itself.
                difference += amount if is_gone else 0
                continue
            held = tally.get(source) or next(
                (tally[other] for other in sorted(tally) if other in self._replicas), [0, -1]
            )
            if amount != held[0] and (until_us, abs(amount)) > (held[1], abs(held[0])):
                difference += amount - held[0]
                changed[source] = [amount, until_us]
            difference += held[0] if is_gone else 0
        if not changed and not difference:
            return None
        transaction = counter_transaction(row, difference)
        for source, part in changed.items():
            transaction.add(Operation(IMPORTS_SPACE, MAP, key, "set", ([source], part)))
        for marker in row.markers if edit else ():
            transaction.put(IMPORTS_SPACE, REGISTER, marker, True)
        if not is_gone:
            known = sorted((source, tally.get(source)) for source in changed)
            identity = [key, known, sorted(changed.items()), *(row.markers if edit else ())]
            transaction.operation_id = operation_id_of(identity)
        return Planned(transaction, [row.event])

    # ------------------------------------------------------------------ all other events

    async def _imported_digests(self, keys: list[str]) -> dict[str, str | None]:
        """Return the content digest last imported for each marker key, ``None`` if new."""
        held = await self._read_markers(keys)
        return {key: held[key] or self._contents.get(key) for key in keys}

    async def _plan_events(self, events: list[ImportEvent], part: PlannedPart) -> None:
        """Plan other events, and count the known ones.

        New ones that append and count nothing share a transaction. The others have one each.
        """
        events = [await self._with_source(event, events) for event in events]
        now_us = self._memory.now_us()
        keys = [*map(self._digest_of, events)]
        held = await self._imported_digests(keys)
        group: list[EventWrite] = []
        for number, (event, key) in enumerate(zip(events, keys, strict=True), 1):
            if number % _EVENTS_PER_TURN == 0:
                await asyncio.sleep(0)
            content = content_of(event)
            before = self._of_part.get(key) or self._recent.get(key, held[key])
            if before == content:
                part.known += 1
                # As with records, a group ends where it did in another region.
                self._plan_group(group, part)
                continue
            is_present = before is None and await self._unmarked.compare(event) == "same"
            try:
                operations = plan(event, self._place_of(event), now_us=now_us)
                if self._is_personal:
                    operations = without_counts(operations)
                if is_present:
                    operations = missing_operations(operations)
                elif before is not None:
                    operations = [step for step in operations if step.datatype not in APPENDED]
            except CrdtmemError as error:
                self._refuse(event, error, part)
                continue
            operations = [await self._placed(step) for step in operations]
            change = EventWrite(event, key, before, content, operations)
            part.adopted += is_present
            self._of_part[key] = content
            can_be_batched = not self._restore and not is_present and change.can_be_batched
            if group and not (
                can_be_batched
                and group[0].author == change.author
                and self._tenant_of(group[0].event) == self._tenant_of(event)
            ):
                self._plan_group(group, part)
            group.append(change)
            if not can_be_batched:
                self._plan_group(group, part)
        self._plan_group(group, part)

    async def _placed(self, step: Operation) -> Operation:
        """Return an operation; that of a fact without a key gets an id that no other statement has.

        The memory is read only for ids that it held when the import began.
        """
        if step.datatype != FACT:
            return step
        key, claim, held = (
            step.key,
            step.arguments[0][CLAIM],
            await self._stored.keys(step.space, FACT),
        )
        is_used = key in self._claims or not held.isdisjoint([key, *successors(key)])
        if is_used and is_id_of_statement(key, claim, scopes_in(claim)):
            read = partial(self._memory.read, step.space, FACT)
            key, _ = await place_statement(
                claim, key, await read(key), read, self._claims.get, self._memory.draw_number
            )
        if claim.keys() & {"predicate", "object"}:
            # Only such claims can differ from a later one with the same id.
            self._claims[key] = claim
        return step if key == step.key else replace(step, key=key)

    def _refuse(self, event: ImportEvent, error: CrdtmemError, part: PlannedPart) -> None:
        """Count an event of another product as refused; raise the error of any other."""
        if not event.is_foreign:
            raise error
        part.refused.append(located_error(event, error))

    def _plan_group(self, group: list[EventWrite], part: PlannedPart) -> None:
        """Plan one transaction for a group of events, or else one for each, and empty the group."""
        changes = group.copy()
        group.clear()
        if len(changes) > 1:
            contents = [(change.key, change.content) for change in changes]
            note = pack_event_digests(contents)
            identity = operation_id_of_note(note)
            transaction = Transaction(author=changes[0].author, operation_id=identity)
            transaction.put(IMPORTS_SPACE, REGISTER, NOTE_OF_OTHERS + identity.hex(), note)
            for operation in [step for change in changes for step in change.operations]:
                transaction.add(operation)
            # Apart, the events may be within the limits, and an error names its event.
            with suppress(CrdtmemError):
                transaction.finalize(self._memory.limits)
                events = [change.event for change in changes]

                def apart() -> list[Planned]:
                    return [change.plan_alone() for change in changes]

                part.planned.append(Planned(transaction, events, apart))
                part.noted += contents
                return
        for change in changes:
            try:
                part.planned.append(self._finalized(change.plan_alone()))
            except CrdtmemError as error:
                self._refuse(change.event, error, part)
                self._of_part.pop(change.key, None)

    def _place_of(self, event: ImportEvent) -> SpaceName:
        """Return the space to which an event is written; a policy counts for its space."""
        if event.shape == "record":
            # The record is not checked yet. A malformed one is refused when it is planned.
            labels, key = event.body.get("space"), event.body.get("key")
            named = tuple(labels) if isinstance(labels, list | tuple) else ()
            if named == SYSTEM_SPACE and type(key) is str:
                named = policy_space(key) or ()
            named = named if all(type(one) is str for one in named) else ()
            if not self._redirect:
                return named or self._space
            if group := self._group_like(named):
                return group
        if event.shape == "item":
            *above, root = self._space if self._redirect else (ROOT,)
            return *above, *space_of(root, tuple(event.body["namespace"]))
        return self._base_of(event)

    def _group_like(self, exported: SpaceName) -> SpaceName | None:
        """Return the group of the import's space that stands for an exported group, if any."""
        if without_group(exported) == exported or without_group(self._space) != self._space:
            return None
        return (*self._space, exported[-1])

    def _base_of(self, event: ImportEvent) -> SpaceName:
        """Return the import's space; with ``spread``, the group of an event's fact."""
        if not self._spread:
            return self._space
        body, said = event.body, None
        if event.shape == "record" and body.get("type") == "fact":
            said = _claim_in(body.get("arguments"))
            if said is None:
                return self._groups.get(str(body.get("key"))) or self._space
        elif event.shape == "fact":
            said = body["said"]
        elif event.fact is not None or event.user is not None:
            said = {"user": event.user}
        if not said:
            return self._space
        user = said.get("user")
        group = group_of(self._space, user if type(user) is str else None)
        if event.shape == "record":
            self._groups[str(body.get("key"))] = group
        return group

    def _tenant_of(self, event: ImportEvent) -> SpaceName:
        return tenant_of(self._memory, self._place_of(event))

    # ------------------------------------------------------------------ files of one name

    async def _with_source(self, event: ImportEvent, events: list[ImportEvent]) -> ImportEvent:
        """Return an event with the name under which its file is imported.

        If another conversation was imported from a file of the same name, this one becomes
        ``NAME-2``. It is the same conversation if any of its first events is known.
        """
        if event.source != source_of(Path(event.path)) or event.shape not in _NAMED_BY_FILE:
            return event
        if event.source not in self._sources:
            sample = [other for other in events if other.source == event.source][:_SAMPLE]
            self._sources[event.source] = await self._source_of(event.source, sample)
        return replace(event, source=self._sources[event.source])

    def _digest_of(self, event: ImportEvent) -> str:
        with locating_errors(event):
            return digest(self._place_of(event), identity_of(event))

    async def _source_of(self, source: str, sample: list[ImportEvent]) -> str:
        """Return the first of ``NAME``, ``NAME-2``, … that holds no other conversation."""
        for number in range(1, _SOURCES):
            name = source if number == 1 else f"{source}-{number}"
            named = [replace(event, source=name) for event in sample]
            keys = [*map(self._digest_of, named)]
            held = await self._imported_digests(keys)
            found = set()
            for event, key in zip(named, keys, strict=True):
                if held[key] is None:
                    found.add(await self._unmarked.compare(event))
                else:
                    found.add("same" if held[key] == content_of(event) else "other")
            if "same" in found or "other" not in found:
                return name
        return source


# ------------------------------------------------------------------ parts


def several_spaces(one: SpaceName, other: SpaceName | None) -> tuple[str, str]:
    """Return message and hint for an export of several spaces that is imported into one."""
    names = " and ".join(space_text(name) for name in sorted({one, other or one}))
    return (
        f"is part of an export of several spaces, such as {names}",
        "import it without --space, or export one with 'crdtmem export --space'",
    )


def _is_about_person(record: dict[str, Any]) -> bool:
    """Return whether a record is marked, or is a user's claim, which old stores have unmarked."""
    claim = _claim_in(record["arguments"]) if record["type"] == "fact" else None
    return SUBJECTS in record.get("metadata", ()) or "user" in (claim or ())


def _claim_in(arguments: Any) -> dict[str, Any] | None:
    """Return the claim among the unchecked arguments of an exported fact's record."""
    listed = arguments if type(arguments) in (list, tuple) else ()
    claims = (one.get(CLAIM) for one in listed if type(one) is dict)
    return next((claim for claim in claims if type(claim) is dict), None)


def _operation_of(row: RecordRow, options: Options) -> Operation:
    """Return the operation of a record, at its target."""
    record = row.record
    arguments = tuple(record["arguments"])
    if row.space == SYSTEM_SPACE:
        arguments = tuple(map(with_named_schema, arguments))
    if row.replaced is not None:
        options = replace(options, observed=row.replaced)
    return Operation(row.space, row.code, row.key, record["operation"], arguments, options)
