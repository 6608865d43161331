"""Finds what an export about one person has, for example for a request under data protection law.

These are the entries and events that name the person. On request the export also has the versions
that were overwritten or deleted, as far as the log holds them. Those come first, so that an import
writes them into the history before the entries that followed.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Generator, Iterable, Iterator, Set
from functools import partial
from itertools import chain
from typing import Final

from crdtmem.api.transfer.export import PersonFilter, Record, overwritten_records
from crdtmem.crdt.batch import KeyPlace, SpaceKey, SpaceTest
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.document import DocumentType
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.entries import SUBJECTS, as_siblings, parse_dot
from crdtmem.crdt.facts.moves import as_original, first_dot, without_pending
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.facts.verdicts import other_of
from crdtmem.crdt.prolonging import PROLONGS
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.subjects import subjects_of
from crdtmem.crdt.table import State
from crdtmem.errors import InvalidValue
from crdtmem.replica.frozen_views import FrozenViews
from crdtmem.replica.replica import Replica
from crdtmem.replica.subjects.erased import Found, search
from crdtmem.replica.subjects.mentions import Mention, MentionQuery, is_sought, mentions
from crdtmem.replica.subjects.store_items import Person
from crdtmem.replica.subjects.unmarked import UnmarkedSearch
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.slices import Slicer
from crdtmem.runtime.subjects.logged_entries import Logged, entries_of, search_log
from crdtmem.runtime.subjects.places import places_of
from crdtmem.runtime.subjects.requests import (
    find_events,
    find_mentions,
    places_about,
)
from crdtmem.runtime.subjects.unmarked import add_past_keys, new_search
from crdtmem.store import LogRecord

_PLACES_AT_ONCE: Final = 25


async def find_person(
    runtime: Runtime,
    slicer: Slicer,
    views: FrozenViews,
    subject: str,
    words: Iterable[str],
    among: SpaceTest | None,
    *,
    history: bool,
) -> tuple[PersonFilter, AsyncIterator[Iterator[Record]]]:
    """Return the filter of a person's export, and the records of the person's past versions.

    ``among`` limits both to the spaces for which it is true. ``words`` adds the entries and events
    that a search for each of these texts finds. Raises the errors of ``find_events``.
    """
    if type(subject) is not str or not subject:
        raise InvalidValue(
            f"the history of one person is exported, not that of {subject!r:.60}",
            hint='pass about="alice"',
        )
    (name,) = subjects_of(subject)
    queries = [MentionQuery(words=text) for text in subjects_of(words)]
    person = PersonFilter({}, {}, with_deleted=history)
    for query in (MentionQuery(about=name), *queries):
        for event in await find_events(runtime, slicer, query, None, among):
            person.events.setdefault((event.space, event.key), {})[parse_dot(event.dot) or 0] = None
    unmarked = new_search(runtime.engine, Person.called(name))
    if history:
        await add_past_keys(runtime, slicer, unmarked)
    marked = await places_about(runtime, slicer, name, unmarked)
    mentioned = [
        mention
        for query in queries
        for mention in await find_mentions(runtime, slicer, query, None, among)
    ]

    def choose() -> Generator[None]:
        # The searches above miss what was overwritten since the context.
        late, kept = State(views.kept.shapes), views.kept
        of_kept = UnmarkedSearch(kept, unmarked.person, has_old_facts=unmarked.has_old_facts)
        yield from of_kept.add_live_entries(late, name)
        for state in (kept, late):
            for part in search(state, lambda _, stamp: name in stamp.metadata.get(SUBJECTS, ())):
                marked.extend(part)
                yield
        for query in queries:
            for listed in mentions(kept, query, None, among):
                mentioned.extend(listed)
                yield
        places = [place for place in marked if not _has_only_verdicts(place)]
        places += yield from _places_of_mentions(runtime.engine.replica, views, mentioned)
        for space, code, key, fields in places:
            if is_sought(space, None, among):
                tables = person.entries.setdefault(main_space_of(space), {})
                chosen = tables.setdefault((code, space), {}).setdefault(key, {})
                for field, dots in fields.items():
                    chosen[field] = sorted({*chosen.get(field, ()), *dots})
            yield

    await slicer.run(choose())
    return person, _past_records(runtime, views, name, person, frozenset(unmarked.keys), among)


def _places_of_mentions(
    replica: Replica, views: FrozenViews, mentioned: list[Mention]
) -> Generator[None, None, list[Found]]:
    """Return the entries that some searches list, and the rest of their facts and files."""
    listed, places = {parse_dot(mention.dot) for mention in mentioned}, list[Found]()
    for name, code, key, fields in (yield from places_of(views, replica.facts.users, mentioned)):
        # An entry beside a listed one, such as a concurrent value, may be of another person.
        is_whole = code in (FACT, DocumentType.code) or listed.isdisjoint(chain(*fields.values()))
        wanted = {
            field: [dot for dot in dots if is_whole or dot in listed]
            for field, dots in fields.items()
        }
        places.append((name, code, key, {field: dots for field, dots in wanted.items() if dots}))
    return [place for place in places if place[3]]


def _has_only_verdicts(place: Found) -> bool:
    """Return whether a place is another person's fact, with verdicts on the subject's facts."""
    return place[1] == FACT and all(map(other_of, place[3]))


async def _past_records(
    runtime: Runtime,
    views: FrozenViews,
    name: str,
    person: PersonFilter,
    unmarked: Set[KeyPlace],
    among: SpaceTest | None,
) -> AsyncIterator[Iterator[Record]]:
    """Yield the records of a person's overwritten and deleted entries, in the order of the log."""
    replica, known, documents = runtime.engine.replica, DotBitmap(), set[SpaceKey]()
    for tables in person.entries.values():
        for (code, space), keys in tables.items():
            for some in sliced(keys.items(), _PLACES_AT_ONCE):
                for key, chosen in some:
                    known.update([*chain(*chosen.values())])
                    # The log has a moved entry under the dot of its original.
                    fact = without_pending(views.slot(space, code, key)) if code == FACT else None
                    for field, slot in (fact or {}).items():
                        known.update(map(first_dot, as_siblings(slot)) if field in chosen else ())
                await asyncio.sleep(0)
            # The updates of a document contain those that were merged into them.
            if code == DocumentType.code:
                documents.update([(space, key) for key in keys if None in keys[key]])
    async for logged in search_log(runtime, partial(_versions_in, name, unmarked)):
        part: list[Logged] = []
        for version in logged:
            dot = version.entry[0]
            if dot not in known and (version.space, version.key) not in documents:
                known.update((dot,))
                part.append(version)
        yield (
            record
            for version in part
            if is_sought(version.space, None, among)
            and views.vector.covers(version.entry[0])
            and not (version.datatype == FACT and other_of(version.field))
            and _is_shown(replica, version)
            for record in overwritten_records(*version[:5])
        )


def _is_shown(replica: Replica, one: Logged) -> bool:
    """Return whether no erasure takes a logged entry; gives an erased author a pseudonym."""
    (dot, _, stamp), erased = one.entry, replica.erased
    erased.pseudonymise(dot, stamp)
    is_erased = erased.erasure_by_subject(dot, stamp, replica.state.vector) is not None
    return not is_erased and not erased.erasure_by_place(*one[:4], dot)


def _versions_in(name: str, unmarked: Set[KeyPlace], record: LogRecord) -> list[Logged]:
    """Return a record's entries that name a subject, or lie at one of the ``unmarked`` keys."""
    if not unmarked and pack(name) not in record.data:
        return []
    return [
        one._replace(entry=as_original(one.entry))
        for one in entries_of(record, lambda _, datatype, _keys: datatype != StreamType.code)
        if PROLONGS not in (metadata := one.entry[2].metadata)
        and (name in metadata.get(SUBJECTS, ()) or _is_unmarked_version(one, unmarked))
    ]


def _is_unmarked_version(one: Logged, unmarked: Set[KeyPlace]) -> bool:
    """Return whether an entry lies at one of some keys; an item with other marks does not."""
    is_own = one.datatype == FACT or not one.entry[2].metadata.get(SUBJECTS)
    return is_own and (main_space_of(one.space), one.datatype, one.key) in unmarked
