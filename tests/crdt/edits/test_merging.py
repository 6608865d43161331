"""A merge of dicts passes over the names that nobody has changed, with the same result."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from crdtmem.crdt.codec import freeze
from crdtmem.crdt.edits import merging

NAMES = ("a", "b", "c", "d", "e", "id", "updated_at")


def drawn(draw: Random, depth: int = 2) -> Any:
    if depth and draw.random() < 0.2 * depth:
        return edited(draw, {}, depth - 1, 0.7)
    return draw.choice([0, 1, 1.0, True, None, "x", "x\ny", [], [1, 2]])


def edited(draw: Random, old: dict[str, Any], depth: int, share: float) -> dict[str, Any]:
    new = dict(old)
    for name in NAMES:
        if type(old.get(name)) is dict and draw.random() < 0.5:
            new[name] = edited(draw, old[name], 0, share)
        elif draw.random() < share:
            new[name] = drawn(draw, depth)
        elif draw.random() < share / 3:
            new.pop(name, None)
    return new


def test_unchanged_names_merge_as_any_other(monkeypatch: pytest.MonkeyPatch) -> None:
    draw, cases = Random(1), []
    for _ in range(200):
        base = edited(draw, {}, 2, 0.8)
        sides = [edited(draw, base, 2, draw.choice([0.1, 0.3, 0.6])) for _ in range(2)]
        cases.append([*map(freeze, (base, *sides))])
    merged = [repr(merging.merge_edits(*case)) for case in cases]
    monkeypatch.setattr(merging, "_changed_names", lambda live: {n for h in live for n in h.value})
    assert merged == [repr(merging.merge_edits(*case)) for case in cases]


def test_merge_of_large_dicts_weighs_only_changed_names(monkeypatch: pytest.MonkeyPatch) -> None:
    weighed, part = [], merging._part
    monkeypatch.setattr(merging, "_part", lambda *given: weighed.append(given) or part(*given))
    base = {f"name {number}": number for number in range(500)}
    merged = merging.three_way(base, base | {"name 1": -1}, base | {"name 2": -2})
    assert merged == (base | {"name 1": -1, "name 2": -2}, False)
    assert len(weighed) == 2
