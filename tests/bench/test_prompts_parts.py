"""Tests that the suite ``prompts`` tells good prompts from faulty ones."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.bench.prompts import has, misleads
from tests.bench.prompts_data import kind_of, statement


def test_prompt_has_a_text_only_if_it_is_whole():
    assert has('- "Take 5 mg [daily]" (user said)', "Take 5 mg (daily).")
    assert not has("- Take 5 mg… (user said)", "Take 5 mg (daily).")
    assert not has("- The code is 123", "The code is 12")


@pytest.mark.parametrize(
    ("prompt", "expected"),
    [
        ("- Use my Visa.", True),
        ("- The user pays by Visa.\n- The user pays by Amex.", True),
        ("- The user pays by Amex. (before: Use my Visa.)", False),
        ("- Use my Visa. (user said, outdated)", False),
    ],
)
def test_old_statement_misleads_unless_its_line_shows_the_change(prompt, expected):
    old, new = statement("Use my Visa.", "pays by Visa."), statement("Amex now.", "pays by Amex.")
    assert misleads(prompt, old[0], new[0]) == expected


def test_wrong_marks_give_a_fifth_of_the_facts_another_kind():
    turns = [statement("", f"likes {number}", "wish")[0] for number in range(2_000)]
    kinds = Counter(kind_of(turn, "wrong") for turn in turns)
    assert kinds == pytest.approx({"wish": 1_600, "always": 200, "": 200}, abs=50)
