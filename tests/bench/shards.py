"""Updates and reads of a memory with 1, 2, 4 and 16 shards on this machine, and a split under load.

The load generators are processes with one client each. They write transactions of registers to
random tenants, and then read registers in batches. They keep as many requests open for each shard,
whatever the number of shards. Processor times are those of the kernel's accounting.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

from crdtmem import connect
from tests.bench.report import Row
from tests.support.waiting import every

_TENANTS, _KEYS, _BATCH, _IN_FLIGHT = 256, 400, 100, 32
_LEVEL = 1.2


@dataclass(frozen=True)
class Plan:
    """The numbers of shards, the seconds of each phase, and the keys before the split."""

    counts: tuple[int, ...] = (1, 2, 4, 16)
    seconds: float = 4.0
    rounds: int = 3
    split_keys: int = 1_000_000

    @classmethod
    def quick(cls) -> Plan:
        return cls((1, 2), 0.5, 1, 10_000)


@contextmanager
def running(count: int) -> Iterator[tuple[Path, list[dict[str, Any]]]]:
    """Yield the folder of ``crdtmem shards run``, and the readiness of each node."""
    with tempfile.TemporaryDirectory(prefix="cm-", dir="/tmp") as folder:
        command = sys.executable, "-m", "crdtmem", "shards", "run", folder, f"--count={count}"
        options = "--json", "--prefix=app", "--set=log_level=error"
        with subprocess.Popen([*command, *options], stdout=subprocess.PIPE) as process:
            try:
                yield Path(folder), [json.loads(process.stdout.readline()) for _ in range(count)]
            finally:
                process.terminate()
                process.communicate()


def _processor_s(nodes: list[dict[str, Any]]) -> float:
    fields = [
        Path(f"/proc/{one['pid']}/stat").read_text().rpartition(")")[2].split() for one in nodes
    ]
    return sum(int(one[11]) + int(one[12]) for one in fields) / os.sysconf("SC_CLK_TCK")


def _generate(url: str, shards: int, seconds: float, reads: bool, seed: int) -> tuple[int, float]:
    """Write or read for some time; return the number of keys, and the processor time taken."""
    chance, done = Random(seed), 0
    batches = [[f"key-{at + n}" for n in range(_BATCH)] for at in range(0, _KEYS, _BATCH)]
    values = [dict.fromkeys(keys, "a value of some 32 characters....") for keys in batches]

    async def work(memory: Any, until_s: float) -> None:
        nonlocal done
        while time.monotonic() < until_s:
            space = "app", f"tenant-{chance.randrange(_TENANTS)}"
            if reads:
                await memory.get_many(space, chance.choice(batches))
            else:
                await memory.space(*space).put_many(chance.choice(values))
            done += _BATCH

    async def main() -> None:
        async with connect(url, timeout_ms=60_000) as memory:
            until_s = time.monotonic() + seconds
            await asyncio.gather(*[work(memory, until_s) for _ in range(_IN_FLIGHT * shards)])

    began_s = time.process_time()
    asyncio.run(main())
    return done, time.process_time() - began_s


def _phase(pool: Any, nodes: list[dict[str, Any]], plan: Plan, *, reads: bool) -> tuple[float, ...]:
    """Return keys a second, microseconds of the nodes per key, and cores of the generators."""
    before_s, began_s = _processor_s(nodes), time.monotonic()
    load = nodes[0]["control"], len(nodes), plan.seconds, reads
    asked = [pool.submit(_generate, *load, seed) for seed in range(2)]
    keys, own_s = map(sum, zip(*[one.result() for one in asked], strict=True))
    took_s = time.monotonic() - began_s
    return keys / took_s, (_processor_s(nodes) - before_s) / keys * 1e6, own_s / took_s


async def _split_under_load(folder: Path, url: str, keys: int) -> dict[str, Any]:
    """Split a full shard while each of 64 tenants counts; return the report and the waits."""
    names = [("app", f"tenant-{number}") for number in range(64)]
    counted, longest_s = dict.fromkeys(names, 0), dict.fromkeys(names, 0.0)
    async with connect(url, timeout_ms=300_000) as memory:
        for at in range(0, keys, 1_000):
            items = {f"key-{n}": "a value of some 32 characters...." for n in range(at, at + 1_000)}
            await memory.space("app", f"tenant-{at // 1_000 % _TENANTS}").put_many(items)
        split = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "crdtmem", "shards", "split", "0", "1", "--json",
            f"--file={folder}/shards.toml", "--timeout-ms=60s", stdout=subprocess.PIPE,
        )  # fmt: skip

        async def count(name: tuple[str, str]) -> None:
            async for _ in every(0.1):
                if split.returncode is not None:
                    return
                began_s = time.monotonic()
                await memory.space(*name).counter("n").increment()
                counted[name] += 1
                longest_s[name] = max(longest_s[name], time.monotonic() - began_s)

        began_s = time.monotonic()
        (printed, _), *_ = await asyncio.gather(split.communicate(), *map(count, names))
        report = {**json.loads(printed), "seconds": time.monotonic() - began_s}
        found = {name: await memory.space(*name).counter("n").get() for name in names}
        owner = memory._placement.owner
        for label, shard in (("stay", 0), ("move", 1)):
            report[label] = max(took for name, took in longest_s.items() if owner(name) == shard)
    wrong = sum(abs(found[name] - counted[name]) for name in names)
    return report | {"writes": sum(counted.values()), "wrong": wrong}


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Measure each number of shards, and then a split, which must lose and double no write."""
    rows, one_shard_us = [], dict[bool, float]()
    with ProcessPoolExecutor(2) as pool:
        for count in plan.counts:
            with running(count) as (_, nodes):
                _phase(pool, nodes, plan, reads=False)
                for reads in (False, True):
                    rounds = [_phase(pool, nodes, plan, reads=reads) for _ in range(plan.rounds)]
                    rate, took_us, cores = map(median, zip(*rounds, strict=True))
                    name = f"processor time of {count} shards per {'read' if reads else 'update'}"
                    extra = {"a second": round(rate), "cores of the generators": round(cores, 2)}
                    peer_us = one_shard_us.setdefault(reads, took_us)
                    rows.append(Row(name, took_us, "µs", "1 shard", peer_us, 1 / _LEVEL, extra))
    with running(1) as (folder, nodes):
        split = asyncio.run(_split_under_load(folder, nodes[0]["control"], plan.split_keys))
    assert not split["wrong"], split
    rows += [
        Row("split: the whole command", split["seconds"], "s", extra=split),
        Row("split: longest write of a tenant that moves", split["move"], "s"),
        Row("split: longest write of a tenant that stays", split["stay"], "s"),
    ]
    return rows, {"cores": os.cpu_count()}
