"""Tests the limits that a node tells its clients."""

from crdtmem.crdt.limits import Limits


def test_greeting_has_only_the_limits_that_released_clients_know() -> None:
    assert sorted(Limits().for_clients()) == [
        "batch_bytes", "batch_deltas", "early_batches_per_peer", "frame_bytes", "key_bytes",
        "members", "queue_bytes", "queue_transactions", "siblings", "value_bytes", "waiters",
    ]  # fmt: skip
