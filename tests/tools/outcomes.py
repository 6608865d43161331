"""Keeps how each test of ``.ci/run`` ended, and prints the lists that close the run.

A run has a folder with a folder for each step. Every run of pytest adds a file of outcomes there,
and a step's file ``unfinished`` is removed only when the step has passed. So a step that was killed
or has no tests counts too. ``python -m tests.tools.outcomes FOLDER`` prints the summary, and exits
with 1 if anything failed. It needs only the standard library, since a failed installation is
reported too.

Each run of pytest also lists the tests that it has collected and left out. A slice fails if none of
its steps, whose folders are named ``SLICE.STEP``, has run such a test that belongs to it.
"""

from __future__ import annotations

import json
import re
import sys
import uuid
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, Literal, NamedTuple

Verdict = Literal["passed", "skipped", "xfailed", "repeated", "delayed", "failed"]
"""``delayed`` is a failure that may get a second try; ``repeated`` has passed at that try."""

FAILURES: Final[tuple[Verdict, ...]] = ("delayed", "failed")

UNFINISHED: Final = "unfinished"
OUTPUT: Final = "output"
"""The file with all that a step has printed."""

SECONDS: Final = "seconds"
"""The file with the duration of a step that has ended."""

_LEFT_OUT: Final = ".left-out"
_LAST_LINES: Final = 12
_ERROR: Final = re.compile(r"[ |]*(FAULT |[\w.]*(Error|Exception|Failure|Fault)\b)")
_MOST_FORGOTTEN: Final = 20

_LISTS: Final[dict[str, tuple[Verdict, ...]]] = {
    "Skipped": ("skipped",),
    "Expected to fail": ("xfailed",),
    "Passed only at a second try": ("repeated",),
    "Failed": FAILURES,
}


class Outcome(NamedTuple):
    """How a test ended, and the reason unless it passed at once."""

    test: str
    verdict: Verdict
    reason: str = ""


def write(step: Path, outcomes: Iterable[Outcome]) -> None:
    """Add the outcomes of one run of pytest to the folder of a step."""
    step.mkdir(parents=True, exist_ok=True)
    (step / f"{uuid.uuid4().hex}.json").write_text(json.dumps(list(outcomes)), encoding="utf-8")


def write_left_out(step: Path, tests: Mapping[str, list[str]]) -> None:
    """Add the tests that one run of pytest has left out, each with the names of its slices."""
    step.mkdir(parents=True, exist_ok=True)
    (step / f"{uuid.uuid4().hex}{_LEFT_OUT}").write_text(json.dumps(tests), encoding="utf-8")


def never_run(steps: Iterable[Path]) -> dict[str, list[str]]:
    """Return the tests that a step has left out and none has run, as ``write_left_out`` takes them.

    The step ``released`` runs the tests of a release, whose names say nothing about today's.
    """
    left_out: dict[str, list[str]] = {}
    ran: set[str] = set()
    for step in steps:
        if step.suffix == ".released":
            continue
        for path in step.glob(f"*{_LEFT_OUT}"):
            left_out |= json.loads(path.read_text(encoding="utf-8"))
        if any(step.glob(f"*{_LEFT_OUT}")):
            ran |= {outcome.test for outcome in read(step)}
    return {test: slices for test, slices in left_out.items() if test not in ran}


def close_slice(run: Path, name: str) -> list[Outcome]:
    """Return a slice's outcomes; add a failure for left-out tests of this slice, or of none."""
    missing = never_run(run.glob(f"{name}.*"))
    if forgotten := [test for test, slices in missing.items() if name in slices or not slices]:
        names = "".join(f"\n    {test}" for test in sorted(forgotten)[:_MOST_FORGOTTEN])
        reason = f"no step has run {len(forgotten)} of them, among these:{names}"
        write(run / f"{name}.end", [Outcome("the collected tests", "failed", reason)])
    return [outcome for step in run.glob(f"{name}.*") for outcome in read(step)]


def read(step: Path) -> list[Outcome]:
    """Return the outcomes of a step. An unfinished step has at least one failure."""
    files = [json.loads(path.read_text(encoding="utf-8")) for path in step.glob("*.json")]
    found = sorted(Outcome(*row) for rows in files for row in rows)
    if (step / UNFINISHED).exists() and not any(one.verdict in FAILURES for one in found):
        found.append(Outcome("the step itself", "failed", _last_words(step)))
    return found


def _last_words(step: Path) -> str:
    """Return a step's last errors and last lines, since a long log is often cut off."""
    if not (step / OUTPUT).exists():
        return "it has printed nothing"
    lines = (step / OUTPUT).read_text(encoding="utf-8", errors="replace").splitlines()
    errors = [line for line in lines[:-_LAST_LINES] if _ERROR.match(line)]
    shown = [*errors[-_LAST_LINES:], *lines[-_LAST_LINES:]]
    return "its output ends with:" + "".join(f"\n    {line:.600}" for line in shown)


def _durations(steps: Iterable[Path]) -> str:
    """Return the seconds of the steps that have ended, the longest first."""
    ended = [step for step in steps if (step / SECONDS).exists()]
    seconds = Counter({step.name: int((step / SECONDS).read_text()) for step in ended})
    return ", ".join(f"{name} {count}" for name, count in seconds.most_common())


def summary(run: Path) -> tuple[str, bool]:
    """Return the lists and the closing line of a run, and whether nothing failed."""
    steps = sorted(path for path in run.iterdir() if path.is_dir())
    found = [(step.name, outcome) for step in steps for outcome in read(step)]
    lines: list[str] = []
    counts: dict[str, int] = {}
    for title, verdicts in _LISTS.items():
        listed = [(step, one) for step, one in found if one.verdict in verdicts]
        counts[title] = len(listed)
        lines.append(f"{title}: {len(listed) or 'none'}")
        lines += [f"  {step}: {one.test} ({one.reason})" for step, one in listed]
    if durations := _durations(steps):
        lines.append(f"Seconds of each step: {durations}")
    passed = sum(one.verdict in ("passed", "repeated") for _, one in found)
    lines += ["", f"{passed} passed, {counts['Failed']} failed, {counts['Skipped']} skipped"]
    return "\n".join(lines), not counts["Failed"]


if __name__ == "__main__":
    text, has_passed = summary(Path(sys.argv[1]))
    print(text)
    sys.exit(0 if has_passed else 1)
