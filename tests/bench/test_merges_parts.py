"""The suite ``merges`` judges a merged text without the code that it measures."""

from __future__ import annotations

import pytest

from tests.bench import merges
from tests.bench.merges import Merge, Verdict, judge

MERGE = Merge("a\nb\nc\n", "a\nc\n", "a\nb\nc\nd\n", "a\nc\nd\n")


@pytest.mark.parametrize(
    ("text", "verdict"),
    [
        ("a\nc\nd\n", Verdict(equal=True, complete=True, flagged=False, wrong=False)),
        ("a\nd\nc\n", Verdict(equal=False, complete=True, flagged=False, wrong=False)),
        ("a\nc\n", Verdict(equal=False, complete=False, flagged=False, wrong=True)),
        ("a\nb\nc\nd\n", Verdict(equal=False, complete=False, flagged=False, wrong=True)),
        ("c\nd\n", Verdict(equal=False, complete=False, flagged=False, wrong=True)),
        ("a\nc\nd\ne\n", Verdict(equal=False, complete=True, flagged=False, wrong=True)),
    ],
)
def test_lost_restored_and_invented_lines_are_wrong(text, verdict):
    assert judge(MERGE, text, is_flagged=False) == verdict
    assert not judge(MERGE, text, is_flagged=True).wrong


def test_rates_are_skipped_without_data(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(merges, "_DATA", tmp_path / "absent")
    assert merges.run(merges.Plan(only="rates"))[0] == []
    assert "absent is missing" in capsys.readouterr().err
