"""Tests the index of a log: completeness, anchors, and detection of damage."""

from __future__ import annotations

import random
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.snapshot import SnapshotHeader
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import StoreCorrupt
from crdtmem.history import log_index
from crdtmem.history.checksummed_rows import ChecksummedRows
from crdtmem.history.log_index import LogIndex
from crdtmem.replica.install_snapshot import Installation, Kind
from crdtmem.store import LogRecord, content_digest
from crdtmem.store.base import KIND_BATCH, KIND_MARKER
from tests.history.past_worlds import small_index
from tests.support.kernel_node import SPACE, KernelNode, puts
from tests.support.seeds import seeds


@pytest.fixture(autouse=True, scope="module")
def _small() -> Iterator[None]:
    with small_index():
        yield


def _log(length: int, seed: int = 1) -> tuple[list[LogRecord], dict[SpaceKey, list[int]]]:
    """Return a log of two writers that join each other's batches, and the records of each key."""
    chance, ordinals = random.Random(seed), count(1, 2)
    nodes = [KernelNode(1), KernelNode(2, "us")]
    records: list[LogRecord] = []
    where: dict[SpaceKey, list[int]] = {}
    for number in range(length):
        node = chance.choice(nodes)
        keys = chance.sample([f"k{n}" for n in range(20)], chance.randint(1, 9))
        node.commit(puts(dict.fromkeys(keys, number)))
        batch, ordinal = node.written[-1], next(ordinals)
        header, digest = batch.header, content_digest(batch.data)
        spans = header.replica, header.first, header.last
        records.append(LogRecord(*spans, digest, batch.data, ordinal, 10 * number, KIND_BATCH))
        for key in keys:
            where.setdefault((SPACE, key), []).append(ordinal)
        if chance.random() < 0.3:
            nodes[0].join(nodes[1])
            nodes[1].join(nodes[0])
    return records, where


def _holds(index: LogIndex, where: dict[SpaceKey, list[int]]) -> None:
    for place, ordinals in where.items():
        assert index.find([place], 0) == ordinals
        middle = ordinals[len(ordinals) // 2]
        assert index.find([place], middle) == [o for o in ordinals if o > middle]
    assert index.find([(SPACE, "never written")], 0) == []
    first, second, *_ = where
    assert index.find([first, second], 0) == sorted({*where[first], *where[second]})


@pytest.mark.parametrize("seed", seeds(2, of=5))
def test_index_finds_every_record_of_key_after_merges_and_restarts(
    tmp_path: Path, seed: int
) -> None:
    records, where = _log(120, seed)
    index = LogIndex(tmp_path / "index", 1)
    chance = random.Random(seed)
    at = 0
    while at < len(records):
        step = chance.randint(1, 20)
        index.add(records[at : at + step])
        at += step
        assert index.position == records[min(at, len(records)) - 1].ordinal
        if chance.random() < 0.2:
            index.close()
            index = LogIndex(tmp_path / "index", 1)
    _holds(index, where)
    assert len(index._runs.names()) < 20
    index.close()


def test_index_continues_from_last_leg_after_crash(tmp_path: Path) -> None:
    records, where = _log(40)
    index = LogIndex(tmp_path / "index", 1)
    index.add(records[:23])
    index.abandon()
    again = LogIndex(tmp_path / "index", 1)
    assert 0 < again.position <= records[22].ordinal
    assert again.digest == next(r.digest for r in records if r.ordinal == again.position)
    again.add([record for record in records if record.ordinal > again.position])
    _holds(again, where)
    again.close()


def test_index_of_other_replica_id_is_cleared(tmp_path: Path) -> None:
    records, _ = _log(20)
    index = LogIndex(tmp_path / "index", 1)
    index.add(records)
    index.close()
    other = LogIndex(tmp_path / "index", 2)
    assert other.position == 0
    other.close()


def test_waypoints_hold_joined_vector() -> None:
    records, _ = _log(60)
    index = LogIndex(None, 1)
    index.add(records)
    for record in records:
        found = index.last_waypoint(lambda at, r=record: at.ordinal <= r.ordinal)  # type: ignore[misc]
        expected = VersionVector()
        for other in records:
            if other.ordinal <= found.ordinal:
                expected.join({other.replica: other.last_sequence})
        assert found.vector == expected
        assert found.ordinal <= record.ordinal < found.ordinal + 2 * 13
    index.close()


def test_leg_ends_at_its_limit_of_deltas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_index, "_LEG_DELTAS", 1)
    records, _ = _log(5)
    index = LogIndex(None, 1)
    index.add(records)
    for record in records:
        assert index.last_waypoint(lambda at, r=record: at.ordinal <= r.ordinal).ordinal == (  # type: ignore[misc]
            record.ordinal
        )
    index.close()


def test_anchors_at_same_ordinal_stay_separate() -> None:
    index = LogIndex(None, 1)
    here, later = VersionVector({1: 5}), VersionVector({1: 6})
    one, other, third = (SPACE, "one"), (SPACE, "other"), (SPACE, "third")
    index.add_anchors(7, here, [b"a", b"b"], {one: [1]})
    index.add_anchors(7, here, [b"c"], {other: [0]})
    index.add_anchors(7, later, [b"d"], {third: [0]})
    for place, chunks in ((one, [b"b"]), (other, [b"c"])):
        found = index.anchor(place, later)
        assert found is not None
        assert (found.ordinal, found.vector, found.chunks) == (7, here, chunks)
        assert index.anchor(place, VersionVector({1: 4})) is None
    assert index.anchor(third, later) is None
    index.close()


@pytest.mark.slow
@pytest.mark.parametrize("flips", [20, pytest.param(150, marks=pytest.mark.deep)])
def test_index_with_flipped_bit_is_refused_or_complete(tmp_path: Path, flips: int) -> None:
    """Flips one bit at a time; the index must never miss a record."""
    records, where = _log(60)
    path = tmp_path / "index"
    index = LogIndex(path, 1)
    index.add(records)
    index.close()
    whole, chance, noticed = path.read_bytes(), random.Random(3), 0
    for _ in range(flips):
        at = chance.randrange(len(whole))
        path.write_bytes(
            whole[:at] + bytes([whole[at] ^ 1 << chance.randrange(8)]) + whole[at + 1 :]
        )
        try:
            harmed = LogIndex(path, 1)
            try:
                if harmed.position:
                    assert harmed.position == records[-1].ordinal
                    _holds(harmed, where)
            finally:
                harmed.abandon()
        except StoreCorrupt:
            noticed += 1
    assert noticed > flips // 3


@pytest.mark.parametrize("content", [b"", b"no database" * 500])
def test_rows_refuse_foreign_file_and_accept_empty_one(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "rows"
    path.write_bytes(content)
    if content:
        with pytest.raises(StoreCorrupt):
            ChecksummedRows(path, 1)
        return
    rows = ChecksummedRows(path, 1)
    rows.put(1, 2**64 - 1, 3, b"data")
    rows.commit()
    rows.put(1, 2, 3, b"not committed")
    rows.close()
    for version, held in ((1, b"data"), (2, None)):
        again = ChecksummedRows(path, version)
        assert (again.get(1, 2**64 - 1, 3), again.get(1, 2, 3)) == (held, None)
        again.close()


@pytest.mark.sampled
@pytest.mark.parametrize("closes_after", [0, 5])
def test_index_writes_a_large_installation_in_several_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, closes_after: int
) -> None:
    monkeypatch.setattr(log_index, "_RUN_ENTRIES", 1_000)
    node = KernelNode(1)
    node.commit(puts({f"k{number}": number for number in range(4_000)}))
    state = node.replica.state
    markers = Installation(Kind.WHOLE, SnapshotHeader(state.vector), state).markers()
    records = [
        LogRecord(0, 0, 0, content_digest(data), data, ordinal, 1, KIND_MARKER)
        for ordinal, data in enumerate(markers, 1)
    ]
    index = LogIndex(tmp_path / "index", 1)
    index.add(records[:closes_after])
    index.close()
    index = LogIndex(tmp_path / "index", 1)
    assert index.position == 0
    for record in records:
        index.add([record])
        assert len(index._hashes) < 1_000
    index.close()
    index = LogIndex(tmp_path / "index", 1)
    found = [index.find([(SPACE, f"k{number}")], 0) for number in range(0, 4_000, 500)]
    assert found == [[ordinal] for ordinal in range(2, 10)]
    assert [(one.first, one.last) for one in index.joined] == [(1, 9)]
    index.close()
