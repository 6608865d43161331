"""Kills a writer again and again, and checks the log that it leaves."""

from __future__ import annotations

import random

from crdtmem.store import Store, open_store
from tests.store.processes import kill, start_writer
from tests.store.writer import A, B, payload

SIZE = 300


def check(store: Store, acknowledged: int) -> int:
    """Check that the log is a prefix of whole transactions, with all acknowledged ones."""
    assert store.boot.continuous, store.boot.reason
    assert not store.boot.clean
    assert store.boot.cut_records == 0
    last = int(store.metadata().get("last", b"0"))
    assert last >= acknowledged
    assert store.heads() == ({A: last, B: last} if last else {})
    for replica in (A, B):
        floor = store.history_floors().get(replica, 1)
        held = store.read_history(replica, floor, limit_bytes=10**9)
        assert [r.first_sequence for r in held] == list(range(floor, last + 1))
        assert all(r.data == payload(replica, r.first_sequence, SIZE) for r in held)
    found = store.checkpoint()
    if found is not None:
        assert list(found.chunks()) == [b"chunk" * 1000] * 5
        assert int(found.header) <= last
    report = store.verify()
    assert report.sound, report.problems
    assert report.quarantined == 0
    return last


def kill_in_rounds(url: str, rounds: int, seed: int) -> None:
    draw = random.Random(seed)
    before = 0
    for turn in range(rounds):
        writer = start_writer(url, size=SIZE)
        assert writer.stdout is not None
        for _ in range(draw.randrange(120)):
            acknowledged = int(writer.stdout.readline())
            assert acknowledged > before
            before = acknowledged
        before = max(before, kill(writer))
        # Recover in turn as a reader, as a writer that closes, and by the next child alone.
        if turn % 3 != 2:
            store = open_store(url, read_only=turn % 3 == 0)
            check(store, before)
            store.close()
