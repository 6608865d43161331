"""A read by key passes over the archived slices that lack the key, but never over a lost one."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from obstore.store import MemoryStore

from crdtmem.crdt.codec import pack
from crdtmem.crdt.streams.event import EventRow
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import HistoryGap
from crdtmem.store.streams.archive import Archive, Extent, Slice


class Bucket(MemoryStore):
    prefix = None


def archived(keys, spans):
    """Return an archive with a slice for each span of events, its extent, and all events."""
    rows, vectors = [], [VersionVector()]
    for at, key in enumerate(keys):
        data = pack((at, 0, "eu", "", None, ("", "", key)))
        rows.append(EventRow(("team",), "calls", 1 + at % 3, 1 + at, data))
        vectors.append(VersionVector({**vectors[-1], 1 + at % 3: 1 + at}))
    archive, end = Archive(Bucket()), vectors[-1]
    extent = Extent(("team",), "calls", vectors[0], end, end, end, "calls")
    for start, stop in spans:
        part = Slice(vectors[start], vectors[stop], rows[start:stop])
        archive.put(extent, 1, part, lambda row: row)
    return archive, extent, rows


def read_all(archive, extent, key):
    rows, cursor = [], extent.begin
    while (page := archive.read(extent, cursor, key, 2)).rows:
        rows, cursor = rows + page.rows, page.cursor
    assert page.cursor == extent.end
    return rows


@given(st.text("abcd", min_size=1, max_size=20), st.data())
def test_read_by_key_returns_each_event_once_from_overlapping_slices(keys, data):
    stops = sorted({*data.draw(st.sets(st.integers(1, len(keys)))), len(keys)})
    starts = [max(0, at - data.draw(st.sampled_from([0, 0, 2]))) for at in [0, *stops[:-1]]]
    archive, extent, rows = archived(keys, zip(starts, stops, strict=True))
    expected = [row for row, key in zip(rows, keys, strict=True) if key == "a"]
    assert read_all(archive, extent, "a") == expected
    assert archive.latest(extent, "a", 3) == expected[-3:]


def test_read_by_key_reports_a_slice_lost_between_slices_without_the_key():
    archive, extent, rows = archived("abbabba", [(at, at + 1) for at in range(7) if at != 3])
    with pytest.raises(HistoryGap):
        read_all(archive, extent, "a")
    assert archive.latest(extent, "a", 9) == [rows[0], rows[6]]


def test_read_by_key_compares_no_vectors_for_each_slice_without_the_key(monkeypatch):
    archive, extent, rows = archived("b" * 100 + "a" + "b" * 100, [(n, n + 1) for n in range(201)])
    calls, meet = [], VersionVector.meet
    monkeypatch.setattr(VersionVector, "meet", lambda *both: calls.append(1) or meet(*both))
    assert read_all(archive, extent, "a") == archive.latest(extent, "a", 9) == [rows[100]]
    assert len(calls) < 40


def test_read_by_key_reports_a_lost_slice_without_loading_all_later_ones(monkeypatch):
    archive, extent, _ = archived("a" + "b" * 100, [(n, n + 1) for n in range(1, 101)])
    loaded, outline = set(), Archive._outline
    monkeypatch.setattr(Archive, "_outline", lambda *of: loaded.add(of[1]) or outline(*of))
    with pytest.raises(HistoryGap):
        read_all(archive, extent, "a")
    assert len(loaded) < 10
