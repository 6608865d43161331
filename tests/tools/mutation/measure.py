"""Records the branches that each test takes, and its processor time.

A test that has been recorded is not run again, so an interrupted run resumes, and a new test
costs only its own time. Code that runs in a child process of a test is not seen.
"""

from __future__ import annotations

import json
import time
from collections.abc import Generator, Sequence
from pathlib import Path

import coverage
import pytest

from tests.tools.mutation.scope import modules, pytest_arguments


class Measurement:
    """The coverage data in a folder, and the plugin of pytest that adds to it."""

    def __init__(self, folder: Path, parts: Sequence[str]) -> None:
        self._parts = parts
        self._times = folder / "seconds.json"
        self._failed: set[str] = set()
        self._coverage = coverage.Coverage(
            str(folder / "coverage"), branch=True, include=[str(one) for one in modules(*parts)]
        )
        self._coverage.load()
        self.seconds: dict[str, float] = (
            json.loads(self._times.read_text()) if self._times.exists() else {}
        )
        """The processor time of each test that passed."""

    def record(self) -> int:
        """Run the tests that have not been recorded, and return pytest's exit status."""
        with self._coverage.collect():
            status = pytest.main([*pytest_arguments(self._parts), "--tb=short"], plugins=[self])
        self._coverage.save()
        self._times.write_text(json.dumps(self.seconds))
        return 0 if status == pytest.ExitCode.NO_TESTS_COLLECTED else status

    def tests_of(self, path: Path, lines: range) -> list[str]:
        """Return the tests that run any of the lines, fastest first."""
        by_line = self._coverage.get_data().contexts_by_lineno(str(path))
        tests = {test for line in lines for test in by_line.get(line, ())}
        return sorted(tests & self.seconds.keys(), key=self.seconds.__getitem__)

    def branches(self, part: str) -> tuple[int, int]:
        """Return how many branches of a part were taken, and how many it has."""
        exits = [
            counts
            for path in modules(part)
            for counts in self._coverage.branch_stats(str(path)).values()
        ]
        return sum(taken for _, taken in exits), sum(total for total, _ in exits)

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Leave out the recorded tests."""
        items[:] = [item for item in items if item.nodeid not in self.seconds]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Note a test that does not pass, since it would seem to catch every mutant."""
        if not report.passed:
            self._failed.add(report.nodeid)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        """Record a test under its own name."""
        self._coverage.switch_context(item.nodeid)
        start = time.process_time()
        result = yield
        if item.nodeid not in self._failed:
            self.seconds[item.nodeid] = time.process_time() - start
        return result
