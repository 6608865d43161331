"""The pytest plugin behind ``--outcomes=FOLDER``: it keeps outcomes, and repeats delayed tests.

A test that lost, doubled or diverged data in one run of two has found a fault, and a second try
would hide it. So a failure is final unless every exception behind it, in set-up, call and teardown,
is a ``Delayed`` of ``tests/support/waiting.py``. Such tests run once more, alone, after all others.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.waiting import Delayed
from tests.tools import outcomes
from tests.tools.outcomes import Outcome, Verdict
from tests.tools.slices import slices_of

_FROM_BEST: Final[tuple[Verdict, ...]] = ("passed", "skipped", "xfailed", "delayed", "failed")
_REASON_LENGTH: Final = 200


def is_only_delay(error: BaseException) -> bool:
    """Return whether an exception, its members and all that led to it are ``Delayed``."""
    seen: list[BaseException] = []
    waiting = [error]
    while waiting:
        one = waiting.pop()
        if any(one is other for other in seen):
            continue
        seen.append(one)
        if isinstance(one, BaseExceptionGroup):
            waiting += one.exceptions
        elif not isinstance(one, Delayed):
            return False
        waiting += [earlier for earlier in (one.__cause__, one.__context__) if earlier is not None]
    return True


def pytest_addoption(parser: pytest.Parser) -> None:
    """Declare the options."""
    parser.addoption("--outcomes", help="keep outcomes in this folder, and repeat delayed tests")
    parser.addoption("--second-try", action="append", help="run only this test, and only once")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Generator[None, None, None]:
    """Keep only the tests that get their second try, or else list those that are left out."""
    collected = list(items)
    yield
    # All workers collect the same tests.
    is_first = getattr(config, "workerinput", {}).get("workerid", "gw0") == "gw0"
    if chosen := config.getoption("second_try"):
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in chosen])
        items[:] = [item for item in items if item.nodeid in chosen]
    elif is_first and (folder := config.getoption("outcomes")):
        left_out = set(collected) - set(() if config.getoption("collectonly") else items)
        outcomes.write_left_out(Path(folder), {item.nodeid: slices_of(item) for item in left_out})


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, Any, Any]:
    """Note the kind of a failure in its report, which a worker sends without the exception."""
    report = yield
    report.is_delayed = call.excinfo is not None and is_only_delay(call.excinfo.value)
    return report


class _Reports:
    """Collects the worst outcome of each test, over all of its phases."""

    def __init__(self) -> None:
        self.found: dict[str, Outcome] = {}

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self.pytest_runtest_logreport(report)

    def pytest_runtest_logreport(self, report: Any) -> None:
        if report.passed and report.when != "call":
            return
        now = _outcome_of(report)
        before = self.found.get(now.test, now)
        self.found[now.test] = max(before, now, key=lambda one: _FROM_BEST.index(one.verdict))


def _outcome_of(report: Any) -> Outcome:
    if report.passed:
        return Outcome(report.nodeid, "passed")
    if report.skipped and hasattr(report, "wasxfail"):
        return Outcome(report.nodeid, "xfailed", report.wasxfail)
    if report.skipped:
        return Outcome(report.nodeid, "skipped", report.longrepr[2].removeprefix("Skipped: "))
    crash = getattr(report.longrepr, "reprcrash", None)
    reason = (crash.message if crash else str(report.longrepr)).strip().partition("\n")[0]
    verdict: Verdict = "delayed" if getattr(report, "is_delayed", False) else "failed"
    return Outcome(report.nodeid, verdict, reason[:_REASON_LENGTH])


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config) -> Generator[None, int, int]:
    """Run the tests, then the delayed ones again; the status is 0 only if all have passed."""
    folder = config.getoption("outcomes")
    if folder is None or hasattr(config, "workerinput"):
        return (yield)
    reports = _Reports()
    config.pluginmanager.register(reports)
    status = yield
    found = reports.found
    delayed = [one.test for one in found.values() if one.verdict == "delayed"]
    if delayed and status == pytest.ExitCode.TESTS_FAILED and not config.getoption("second_try"):
        second_status, second = _repeat(config, delayed)
        for one in second:
            if one.test in delayed and one.verdict == "passed":
                found[one.test] = found[one.test]._replace(verdict="repeated")
            elif one.verdict in ("delayed", "failed"):
                found[one.test] = one
        # A run that stops at its first failure has left tests out.
        is_whole = not config.getoption("maxfail")
        if is_whole and not any(one.verdict in ("delayed", "failed") for one in found.values()):
            status = second_status
    outcomes.write(Path(folder), found.values())
    return status


def _repeat(config: pytest.Config, tests: list[str]) -> tuple[int, list[Outcome]]:
    """Run tests in one new process, with the options of this run; return status and outcomes."""
    print("\nSecond try, alone, of the tests that were delayed", flush=True)
    given = config.invocation_params
    with tempfile.TemporaryDirectory() as folder:
        more = ["-n=0", f"--outcomes={folder}", *(f"--second-try={test}" for test in tests)]
        command = [sys.executable, "-m", "pytest", *given.args, *more]
        status = subprocess.run(command, cwd=given.dir, check=False).returncode
        return status, outcomes.read(Path(folder))
