"""Mutated requests neither end nor stall a whole node, within bounded memory and time.

The node runs in a process of its own, whose limits are set once it serves. For a longer search:
``python -m tests.node.kafka.test_node_fuzz SEED COUNT``.
"""

from __future__ import annotations

import asyncio
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import psutil
import pytest

from tests.node.kafka.broker import TOPIC, Brokers, KafkaClient, address_of, play
from tests.node.kafka.raw_client import framed, mutated_requests
from tests.support.depth import deep
from tests.support.waiting import Scenario, eventually, every

SPARE_BYTES = 128 << 20
STALL_S = 1.0
"""The most processor time of the event loop between two turns; a busy machine adds none."""


def limit(most_s: int) -> None:
    """Let this process allocate ``SPARE_BYTES`` more, and compute for ``most_s`` more."""
    most_bytes = psutil.Process().memory_info().data + SPARE_BYTES
    most_s += int(time.process_time())
    # Not the address space, of which each new thread reserves much that it never uses.
    resource.setrlimit(resource.RLIMIT_DATA, (most_bytes, most_bytes))
    resource.setrlimit(resource.RLIMIT_CPU, (most_s, most_s))


async def send_all(address: str, frames: Iterator[bytes]) -> None:
    for frame in frames:
        async with await KafkaClient.connect(address) as client:
            # Fetches and joins may wait, and a Produce may have no answer.
            with suppress(asyncio.IncompleteReadError, ConnectionError, TimeoutError):
                async with asyncio.timeout(0.3):
                    await client.send_bytes(framed(frame))
                    await client.receive_frame()


async def fuzz(seed: int, count: int, brokers: Brokers) -> None:
    """Send the requests. A ``MemoryError`` within one is a defect, which ``play`` refuses."""
    await (await brokers.client()).put(b"a", b'{"b": 1}')
    limit(20 + count // 200)
    node, frames = brokers.node(), mutated_requests(seed, count, (TOPIC, TOPIC, "g", ""))
    async with asyncio.TaskGroup() as group:
        senders = [group.create_task(send_all(address_of(node), frames)) for _ in range(16)]
        turn_s = time.thread_time()
        async for _ in every(0.01):
            former_s, turn_s = turn_s, time.thread_time()
            assert turn_s - former_s < STALL_S, "a request stalls the node"
            if all(one.done() for one in senders):
                break
    client = await brokers.client()
    await client.put(b"alive", topic="after")
    assert await client.values("after") == [b"alive"]
    await eventually(lambda: node.admission.operations == 0, "idle admission")


@pytest.mark.deep
def test_mutated_requests_are_answered_or_end_their_connection() -> None:
    count = deep(30_000, usually=2_000)
    command = [sys.executable, "-m", "tests.node.kafka.test_node_fuzz", "48", str(count)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    # Work in the background logs its errors.
    assert "Traceback" not in result.stderr, result.stderr


if __name__ == "__main__":
    given_seed, given_count = map(int, sys.argv[1:])
    Scenario.limit_s += given_count / 100
    play(partial(fuzz, given_seed, given_count), kafka__connections=5_000)
