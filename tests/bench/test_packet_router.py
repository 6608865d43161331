"""Tests that real nodes and simulated ones are compared behind the same router."""

from __future__ import annotations

from random import Random

import pytest

from crdtmem.testing.world.event_heap import EventHeap
from crdtmem.testing.world.network import Link
from tests.bench.packet_router import _Queue


@pytest.mark.parametrize("bytes_per_s", [2_000, 250_000])
def test_router_drops_the_packets_that_a_simulated_link_drops(bytes_per_s: int) -> None:
    random, now_us = Random(1), 0
    queue, link = _Queue(bytes_per_s / 125_000), Link(EventHeap(1), "thin", 0)
    link.bytes_per_s, link.has_congestion = bytes_per_s, True
    real, simulated = [], []
    for _ in range(500):
        now_us += random.randrange(600_000_000 // bytes_per_s)
        size = random.choice([52, 200, 1_500])
        real.append(queue.passed_s(now_us / 1e6, size) is None)
        simulated.append(link.packet_us(now_us, size) is None)
    assert real == simulated
    assert 0 < sum(real) < len(real)
