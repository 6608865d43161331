"""Tests the schedules that Hypothesis draws, and how they shrink."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import find, given, settings
from hypothesis import strategies as st

from crdtmem import InvalidValue
from crdtmem.testing import Fault, Schedule, Turn
from crdtmem.testing.steps import FAULTS
from crdtmem.testing.strategies import schedules

SEARCH = settings(max_examples=200, database=None, derandomize=False)


def kinds_of(schedule: Schedule) -> list[str]:
    return [step.kind for step in schedule.steps if isinstance(step, Fault)]


def loses_update(schedule: Schedule) -> bool:
    async def add_one(memory, _request) -> None:
        await memory.space("s").put("n", await memory.space("s").get("n", 0) + 1)

    with schedule.regions() as regions:
        answered = sum(one.is_answered for one in schedule.run(regions, add_one))
        return regions.sync("eu").space("s").get("n", 0) < answered


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(3))
def test_lost_update_shrinks_to_two_turns_and_at_most_one_cut(seed: int) -> None:
    found = find(schedules("eu", "us", "ap"), loses_update, settings=SEARCH, random=Random(seed))
    turns = [step for step in found.steps if isinstance(step, Turn)]
    assert (len(turns), found.seed) == (2, 0), found
    assert kinds_of(found) in ([], ["cut"]), found
    assert loses_update(eval(repr(found)))


@pytest.mark.slow
@pytest.mark.parametrize("kind", FAULTS)
def test_each_kind_of_fault_is_drawn(kind: str) -> None:
    drawn = schedules("eu", "us")
    found = find(drawn, lambda one: kind in kinds_of(one), settings=SEARCH, random=Random(0))
    assert kinds_of(found) == [kind]


@given(schedules("eu", "us", "ap", actions=st.integers(1, 9)))
def test_counter_is_exact_after_any_schedule(schedule: Schedule) -> None:
    async def count(memory, request) -> None:
        await memory.space("s").counter(str(request.number)).increment(request.action)

    with schedule.regions() as regions:
        for request in schedule.run(regions, count):
            spaces = [regions.sync(name).space("s") for name in regions]
            (total,) = {space.counter(str(request.number)).get() or 0 for space in spaces}
            assert total == request.action or (total == 0 and not request.is_answered)


@given(schedules("eu", "us", faults=["crash"], max_faults=1), schedules("eu", faults=["cut"]))
def test_schedule_has_only_allowed_and_possible_faults(pair: Schedule, single: Schedule) -> None:
    assert kinds_of(pair) in ([], ["crash"])
    assert set(single.steps) == {Turn("eu")}


def test_missing_regions_and_unknown_faults_are_refused() -> None:
    with pytest.raises(InvalidValue, match="needs regions"):
        schedules()
    with pytest.raises(InvalidValue, match="flood"):
        schedules("eu", faults=["flood"])
