"""Tests that simulated nodes pack during all long procedures, and that checkers unpack nothing."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.runtime.allowance import Squeeze
from simulations.plan import Injection
from simulations.rare_paths import SOMETIMES
from simulations.runner import run
from simulations.simulated_stage import run_scenario
from tests.simulations.worlds import WORLDS, Recipe


def test_checkers_change_nothing_in_a_world_that_packs() -> None:
    config = {"unpacked_bytes": 10_000, "packing_percent": 10}
    plan = Recipe(("facts", "tenants"), machines=2, safety_s=3.0, config=config)(1)
    watched, alone = run(plan), run(plan, checkers=["liveness"])
    assert watched.passed, watched.message
    assert watched.reached["a packed table unpacked"] > 20
    assert (watched.trace_hash, watched.reached) == (alone.trace_hash, alone.reached)


@pytest.mark.slow
def test_tables_are_packed_during_every_long_procedure() -> None:
    """Which seeds reach the rarest paths changes with the protocol, so seeds are tried in turn."""
    loss = Injection(0, "lost_entry", {"machine": "eu-west", "which": 1})
    transfers = map(WORLDS["packed_transfers"], range(1, 21))
    with_losses = [replace(one, injections=(loss, *one.injections)) for one in transfers]
    unreached = {name for name in SOMETIMES if "packed" in name or "shelf" in name}
    for plan in (WORLDS["shelves"](1), WORLDS["packed_persons"](1), *with_losses):
        outcome = run(plan)
        assert outcome.passed, outcome.message
        if not (unreached := unreached - outcome.reached.keys()):
            break
    assert not unreached


@pytest.mark.slow
def test_small_newcomer_cannot_follow_without_packing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the scenario would prove nothing."""
    monkeypatch.setattr(Squeeze, "make_room", lambda self, memory_bytes: 0)
    outcome = run_scenario("small_newcomer")
    assert (outcome.verdict, outcome.reached.get("a table packed")) == ("liveness", None)
