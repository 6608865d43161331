"""Tests simulated disks: the duration of syncs, their faults, and restored backups."""

from __future__ import annotations

from random import Random

import pytest

from crdtmem.errors import StoreError, StoreFailed, StoreFull
from crdtmem.store import LogRecord
from crdtmem.store.memory import MemoryStore
from crdtmem.testing.world.devices import Device

pytestmark = pytest.mark.smoke

REPLICA = 7


def device(seed: int = 1) -> Device:
    return Device(Random(seed), 1, 1_000)


def opened(of: Device) -> MemoryStore:
    """Return an open store, with an identity as after a node's first start."""
    store = MemoryStore("memory:test", of.disk, of.faults, read_only=False)
    if store.boot.fresh:
        store.claim_identity()
        store.sync()
    return store


def append(store: MemoryStore, sequence: int) -> None:
    record = LogRecord.of(REPLICA, sequence, sequence, b"batch %d" % sequence)
    store.append([record], arrived_at_us=sequence)
    store.sync()


def sequences(of: Device) -> list[int]:
    return [record.first_sequence for record in of.disk.records]


def test_sync_takes_about_its_mean_time() -> None:
    disk = device()
    delays = [disk.delay_us(at_us) for at_us in range(0, 10_000_000, 10_000)]
    assert 500 <= min(delays) < 550
    assert 1_450 < max(delays) <= 1_500
    assert 950 < sum(delays) / len(delays) < 1_050


def test_requests_queue_on_the_disk() -> None:
    disk = device()
    finished = [disk.delay_us(0) for _ in range(10)]
    steps = [after - before for before, after in zip([0, *finished], finished, strict=False)]
    assert all(500 <= step <= 1_500 for step in steps)


def test_slow_disk_multiplies_sync_time() -> None:
    disk = device()
    disk.slow = 100
    assert 50_000 <= disk.delay_us(0) <= 150_000


def test_full_disk_refuses_commits_until_there_is_space() -> None:
    disk = device()
    store = opened(disk)
    append(store, 1)
    disk.faults.full = True
    with pytest.raises(StoreFull):
        append(store, 2)
    assert sequences(disk) == [1]
    disk.faults.full = False
    store.reopen()
    append(store, 2)
    assert sequences(disk) == [1, 2]


@pytest.mark.parametrize(("survives", "kept"), [(1.0, [1, 2]), (0.0, [1])])
def test_failed_fsync_may_have_written_its_data(survives: float, kept: list[int]) -> None:
    disk = device()
    store = opened(disk)
    append(store, 1)
    disk.faults.fails, disk.faults.survives = 1.0, survives
    with pytest.raises(StoreFailed):
        append(store, 2)
    with pytest.raises(StoreError):
        append(store, 3)
    disk.faults.fails = 0.0
    store.reopen()
    assert sequences(disk) == kept
    assert store.boot.continuous


def test_fsyncs_fail_with_the_configured_probability() -> None:
    disk = device()
    disk.faults.fails = 0.25
    failed = sum(disk.faults.next_sync() is not None for _ in range(2_000))
    assert 400 < failed < 600


def test_planned_fault_precedes_lasting_faults() -> None:
    disk = device()
    disk.faults.full = True
    disk.faults.fail_sync(StoreFailed("planned"), survives=True)
    planned = disk.faults.next_sync()
    assert planned is not None
    assert (type(planned[0]), planned[1]) == (StoreFailed, True)
    lasting = disk.faults.next_sync()
    assert lasting is not None
    assert type(lasting[0]) is StoreFull


def test_crash_loses_only_unsynced_records() -> None:
    disk = device()
    store = opened(disk)
    append(store, 1)
    store.append([LogRecord.of(REPLICA, 2, 2, b"never synced")], arrived_at_us=2)
    store.crash()
    again = opened(disk)
    assert (sequences(disk), again.boot.continuous, again.boot.clean) == ([1], True, False)


def test_next_start_detects_damaged_records() -> None:
    disk = device()
    store = opened(disk)
    for sequence in (1, 2, 3):
        append(store, sequence)
    store.crash()
    disk.rot(1)
    again = opened(disk)
    assert not again.boot.continuous or again.verify().problems


def test_restored_backup_is_not_continuous() -> None:
    disk = device()
    store = opened(disk)
    append(store, 1)
    disk.back_up()
    append(store, 2)
    store.close()
    disk.restore(disk.backups[0])
    again = opened(disk)
    assert sequences(disk) == [1]
    assert not again.boot.continuous
