"""Runs a benchmark: ``python -m tests.bench SUITE [--json] [--quick | --save]``.

A suite is a module of this package with ``run`` and ``Plan``, a dataclass with a class method
``quick``. The exit code is 1 if a row misses its target.
"""

from __future__ import annotations

import argparse
import sys
import time
from dataclasses import fields, replace
from importlib import import_module
from typing import Any

from tests.bench.report import Row, as_json, show, show_progress
from tests.bench.saved import conditions, save
from tests.bench.yardstick import interpreter

SUITES = (
    "kernel",
    "writes",
    "growth",
    "history",
    "facts",
    "recall",
    "prompts",
    "conflicts",
    "merges",
    "simulator",
    "gossip",
    "fleet",
    "service",
    "streams",
    "kafka",
    "bridges",
    "tasks",
    "regions",
    "agent",
    "turns",
    "tenants",
    "shards",
    "access",
    "console",
    "replacement",
    "fetching",
    "members",
    "bounds",
    "sizes",
    "wan",
)


def measure(given: argparse.Namespace) -> tuple[list[Row], dict[str, Any]]:
    """Run one suite, which is imported here, because some need other systems."""
    suite = import_module(f"tests.bench.{given.suite}")
    if given.whole and not hasattr(suite.Plan, "whole"):
        sys.exit(f"the suite {given.suite} runs at its whole size without --whole")
    plan = (
        suite.Plan.whole() if given.whole else suite.Plan.quick() if given.quick else suite.Plan()
    )
    known = {item.name for item in fields(plan)}
    names = vars(given).keys() - {"suite", "json", "quick", "save", "whole"}
    chosen = {name: value for name in names if name in known and (value := getattr(given, name))}
    rows, about = suite.run(replace(plan, **chosen))
    return rows, about | interpreter()


def main() -> int:
    """Run the suite that the command line names; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    parser.add_argument("suite", choices=SUITES)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    purpose = parser.add_mutually_exclusive_group()
    purpose.add_argument("--quick", action="store_true", help="small sizes, one round")
    purpose.add_argument("--save", action="store_true", help="keep the results for the manual")
    parser.add_argument("--whole", action="store_true", help="tenants at ten times the size")
    parser.add_argument("--rounds", type=int, default=None, help="rounds per figure (5, or 3)")
    parser.add_argument("--directory", default="", help="where the suite's stores are made")
    parser.add_argument(
        "--part",
        default="",
        choices=("beside", "turns"),
        help="one part of the suite service alone",
    )
    parser.add_argument("--congestion", default="", help="TCP's congestion control, for wan")
    parser.add_argument("--against", default="", help="a release's wheel, for kernel, tenants, wan")
    parser.add_argument(
        "--instructions", action="store_true", help="kernel --against counts them, with valgrind"
    )
    parser.add_argument("--plot", default="", help="where gossip's picture (SVG) is written")
    parser.add_argument(
        "--only",
        default="",
        help="parts of a suite, as its module names them: batches,redis",
    )
    parser.add_argument("--show", action="store_true", help="the suite prompts prints each prompt")
    parser.add_argument("--users", type=int, help="users, for agent, tenants and turns")
    parser.add_argument("--turns", type=int, help="turns of a user or chat, for agent and turns")
    parser.add_argument(
        "--earlier", type=int, help="turns before the measured ones, for turns and regions"
    )
    parser.add_argument("--idle-ms", type=int, help="time until a user is absent, for turns")
    given = parser.parse_args()
    run, began_s = conditions() if given.save else {}, time.monotonic()
    rows, about = measure(given)
    if given.save:
        run["seconds"] = round(time.monotonic() - began_s)
        show_progress(f"saved in {save(vars(given), rows, about | {'run': run})}")
    if given.json:
        print(as_json(rows, about))
    else:
        show(rows, about, title=f"crdtmem {given.suite}")
    return 1 if any(row.passes is False for row in rows) else 0


if __name__ == "__main__":
    sys.exit(main())
