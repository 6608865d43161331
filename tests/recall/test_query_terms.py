"""Tests how a question is reduced to its meaningful words."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.recall.query_terms import (
    QUESTION_WORDS,
    STOP_WORDS,
    focused,
    name_words,
    question_words,
    speaker_before,
    words,
)


def test_words_of_ascii_text_are_runs_of_letters_and_digits() -> None:
    text = "".join([f"A{chr(code)}z9" for code in range(128)])
    assert words(text) == re.findall(r"[^\W_]+", text.lower()) == words(f"{text} é")[:-1]


def test_question_words_omit_stop_words_and_repetitions() -> None:
    assert question_words("When did Ann go to the lake, the LAKE?") == ("ann", "go", "lake")


def test_question_of_stop_words_only_keeps_them() -> None:
    assert question_words("Who are you?") == ("who", "are", "you")


def test_focused_question_omits_names_unless_nothing_else_remains() -> None:
    assert focused("Where did Ann's sister live?", {"ann"}) == "s sister live"
    assert focused("Ann?", {"ann"}) == "Ann?"


@given(st.text())
def test_question_words_are_distinct_and_bounded_for_any_text(text: str) -> None:
    found = question_words(text)
    assert len(found) == len(set(found)) <= QUESTION_WORDS
    assert bool(found) == bool(words(text))
    assert set(found) <= STOP_WORDS or set(found).isdisjoint(STOP_WORDS)


@pytest.mark.parametrize(
    ("text", "speaker"),
    [
        ("Ann: hello", "Ann"),
        ("Dr. Ann Lee: hello", "Dr. Ann Lee"),
        ("agent-7: done", "agent-7"),
        ("Ann said: hello, and went away: home", "Ann said"),
        ("http://example.org: gone", ""),
        ("12: the number", ""),
        ("one two three four: five", ""),
        ("no name here", ""),
        ("", ""),
    ],
)
def test_name_before_text_is_speaker(text: str, speaker: str) -> None:
    assert speaker_before(text) == speaker


def test_name_words_omit_numbers_and_stop_words() -> None:
    assert name_words("The agent 7") == ["agent"]


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("cafe\u0301 au lait", ["caf\u00e9", "au", "lait"]),
        ("\u0130stanbul", ["i\u0307stanbul"]),
        ("snake_case", ["snake", "case"]),
    ],
)
def test_words_keep_combining_accents(text: str, found: list[str]) -> None:
    assert words(text) == found


@pytest.mark.parametrize(
    ("question", "asked"),
    [
        ("List the repairs in chronological order", ("repairs",)),
        ("Give me a short summary of the trip", ("trip",)),
        ("In what order did I mention the towns in our conversations?", ("towns",)),
        ("How many bikes have I ever sold?", ("bikes", "sold")),
        ("What kind of soup is it?", ("soup",)),
        # The same words as the topic.
        ("Which order is late?", ("order", "late")),
        ("What is in order 17?", ("order", "17")),
        ("Where is the packing list?", ("packing", "list")),
        ("List price of the sofa", ("list", "price", "sofa")),
        ("Who wrote the summary?", ("wrote", "summary")),
        ("Summarize", ("summarize",)),
    ],
)
def test_question_words_omit_words_of_form_unless_they_are_the_topic(
    question: str, asked: tuple[str, ...]
) -> None:
    assert question_words(question) == asked
    assert focused(question) == " ".join(asked)
