"""An edit of a document that two nodes accept under one operation id counts once."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pycrdt
import pytest

from crdtmem.testing import Regions

Edit = Callable[[Any], object]


def _appending(*texts: str) -> Edit:
    return lambda document: [document.append_text("t", text) for text in texts]


def _add_card(document: Any) -> None:
    with document.edit() as opened:
        cards = opened.get("cards", type=pycrdt.Array)
        cards.append(pycrdt.Map({"title": pycrdt.Text("Tea")}))
        cards[0]["title"].insert(3, "!")
        del opened.get("t", type=pycrdt.Text)[0]


def _after(edits: tuple[Edit, Edit], ids: str = "aa", then: str = "") -> Any:
    """Return the document after an edit in each of two regions, and a later one in the second."""
    with Regions("eu", "us") as regions:
        eu, us = [regions.sync(name).space("s").document("d") for name in regions]
        eu.append_text("t", "Pay")
        regions.converge()
        regions.cut("eu")
        for name, edit, identity in zip(regions, edits, ids, strict=True):
            with regions.sync(name).transaction(operation_id=identity) as batch:
                edit(batch.space("s").document("d"))
        if then:
            us.append_text("t", then)
        regions.heal()
        regions.converge()
        assert eu.get() == us.get()
        return eu.get()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("edit", "shown"),
    [
        (_appending(" 5"), {"t": "Pay 5"}),
        (_appending(" 5", " 5"), {"t": "Pay 5 5"}),
        (lambda document: document.splice_text("t", 0, 0, "Do "), {"t": "Do Pay"}),
        (lambda document: document.replace_text("t", "Pay", "Owe"), {"t": "Owe"}),
        (_add_card, {"t": "ay", "cards": [{"title": "Tea!"}]}),
    ],
)
def test_edit_at_two_nodes_counts_once(edit: Edit, shown: Any) -> None:
    assert _after((edit, edit)) == shown


@pytest.mark.slow
def test_edit_that_builds_on_the_second_copy_stays() -> None:
    assert _after((_appending(" 5"),) * 2, then="0") == {"t": "Pay 50"}


def test_equal_edits_under_two_ids_both_stay() -> None:
    assert _after((_appending(" 5"),) * 2, "ab") == {"t": "Pay 5 5"}


def test_different_edits_under_one_id_both_stay() -> None:
    assert _after((_appending(" 5"), _appending(" 66")))["t"] in ("Pay 5 66", "Pay 66 5")
