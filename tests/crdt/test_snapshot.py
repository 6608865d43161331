"""Encoding of states as chunks, joins of states, and refusal of malformed chunks."""

from __future__ import annotations

import functools
from contextlib import suppress
from itertools import chain
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.crdt import merge_states
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.datatypes import DATATYPES, SHAPES
from crdtmem.crdt.entries import Stamp, pack_dot
from crdtmem.crdt.merge_states import Merge
from crdtmem.crdt.snapshot import (
    CHUNK_BYTES,
    SnapshotHeader,
    decode_header,
    encode_chunks,
    encode_header,
    load_chunk,
)
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame
from crdtmem.replica.install_snapshot import (
    Assembler,
    Installation,
    Kind,
    dots_from_flat,
    flat_dots,
)
from tests.replication.host import Cluster, SyncNode, dump
from tests.support.depth import deep, examples
from tests.support.seeds import seeds


def join_states(local: State, snapshot: State) -> Merge:
    """Return the join of two whole states, staged upon ``local``.

    Each state is complete at its version vector.
    """
    merge = Merge(local)
    for _ in chain(merge_states.merge_states(merge, snapshot), merge.settle()):
        continue
    return merge


def grown(seed: int = 0) -> tuple[Cluster, list[SyncNode]]:
    """Return three nodes that hold every datatype, with siblings, and have diverged."""
    cluster = Cluster(seed)
    nodes = [cluster.node(replica) for replica in (1, 2, 3)]
    for node in nodes:
        scatter(node, Random(seed + node.replica_id), 40)
    cluster.mesh()
    cluster.settle()
    cluster.cut_all()
    for node in nodes:
        scatter(node, Random(seed * 7 + node.replica_id), 40)
    cluster.pass_s(1)
    return cluster, nodes


def scatter(node: SyncNode, draw: Random, times: int) -> None:
    for _ in range(times):
        key = f"key{draw.randrange(12)}"
        name = draw.choice(["put", "delete", "set", "remove", "counter", "log", "map", "flag"])
        if name == "put":
            node.put(**{key: draw.choice([1, "text", b"bytes", [1, {"a": None}], 2.5])})
        elif name == "delete":
            node.operate("register", key, "delete")
        elif name in ("set", "remove"):
            node.operate("set", key, "add" if name == "set" else "remove", draw.randrange(4))
        elif name == "counter":
            node.operate("counter", key, "increment", draw.randrange(1, 5))
        elif name == "log":
            node.operate("log", key, "append", draw.randrange(100))
        elif name == "flag":
            node.operate("flag", key, draw.choice(["enable", "disable"]))
        else:
            node.operate("map", key, "set", "field", "register", draw.randrange(9))


def loaded(chunks: list[bytes]) -> State:
    state = State(SHAPES)
    for chunk in chunks:
        load_chunk(state, chunk)
    state.rebuild_derived()
    return state


@pytest.mark.sampled
@pytest.mark.parametrize("size", [1, 7, 2_000])
def test_state_is_equal_after_encoding_in_chunks(size: int) -> None:
    _, nodes = grown()
    for node in nodes:
        copy = loaded(list(encode_chunks(node.state, entries_per_chunk=size)))
        assert dump(copy) == dump(node.state)
        assert copy.digest() == node.state.digest()


@pytest.mark.parametrize("seed", seeds(2, of=5))
def test_chunks_captured_during_writes_and_later_log_restore_state(seed: int) -> None:
    cluster = Cluster(seed)
    node = cluster.node(1)
    scatter(node, Random(seed), 80)
    cluster.pass_s(1)
    after = node.store.last_ordinal()
    draw = Random(seed)
    chunks = []
    for chunk in encode_chunks(node.state, entries_per_chunk=3):
        chunks.append(chunk)
        if draw.random() < 0.5:
            scatter(node, draw, 2)
            cluster.pass_s(0.01)
    fresh = SyncNode(cluster, 1)
    for chunk in chunks:
        load_chunk(fresh.state, chunk)
    for record in node.store.replay(after_ordinal=after):
        fresh.replica.recover_batch(node.decode(record.data))
    fresh.state.rebuild_derived()
    assert dump(fresh.state) == dump(node.state)
    assert fresh.state.digest() == node.state.digest()


@pytest.mark.sampled
@pytest.mark.parametrize("slice_places", [1, 3, merge_states.SLICE_PLACES])
@pytest.mark.parametrize("seed", seeds(2, of=5))
def test_join_of_states_equals_join_of_their_deltas(
    seed: int, slice_places: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # For any slice size, and for tables that are rebuilt as well as changed in place.
    monkeypatch.setattr(merge_states, "SLICE_PLACES", slice_places)
    monkeypatch.setattr(merge_states, "_MANY", slice_places - 1)
    cluster, (a, b, c) = grown(seed)
    copy = loaded(list(encode_chunks(b.state)))
    copy.vector = b.state.vector.copy()
    join_states(a.state, copy).publish()
    a.state.vector.join(copy.vector)
    cluster.connect(b, c)
    cluster.run(lambda: b.state.vector == c.state.vector)
    everything = loaded(list(encode_chunks(c.state)))
    everything.vector = c.state.vector.copy()
    join_states(a.state, everything).publish()
    a.state.vector.join(everything.vector)
    reference = SyncNode(cluster, 8)
    for node in (a, b, c):
        for record in node.store.replay(after_ordinal=0):
            reference.run(reference.offer(node.decode(record.data))[1])
    cluster.run(lambda: reference.state.vector == a.state.vector)
    assert dump(a.state) == dump(reference.state)
    assert a.state.digest() == reference.state.digest()
    conflicts = {
        (t.space, t.datatype, place)
        for t in a.state.tables.values()
        for place in t.contested_keys()
    }
    expected = {
        (t.space, t.datatype, place)
        for t in reference.state.tables.values()
        for place in t.contested_keys()
    }
    assert conflicts == expected


def test_join_of_states_is_idempotent() -> None:
    _, (a, b, _) = grown(3)
    join_states(a.state, b.state).publish()
    a.state.vector.join(b.state.vector)
    before = dump(a.state), a.state.digest()
    again = join_states(a.state, b.state)
    assert not again.changes
    again.publish()
    assert (dump(a.state), a.state.digest()) == before


def test_chunks_of_large_values_stay_small() -> None:
    cluster = Cluster()
    node = cluster.node(1)
    for number in range(64):
        node.put(**{f"key{number}": "x" * 60_000})
    cluster.pass_s(1)
    chunks = list(encode_chunks(node.state))
    assert max(map(len, chunks)) < 1.2 * (1 << 20)
    assert dump(loaded(chunks)) == dump(node.state)


def header() -> SnapshotHeader:
    return SnapshotHeader(
        VersionVector({1: 5, 2: 6}),
        {1: (5, b"a" * 16), 2: (6, b"b" * 16)},
        (10, 20),
        {1: VersionVector({2: 3})},
        {9: 4},
        {8: "two batches"},
        [(b"operation", pack_dot(1, 3), 2)],
        (1, 2),
        {"members": [1, {"a": b"b"}]},
    )


@pytest.mark.slow
def test_one_large_value_does_not_split_the_chunks_of_small_ones() -> None:
    state = State(SHAPES)
    table, stamp = state.table(("a",), DATATYPES["register"].code), Stamp(1, 1, 1)
    for number in range(4_000):
        value = ((),) * CHUNK_BYTES if number == 3_000 else number
        table.slots[f"k{number}"] = (pack_dot(1, number + 1), value, stamp)
    chunks = list(encode_chunks(state, entries_per_chunk=4_000))
    assert len(chunks) == 3
    assert dump(loaded(chunks)) == dump(state)


@settings(max_examples=examples(deep(200, usually=30)))
@given(st.lists(st.sampled_from([0, None, "text", b"bytes", ("tuple",), {"a": 1}]), min_size=1))
def test_values_of_any_kinds_are_divided_into_chunks(others: list[Any]) -> None:
    state = State(SHAPES)
    table, stamp = state.table(("a",), DATATYPES["register"].code), Stamp(1, 1, 1)
    # The long text fills a chunk almost, the others make it too large.
    for room in (0, 100, 1_000, 10_000, 60_000):
        for number in range(2_000):
            value = "x" * (CHUNK_BYTES - room) if number == 7 else others[number % len(others)]
            table.slots[f"k{number}"] = (pack_dot(1, number + 1), value, stamp)
        chunks = list(encode_chunks(state, entries_per_chunk=2_000))
        assert len(chunks) <= 4
        assert dump(loaded(chunks)) == dump(state)


def test_snapshot_header_is_equal_after_encoding() -> None:
    again = decode_header(encode_header(header()))
    assert encode_header(again) == encode_header(header())
    assert again.vector == header().vector
    assert again.operations == header().operations
    assert again.extra == {"members": (1, {"a": b"b"})}


@functools.cache
def small_snapshot() -> list[bytes]:
    """Return the chunks and the header of a small state."""
    cluster = Cluster()
    node = cluster.node(1)
    scatter(node, Random(2), 30)
    cluster.pass_s(1)
    return [*encode_chunks(node.state, entries_per_chunk=4), encode_header(header())]


@given(st.data())
def test_malformed_chunk_or_header_changes_nothing(data: st.DataObject) -> None:
    part = bytearray(data.draw(st.sampled_from(small_snapshot())))
    for _ in range(data.draw(st.integers(1, 3))):
        position = data.draw(st.integers(0, len(part) - 1))
        part[position] = data.draw(st.integers(0, 255))
    state = State(SHAPES)
    try:
        load_chunk(state, bytes(part))
    except MalformedFrame:
        assert not state.tables
    with suppress(MalformedFrame):
        assert encode_header(decode_header(bytes(part)))


def changed(chunk: bytes, position: int, value: Any) -> bytes:
    body = list(unpack(chunk))
    body[position] = value
    return pack(body)


@pytest.mark.parametrize(
    ("position", "value"),
    [(0, 99), (1, ["a", 5]), (2, 999), (3, [[0, "r", "a", 0]]), (4, [[9, 1, 1]]), (4, [[-1, 1, 1]]),
     (5, ["", "b"]), (5, ["a"]), (6, ["f", "g"]), (7, [1, 0]), (7, [2]), (8, [0, 1]), (8, [1]),
     (9, [1]), (10, [0, -1]), (10, 5), (10, [0])],
)  # fmt: skip
def test_chunk_with_malformed_column_is_refused(position: int, value: Any) -> None:
    state = State(SHAPES)
    stamp = Stamp(1, 10, 10, "ann", "eu")
    for sequence, key in enumerate(("a", "b"), 1):
        state.table(("s",), 1).slots[key] = (pack_dot(1, sequence), key, stamp)
    (chunk,) = encode_chunks(state)
    fresh = State(SHAPES)
    with pytest.raises(MalformedFrame):
        load_chunk(fresh, changed(chunk, position, value))
    assert not fresh.tables
    assert load_chunk(fresh, chunk) == 2


@given(st.sets(st.integers(1, 1 << 20).map(lambda n: pack_dot(1 + n % 3, n))))
def test_dots_are_equal_after_encoding_as_flat_list(dots: set[int]) -> None:
    assert set(dots_from_flat(unpack(pack(flat_dots(sorted(dots)))))) == dots


@pytest.mark.parametrize("flat", [[[0, 1]], [[1, 0]], [["x", 1]], [[1, 1 << 63, 1 << 63]], [5]])
def test_malformed_list_of_dots_is_refused(flat: Any) -> None:
    with pytest.raises((TypeError, ValueError)):
        dots_from_flat(flat)


def test_installation_is_equal_after_encoding_as_markers() -> None:
    _, (a, b, _) = grown(5)
    batches = [b.decode(record.data) for record in b.store.replay(after_ordinal=0)][:3]
    full = Installation(
        Kind.DIFFERENCE,
        SnapshotHeader(b.state.vector.copy()),
        b.state,
        a.state.vector.copy(),
        b.state.vector.copy(),
        {entry[0] for *_, entry in b.state.entries()},
        {pack_dot(1, 4), pack_dot(2, 9)},
        batches,
    )
    assembler = Assembler(State(SHAPES))
    found = [part for marker in full.markers() if (part := assembler.feed(marker)) is not None]
    (again,) = found
    assert dump(again.state) == dump(b.state)
    assert (set(again.wanted), set(again.dropped)) == (full.wanted, full.dropped)
    assert [batch.data for batch in again.batches] == [batch.data for batch in batches]
    assert (again.base, again.compared, again.kind) == (full.base, full.compared, full.kind)
    with pytest.raises(MalformedFrame):
        Assembler(State(SHAPES)).feed(list(full.markers())[1])
