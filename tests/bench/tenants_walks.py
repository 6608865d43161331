"""Measures the calls that walk through a whole memory, with packed tables beside unpacked ones.

Both sides hold the same texts, as facts and as registers in a space for each user. The packed side
has ``facts_per_user``, and an allowance that holds only a few users. The unpacked side has
all facts in one table, and runs the present code, or the release in a wheel or a folder. Each side
is an embedded memory in a process of its own (``walks_trial``), and they take turns.

A walk's time is the median CPU time of its rounds. Its memory is the most by which the resident set
has grown in a round, in a process that has not filled the store. Memory that an earlier walk has
freed is used again, and then does not count.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final
from zipfile import ZipFile

from tests.bench.report import Row, show_progress
from tests.bench.tenants_data import all_texts, text_numbers, user_name
from tests.support.capabilities import ROOT

_MIB: Final = 1 << 20
_ALLOWANCE_BYTES: Final = _MIB
_LIMIT_MIB: Final = 32
"""What a walk may take at any size: a page, and the views of ``crdt.table_walks``."""

Rounds = list[dict[str, Any]]
"""The ``answer``, ``cpu_ms`` and ``grown_bytes`` of each round of a walk."""


@dataclass(frozen=True)
class _Side:
    """The folders of a side's package and store, and its allowance; 0 packs nothing."""

    code: Path
    folder: Path
    allowance_bytes: int

    def start(self, job: str) -> subprocess.Popen[str]:
        self.folder.mkdir(exist_ok=True)
        trial = Path(__file__).with_name("walks_trial.py")
        # ``-P`` keeps the folder of the trial off the path.
        return subprocess.Popen(
            [sys.executable, "-P", trial, job, self.folder, str(self.allowance_bytes)],
            env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (self.code, ROOT)))},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )


def walk_rows(users: int, rounds: int, against: str = "") -> list[Row]:
    """Return the time of each walk beside the unpacked side, and its memory beside a limit."""
    with tempfile.TemporaryDirectory(prefix="crdtmem-bench-") as name:
        folder, code = Path(name), Path(against or ROOT).resolve()
        if code.is_file():
            with ZipFile(code) as wheel:
                wheel.extractall(code := folder / "release")
        if not (code / "crdtmem").is_dir():
            raise RuntimeError(f"{against} is no wheel or checkout of crdtmem")
        texts = {user_name(n): [all_texts()[at] for at in text_numbers(n)] for n in range(users)}
        (folder / "texts.json").write_text(json.dumps(texts))
        packed = _Side(ROOT, folder / "packed", _ALLOWANCE_BYTES)
        unpacked = _Side(code, folder / "unpacked", 0)
        show_progress("walks: filling")
        with packed.start("fill") as ours, unpacked.start("fill") as theirs:
            if ours.wait() or theirs.wait():
                raise RuntimeError("a store was not filled: see the error above")
        costs = _by_turns(packed, unpacked, rounds)
    return compared(costs, "release" if against else "unpacked")


def _by_turns(packed: _Side, unpacked: _Side, rounds: int) -> dict[str, tuple[Rounds, Rounds]]:
    """Return the rounds of each walk, on the packed and on the unpacked side."""
    costs: dict[str, tuple[Rounds, Rounds]] = {}
    with packed.start("walk") as ours, unpacked.start("walk") as theirs:
        _reply(ours)
        # A release may lack a walk.
        for name in _reply(theirs):
            show_progress(f"walks: {name}")
            costs[name] = [], []
            for turn in range(rounds):
                for process, measured in zip((ours, theirs), costs[name], strict=True):
                    print(json.dumps([name, turn]), file=process.stdin, flush=True)
                    measured.append(_reply(process))
    return costs


def _reply(process: subprocess.Popen[str]) -> Any:
    assert process.stdout is not None
    if not (line := process.stdout.readline()):
        raise RuntimeError("a side has ended: see the error above")
    return json.loads(line)


def compared(costs: dict[str, tuple[Rounds, Rounds]], peer: str) -> list[Row]:
    """Return two rows for each walk; raises ``RuntimeError`` if the sides' answers differ."""
    times, peaks = list[Row](), list[Row]()
    for name, sides in costs.items():
        ours, theirs = [[one["answer"] for one in side] for side in sides]
        if ours != theirs:
            raise RuntimeError(f"{name}: the answers are {ours} if packed, else {theirs}")
        ours_ms, theirs_ms = [median([one["cpu_ms"] for one in side]) for side in sides]
        times.append(Row(name, ours_ms, "ms of cpu", peer, theirs_ms))
        grown_mib = max(one["grown_bytes"] for one in sides[0]) / _MIB
        peaks.append(Row(f"{name}: memory", grown_mib, "MiB", "limit", _LIMIT_MIB))
    return times + peaks
