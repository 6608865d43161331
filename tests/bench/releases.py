"""Compares the cost of the hot paths with a release: writes, reads and joins.

Processor time rises and falls with the other work of a machine, so it is taken by turns, and the
least counts. Instructions, as valgrind's callgrind counts them, do not depend on other work. Of
these too the least round counts, since a timer may start upkeep in any one.

``kernel --against WHEEL`` compares processor time, whose ratios vary by a tenth or more on a busy
machine. ``--instructions`` counts instructions instead, which takes about five minutes of processor
time.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from tests.bench.report import Row, show_progress

_ROOT: Final = Path(__file__).resolve().parents[2]
_TRIAL: Final = Path(__file__).with_name("release_trial.py")

RELEASE_RATIO: Final = 0.92
"""Small losses add up: a release may not be quicker by more than this."""


def _trial(program: Path, *, tool: tuple[str, ...] = ()) -> dict[str, float]:
    """Run the trial with the packages in a folder; under a tool, the trial is counted."""
    # ``-P`` keeps the folder of the trial off the path.
    done = subprocess.run(
        [*tool, sys.executable, "-P", str(_TRIAL), *(["count"] if tool else [])],
        env=os.environ | {"PYTHONPATH": f"{program}{os.pathsep}{_ROOT}", "PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise RuntimeError(f"the trial of {program} failed:\n{done.stderr[-4_000:]}")
    figures: dict[str, float] = json.loads(done.stdout)
    return figures


def time_rows(release: Path, rounds: int) -> list[Row]:
    """Return the processor time of each hot path, beside that of an unpacked release."""
    theirs, ours = [], []
    for number in range(rounds):
        show_progress(f"round {number + 1} of {rounds}")
        theirs.append(_trial(release))
        ours.append(_trial(_ROOT))
    least = [
        {what: min(one[what] for one in found) for what in found[0]} for found in (theirs, ours)
    ]
    return _rows(*least, unit="µs of cpu")


def instructions(program: Path) -> dict[str, float]:
    """Return the instructions per operation of each hot path, of all threads."""
    with tempfile.TemporaryDirectory(prefix="crdtmem-counts-") as folder:
        tool = "valgrind", "--tool=callgrind", "--dump-before=getppid"
        operations = _trial(program, tool=(*tool, f"--callgrind-out-file={folder}/dump"))
        dumps = len(list(Path(folder).glob("dump.*")))
        if not dumps or dumps % (2 * len(operations)):
            raise RuntimeError(f"{dumps} dumps of {len(operations)} paths; see release_trial.py")
        totals = [_total(Path(folder, f"dump.{number}")) for number in range(2, dumps + 1, 2)]
    rounds = len(totals) // len(operations)
    return {
        what: min(totals[at * rounds : (at + 1) * rounds]) / count
        for at, (what, count) in enumerate(operations.items())
    }


def _total(dump: Path) -> int:
    (total,) = re.findall(rb"^totals: (\d+)", dump.read_bytes(), re.MULTILINE)
    return int(total)


def instruction_rows(release: Path) -> list[Row]:
    """Return the instructions of each hot path, beside those of an unpacked release."""
    show_progress("counting instructions, for some minutes")
    with ThreadPoolExecutor() as pool:
        return _rows(*pool.map(instructions, (release, _ROOT)), unit="instructions")


def _rows(theirs: dict[str, float], ours: dict[str, float], *, unit: str) -> list[Row]:
    return [
        Row(what, ours[what], unit, "release", theirs.get(what), RELEASE_RATIO) for what in ours
    ]
