"""OR-sets and remove-wins sets: elements of any storable value, each with a field of its own.

The cost of an element does not grow with the set. In a ``set`` adding wins: an entry means that the
element is in the set, a removal supersedes the observed entries, and a concurrent addition
survives. In a ``set_remove_wins`` removing wins, also over unobserved additions: see
``remove_wins``.

``1``, ``True``, ``1.0`` and ``"1"`` are four elements. The value lists each element once, in the
total order of values. A removed element leaves nothing behind; in a remove-wins set this holds once
the removal is stable.

Add-wins sets without tombstones are Bieniusa et al. 2012; one place per element is Riak's bigsets
(Brown et al. 2016).
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from typing import Any, ClassVar

from crdtmem.crdt.batch import Segment
from crdtmem.crdt.codec import STR_ONLY, freeze
from crdtmem.crdt.datatypes.additions import put_addition
from crdtmem.crdt.datatypes.base import (
    Call,
    ChangeView,
    Places,
    Reader,
    Rest,
    SlicedType,
    WriteView,
    element_field,
    field_element,
)
from crdtmem.crdt.datatypes.remove_wins import (
    collect_removals,
    hidden,
    put_presence,
    put_removal,
    stands,
    withdraw,
)
from crdtmem.crdt.entries import Entry, Field, FieldSlots, Slot
from crdtmem.crdt.resolvers.order import order_key
from crdtmem.crdt.slices import sliced, sorted_in_slices
from crdtmem.crdt.text.spelling import held_form
from crdtmem.errors import InvalidValue


def _is_plain(slot: Any) -> bool:
    """Return whether a slot holds one addition without an expiry, as most slots do."""
    return type(slot) is tuple and slot[1] is True and slot[2].expires_at_us is None


class _ElementSet(SlicedType):
    """The common part of both sets: addressing by element, and the reading."""

    operations: ClassVar[Mapping[str, str]] = {
        "add": "add",
        "update": "update",
        "remove": "remove",
        "discard": "remove",
        "clear": "clear",
        "delete": "clear",
    }

    def touches(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> tuple[Entry, ...]:
        """Return the entries of the addressed element, or of all elements."""
        if operation in ("add", "remove", "discard") and arguments:
            return self.noticed(view.slot(element_field(arguments[0])), view.observed)
        return super().touches(view, operation, arguments)

    def restate(self, field: Any, value: Any) -> Call:
        return "add" if value else "remove", field_element(field)

    def retract(self, field: Any, dots: Iterable[int]) -> Call:
        return "remove", field_element(field)

    def in_held_forms(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> tuple[Any, ...]:
        """Return the arguments with each text in the Unicode form of the existing element."""

        def held(element: Any) -> Any:
            if type(element) is not str:
                return element
            return held_form(element, lambda form: bool(view.slot(element_field(form))))

        if len(arguments) != 1:
            return arguments
        (given,) = arguments
        if operation == "update":
            return ([held(item) for item in given],) if type(given) in (list, tuple) else arguments
        return arguments if (element := held(given)) is given else (element,)

    @abstractmethod
    def add(self, view: ChangeView, element: Any) -> int:
        """Add an element; returns the dot."""

    def update(self, view: ChangeView, elements: Any) -> int:
        """Add several elements; returns their number. Raises before any is added."""
        if not isinstance(elements, (list, tuple)):
            raise InvalidValue(
                f"the elements must be a list, not a {type(elements).__name__}",
                hint="pass a list of elements",
            )
        frozen = [freeze(element) for element in elements]
        self.add_each(view, frozen)
        return len(frozen)

    def add_each(self, view: ChangeView, elements: list[Any]) -> None:
        """Put several frozen elements in."""
        for element in elements:
            self.add(view, element)

    def holds(self, slot: Slot | None, reader: Reader) -> bool:
        """Return whether the set contains the element of one slot."""
        return bool(reader.live(slot))

    def exists(self, place: FieldSlots | None, reader: Reader) -> bool:
        """Return whether the set contains any element."""
        return place is not None and any(self.holds(slot, reader) for slot in place.values())

    def value_in_slices(
        self, place: Places, reader: Reader, also: list[str]
    ) -> Generator[None, None, list[Any]]:
        """Return the elements as a list, in the total order of values and in slices."""
        held: list[Field] = []
        for part in sliced(place):
            held += [field for field, slot in part if _is_plain(slot) or self.holds(slot, reader)]
            yield
        if STR_ONLY.issuperset(map(type, held)):
            return (yield from sorted_in_slices(held))
        elements: list[Any] = []
        for fields in sliced(held):
            elements += map(field_element, fields)
            yield
        return (yield from sorted_in_slices(elements, order_key))


class AddWinsSet(_ElementSet):
    """A set that keeps an element which is added and removed concurrently."""

    name = "set"
    code = 8
    operations: ClassVar[Mapping[str, str]] = {**_ElementSet.operations, "prolong": "prolong"}

    def add(self, view: ChangeView, element: Any) -> int:
        """Add an element; returns the dot."""
        return put_addition(view, view.supersede, element_field(element))

    def add_each(self, view: ChangeView, elements: list[Any]) -> None:
        """Put several frozen elements in, each once."""
        if not view.put_each(fields := dict.fromkeys(map(element_field, elements), True)):
            for field in fields:
                put_addition(view, view.supersede, field)

    def remove(self, view: WriteView, element: Any) -> bool:
        """Remove the observed entries of an element; returns whether there were any."""
        field = element_field(element)
        superseded = view.supersede(view.slot(field))
        view.remove(superseded, field)
        return bool(superseded)

    def clear(self, view: WriteView) -> None:
        """Remove all observed entries."""
        view.remove_each(list(view.fields()))


class RemoveWinsSet(_ElementSet):
    """A set that drops an element which is added and removed concurrently."""

    name = "set_remove_wins"
    code = 9
    collectible = True
    expiring = False

    def add(self, view: ChangeView, element: Any) -> int:
        """Add an element, also over removals that it has not observed; returns the dot.

        Raises ``ConditionFailed`` if it was removed with higher trust.
        """
        return put_presence(view, element_field(element))

    def remove(self, view: WriteView, element: Any) -> bool:
        """Remove an element, also against concurrent additions.

        Returns whether the set contained it here.
        """
        field = element_field(element)
        held = view.slot(field)
        put_removal(view, field)
        return bool(held) and all(value is True for _, value, _ in held)

    def clear(self, view: WriteView) -> None:
        """Remove every element that the set contains here.

        Elements that arrive later are not affected, since a removal has to name its element.
        """
        for field, _ in list(view.fields()):
            withdraw(view, field)

    def holds(self, slot: Slot | None, reader: Reader) -> bool:
        """Return whether the set contains the element of one slot: added, and without a removal."""
        return stands(slot, reader)

    def unnoticed(self, entries: tuple[Entry, ...]) -> frozenset[int]:
        """Return all dots if the place holds a removal."""
        return hidden(entries)

    def replaced(
        self, held: tuple[Entry, ...], rest: Rest, dot: int, value: Any, superseded: Iterable[int]
    ) -> Iterable[tuple[int, int]]:
        """Return the dots that a delta removes from a place with a removal."""
        guards = hidden(held)
        return [(gone, 0) for gone in superseded if gone in guards]

    def leaves_behind(self, segment: Segment) -> bool:
        """Return whether the segment holds a removal."""
        return segment.values is not None and False in segment.values

    def left_behind(self, segment: Segment) -> Iterator[tuple[str, Field | None]]:
        """Yield the places of removed elements."""
        if self.leaves_behind(segment):
            for _, key, field, value, _ in segment.deltas():
                if value is False:
                    yield key, field

    def collect(self, view: WriteView, stable: Callable[[int], bool]) -> None:
        """Remove stable removals, and every presence beside them."""
        for field, entries in list(view.fields()):
            collect_removals(view, entries, stable, field)
