"""Starts the sides of the suite ``turns``. Each has processes of its own, so its costs are its own.

Nodes are new interpreters: a forked ``NodeProcess`` shares memory with the server of the forks.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any, Literal

import psutil

import crdtmem
from tests.support.capabilities import ROOT

Kind = Literal["node", "file", "mem0"]


@dataclass
class Side:
    """A process of ``turns_agent``, after that of its node if it has one."""

    processes: list[Popen[str]]

    def ask(self, method: str, *arguments: object) -> Any:
        """Call a method of the agent."""
        print(json.dumps([method, *arguments]), file=self.processes[-1].stdin, flush=True)
        return _answer(self.processes[-1])

    def used_s(self) -> float:
        """Return the processor time of all threads of agent and node."""
        return sum(sum(psutil.Process(one.pid).cpu_times()[:2]) for one in self.processes)

    def resident_bytes(self, *, peak: bool = False) -> int:
        """Return the resident set of the process with the store, as Linux counts it."""
        status = Path(f"/proc/{self.processes[0].pid}/status").read_text()
        return int(re.findall(rf"{'VmHWM' if peak else 'VmRSS'}:\s*(\d+)", status)[0]) * 1_024


def _answer(process: Popen[str]) -> Any:
    if not (line := process.stdout.readline()):
        raise RuntimeError(f"{process.args} has ended; its error is above")
    return json.loads(line)


@contextmanager
def side_in(folder: Path, kind: Kind, *settings: str) -> Iterator[Side]:
    """Run a side, whose store is ``store.db`` in a folder; ``settings`` are those of its node."""
    folder.mkdir(exist_ok=True)
    environment = {name: one for name, one in os.environ.items() if not name.startswith("CRDTMEM_")}
    options = {"cwd": folder, "env": environment | {"PYTHONPATH": str(ROOT)}, "text": True}
    place, side = str(folder) if kind == "mem0" else f"sqlite:///{folder}/store.db", Side([])
    with ExitStack() as stack:

        def start(*arguments: str) -> Any:
            process = Popen([sys.executable, "-m", *arguments], stdin=PIPE, stdout=PIPE, **options)
            side.processes.append(stack.enter_context(process))
            stack.callback(process.terminate)
            return _answer(process)

        if kind == "node":
            where = f"--store={place}", f"--control-socket={folder}/node.sock"
            more = [
                f"--set={one}" for one in ("mesh.plain_text=true", "log_level=error", *settings)
            ]
            said = start("crdtmem", "node", "--json", "--listen=127.0.0.1:0", *where, *more)
            assert "ready" in said, said
            place = f"unix://{folder}/node.sock"
        imported = start("tests.bench.turns_agent", place)
        assert imported == crdtmem.__version__, f"the side {kind} has imported crdtmem {imported}"
        yield side
