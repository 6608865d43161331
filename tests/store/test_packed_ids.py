"""A store packs the fact ids of a basis in its rows, and returns the bytes that it was given."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem import StoreCorrupt, SyncMemory
from crdtmem.crdt.codec import pack
from crdtmem.crdt.facts.fact_ids import fact_id, successors
from crdtmem.crdt.streams.event import EventRow
from crdtmem.store import LogRecord, Store, open_store
from crdtmem.store.packed_ids import MARK, packed, unpacked
from crdtmem.store.streams.table import EventTable
from tests.store.streams.event_rows import LIMITS, SPACE, insert
from tests.support.packed_answers import answer, packed_rows
from tests.support.store_places import A, B, checkpoint, place_of, put
from tests.support.waiting import wait_until

IDS = [fact_id({}, number) for number in range(30)]


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    """A store of each engine that has rows."""
    with closing(place_of(request.param, tmp_path).open()) as opened:
        opened.claim_identity()
        opened.sync()
        yield opened


def event(replica: int, sequence: int, order: int, *about: str, operation: Any = None) -> EventRow:
    parts = "Booked.", "answer", "run", {"basis": {"facts": IDS}}
    data = pack((order, 1, "eu", "ada", operation, parts, *([about] if about else [])))
    return EventRow(SPACE, "calls", replica, sequence, data, "", "run", operation)


def data_of_events(store: Store, **selected: Any) -> list[bytes]:
    read = partial(EventTable.read, space=SPACE, stream="calls", after={}, **LIMITS | selected)
    return [row.data for row in store.read_events(read).rows]


_IDS = st.text("abcdefghijklmnopqrstuvwxyz234567", min_size=26, max_size=26) | st.sampled_from(
    ["a" * 26, "7" * 26, *successors(IDS[0])]
)
_LISTS = st.lists(_IDS, max_size=40).map(lambda ids: pack({"facts": ids}))


@given(st.lists(_LISTS | st.binary(max_size=30), max_size=5).map(b"".join))
def test_any_bytes_come_back_unchanged(data: bytes) -> None:
    assert unpacked(packed(b"\x96" + data)) == b"\x96" + data
    assert len(packed(data)) <= len(data)


def test_packed_form_is_that_of_the_specification() -> None:
    data = pack({"facts": ["b" * 26, "r" * 26, "a" * 26, "7" * 26], "z": 1})
    low = b"\x11" * 26 + b"\x00" * 13 + b"\xff" * 13
    high = int("0" * 26 + "1" * 26 + "0" * 26 + "1" * 26, 2).to_bytes(13)
    assert packed(data) == b"\xc1ids" + pack([b"\x82\xa5facts\x94", low + high, b"\xa1z\x01"])


def test_answer_on_30_facts_takes_at_most_1300_bytes_in_log_and_events(tmp_path: Path) -> None:
    with SyncMemory.open(tmp_path / "a.db") as memory:
        answer(memory, "eve")
    with closing(sqlite3.connect(tmp_path / "a.db")) as database:
        rows = [
            database.execute(f"SELECT data FROM {table} ORDER BY rowid DESC").fetchall()
            for table in ("log", "event")
        ]
    latest = [next(data for (data,) in table if b"Booked." in data) for table in rows]
    assert sum(map(len, latest)) <= 1_300 < 1_800 <= sum(map(len, map(unpacked, latest)))


@pytest.mark.slow
def test_audit_is_equal_for_packed_and_plain_rows_after_facts_changed(tmp_path: Path) -> None:
    path = tmp_path / "a.db"

    def shown() -> list[Any]:
        with SyncMemory.open(path) as memory:
            space = memory.space("app")
            events = space.stream("answers").read().events
            return [space.audit("eve"), events, [*memory.export("app")]]

    with SyncMemory.open(path) as memory:
        answer(memory, "eve")
        told = memory.space("app").audit("eve")
        facts = memory.space("app").facts.of(user="eve")
        first, second, *_ = told[0]["headers"]["basis"]["facts"]
        facts.delete(first)
        facts.update(second, text="The user stayed at home.")
    assert told[0]["known"] == told[2]["known"]
    assert sum("stayed in hotel" in line for line in told[2]["known"]) == 30
    with closing(open_store(path, read_only=True)) as store:
        assert packed_rows(store) == [3, 0, 3]
    before = shown()
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.create_function("unpacked", 1, unpacked)
        for table in ("log", "event"):
            database.execute(f"UPDATE {table} SET data = unpacked(data)")
    with closing(open_store(path, read_only=True)) as store:
        assert (packed_rows(store), store.verify().problems) == ([0, 0, 0], ())
    assert shown() == before
    assert before[0] == told


@pytest.mark.sampled
@pytest.mark.parametrize(
    "basis",
    [
        {"facts": [*IDS[:5], 7, *IDS[5:], None]},
        {"facts": [one.upper() for one in IDS], "context": IDS},
        {"facts": [*IDS, "º" * 13, IDS[0] + "a"]},
        {"facts": [IDS, {"facts": IDS}]},
        {"facts": pack({"facts": IDS})},
        {"facts": MARK + pack([b"a", bytes(65), b"b"])},
        packed(pack({"facts": IDS})),
    ],
    ids=range(7),
)
def test_header_of_any_shape_is_read_as_it_was_published(basis: Any, tmp_path: Path) -> None:
    with SyncMemory.open(tmp_path / "a.db") as memory:
        for one in ({"facts": IDS}, basis):
            memory.space("app").stream("calls").publish(1, key="run", headers={"basis": one})
    with SyncMemory.open(tmp_path / "a.db") as memory:
        assert memory.space("app").audit("run")[1]["headers"] == {"basis": basis}


def test_erasure_takes_the_packed_ids_from_the_files(tmp_path: Path) -> None:
    def is_in_files(ids: list[str]) -> bool:
        low_bits = packed(pack({"facts": ids}))[-len(ids) * 16 :][:32]
        files = [one.read_bytes() for one in tmp_path.rglob("*") if one.is_file()]
        return any(low_bits in one for one in files)

    with SyncMemory.open(tmp_path / "a.db") as memory:
        lists = {}
        for user in ("bob", "eve"):
            answer(memory, user)
            lists[user] = memory.space("app").audit(user)[0]["headers"]["basis"]["facts"]
    assert is_in_files(lists["eve"])
    with SyncMemory.open(tmp_path / "a.db") as memory:
        memory.erase("eve", reason="asked")
        wait_until(lambda: memory.erasures()[0]["complete"], "the erasure is complete")
        assert [len(memory.space("app").audit(user)) for user in lists] == [3, 0]
    assert [*map(is_in_files, lists.values())] == [True, False]


def test_packed_events_are_found_by_order_key_subject_and_operation(store: Store) -> None:
    rows = [event(A, 1, 30, "eve"), event(B, 1, 10), event(B, 2, 20, operation=b"retried")]
    insert(store, *rows, event(A, 2, 40, operation=b"retried"))
    assert packed_rows(store) == [0, 0, 4]
    assert data_of_events(store, key="run", limit=3) == [row.data for row in rows]
    assert data_of_events(store, stable={A: 1, B: 2}) == [rows[at].data for at in (1, 2, 0)]
    assert len(data_of_events(store, limit_bytes=len(rows[0].data))) == 1
    with_subjects, _ = store.read_events(partial(EventTable.walk, after=0, every=False))
    assert [row.data for row in with_subjects] == [rows[0].data]
    copies = partial(EventTable.copies_of, space=SPACE, stream="calls", dots=[(A, 2)])
    assert [copy.order for copy in store.read_events(copies)[A, 2]] == [20]


def test_rewritten_rows_stay_packed(store: Store) -> None:
    old, new = event(A, 1, 10), event(A, 1, 11)
    put(store, LogRecord.of(A, 1, 1, old.data))
    insert(store, old)
    checkpoint(store)
    store.rewrite({store.last_ordinal(): new.data})
    store.change_events(partial(EventTable.rewrite, rows=[new]))
    store.sync()
    assert packed_rows(store) == [1, 0, 1]
    assert (
        [one.data for one in store.replay(after_ordinal=0)] == data_of_events(store) == [new.data]
    )


@pytest.mark.slow
def test_each_damaged_byte_of_a_packed_event_is_reported(store: Store) -> None:
    row = event(A, 1, 10)
    insert(store, row)
    whole = packed(row.data)

    def damage(at: int, table: EventTable) -> None:
        data = whole[:at] + bytes([whole[at] ^ 0x81]) + whole[at + 1 :]
        table.connection.execute("UPDATE event SET data = ?", (data,))

    for at in range(len(whole)):
        store.read_events(partial(damage, at))
        with pytest.raises(StoreCorrupt, match="checksum"):
            data_of_events(store)
