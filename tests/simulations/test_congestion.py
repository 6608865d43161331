"""Tests that streams take the bandwidth of a link as TCP does."""

from __future__ import annotations

from random import Random

import pytest

from crdtmem.testing.world.congestion import RoundTrip, Window
from crdtmem.testing.world.network import Stream
from tests.simulations.wires import MS, Pair

pytestmark = pytest.mark.smoke

BYTES_PER_S = 250_000
THIN_BYTES_PER_S = 3_000


def thin_stream(
    latency_ms: int, bytes_per_s: int = BYTES_PER_S, seed: int = 1
) -> tuple[Pair, Stream]:
    pair = Pair(seed)
    pair.there.has_congestion = pair.back.has_congestion = True
    near, _ = pair.connect()
    for link in pair.there, pair.back:
        link.bytes_per_s, link.latency_us = bytes_per_s, latency_ms * MS
    return pair, near


def fill_queue(pair: Pair) -> None:
    while not pair.there.is_full(pair.kernel.now_us):
        pair.network.send_datagram("a", "b", bytes(272))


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


@pytest.mark.parametrize(("bytes_per_s", "passed"), [(THIN_BYTES_PER_S, 3), (BYTES_PER_S, 34)])
def test_router_queues_two_packets_or_200_ms_and_drops_further_datagrams(
    bytes_per_s: int, passed: int
) -> None:
    pair, _ = thin_stream(10, bytes_per_s)
    began_us = pair.kernel.elapsed_us
    for _ in range(100):
        pair.network.send_datagram("a", "b", bytes(1_472))
    pair.run(60_000)
    assert len(pair.b.datagrams) == passed
    assert pair.b.datagrams[0][0] - began_us == 10 * MS + 1_500 * 1_000_000 // bytes_per_s


def test_stream_gets_through_a_link_that_datagrams_overload() -> None:
    pair, near = thin_stream(10, THIN_BYTES_PER_S)
    random = Random(1)
    for _ in range(1_000):
        at_us = random.randrange(60_000 * MS)
        pair.kernel.after(at_us, pair.network.send_datagram, "a", "b", bytes(200))
    pair.run(10_000)
    near.send(bytes(1_000))
    pair.run(40_000)
    assert len(pair.b.text) == 1_000


def test_small_writes_share_a_segment_while_the_window_is_full() -> None:
    pair, near = thin_stream(10)
    for number in range(30):
        near.send(bytes([number]))
    pair.run(1_000)
    assert [len(data) for _, data in pair.b.heard] == [1] * 10 + [20]


def test_closed_end_resets_a_sender_whose_news_of_the_close_was_lost() -> None:
    pair, near = thin_stream(10, THIN_BYTES_PER_S)
    pair.back.cut = True
    near.other.close()
    pair.back.cut = False
    near.send(bytes(100_000))
    pair.run(60_000)
    assert (len(pair.a.ended), near.unsent_bytes, pair.there.carried_bytes) == (1, 0, 0)


def test_closed_end_stops_sending_when_its_peer_sends_data() -> None:
    pair, near = thin_stream(10, THIN_BYTES_PER_S)
    near.send(bytes(100_000))
    near.close()
    near.other.send(b"ping")
    pair.run(120_000)
    assert len(pair.b.ended) == 1
    assert len(pair.b.text) < 10_000


def test_handshake_repeats_a_syn_that_the_full_queue_drops() -> None:
    pair, _ = thin_stream(10, THIN_BYTES_PER_S)
    fill_queue(pair)
    pair.network.connect("a", "b", pair.refuse)
    # The first SYN would be answered after 1.16 s. The second one waits behind this datagram.
    pair.run(900)
    pair.network.send_datagram("a", "b", bytes(1_472))
    pair.run(500)
    assert len(pair.a.streams) == 1
    pair.run(10_000)
    assert (len(pair.a.streams), len(pair.b.streams), pair.refused) == (2, 2, 0)


def test_handshake_over_a_cut_takes_no_bandwidth_and_fails_after_five_seconds() -> None:
    pair, _ = thin_stream(10, THIN_BYTES_PER_S)
    pair.there.cut = True
    pair.network.connect("a", "b", pair.refuse)
    assert pair.there.queued_us(pair.kernel.now_us) == 0
    pair.run(4_999)
    assert pair.refused == 0
    pair.run(60_000)
    assert (pair.refused, len(pair.a.streams), pair.kernel.next_us()) == (1, 1, None)


def test_sender_gives_up_after_a_quarter_of_an_hour_without_an_answer() -> None:
    pair, near = thin_stream(10)
    pair.there.cut = True
    near.send(b"never")
    pair.run(900_000)
    assert near.open
    pair.run(60_000)
    assert (near.open, len(pair.a.ended), pair.kernel.next_us()) == (False, 1, None)


def test_machine_without_power_is_silent_and_resets_old_streams_once_it_is_back() -> None:
    pair, near = thin_stream(10)
    pair.b.accepts = False
    pair.network.reset("b", silent=True)
    near.send(b"anyone?")
    pair.run(5_000)
    assert near.open
    pair.b.accepts = True
    pair.run(5_000)
    assert (len(pair.a.ended), pair.b.text, pair.b.ended) == (1, b"", [])


@pytest.mark.parametrize("seed", range(12))
def test_stream_delivers_each_byte_once_and_in_order_despite_losses_and_stalls(seed: int) -> None:
    random = Random(seed)
    pair, near = thin_stream(40, random.choice([THIN_BYTES_PER_S, BYTES_PER_S, 10**7]), seed)
    sent = {near: b"", near.other: b""}
    for link in pair.there, pair.back:
        link.loss, link.jitter_us = 0.1, 5 * MS
    for _ in range(40):
        end = random.choice([near, near.other])
        data = random.randbytes(random.choice([1, 40, 400, 6_000]))
        end.send(data)
        sent[end] += data
        if random.random() < 0.1:
            pair.there.clogged_until_us = pair.kernel.now_us + 3_000 * MS
        pair.run(random.choice([0, 30, 2_000]))
    pair.run(600_000)
    assert (pair.b.text, pair.a.text) == (sent[near], sent[near.other])
    near.send(b"bye")
    near.close()
    pair.run(600_000)
    assert pair.b.text == sent[near] + b"bye"
    assert (len(pair.b.ended), pair.a.ended, pair.kernel.next_us()) == (1, [], None)


def test_stall_without_a_loss_leaves_the_window_as_it_was() -> None:
    def after_stall_us(stall_ms: int) -> int:
        pair, near = thin_stream(10, 10**7)
        ends_us = pair.kernel.elapsed_us + stall_ms * MS
        pair.there.clogged_until_us = pair.kernel.now_us + stall_ms * MS
        near.send(bytes(300_000))
        pair.run(60_000)
        assert len(pair.b.text) == 300_000
        return pair.b.heard[-1][0] - ends_us

    assert after_stall_us(2_000) < 1.2 * after_stall_us(0)


def test_window_sends_no_more_than_has_arrived_during_a_repair() -> None:
    window = Window(20)
    window.shrink(0)
    window.reduce(1, 2, is_safe=False)
    assert (window.threshold, window.segments) == (14, 3)


def test_timeout_stays_long_for_a_while_after_a_slow_round_trip() -> None:
    trip = RoundTrip(100 * MS)
    trip.measured(2_100 * MS)
    assert trip.timeout_us() == (350 + 2_150) * MS
    trip.measured(100 * MS)
    assert trip.timeout_us() > 2_300 * MS
    assert trip.timeout_us(10) == 120_000 * MS
