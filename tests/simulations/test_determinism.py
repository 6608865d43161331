"""Tests that a seed gives the same run in another process and under another hash seed."""

from __future__ import annotations

import os
import subprocess
import sys

from simulations.runner import Outcome, run
from tests.simulations.worlds import Recipe
from tests.support.capabilities import ROOT

FAULTS = ("split", "crash", "failing_disk", "jumps", "corrupt", "pause")


def eventful() -> Outcome:
    """Run a plan with cuts, crashes, a mesh, failing disks and wrong clocks."""
    recipe = Recipe(
        ("registers", "sets"),
        FAULTS,
        len(FAULTS),
        machines=3,
        mesh="swift sealed",
        safety_s=3.0,
        config={"checkpoint_bytes": 2_000},
    )
    return run(recipe(3))


def test_run_in_another_process_under_another_hash_seed_is_equal() -> None:
    program = "from tests.simulations.test_determinism import eventful; print(eventful())"
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": "4242"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    here = eventful()
    assert done.stdout.strip() == str(here)
    assert here.passed, here
    assert here.injected.keys() == set(FAULTS)
    assert here.events > 1_000
