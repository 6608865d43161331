"""Counts with their nouns."""

from __future__ import annotations

from crdtmem.crdt.text.counted import counted


def test_count_has_the_form_of_its_noun() -> None:
    assert [counted(count, "entry") for count in (0, 1, 2, 1_200)] == [
        "0 entries", "1 entry", "2 entries", "1,200 entries",
    ]  # fmt: skip
    assert counted(2, "key") == "2 keys"
    assert counted(1, "checkpoint chunk") == "1 checkpoint chunk"
