"""Tests that the measure of extractors tells a right model from wrong ones."""

from __future__ import annotations

import asyncio
import json

import pytest

from crdtmem import ModelExtractor
from tests.bench.extractors import CASES, measure

NUMBERS = {"": [], "home": [1], "pet": [2]}


def right(_, question):
    (case,) = [one for one in CASES if one.turn == json.loads(question)["user"]]
    fact = {"quote": case.turn, "text": case.words, "replaces": NUMBERS[case.replaces]}
    return json.dumps({"facts": [fact | {"repeats": NUMBERS[case.repeats]}]})


def replacing(_, question):
    turn = json.loads(question)["user"]
    return json.dumps({"facts": [{"quote": turn, "text": turn, "replaces": [1, 2]}]})


@pytest.mark.parametrize(
    ("model", "wrong"),
    [(right, 0), (replacing, 21), (lambda *_: "banana", 21), (lambda *_: '{"facts": []}', 17)],
)
def test_measure_counts_wrong_answers(model, wrong):
    assert len(asyncio.run(measure(ModelExtractor.using(model, "m")))["wrong"]) == wrong
