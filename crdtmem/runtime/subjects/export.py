"""Exports what is held about one person, for example for a request under data protection law.

The export has the entries and events that name the person. On request it also has the versions that
were overwritten or deleted, as far as the log holds them. Those come first, so that an import
writes them into the history before the entries that followed.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Set
from functools import partial
from itertools import chain
from typing import Any, Final

from crdtmem.api.transfer.export import (
    Record,
    event_record,
    overwritten_records,
    read_anew_after_erasures,
    records_of_search_hit,
)
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.document import DocumentType
from crdtmem.crdt.datatypes.stream import StreamType, begin_of
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.entries import SUBJECTS, as_siblings, pack_dot, parse_dot
from crdtmem.crdt.facts.moves import as_original, first_dot, without_pending
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.facts.verdicts import other_of
from crdtmem.crdt.prolonging import PROLONGS
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.streams.event import EventRow, event_of, subjects_of_event
from crdtmem.crdt.subjects import subjects_of
from crdtmem.crdt.table import State
from crdtmem.crdt.table_walks import TableViews
from crdtmem.errors import InvalidValue
from crdtmem.replica.replica import Replica
from crdtmem.replica.subjects.erased import ErasedSubjects, Found
from crdtmem.replica.subjects.mentions import MentionQuery, is_sought
from crdtmem.replica.subjects.store_items import Person
from crdtmem.replica.subjects.unmarked import Key
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.slices import Slicer
from crdtmem.runtime.subjects.logged_entries import Logged, entries_of, search_log
from crdtmem.runtime.subjects.places import places_of
from crdtmem.runtime.subjects.requests import (
    archived_events,
    find_events,
    find_mentions,
    places_about,
    require_events,
    stored_events,
)
from crdtmem.runtime.subjects.unmarked import add_past_keys, new_search
from crdtmem.store import LogRecord

_PLACES_AT_ONCE: Final = 25


async def export_subject(
    runtime: Runtime,
    slicer: Slicer,
    subject: str,
    *,
    history: bool = False,
    words: Iterable[str] = (),
    among: Callable[[SpaceName], bool] | None = None,
) -> AsyncIterator[Iterator[Record]]:
    """Yield the records about a subject, in parts, which omit what is erased until its turn.

    ``among`` limits them to the spaces for which it is true.
    ``history`` adds the overwritten and deleted versions that the log still holds, and
    ``words`` the live entries and events that a search for each of these texts finds.
    """
    if type(subject) is not str or not subject:
        raise InvalidValue(
            f"the history of one person is exported, not that of {subject!r:.60}",
            hint='pass about="alice"',
        )
    (name,) = subjects_of(subject)
    await require_events(runtime, None, among)
    unmarked = new_search(runtime.engine, Person.called(name))
    if history:
        await add_past_keys(runtime, slicer, unmarked)
    found = [
        place
        for place in await places_about(runtime, slicer, name, unmarked)
        if is_sought(place[0], None, among) and not _has_only_verdicts(place)
    ]
    queries = [MentionQuery(words=text) for text in subjects_of(words)]
    found = await _with_mentioned(runtime, slicer, found, queries, among)
    events = {
        one.dot
        for query in queries
        for one in await find_events(runtime, slicer, query, None, among)
    }
    replica = runtime.engine.replica
    live: dict[int, list[Record]] = {}
    erasures, published = replica.erased.digest, replica.state.vector.copy()

    def read_now(at: int) -> Iterator[Record]:
        held, now_us = runtime.engine.replica, runtime.date_us()
        return records_of_search_hit(held, found[at], now_us, with_deleted=history)

    def read(at: int) -> Iterable[Record]:
        return live.pop(at) if at in live and replica.erased.digest == erasures else read_now(at)

    if history:
        # Reading the log takes long. An entry that is overwritten meanwhile would be in no part.
        for numbers in sliced(range(len(found)), _PLACES_AT_ONCE):
            live |= {at: [*read_now(at)] for at in numbers}
            await asyncio.sleep(0)
        async for part in _past_versions(runtime, name, found, frozenset(unmarked.keys)):
            yield (
                record
                for one in part
                if is_sought(one.space, None, among)
                and published.covers(one.entry[0])
                and not (one.datatype == FACT and other_of(one.field))
                and _is_shown(replica, one)
                for record in overwritten_records(*one)
            )
    for numbers in sliced(range(len(found)), _PLACES_AT_ONCE):
        yield chain.from_iterable(
            read_anew_after_erasures(runtime.engine.replica, partial(read, at)) for at in numbers
        )
        await asyncio.sleep(0)
    async for rows in _event_rows(runtime, "" if events else name, among, history=history):
        yield _records_about(name, events, rows, replica.erased)


async def _event_rows(
    runtime: Runtime, about: str, among: Callable[[SpaceName], bool] | None, *, history: bool
) -> AsyncIterator[list[EventRow]]:
    """Yield the archived events, and then the stored ones that ``stored_events`` selects."""
    async for rows in archived_events(runtime, None, among):
        yield rows
    async for rows in stored_events(runtime, about):
        sought = [row for row in rows if is_sought(row.space, None, among)]
        yield sought if history else _uncut(runtime.engine.replica.state, sought)


async def _with_mentioned(
    runtime: Runtime,
    slicer: Slicer,
    found: list[Found],
    queries: list[MentionQuery],
    among: Callable[[SpaceName], bool] | None,
) -> list[Found]:
    """Return ``found`` with the entries that some searches list, and the rest of their files."""
    mentions = [
        one for query in queries for one in await find_mentions(runtime, slicer, query, None, among)
    ]
    if not mentions:
        return found
    replica, listed = runtime.engine.replica, {parse_dot(one.dot) for one in mentions}
    places = await slicer.run(places_of(TableViews(replica.state), replica.facts.users, mentions))
    merged = {place[:3]: place[3] for place in found}
    for name, code, key, fields in places:
        # An entry beside a listed one, such as a concurrent value, may be of another person.
        is_whole = code in (FACT, DocumentType.code) or listed.isdisjoint(chain(*fields.values()))
        for field, dots in fields.items():
            if wanted := [dot for dot in dots if is_whole or dot in listed]:
                chosen = merged.setdefault((name, code, key), {})
                chosen[field] = sorted({*chosen.get(field, ()), *wanted})
    return [(*key, chosen) for key, chosen in merged.items()]


def _has_only_verdicts(place: Found) -> bool:
    """Return whether a place is another person's fact, with verdicts on the subject's facts."""
    return place[1] == FACT and all(map(other_of, place[3]))


def _uncut(state: State, rows: list[EventRow]) -> list[EventRow]:
    """Return the events that no cut has deleted; a store drops the others only later."""
    begins = {one: begin_of(state, *one) for one in {(row.space, row.stream) for row in rows}}
    return [
        row
        for row in rows
        if not begins[row.space, row.stream].covers(pack_dot(row.replica, row.sequence))
    ]


def _records_about(
    name: str, dots: set[str], rows: Iterable[EventRow], erased: ErasedSubjects
) -> Iterator[Record]:
    """Return the records of the events about a subject, and of those with one of ``dots``."""
    named = [
        row
        for row in rows
        if name in subjects_of_event(row.data) or (dots and row.data and event_of(row).dot in dots)
    ]
    shown = filter(None, map(erased.shown_event, named))
    return (event_record(row.space, row.stream, event_of(row)) for row in shown)


async def _past_versions(
    runtime: Runtime, name: str, found: list[Any], unmarked: Set[Key]
) -> AsyncIterator[list[Logged]]:
    """Yield a subject's overwritten and deleted entries from the log, in lists, in log order.

    ``found`` holds the live entries, which are skipped.
    """
    replica, known = runtime.engine.replica, DotBitmap()
    for number, (space, code, key, chosen) in enumerate(found, 1):
        for dots in chosen.values():
            known.update(dots)
        # The log has a moved entry under the dot of its original.
        fact = without_pending(replica.views.slot(space, code, key)) if code == FACT else None
        for field, slot in (fact or {}).items():
            known.update(map(first_dot, as_siblings(slot)) if field in chosen else ())
        if number % _PLACES_AT_ONCE == 0:
            await asyncio.sleep(0)
    # The updates of a document contain those that were merged into them.
    documents = {(space, key) for space, code, key, _ in found if code == DocumentType.code}
    async for logged in search_log(runtime, partial(_versions_in, name, unmarked)):
        part: list[Logged] = []
        for one in logged:
            dot = one.entry[0]
            if dot in known or (one.space, one.key) in documents:
                continue
            known.update((dot,))
            part.append(one)
        yield part


def _is_shown(replica: Replica, one: Logged) -> bool:
    """Return whether no erasure takes a logged entry; gives an erased author a pseudonym."""
    (dot, _, stamp), erased = one.entry, replica.erased
    erased.pseudonymise(dot, stamp)
    is_erased = erased.erasure_by_subject(dot, stamp, replica.state.vector) is not None
    return not is_erased and not erased.erasure_by_place(*one[:4], dot)


def _versions_in(name: str, unmarked: Set[Key], record: LogRecord) -> list[Logged]:
    """Return a record's entries that name a subject, or lie at one of the ``unmarked`` keys."""
    if not unmarked and pack(name) not in record.data:
        return []
    return [
        one._replace(entry=as_original(one.entry))
        for one in entries_of(record, lambda _, datatype, _keys: datatype != StreamType.code)
        if PROLONGS not in (metadata := one.entry[2].metadata)
        and (name in metadata.get(SUBJECTS, ()) or _is_unmarked_version(one, unmarked))
    ]


def _is_unmarked_version(one: Logged, unmarked: Set[Key]) -> bool:
    """Return whether an entry lies at one of some keys; an item with other marks does not."""
    is_own = one.datatype == FACT or not one.entry[2].metadata.get(SUBJECTS)
    return is_own and (main_space_of(one.space), one.datatype, one.key) in unmarked
