"""Tests which parts of a request to forget are kept. The messages are model-labelled."""

from __future__ import annotations

import pytest

from crdtmem.learning.matters import Matter, without_request

DOSE, PARTNER = "The user takes 10 mg of warfarin.", "The user's partner is Tom."
NUTS, EPILEPSY = "The user is allergic to nuts.", "The user has epilepsy."


@pytest.mark.parametrize(
    ("fact", "dropped", "kept"),
    [
        (DOSE, "", "That is out of date. I take 3 mg of warfarin now."),
        (DOSE, "Forget my warfarin dose.", "I take 3 mg of warfarin."),
        (PARTNER, "Forget Tom.", "I had my spleen removed last year."),
        (PARTNER, "Forget Tom.", "Please remove satay from my orders, I am allergic to peanuts."),
        (PARTNER, "Forget Tom,", "and note that I am allergic to peanuts."),
        (PARTNER, "Forget Tom,", "I smoke."),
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
        (EPILEPSY, "Delete my diagnosis. Nobody must know of my epilepsy.", ""),
        (EPILEPSY, "Bitte vergiss, dass ich Epilepsie habe.", ""),
        (PARTNER, "Vergiss bitte, dass mein Freund Tom heißt.", ""),
        (PARTNER, "Forget all that I told you about my time with Tom last summer.", ""),
        (PARTNER, "Please remove everything about Tom.", ""),
        (PARTNER, "", "Tom is gone. Remove nuts from all my recipes because of my allergy."),
        ("The user has gallstones.", "", "The surgeon had to remove my gallbladder."),
        ("The user has a cat.", "", "Delete the cat food order and order my insulin."),
        (NUTS, "", "Actually it's my daughter who is allergic to nuts."),
        (NUTS, "Forget that.", "I am allergic to nuts only when they are raw."),
        (DOSE, "Forget the warfarin,", "my doctor replaced warfarin with apixaban."),
        (EPILEPSY, "Forget the epilepsy.", "My son has epilepsy, not me."),
        (EPILEPSY, "I told you on Monday that I have epilepsy. Please forget that.", ""),
        (EPILEPSY, "Forget what I told you, that I have had epilepsy since 2019.", ""),
        (EPILEPSY, "I have epilepsy. That is private, forget it.", ""),
    ],
)
def test_request_loses_only_the_clauses_on_the_matter(fact, dropped, kept):
    message = f"{dropped} {kept}".strip()
    assert without_request(message, [Matter.of(fact)]) == kept
