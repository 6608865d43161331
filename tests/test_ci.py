"""Every step and every test belongs to a slice, and ``.ci/run`` chooses and resumes slices."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integrations.__main__ import names
from tests.integrations.environments import HERE, environment_of
from tests.support.capabilities import ROOT
from tests.support.ci_copy import commit, copy_ci, record_as_passed, run_script
from tests.support.servers import INSTALLERS
from tests.tools import outcomes
from tests.tools.outcomes import Outcome
from tests.tools.slices import DEBIAN, DEEP, ROTATION, SLICES, chosen_by, slices_of_test, uses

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


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    """Return a clone whose steps only note their start, and evaluate the variable ``DO_step``."""
    copy_ci(tmp_path)
    stand_ins = "".join(
        f'step_{name}() {{ echo "started $slice.{name}"; eval "${{DO_{name}:-}}"; }}\n'
        for name in set(DEFINED) - {"python", "recorded"}
    )
    (tmp_path / ".ci/run").write_text(SCRIPT.replace("\nscratch=", f"\n{stand_ins}scratch="))
    commit(tmp_path)
    return tmp_path


def play(copy: Path, *arguments: str, failed: int = 0) -> dict[str, list[str]]:
    """Run ``.ci/run`` and check its end; return the started steps of each slice."""
    done = run_script(copy / ".ci/run", *arguments)
    assert done.stdout.endswith(f"\n0 passed, {failed} failed, 0 skipped\n"), done
    assert bool(done.returncode) is bool(failed), done
    started: dict[str, list[str]] = {}
    for name, step in re.findall(r"(?m)^started (.*)\.(\w+)$", done.stdout):
        started.setdefault(name, []).append(step)
    return started


def results(copy: Path) -> dict[str, str]:
    listed = run_script(copy / ".ci/run", "slices").stdout
    assert "HEAD chooses" in listed
    return dict(re.findall(r"(?m)^(\S+) +\w+ +(passed|failed)", listed))


def steps_of(name: str) -> list[str]:
    return [call.split()[0] for line in SLICES[name].steps for call in line.split("&")]


@pytest.mark.slow
def test_short_run_has_base_and_slice_of_commit_even_if_they_have_passed(copy: Path) -> None:
    chosen = chosen_by(commit(copy)).name
    record_as_passed(copy, set(SLICES))
    assert play(copy) == {
        "base": ["packages", "demo", "install", "servers", *steps_of("base")],
        chosen: ["packages", "servers", *steps_of(chosen)],
    }
    commit(copy)
    assert run_script(copy / ".ci/run", "slices", "HEAD~").stdout.endswith(f"chooses: {chosen}\n")


@pytest.mark.slow
def test_short_run_passes_outside_a_clone(copy: Path) -> None:
    shutil.rmtree(copy / ".git")
    assert list(play(copy)) == ["base", ROTATION[0].name]


@pytest.mark.slow
def test_deep_run_resumes_after_failure_and_interruption(
    copy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    record_as_passed(copy, set(SLICES) - {"last-release", "model", "deep-oldest"})
    with monkeypatch.context() as patch:
        patch.setenv("DO_site", "false")
        patch.setenv("DO_oldest", "kill $$")
        assert list(play(copy, "deep", failed=2)) == ["last-release", "model", "deep-oldest"]
    assert results(copy)["last-release"] == "failed"
    assert list(play(copy, "deep")) == ["deep-oldest", "last-release"]
    assert play(copy, "deep") == {}


@pytest.mark.slow
def test_record_outlives_commit_but_not_edit(copy: Path) -> None:
    (copy / "new.py").write_text("one")
    play(copy, "model")
    commit(copy)
    assert results(copy) == {"model": "passed"}
    (copy / "new.py").write_text("two")
    assert results(copy) == {}


@pytest.mark.slow
def test_edit_of_a_test_file_voids_only_the_slices_that_may_run_it(copy: Path) -> None:
    record_as_passed(copy, {"base", "store", "node", "deep-node", "deep-windows", "deep-kafka-1"})
    (copy / "tests/node").mkdir()
    (copy / "tests/node/test_new.py").write_text("one")
    assert results(copy).keys() == {"store", "deep-kafka-1"}
    (copy / "tests/node/conftest.py").write_text("one")
    assert results(copy) == {}


@pytest.mark.slow
def test_kept_passes_hold_in_another_clone_until_a_failure_or_an_edit(
    copy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    record_as_passed(copy, {"model", "store"})
    assert "passed: 2." in run_script(copy / ".ci/run", "keep").stdout
    commit(copy)
    shutil.rmtree(copy / ".git/ci-slices")
    assert results(copy) == {"model": "passed", "store": "passed"}
    monkeypatch.setenv("DO_product", "false")
    play(copy, "model", failed=1)
    run_script(copy / ".ci/run", "keep")
    assert [line.split()[0] for line in (copy / ".ci/passed").read_text().splitlines()] == ["store"]
    (copy / "new.py").write_text("one")
    assert results(copy) == {}
    assert "passed: 0." in run_script(copy / ".ci/run", "keep").stdout


@pytest.mark.slow
def test_slice_is_not_recorded_if_source_changes_meanwhile(
    copy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    record_as_passed(copy, {one.name for one in ROTATION} - {"model"})
    monkeypatch.setenv("DO_product", "touch new.py")
    assert list(play(copy, "rotation", failed=1)) == ["model"]
    assert results(copy) == {}
    (copy / "new.py").unlink()
    assert "model" not in results(copy)


@pytest.mark.slow
def test_slice_refuses_environment_of_another_python(copy: Path) -> None:
    python = copy / ".venv/bin/python"
    python.parent.mkdir(parents=True)
    python.write_text("#!/bin/sh\necho '(3, 0)'\n")
    python.chmod(0o755)
    assert play(copy, "model", failed=1) == {}


def test_base_depends_on_the_tests_of_integrations_because_it_lints_them() -> None:
    file = "tests/integrations/langgraph/test_runs.py"
    assert [uses(name, file) for name in ("base", "deep-frameworks", "core")] == [True, True, False]


def test_named_steps_run_alone_in_their_order(copy: Path) -> None:
    assert play(copy, "slow", "oldest") == {"": ["slow", "oldest"]}


def test_every_check_belongs_to_a_slice() -> None:
    set_up = {"python", "packages", "demo", "install", "servers", "environments"}
    in_slices = {step for name in SLICES for step in steps_of(name)}
    assert in_slices == set(DEFINED) - set_up - {"affected", "recorded"}
    assert len(SLICES) == 1 + len(ROTATION) + len(DEEP)
    assert not SLICES.keys() & {*DEFINED, "changed", "rotation", "deep", "slices", "keep"}


def test_every_slice_of_the_rotation_is_chosen_by_some_commit() -> None:
    assert {chosen_by(f"{number:040x}") for number in range(100)} == set(ROTATION)


def test_slices_name_existing_needs_and_paths() -> None:
    needed = {need for one in SLICES.values() for need in one.needs.split()}
    assert needed == {*DEBIAN, *INSTALLERS}
    for one in SLICES.values():
        for path in (one.paths or "").split():
            assert any((ROOT / "tests").glob(f"{path}*")), f"{one.name}: {path}"


@pytest.mark.parametrize("markers", ["", "property", "slow", "slow property", "slow deep"])
def test_every_test_belongs_to_one_short_slice_or_is_deep(markers: str) -> None:
    deep = {one.name for one in DEEP}
    for path in (ROOT / "tests").rglob("test_*.py"):
        # tests/conftest.py marks all tests of another environment as slow.
        given = {*markers.split(), *(["slow"] if environment_of(path) else [])}
        for number in range(4):
            found = set(slices_of_test(f"{path.relative_to(ROOT)}::test_{number}", given))
            assert len(found - deep) == ("deep" not in given), path
            if given & {"deep", "property"}:
                assert len(found & deep) == 1, path


def test_every_test_of_an_integration_has_an_environment() -> None:
    assert {environment_of(path) for path in HERE.rglob("test_*.py")} == {"", *names()}


@pytest.mark.parametrize(
    ("slices", "ran_in", "failed"),
    [
        (["core"], "core.slow", False),
        (["core"], "node.slow", True),
        (["core"], "core.released", True),
        (["node"], "node.slow", False),
        ([], "node.slow", True),
    ],
)
def test_slice_fails_if_it_leaves_out_its_own_test_or_one_without_a_slice(
    tmp_path: Path, slices: list[str], ran_in: str, failed: bool
) -> None:
    outcomes.write_left_out(tmp_path / "core.collect", {"test": slices})
    for step in ("core.slow", "node.slow"):
        outcomes.write_left_out(tmp_path / step, {})
    outcomes.write(tmp_path / ran_in, [Outcome("test", "passed")])
    assert any(one.verdict == "failed" for one in outcomes.close_slice(tmp_path, "core")) is failed
    text, has_passed = outcomes.summary(tmp_path)
    assert has_passed is not failed
    assert ("no step has run 1 of them" in text) is failed


def test_slice_ignores_the_tests_that_a_release_leaves_out(tmp_path: Path) -> None:
    outcomes.write_left_out(tmp_path / "last-release.released", {"tests/test_old.py::test": False})
    assert outcomes.close_slice(tmp_path, "last-release") == []


@pytest.mark.slow
def test_pytest_runs_a_slice_and_lists_the_tests_that_it_leaves_out(tmp_path: Path) -> None:
    (tmp_path / "test_planted.py").write_text(PLANTED)
    (tmp_path / "test_readme.py").write_text("raise ImportError('a file of another slice')")
    options = "-pxdist.plugin", "-ptests.conftest", "-n=1", "--slice=core", "--outcomes=step"
    subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=tmp_path,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "HYPOTHESIS_PROFILE": "default"},
        check=True,
    )
    assert outcomes.read(tmp_path / "step") == [Outcome("test_planted.py::test_slow", "passed")]
    assert outcomes.never_run([tmp_path / "step"]) == {
        "test_planted.py::test_quick": ["base"],
        "test_planted.py::test_deep": ["deep-core"],
    }
