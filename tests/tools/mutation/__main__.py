"""Measures the branch coverage of some parts, and the share of mutants that its tests catch.

``docs/contributing.md`` describes the method. Both commands resume after an interruption.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections import Counter
from hashlib import sha256
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.capabilities import ROOT
from tests.tools.mutation.measure import Measurement
from tests.tools.mutation.mutants import draw
from tests.tools.mutation.scope import CORE, PARTS, is_core, modules, pytest_arguments
from tests.tools.mutation.trial import Mutant, Trials

_LATE_IMPORTS: Final = ("crdtmem.memory.memory", "crdtmem.node.node", "numpy", "pycrdt")
"""Every fork would import these again."""
_RECALL_IMPORTS: Final = ("crdtmem.recall.index_keeper", "sklearn.feature_extraction.text")
"""Outside the core many tests recall, and these imports would use up a mutant's budget."""
_BLUNT: Final = ("argument.removal", "assignment")
"""These operators drop a value, which mostly raises an error at once."""


class _Sample:
    """A plugin that tries a sample of mutants in place of pytest's run."""

    def __init__(self, folder: Path, parts: list[str], options: argparse.Namespace) -> None:
        self._parts, self._options = parts, options
        self._measured = Measurement(folder, parts)
        if not self._measured.seconds:
            sys.exit("no tests are recorded for this source: run the command `coverage` first")
        self._population, self._mutants = draw(folder, parts, options.seed, options.size)
        self._file = folder / f"sample-{options.seed}.json"
        self._rows: dict[str, Any] = (
            json.loads(self._file.read_text()) if self._file.exists() else {}
        )

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("some tests could not be collected")
        sources = modules(*self._parts)
        names = [".".join(path.relative_to(ROOT).with_suffix("").parts) for path in sources]
        recall = () if is_core(self._parts) else _RECALL_IMPORTS
        for name in (*names, *_LATE_IMPORTS, *recall):
            import_module(name)
        trials, items = Trials(self._options.budget), {one.nodeid: one for one in session.items}
        for mutant in self._mutants:
            row = self._rows.get(mutant.name)
            if row is None or (self._options.again and not row["caught_by"]):
                tests = [items[name] for name in self._tests_of(mutant) if name in items]
                self._rows[mutant.name] = {
                    "part": mutant.part,
                    "operator": mutant.operator,
                    "change": mutant.difference(),
                    "tests": len(tests),
                    "caught_by": trials.catcher(mutant, tests),
                }
                self._file.write_text(json.dumps(self._rows))
        return True

    def _tests_of(self, mutant: Mutant) -> list[str]:
        """Return the tests that run a change, fastest first, those of its module before others.

        Files take turns by time, or the many cases of one test would use up the budget.
        """
        spent, ranks = Counter[str](), {}
        for name in self._measured.tests_of(mutant.path, mutant.lines()):
            file = name.partition("::")[0]
            spent[file] += self._measured.seconds[name]
            ranks[name] = f"/test_{mutant.path.stem}" not in file, spent[file]
        return sorted(ranks, key=ranks.__getitem__)

    def report(self) -> None:
        """Print the survivors, and the shares that were caught."""
        for name, row in sorted(self._rows.items()):
            if not row["caught_by"]:
                print(f"{name}, covered by {row['tests']} tests", *row["change"], sep="\n    ")
        rows = list(self._rows.values())
        groups = {part: [row for row in rows if row["part"] == part] for part in self._parts}
        groups["subtle operators"] = [row for row in rows if row["operator"] not in _BLUNT]
        groups[f"all, of {self._population}"] = rows
        for name, group in groups.items():
            _print_share(name, sum(bool(row["caught_by"]) for row in group), len(group))


def _print_share(name: str, count: int, total: int) -> None:
    print(f"{name:18} {count:5} of {total:5}", f"{count / total:.3f}" if total else "")


def main() -> int:
    """Run a command, and return pytest's exit status."""
    parser = argparse.ArgumentParser("python -m tests.tools.mutation", description=__doc__)
    parser.add_argument("command", choices=["coverage", "sample"])
    parser.add_argument(
        "--part", action="append", choices=PARTS, help="replaces the core; may be repeated"
    )
    parser.add_argument("--folder", type=Path, default=ROOT / ".mutation", help="keeps results")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--size", type=int, default=300, help="the number of mutants")
    parser.add_argument("--budget", type=float, default=30, help="processor seconds per mutant")
    parser.add_argument("--again", action="store_true", help="try the survivors again")
    options = parser.parse_args()
    parts = [part for part in PARTS if part in (options.part or CORE)]
    # Results name lines, so they hold for one version of the source.
    source = b"".join(map(Path.read_bytes, modules(*parts)))
    folder = options.folder / sha256(source).hexdigest()[:12]
    folder.mkdir(parents=True, exist_ok=True)
    if options.command == "sample":
        sample = _Sample(folder, parts, options)
        status = pytest.main(pytest_arguments(parts), plugins=[sample])
        sample.report()
        return status
    measurement = Measurement(folder, parts)
    status = measurement.record()
    branches = {part: measurement.branches(part) for part in parts}
    for part, counts in branches.items():
        _print_share(part, *counts)
    _print_share("all branches", *map(sum, zip(*branches.values(), strict=True)))
    return status


if __name__ == "__main__":
    sys.exit(main())
