"""Finds the entries that are a person's although they lack the mark, so no index has them.

These are the evident items of a store (``store_items``), and the facts to which an earlier release
gave other subjects than their user (``old_forms``). A search shows them as if they were marked. An
erasure names their keys as places, so members of any release remove them with their history.
The items of a session (``session_items``) are places one by one, since users may share a session.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from copy import copy
from typing import Any

from crdtmem.crdt.batch import KeyPlace, SpaceName
from crdtmem.crdt.chunks import keys_of
from crdtmem.crdt.datatypes.codes import FACT, LOG, MAP, REGISTER
from crdtmem.crdt.datatypes.fact import CLAIM, user_of
from crdtmem.crdt.datatypes.log import canonical_order
from crdtmem.crdt.entries import Entry, Field, Slot, as_siblings, as_slot
from crdtmem.crdt.facts.fact_ids import fact_id
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.packed import Packed
from crdtmem.crdt.policy import HIDDEN_SPACES
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.subjects import persons_of, with_persons
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.table_walks import TABLES_PER_SLICE, TableViews, walk
from crdtmem.replica import store_values
from crdtmem.replica.subjects.old_forms import facts_lacking_user, lacks_user
from crdtmem.replica.subjects.session_items import LARGE, SESSIONS, turns_by_session, unmarked_items
from crdtmem.replica.subjects.store_items import (
    Match,
    Person,
    is_distinctive,
    is_unmarked_item,
    is_writers,
    match_of,
    may_hold_items_of,
    owner_of,
)


class UnmarkedSearch:
    """One search for a person's unmarked entries, in the state and then in the log."""

    def __init__(self, state: State, person: Person, *, has_old_facts: bool) -> None:
        """``has_old_facts`` says that an earlier release has written to this memory."""
        self._state, self._views = state, TableViews(state, 0)
        self.person, self.has_old_facts = person, has_old_facts
        self.keys: dict[KeyPlace, None] = {}
        """The keys that are the person's as a whole; those of facts with their main space."""
        self.fields: dict[tuple[KeyPlace, int], None] = {}
        """The dots of the person's entries in logs that may also hold the data of others."""
        self.doubtful = State(state.shapes)
        """A partial state with the items that may be the person's, or something else's."""

    def add_live_entries(self, found: State, mark: str) -> Generator[None]:
        """Search the state in slices, and put the entries into ``found`` with the ``mark``."""
        for table, key in self._candidates():
            if table is None:
                yield
            elif table.datatype == FACT:
                self._add_fact(found, mark, table, key)
            elif table.datatype == MAP:
                self._add_imported_item(found, mark, table, key)
            else:
                self._add_item(found, mark, table, key)
        if self._state.find(SESSIONS, LOG) is not None:
            yield from self._add_sessions(found, mark)

    def _add_sessions(self, found: State, mark: str) -> Iterator[None]:
        """Add the items of sessions that belong to the person's turns, which ``found`` has.

        All unmarked items of the session that is named after the person are added too.
        """
        sessions, user = turns_by_session(found, self.person.has_id), self.person.name
        own_name = user if user and is_distinctive(user) else None
        for name in dict.fromkeys(filter(None, [*sessions, own_name])):
            slots = (self._views.slot(SESSIONS, LOG, name) or {}).values()
            log = sorted([one for slot in slots for one in as_siblings(slot)], key=canonical_order)
            if name == own_name:
                items = [one for one in log if not persons_of([one])]
            else:
                items = [*unmarked_items(log, sessions[name])]
            own = {one[0]: _with_mark(one, mark) for one in items}
            if own:
                held = found.table(SESSIONS, LOG).slots
                held[name] = {**held.get(name, {}), **own}
            for dot, item, _ in own.values():
                self.fields[(SESSIONS, LOG, name), dot] = None
                if type(item) is str:
                    self.keys |= dict.fromkeys([(LARGE, REGISTER, item), (LARGE, MAP, item)])
            yield

    def _candidates(self) -> Iterator[tuple[Table | None, str]]:
        """Yield keys with the present content of their tables; no table stands for a pause."""
        state, person = self._state, self.person

        def sieve(table: Table, packed: Packed) -> Iterator[bool]:
            for chunk in packed.chunks():
                keys = person.keys_to_test(table.space, keys_of([chunk]))
                yield any(match_of(person, table.space, key) is not Match.NONE for key in keys)

        tables: list[Table] = []
        for datatype in REGISTER, MAP:
            for spaces in sliced(list(state.index.spaces(datatype)), TABLES_PER_SLICE):
                likely = filter(self.may_hold_items, person.spaces_to_test(spaces))
                tables += filter(None, [state.find(one, datatype) for one in likely])
                yield None, ""
        for table, keys in walk(state, tables, sieve):
            named = person.keys_to_test(table.space, keys)
            yield from [(table, key) for key in named if key in table.slots]
            yield None, ""
        for table, keys in facts_lacking_user(state, person) if self.has_old_facts else ():
            yield from [(table, key) for key in keys]
            yield None, ""

    def may_hold_items(self, space: SpaceName) -> bool:
        """Return whether the registers of a space have to be searched."""
        return space not in HIDDEN_SPACES and may_hold_items_of(self.person, space)

    def _add_fact(self, found: State, mark: str, table: Table, key: str) -> None:
        fields = dict(table.slots[key])
        claims = as_siblings(fields[CLAIM])
        if all(map(self._is_of_user, claims)):
            self.keys[main_space_of(table.space), FACT, key] = None
            fields = {field: _marked(slot, mark) for field, slot in fields.items()}
        else:
            own = [_with_mark(one, mark) if self._is_of_user(one) else one for one in claims]
            fields[CLAIM] = as_slot(own)
        found.table(table.space, FACT).slots[key] = fields

    def _is_of_user(self, claim: Entry) -> bool:
        return any(map(self.person.has_id, user_of(claim[1])))

    def _add_item(self, found: State, mark: str, table: Table, key: str) -> None:
        space, match = table.space, match_of(self.person, table.space, key)
        entries = () if match is Match.NONE else as_siblings(table.slots[key])
        # A store takes a label such as "user_ada" for an id, which settles no doubt.
        owner = (owner_of((*space[1:], key)) if match is Match.DOUBTFUL else None) or ""
        is_like_id = self.person.is_named_in(owner) and not self.person.has_id(owner)
        if not (
            any(map(is_unmarked_item, entries)) or (is_like_id and persons_of(entries) == {owner})
        ):
            return
        is_large = any(_is_large(value) for _, value, _ in entries)
        parts = self._views.slot(space, MAP, key) if is_large else None
        if match is Match.EVIDENT and not self._names_only_others(entries):
            self.keys[space, REGISTER, key] = None
            found.table(space, REGISTER).slots[key] = _marked(table.slots[key], mark)
            if parts:
                self.keys[space, MAP, key] = None
                marked = {field: _marked(slot, mark) for field, slot in parts.items()}
                found.table(space, MAP).slots[key] = marked
            return
        self.doubtful.table(space, REGISTER).slots[key] = table.slots[key]
        if parts:
            self.doubtful.table(space, MAP).slots[key] = dict(parts)

    def _add_imported_item(self, found: State, mark: str, table: Table, key: str) -> None:
        """Add an evident item that 0.8.0 has imported as an unmarked map, with its text's fact."""
        space = table.space
        if match_of(self.person, space, key) is not Match.EVIDENT:
            return
        for datatype, name in (MAP, key), (FACT, fact_id({}, "key", key)):
            fields = self._views.slot(space, datatype, name) or {}
            if not fields or any(persons_of(as_siblings(slot)) for slot in fields.values()):
                return
            self.keys[space, datatype, name] = None
            marked = {field: _marked(slot, mark) for field, slot in fields.items()}
            found.table(space, datatype).slots[name] = marked

    def _names_only_others(self, entries: tuple[Entry, ...]) -> bool:
        """Return whether some entries are marked, and none of them with the person."""
        persons = persons_of(entries)
        return bool(persons) and not any(map(self.person.has_id, persons))

    def keys_of_logged(self, key: KeyPlace, field: Field | None, entry: Entry) -> list[KeyPlace]:
        """Return the keys that an entry of the log shows to be the person's. Reads no state."""
        space, datatype, name = key
        if datatype == FACT:
            is_own = field == CLAIM and lacks_user(entry, self.person)
            return [(main_space_of(space), FACT, name)] if is_own else []
        if datatype != REGISTER or not is_unmarked_item(entry) or not self.may_hold_items(space):
            return []
        match, user = match_of(self.person, space, name), self.person.name
        may_be_own = match is Match.DOUBTFUL and user and is_writers((*space[1:], name), user)
        if match is not Match.EVIDENT and not may_be_own:
            return []
        return [key, (space, MAP, name)] if _is_large(entry[1]) else [key]

    def add_past_key(self, key: KeyPlace) -> None:
        """Add a key from ``keys_of_logged``, unless it holds another person's data by now."""
        space, datatype, name = key
        if datatype == FACT:
            claims = as_siblings((self._views.slot(space, FACT, name) or {}).get(CLAIM))
            is_own = all(map(self._is_of_user, claims))
        else:
            # A doubtful item is decided once it is deleted, or a run of the person has written it.
            held = as_siblings(self._views.slot(space, REGISTER, name))
            is_doubtful = match_of(self.person, space, name) is Match.DOUBTFUL
            is_undecided = is_doubtful and any(map(is_unmarked_item, held))
            is_own = not (is_undecided or self._names_only_others(held))
        if is_own:
            self.keys[key] = None


def _is_large(value: Any) -> bool:
    return type(value) is dict and any(
        type(one) is dict and store_values.LARGE in one for one in value.values()
    )


def _marked(slot: Slot, mark: str) -> Slot:
    return as_slot([_with_mark(entry, mark) for entry in as_siblings(slot)])


def _with_mark(entry: Entry, mark: str) -> Entry:
    """Return a copy of an entry with a further subject."""
    stamp = copy(entry[2])
    stamp.metadata = with_persons(stamp.metadata, (mark,))
    return entry[0], entry[1], stamp
