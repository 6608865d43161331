"""The pauses of ``Backoff``."""

from __future__ import annotations

from crdtmem.common.backoff import Backoff


def test_pauses_grow_up_to_the_longest_and_begin_again_after_a_reset() -> None:
    pauses = Backoff(1, 5)
    assert [pauses.take_s() for _ in range(5)] == [1, 2, 4, 5, 5]
    pauses.reset()
    assert [pauses.take_s() for _ in range(2)] == [1, 2]


def test_jitter_spreads_each_pause_and_does_not_add_up() -> None:
    pauses = Backoff(1, 16, factor=4, jitter=(0.5, 1.0))
    shares = [pauses.take_s() / plain_s for plain_s in (1, 4, *[16] * 50)]
    assert all(0.5 <= share <= 1 for share in shares)
    assert len(set(shares)) > 1
