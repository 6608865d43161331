"""Tests parts of the growth benchmark: the methods that it calls, and how it judges them."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem import Memory
from tests.bench import growth
from tests.bench.growth_queues import CASES_OF_QUEUES
from tests.bench.growth_verbs import APART, CASES
from tests.bench.growth_world import Case, World, filled
from tests.support.memories import fresh_url, with_memory


async def _nothing(_: World) -> None:
    """Do nothing."""


def test_growth_measures_every_public_verb() -> None:
    measured = {case.verb for case in CASES}
    assert measured | APART.keys() == growth.public_verbs()
    assert not measured & APART.keys()
    names = [str(case) for case in CASES]
    assert len(names) == len(set(names))


@pytest.mark.parametrize(
    ("whole", "seconds", "passes"),
    [
        (False, [1.0, 1.1, 1.2], True),
        (False, [1.0, 1.1, 9.9], False),
        (True, [1.0, 10.0, 100.0], True),
        (True, [1.0, 10.0, 1_000.0], False),
        (True, [1.0, 10.0, "limit_exceeded"], False),
    ],
)
def test_growth_allows_time_in_proportion_to_the_answer(
    whole: bool, seconds: list[float | str], passes: bool
) -> None:
    assert growth.grown(Case("Space.keys", _nothing, whole=whole), seconds).passes is passes


@pytest.mark.deep
def test_growth_measures_worlds_of_each_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    verbs = ("Space.get", "Space.keys")
    monkeypatch.setattr(growth, "CASES", [case for case in CASES if case.verb in verbs])
    monkeypatch.setattr(growth, "public_verbs", lambda: set(verbs))
    rows, about = growth.run(growth.Plan((10, 20, 30), 1, str(tmp_path)))
    grown = [row for row in rows if not row.name.startswith(("import", "export"))]
    assert {row.name.partition(",")[0] for row in grown} == set(verbs)
    assert len(rows) > len(grown)
    assert all(row.value > 0 for row in rows)
    assert about["sizes"] == [10, 20, 30]


@pytest.mark.slow
def test_growth_can_call_every_case_of_tasks_and_streams() -> None:
    async def scene(memory: Memory) -> None:
        world = await filled(memory, 20)
        for case in CASES_OF_QUEUES:
            await case.call(world)

    with_memory(fresh_url(), scene)
