"""Tests the checker ``conditions``."""

from __future__ import annotations

import pytest

from tests.simulations.small_worlds import SmallWorld, put, slots, trips


@pytest.mark.parametrize("known", [True, False])
def test_conditions_ignores_entries_that_a_fault_removed_from_the_writer(known: bool) -> None:
    """Found by seed 20521: a node that has lost an entry writes as if it had never existed."""
    small = SmallWorld(1, ["conditions"])
    first = small.do(0, put("k", "a"))
    assert first.dots is not None
    machine = small.machine(0)
    slots(machine).clear()
    if known:
        small.history.harmed(machine, f"lost entry {first.dots[0]}")
    assert not small.do(0, put("k", "b", expect=True)).observed
    if known:
        small.checker.finished()
    else:
        assert "was written under a condition" in trips(small)
