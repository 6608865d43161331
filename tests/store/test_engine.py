"""Tests that every store engine keeps the contract of ``crdtmem.store.base``: writes and reads.

One suite over the engine table; ``Place`` is all that it knows about an engine. What
keeps a store in shape is in ``test_engine_upkeep``.
"""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest

from crdtmem.errors import ConfigError, HistoryGap, InvalidValue, StoreCorrupt, UnknownName
from crdtmem.store import LogRecord, open_store
from crdtmem.store.memory import MemoryStore
from tests.support.store_places import (
    NOW_US,
    A,
    B,
    Place,
    batch,
    checkpoint,
    fill,
    put,
    spans,
)

# -- identity -----------------------------------------------------------------------


def test_new_store_is_continuous_only_after_identity_was_claimed(place: Place) -> None:
    store = place.open()
    assert store.boot.fresh
    assert not store.boot.continuous
    store.put_metadata({"replica": b"1"})
    store.sync()
    assert not place.again().boot.continuous, "metadata alone claims nothing"

    store = place.store or store
    store.put_metadata({"replica": b"2"})
    store.claim_identity()
    store.sync()
    again = place.again()
    assert again.boot.continuous, again.boot.reason
    assert not again.boot.fresh
    assert again.boot.clean
    assert again.metadata() == {"replica": b"2"}


def test_identity_claim_without_sync_is_lost(place: Place) -> None:
    store = place.open()
    store.put_metadata({"replica": b"1"})
    store.claim_identity()
    again = place.again()
    assert not again.boot.continuous
    assert again.metadata() == {}


def test_boots_are_counted(place: Place) -> None:
    assert [place.open().boot.boot, place.again().boot.boot, place.again().boot.boot] == [1, 2, 3]


# -- append and sync -----------------------------------------------------------------


def test_clustered_mark_survives_loss_of_unsynced_records(place: Place) -> None:
    store = place.open()
    assert not store.boot.clustered
    store.note_clustered(True)
    # What was not synced is gone; this is not.
    store.append([batch(A, 1, 5)], arrived_at_us=NOW_US)
    store.reopen()
    assert store.boot.clustered
    assert store.heads() == {}
    again = place.again()
    assert again.boot.clustered
    again.note_clustered(False)
    again.append([batch(A, 1, 5)], arrived_at_us=NOW_US)
    again.sync()
    assert not place.again().boot.clustered


def test_records_are_readable_only_after_sync(place: Place) -> None:
    store = place.open()
    store.append([batch(A, 1, 5)], arrived_at_us=NOW_US)
    store.put_metadata({"name": b"value"})
    assert store.heads() == {}
    assert store.last_ordinal() == 0
    assert store.read(A, 1, limit_bytes=100) == []
    assert list(store.replay(after_ordinal=0)) == []
    assert store.metadata() == {}
    store.sync()
    assert store.heads() == {A: 5}
    assert spans(store.read(A, 1, limit_bytes=100)) == [(1, 5)]
    assert store.metadata() == {"name": b"value"}


def test_synced_records_survive_reopening_and_others_do_not(place: Place) -> None:
    store = place.open()
    put(store, batch(A, 1, 5), batch(B, 1, 1))
    store.append([batch(A, 6, 9)], arrived_at_us=NOW_US)
    store = place.again()
    assert store.heads() == {A: 5, B: 1}
    found = list(store.replay(after_ordinal=0))
    assert [(r.replica, r.ordinal, r.kind, r.arrived_at_us) for r in found] == [
        (A, 1, 0, NOW_US),
        (B, 2, 0, NOW_US),
    ]
    assert found[0].data == batch(A, 1, 5).data
    put(store, batch(A, 6, 6))
    assert store.heads()[A] == 6


def test_empty_sync_writes_no_record(place: Place) -> None:
    store = place.open()
    store.sync()
    store.append([], arrived_at_us=NOW_US)
    store.sync()
    assert store.last_ordinal() == 0


def test_sync_writes_records_markers_and_metadata_together(place: Place) -> None:
    store = place.open()
    store.append([batch(A, 1, 2)], arrived_at_us=1)
    store.append_marker(b"snapshot", arrived_at_us=2)
    store.append([batch(A, 10, 11), batch(B, 3, 3)], arrived_at_us=3)
    store.put_metadata({"one": b"1", "two": b"2"})
    store.put_metadata({"two": None, "three": b"3"})
    store.sync()
    store = place.again()
    assert [(r.ordinal, r.kind, r.data) for r in store.replay(after_ordinal=1)] == [
        (2, 1, b"snapshot"),
        (3, 0, batch(A, 10, 11).data),
        (4, 0, batch(B, 3, 3).data),
    ]
    assert store.metadata() == {"one": b"1", "three": b"3"}
    store.put_metadata({"one": None})
    store.sync()
    assert place.again().metadata() == {"three": b"3"}


@pytest.mark.parametrize(
    "bad",
    [
        batch(A, 5, 9),
        batch(A, 11, 12),
        LogRecord.of(A, 30, 20, b"backwards"),
        LogRecord.of(A, 0, 1, b"from zero"),
        LogRecord.of(2**64, 1, 1, b"replica too large"),
        LogRecord(A, 30, 30, b"short", b"digest of a wrong length"),
    ],
)
def test_append_with_one_invalid_record_is_refused_whole(place: Place, bad: LogRecord) -> None:
    store = place.open()
    put(store, batch(A, 1, 10))
    with pytest.raises(InvalidValue):
        store.append([batch(A, 11, 15), bad], arrived_at_us=NOW_US)
    with pytest.raises(InvalidValue):
        store.append([batch(A, 11, 15)], arrived_at_us=-1)
    put(store, batch(A, 11, 12))
    assert [r.ordinal for r in store.replay(after_ordinal=0)] == [1, 2]


def test_invalid_metadata_is_refused(place: Place) -> None:
    store = place.open()
    with pytest.raises(InvalidValue):
        store.put_metadata({"store.boot": b""})
    with pytest.raises(InvalidValue):
        store.put_metadata({"name": "text"})  # type: ignore[dict-item]
    store.sync()
    assert store.metadata() == {}


# -- reading -------------------------------------------------------------------------


def test_read_starts_with_batch_that_holds_the_sequence(place: Place) -> None:
    store = place.open()
    fill(store)
    assert spans(store.read(A, 15, limit_bytes=10)) == [(11, 20)]
    assert spans(store.read(A, 21, limit_bytes=25)) == [(21, 30), (31, 40), (41, 50)]
    assert spans(store.read(A, 0, limit_bytes=0)) == [(1, 10)]
    assert spans(store.read(A, 71, limit_bytes=10**9)) == [(71, 80), (81, 90), (91, 100)]
    assert spans(store.read(A, 1, limit_bytes=10**9, through_sequence=11)) == [(1, 10), (11, 20)]
    assert store.read(A, 101, limit_bytes=10) == []
    assert store.read(A, 50, limit_bytes=10, through_sequence=40) == []
    assert store.read(B, 1, limit_bytes=10) == []


def test_read_ends_before_a_gap(place: Place) -> None:
    store = place.open()
    fill(store, batches=2)
    put(store, batch(A, 501, 510), batch(A, 511, 520))
    assert spans(store.read(A, 1, limit_bytes=10**9)) == [(1, 10), (11, 20)]
    with pytest.raises(HistoryGap) as caught:
        store.read(A, 21, limit_bytes=10**9)
    assert caught.value.details["resume"] == 501
    assert spans(store.read(A, 501, limit_bytes=10**9)) == [(501, 510), (511, 520)]
    put(store, batch(B, 40, 41))
    with pytest.raises(HistoryGap) as caught:
        store.read_history(B, 1, limit_bytes=1)
    assert caught.value.details["resume"] == 40


def test_replay_continues_despite_concurrent_writes(place: Place) -> None:
    store = place.open()
    fill(store, batches=100)
    replay = store.replay(after_ordinal=10)
    assert next(replay).ordinal == 11
    put(store, batch(B, 1, 1))
    assert [r.ordinal for r in replay][:89] == list(range(12, 101))


# -- the table -----------------------------------------------------------------------


def test_url_without_known_engine_or_file_is_refused() -> None:
    for url in ("mysql://host/db", "store.db", "", "sqlite"):
        with pytest.raises(UnknownName) as caught:
            open_store(url)
        assert "sqlite:" in caught.value.hint
    for url in ("sqlite:", "sqlite:///", "sqlite://host/path", "sqlite:///directory/"):
        with pytest.raises(ConfigError):
            open_store(url)


def test_store_url_with_relative_path_opens_file_in_current_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    open_store("sqlite:///store.db").close()
    assert (tmp_path / "store.db").exists()


def test_unnamed_memory_stores_share_nothing() -> None:
    first, second = open_store("memory:"), open_store("memory:")
    put(first, batch(A, 1, 1))
    assert second.heads() == {}
    first.close()
    second.close()


def test_records_are_read_by_ordinals_without_missing_ones(place: Place) -> None:
    store = place.open()
    fill(store, batches=100)
    store.append_marker(b"marker", arrived_at_us=NOW_US)
    store.append([batch(B, 1, 1)], arrived_at_us=NOW_US)
    # What was not synced is read by nobody.
    assert [r.ordinal for r in store.read_ordinals([3, 101, 1])] == [1, 3]
    store.sync()
    found = store.read_ordinals([102, 7, 101, 999, 0, *range(20, 80)])
    assert [record.ordinal for record in found] == [7, *range(20, 80), 101, 102]
    assert found == [r for r in store.replay(after_ordinal=0) if r in found]
    assert store.read_ordinals([]) == []
    checkpoint(store)
    checkpoint(store)
    store.cut_sync_log(A, 11)
    store.cut_history(A, 11)
    assert [record.ordinal for record in store.read_ordinals([1, 2])] == [2]


def test_store_returns_path_beside_its_file(place: Place) -> None:
    store = place.open()
    beside = store.beside("-index")
    if not place.url.startswith("sqlite:"):
        assert beside is None
    else:
        assert beside == Path(place.url.removeprefix("sqlite:///")).with_name("store.db-index")


def test_sync_reads_markers_one_by_one_after_the_other_records(place: Place) -> None:
    store = place.open()
    store.append_markers((bytes([n]) * 200_000 for n in range(60)), arrived_at_us=2)
    store.append([batch(A, 1, 2)], arrived_at_us=1)
    tracemalloc.start()
    try:
        store.sync()
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert isinstance(store, MemoryStore) or peak_bytes < 8_000_000
    store.append([batch(A, 3, 3)], arrived_at_us=3)
    store.sync()
    records = list(place.again().replay(after_ordinal=0))
    assert [record.ordinal for record in records] == list(range(1, 63))
    assert [(r.kind, r.data[0]) for r in records[1:-1]] == [(1, n) for n in range(60)]


def test_sync_writes_nothing_if_a_marker_cannot_be_read(place: Place) -> None:
    def markers() -> Iterator[bytes]:
        yield bytes(1 << 20)
        raise StoreCorrupt("a chunk cannot be read")

    store = place.open()
    store.append([batch(A, 1, 2)], arrived_at_us=1)
    store.append_markers(markers(), arrived_at_us=1)
    for _ in range(2):
        with pytest.raises(StoreCorrupt, match="a chunk cannot be read"):
            store.sync()
    store.reopen()
    assert (store.last_ordinal(), list(store.replay(after_ordinal=0))) == (0, [])
