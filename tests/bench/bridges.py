"""Measures outbound bridges, beside the destination's own client writing the same values.

``tests.integrations.bridge.measure`` has the method. It runs in each integration's environment,
which this suite installs. ``--only`` selects among ``postgres``, ``redis`` and ``kafka``. The suite
has no targets, since a bridge does all the client's work and also reads the memory.
"""

from __future__ import annotations

import json
import subprocess
from dataclasses import dataclass
from typing import Any, Self

from tests.bench.report import Row, show_progress
from tests.integrations.__main__ import install, versions
from tests.support.capabilities import ROOT


@dataclass(frozen=True)
class Plan:
    """The number of changes, and their destinations."""

    changes: int = 100_000
    only: str = "postgres,redis,kafka"

    @classmethod
    def quick(cls) -> Self:
        """Return a small plan with one destination, to try the benchmark itself."""
        return cls(2_000, "redis")


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and the versions of the clients."""
    pythons = {system: install([system], fresh=False) for system in plan.only.split(",")}
    rows: list[Row] = []
    for system, python in pythons.items():
        show_progress(f"a bridge to {system}")
        module = "tests.integrations.bridge.measure"
        command = str(python), "-m", module, system, str(plan.changes), "--json"
        figures = json.loads(subprocess.check_output(command, cwd=ROOT))
        rows += [Row(f"{system}: {name}", value, unit) for name, value, unit in figures]
    return rows, {system: versions(system, python) for system, python in pythons.items()}
