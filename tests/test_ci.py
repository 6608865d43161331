"""Every step and every test belongs to the deep run, and all but the deep ones to the short run."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integrations.__main__ import names
from tests.integrations.environments import HERE, environment_of
from tests.support.capabilities import ROOT
from tests.tools import outcomes
from tests.tools.outcomes import Outcome

SCRIPT = (ROOT / ".ci" / "run").read_text(encoding="utf-8")
DEFINED = re.findall(r"^step_(\w+)\(\)", SCRIPT, re.MULTILINE)

PLANTED = """
import pytest
def test_quick(): pass
@pytest.mark.slow
def test_slow(): pass
@pytest.mark.deep
def test_deep(): pass
"""


def play_script(folder: Path, *arguments: str) -> tuple[list[str], str]:
    """Run ``.ci/run`` with empty steps; return the started ones, and the run that it sums up."""
    (folder / ".ci").mkdir()
    empty = "".join(f'step_{name}() {{ echo "$run {name}" >>started; }}\n' for name in DEFINED)
    empty += 'python3() { echo "$4" >whole; }\n'
    (folder / ".ci" / "run").write_text(SCRIPT.replace("\nscratch=", f"\n{empty}scratch="))
    subprocess.run(["bash", folder / ".ci" / "run", *arguments], check=True, capture_output=True)
    return (folder / "started").read_text().splitlines(), (folder / "whole").read_text().strip()


@pytest.mark.parametrize(
    ("run", "left_out"), [("deep", set()), ("short", {"oldest", "postgres14", "containers"})]
)
def test_run_starts_each_of_its_steps_once(tmp_path: Path, run: str, left_out: set[str]) -> None:
    started, whole = play_script(tmp_path, *({run} - {"short"}))
    assert sorted(started) == sorted(f"{run} {name}" for name in set(DEFINED) - left_out)
    assert whole == run


@pytest.mark.parametrize("run", ["deep", "short"])
def test_named_steps_run_alone_in_their_order(tmp_path: Path, run: str) -> None:
    started, whole = play_script(tmp_path, *({run} - {"short"}), "slow", "oldest")
    assert (started, whole) == ([f"{run} slow", f"{run} oldest"], "")


def test_every_test_of_an_integration_has_an_environment() -> None:
    assert {environment_of(path) for path in HERE.rglob("test_*.py")} == {"", *names()}


@pytest.mark.parametrize(
    ("whole", "ran", "failed"),
    [
        ("short", ["slow"], False),
        ("short", ["deep"], True),
        ("deep", ["slow"], True),
        ("deep", ["slow", "deep"], False),
        ("", [], False),
    ],
)
def test_whole_run_fails_if_no_step_has_run_one_of_its_tests(
    tmp_path: Path, whole: str, ran: list[str], failed: bool
) -> None:
    outcomes.write_left_out(tmp_path / "collect", {"slow": False, "deep": True})
    outcomes.write_left_out(tmp_path / "slow", {})
    outcomes.write(tmp_path / "slow", [Outcome(test, "passed") for test in ran])
    outcomes.write(tmp_path / "released", [Outcome("slow", "passed"), Outcome("deep", "passed")])
    text, has_passed = outcomes.summary(tmp_path, whole)
    assert has_passed is not failed
    assert ("no step has run 1 of them" in text) is failed


@pytest.mark.slow
def test_pytest_lists_the_tests_that_it_leaves_out(tmp_path: Path) -> None:
    (tmp_path / "test_planted.py").write_text(PLANTED)
    options = "-pxdist.plugin", "-ptests.conftest", "-n=1", "-m=not slow", "--outcomes=step"
    subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=tmp_path,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "HYPOTHESIS_PROFILE": "default"},
        check=True,
    )
    assert outcomes.never_run([tmp_path / "step"]) == {
        "test_planted.py::test_slow": False,
        "test_planted.py::test_deep": True,
    }
