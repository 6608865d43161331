"""Moves settled entries to the shelf as they are published: see ``crdt.shelved_entries``.

The keys of settled entries wait by table and kind until they fill a block. Many queues could each
keep an almost full block waiting, so beyond ``_MOST_WAITING`` keys smaller blocks are made.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.pack_tables import least_shelved, shelve
from crdtmem.crdt.policy import AUDIT_SPACE
from crdtmem.crdt.shelved_entries import BLOCK_ENTRIES, kind_of_settled
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.table_index import TASKS_LABEL

_MOST_WAITING: Final = 1_024


class Shelver:
    """The settled entries of a state that are not shelved yet."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._waiting: dict[tuple[Table, str], list[str]] = {}
        self._count = 0

    def note(self, table: Table, keys: Iterable[str]) -> None:
        """Note published keys of a table that ``may_shelve``, and shelve each full block."""
        packing = self._state.packing
        if packing.allowance_bytes is None:
            return
        slots = table.view().slots
        for key in keys:
            kind = kind_of_settled(table.space, key, slots.get(key))
            if kind is None:
                continue
            waiting = self._waiting.setdefault((table, kind), [])
            waiting.append(key)
            self._count += 1
            is_pressed = self._count > _MOST_WAITING or not packing.allowance_bytes
            if len(waiting) >= (least_shelved(self._state) if is_pressed else BLOCK_ENTRIES):
                self._count -= len(self._waiting.pop((table, kind)))
                shelve(self._state, table, waiting)

    def note_state(self) -> None:
        """Shelve the settled entries that came in no batch: after a start or an installation."""
        state = self._state
        self._waiting, self._count = {}, 0
        for space in (*state.index.spaces(REGISTER, TASKS_LABEL), AUDIT_SPACE):
            if (table := state.find(space, REGISTER)) is not None and table.packed is None:
                held = table.view().slots
                self.note(table, shelve(state, table, [k for k in held if type(held[k]) is tuple]))
                table.shrink()
