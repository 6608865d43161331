"""Values and times of related types: subclasses, numpy, other units, other zones."""

from __future__ import annotations

from collections import Counter, OrderedDict
from datetime import UTC, datetime, timedelta, timezone
from enum import IntEnum, StrEnum
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import pytest

from crdtmem import InvalidValue, SyncMemory, WriteOptions
from crdtmem.crdt.text.timestamps import microseconds


class Text(str):
    """As frameworks' messages and parsers' strings are."""

    __slots__ = ()

    def __str__(self) -> str:
        return "not its content"


class Colour(StrEnum):
    RED = "red"


class Level(IntEnum):
    HIGH = 3


class Point(NamedTuple):
    x: int
    y: int


VALUES = [
    (Text("tea"), "tea"),
    (Colour.RED, "red"),
    (Level.HIGH, 3),
    (Counter("aab"), {"a": 2, "b": 1}),
    (OrderedDict(b=1, a=Text("x")), {"a": "x", "b": 1}),
    (MappingProxyType({"a": 1}), {"a": 1}),
    ({Colour.RED: [Level.HIGH]}, {"red": [3]}),
    (Point(1, 2), [1, 2]),
    (bytearray(b"ab"), b"ab"),
    (np.int64(7), 7),
    (np.float32(0.5), 0.5),
    (np.bool_(True), True),
    (np.str_("tea"), "tea"),
    (np.array([[1.0], [2.0]]), [[1.0], [2.0]]),
]


@pytest.mark.parametrize(("given", "stored"), VALUES, ids=lambda value: type(value).__name__)
def test_related_types_are_stored_as_plain_values(given: Any, stored: Any) -> None:
    with SyncMemory.open("memory:", tune_gc=False) as memory:
        space = memory.space(Text("team"))
        space.put(Text("single"), given)
        space.map("nested").update({"member": given})
        space.log("journal").append(given)
        assert space.get("single") == stored
        assert type(space.get("single")) is type(stored)
        assert space.map("nested").get() == {"member": stored}
        assert space.log("journal").get() == [stored]


def test_counters_and_facts_take_related_types() -> None:
    with SyncMemory.open("memory:", tune_gc=False) as memory:
        space = memory.session(author=Text("ada")).space("team")
        space.counter("visits").increment(np.int64(2))
        assert space.counter(Text("visits")).get() == 2
        fact = space.facts.of(user=Text("u")).add(Text("Alice likes tea."), tags=[Text("taste")])
        assert space.facts.of(user="u").get(fact.id).text == "Alice likes tea."


def test_unrelated_types_are_refused() -> None:
    with SyncMemory.open("memory:", tune_gc=False) as memory:
        for value, hint in (
            ({1, 2}, "list"),
            (object(), "text keys"),
            (datetime.now(tz=UTC), r"isoformat\(\)"),
            (WriteOptions(), "asdict"),
        ):
            with pytest.raises(InvalidValue, match=f"cannot be stored.*{hint}"):
                memory.space("team").put("key", value)


NOON = 1_767_268_800_000_000


@pytest.mark.parametrize(
    ("given", "understood"),
    [
        ("2026-01-01T12:00", NOON),
        ("2026-01-01T13:00+01:00", NOON),
        (datetime(2026, 1, 1, 13, tzinfo=timezone(timedelta(hours=1))), NOON),
        (NOON, NOON),
        (np.int64(NOON), NOON),
        (0, 0),
        ("1965-06-01", -144_720_000_000_000),
    ],
)
def test_time_is_converted_to_microseconds(given: Any, understood: int) -> None:
    assert microseconds(given) == understood


@pytest.mark.parametrize(
    ("given", "hint"),
    [
        (NOON // 1_000_000, "seconds"),
        (NOON // 1_000, "milliseconds"),
        (datetime(2026, 1, 1), "time zone"),  # noqa: DTZ001 - what is refused
        ("noon", "2026-05-17"),
    ],
)
def test_ambiguous_time_is_refused_with_hint(given: Any, hint: str) -> None:
    with pytest.raises(InvalidValue) as refused:
        microseconds(given)
    assert hint in f"{refused.value.message} {refused.value.hint}"
