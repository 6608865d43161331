"""Tests how every store finds the copies that retries leave, and which of them a reader gets."""

from __future__ import annotations

import random
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from crdtmem.crdt.codec import pack
from crdtmem.crdt.entries import Dot, pack_dot
from crdtmem.crdt.operation_ids import fingerprint, timed_operation_id
from crdtmem.crdt.streams.event import EventGap, EventRow, bucket_of_row, event_of, received_row
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.runtime.maintenance import _read_for_peer
from crdtmem.store import open_store
from crdtmem.store.streams import table as tables
from crdtmem.store.streams.archive import Extent, open_archive
from crdtmem.store.streams.copies import RETRY_US
from crdtmem.store.streams.distinct import last_page, next_originals, next_page, slice_of
from crdtmem.store.streams.table import EventTable
from tests.store.streams.event_rows import LIMITS, SPACE, insert
from tests.support.memories import fresh_url
from tests.support.store_places import A, B, Place

STREAM = SPACE, "calls"
ALL = VersionVector({A: 1 << 30, B: 1 << 30, 3: 1 << 30})


def written(
    replica: int, first: int, order: int, operation: bytes | None, *values: Any, **parts: Any
) -> list[EventRow]:
    """Return the events of a transaction."""
    rest = "", parts.get("key", ""), parts.get("headers"), parts.get("answers", "")
    gap = EventGap(0, *STREAM, VersionVector(), VersionVector())
    return [
        received_row(
            gap,
            replica,
            sequence,
            pack((order, parts.get("at_us", 0), "eu", "", operation, (one, *rest))),
        )
        for sequence, one in enumerate(values, first)
    ]


def shown(store, after: Any = (), **selected: Any) -> list[EventRow]:
    """Return all events that a reader gets."""
    rows, cursor = [], VersionVector(after)
    while True:
        page = store.read_events(lambda t: next_page(t, *STREAM, cursor, **LIMITS | selected))  # noqa: B023
        rows, cursor = rows + page.rows, page.cursor
        if page.ended:
            return rows


def values(rows: list[EventRow]) -> list[Any]:
    return [event_of(row).value for row in rows]


def dots(rows: list[EventRow]) -> list[tuple[int, int]]:
    return [(row.replica, row.sequence) for row in rows]


def change(store, work) -> None:
    store.change_events(work)
    store.sync()


def count(store, name: str) -> int:
    return store.read_events(lambda table: table._value(f"SELECT count(*) FROM {name}"))


def cut(store, begin: dict[int, int]) -> None:
    rows = store.read_events(lambda table: table.cut_rows(*STREAM, begin, 100))
    change(store, lambda table: table.delete(*STREAM, rows))


ORIGINAL, RETRY = written(A, 1, 10, b"id", "x", "y", "x"), written(B, 5, 20, b"id", "x", "y", "x")


def test_reader_gets_the_first_copy_in_its_order(place: Place) -> None:
    store = place.open()
    insert(store, *RETRY)
    insert(store, *ORIGINAL)
    assert dots(shown(store)) == dots(shown(store, limit=1)) == dots(RETRY)
    assert dots(shown(store, stable=ALL)) == dots(ORIGINAL)
    # This reader has had two events at the other node.
    assert dots(shown(store, {A: 2})) == [(B, 7)]
    originals = store.read_events(lambda table: next_originals(table, *STREAM, {}, {}, **LIMITS))
    assert dots(originals.rows) == dots(ORIGINAL)
    last = partial(last_page, space=SPACE, stream="calls", gone={}, limit=2, limit_bytes=1 << 20)
    assert dots(store.read_events(partial(last, originals=False)).rows) == dots(RETRY[1:])
    assert dots(store.read_events(partial(last, originals=True)).rows) == dots(ORIGINAL[1:])


def test_events_that_differ_in_operation_content_time_or_stream_are_no_copies(place: Place) -> None:
    store = place.open()
    colliding = b"plumless", b"buckeroo"
    assert len(set(map(fingerprint, colliding))) == 1
    rows = [
        *written(A, 1, 1, None, "same"), *written(B, 1, 2, None, "same"),
        *written(A, 2, 3, b"one", "other content"), *written(B, 2, 4, b"one", "same"),
        *written(A, 3, 5, colliding[0], "same"), *written(B, 3, 6, colliding[1], "same"),
        *written(A, 4, 7, b"two", "same"),
        *written(A, 5, 9, b"daily", "same"),
        *written(B, 5, 9, b"daily", "same", at_us=RETRY_US + 1),
    ]  # fmt: skip
    elsewhere = written(B, 4, 8, b"two", "same")[0]
    elsewhere.stream = "others"
    insert(store, *rows, elsewhere)
    assert dots(shown(store)) == dots(rows)


@pytest.mark.parametrize("earlier", ["waiting", "written", "restarted", "without index"])
def test_copy_is_found_whenever_the_first_was_stored(place: Place, earlier, monkeypatch) -> None:
    monkeypatch.setattr(tables, "_MOST_UNINDEXED", 2 if earlier == "written" else 1_000)
    store = place.open()
    insert(store, *ORIGINAL)
    assert count(store, "event_operation") == (earlier == "written")
    if earlier == "without index":
        if place.url.startswith("memory:"):
            return
        insert(store, *RETRY)
        for name in ("event_operation", "event_copy", "event_indexed"):
            change(store, lambda table, name=name: table.connection.execute(f"DROP TABLE {name}"))
        store.close()
        store = place.open(read_only=True)
        assert len(shown(store)) == 6
    if earlier in ("restarted", "without index"):
        store.close()
        store = place.open()
    if earlier != "without index":
        insert(store, *RETRY)
    assert dots(shown(store)) == dots(ORIGINAL)


def test_answer_names_the_copy_that_the_reader_gets(place: Place) -> None:
    store, original, retry = place.open(), str(Dot(A, 1)), str(Dot(B, 5))
    insert(store, *ORIGINAL, *RETRY)
    insert(store, *written(B, 9, 30, None, None, answers=retry, headers={"undoes": retry}))
    for selected in ({}, {"stable": ALL}, {"key": original}):
        answer = event_of(shown(store, **selected)[-1])
        assert (answer.answers, answer.headers) == (original, {"undoes": original})
    for dot in (original, retry):
        assert store.read_events(lambda t, dot=dot: t.answers(*STREAM, dot)) == [pack_dot(B, 9)]
    page = store.read_events(lambda table: table.read(*STREAM, {}, stable=ALL, **LIMITS))
    part = store.read_events(lambda table: slice_of(table, VersionVector(), page))
    assert part.copies == set(dots(RETRY))
    assert event_of(part.rows[-1]).answers == original


def test_archive_hides_an_event_whose_copy_was_read_and_loses_none(
    place: Place, tmp_path: Path
) -> None:
    store, archive, nothing = (
        place.open(),
        open_archive(f"file://{tmp_path}/archive"),
        VersionVector(),
    )
    insert(store, *ORIGINAL, *RETRY, *written(B, 9, 30, None, "next"))
    page = store.read_events(lambda table: table.read(*STREAM, {}, stable=ALL, **LIMITS))
    part = store.read_events(lambda table: slice_of(table, nothing, page))
    extent = Extent(*STREAM, nothing, page.cursor, page.cursor, page.cursor, "calls")
    archive.rewrite(archive.put(extent, A, part, lambda row: row), lambda row: row)

    def pages(after: dict[int, int], *, originals: bool = False) -> list[list[tuple[int, int]]]:
        found, cursor = [], VersionVector(after)
        while (read := archive.read(extent, cursor, "", 10, originals)).rows:
            found.append(dots(read.rows))
            cursor = read.cursor
        return found

    # No page passes a copy together with its original: a consumer may commit a part of a page.
    assert pages({}) == [[(A, 1)], [(A, 2)], [(A, 3)], [(B, 9)]]
    assert pages({B: 6}) == [[(A, 3)], [(B, 9)]]
    assert pages({B: 7}, originals=True) == [[*dots(ORIGINAL), (B, 9)]]


def test_cut_takes_the_copies_of_its_events_here_and_for_a_peer(place: Place) -> None:
    store, gap = place.open(), EventGap(1, *STREAM, VersionVector(), ALL)
    insert(store, *ORIGINAL, *RETRY)
    ask = partial(_read_for_peer, gap=gap, begin=VersionVector({A: 2}), limit_bytes=1 << 20)
    assert dots(store.read_events(ask).rows) == [(A, 2), (A, 3), (B, 7)]
    cut(store, {A: 2})
    assert dots(store.read_events(ask).rows) == [(A, 2), (A, 3), (B, 7)]
    assert dots(shown(store, {A: 2})) == [(A, 3)]
    cut(store, {A: 3, B: 7})
    assert count(store, "event_copy") == count(store, "event_operation") == 0
    assert store.read_events(lambda table: table.cut_heads(*STREAM, ALL)) == {A: 3, B: 7}


def test_copy_is_read_once_the_other_is_quarantined_or_erased(place: Place) -> None:
    store = place.open()
    insert(store, *ORIGINAL, *RETRY)
    change(store, lambda table: table.remove_from(A, 3))
    change(store, lambda table: table.erase(ORIGINAL[:1]))
    assert dots(shown(store)) == [(A, 2), (B, 5), (B, 7)]
    assert (count(store, "event_copy"), count(store, "event_operation")) == (2, 1)


def test_late_copy_does_not_replace_a_newer_event_of_its_key(place: Place) -> None:
    store, old = place.open(), partial(written, key="k")
    insert(
        store, *old(A, 1, 1, b"id", "old"), *old(A, 2, 2, None, "new"), *old(B, 1, 3, b"id", "old")
    )
    vectors = VersionVector(), VersionVector(), ALL
    rows = store.read_events(lambda table: table.replaced_rows(*STREAM, vectors))
    change(store, lambda table: table.delete(*STREAM, rows))
    assert values(shown(store)) == ["new"]


def test_copies_are_found_in_a_gap_that_is_filled_row_by_row(place: Place) -> None:
    store = place.open()
    change(store, lambda table: table.open_gap(*STREAM, VersionVector(), VersionVector({A: 3})))
    insert(store, *RETRY)
    for row in ORIGINAL:
        (gap,) = store.read_events(EventTable.gaps)
        change(store, partial(EventTable.fill, gap=gap, rows=[row], ended=row.sequence == 3))
    assert dots(shown(store)) == dots(ORIGINAL)


def test_store_with_a_damaged_event_opens_and_cuts_it(place: Place) -> None:
    store = place.open()
    insert(store, *ORIGINAL)
    damage = "UPDATE event SET data = ? WHERE sequence = 1", (b"\xc1",)
    change(store, lambda table: table.connection.execute(*damage))
    store.close()
    store = place.open()
    cut(store, {A: 1})
    assert values(shown(store, {A: 1})) == ["y", "x"]


def test_generated_ids_are_indexed_in_the_order_of_time() -> None:
    draw = random.Random(1)
    ids = [timed_operation_id(second * 1_000_000, draw.randbytes(10)) for second in range(1, 99)]
    for salt in (b"", b"salt of a key"):
        prints = [fingerprint(salt + one) for one in ids]
        assert prints == sorted(prints)
    assert fingerprint(b"a name") < 1 << 32


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(15))
def test_reader_that_moves_and_stops_within_pages_gets_each_event_once(seed: int) -> None:
    draw, logs, wanted = random.Random(seed), {A: [], B: [], 3: []}, []
    for number in range(12):
        published = [(number, draw.randrange(2)) for _ in range(draw.randint(1, 3))]
        wanted += map(list, published)
        for replica in draw.sample(list(logs), draw.randint(1, 3)):
            order = 10 * number + draw.randrange(9)
            logs[replica] += written(
                replica, len(logs[replica]) + 1, order, b"%d" % number, *published
            )
    stores = [open_store(fresh_url()) for _ in logs]
    for store in stores:
        left = [rest for log in logs.values() for rest in [iter(log)] * len(log)]
        draw.shuffle(left)
        for log in left:
            insert(store, next(log))
    for one, other in permutations(stores, 2):
        assert shown(one, stable=ALL) == shown(other, stable=ALL)
    rows, cursor, ended = [], VersionVector(), False
    while not ended:
        selected = {**LIMITS, "limit": draw.randint(1, 9), "stable": draw.choice([None, ALL])}
        page = draw.choice(stores).read_events(lambda t: next_page(t, *STREAM, cursor, **selected))  # noqa: B023
        page = page.first(draw.randrange(6))
        rows, cursor, ended = rows + page.rows, page.cursor, page.ended
    assert sorted(values(rows)) == sorted(wanted)
    placed = {
        (tuple(event_of(row).value), bucket_of_row(row.replica, row.sequence, row.data))
        for log in logs.values()
        for row in log
    }
    assert len(placed) == len(dict(placed))
    for store in stores:
        store.close()


def test_answer_is_read_after_an_earlier_version_has_deleted_its_copy(place: Place) -> None:
    store = place.open()
    insert(store, *ORIGINAL, *RETRY, *written(B, 9, 30, None, None, answers=str(Dot(A, 1))))
    change(store, lambda table: table.connection.execute("DELETE FROM event WHERE sequence = 1"))
    rows = shown(store)
    assert (dots(rows)[2], event_of(rows[-1]).answers) == ((B, 5), str(Dot(B, 5)))
