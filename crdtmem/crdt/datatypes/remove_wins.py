"""Implements places where a removal beats every concurrent addition.

A revoked permission must win against a concurrent grant, however late that arrives. So presence
(``True``) and removal (``False``) are both entries, and a place with a removal reads as absent. An
addition supersedes *all* removals that its replica holds, observed or not, since a remaining one
would cancel it; where trust forbids that, the addition is refused. A removal supersedes the
observed entries and beats the rest.

Once a removal is stable, every addition that is still to arrive has superseded it. So garbage
collection removes it, together with every presence beside it: a remaining presence would become
visible again. Removals do not expire.

Remove-wins sets are in Bieniusa et al., "An Optimized Conflict-free Replicated Set"; causal
stability is Baquero, Almeida and Shoker, "Pure Operation-based Replicated Data Types".
"""

from __future__ import annotations

from collections.abc import Callable

from crdtmem.crdt.datatypes.additions import put_addition
from crdtmem.crdt.datatypes.base import ChangeView, Reader, WriteView
from crdtmem.crdt.entries import Entry, Field, Slot, as_siblings
from crdtmem.crdt.subjects import persons_of
from crdtmem.errors import ConditionFailed


def put_presence(view: ChangeView, field: Field | None = None) -> int:
    """Stage a presence, over all entries of the place if it holds a removal; returns its dot.

    Raises ``ConditionFailed`` if the place holds a removal of higher trust.
    """
    held = view.slot(field)
    superseded = view.supersede_all(held)
    if any(value is False and dot not in superseded for dot, value, _ in held):
        raise _outranked(view, "removal")
    return put_addition(view, view.supersede_all, field)


def put_removal(view: WriteView, field: Field | None = None) -> int:
    """Stage a removal over the observed entries of the place; returns its dot.

    Raises ``ConditionFailed`` if the place holds only presences and one has higher trust: the
    removal could not supersede it, but would hide it.
    """
    held = view.slot(field)
    if all(value is not False for _, value, _ in held):
        if len(view.supersede_all(held)) < len(held):
            raise _outranked(view, "presence")
    # The removal keeps the element, which may be the data of a person.
    return view.put(False, view.supersede(held), field, about=persons_of(held))


def withdraw(view: WriteView, field: Field | None = None) -> bool:
    """Stage a removal if the place holds an observed presence and no removal.

    Returns whether it did. For deletes: a place with a removal is left alone, since another replica
    may have collected the removal already, and a delete there must give the same result.
    """
    held = view.slot(field)
    if any(value is False for _, value, _ in held) or not view.supersede(held):
        return False
    put_removal(view, field)
    return True


def _outranked(view: WriteView, what: str) -> ConditionFailed:
    return ConditionFailed(
        f"a {what} of higher trust protects {view.key!r:.80}",
        hint="write with at least the trust of its author",
    )


def stands(slot: Slot | None, reader: Reader) -> bool:
    """Return whether the place reads as present: it has a live presence, and no removal."""
    entries = as_siblings(slot)
    if any(value is False for _, value, _ in entries):
        return False
    return bool(reader.live(slot))


def hidden(entries: tuple[Entry, ...]) -> frozenset[int]:
    """Return the dots of a place that reads as absent because of a removal, else none."""
    if any(value is False for _, value, _ in entries):
        return frozenset([entry[0] for entry in entries])
    return frozenset()


def collect_removals(
    view: WriteView,
    entries: tuple[Entry, ...],
    stable: Callable[[int], bool],
    field: Field | None = None,
) -> None:
    """Stage the removal of stable removals and of every presence beside them."""
    if any(value is False and stable(dot) for dot, value, _ in entries):
        view.remove([dot for dot, value, _ in entries if value is not False or stable(dot)], field)
