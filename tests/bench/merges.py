"""Replays real concurrent edits in two regions, and times the writes that make merging possible.

``rates`` has 176 merges of a Markdown file that both parents of a commit had changed. Two simulated
regions share the common ancestor, are cut, and each writes one parent's text. After the heal the
text is read, through a register, ``CrdtStore`` (if LangGraph is installed) and a file. The peers
are a register with the resolver ``latest``, and ``git merge-file``. A result is

- *equal* if it is the text that people committed;
- *complete* if it has each sentence that a side added, and none that a side removed;
- *flagged* if a conflict is listed, or a conflict copy exists, even after an unrelated edit. The
  resolver ``latest`` lists both values until that edit;
- *silently wrong* if it is neither equal nor flagged, and is incomplete or has a sentence that
  nobody wrote.

``shapes`` replays the drawn edits of ``merge_shapes`` through a register, without a schema and
with the shape's model. A result is *flagged* if a conflict is listed after the value was written
back; *flagged invalid* counts those of them that are not valid. Any other is *right* if it is valid
and shows every edit, *lost* if it is valid and lacks an edit, or else *invalid*.

``costs`` is the processor time of writes in an embedded memory without a disk, in a space that
merges and in one with the resolver ``latest``. Both write by turns; the figure is the median.
"""

from __future__ import annotations

import asyncio
import json
import lzma
import re
import shutil
import subprocess
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from statistics import mean, median
from typing import Any, Final, NamedTuple, Self

from crdtmem import Memory, Policy
from crdtmem.testing import Regions
from tests.bench.merge_shapes import SHAPES, Case, drawn_case
from tests.bench.report import Row, show_progress
from tests.support.capabilities import SHARED_DATA

_DATA: Final = SHARED_DATA / "merges" / "merges.jsonl.xz"
_SENTENCE_END: Final = re.compile(r"\n|(?<=[.!?]) +")
_LATEST: Final = Policy(resolver="latest")
_BULK: Final = 500
_MOST_WRONG_PERCENT: Final = 0.5


@dataclass(frozen=True)
class Plan:
    """The parts to run, the step between real merges, cases per shape, and rounds per timing."""

    only: str = "rates,shapes,costs"
    step: int = 1
    cases: int = 40
    rounds: int = 21

    @classmethod
    def quick(cls) -> Self:
        """Return a plan that takes some seconds."""
        return cls(step=20, cases=1, rounds=1)


class Merge(NamedTuple):
    """The common ancestor of a real merge, its two parents, and what people made of them."""

    base: str
    first: str
    second: str
    committed: str


class Verdict(NamedTuple):
    """What the module's description says about one result."""

    equal: bool
    complete: bool
    flagged: bool
    wrong: bool


def judge(merge: Merge, text: str, *, is_flagged: bool) -> Verdict:
    """Return the verdict on a merged text."""
    base, first, second, result = (
        Counter(filter(None, map(str.strip, _SENTENCE_END.split(one))))
        for one in (merge.base, merge.first, merge.second, text)
    )
    added, removed = (first - base) | (second - base), (base - first) | (base - second)
    is_complete = base - removed + added <= result and all(
        result[one] <= base[one] - removed[one] + added[one] for one in removed
    )
    is_right = is_complete and result.keys() <= first.keys() | second.keys()
    is_equal = text == merge.committed
    return Verdict(is_equal, is_complete, is_flagged, not (is_equal or is_flagged or is_right))


class _Register:
    """Keeps the text in a register of one region."""

    def __init__(self, regions: Regions, region: str) -> None:
        self.space = regions.sync(region).space("store", "notes")

    def write(self, text: str) -> None:
        self.space.put("notes.md", text)

    def read(self) -> Any:
        return self.space.get("notes.md")

    def is_flagged(self) -> bool:
        return bool(self.space.conflicts())


class _Latest(_Register):
    def __init__(self, regions: Regions, region: str) -> None:
        super().__init__(regions, region)
        self.space.set_policy(_LATEST)


class _Store(_Register):
    def __init__(self, regions: Regions, region: str) -> None:
        from crdtmem.integrations.langgraph import CrdtStore

        super().__init__(regions, region)
        self._store = CrdtStore(regions.shared(region))

    def write(self, text: str) -> None:
        self._store.put(("notes",), "notes.md", {"content": text})

    def read(self) -> Any:
        return self._store.get(("notes",), "notes.md").value["content"]


class _File(_Register):
    def write(self, text: str) -> None:
        self.space.files.write("notes.md", text)

    def read(self) -> Any:
        return self.space.files.read("notes.md")

    def is_flagged(self) -> bool:
        return len(self.space.files.list()) > 1


def _replay(merge: Merge, door: type[_Register]) -> Verdict:
    with Regions("eu", "us") as regions:
        eu, us = (door(regions, name) for name in regions)
        eu.write(merge.base)
        regions.converge()
        regions.cut("eu")
        eu.write(merge.first)
        regions.advance(ms=10)
        us.write(merge.second)
        regions.heal()
        regions.converge()
        text = eu.read()
        if text != us.read():
            raise SystemExit("two regions read different texts")
        eu.write(f"{text}\nAn unrelated note.\n")
        regions.converge()
        return judge(merge, text, is_flagged=us.is_flagged())


def _by_git(merge: Merge) -> Verdict:
    with tempfile.TemporaryDirectory() as folder:
        names = "first", "base", "second"
        for name in names:
            Path(folder, name).write_bytes(getattr(merge, name).encode())
        command = "git", "merge-file", "-p", *names
        done = subprocess.run(command, cwd=folder, capture_output=True, check=False)
    if not 0 <= done.returncode < 128:
        raise SystemExit(f"git merge-file failed: {done.stderr.decode()}")
    if done.returncode:
        # Somebody has to edit the file before anybody can use it.
        return Verdict(equal=False, complete=False, flagged=True, wrong=False)
    return judge(merge, done.stdout.decode(), is_flagged=False)


def _percent(verdicts: list[Verdict]) -> dict[str, float]:
    return {
        name: round(100 * mean(getattr(one, name) for one in verdicts), 2)
        for name in Verdict._fields
    }


def _rates(plan: Plan) -> Iterator[Row]:
    if not _DATA.exists():
        show_progress(f"skipped: {_DATA} is missing; see Data sets in docs/contributing.md")
        return
    with lzma.open(_DATA, "rt", encoding="utf-8") as file:
        merges = [Merge(*map(one.get, Merge._fields)) for one in map(json.loads, file)]
    merges = merges[:: plan.step]
    doors = {"register": _Register, "CrdtStore": _Store, "files": _File, "latest": _Latest}
    if find_spec("langgraph") is None:
        show_progress("skipped CrdtStore: LangGraph is not installed")
        del doors["CrdtStore"]
    for name, door in doors.items():
        show_progress(name)
        found = _percent([_replay(one, door) for one in merges])
        limit = () if door is _Latest else ("limit", _MOST_WRONG_PERCENT)
        yield from _rows(name, found, *limit)
    if shutil.which("git") is None:
        show_progress("skipped git merge-file: git is not installed")
    else:
        yield from _rows("git merge-file", _percent([*map(_by_git, merges)]))


def _rows(name: str, found: dict[str, float], *limit: Any) -> Iterator[Row]:
    yield Row(f"{name}: silently wrong", found["wrong"], "%", *limit)
    for rate in ("equal", "complete", "flagged"):
        yield Row(f"{name}: {rate}", found[rate], "%")


def replay_shape(cases: list[Case], policy: Policy | None) -> Iterator[tuple[Any, bool]]:
    """Yield the value that each case reads as, and whether a conflict is listed."""
    with Regions(*("eu", "us", "ap")[: len(cases[0].writes)]) as regions:
        eu, us, *_ = spaces = [regions.sync(name).space("state") for name in regions]
        if policy is not None:
            eu.set_policy(policy)
        eu.put_many({str(at): case.first for at, case in enumerate(cases)})
        regions.converge()
        for name in regions:
            regions.cut(name)
        for side, space in enumerate(spaces):
            for at, case in enumerate(cases):
                for value in case.writes[side]:
                    space.put(str(at), value)
            regions.advance(ms=10)
        regions.heal()
        regions.converge()
        values = {str(at): eu.get(str(at)) for at in range(len(cases))}
        if any(space.get(key) != value for space in spaces[1:] for key, value in values.items()):
            raise SystemExit("two regions read different values")
        eu.put_many(values)
        regions.converge()
        listed = {conflict.key for conflict in us.conflicts()}
        for key, value in values.items():
            yield value, key in listed


def _shapes(plan: Plan) -> Iterator[Row]:
    outcomes = defaultdict[str, Counter[str]](Counter)
    for name, shape in SHAPES.items():
        cases = [drawn_case(name, seed) for seed in range(plan.cases)]
        policies = {"register": None, "schema": Policy(schema=shape.model), "latest": _LATEST}
        for by, policy in policies.items():
            for case, (value, is_listed) in zip(cases, replay_shape(cases, policy), strict=True):
                is_valid = shape.is_valid(value)
                if is_listed:
                    outcomes[by].update(["flagged"] if is_valid else ["flagged", "flagged invalid"])
                elif is_valid:
                    outcomes[by][
                        "right" if all(shows(value) for shows in case.edits) else "lost"
                    ] += 1
                else:
                    outcomes[by]["invalid"] += 1
    for by, counts in outcomes.items():
        for outcome in ("right", "flagged", "flagged invalid", "lost", "invalid"):
            percent = 100 * counts[outcome] / (plan.cases * len(SHAPES))
            yield Row(f"shapes, {by}: {outcome}", round(percent, 2), "%")


_Writes = Callable[[Memory, str, int], Awaitable[None]]
"""Makes ``_BULK`` writes into a space, given the number of the round."""


def _profile(number: int) -> dict[str, Any]:
    return {"name": "Ann", "city": "Rome", "drink": "green tea", "visits": number}


def _puts(key: Callable[[int], str], value: Callable[[int], Any]) -> _Writes:
    async def write(memory: Memory, name: str, turn: int) -> None:
        space = memory.space(name, "notes")
        for number in range(turn * _BULK, (turn + 1) * _BULK):
            await space.put(key(number), value(number))

    return write


async def _put_many(memory: Memory, name: str, turn: int) -> None:
    await memory.space(name, "notes").put_many({str(key): _profile(turn) for key in range(_BULK)})


async def _batch(memory: Memory, name: str, turn: int) -> None:
    from langgraph.store.base import PutOp

    from crdtmem.integrations.langgraph import CrdtStore

    puts = [PutOp(("notes",), f"{turn} {key}", _profile(key)) for key in range(_BULK)]
    await CrdtStore(memory, root=name).abatch(puts)


async def _timed(write: _Writes, rounds: int) -> list[float]:
    """Return the microseconds of a write that merges, and of one under ``latest``."""
    times_us: dict[str, list[float]] = {"merging": [], "latest": []}
    async with await Memory.open("memory:") as memory:
        await memory.space("latest", "notes").set_policy(_LATEST)
        # The first round creates the keys, and is left out.
        for turn in range(rounds + 1):
            for name, taken in times_us.items():
                began_s = time.process_time()
                await write(memory, name, turn)
                taken.append(1e6 * (time.process_time() - began_s) / _BULK)
    return [median(taken[1:]) for taken in times_us.values()]


def _costs(plan: Plan) -> Iterator[Row]:
    # The most that each may cost, as a multiple; 1.05 allows for noise.
    cases: dict[str, tuple[_Writes, float]] = {
        "overwrite of a small dict": (_puts(lambda _: "ann", _profile), 1.15),
        "overwrite of a number": (_puts(lambda _: "visits", int), 1.05),
        "first write of a small dict": (_puts(str, _profile), 1.05),
        "put_many over small dicts": (_put_many, 2),
    }
    if find_spec("langgraph") is not None:
        cases["CrdtStore.batch of new items"] = _batch, 2
    for name, (write, most) in cases.items():
        merging, latest = asyncio.run(_timed(write, plan.rounds))
        yield Row(name, merging, "µs/write", "latest", latest, round(1 / most, 3))


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the parts of a plan."""
    parts, rows = {"rates": _rates, "shapes": _shapes, "costs": _costs}, list[Row]()
    for name in plan.only.split(","):
        show_progress(name)
        rows += parts[name](plan)
    return rows, {"step": plan.step, "cases": plan.cases, "rounds": plan.rounds}
