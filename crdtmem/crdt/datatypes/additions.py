"""Stages the addition of an element, or the enabling of a flag, beside those about other persons.

An element stays while any of its additions does, so an erasure takes only the person's own.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from crdtmem.crdt.datatypes.base import ChangeView
from crdtmem.crdt.entries import Entry, Field
from crdtmem.crdt.subjects import persons_of

MOST_BESIDE: Final = 32
"""The most additions about other persons that a new one leaves; an unmarked one stays too."""


def put_addition(
    view: ChangeView, supersede: Callable[[Iterable[Entry]], Iterable[int]], field: Field | None
) -> int:
    """Stage an addition over the earlier ones about the same persons; returns its dot.

    An unmarked addition to what is just one person's data stays that person's.
    """
    held, persons = view.slot(field), view.subjects
    is_named = view.restores and view.observed is not None
    if is_named or not (persons or persons_of(held)) or any(entry[1] is False for entry in held):
        return view.put(True, supersede(held), field)
    owners = {persons_of([entry]) for entry in view.live(field)}
    if len(owners) == 1 and not (persons or view.restores):
        (persons,) = owners
    added = [entry for entry in held if entry[1] is True]
    others = [entry for entry in added if persons_of([entry]) != persons]
    if others:
        # Prolongations stay too, since the others may rest on them.
        surplus = [entry for entry in others if persons_of([entry])][:-MOST_BESIDE]
        held = (*surplus, *[entry for entry in added if entry not in others])
    return view.put(True, supersede(held), field, about=persons)
