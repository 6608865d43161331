"""Compares an import with direct writes of the same, in batches of 100, and measures exports.

Each step runs in a process of its own, which prints its peak memory, its processor time, and what
the store takes on disk when it is closed: ``python -m tests.bench.imports STEP KIND SIZE FOLDER``.
"""

from __future__ import annotations

import asyncio
import csv
import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final

from crdtmem.api.transfer.export import to_json
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.memory.memory import Memory
from tests.bench.report import Row
from tests.bench.shapes import PER_TRANSACTION

KINDS: Final = ("values", "facts", "rows of a CSV")
_MIB: Final = 1 << 20
_USERS: Final = 1_000
_JUDGED_FROM: Final = 100_000
"""With fewer items, most of the memory is the program itself."""


def compared(size: int, folder: Path) -> list[Row]:
    """Return the rows for imports and exports of ``size`` items of each kind."""
    rows = []
    for kind in KINDS:
        below = folder / kind
        below.mkdir()
        direct, export, imported, again = (
            _step(step, kind, size, below) for step in ("write", "export", "import", "import")
        )
        what = f"{size:,} {kind}"
        for name, unit, allowed in (("peak", "MiB", 1.1), ("disk", "MiB", 1.3), ("us", "µs", 2.0)):
            row = Row(
                f"import of {what}: {name}", imported[name], unit, "written directly",
                direct[name] if size >= _JUDGED_FROM else None, 1 / allowed,
                {"repeated": again[name], "direct": direct[name]},
            )  # fmt: skip
            rows.append(row)
        rows.append(Row(f"export of {what}", export["us"], "µs", extra=export))
    return rows


def _step(step: str, kind: str, size: int, folder: Path) -> dict[str, float]:
    command = [sys.executable, "-m", "tests.bench.imports", step, kind, str(size), str(folder)]
    done = subprocess.run(command, check=True, capture_output=True, text=True)
    found: dict[str, float] = json.loads(done.stdout)
    return found


def _text(number: int) -> str:
    return f"Visit {number} was to Oslo, and it rained."


async def _write(memory: Memory, kind: str, size: int) -> None:
    for first in range(0, size, PER_TRANSACTION):
        numbers = range(first, min(first + PER_TRANSACTION, size))
        async with memory.transaction() as transaction:
            if kind == "values":
                values = {f"k{number:07}": f"value {number}" for number in numbers}
                transaction.put_many(("all",), values)
                continue
            facts = transaction.space("all").facts
            for number in numbers:
                await facts.of(user=f"u{number % _USERS}").add(_text(number))


async def _export(memory: Memory, kind: str, size: int, path: Path) -> None:
    with path.open("w", encoding="utf-8") as file:
        async for record in memory.export():
            file.write(f"{json.dumps(to_json(record))}\n")
    if kind.endswith("CSV"):
        with path.with_suffix(".csv").open("w", encoding="utf-8", newline="") as file:
            rows = ((_text(number), f"u{number % _USERS}") for number in range(size))
            csv.writer(file).writerows([("text", "user"), *rows])


def _peak_kib() -> int:
    """Return this process's peak memory; ``getrusage`` would include that of its parent."""
    status = Path("/proc/self/status").read_text(encoding="ascii")
    return int(status.partition("VmHWM:")[2].split()[0])


def _bytes_of(store: Path) -> int:
    """Return the size of a closed store, with its index of the past if it has one."""
    return sum(path.stat().st_size for path in store.parent.glob(f"{store.name}*"))


async def _measure(step: str, kind: str, size: int, folder: Path) -> dict[str, Any]:
    """Carry out one step, in the store of the exporting or that of the importing memory."""
    path = folder / "export.jsonl"
    store = folder / ("there.db" if step == "import" else "here.db")
    began = time.process_time()
    async with await Memory.open(f"sqlite:///{store}") as memory:
        if step == "write":
            await _write(memory, kind, size)
        elif step == "export":
            await _export(memory, kind, size, path)
        else:
            source = path.with_suffix(".csv") if kind.endswith("CSV") else path
            totals = await import_events(memory, read_events(source), ("all",))
            assert totals.events == size
    return {
        "peak": _peak_kib() / 1_024,
        "disk": _bytes_of(store) / _MIB,
        "us": (time.process_time() - began) / size * 1e6,
    }


if __name__ == "__main__":
    given = sys.argv[1:]
    print(json.dumps(asyncio.run(_measure(given[0], given[1], int(given[2]), Path(given[3])))))
