"""Imports recorded events as ordinary writes: conversations, agent runs, memories, exports.

``read_events`` reads a file, ``plan`` returns the operations of an event
(``api.transfer.importing.planning`` lists the shapes), ``import_events`` commits the new events,
one transaction each and many at a time, so that they share the node's fsyncs.

At most a few hundred events are in memory. Each event is written whole or not at all, with its
author. A repeated import changes nothing: see ``api.transfer.importing.known``. A malformed line
ends the import; the events before it are written. A malformed value of another product, which its
user can hardly correct, is reported, and the later ones are written.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, Final

from crdtmem.api.covered_spaces import without_group
from crdtmem.api.session import MemoryProtocol
from crdtmem.api.transfer.importing.event_copies import (
    EventCopies,
    has_references,
    split_at_references,
)
from crdtmem.api.transfer.importing.events import (
    ImportEvent,
    located_error,
    refuse,
)
from crdtmem.api.transfer.importing.known import ImportPlanner, Planned, PlannedPart, several_spaces
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import SUBJECTS
from crdtmem.crdt.policy import IMPORTS_SPACE, SYSTEM_SPACE, policy_space
from crdtmem.crdt.subjects import subjects_of, with_persons
from crdtmem.crdt.text.counted import counted
from crdtmem.errors import CrdtmemError, InvalidValue, LimitExceeded
from crdtmem.replica.transaction import Operation, PutRun, Transaction, with_added_subjects

IN_FLIGHT: Final = 64
"""While so many events are uncommitted, the next transaction waits: enough to share an fsync."""

EVENTS_PER_PART: Final = 100
"""Number of events that are planned together, with shared look-ups."""

_ERASURE: Final = "erasure"
"""The detail of an error that says that the memory has erased what is imported."""

_ERASED: Final = "older data of a person who was erased here"


@dataclass(slots=True)
class ImportTotals:
    """The outcome of an import.

    ``repeated`` counts events that an earlier import had written. ``skipped`` counts, by reason,
    events that are never imported. ``deleted`` counts exported records that were imported before
    and whose key has been deleted since. ``shapes`` counts events by shape; objects that state a
    fact are among the facts. ``refused`` lists the errors of malformed values of other products,
    which do not end the import.
    """

    events: int = 0
    operations: int = 0
    transactions: int = 0
    repeated: int = 0
    deleted: int = 0
    skipped: dict[str, int] = field(default_factory=dict)
    shapes: Counter[str] = field(default_factory=Counter, compare=False)
    refused: list[CrdtmemError] = field(default_factory=list)

    def skip(self, reason: str, count: int) -> None:
        """Count some events that are not imported."""
        if count:
            self.skipped[reason] = self.skipped.get(reason, 0) + count

    def as_value(self) -> dict[str, Any]:
        """Return the totals as a plain dict, of which the last three only if not empty."""
        value: dict[str, Any] = {
            "events": self.events,
            "operations": self.operations,
            "transactions": self.transactions,
            "repeated": self.repeated,
        }
        if self.deleted:
            value["deleted"] = self.deleted
        if self.skipped:
            value["skipped"] = self.skipped
        if self.refused:
            value["refused"] = [
                {"message": error.message, "hint": error.hint, **error.details}
                for error in self.refused
            ]
        return value


def require_one_space(events: Iterable[ImportEvent]) -> None:
    """Raise ``InvalidValue`` for exported records of several spaces; groups count as their space.

    Reads up to the first event that is no exported record.
    """
    first: SpaceName | None = None
    for event in events:
        if event.shape != "record":
            return
        body = event.body
        named: SpaceName | None = tuple(body["space"]) if type(body["space"]) is list else None
        if named == SYSTEM_SPACE and type(body["key"]) is str:
            named = policy_space(body["key"])
        if named and first and without_group(named) != without_group(first):
            refuse(event, *several_spaces(named, first))
        first = first or named


async def import_events(
    memory: MemoryProtocol,
    events: Iterable[ImportEvent],
    space: SpaceName,
    *,
    on_commit: Callable[[ImportTotals], None] | None = None,
    redirect: bool = False,
    restore: bool = False,
    about: str = "",
    spread: bool = False,
) -> ImportTotals:
    """Commit events through a memory or a client; return the totals when all are durable.

    Events that were imported before, here or in another region, are left out. Exported records go
    to the spaces that they name; with ``redirect`` those of a single space go to ``space``.
    ``restore`` writes imported records again whose key has been deleted since. ``about`` is a
    person whose data all events are. With ``spread``, facts go to their users' groups, where
    ``Space.spread_facts`` finds them. ``on_commit`` is called after each commit. Raises the error
    of the first failing event, with its line and the number of events already written; those stay.
    """
    planner = ImportPlanner(
        memory, space, redirect=redirect, restore=restore, spread=spread, is_personal=bool(about)
    )
    writer = _Writer(memory, on_commit, subjects_of(about) if about else (), planner.copies)
    try:
        for part in chain.from_iterable(map(split_at_references, _parts(events))):
            if any(map(has_references, part)):
                await writer.finish()
            try:
                planned = await planner.plan(part)
            except CrdtmemError as error:
                if good := _events_before(part, error):
                    await writer.write(await planner.plan(good), good)
                raise
            await writer.write(planned, part)
        await writer.finish()
    except CrdtmemError as error:
        await writer.settle()
        raise with_progress(error, writer.totals) from error
    finally:
        await writer.cancel()
    return writer.totals


def _parts(events: Iterable[ImportEvent]) -> Iterator[list[ImportEvent]]:
    """Yield events in parts. After a malformed line, yield the events before it, then raise."""
    part: list[ImportEvent] = []
    failure: CrdtmemError | None = None
    following = iter(events)
    while failure is None:
        try:
            event = next(following, None)
        except CrdtmemError as error:
            failure = error
            break
        if event is None:
            break
        part.append(event)
        if len(part) == EVENTS_PER_PART:
            yield part
            part = []
    if part:
        yield part
    if failure is not None:
        raise failure


def _events_before(part: list[ImportEvent], error: CrdtmemError) -> list[ImportEvent]:
    """Return the events before the one that an error names."""
    lines = [event.line for event in part]
    line = error.details.get("line")
    return part[: lines.index(line)] if line in lines else []


def with_progress(error: CrdtmemError, totals: ImportTotals) -> CrdtmemError:
    """Return a copy of an error with the number of written events in its message."""
    written = totals.events - totals.repeated
    known = f" and {totals.repeated} were there already" if totals.repeated else ""
    count = f"{counted(written, 'event')} {'is' if written == 1 else 'are'}"
    message = f"{error.message}; {count} written{known}"
    return type(error)(message, hint=error.hint, **error.details)


def _add_subjects(transaction: Transaction, about: tuple[str, ...]) -> None:
    """Mark all writes of a transaction as data of the persons in ``about`` too."""
    if not about:
        return
    transaction.metadata = with_persons(transaction.metadata, about)
    for at, step in enumerate(transaction.steps):
        # An operation's metadata comes before the transaction's.
        if isinstance(step, Operation) and step.options and SUBJECTS in step.options.metadata:
            transaction.steps[at] = with_added_subjects(step, about)


class _Writer:
    """Commits planned transactions in order, ``IN_FLIGHT`` at a time, and counts them."""

    def __init__(
        self,
        memory: MemoryProtocol,
        on_commit: Callable[[ImportTotals], None] | None,
        about: tuple[str, ...],
        copies: EventCopies,
    ) -> None:
        self._about, self._copies = about, copies
        self._memory = memory
        self._on_commit = on_commit
        self._open: dict[asyncio.Task[None], int] = {}
        self.totals = ImportTotals()

    async def write(self, part: PlannedPart, events: list[ImportEvent]) -> None:
        """Start to commit the transactions of a part; wait while ``IN_FLIGHT`` events are open."""
        totals = self.totals
        totals.events += part.known
        totals.repeated += part.known + part.adopted
        totals.deleted += part.deleted
        totals.refused += part.refused
        for reason, count in part.skipped.items():
            totals.skip(reason, count)
        totals.shapes.update("fact" if event.fact else event.shape for event in events)
        for planned in part.planned:
            while sum(self._open.values()) >= IN_FLIGHT:
                await self._wait()
            self._open[asyncio.create_task(self._commit(planned))] = len(planned.events)

    async def _wait(self) -> None:
        """Wait for an open transaction. Raises the first failure among the finished ones."""
        done, _ = await asyncio.wait(self._open, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            del self._open[task]
        failures = [error for task in done if (error := task.exception()) is not None]
        if failures:
            raise failures[0]

    async def finish(self) -> None:
        """Wait until all transactions are committed. Raises the first failure."""
        while self._open:
            await self._wait()

    async def settle(self) -> None:
        """Wait for the open transactions and ignore their errors: the first is already raised."""
        if self._open:
            await asyncio.wait(self._open)

    async def cancel(self) -> None:
        """Cancel the open transactions."""
        for task in self._open:
            task.cancel()
        await asyncio.gather(*self._open, return_exceptions=True)

    async def _commit(self, planned: Planned) -> None:
        _add_subjects(planned.transaction, self._about)
        try:
            committed = await self._memory.commit(planned.transaction, self._memory.options)
        except CrdtmemError as error:
            is_erased = _ERASURE in error.details
            if planned.apart and (is_erased or isinstance(error, InvalidValue | LimitExceeded)):
                for each in planned.apart():
                    await self._commit(each)
                return
            if is_erased:
                self.totals.skip(_ERASED, len(planned.events))
                return
            named = located_error(planned.events[0], error)
            if planned.events[0].is_foreign and type(error) in (InvalidValue, LimitExceeded):
                # The event cannot be written anywhere, for example because it is too long.
                self.totals.refused.append(named)
                return
            raise named from error
        self._copies.note_committed(planned.transaction, planned.events, committed.results)
        totals = self.totals
        totals.events += len(planned.events)
        totals.operations += sum(
            len(step.keys) if isinstance(step, PutRun) else 1
            for step in planned.transaction.steps
            if step.space != IMPORTS_SPACE
        )
        totals.transactions += 1
        totals.repeated += len(planned.events) if committed.repeated else 0
        if self._on_commit is not None:
            self._on_commit(totals)
