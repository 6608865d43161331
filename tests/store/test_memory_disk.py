"""The simulated disk: each fault happens as described, and the store detects it."""

from __future__ import annotations

import pytest

from crdtmem.errors import Closed, StoreCorrupt, StoreFailed, StoreFull, StoreLocked
from crdtmem.store import LogRecord
from crdtmem.store.memory import MemoryStore, open_memory_store
from crdtmem.store.memory_disk import FaultPlan, MemoryDisk

R = 3


def put(store: MemoryStore, number: int) -> None:
    store.append([LogRecord.of(R, number, number, b"content")], arrived_at_us=number)
    store.put_metadata({"last": b"%d" % number})
    store.sync()


def filled(disk: MemoryDisk, numbers: int = 5) -> MemoryStore:
    store = open_memory_store(disk)
    store.claim_identity()
    for number in range(1, numbers + 1):
        put(store, number)
    return store


def test_crash_loses_unsynced_records() -> None:
    disk = MemoryDisk()
    store = filled(disk)
    store.append([LogRecord.of(R, 6, 6, b"content")], arrived_at_us=6)
    with pytest.raises(StoreLocked):
        open_memory_store(disk)
    store.crash()
    with pytest.raises(Closed):
        store.sync()
    again = open_memory_store(disk)
    assert again.boot.continuous, again.boot.reason
    assert not again.boot.clean
    assert again.heads() == {R: 5}


@pytest.mark.parametrize("survives", [False, True])
def test_planned_sync_failure_may_keep_data(survives: bool) -> None:
    faults = FaultPlan()
    store = open_memory_store(MemoryDisk(), faults=faults)
    faults.fail_sync(StoreFull("no space", hint="free some"), after=2, survives=survives)
    faults.fail_reopen(StoreFailed("still failing"))
    put(store, 1)
    put(store, 2)
    with pytest.raises(StoreFull) as caught:
        put(store, 3)
    assert caught.value.hint == "free some"
    for use in (store.heads, store.sync, store.metadata):
        with pytest.raises(StoreFull):
            use()
    with pytest.raises(StoreFailed):
        store.reopen()
    with pytest.raises(StoreFailed):
        store.heads()
    store.reopen()
    last = 3 if survives else 2
    assert store.heads() == {R: last}
    assert store.metadata() == {"last": b"%d" % last}
    put(store, last + 1)


def test_torn_tail_is_cut() -> None:
    disk = MemoryDisk()
    filled(disk).crash()
    disk.tear(2)
    store = open_memory_store(disk)
    assert not store.boot.continuous
    assert store.boot.cut_records == 2
    assert store.heads() == {R: 3}
    assert len(list(store.quarantined())) == 2
    assert store.last_ordinal() == 5
    store.crash()
    assert "fails its checksums" in open_memory_store(disk).boot.reason


def test_settled_record_with_damage_is_not_served() -> None:
    disk = MemoryDisk()
    filled(disk).close()
    disk.tear(1)
    store = open_memory_store(disk)
    assert store.boot.continuous
    with pytest.raises(StoreCorrupt):
        list(store.replay(after_ordinal=0))
    assert not store.verify().sound


def test_tail_lost_after_acknowledgement_is_detected() -> None:
    disk = MemoryDisk()
    filled(disk).crash()
    disk.lose_tail(2)
    store = open_memory_store(disk)
    assert store.boot.cut_records == 2
    assert store.heads() == {R: 3}
    store.append([LogRecord.of(R, 4, 4, b"again")], arrived_at_us=1)
    store.sync()
    assert store.last_ordinal() == 6


def test_copies_and_rollbacks_are_detected_and_whole_disk_snapshots_are_not() -> None:
    disk = MemoryDisk()
    filled(disk).close()
    older = disk.copy()
    assert "copied" in open_memory_store(older.copy()).boot.reason
    store = open_memory_store(disk)
    assert store.boot.continuous
    put(store, 6)
    store.close()
    disk.restore(older)
    store = open_memory_store(disk)
    assert "replaced" in store.boot.reason
    store.claim_identity()
    put(store, 6)
    store.close()
    disk.restore(older, with_mark=True)
    store = open_memory_store(disk)
    assert store.boot.continuous, "the stated limit: caught at first contact with a peer"
    assert store.heads() == {R: 5}


def test_damaged_checkpoint_falls_back_to_previous_one() -> None:
    disk = MemoryDisk()
    store = filled(disk)
    for header in (b"first", b"second"):
        writer = store.begin_checkpoint(header)
        writer.write(b"chunk")
        writer.commit()
    store.close()
    disk.damage_checkpoint()
    store = open_memory_store(disk)
    assert store.boot.damage
    found = store.checkpoint()
    assert found is not None
    assert found.header == b"first"


def test_disk_is_shared_by_name_within_process() -> None:
    store = open_memory_store("faults-by-name")
    put(store, 1)
    store.crash()
    again = open_memory_store("faults-by-name")
    assert again.heads() == {R: 1}
    again.close()
