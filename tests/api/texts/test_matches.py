"""Matches are those of difflib, and cost no more than a few steps for each line."""

from __future__ import annotations

import sys
from difflib import SequenceMatcher
from random import Random

import pytest

from crdtmem.api.texts.matches import matching_blocks
from crdtmem.api.texts.words import apply_edits, edits


def pairs_of(matches) -> list[tuple[int, int]]:
    return [(a + step, b + step) for a, b, size in matches for step in range(size)]


@pytest.mark.sampled
@pytest.mark.parametrize(("length", "trials"), [(8, 300), (40, 100), (260, 12)])
@pytest.mark.parametrize("autojunk", [False, True])
def test_matches_are_those_of_difflib(length: int, trials: int, autojunk: bool) -> None:
    draw = Random(length)
    for _ in range(trials):
        tokens = [
            *map(str, range(draw.choice([2, 5, length]))),
            *[""] * draw.randrange(length // 4),
        ]
        old = draw.choices(tokens, k=draw.randint(length * 4 // 5, length))
        new = [*old]
        for _ in range(draw.randrange(length // 2)):
            at, moved = draw.randint(0, len(new)), draw.randrange(length)
            others = old[moved : moved + 4], draw.choices([*tokens, "new"], k=draw.randrange(3))
            new[at : at + draw.randrange(4)] = draw.choice(others)
        expected = SequenceMatcher(None, old, new, autojunk).get_matching_blocks()
        assert pairs_of(matching_blocks(old, new, autojunk=autojunk)) == pairs_of(expected)


@pytest.mark.parametrize("changed_every", [1, 10, 1_000])
def test_edits_of_many_paragraphs_take_linear_work(changed_every: int) -> None:
    def calls(paragraphs: int) -> int:
        old = [f"Note {number}\n\n" for number in range(paragraphs)]
        new = [one if at % changed_every else f"New {one}" for at, one in enumerate(old)]
        # ``cProfile`` would also count the calls of threads that other tests have left running.
        events: list[str] = []
        sys.setprofile(lambda _frame, event, _argument: events.append(event))
        try:
            found = edits("".join(old), "".join(new))
        finally:
            sys.setprofile(None)
        assert apply_edits("".join(old), found) == "".join(new)
        return events.count("call") + events.count("c_call")

    assert calls(200) < 5 * calls(50)
