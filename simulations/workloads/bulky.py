"""Workload of values that take seconds on a thin link."""

from __future__ import annotations

from base64 import b85encode
from random import Random
from typing import Final

from simulations.workloads.base import Drawing, drawn, write_one

LARGE_VALUES: Final = {
    "limits.value_bytes": 1 << 20, "limits.batch_bytes": 4 << 20, "limits.frame_bytes": 8 << 20,
    "sync.credit_bytes": 8 << 20, "buffer_bytes": 24 << 20, "checkpoint_bytes": 16 << 20,
    "sync_log_bytes": 64 << 20, "traffic_percent": 110,
}  # fmt: skip
"""The settings of a world with a node's default limits, whose bytes are counted."""


def noise(random: Random, size: int) -> str:
    """Return a text of about ``size`` letters that hardly compresses."""
    return b85encode(random.randbytes(size * 4 // 5)).decode()


@drawn("values of hundreds of kilobytes between small ones; it needs the limits of LARGE_VALUES")
def bulky(random: Random, number: int, _machines: int) -> Drawing:
    """Write a value under a key of its own, so that every byte has to reach every node."""
    size = random.choice((20, 20, 20, 30_000, 100_000, 100_000, 700_000))
    return write_one("bulky", "register", f"k{number}", "set", noise(random, size))


bulky.is_mixed = False
