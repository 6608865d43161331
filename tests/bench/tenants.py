"""Measures one node with many users, of whom few are active, beside PostgreSQL with pgvector.

The parts, which ``--only`` selects:

- ``node`` starts a node without any setting for memory; the start ends once it has answered a
  read and taken a fact. Each active user asks a first question, and then all of them in turn ask
  further ones; before the last round each adds a fact.
- ``postgres`` asks the same questions about the same facts: see ``tenants_postgres``.
- ``join`` lets a node with an empty disk join the first, until their digests are equal.
- ``absent``, which runs only if it is named, measures the RAM for the facts of users who have
  left: see ``tenants_absent``.
- ``walks``, which runs only if it is named, compares selections, searches, exports and erasures of
  packed tables with unpacked ones, or with the release ``--against``: see ``tenants_walks``.

Memory is the peak of a node's resident set, and times are those of one client on a Unix socket.
The system's cache of files counts on neither side. With ``--directory`` the filled
store is kept there for the next run.

``--whole`` runs 100,000 users, ten times the default, and first takes about 20 minutes to fill the
store. ``--whole --only node`` measures startup, and a second run with the same ``--directory`` also
replays the writes of 1,000 users. The first ``add`` returns later than the first read because it
waits for the ids of all facts.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from random import Random
from statistics import median, quantiles
from typing import Any, Final, Self

from crdtmem import connect, connect_sync
from tests.bench.report import Row, show_progress
from tests.bench.tenants_absent import absent_rows
from tests.bench.tenants_data import FACTS_PER_USER, SPACE, fill, question, user_name
from tests.bench.tenants_walks import walk_rows
from tests.support.capabilities import ROOT
from tests.support.waiting import every

_MIB: Final = 1 << 20
_LIMITS: Final = {"memory": 1_024, "start": 10, "first recall": 30, "later recall": 5}
_UNITS: Final = {"memory": "MiB", "disk": "MiB"} | dict.fromkeys(
    ("start", "start, only reads", "start, processor time"), "s"
)
_PATIENCE_MS: Final = 120_000
_JOIN_S: Final = 3_600
_STOP_S: Final = 600

Ask = Callable[[str, str], Awaitable[list[str]]]
"""Returns the texts that are found for a user and a question."""


@dataclass(frozen=True)
class Plan:
    """The number of users, how many of them ask, and how many questions each asks."""

    users: int = 10_000
    active: int = 100
    rounds: int = 5
    directory: str = ""
    only: str = "node,postgres,join"
    absent_users: int = 2_000
    walked_users: int = 300
    against: str = ""

    @classmethod
    def quick(cls) -> Self:
        """Return a plan that takes seconds."""
        return cls(users=200, active=20, rounds=2, absent_users=20, walked_users=20)

    @classmethod
    def whole(cls) -> Self:
        """Return the plan with ten million facts, which needs 25 GB of disk."""
        return cls(users=100_000, active=1_000, walked_users=3_000)


@dataclass
class Measured:
    """The costs of one system by name, and the share of questions whose fact was found."""

    costs: dict[str, float] = field(default_factory=dict)
    found: float = 0.0


class _Node:
    """A node in a fresh interpreter, so that its start and its memory are those that users see."""

    def __init__(self, folder: Path, *flags: str) -> None:
        self.folder, self.url = folder, f"unix://{folder}/node.sock"
        command = [
            *(sys.executable, "-m", "crdtmem", "node", "--json", "--listen=127.0.0.1:0"),
            *(f"--store=sqlite:///{folder}/store.db", f"--socket={folder}/node.sock"),
            *("--set=mesh.plain_text=true", *flags),
        ]
        with (folder / "log").open("ab") as log:
            self.process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=log)
        self.listen = ""

    def wait_until_ready(self) -> None:
        assert self.process.stdout is not None
        if not (line := self.process.stdout.readline()):
            raise RuntimeError((self.folder / "log").read_text()[-2_000:])
        self.listen = json.loads(line)["listen"]

    def peak_mib(self) -> float:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", status)
        return int(peak_kib) / 1_024

    def processor_s(self) -> float:
        """Return the processor time of the node so far, also that in the kernel."""
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def disk_mib(self) -> float:
        """Return the size of the node's folder, and of its open files that have no name."""
        files = [path.stat() for path in self.folder.rglob("*") if path.is_file()]
        opened = [path.stat() for path in Path(f"/proc/{self.process.pid}/fd").iterdir()]
        files += [one for one in opened if not one.st_nlink]
        return sum(one.st_blocks * 512 for one in files) / _MIB


@contextmanager
def _running(folder: Path, *flags: str) -> Iterator[_Node]:
    node = _Node(folder, *flags)
    with node.process:
        try:
            node.wait_until_ready()
            yield node
        finally:
            node.process.terminate()
            node.process.wait(_STOP_S)


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    about: dict[str, Any] = {
        "users": plan.users,
        "facts": plan.users * FACTS_PER_USER,
        "active": plan.active,
        "cores": os.cpu_count(),
    }
    parts, rows = plan.only.split(","), list[Row]()
    theirs = Measured()
    if "postgres" in parts and not find_spec("psycopg"):
        about["without postgres"] = "it needs psycopg"
    elif "postgres" in parts:
        theirs = _postgres(plan)
        about["found by pgvector"] = f"{theirs.found:.1%}"
    with ExitStack() as stack:
        folder = Path(plan.directory or stack.enter_context(tempfile.TemporaryDirectory()))
        if "node" in parts:
            ours = _one_node(plan, _filled(plan, folder))
            about["found"] = f"{ours.found:.1%}"
            rows += compared(ours, theirs)
        else:
            rows += [_row(name, cost, "pgvector: ") for name, cost in theirs.costs.items()]
        if "join" in parts:
            rows += _join(_filled(plan, folder), folder / "newcomer")
    if "absent" in parts:
        about["absent users"] = plan.absent_users
        rows += absent_rows(plan.absent_users)
    if "walks" in parts:
        about["users of the walks"] = plan.walked_users
        rows += walk_rows(plan.walked_users, plan.rounds, plan.against)
    return rows, about


def compared(ours: Measured, theirs: Measured) -> list[Row]:
    """Return each cost beside its limit, and then all beside pgvector's."""
    rows = [_row(name, ours.costs[name], "", "limit", limit) for name, limit in _LIMITS.items()]
    for name, cost in ours.costs.items():
        if name in theirs.costs:
            rows.append(_row(name, cost, "", "pgvector", theirs.costs[name]))
        elif name not in _LIMITS:
            rows.append(_row(name, cost))
    return rows


def _row(name: str, cost: float, of: str = "", peer: str = "", other: float | None = None) -> Row:
    return Row(of + name, cost, _UNITS.get(name, "ms"), peer, other)


def _filled(plan: Plan, folder: Path) -> Path:
    """Return the folder of a store with all facts and a checkpoint, made unless it is there."""
    home = folder / f"{plan.users}-users"
    if not (home / "filled").exists():
        shutil.rmtree(home, ignore_errors=True)
        home.mkdir(parents=True)

        def progress(users: int) -> None:
            if users % 10_000 == 0:
                show_progress(f"crdtmem: {users:,} users")

        fill(f"sqlite:///{home}/store.db", plan.users, progress)
        show_progress("crdtmem: replaying the log, and writing a checkpoint")
        _replay(home)
    return home


def _replay(home: Path) -> None:
    """Let a node replay the filled log, and write the checkpoint that later starts load."""
    with _running(home) as node, connect_sync(node.url, timeout_ms=1_000 * _STOP_S) as memory:
        memory.call("checkpoint", ())
        show_progress(f"crdtmem: the replay took at most {node.peak_mib():,.0f} MiB")
    (home / "filled").touch()


async def _questions(plan: Plan, ask: Ask, before_last: Callable[[str], Any] | None) -> Measured:
    """Let the active users ask in turn; ``before_last`` is awaited before each last question."""
    users = Random(1).sample(range(plan.users), plan.active + 1)
    # Loading the model is a cost of the start of a process, not of a user.
    await ask(user_name(users.pop()), "Is the model loaded?")
    times_ms: dict[str, list[float]] = {"first recall": [], "later recall": []}
    found = 0
    for turn in range(plan.rounds):
        for user in users:
            asked, answer = question(user, turn)
            if before_last is not None and turn == plan.rounds - 1:
                await before_last(user_name(user))
            began_s = time.perf_counter()
            texts = await ask(user_name(user), asked)
            took_ms = 1e3 * (time.perf_counter() - began_s)
            times_ms["later recall" if turn else "first recall"].append(took_ms)
            found += answer in texts
    costs = {name: median(some) for name, some in times_ms.items() if some}
    costs |= {f"{name}, p99": quantiles(times_ms[name], n=100)[-1] for name in costs}
    return Measured(costs, found / (plan.rounds * plan.active))


def _one_node(plan: Plan, home: Path) -> Measured:
    async def use(node: _Node) -> Measured:
        async with connect(node.url, timeout_ms=_PATIENCE_MS) as memory:
            facts = memory.space(*SPACE).facts

            async def ask(user: str, asked: str) -> list[str]:
                return [hit.fact.text or "" for hit in (await facts.of(user=user).recall(asked))]

            def add(user: str) -> Any:
                return facts.of(user=user).add(f"Came back at {time.time_ns()}.", key="visit")

            held = await facts.of(user=user_name(plan.users - 1)).count()
            assert held >= FACTS_PER_USER, f"the last user has {held} facts"
            starts = {"start, only reads": time.perf_counter() - began_s}
            await add(user_name(plan.users - 1))
            starts["start"] = time.perf_counter() - began_s
            starts["start, processor time"] = node.processor_s()
            measured = await _questions(plan, ask, add)
        measured.costs |= {**starts, "memory": node.peak_mib(), "disk": node.disk_mib()}
        return measured

    show_progress("crdtmem: start and questions")
    began_s = time.perf_counter()
    with _running(home) as node:
        return asyncio.run(use(node))


def _postgres(plan: Plan) -> Measured:
    from tests.bench.tenants_postgres import loaded

    with loaded(plan.users) as server:

        async def ask(user: str, asked: str) -> list[str]:
            return server.ask(user, asked)

        measured = asyncio.run(_questions(plan, ask, None))
        sizes = {"memory": server.memory_bytes() / _MIB, "disk": server.disk_bytes() / _MIB}
        measured.costs |= {"start": server.start_s, **sizes}
    return measured


def _join(home: Path, empty: Path) -> list[Row]:
    """Let a new node join; it is evicted afterwards, so that a kept store has one member again."""

    async def wait_for_equal_digests(sponsor: _Node, newcomer: _Node) -> float:
        """Return the longest time in which the new node has not answered, in seconds."""
        longest_s, patience_ms = 0.0, 1_000 * _STOP_S
        async with (
            connect(sponsor.url, timeout_ms=patience_ms) as first,
            connect(newcomer.url, timeout_ms=patience_ms) as second,
        ):
            async for elapsed_s in every(0.2):
                assert elapsed_s < _JOIN_S, "the new node has not caught up"
                # Unlike a status, this does not wait for the commit of the snapshot.
                asked_s = time.perf_counter()
                health = await second.call("health", [])
                longest_s = max(longest_s, time.perf_counter() - asked_s)
                if health["ready"]:
                    ours, theirs = await first.call("status", []), await second.call("status", [])
                    if ours["digest"] == theirs["digest"]:
                        break
        return longest_s

    show_progress("crdtmem: a new node joins")
    shutil.rmtree(empty, ignore_errors=True)
    empty.mkdir()
    with _running(home) as sponsor:
        began_s = time.perf_counter()
        with _running(empty, "--region=second", f"--join={sponsor.listen}") as newcomer:
            longest_s = asyncio.run(wait_for_equal_digests(sponsor, newcomer))
            rows = [Row("join: until the digests are equal", time.perf_counter() - began_s, "s")]
            rows.append(Row("join: slowest answer of the new node", longest_s, "s"))
            # The peak of memory is to include the work that follows a snapshot.
            with connect_sync(newcomer.url, timeout_ms=1_000 * _STOP_S) as memory:
                memory.call("checkpoint", ())
            for name, node in (("new node", newcomer), ("sponsor", sponsor)):
                limit = _LIMITS["memory"]
                rows.append(
                    Row(f"join: memory of the {name}", node.peak_mib(), "MiB", "limit", limit)
                )
            _command("leave", f"--node={newcomer.url}")
        _command("evict", "second/node-1", "--yes", "--force", f"--node={sponsor.url}")
    shutil.rmtree(empty)
    return rows


def _command(*arguments: str) -> None:
    subprocess.run([sys.executable, "-m", "crdtmem", *arguments], check=True, stdout=sys.stderr)
