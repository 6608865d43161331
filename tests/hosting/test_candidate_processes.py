"""Processes that share one store: started at once, killed at any moment."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from pathlib import Path

import pytest

from crdtmem import attach
from tests.hosting.workers import SPACE, Worker, host_of, working
from tests.support.depth import deep


def written(store: Path) -> Counter[str]:
    async def read() -> Counter[str]:
        async with attach(store) as memory:
            return Counter(await memory.space(*SPACE).log("written").get())

    return asyncio.run(read())


def check_writes(store: Path, workers: list[Worker]) -> None:
    """Compare what the store holds with what its processes were acknowledged."""
    found = written(store)
    assert set(found.values()) == {1}, "a write was repeated"
    for worker in workers:
        numbers = {text for text in found if text.startswith(f"{worker.name}:")}
        assert numbers >= {f"{worker.name}:{number}" for number in range(worker.acknowledged)}
        # The last write of a killed process may have been committed without an answer.
        assert len(numbers) <= worker.acknowledged + 1


def test_processes_go_on_without_loss_after_each_host_is_killed(tmp_path: Path) -> None:
    store = tmp_path / "agents.db"
    with working(store, 3) as workers:
        left = list(workers)
        for worker in left:
            worker.go_on()
        while len(left) > 1:
            host = next(worker for worker in left if worker.pid == host_of(store))
            host.kill()
            left.remove(host)
            for worker in left:
                worker.go_on()
        assert left[0].stop() == 0
        check_writes(store, workers)


@pytest.mark.deep
def test_no_write_is_lost_or_refused_when_hosts_end_at_random_moments(
    tmp_path: Path,
) -> None:
    store = tmp_path / "agents.db"
    draw = random.Random(7)
    ended: list[Worker] = []
    with working(store, 8) as workers:
        for worker in workers:
            worker.go_on()
        for round_ in range(deep(10, usually=5)):
            # A host may be killed while it recovers the store, and before it listens.
            draw.choice(workers).go_on(draw.randrange(3))
            host = next((worker for worker in workers if worker.pid == host_of(store)), None)
            if host is not None:
                if draw.random() < 0.5:
                    host.kill()
                else:
                    assert host.stop() == 0
                workers.remove(host)
                ended.append(host)
                workers.append(Worker(store, f"later{round_}"))
        for worker in workers:
            worker.go_on()
            assert worker.stop() == 0
        check_writes(store, [*workers, *ended])
