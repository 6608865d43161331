"""Walks through the facts of a home and of its users' spaces, without unpacking a table.

A walk reads the home's table first, and then user by user: the order of keys among all users would
cost a whole walk for each page. A fact that lies in several tables is listed with the first of
them. A move takes a fact to a later table, so a walk may list it twice, but never misses it.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.table import Table
from crdtmem.crdt.table_walks import TABLES_PER_SLICE, TableViews
from crdtmem.crdt.user_spaces import USER_LABEL, home_of, is_user_space
from crdtmem.replica.facts.users import Place, UserSpaces, keys_in, united

if TYPE_CHECKING:
    from crdtmem.replica.reader import ReadSide


def tables_of(
    replica: ReadSide, home: SpaceName, datatype: int, first: SpaceName = ()
) -> Iterator[Table | None]:
    """Yield the tables with a home's items from the space ``first`` on, and ``None`` at a pause."""
    tables, users = replica.state.tables, replica.facts.users
    has_users = datatype == FACT and bool(users.of(home))
    is_resumed = has_users and is_user_space(first) and home_of(first) == home
    names = [first if is_resumed else home]
    after = first if is_resumed else (*home, USER_LABEL)
    while names:
        for name in names:
            if has_users:
                yield from users.catch_up(home)
            table = tables.get((name, datatype))
            if table is not None and table.size and home_of(name) == home:
                yield table
        if not has_users:
            return
        following = islice(replica.spaces.listed(after), TABLES_PER_SLICE)
        names = list(takewhile(lambda name: _has_user_label(name, home), following))
        after = names[-1] if names else after
        if len(names) == TABLES_PER_SLICE:
            yield None


def _has_user_label(space: SpaceName, home: SpaceName) -> bool:
    return space[: len(home)] == home and space[len(home)] == USER_LABEL


def fact_parts(
    views: TableViews, users: UserSpaces, home: SpaceName, key: str
) -> dict[SpaceName, Place]:
    """Return the fields of a fact by space, the home first; call ``users.catch_up`` before."""
    spaces = [home, *users.candidates(home, key)] if users.of(home) else [home]
    return {space: fields for space in spaces if (fields := views.slot(space, FACT, key))}


def listed_slot(views: TableViews, users: UserSpaces, table: Table, key: str) -> Any:
    """Return all that a key of a table holds; ``None`` also if an earlier table lists it."""
    home = home_of(table.space)
    if table.datatype != FACT or key not in users.shared(home):
        return views.slot(table.space, table.datatype, key)
    parts = fact_parts(views, users, home, key)
    return united(parts.values()) if next(iter(parts), None) == table.space else None


def shares_facts(users: UserSpaces, table: Table) -> bool:
    """Return whether a table may hold a fact that lies in another table too."""
    home = home_of(table.space)
    shared = users.shared(home) if table.datatype == FACT else ()
    return bool(shared) and (home == table.space or any(map(shared.__contains__, keys_in(table))))
