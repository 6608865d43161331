"""The texts that ``Document.edit`` hands out count characters, however they are reached."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Any

import pycrdt
import pytest

from crdtmem import SyncMemory
from crdtmem.errors import InvalidValue


@pytest.fixture
def handle() -> Iterator[Any]:
    with SyncMemory.open("memory:") as memory:
        yield memory.space("s").document("k")


def _root(document: Any) -> Any:
    return document.get("text", type=pycrdt.Text)


def _nested(document: Any) -> Any:
    cards = document.get("cards", type=pycrdt.Array)
    if len(cards):
        return cards[0]["title"]
    created = pycrdt.Text("Grüße")
    cards.append(pycrdt.Map({"title": created}))
    return created


def _of_xml(document: Any) -> Any:
    children = document.get("page", type=pycrdt.XmlFragment).children
    return children[0] if len(children) else children.append("Grüße")


@pytest.mark.sampled
@pytest.mark.parametrize("reach", [_root, _nested, _of_xml])
def test_edits_agree_with_a_list_of_characters(handle: Any, reach: Callable[[Any], Any]) -> None:
    chance, expected = random.Random(1), [] if reach is _root else [*"Grüße"]
    for number in range(60):
        start = chance.randint(0, len(expected))
        end = start + chance.randrange(4)
        new = "".join(chance.choices("a1 \nü東🚆\u0301", k=chance.randrange(1, 6)))
        with handle.edit() as document:
            text = reach(document)
            # An XML text has no assignment.
            match number % 3 if reach is _of_xml else number % 5:
                case 0:
                    text.insert(start, new)
                    expected[start:start] = new
                case 1:
                    text += new
                    expected += new
                case 2:
                    del text[start:end], expected[start:end]
                case 3:
                    text[start:end] = expected[start:end] = new
                case _:
                    text[len(text) - 1] = expected[-1] = new[0]
            assert (str(text), len(text)) == ("".join(expected), len(expected))
    assert str(reach(handle.load())) == "".join(expected)


def test_formats_and_embedded_objects_take_positions_of_the_string(handle: Any) -> None:
    image = {"image": "map.png"}
    with handle.edit() as document:
        text = _root(document)
        text += "😀 Jürgen zahlt"
        text.insert_embed(1, image)
        start = str(text).index("Jürgen")
        text.format(start, start + 6, {"bold": True})
        text.insert_embed(start + 6, pycrdt.Map())
        assert [part for part, _ in text.diff()][3:6:2] == ["Jürgen", " zahlt"]
        del text[start + 6]
    parts = [("😀", None), (image, None), (" ", None), ("Jürgen", {"bold": True}), (" zahlt", None)]
    assert _root(handle.load()).diff() == parts
    assert handle.get() == {"text": "😀 Jürgen zahlt"}


def test_positions_that_cannot_be_counted_are_refused(handle: Any) -> None:
    with handle.edit() as document:
        text = _root(document)
        text += "plain"
        assert text.sticky_index(2).get_index() == 2
        text += "ü"
        with pytest.raises(InvalidValue, match="counts bytes"):
            text.sticky_index(2)
        with pytest.raises(InvalidValue, match="no position -1"):
            text.insert(-1, "x")


def test_other_documents_of_the_program_count_as_pycrdt_does(handle: Any) -> None:
    with handle.edit() as document:
        own: Any = pycrdt.Doc()
        own["text"], document["text"] = pycrdt.Text("ü"), pycrdt.Text("ü")
        assert (len(own["text"]), len(document["text"])) == (2, 1)
