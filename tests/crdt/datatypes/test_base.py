"""What the datatypes share: operations by name, and errors with a hint."""

from __future__ import annotations

from typing import Any, ClassVar

import pytest

from crdtmem.crdt.batch import decode_batch
from crdtmem.crdt.datatypes import DATATYPES, NESTED
from crdtmem.crdt.datatypes.base import FlatType, Reader, WriteView
from crdtmem.crdt.entries import Slot, Stamp
from crdtmem.errors import InvalidValue, UnknownName
from tests.support.datatype_fleet import Fleet, HarnessReader


class Odd(FlatType):
    """A datatype with a defect."""

    name = "odd"
    code = 99
    operations: ClassVar[dict[str, str]] = {"break": "broken", "delete": "broken"}

    def broken(self, view: WriteView, argument: Any = None) -> None:
        """Fail in a way that mentions an argument, as Python's own errors do."""
        raise TypeError("an argument of some function deep below")

    def value(self, place: Slot | None, reader: Reader) -> None:
        """Return nothing."""


def test_wrong_number_of_arguments_is_invalid_value_and_bug_stays_type_error() -> None:
    view: Any = None
    with pytest.raises(InvalidValue, match="too many"):
        Odd().apply(view, "break", (1, 2))
    with pytest.raises(TypeError, match="deep below"):
        Odd().apply(view, "break", ())


def test_error_names_missing_argument() -> None:
    with pytest.raises(InvalidValue, match=r"register\.set: missing a required argument: 'value'"):
        Fleet(1).act(0, "register", "set")


def test_collect_raises_for_datatypes_without_garbage() -> None:
    view: Any = None
    for datatype in DATATYPES.values():
        if not datatype.collectible:
            with pytest.raises(UnknownName, match="nothing to collect"):
                datatype.collect(view, lambda dot: True)


def test_reading_skips_expired_entries_but_not_expired_guards() -> None:
    expired = Stamp(1, 1, 1, expires_at_us=10)
    slot = (1 << 64 | 1, True, expired)
    later, earlier = HarnessReader(10), HarnessReader(9)
    assert DATATYPES["flag"].value(slot, earlier) is True
    assert DATATYPES["flag"].value(slot, later) is False
    # A removal that came with an expiry all the same goes on removing.
    removal = (1 << 64 | 1, False, expired)
    assert DATATYPES["flag_disable_wins"].value(removal, later) is False
    counted = (1 << 64 | 1, (0, 5), expired)
    assert DATATYPES["counter"].value(counted, later) == 5


def test_only_datatypes_without_guards_allow_expiry() -> None:
    expiring = {name for name, datatype in DATATYPES.items() if datatype.may_expire("delete", ())}
    assert expiring == {"register", "multi_value", "flag", "set", "log", "fact"}


def test_segment_without_garbage_is_not_examined() -> None:
    fleet = Fleet(1)
    left: dict[str, list[bool]] = {}
    steps: dict[str, list[tuple[Any, ...]]] = {
        "counter": [("increment",), ("reset",)],
        "set_remove_wins": [("add", "a"), ("remove", "a")],
        "flag_disable_wins": [("enable",), ("disable",)],
        "map": [("set", "a", 1), ("apply", "b", "flag_disable_wins", "disable")],
        "register": [("set", 1), ("delete",)],
    }
    for type_name, operations in steps.items():
        datatype = DATATYPES[type_name]
        for operation in operations:
            fleet.act(0, type_name, *operation)
            segments = segments_of(fleet.everything()[-1])
            left.setdefault(type_name, []).append(any(map(datatype.leaves_behind, segments)))
    expected = {type_name: [False, type_name != "register"] for type_name in steps}
    assert left == expected


def segments_of(data: bytes) -> list[Any]:
    """Return the segments of an encoded batch."""
    return list(decode_batch(data, known_fields=NESTED).segments)
