"""Tests which parts of a request to forget are kept. The messages are model-labelled."""

from __future__ import annotations

import pytest

from crdtmem.api.learning.matters import Matter, without_request

DOSE, PARTNER = "The user takes 10 mg of warfarin.", "The user's partner is Tom."


@pytest.mark.parametrize(
    ("fact", "dropped", "kept"),
    [
        (DOSE, "", "That is out of date. I take 3 mg of warfarin now."),
        (DOSE, "Forget my warfarin dose.", "I take 3 mg of warfarin."),
        (PARTNER, "Forget Tom.", "I had my spleen removed last year."),
        (PARTNER, "Forget Tom.", "Please remove satay from my orders, I am allergic to peanuts."),
        (PARTNER, "Forget Tom,", "and note that I am allergic to peanuts."),
        (PARTNER, "Forget Tom, please. Tom and me are over.", ""),
        (PARTNER, "Don't mention him again.", "I don't remember my password."),
        ("The user's daughter Emma plays the violin.", "Forget the violin.", "Emma is seven."),
        ("The user has a shellfish allergy.", "Forget the allergy.", "I have a peanut allergy."),
        ("The user has a shellfish allergy.", "Forget that,", "I have a peanut allergy."),
        (
            "The user lives at 12 Oak Street in Leeds.",
            "Forget that.",
            "I live at 4 Mill Road in Leeds.",
        ),
        ("The user has epilepsy.", "Delete my diagnosis. Nobody must know of my epilepsy.", ""),
        ("The user has epilepsy.", "Bitte vergiss, dass ich Epilepsie habe.", ""),
        (PARTNER, "Vergiss bitte, dass mein Freund Tom heißt.", ""),
    ],
)
def test_request_loses_only_the_clauses_on_the_matter(fact, dropped, kept):
    message = f"{dropped} {kept}".strip()
    assert without_request(message, [Matter.of(fact)]) == kept
