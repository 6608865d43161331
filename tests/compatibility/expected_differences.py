"""The pytest plugin that expects the tests of ``differences.toml`` to fail.

It runs among the tests of a release, where ``tests`` is that release's package, so it imports
nothing from there.
"""

from __future__ import annotations

import json
import re
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest

LIST = "differences.toml"


class Difference(NamedTuple):
    """An entry of the list."""

    reason: str
    tests: Sequence[str] = ()
    helpers: Sequence[str] = ()
    run: bool = True
    """False for a test that must not run today, such as one that would now dial a made-up host."""
    since_python: Sequence[int] = (3, 0)
    """The oldest Python on which the tests differ; on older ones they must pass."""


def read_differences(folder: Path) -> list[Difference]:
    """Return the entries of the list in a folder."""
    listed = tomllib.loads((folder / LIST).read_text(encoding="utf-8"))
    return [Difference(**entry) for entry in listed.get("difference", ())]


def matches(pattern: str, test: str) -> bool:
    """Return whether an entry names a test; ``*`` stands for any text."""
    return bool(re.fullmatch(re.escape(pattern).replace(r"\*", ".*") + r"(\[.*)?", test))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the listed tests. An entry whose test has no such parameters ends the run."""
    for difference in read_differences(Path(__file__).parent):
        for pattern in difference.tests:
            cases = [item for item in items if matches(pattern.partition("[")[0], item.nodeid)]
            listed = [item for item in cases if matches(pattern, item.nodeid)]
            if cases and not listed:
                raise pytest.UsageError(f"{LIST}: no test is called {pattern}")
            expected = pytest.mark.xfail(reason=difference.reason, strict=True, run=difference.run)
            if sys.version_info >= tuple(difference.since_python):
                for item in listed:
                    item.add_marker(expected)


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Print how the list has to change."""
    failed = [*terminalreporter.getreports("failed"), *terminalreporter.getreports("error")]
    passed = {one.nodeid for one in failed if str(one.longrepr).startswith("[XPASS(strict)]")}
    if passed:
        terminalreporter.section(f"these no longer differ: remove them from {LIST}")
        terminalreporter.write_line("\n".join(sorted(passed)))
    if differing := sorted({one.nodeid for one in failed if "::" in one.nodeid} - passed):
        terminalreporter.section(f"mend the break, or add this to tests/compatibility/{LIST}")
        tests = "".join(f"    {json.dumps(test)},\n" for test in differing)
        terminalreporter.write_line(f'[[difference]]\nreason = ""\ntests = [\n{tests}]')
