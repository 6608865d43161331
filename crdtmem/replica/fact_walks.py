"""Walks through the facts of a main space and of its users' spaces, without unpacking a table.

A walk reads the main space's table first, and then user by user: the order of keys among all users
would cost a whole walk for each page. A fact that lies in several tables is listed with the first
of them. A move takes a fact to a later table, so a walk may list it twice, but never misses it.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.user_spaces import USER_LABEL, is_user_space, main_space_of
from crdtmem.crdt.table import Table
from crdtmem.crdt.table_walks import TABLES_PER_SLICE, TableViews
from crdtmem.replica.facts.users import Place, UserSpaces, keys_in, united

if TYPE_CHECKING:
    from crdtmem.replica.reader import ReadSide


def tables_of(
    replica: ReadSide, main_space: SpaceName, datatype: int, first: SpaceName = ()
) -> Iterator[Table | None]:
    """Yield tables with a main space's items from the space ``first`` on; ``None`` is a pause."""
    tables, users = replica.state.tables, replica.facts.users
    has_users = datatype == FACT and bool(users.of(main_space))
    is_resumed = has_users and is_user_space(first) and main_space_of(first) == main_space
    names = [first if is_resumed else main_space]
    after = first if is_resumed else (*main_space, USER_LABEL)
    while names:
        for name in names:
            if has_users:
                yield from users.catch_up(main_space)
            table = tables.get((name, datatype))
            if table is not None and table.size and main_space_of(name) == main_space:
                yield table
        if not has_users:
            return
        following = islice(replica.spaces.listed(after), TABLES_PER_SLICE)
        names = list(takewhile(lambda name: _has_user_label(name, main_space), following))
        after = names[-1] if names else after
        if len(names) == TABLES_PER_SLICE:
            yield None


def tables_of_users(
    replica: ReadSide, main_space: SpaceName, where: Any, first: SpaceName = ()
) -> Iterator[Table | None]:
    """Yield those of ``tables_of`` that list the facts of the users which a filter names."""
    tables, users = replica.state.tables, replica.facts.users
    last = first if is_user_space(first) and main_space_of(first) == main_space else ()
    for is_main in (False,) if last else (True, False):
        yield from users.catch_up(main_space)
        # Listed after the main space was read, so that a fact which moves is not missed.
        names = [main_space] if is_main else users.spaces_for(main_space, None, where)[1:]
        names = names if is_main else users.with_other_holders(main_space, names)
        for number, name in enumerate(sorted([name for name in names if name >= last]), 1):
            yield from users.catch_up(main_space)
            if (table := tables.get((name, FACT))) is not None and table.size:
                yield table
            if number % TABLES_PER_SLICE == 0:
                yield None


def _has_user_label(space: SpaceName, main_space: SpaceName) -> bool:
    return space[: len(main_space)] == main_space and space[len(main_space)] == USER_LABEL


def fact_parts(
    views: TableViews, users: UserSpaces, main_space: SpaceName, key: str
) -> dict[SpaceName, Place]:
    """Return a fact's fields by space, the main space first; call ``users.catch_up`` before."""
    spaces = (
        [main_space, *users.candidates(main_space, key)] if users.of(main_space) else [main_space]
    )
    return {space: fields for space in spaces if (fields := views.slot(space, FACT, key))}


def listed_slot(views: TableViews, users: UserSpaces, table: Table, key: str) -> Any:
    """Return all that a key of a table holds; ``None`` also if an earlier table lists it."""
    main_space = main_space_of(table.space)
    if table.datatype != FACT or key not in users.shared(main_space):
        return views.slot(table.space, table.datatype, key)
    parts = fact_parts(views, users, main_space, key)
    return united(parts.values()) if next(iter(parts), None) == table.space else None


def shares_facts(users: UserSpaces, table: Table) -> bool:
    """Return whether a table may hold a fact that lies in another table too."""
    main_space = main_space_of(table.space)
    shared = users.shared(main_space) if table.datatype == FACT else ()
    return bool(shared) and (
        main_space == table.space or any(map(shared.__contains__, keys_in(table)))
    )
