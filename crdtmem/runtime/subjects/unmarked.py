"""Runs the search for a person's unmarked entries: see ``replica.subjects.unmarked``."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from typing import Final

from crdtmem.crdt.batch import KeyPlace, SpaceName
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes.codes import FACT, REGISTER
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.table import State
from crdtmem.crdt.table_walks import TableViews
from crdtmem.engine import Engine
from crdtmem.replica.fact_walks import fact_parts
from crdtmem.replica.subjects.copies import Copy
from crdtmem.replica.subjects.erased import Found
from crdtmem.replica.subjects.old_forms import may_have_user
from crdtmem.replica.subjects.store_items import DOUBTFUL_ITEMS, ROOT, Person
from crdtmem.replica.subjects.unmarked import UnmarkedSearch
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.slices import Slicer
from crdtmem.runtime.subjects.logged_entries import entries_of, search_log
from crdtmem.runtime.subjects.old_forms import may_have_unmarked_users
from crdtmem.store import LogRecord

_PACKED_ROOT: Final = pack(ROOT)


def new_search(engine: Engine, person: Person) -> UnmarkedSearch:
    """Return a search of a replica that has not begun."""
    return UnmarkedSearch(engine.state, person, has_old_facts=may_have_unmarked_users(engine))


def state_about(
    engine: Engine, search: UnmarkedSearch, newest: int = 0
) -> Generator[None, None, State]:
    """Return a partial state with a person's entries, in which the unmarked ones are marked too."""
    state = yield from engine.replica.subjects.about(search.person.name, newest=newest)
    yield from search.add_live_entries(state, search.person.name)
    return state


def doubtful_items(engine: Engine, words: str) -> Generator[None, None, State]:
    """Return a partial state with the items that a search with ``DOUBTFUL_ITEMS`` asks for."""
    name, _, path = words.removeprefix(DOUBTFUL_ITEMS).partition(" in ")
    search = UnmarkedSearch(engine.state, Person.called(name), has_old_facts=False)
    yield from search.add_live_entries(State(engine.state.shapes), name)
    found, prefix = State(engine.state.shapes), f"{path}/" if path else ""
    for table in search.doubtful.tables.values():
        for key, slot in table.slots.items():
            if f"{space_text(table.space)}/{key}/".startswith(prefix):
                found.table(table.space, table.datatype).slots[key] = slot
        yield
    return found


def count_doubtful(search: UnmarkedSearch, erased: Iterable[Found]) -> int:
    """Return the number of a finished search's doubtful items that are not among some places."""
    tables = [one for one in search.doubtful.tables.values() if one.datatype == REGISTER]
    items = {(table.space, REGISTER, key) for table in tables for key in table.slots}
    return len(items - {place[:3] for place in erased})


async def add_past_keys(runtime: Runtime, slicer: Slicer, search: UnmarkedSearch) -> None:
    """Add the keys under which the log has unmarked entries of the person."""

    def is_wanted(space: SpaceName, datatype: int, keys: Iterable[str]) -> bool:
        if datatype == FACT:
            return search.has_old_facts
        is_of_store = datatype == REGISTER and space[:1] == (ROOT,)
        return is_of_store and bool(search.person.keys_to_test(space, keys))

    may_have_claim = may_have_user(search.person)

    def find(record: LogRecord) -> Iterator[KeyPlace]:
        if _PACKED_ROOT in record.data or (search.has_old_facts and may_have_claim(record.data)):
            for one in entries_of(record, is_wanted):
                yield from search.keys_of_logged(one[:3], one.field, one.entry)

    def add(keys: Iterable[KeyPlace]) -> Generator[None]:
        for some in sliced(keys):
            for key in some:
                search.add_past_key(key)
            yield

    past = {key: None async for keys in search_log(runtime, find) for key in keys}
    await slicer.run(add(past))


def unmarked_places(engine: Engine, search: UnmarkedSearch) -> Generator[None, None, list[Found]]:
    """Return the keys of a finished search as places of an erasure, with their entries."""
    if not search.keys and not search.fields:
        return []
    # Imported here, since it loads the library of documents.
    from crdtmem.runtime.subjects.places import place_of_copy

    views, users, places = TableViews(engine.state), engine.replica.facts.users, list[Found]()
    for space, datatype, key in search.keys:
        spaces = [space]
        if datatype == FACT:
            yield from users.catch_up(space)
            spaces += fact_parts(views, users, space, key)
        places += [place_of_copy(views, Copy(one, datatype, key)) for one in dict.fromkeys(spaces)]
        yield
    places += [(*key, {field: [field]}) for key, field in search.fields]
    return places
