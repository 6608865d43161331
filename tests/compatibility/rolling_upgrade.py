"""Upgrades a cluster of the previous release one node at a time, while clients write.

``python -m tests.compatibility.rolling_upgrade`` runs it. Three nodes with a sealed mesh are
stopped one after the other, and started again with this version on the same store. Before the last
one's turn, the first goes back to the previous release, and forward again. Meanwhile a program of
each version writes through them.

After each step it prints the formats of the three stores. For each program it prints how many
writes were acknowledged, how many of these are missing at any node in the end, the errors that it
got, and its longest pause between two acknowledged writes.
"""

from __future__ import annotations

import json
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, Self

from crdtmem import connect_sync
from crdtmem.node.peers.keyring import create_ring
from crdtmem.version import PREVIOUS_RELEASE, __version__
from tests.compatibility.released_node import ReleasedNode, joining, node_of, unpacked
from tests.support.capabilities import ROOT
from tests.support.processes import NodeProcess, crdtmem
from tests.support.waiting import wait_until

_REGIONS = ("eu-west", "us-east", "ap-south")
_STEPS = (
    ("eu-west", __version__), ("us-east", __version__), ("eu-west", PREVIOUS_RELEASE),
    ("eu-west", __version__), ("ap-south", __version__),
)  # fmt: skip
"""The node that each step restarts, and the version that it runs then."""

_WRITER = Path(__file__).with_name("upgrade_writer.py")
_WRITES_BETWEEN = 100
"""Acknowledged writes of each program before the next node is stopped."""

_Node = ReleasedNode | NodeProcess


class Outcome(NamedTuple):
    """What became of the writes of one program."""

    version: str
    acknowledged: int
    missing: int
    counted: list[int]
    """At each node, the value of the counter that each write increments."""
    found: list[int]
    """At each node, how many writes exist in the end, also of those that were not acknowledged."""
    errors: dict[str, int]
    longest_pause_s: float


class Upgrade(NamedTuple):
    """What became of the writes and the stores."""

    outcomes: list[Outcome]
    formats: list[list[int]]
    """After each step, the format of each store."""
    refusals: list[str]
    """The code with which the previous release refuses each store in the end."""


class _Writer:
    """A program that writes to a space of its own, and notes each write in a file."""

    def __init__(self, space: str, program: Path, folder: Path, urls: list[str]) -> None:
        self.space = space
        self._notes = folder / f"{space}.writes"
        with self._notes.open("wb") as notes, (folder / f"{space}.log").open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, str(_WRITER), space, *urls],
                stdin=subprocess.PIPE,
                stdout=notes,
                stderr=log,
                cwd=folder,
                env=os.environ | {"PYTHONPATH": str(program)},
            )

    def writes(self) -> list[tuple[float, str, int]]:
        """Return the time, outcome and number of each write so far."""
        lines = self._notes.read_text().splitlines(keepends=True)
        rows = [line.split() for line in lines if line.endswith("\n")]
        return [(float(row[0]), row[1], int(row[2])) for row in rows]

    def acknowledged(self) -> int:
        """Return how many writes were acknowledged so far."""
        assert self._process.poll() is None, f"the program of {self.space} has ended"
        return sum(outcome == "ok" for _, outcome, _ in self.writes())

    def finish(self) -> None:
        """End the program after its present write."""
        self._process.communicate(timeout=60)
        assert self._process.returncode == 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._process.poll() is None:
            self._process.kill()
            self._process.communicate()


def _await_writes(writers: list[_Writer]) -> None:
    """Return once each program had ``_WRITES_BETWEEN`` more writes acknowledged."""
    for writer in writers:
        wanted = writer.acknowledged() + _WRITES_BETWEEN
        wait_until(lambda w=writer, n=wanted: w.acknowledged() >= n, f"writes of {writer.space}")


def _outcome(writer: _Writer, nodes: list[_Node]) -> Outcome:
    writes = writer.writes()
    times_s = [time_s for time_s, outcome, _ in writes if outcome == "ok"]
    numbers = [number for _, outcome, number in writes if outcome == "ok"]
    missing: set[int] = set()
    counted, found = [], []
    for node in nodes:
        with connect_sync(node.url) as client:
            held = client.get_many((writer.space,), [str(number) for _, _, number in writes])
            missing |= {number for number in numbers if held[number] != number}
            counted.append(client.space(writer.space).counter("writes").get())
            found.append(sum(value is not None for value in held))
    return Outcome(
        writer.space,
        len(numbers),
        len(missing),
        counted,
        found,
        dict(Counter(outcome for _, outcome, _ in writes if outcome != "ok")),
        max(after - before for before, after in pairwise(times_s)),
    )


def _is_ready(node: _Node) -> bool:
    return crdtmem("status", "--check", "--node", node.url).returncode == 0


def _digests(nodes: list[_Node]) -> set[tuple[Any, ...]]:
    """Return what the nodes hold, as pairs of context and digest: one if they agree."""
    told = [json.loads(crdtmem("status", "--json", "--node", node.url).stdout) for node in nodes]
    return {(status["context"], status["digest"]) for status in told}


def _format_of(home: Path) -> int:
    """Return the format of a store, from a copy: its running node keeps other readers out."""
    with tempfile.TemporaryDirectory() as copy:
        # In this order, a page that moves meanwhile is in at least one of the two.
        for name in ("store.db-wal", "store.db"):
            shutil.copy(home / name, copy)
        with closing(sqlite3.connect(Path(copy, "store.db"))) as connection:
            return int(connection.execute("PRAGMA user_version").fetchone()[0])


class _Cluster(ExitStack):
    """The running nodes by region, each of which has a folder."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self.nodes: dict[str, _Node] = {}
        create_ring(folder / "ring")

    def start(self, region: str, version: str) -> None:
        """Start a region's node in place of the one that runs, and wait until it is ready."""
        if (former := self.nodes.pop(region, None)) is not None:
            former.stop()
        ring = self._folder / f"{region}.ring"
        if not ring.exists():
            shutil.copy(self._folder / "ring", ring)
        flags = f"--region={region}", f"--keyring={ring}", "--set=mesh.plain_text=false"
        node = node_of(version, self._folder / region, *flags, *map(joining, self.nodes.values()))
        self.nodes[region] = self.enter_context(node)
        assert "ready" in node.ready, node.ready
        assert former is None or node.ready["replica"] == former.ready["replica"]
        wait_until(lambda: _is_ready(node), f"readiness of {region}")


def upgrade(folder: Path, write: Callable[[str], object]) -> Upgrade:
    """Upgrade three nodes of the previous release one by one."""
    homes, formats = [folder / region for region in _REGIONS], []
    with _Cluster(folder) as cluster:
        for region in _REGIONS:
            cluster.start(region, PREVIOUS_RELEASE)
        urls = [node.url for node in cluster.nodes.values()]
        unpacked(PREVIOUS_RELEASE, program := folder / "program")
        # Each begins at another node.
        writers = [
            cluster.enter_context(_Writer("released", program, folder, urls)),
            cluster.enter_context(_Writer("present", ROOT, folder, urls[1:] + urls[:1])),
        ]
        _await_writes(writers)
        for step in _STEPS:
            cluster.start(*step)
            _await_writes(writers)
            if step == _STEPS[-1]:
                wait_until(lambda: min(map(_format_of, homes)) > formats[0][0], "the new format")
            formats.append([*map(_format_of, homes)])
            write(f"{step[0]} runs {step[1]}; the stores have the formats {formats[-1]}\n")
        _await_writes(writers)
        for writer in writers:
            writer.finish()
        nodes = [*cluster.nodes.values()]
        wait_until(lambda: len(_digests(nodes)) == 1, "agreement of all nodes")
        outcomes = [_outcome(writer, nodes) for writer in writers]
        for node in nodes:
            node.stop()
    return Upgrade(outcomes, formats, [*map(_refusal_of, homes)])


def _refusal_of(home: Path) -> str:
    """Return the code with which the previous release refuses a store, which it must not change."""
    before = (home / "store.db").read_bytes()
    with ReleasedNode(home, "--isolated") as node:
        code = node.ready.get("error", {}).get("code", "")
    assert not code or (home / "store.db").read_bytes() == before
    return code


def main() -> None:
    """Upgrade a cluster in a temporary folder, and print a line for each step and program."""
    with tempfile.TemporaryDirectory() as folder:
        outcomes, _, refusals = upgrade(Path(folder), sys.stdout.write)
    print(f"{PREVIOUS_RELEASE} refuses the stores with {refusals}")
    for one in outcomes:
        errors = ", ".join(f"{count} {code}" for code, count in one.errors.items()) or "none"
        print(
            f"program of the {one.version} version: {one.acknowledged} writes acknowledged, "
            f"{one.missing} missing, found {one.found}, counted {one.counted}, errors: {errors}, "
            f"longest pause {one.longest_pause_s:.2f} s"
        )


if __name__ == "__main__":
    main()
