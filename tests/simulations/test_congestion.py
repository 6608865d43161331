"""Tests that streams take the bandwidth of a link as TCP does."""

from __future__ import annotations

from random import Random

import pytest

from crdtmem.simulated.network import Stream
from tests.simulations.wires import MS, Pair

pytestmark = pytest.mark.smoke

BYTES_PER_S = 250_000


def thin_stream(latency_ms: int) -> tuple[Pair, Stream]:
    pair = Pair()
    pair.there.has_congestion = pair.back.has_congestion = True
    near, _ = pair.connect()
    for link in pair.there, pair.back:
        link.bytes_per_s, link.latency_us = BYTES_PER_S, latency_ms * MS
    return pair, near


def transfer_s(latency_ms: int, size: int) -> float:
    (pair, near), data = thin_stream(latency_ms), Random(size).randbytes(size)
    began_us = pair.kernel.elapsed_us
    near.send(data)
    pair.run(120_000)
    assert pair.b.text == data
    assert (near.unread_bytes, near.unsent_bytes) == (0, 0)
    return (pair.b.heard[-1][0] - began_us) / 1e6


def test_long_transfer_nearly_fills_the_link_despite_drops() -> None:
    with_headers_s = 5_000_000 / BYTES_PER_S * 1_500 / 1_448
    assert with_headers_s < transfer_s(10, 5_000_000) < 1.05 * with_headers_s


def test_short_transfer_waits_for_round_trips_of_slow_start() -> None:
    # Windows of 10, 20 and 40 segments carry it, so the last piece leaves after two round trips.
    assert transfer_s(300, 60_000) == pytest.approx(2 * 0.6 + 0.3, abs=0.15)


def test_sender_resumes_at_its_next_retransmission_after_a_cut() -> None:
    pair, near = thin_stream(10)
    pair.there.cut = True
    near.send(b"late")
    pair.run(4_000)
    pair.there.cut = False
    pair.network.flush()
    # A probe follows after 220 ms, and retransmissions after 0.44, 0.88, 1.76, 3.52 and 7.04 s.
    pair.run(3_000)
    assert pair.b.text == b""
    pair.run(100)
    assert pair.b.text == b"late"
