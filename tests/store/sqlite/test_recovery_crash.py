"""A killed writer loses no acknowledged record, and leaves whole transactions."""

from __future__ import annotations

import random
import subprocess
from pathlib import Path

import pytest

from crdtmem.errors import StoreLocked
from crdtmem.store import Store, open_store
from tests.store.processes import kill, start_writer, write_and_die
from tests.store.writer import A, B, payload
from tests.support.depth import deep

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


@pytest.mark.slow
def test_store_survives_kill_at_random_moments(tmp_path: Path) -> None:
    kill_in_rounds(f"sqlite:///{tmp_path}/store.db", rounds=4, seed=2)


@pytest.mark.deep
@pytest.mark.timeout(1200)
def test_store_survives_kill_at_many_random_moments(tmp_path: Path) -> None:
    kill_in_rounds(f"sqlite:///{tmp_path}/store.db", rounds=deep(60, usually=24), seed=3)


def test_store_opens_after_kill_before_first_write(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/store.db"
    kill(start_writer(url, count=1))
    store = open_store(url)
    check(store, 0)
    store.close()


def test_second_process_cannot_open_store(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/store.db"
    writer: subprocess.Popen[str] = start_writer(url, count=5)
    for read_only in (False, True):
        with pytest.raises(StoreLocked) as caught:
            open_store(url, read_only=read_only)
        assert str(writer.pid) in caught.value.hint
        assert caught.value.details["pid"] == writer.pid
    writer.communicate("")
    assert writer.returncode == 0
    store = open_store(url)
    assert store.boot.clean
    assert store.boot.continuous
    assert store.heads() == {A: 5, B: 5}
    store.close()


def test_lock_ends_with_its_process(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/store.db"
    write_and_die(url, 3)
    store = open_store(url)
    assert check(store, 3) == 3
    store.close()
