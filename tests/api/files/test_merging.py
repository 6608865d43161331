"""Files that were created apart, and sentences, merge silently only where that is certain."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.api.files.merging import merge_edits, merge_unrelated


def record(number: int) -> str:
    return f'{{"id": {number}}}\n'


# The earlier text, the later one, and their merge.
CERTAIN = {
    "equal": ("a\n", "a\n", "a\n"),
    "older copy": ("one\ntwo\nthree\n", "one\nthree\n", "one\ntwo\nthree\n"),
    "empty": ("one\n", "", "one\n"),
    "ends": ("# Tea\n- green\n", "# Tea\n- black\n", "# Tea\n- green\n- black\n"),
    "nothing shared": ("## A\n\nx\n", "## B\n\ny\n", "## A\n\nx\n## B\n\ny\n"),
    "sections": ("# A\none\n# B\nend\n", "# A\ntwo\n# B\nend\n", "# A\none\ntwo\n# B\nend\n"),
    "line ends": ("\ufeff# Tea\r\n- green\r\n", "# Tea\n- black\n", "# Tea\n- green\n- black\n"),
    "with ids": (record(1) + record(9), record(2) + record(9), record(1) + record(2) + record(9)),
}  # fmt: skip
DOUBTFUL = {
    "shared field": ("- name: ann\n  done: true\n", "- name: bob\n  done: true\n"),
    "shared item": ("## Ann\n- tea\n", "## Bob\n- tea\n"),
    "shared subheading": ("## Ann\n### Likes\n- tea\n", "## Bob\n### Likes\n- beer\n"),
    "shared answer": ("Refund?\nyes\n", "Delete it?\nyes\n"),
    "dose": ("# Rex\nGive 2 mg.\nWalk.\n", "# Rex\nGive 9 mg.\nWalk.\n"),
    "json": ('[\n{\n"a": 1\n}\n]\n', '[\n{\n"b": 2\n}\n]\n'),
    "one id": ('{"id": 1, "n": "a"}\n', '{"id": 1, "n": "b"}\n'),
    "one key": ("port: 1\n", "port: 2\n"),
}


@pytest.mark.parametrize(("earlier", "later", "merged"), CERTAIN.values(), ids=CERTAIN)
def test_files_created_apart_merge_where_no_line_is_in_doubt(earlier, later, merged):
    assert merge_unrelated([earlier, later]) == (merged, ())


@pytest.mark.parametrize("texts", DOUBTFUL.values(), ids=DOUBTFUL)
def test_files_created_apart_clash_where_a_line_may_belong_to_either(texts):
    assert texts[0] in [side.text for side in merge_unrelated(texts).losers]


LINES = st.lists(st.sampled_from(["", "# a", "## b", "one", "two", "- three", "four 4", "four 5"]))


@given(st.lists(LINES.map("\n".join), min_size=2, max_size=3))
def test_files_created_apart_lose_and_invent_no_line(texts):
    merged = merge_unrelated(texts)
    kept = "\n".join([merged.text, *[side.text for side in merged.losers]])
    assert {*kept.split("\n")} - {""} == {*"\n".join(texts).split("\n")} - {""}


def test_sentences_merge_in_the_later_writers_line_ends():
    base = "# Ann\nAnn likes tea. She lives in Rome.\n"
    later = "\ufeff" + base.replace("Rome", "Oslo").replace("\n", "\r\n")
    merged = merge_edits(base, [base.replace("tea", "beer"), later])
    assert merged == (later.replace("tea", "beer"), ())


def test_sentences_of_a_json_record_do_not_merge():
    base = '{"id": 1, "a": "Likes tea. Yes", "b": "Rome"}\n{"id": 2}\n'
    earlier, later = base.replace("tea", "beer"), base.replace("Rome", "Oslo")
    merged = merge_edits(base, [earlier, later])
    assert (merged.text, [side.text for side in merged.losers]) == (later, [earlier])
