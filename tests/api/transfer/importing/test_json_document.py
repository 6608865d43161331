"""A document that is read part by part has the values and errors of ``json.loads``."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, NoReturn

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.api.transfer.importing import json_document
from crdtmem.api.transfer.importing.json_document import JsonDocument

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(max_size=20),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=9), inner),
    max_leaves=20,
)  # fmt: skip


class Refused(Exception):
    """A document was refused, at a line and column."""


def refuse(line: int, reason: str, _: Exception | None) -> NoReturn:
    raise Refused(line, int(reason.rpartition(" column ")[2].partition(";")[0]))


def read(text: str) -> Any:
    """Return the value of a document, or the items of a list."""
    rest = [text]

    def take(count: int) -> str:
        part, rest[0] = rest[0][:count], rest[0][count:]
        return part

    document = JsonDocument(1, take, lambda *_: None, refuse)
    found = list(document.items()) if document.peek_character() == "[" else document.value()
    document.end()
    return found


def outcome(load: Callable[[str], Any], text: str) -> Any:
    """Return a value, or the line and column of the error."""
    try:
        return load(text)
    except json.JSONDecodeError as error:
        return "refused", error.lineno, error.colno
    except Refused as error:
        return "refused", *error.args


class Excess(Exception):
    """A value was too long."""


@given(st.lists(VALUES, max_size=5), st.integers(16, 40))
def test_items_that_are_too_long_are_read_past(values: list[Any], part: int) -> None:
    def check(_: int, text: str) -> None:
        if len(text) > 30:
            raise Excess

    listed = [[value] for value in values]
    text = json.dumps(listed)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(json_document, "_PART", part)
        rest = iter([text[at : at + part] for at in range(0, len(text), part)])
        document = JsonDocument(1, lambda _: next(rest, ""), check, refuse)
        found = list(document.items((Excess,)))
        document.end()
    assert len(found) == len(listed)
    for item, value in zip(found, listed, strict=True):
        assert item == value if type(item) is list else len(json.dumps(value)) > 15


@given(VALUES, st.sampled_from([None, 0, 3]), st.booleans(), st.integers(16, 90), st.data())
def test_parts_of_any_length_are_read_as_the_whole(
    value: Any, indent: int | None, is_ascii: bool, part: int, data: st.DataObject
) -> None:
    text = json.dumps(value, indent=indent, ensure_ascii=is_ascii)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(json_document, "_PART", part)
        assert read(text) == value
        at = data.draw(st.integers(0, len(text)))
        damaged = text[:at] + data.draw(st.sampled_from(["", "}", ",", '"', "x"])) + text[at + 1 :]
        assert outcome(read, damaged) == outcome(json.loads, damaged)
