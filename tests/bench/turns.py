"""Measures the turns of an agent that learns, beside mem0.

The suite needs Linux, the packages of the suite ``agent``, ``redis-server`` and LoCoMo (see
``recall``). ``--only`` selects among ``_PARTS``; ``crowd`` runs only if it is named. ``--earlier``,
``--rounds``, ``--users`` and ``--turns`` change the sizes.

A turn is a message and its answer, made of LoCoMo's sentences. A stub model in the agent's process
extracts one fact from each. A user's statements repeat after 2,700 turns. mem0 has the same model
and embeddings, and no telemetry. It runs on a local PostgreSQL with pgvector, with and without an
HNSW index, and the faster of the two counts.

Each system has its own processes, and the systems alternate in ten slices of 20 turns. Each turn
waits until it is learned, so the learner cannot batch. Processor time covers all threads of agent
and node or database, including that wait and the time between slices.

Earlier turns are bulk-loaded (see ``turns_fill``). Each user then takes a real turn; in ``crowd``,
every tenth user does. Users arrive far faster than in production, so ``absent`` (200 users) and
``crowd`` (10,000) set ``memory.idle_ms`` to 4 s, or to ``--idle-ms``.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from statistics import mean, median, quantiles
from typing import Any, Final, NamedTuple

from tests.bench import agent, mem0_peer, writes
from tests.bench.clocks import timed
from tests.bench.report import Row, show_progress
from tests.bench.turns_data import turn_of
from tests.bench.turns_sides import SPIN_S, Kind, Side, by_slices, rest, side_in

_USERS_PER_STEP: Final = 50
_VISITING: Final = 10
"""In a crowd, one of so many users takes a real turn."""


@dataclass(frozen=True)
class Plan:
    """The sizes of the parts; ``users`` replaces the number in ``absent`` and ``crowd``."""

    earlier: int = 400
    rounds: int = 10
    slice_turns: int = 20
    talkers: int = 16
    seconds: int = 15
    users: int = 0
    turns: int = 100
    idle_ms: int = 4_000
    only: str = ""
    directory: str = ""

    @classmethod
    def quick(cls) -> Plan:
        """Return a plan that is too small for the targets."""
        sizes = {"earlier": 10, "rounds": 1, "slice_turns": 3, "talkers": 2, "users": 2}
        return cls(**sizes, seconds=1, turns=10, idle_ms=1_000)


class _Costs(NamedTuple):
    """A side's mean processor time of a turn, and each turn's time until stored and learned.

    For mem0, ``stored_ms`` is the time of its search.
    """

    cpu_ms: float
    stored_ms: Sequence[float]
    learned_ms: Sequence[float]

    @property
    def p99_ms(self) -> float:
        return quantiles(self.stored_ms, n=100, method="inclusive")[-1]


def _by_turns(folder: Path, plan: Plan, *wanted: tuple[Kind, int]) -> list[_Costs]:
    """Let one user talk at each kind of side, after a number of earlier turns."""
    with ExitStack() as stack:
        sides: list[Side] = []
        for kind, earlier in wanted:
            sides.append(side := stack.enter_context(side_in(folder / f"{len(sides)}", kind)))
            side.ask("fill", [0], earlier)
            side.ask("talk", [0] * 5)
        rest(SPIN_S)
        # The time between its slices counts too, so a side gains nothing by postponing work.
        began_s = [side.used_s() for side in sides]
        trials = zip(sides, began_s, by_slices(sides, plan.rounds, plan.slice_turns), strict=True)
        costs = [
            _Costs(
                (side.used_s() - used_s) * 1_000 / len(times_s),
                [stored_s * 1_000 for stored_s, _ in times_s],
                [learned_s * 1_000 for _, learned_s in times_s],
            )
            for side, used_s, times_s in trials
        ]
        for side in sides:
            side.ask("check")
    return costs


def _turn(folder: Path, plan: Plan) -> list[Row]:
    few, many = plan.earlier, 10 * plan.earlier
    early, late = _by_turns(folder, plan, ("node", few), ("node", many))
    return [
        Row(f"a learned turn after {few:,}", early.cpu_ms, "ms of cpu"),
        Row(f"the same after {many:,}", late.cpu_ms, "ms of cpu", "above", early.cpu_ms, 0.77),
        Row("before and after, median", median(early.stored_ms), "ms"),
        Row("the same at p99", early.p99_ms, "ms"),
    ]


def _mem0(folder: Path, plan: Plan) -> list[Row]:
    if not find_spec("mem0"):
        return []
    kinds = "file", "node", *mem0_peer.INDEXES
    file, node, *peers = _by_turns(folder, plan, *[(kind, plan.earlier) for kind in kinds])
    loop_ms = min(median(one.learned_ms) for one in peers)
    search_ms = min(median(one.stored_ms) for one in peers)
    cpu_ms, rows = min(one.cpu_ms for one in peers), []
    for where, ours in (("embedded", file), ("through a node", node)):
        wait_ms = median(ours.stored_ms)
        rows += [
            Row(f"until learned, {where}", median(ours.learned_ms), "ms", "mem0", loop_ms),
            Row(f"its processor time, {where}", ours.cpu_ms, "ms of cpu", "mem0", cpu_ms),
            Row(f"the agent's wait, {where}", wait_ms, "ms", "mem0", loop_ms),
            Row(f"the agent's wait, {where}", wait_ms, "ms", "mem0's search", search_ms),
        ]
    return rows


def _saturated(folder: Path, plan: Plan) -> list[Row]:
    users = [*range(plan.talkers)]
    with side_in(folder, "node") as side:
        side.ask("fill", users, plan.turns)
        side.ask("talk", users)
        with timed() as timing:
            turns, unlearned = side.ask("saturate", plan.talkers, plan.seconds)
    rate = turns / timing.wall_s
    return [
        Row("saturated: stored", rate, "turns/s"),
        Row("saturated: learned meanwhile", 100 * (1 - unlearned / turns), "%"),
        Row("saturated: left to learn", unlearned, "turns", "a second's turns", rate),
    ]


def _disk(folder: Path, plan: Plan) -> list[Row]:
    """Take real turns, since those in bulk have less history."""
    count, sizes_mb = 3 * plan.turns, []
    for name, users in (("empty", [0]), ("used", [0, *[1, 2, 3] * plan.turns])):
        with side_in(folder / name, "node") as side:
            side.ask("talk", users)
            side.ask("check")
        sizes_mb.append(agent.megabytes(folder / name / "store.db"))
    said = [turn_of(user, number) for user in (1, 2, 3) for number in range(plan.turns)]
    text = mean(len((turn.asked + turn.answer).encode()) for turn in said)
    size_kb = (sizes_mb[1] - sizes_mb[0]) * 1_000 / count
    return [Row(f"disk for a turn of {text:.0f} bytes", size_kb, "KB", "limit", 4)]


def _arrive(side: Side, users: range, plan: Plan, visiting: int) -> None:
    """Fill users in, let one of ``visiting`` take a real turn, and wait until all are idle."""
    began_s = time.monotonic()
    for start in range(0, len(users), _USERS_PER_STEP):
        step = [*users[start : start + _USERS_PER_STEP]]
        side.ask("fill", step, plan.turns)
        side.ask("talk", step[::visiting])
        now, peak = side.resident_bytes() >> 20, side.resident_bytes(peak=True) >> 20
        elapsed_s = time.monotonic() - began_s
        show_progress(f"{step[-1] + 1:,} users, {elapsed_s:.0f} s: {now} MiB, at most {peak}")
    rest(2 * plan.idle_ms / 1_000)


def _absent(folder: Path, plan: Plan) -> list[Row]:
    half, sizes = max(1, (plan.users or 200) // 2), []
    with side_in(folder, "node", f"memory.idle_ms={plan.idle_ms}") as side:
        for users in (range(half), range(half, 2 * half)):
            _arrive(side, users, plan, 1)
            sizes.append(side.resident_bytes())
        side.ask("check")
    size_kb = max(0, sizes[1] - sizes[0]) / (half * (plan.turns + 1)) / 1_000
    return [Row("RAM for a turn of an absent user", size_kb, "KB", "limit", 0.5)]


def _crowd(folder: Path, plan: Plan) -> list[Row]:
    users = plan.users or 10_000
    with side_in(folder, "node", f"memory.idle_ms={plan.idle_ms}") as side:
        _arrive(side, range(users), plan, _VISITING)
        times_s = side.ask("talk", [*range(0, users, _VISITING)][:20])
        now, peak = side.resident_bytes() / 2**20, side.resident_bytes(peak=True) / 2**20
        side.ask("check")
    return [
        Row(f"{users:,} users with {plan.turns} turns: peak RSS", peak, "MiB", "limit", 1_024),
        Row("RSS at the end", now, "MiB"),
        Row("before and after of a returning user", median(one for one, _ in times_s) * 1e3, "ms"),
    ]


def _chat(part: str, *targets: float) -> Callable[[Path, Plan], list[Row]]:
    def measure(folder: Path, plan: Plan) -> list[Row]:
        rows, _ = agent.run(agent.Plan(turns=plan.turns, only=part, directory=str(folder)))
        return [replace(row, target=target) for row, target in zip(rows, targets, strict=False)]

    return measure


def _writer(folder: Path, plan: Plan) -> list[Row]:
    rows, _ = writes.run(writes.Plan(plan.rounds, 5 * plan.turns, str(folder)))
    return [replace(row, target=0.55) for row in rows if row.name.endswith(" 1 writer")]


_PARTS: Final = {
    "turn": _turn,
    "mem0": _mem0,
    "saturated": _saturated,
    "absent": _absent,
    "disk": _disk,
    "saver": _chat("saver", 0.65, 1),
    "postgres": _chat("postgres", 1, 1.5),
    "writer": _writer,
    "crowd": _crowd,
}


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    chosen = plan.only.split(",") if plan.only else [name for name in _PARTS if name != "crowd"]
    if unknown := sorted({*chosen} - _PARTS.keys()):
        raise SystemExit(f"the suite turns has no part {unknown[0]}; it has {', '.join(_PARTS)}")
    rows: list[Row] = []
    about: dict[str, Any] = {"cores": os.cpu_count(), "idle_ms": plan.idle_ms}
    for name in chosen:
        with tempfile.TemporaryDirectory(dir=plan.directory or None) as folder, timed() as timing:
            found = _PARTS[name](Path(folder).resolve(), plan)
        if not found:
            about[f"without {name}"] = "its peer is not installed"
        # A part that fails later must not take these figures with it.
        show_progress(f"{name}, {timing.wall_s:.0f} s: {[row.as_value() for row in found]}")
        rows += found
    return rows, about
