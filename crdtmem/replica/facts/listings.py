"""Lists the ids and the conflicts of a main space's facts in order, its users' spaces included.

No user's table is unpacked. A page of ids reads the keys of every table; conflicts read only the
tables that have siblings, and those of facts that lie in several tables.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import shown_claim
from crdtmem.crdt.entries import FieldEntries
from crdtmem.crdt.facts.verdicts import VERDICTS
from crdtmem.crdt.slices import SLICE, sliced
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.table_walks import TableViews
from crdtmem.replica.facts.users import Place, UserSpaces, lasting_facts, united
from crdtmem.replica.facts.views import FactViews
from crdtmem.replica.read_results import SpaceReader


def fact_ids(
    state: State,
    spaces: Iterable[SpaceName],
    is_listed: Callable[[str], bool],
    exists: Callable[[Place], bool],
    *,
    limit: int | None,
    reverse: bool = False,
) -> Generator[None, None, list[str]]:
    """Return the first ids in some spaces that ``is_listed`` accepts and that exist, in slices."""
    found: set[str] = set()
    for space in spaces:
        table = state.find(space, FACT)
        if table is None:
            continue
        lasting = lasting_facts(table)
        slots = {} if lasting else table.view().slots
        for part in sliced(filter(is_listed, lasting or list(slots))):
            found.update(part if lasting else [k for k in part if k in slots and exists(slots[k])])
            if limit is not None and len(found) > 2 * limit + SLICE:
                found = set(sorted(found, reverse=reverse)[:limit])
            yield
        yield
    return sorted(found, reverse=reverse)[:limit]


def contested_facts(
    state: State, users: UserSpaces, main_space: SpaceName, tables: Iterable[Table], first: str
) -> Iterator[tuple[str, Place | None]]:
    """Yield the facts from the id ``first`` on that may be contested, each as it is then.

    ``tables`` are those of the main space and of its users' spaces that have siblings.
    """
    users.tries_catching_up(main_space)
    views = TableViews(state)
    spaces: dict[str, list[SpaceName]] = {key: [] for key in users.shared(main_space)}
    for table in tables:
        for key, _ in table.contested:
            spaces.setdefault(key, []).append(table.space)
    for key in sorted([key for key in spaces if key >= first]):
        holders = dict.fromkeys([main_space, *spaces[key], *users.candidates(main_space, key)])
        yield key, united([views.slot(space, FACT, key) for space in holders])


def conflict_by_verdicts(
    tables: TableViews, users: UserSpaces, main_space: SpaceName, key: str, reader: SpaceReader
) -> Iterator[FieldEntries]:
    """Yield the shown claims of a fact and of its rivals, if the fact heads a conflict."""

    def find(fact_id: str) -> Place | None:
        spaces = (
            [main_space, *users.candidates(main_space, fact_id)]
            if users.of(main_space)
            else [main_space]
        )
        return united([tables.slot(space, FACT, fact_id) for space in spaces])

    views = FactViews(find, None, reader)
    rulings = views.rulings
    if rulings.heads_conflict(key):
        facts = filter(None, map(views.of, (key, *rulings.rivals(key))))
        yield VERDICTS, tuple([shown_claim(fact.claims, reader)[1] for fact in facts])
