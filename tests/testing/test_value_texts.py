"""Tests the texts of arguments and results."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import pytest
from pydantic import BaseModel

from crdtmem.testing.value_texts import value_text


@dataclass
class Seat:
    row: int
    is_free: bool = True


class Put(NamedTuple):
    key: str
    value: object
    ttl: int = 0


class Message(BaseModel):
    id: str
    content: str


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ({"a": [1, ("b",)], 2: None}, "{'a': [1, ('b',)], 2: None}"),
        ({"b", "a"}, "{'a', 'b'}"),
        (Seat(3), "Seat(row=3)"),
        (Put("k", 1, 5), "Put('k', 1)"),
        (Message(id="m1", content="hi"), "Message('hi')"),
        ({"configurable": {"thread_id": "trip"}, "tags": []}, "thread 'trip'"),
        (object(), "<object>"),
        (len, "len"),
    ],
)
def test_value_text_shows_a_value_without_an_address(value, text):
    assert value_text(value) == text


def test_value_text_cuts_a_long_list_and_gives_its_length():
    assert value_text([*range(100_000)], 10) == "[0, 1, 2, … (100000 items)"


def test_value_text_ends_for_a_value_that_holds_itself():
    value: dict[str, object] = {}
    value["a"] = value
    assert value_text(value, 12) == "{'a': {'a': …"
