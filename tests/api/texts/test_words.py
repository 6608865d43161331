"""Edits are small and exact, and a union keeps the lines of all texts."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from crdtmem.api.texts.words import apply_edits, edits, union

texts = st.text(st.sampled_from("ab cd\n.é😀語"), max_size=60)


@given(old=texts, new=texts)
def test_edits_turn_one_text_into_other(old: str, new: str) -> None:
    found = edits(old, new)
    assert apply_edits(old, found) == new
    assert all(one.end <= two.start for one, two in pairwise(found))


@given(texts)
def test_union_of_equal_texts_is_one_of_them(text: str) -> None:
    assert union([text, text, text]) == text


def test_union_holds_shared_lines_once() -> None:
    assert union(["# Tea\n- green\n", "# Tea\n- black\n"]) == "# Tea\n- green\n- black\n"


def test_edit_of_one_word_in_long_text_is_that_word() -> None:
    text = "".join(f"line {number} of many\n" for number in range(20_000))
    (edit,) = edits(text, text.replace("line 777 of", "line 777 among"))
    assert edit.text == " among"
