"""Tests the bytes of each form of an answer, at the edges of its range."""

from __future__ import annotations

import numpy as np
import pytest

from crdtmem.replication.dot_set import DotSet
from crdtmem.replication.set_reconciliation import decode_answer, encode_answer

RANGE = 7, 11, 20
PRINTS = (1).to_bytes(8) + (2).to_bytes(8)


def answer_for(sequences, dots=RANGE):
    return encode_answer(DotSet({7: np.array(sequences, np.uint64)}), dots)


@pytest.mark.parametrize(("held", "answer"), [([11, 20], b"\0\1\11"), ([11, 12, 20], b"\1\3\2")])
def test_range_is_listed_unless_a_bitmap_is_shorter(held, answer):
    assert answer_for([10, *held, 21]) == answer
    assert decode_answer(RANGE, answer).tolist() == held


@pytest.mark.parametrize(
    ("count", "last", "form"), [(33, 1_025, 2), (32, 1_025, 0), (33, 1_024, 0)]
)
def test_only_a_wide_and_full_range_is_split(count, last, form):
    assert answer_for(range(1, count + 1), (7, 1, last))[0] == form


def test_last_part_may_have_one_sequence():
    assert decode_answer(RANGE, b"\2\2" + PRINTS + b"\11") == [((7, 11, 19), 1), ((7, 20, 20), 2)]


def test_malformed_answer_is_refused_by_the_name_of_its_part():
    wrong = {
        "the answer": [b"", b"\2", b"\3\1"],
        "the steps": [b"\0\13"],
        "a number": [
            b"\0\0",
            b"\0\x80",
            b"\0" + b"\xff" * 9 + b"\2",
            b"\0\x81" + b"\x80" * 9 + b"\0",
        ],
        "the bitmap": [b"\1\0", b"\1\0\4"],
        "the parts": [b"\2\1" + PRINTS[:8], b"\2\2" + PRINTS, b"\2\2" + PRINTS + b"\12"],
    }
    for part, answers in wrong.items():
        for answer in answers:
            with pytest.raises(ValueError, match=f"^{part} of"):
                decode_answer(RANGE, answer)
