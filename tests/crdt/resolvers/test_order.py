"""The total order of values."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.crdt.codec import freeze, pack
from crdtmem.crdt.resolvers.order import order_key
from tests.support.strategies import VALUES

# Strictly ascending: every type in its place, and the hard cases within each.
ASCENDING: list[Any] = [
    None,
    False,
    True,
    float("nan"),
    float("-inf"),
    -(2**63),
    -1,
    -0.0,
    0,
    0.0,
    0.5,
    1,
    1.0,
    2**53,
    float(2**53),
    2**53 + 1,
    float("inf"),
    "",
    "a",
    "ab",
    "b",
    "é",
    b"",
    b"a",
    (),
    (None,),
    (None, 1),
    (1,),
    {},
    {"a": 1},
    {"a": 1, "b": 0},
    {"a": 2},
    {"b": 0},
]


def test_values_sort_in_documented_order() -> None:
    keys = [order_key(value) for value in ASCENDING]
    assert all(low < high for low, high in pairwise(keys))


@given(left=VALUES, right=VALUES)
def test_equal_keys_mean_equal_encodings(left: Any, right: Any) -> None:
    one, other = freeze(left), freeze(right)
    assert (order_key(one) == order_key(other)) is (pack(one) == pack(other))


@given(values=st.lists(VALUES, max_size=5))
def test_any_values_sort_alike_from_any_order(values: list[Any]) -> None:
    frozen = [freeze(value) for value in values]
    forward = sorted(frozen, key=order_key)
    frozen.reverse()
    backward = sorted(frozen, key=order_key)
    assert [pack(value) for value in forward] == [pack(value) for value in backward]


def test_unstorable_value_has_no_order() -> None:
    with pytest.raises(TypeError, match="no place in the order"):
        order_key(object())
