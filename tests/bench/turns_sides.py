"""Runs the sides of ``turns`` and ``regions``. Each has its own processes, and so its own costs.

A line of a side's input names a method and its arguments in JSON, and gets a line with the result.
Nodes are new interpreters: a forked ``NodeProcess`` shares memory with the server of the forks.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any, Final, Literal

import psutil

import crdtmem
from tests.bench.postgres_peer import PeerPostgres
from tests.support.capabilities import ROOT
from tests.support.waiting import every

Kind = Literal["node", "file", "hnsw", "exact"]
"""crdtmem through a node or embedded, or mem0 with one of its ``INDEXES``."""

SPIN_S: Final = 0.15
"""The pause after a slice, in which a side's BLAS threads stop spinning."""


@dataclass
class Side:
    """An agent's process, after that of its node if it has one; a peer may have a database."""

    processes: list[Popen[str]]
    database: PeerPostgres | None = None

    def ask(self, method: str, *arguments: object) -> Any:
        """Call a method of the agent."""
        print(json.dumps([method, *arguments]), file=self.processes[-1].stdin, flush=True)
        return _answer(self.processes[-1])

    def used_s(self) -> float:
        """Return the processor time of all threads of the agent, and of its node or database."""
        used_s = sum(sum(psutil.Process(one.pid).cpu_times()[:2]) for one in self.processes)
        return used_s + (self.database.used_s() if self.database else 0)

    def resident_bytes(self, *, peak: bool = False) -> int:
        """Return the resident set of the process with the store, as Linux counts it."""
        status = Path(f"/proc/{self.processes[0].pid}/status").read_text()
        return int(re.findall(rf"{'VmHWM' if peak else 'VmRSS'}:\s*(\d+)", status)[0]) * 1_024


def _answer(process: Popen[str]) -> Any:
    if not (line := process.stdout.readline()):
        raise RuntimeError(f"{process.args} has ended; its error is above")
    return json.loads(line)


@contextmanager
def _started(folder: Path, *arguments: str) -> Iterator[tuple[Popen[str], Any]]:
    """Run a module in a folder; yield its process and its first line."""
    folder.mkdir(exist_ok=True)
    environment = {name: one for name, one in os.environ.items() if not name.startswith("CRDTMEM_")}
    options = {"cwd": folder, "env": environment | {"PYTHONPATH": str(ROOT)}, "text": True}
    with Popen([sys.executable, "-m", *arguments], stdin=PIPE, stdout=PIPE, **options) as process:
        try:
            yield process, _answer(process)
        finally:
            process.terminate()


@contextmanager
def side_of(folder: Path, module: str, *arguments: str) -> Iterator[Side]:
    """Run a module of this package that calls ``serve``."""
    with _started(folder, f"tests.bench.{module}", *arguments) as (process, imported):
        assert imported == crdtmem.__version__, f"{module} has imported crdtmem {imported}"
        yield Side([process])


@contextmanager
def side_in(folder: Path, kind: Kind, *settings: str) -> Iterator[Side]:
    """Run a side, whose store is ``store.db`` in a folder; ``settings`` are those of its node."""
    arguments, nodes, database = [f"sqlite:///{folder}/store.db"], [], None
    with ExitStack() as stack:
        if kind == "node":
            where = f"--store={arguments[0]}", f"--control-socket={folder}/node.sock"
            more = [
                f"--set={one}" for one in ("mesh.plain_text=true", "log_level=error", *settings)
            ]
            command = "crdtmem", "node", "--json", "--listen=127.0.0.1:0", *where, *more
            node, said = stack.enter_context(_started(folder, *command))
            assert "ready" in said, said
            arguments, nodes = [f"unix://{folder}/node.sock"], [node]
        elif kind != "file":
            database = stack.enter_context(PeerPostgres())
            arguments = [database.url, kind]
        agent = stack.enter_context(side_of(folder, "turns_agent", *arguments))
        yield Side([*nodes, *agent.processes], database)


def serve(make_agent: Callable[..., Any]) -> None:
    """Be a side: make its agent of the command's arguments, and answer the standard input."""
    answers, sys.stdout = sys.stdout, sys.stderr
    with closing(make_agent(*sys.argv[1:])) as agent:
        print(json.dumps(crdtmem.__version__), file=answers, flush=True)
        for method, *arguments in map(json.loads, sys.stdin):
            print(json.dumps(getattr(agent, method)(*arguments)), file=answers, flush=True)


def rest(seconds: float) -> None:
    """Let some time pass."""

    async def wait() -> None:
        async for elapsed_s in every(seconds / 4):
            if elapsed_s >= seconds:
                return

    asyncio.run(wait())


def by_slices(sides: Sequence[Side], rounds: int, turns: int) -> list[list[list[float]]]:
    """Let one user talk at each side, in alternating slices; return each side's times."""
    trials: list[tuple[Side, list[list[float]]]] = [(side, []) for side in sides]
    for number in range(rounds):
        for side, times_s in trials[:: -1 if number % 2 else 1]:
            times_s += side.ask("talk", [0] * turns)
            rest(SPIN_S)
    return [times_s for _, times_s in trials]
