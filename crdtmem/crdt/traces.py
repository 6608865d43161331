"""Describes the entries that need a feature, and finds them in segments and in tables.

A feature declares its ``Trace``s once, in ``crdt.features``. The same declaration then finds its
data in the batches of a commit, in a snapshot, and in a state that an earlier version has stored.
Values come from other replicas, so no test of a trace may raise for a value of any shape.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.entries import Field, as_siblings
from crdtmem.crdt.table import Table


class Trace(NamedTuple):
    """The entries of one datatype that pass all given tests.

    Without a test of fields or values, the mere table counts, also if its entries were removed.
    """

    datatype: int
    label: str | None = None
    """The last label of the space. It spares writes to other spaces the tests below."""
    in_space: Callable[[SpaceName], bool] | None = None
    at_field: Callable[[Field | None], bool] | None = None
    in_value: Callable[[str, Any], bool] | None = None
    """Takes the key and the value of an entry."""

    def is_in_segment(self, segment: Segment) -> bool:
        """Return whether a segment, of the trace's datatype and label, writes such an entry."""
        if self.in_space is not None and not self.in_space(segment.space):
            return False
        if self.at_field is None and self.in_value is None:
            return True
        if segment.values is None or not self._has_field(segment.fields or ()):
            return False
        return any(self._matches(key, field, value) for _, key, field, value, _ in segment.deltas())

    def is_in_table(self, table: Table) -> bool:
        """Return whether a table, of the trace's datatype and label, has such an entry.

        A packed table stays packed, and its values are decoded only if a field matches.
        """
        if self.in_space is not None and not self.in_space(table.space):
            return False
        if self.at_field is None and self.in_value is None:
            return True
        if self.at_field is not None and not any(map(self._has_field, _fields_of(table))):
            return False
        return any(
            self._matches(key, field, value)
            for key, field, slot in table.view().places()
            for _, value, _ in as_siblings(slot)
        )

    def _has_field(self, fields: Iterable[Field]) -> bool:
        return self.at_field is None or any(map(self.at_field, fields))

    def _matches(self, key: str, field: Field | None, value: Any) -> bool:
        return (self.at_field is None or self.at_field(field)) and (
            self.in_value is None or self.in_value(key, value)
        )


def _fields_of(table: Table) -> Iterable[Iterable[Field]]:
    """Return the fields of a nested table, in groups."""
    if table.packed is None:
        return table.view().slots.values()
    return (columns.fields or () for columns in table.packed.columns())
