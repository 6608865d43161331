"""Edits are small and exact."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from crdtmem.api.texts.words import apply_edits, edits

texts = st.text(st.sampled_from("ab cd\n.é😀語"), max_size=60)


@given(old=texts, new=texts)
def test_edits_turn_one_text_into_other(old: str, new: str) -> None:
    found = edits(old, new)
    assert apply_edits(old, found) == new
    assert all(one.end <= two.start for one, two in pairwise(found))


def test_edit_of_one_word_in_long_text_is_that_word() -> None:
    text = "".join(f"line {number} of many\n" for number in range(20_000))
    (edit,) = edits(text, text.replace("line 777 of", "line 777 among"))
    assert edit.text == " among"
