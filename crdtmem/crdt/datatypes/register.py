"""LWW and multi-value registers: one value per key, with concurrent values kept as siblings.

A write supersedes the entries that its writer observed; entries written concurrently stay beside
it. ``register`` shows the value that the space's resolver chooses (``edits`` unless the policy
names another); ``multi_value`` shows all values, in dot order. Both keep the same state:
last-write-wins is a way of reading, and loses nothing.

``change`` writes only some parts of a value; all other parts stay as they are by then.

Multi-value registers are Shapiro et al. 2011; superseding by dots instead of by vectors is Preguiça
et al., "Dotted Version Vectors".
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, ClassVar

from crdtmem.crdt.codec import freeze, thaw
from crdtmem.crdt.datatypes.base import ChangeView, FlatType, Reader, WriteView, most_trusted
from crdtmem.crdt.edits import NO_BASE, are_marked, merged_value
from crdtmem.crdt.entries import Slot, SlotEntries, without_copies
from crdtmem.crdt.name_changes import merge_dicts
from crdtmem.errors import InvalidValue


class _SingleField(FlatType):
    conflicting = True
    operations: ClassVar[Mapping[str, str]] = {
        "set": "set",
        "change": "change",
        "prolong": "prolong",
        "delete": "delete",
    }

    def set(self, view: WriteView, value: Any) -> int:
        """Write a value over the observed entries; returns its dot."""
        frozen = freeze(value)
        return view.put(frozen, view.supersede(view.slot()))

    def change(self, view: ChangeView, names: Any, value: Any) -> int:
        """Write some names of a dict into the present value; returns the dot of the write.

        ``value`` is the whole new dict; a changed name that it lacks is removed. If the register no
        longer holds a dict, all of ``value`` is written.
        """
        if type(value) is not dict or not isinstance(names, (list, tuple)):
            raise InvalidValue(
                "a change takes the names that changed, and the dict that holds them",
                hint="write a value other than a dict with set",
            )
        live = view.live()
        present = (
            merged_value(live, view.reader().schemas) if are_marked(live) else merge_dicts(live)
        )
        frozen = freeze(value)
        if type(present) is dict:
            changed = {freeze(name) for name in names if type(name) is str}
            kept = {name: item for name, item in present.items() if name not in changed}
            written = {name: frozen[name] for name in changed if name in frozen}
            frozen = dict(sorted({**kept, **written}.items()))
        return view.put(frozen, view.supersede(view.slot()), about=view.persons_of_edit(live))

    def delete(self, view: WriteView) -> None:
        """Remove the observed entries. A concurrent write survives."""
        view.remove(view.supersede(view.slot()))


class RegisterType(_SingleField):
    """A register that shows one value: the latest, or the choice of the space's resolver."""

    name = "register"
    code = 1

    def change(self, view: ChangeView, names: Any, value: Any, base: Any = NO_BASE) -> int:
        """Write some names of a dict, or with a ``base`` all differences to it, at any depth."""
        if base is NO_BASE:
            return super().change(view, names, value)
        return view.put_changes(freeze(base), freeze(value))

    def value(self, place: Slot | None, reader: Reader) -> Any:
        """Return the resolved value, ``None`` if there is no entry."""
        entries = reader.live(place)
        return thaw(reader.resolve(entries)) if entries else None

    def conflicts(self, place: Slot | None, reader: Reader) -> Iterator[SlotEntries]:
        """Yield the key itself if the reading hides anything that a sibling holds."""
        if reader.hides_any(entries := reader.live(place)):
            yield None, entries


class MultiValue(_SingleField):
    """A register that shows every concurrent value; under a trust order, the most trusted."""

    name = "multi_value"
    code = 2

    def value(self, place: Slot | None, reader: Reader) -> list[Any]:
        """Return the concurrent values as a list, in dot order."""
        live = reader.live(place)
        shown = most_trusted(live) if reader.trust_ordered else live
        return [thaw(value) for _, value, _ in without_copies(shown)]
