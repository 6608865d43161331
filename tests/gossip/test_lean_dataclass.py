"""A lean dataclass behaves like one of the standard library, except for assignments."""

from __future__ import annotations

import copy
import dataclasses
import pickle
from dataclasses import dataclass, field
from typing import Any

import pytest

from gossip.lean_dataclass import hashable_dataclass, lean_dataclass
from tests.support.capabilities import ROOT

PACKAGES = ("crdtmem/common", "gossip")


def _fields() -> dict[str, Any]:
    return {
        "__module__": __name__,
        "__annotations__": {"name": "str", "sizes": "tuple[int, ...]", "seen": "int"},
        "sizes": (),
        "seen": field(default=0, compare=False, repr=False),
    }


Standard = dataclass(frozen=True, slots=True)(type("Standard", (), _fields()))
Lean = hashable_dataclass(slots=True)(type("Lean", (), _fields()))


@lean_dataclass(slots=True)
class Mutable:
    count: int = 0


def test_both_packages_have_the_same_text() -> None:
    texts = {(ROOT / package / "lean_dataclass.py").read_text() for package in PACKAGES}
    assert len(texts) == 1


@pytest.mark.parametrize("given", [("a",), ("a", (1, 2)), ("a", (1,), 5)])
def test_lean_and_standard_dataclass_agree(given: tuple[Any, ...]) -> None:
    lean, standard = Lean(*given), Standard(*given)
    assert repr(lean) == repr(standard).replace("Standard", "Lean")
    assert dataclasses.asdict(lean) == dataclasses.asdict(standard)
    for other in (("a",), ("a", (1, 2)), ("a", (1,), 6), ("b",)):
        assert (lean == Lean(*other)) is (standard == Standard(*other))
        assert (hash(lean) == hash(Lean(*other))) is (hash(standard) == hash(Standard(*other)))
    assert lean != standard
    assert not hasattr(lean, "__dict__")


def test_lean_instances_are_copied_pickled_and_replaced() -> None:
    lean = Lean("a", (1,), 5)
    for twin in (copy.deepcopy(lean), pickle.loads(pickle.dumps(lean))):
        assert dataclasses.astuple(twin) == ("a", (1,), 5)
    assert dataclasses.replace(lean, name="b") == Lean("b", (1,))


def test_mutable_lean_instances_have_no_hash() -> None:
    counter = Mutable()
    counter.count += 1
    assert counter == Mutable(1)
    with pytest.raises(TypeError, match="unhashable"):
        hash(counter)
