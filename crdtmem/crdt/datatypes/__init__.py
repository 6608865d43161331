"""Lists the datatypes.

A new datatype is a module of this package and one line here; the wire, the stores and the
conformance tests then know it. Users write its name, batches carry its code: neither is ever given
to another datatype.

To add a datatype, start from ``flag.py``:

1. Write a subclass of ``FlatType`` (one slot per key) or ``NestedType`` (a slot per field) in this
   package, and register it in its table.
2. If the datatype keeps entries only to override delayed writes, as tombstones do, set
   ``collectible`` and implement ``collect`` to remove them.
3. Implement ``restate`` and ``retract``, which exports, rescues and undos use, unless ``set`` and
   ``delete`` do it. Add a handle in ``crdtmem/api/``, the models of its operations in
   ``crdtmem/node/http/``, and a workload of the simulator.
4. Run ``pytest tests/crdt tests/node/http tests/simulations tests/test_formats.py``. These tests
   name every table that lacks the datatype.

Nodes that do not know a datatype refuse its batches, so write it only in an upgraded cluster: see
``crdt.features``.
"""

from __future__ import annotations

from typing import Final

from crdtmem.crdt.chunks import Shape
from crdtmem.crdt.datatypes.base import OWN_DOT, DataType, FlatType, NestedType, Reader, WriteView
from crdtmem.crdt.datatypes.bounded import BoundedCounterType
from crdtmem.crdt.datatypes.counter import CounterType, GrowOnlyCounter
from crdtmem.crdt.datatypes.document import DocumentType
from crdtmem.crdt.datatypes.fact import FactType
from crdtmem.crdt.datatypes.flag import DisableWinsFlag, EnableWinsFlag
from crdtmem.crdt.datatypes.log import LogType
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import parse_field
from crdtmem.crdt.datatypes.register import MultiValue, RegisterType
from crdtmem.crdt.datatypes.running_totals import RunningTotals
from crdtmem.crdt.datatypes.set import AddWinsSet, RemoveWinsSet
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import Field

__all__ = [
    "DATATYPES",
    "DATATYPES_BY_CODE",
    "MAP_TYPE",
    "NESTED",
    "OWN_DOT",
    "SHAPES",
    "DataType",
    "FlatType",
    "NestedType",
    "Reader",
    "WriteView",
    "is_of_counter",
]

_MEMBERS: Final[dict[str, DataType]] = {
    "register": RegisterType(),
    "multi_value": MultiValue(),
    "flag": EnableWinsFlag(),
    "flag_disable_wins": DisableWinsFlag(),
    "g_counter": GrowOnlyCounter(),
    "counter": CounterType(),
    "bounded_counter": BoundedCounterType(),
    "set": AddWinsSet(),
    "set_remove_wins": RemoveWinsSet(),
    "log": LogType(),
    "document": DocumentType(),
}

MAP_TYPE: Final = MapType(_MEMBERS)

DATATYPES: Final[dict[str, DataType]] = {
    **_MEMBERS,
    "map": MAP_TYPE,
    "fact": FactType(),
    "stream": StreamType(),
}
"""Every datatype by name. A map may hold any datatype except maps, facts and streams."""

DATATYPES_BY_CODE: Final[dict[int, DataType]] = {
    datatype.code: datatype for datatype in DATATYPES.values()
}
"""Every datatype by the code that batches carry."""

SHAPES: Final[dict[int, Shape]] = {
    code: Shape(nested=datatype.nested, conflicting=datatype.conflicting)
    for code, datatype in DATATYPES_BY_CODE.items()
}
"""The layout of each datatype in a table, by code."""

NESTED: Final[dict[int, bool]] = {
    code: datatype.nested for code, datatype in DATATYPES_BY_CODE.items()
}
"""Whether each datatype has fields, by code."""

# Two datatypes with the same code would read each other's entries.
assert len(DATATYPES_BY_CODE) == len(DATATYPES)
assert all(name == datatype.name for name, datatype in DATATYPES.items())


def is_of_counter(datatype: int, field: Field | None) -> bool:
    """Return whether an entry belongs to a counter, which may be a member of a map."""
    member = parse_field(field) if datatype == MapType.code and field is not None else None
    kind = DATATYPES_BY_CODE.get(datatype if member is None else member.datatype)
    return isinstance(kind, RunningTotals)
