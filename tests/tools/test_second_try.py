"""Only delayed tests get a second try, and the summary of a run lists skips and failures."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import processes
from tests.support.ci_copy import copy_ci, run_script
from tests.support.processes import NodeFailed, NodeProcess
from tests.support.waiting import Delayed, assert_in_time, wait_for_start, wait_until
from tests.tools import outcomes
from tests.tools.outcomes import Outcome
from tests.tools.second_try import is_only_delay

HEAD = """
import os
from pathlib import Path
import pytest
from tests.support.waiting import Delayed, wait_for_start, wait_until

def is_first(name):
    first = not Path(name).exists()
    Path(name).touch()
    return first

def test_passes(): pass
def test_starts_late():
    first = is_first("late")
    wait_for_start(lambda: not first, "server", timeout_s=0)
@pytest.mark.skip(reason="no moon")
def test_is_skipped(): pass
@pytest.mark.xfail(reason="known", strict=True)
def test_is_expected_to_fail(): assert False
"""

# A second try would let each of these pass, except for the last three.
FAULTS = """
def test_loses_a_write(): assert not is_first("lost")
def test_diverges():
    first = is_first("diverged")
    wait_until(lambda: not first, "one digest", timeout_s=0)
def test_loses_a_write_and_restarts_late():
    if is_first("both"):
        try: assert False
        finally: raise Delayed("restart")
@pytest.fixture
def audit():
    yield
    assert not is_first("audit")
def test_is_delayed_and_fails_its_teardown(audit):
    if is_first("teardown"): raise Delayed("start")
def test_kills_its_worker():
    if is_first("killed"): os._exit(1)
def test_is_always_delayed(): raise Delayed("start")
def test_is_delayed_and_then_loses_a_write():
    if is_first("then"): raise Delayed("start")
    assert False, "lost"
def test_is_delayed_and_then_skipped():
    if is_first("skip"): raise Delayed("start")
    pytest.skip("gone")
"""

OF_HEAD = {
    "test_passes": "passed",
    "test_starts_late": "repeated",
    "test_is_skipped": "skipped",
    "test_is_expected_to_fail": "xfailed",
}


def run_planted(folder: Path, source: str, *options: str) -> tuple[int, dict[str, str]]:
    """Run a module under the plugin; return the status, and the verdict of each test."""
    (folder / "test_planted.py").write_text(source)
    plugins = "-pxdist.plugin", "-ptests.tools.second_try", "-pno:cacheprovider"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, f"--outcomes={folder}/step", *options],
        cwd=folder,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        check=False,
    )
    found = outcomes.read(folder / "step")
    return done.returncode, {one.test.rpartition("::")[2]: one.verdict for one in found}


@pytest.mark.slow
def test_run_passes_if_its_delayed_test_passes_at_the_second_try(tmp_path: Path) -> None:
    assert run_planted(tmp_path, HEAD) == (0, OF_HEAD)


@pytest.mark.slow
def test_fault_of_data_gets_no_second_try(tmp_path: Path) -> None:
    status, verdicts = run_planted(tmp_path, HEAD + FAULTS, "-n=1")
    assert status == 1
    assert verdicts == OF_HEAD | {
        "test_loses_a_write": "failed",
        "test_diverges": "failed",
        "test_loses_a_write_and_restarts_late": "failed",
        "test_is_delayed_and_fails_its_teardown": "failed",
        "test_kills_its_worker": "failed",
        "test_is_always_delayed": "delayed",
        "test_is_delayed_and_then_loses_a_write": "failed",
        "test_is_delayed_and_then_skipped": "delayed",
    }


@pytest.mark.slow
def test_run_that_stopped_at_a_delayed_test_fails(tmp_path: Path) -> None:
    assert run_planted(tmp_path, HEAD, "-x")[0] == 1


@pytest.mark.slow
def test_module_that_is_skipped_whole_is_listed(tmp_path: Path) -> None:
    source = "import pytest\npytest.importorskip('no_such_module')\n"
    assert run_planted(tmp_path, source, "-n=1")[1] == {"test_planted.py": "skipped"}


def test_only_late_starts_and_time_limits_are_delays() -> None:
    with pytest.raises(AssertionError, match="no digest") as diverged:
        wait_until(lambda: False, "digest", timeout_s=0)
    with pytest.raises(AssertionError, match="no server") as late:
        wait_for_start(lambda: False, "server", timeout_s=0)
    with pytest.raises(AssertionError, match=r"a read took 2\.00 s") as slow:
        assert_in_time(2, 1, "a read")
    assert_in_time(1, 2, "a read")
    assert is_only_delay(ExceptionGroup("both", [late.value, slow.value]))
    assert not is_only_delay(diverged.value)
    assert not is_only_delay(ExceptionGroup("both", [late.value, diverged.value]))
    assert not is_only_delay(TimeoutError())


def test_failed_assertion_in_the_condition_of_a_start_is_no_delay() -> None:
    def has_lost() -> bool:
        raise AssertionError("lost")

    with pytest.raises(AssertionError, match="lost") as caught:
        wait_for_start(has_lost, "server")
    assert not is_only_delay(caught.value)


@pytest.mark.slow
def test_node_that_starts_late_is_a_delay_and_one_that_ends_is_none(
    short_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(NodeFailed) as ended:
        NodeProcess(short_folder, "--no-such-flag").start()
    assert not isinstance(ended.value, Delayed)
    monkeypatch.setattr(processes, "_START_S", 0.0)
    with pytest.raises(Delayed):
        NodeProcess(short_folder).start()


def test_summary_lists_the_outcomes_of_all_steps(tmp_path: Path) -> None:
    outcomes.write(tmp_path / "slow", [Outcome("a", "passed"), Outcome("b", "skipped", "no moon")])
    outcomes.write(tmp_path / "integrations", [Outcome("c", "repeated", "late")])
    outcomes.write(tmp_path / "integrations", [Outcome("d", "xfailed", "known")])
    text, has_passed = outcomes.summary(tmp_path)
    assert has_passed
    assert text.splitlines() == [
        "Skipped: 1",
        "  slow: b (no moon)",
        "Expected to fail: 1",
        "  integrations: d (known)",
        "Passed only at a second try: 1",
        "  integrations: c (late)",
        "Failed: none",
        "",
        "2 passed, 0 failed, 1 skipped",
    ]


def test_unfinished_step_counts_as_one_failure(tmp_path: Path) -> None:
    outcomes.write(tmp_path / "killed", [Outcome("a", "passed")])
    outcomes.write(tmp_path / "slow", [Outcome("b", "delayed", "late")])
    for step in ("killed", "slow"):
        (tmp_path / step / outcomes.UNFINISHED).touch()
    text, has_passed = outcomes.summary(tmp_path)
    assert not has_passed
    assert text.endswith("\n1 passed, 2 failed, 0 skipped")


def run_steps(folder: Path, ruff: str, *steps: str) -> subprocess.CompletedProcess[str]:
    """Run steps of ``.ci/run`` in a copy, whose ruff is a line of shell and whose mypy passes."""
    copy_ci(folder)
    (folder / ".venv/bin").mkdir(parents=True)
    for name, line in (("ruff", ruff), ("mypy", "echo types were checked")):
        (folder / ".venv/bin" / name).write_text(f"#!/bin/sh\n{line}\n")
        (folder / ".venv/bin" / name).chmod(0o755)
    return run_script(folder / ".ci/run", *steps)


@pytest.mark.parametrize(("ruff", "failed"), [("true", 0), ('test "$1" = format', 1)])
def test_ci_goes_on_after_a_failed_step_and_fails_at_its_end(
    tmp_path: Path, ruff: str, failed: int
) -> None:
    done = run_steps(tmp_path, ruff, "style", "types")
    assert done.returncode == failed, done.stdout + done.stderr
    assert "types were checked" in done.stdout
    assert re.search(r"\nSeconds of each step: (style|types) \d+, (style|types) \d+\n", done.stdout)
    assert done.stdout.endswith(f"\n0 passed, {failed} failed, 0 skipped\n")


def test_ci_refuses_an_unknown_step(tmp_path: Path) -> None:
    done = run_steps(tmp_path, "true", "style", "stile")
    assert (done.returncode, done.stdout) == (2, "")
    assert "no slice or step is called stile" in done.stderr


def test_summary_has_the_last_lines_of_a_step_that_failed_without_tests(tmp_path: Path) -> None:
    step = tmp_path / "desk"
    step.mkdir()
    (step / outcomes.UNFINISHED).touch()
    (step / outcomes.OUTPUT).write_text("first\n" + "progress\n" * 100 + "FAULT errors: closed\n")
    text, has_passed = outcomes.summary(tmp_path)
    assert not has_passed
    assert "FAULT errors: closed" in text
    assert "first" not in text
