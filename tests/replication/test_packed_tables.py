"""Snapshots, differences and repairs of packed tables: equal results, and nothing is unpacked."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable, Iterator
from dataclasses import replace
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.datatypes import DATATYPES, SHAPES
from crdtmem.crdt.differences import encode_beyond
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.crdt.packed import Shelf
from crdtmem.crdt.snapshot import SnapshotHeader, encode_chunks, load_chunk
from crdtmem.crdt.table import State
from crdtmem.replica.install_snapshot import Assembler, Installation, Kind
from crdtmem.replica.transaction import Operation, Transaction
from crdtmem.replication import anti_entropy, dot_set, snapshot_send
from crdtmem.replication.framing import HEADER_BYTES, decode_payload, encode_frame
from crdtmem.replication.messages import (
    MOST_BUCKETS,
    ReconcileBuckets,
    ReconcileOnly,
    SnapshotBatches,
)
from crdtmem.replication.session import SyncConfig
from tests.replication.damage import alarms, forget_in_store, lose, pair, touch
from tests.replication.host import CONFIG, Cluster, SyncNode, dump
from tests.replication.transfers import DIFFERENCE, SLOW, SLOW_DIFFERENCE
from tests.support.depth import examples

REGISTER = DATATYPES["register"].code
USERS = 60


class CountingShelf(Shelf):
    """Keeps chunks as they are, and notes the space of each one that is read."""

    def __init__(self) -> None:
        self.read: list[Any] = []

    def put(self, chunk: bytes) -> _Blob:
        return _Blob(chunk, self.read)


class _Blob:
    def __init__(self, chunk: bytes, log: list[Any]) -> None:
        self._chunk, self._log = chunk, log

    def read(self) -> bytes:
        self._log.append(unpack(self._chunk)[1])
        return self._chunk


def user(number: int) -> tuple[str, str]:
    return "app", f"user{number}"


def write(node: SyncNode, number: int, **values: Any) -> None:
    """Write registers of one user; ``None`` deletes."""
    transaction = Transaction()
    for key, value in values.items():
        if value is None:
            transaction.add(Operation(user(number), REGISTER, key, "delete", ()))
        else:
            transaction.put(user(number), REGISTER, key, value)
    node.submit(transaction)


def packing_pair(config: SyncConfig = CONFIG) -> tuple[Cluster, SyncNode, SyncNode]:
    """Return two nodes that pack after each commit; the first has users, written by turns."""
    cluster = Cluster(1)
    old, new = cluster.node(1, config=config), cluster.node(2, config=config)
    for node in (old, new):
        node.state.packing.allowance_bytes, node.state.packing.shelf = 0, CountingShelf()
    for turn in "ab":
        for number in range(USERS):
            write(old, number, **{f"{turn}{key}": f"{number} {key}" for key in range(5)})
    cluster.pass_s(1)
    return cluster, old, new


def reset_counts(*nodes: SyncNode) -> None:
    for node in nodes:
        node.state.packing.misses = node.state.packing.decodings = 0
        spaces_read(node).clear()


def spaces_read(node: SyncNode) -> list[Any]:
    assert isinstance(node.state.packing.shelf, CountingShelf)
    return node.state.packing.shelf.read


def sent(node: SyncNode, kind: type) -> list[Any]:
    messages = [decode_payload(frame[HEADER_BYTES:]) for _, frame in node.sent]
    return [message for message in messages if isinstance(message, kind)]


def part(cluster: Cluster, old: SyncNode, new: SyncNode, meanwhile: Callable[[], None]) -> None:
    """Let two nodes agree, part them, and cut the log of the first after some writes."""
    cluster.connect(new, old)
    cluster.settle()
    cluster.cut_all()
    meanwhile()
    cluster.pass_s(1)
    old.cut_log()
    reset_counts(old, new)


# ------------------------------------------------------------------ merging


def scatter(node: SyncNode, draw: Random, count: int) -> None:
    steps = [
        ("register", "delete", ()), ("register", "put", None), ("register", "put", None),
        ("set", "add", ("x",)), ("set", "add", ("y",)), ("set", "remove", ("x",)),
        ("counter", "increment", (2,)), ("log", "append", ("line",)),
    ]  # fmt: skip
    for _ in range(count):
        (datatype, name, arguments), transaction = draw.choice(steps), Transaction()
        place = user(draw.randrange(4)), DATATYPES[datatype].code, f"k{draw.randrange(3)}"
        if arguments is None:
            transaction.put(*place, draw.randrange(100))
        else:
            transaction.add(Operation(*place, name, arguments))
        node.submit(transaction)
    node.cluster.pass_s(0.1)


def copied(state: State, is_packed: Callable[[], bool]) -> State:
    copy = State(SHAPES)
    for chunk in encode_chunks(state):
        load_chunk(copy, chunk)
    copy.vector = state.vector.copy()
    copy.rebuild_derived()
    copy.packing.allowance_bytes = 0
    for table in copy.tables.values():
        if is_packed():
            assert pack_table(table)
    return copy


def dots_of(state: State) -> set[int]:
    return {entry[0] for *_, entry in state.entries()}


def installation_of(kind: Kind, draw: Random) -> tuple[State, Installation]:
    """Return a state, and an installation from a replica with a partly common history."""
    cluster = Cluster(draw.randrange(1_000))
    mine, theirs = cluster.node(1), cluster.node(2)

    def diverge(*, meet: bool) -> None:
        for node in (mine, theirs):
            scatter(node, draw, draw.choice((0, 3, 25)))
        if meet:
            cluster.mesh()
            cluster.run(cluster.converged)
            cluster.cut_all()

    diverge(meet=draw.random() < 0.8)
    diverge(meet=False)
    header = SnapshotHeader(theirs.state.vector.copy())
    if kind is Kind.WHOLE:
        return mine.state, Installation(kind, header, theirs.state)
    base, compared = mine.state.vector.copy(), theirs.state.vector.copy()
    gone = {dot for dot in dots_of(mine.state) - dots_of(theirs.state) if compared.covers(dot)}
    if kind is Kind.CORRECTION:
        return mine.state, Installation(kind, SnapshotHeader(base), theirs.state, dropped=gone)
    added = State(SHAPES)
    sender = copied(theirs.state, lambda: draw.random() < 0.5)
    for chunk in filter(None, encode_beyond(sender, base, compared)):
        load_chunk(added, chunk)
    assert dots_of(added) == {dot for dot in dots_of(theirs.state) if not base.covers(dot)}
    position = theirs.store.last_ordinal()
    scatter(theirs, draw, draw.choice((0, 8)))
    batches = [theirs.decode(one.data) for one in theirs.store.replay(after_ordinal=position)]
    header = SnapshotHeader(theirs.state.vector.copy())
    return mine.state, Installation(
        kind, header, added, base, compared, dots_of(added), gone, batches
    )


def outcome(state: State) -> tuple[Any, ...]:
    """Return the entries, the digest and count of each space, and the keys in conflict."""
    digests = {space: (one.value(), one.count) for space, one in state.digests.items() if one.count}
    contested = {
        (place, key) for place, table in state.tables.items() for key in table.contested_keys()
    }
    return dump(state), digests, state.digest(), contested


@given(st.sampled_from(Kind), st.integers(0, 1 << 32), st.sampled_from((0.5, 1.0)), st.booleans())
@settings(max_examples=examples(60), deadline=None)
def test_merge_of_packed_states_equals_merge_of_plain_ones(
    kind: Kind, seed: int, share: float, is_replayed: bool
) -> None:
    draw = Random(seed)
    local, installation = installation_of(kind, draw)
    plain, packed = copied(local, lambda: False), copied(local, lambda: draw.random() < share)
    installation.overlay(plain).publish()
    theirs = copied(installation.state, lambda: draw.random() < share)
    installation, before = replace(installation, state=theirs), dump(packed)
    if is_replayed:
        assembler = Assembler(packed)
        *_, decoded = [assembler.feed(marker) for marker in installation.markers()]
        assert decoded is not None
        installation = decoded
    merge = installation.overlay(packed)
    assert dump(packed) == before, "nothing is visible before it is published"
    merge.publish()
    assert packed.packing.misses == 0
    merged = outcome(packed)
    assert merged == outcome(plain)
    packed.rebuild_derived()
    assert outcome(packed) == merged


# ------------------------------------------------------------------ transfers


def test_newcomer_and_sponsor_unpack_no_table_of_a_snapshot() -> None:
    cluster, old, new = packing_pair()
    old.cut_log()
    reset_counts(old, new)
    cluster.connect(new, old)
    cluster.run(cluster.converged)
    (installed,) = new.installed
    for state in (old.state, installed.state, new.state):
        assert (state.packing.decodings, state.packing.packed_tables) == (0, USERS)
    assert len(spaces_read(old)) == USERS
    again = new.recovered()
    assert (again.packing.decodings, again.packing.packed_tables) == (0, USERS)
    assert dump(again) == dump(new.state) == dump(old.state)


def test_newcomer_decodes_no_table_of_a_snapshot_that_exceeds_its_allowance() -> None:
    cluster, old, new = packing_pair()
    old.cut_log()
    new.state.packing.allowance_bytes = 100_000
    cluster.connect(new, old)
    cluster.settle()
    assert new.state.packing.packed_tables == USERS


def test_newcomer_with_a_memory_of_its_own_decodes_only_shared_tables() -> None:
    cluster, old, new = packing_pair()
    old.cut_log()
    write(new, 7, a0="mine", other=1)
    write(new, USERS, only="here")
    cluster.pass_s(1)
    reset_counts(new)
    cluster.connect(new, old)
    cluster.run(cluster.converged)
    packing = new.state.packing
    assert (packing.misses, packing.decodings, packing.packed_tables) == (0, 1, USERS + 1)
    assert new.state.table(user(7), REGISTER).contested_keys() == ["a0"]
    assert dump(new.recovered()) == dump(new.state) == dump(old.state)


def test_malformed_chunk_is_refused_although_it_would_stay_packed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def without_a_value(state: State, **_: Any) -> Iterator[bytes]:
        *head, values, column = unpack(next(encode_chunks(state)))
        yield pack((*head, values[1:], column))

    cluster, old, new = packing_pair()
    old.cut_log()
    monkeypatch.setattr(snapshot_send, "encode_chunks", without_a_value)
    cluster.connect(new, old)
    cluster.run(lambda: bool(new.disconnects))
    assert [error.code for error in new.disconnects] == ["malformed_frame"]
    assert not new.installed


@pytest.mark.sampled
@pytest.mark.parametrize("config", [SLOW, SLOW_DIFFERENCE], ids=["whole", "difference"])
def test_transfer_stays_packed_and_exact_while_its_tables_are_written(config: SyncConfig) -> None:
    cluster, old, new = packing_pair(replace(config, turn_bytes=256))
    old.cut_log()
    write(new, 3, **{f"mine{key}": key for key in range(20)})
    cluster.pass_s(1)
    cluster.connect(new, old)
    draw, batches = cluster.random, 0
    while not new.installed:
        if (incoming := new.sync.inbound._incoming) is not None:
            assert incoming.staged.packing.unpacked_bytes == 0
            old.disk_us = 0
            key = f"{draw.choice('abc')}{draw.randrange(5)}"
            if batches < 200:
                write(old, draw.randrange(USERS), **{key: draw.choice((None, "new"))})
                batches += 1
        cluster.step()
    cluster.settle()
    assert len(sent(old, SnapshotBatches)) > 5, "nothing raced"
    assert not new.alarms + new.disconnects
    assert dump(new.recovered()) == dump(new.state)


@pytest.mark.sampled
@pytest.mark.parametrize("announces", [True, False], ids=["buckets", "all spaces"])
def test_difference_decodes_only_the_tables_that_changed(announces: bool, monkeypatch) -> None:
    cluster, old, new = packing_pair(DIFFERENCE)
    if not announces:
        monkeypatch.setattr("crdtmem.replication.requester.bucket_sums", lambda *_: b"")

    def meanwhile() -> None:
        write(old, 5, a0="changed", b1=None)
        write(old, 9, **{f"{turn}{key}": None for turn in "ab" for key in range(5)})
        write(old, USERS, fresh=1)

    part(cluster, old, new, meanwhile)
    cluster.connect(new, old)
    cluster.run(cluster.converged)
    assert [one.kind for one in new.installed] == [Kind.DIFFERENCE]
    assert [node.state.packing.misses for node in (old, new)] == [0, 0]
    assert (old.state.packing.decodings, new.state.packing.decodings) == (0, 2)
    assert len(sent(new, ReconcileBuckets)) == len(sent(old, ReconcileOnly)) == announces
    for node in (old, new):
        assert (len(set(spaces_read(node))) < 8) == announces
    assert new.state.packing.unpacked_bytes == 0
    assert dump(new.recovered()) == dump(new.state) == dump(old.state)


def test_repair_reads_only_the_spaces_that_differ() -> None:
    cluster, old, new = packing_pair()
    part(cluster, old, new, lambda: None)
    table = new.state.table(user(4), REGISTER)
    del table.slots["a2"]
    assert pack_table(table)
    new.state.rebuild_derived()
    for node in (old, new):
        forget_in_store(node)
    reset_counts(old, new)
    cluster.connect(new, old)
    old.put(touched=1)
    cluster.run(lambda: bool(alarms(new, "repaired")))
    for node in (old, new):
        assert node.state.packing.misses == 0
        assert user(4) in spaces_read(node)
        assert len(set(spaces_read(node))) < 5
    assert table.packed is not None
    cluster.settle()


def test_markers_of_packed_tables_are_made_one_at_a_time() -> None:
    cluster, old, _ = packing_pair()
    for number in range(USERS):
        write(old, number, long="x" * 50_000)
    cluster.pass_s(1)
    markers = Installation(Kind.WHOLE, old.snapshot_header(), copied(old.state, lambda: True))
    tracemalloc.start()
    try:
        total_bytes = sum(map(len, markers.markers()))
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert total_bytes > 50_000 * USERS > 2 * peak_bytes


@pytest.mark.parametrize(
    "message",
    [ReconcileBuckets(1, b""), ReconcileBuckets(1, bytes(12)), ReconcileOnly(1, b""),
     ReconcileBuckets(1, bytes(8 * MOST_BUCKETS + 8)), ReconcileOnly(1, bytes(MOST_BUCKETS + 1))],
    ids=range(5),
)  # fmt: skip
def test_list_of_buckets_with_a_wrong_length_closes_the_connection(message: Any) -> None:
    cluster = Cluster(1)
    one, other = cluster.node(1), cluster.node(2)
    stream = cluster.connect(one, other)
    cluster.pass_s(1)
    one.run(one.sync.receive(stream, encode_frame(message), cluster.now_us))
    assert [error.code for error in one.disconnects] == ["malformed_frame"]


# ------------------------------------------------------------------ work that takes long


@pytest.mark.parametrize("slow", ["requester", "responder"])
def test_difference_survives_sorting_that_takes_longer_than_its_time_out(
    slow: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, old, new = packing_pair(DIFFERENCE)
    monkeypatch.setattr("crdtmem.replication.requester.bucket_sums", lambda *_: b"")
    part(cluster, old, new, lambda: write(old, 5, a0="changed"))
    monkeypatch.setattr(dot_set, "STEP_DOTS", 1)
    sorter: Any = new.sync.inbound if slow == "requester" else old.sync.outbound
    handle_timeout = sorter.handle_timeout

    def a_step_each_second(now_us: int) -> Any:
        effects = handle_timeout(now_us)
        if sorter.next_us == now_us + 1:
            sorter.next_us += 1_500_000
        return effects

    sorter.handle_timeout, began_us = a_step_each_second, cluster.now_us
    cluster.connect(new, old)
    cluster.settle(limit_s=110)
    assert cluster.now_us - began_us > 2 * DIFFERENCE.transfer_us
    assert [one.kind for one in new.installed] == [Kind.DIFFERENCE]


def test_repair_survives_stores_that_take_longer_to_read_than_its_time_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(anti_entropy, "READ_US_PER_DELTA", 2_000_000)
    cluster, a, b = pair()
    lose(b, "key5")
    reads: list[int] = []
    for node in (a, b):
        forget_in_store(node)

        def late(answer: Callable[..., Any], node: SyncNode = node) -> Callable[..., Any]:
            def ask(*arguments: Any) -> list[Any]:
                reads.append(node.replica_id)
                cluster.later(3 * CONFIG.transfer_us, lambda: node.run(answer(*arguments)))
                return []

            return ask

        node.rederive = late(node._rederived)  # type: ignore[method-assign]
        node.find_evidence = late(node._evidence)  # type: ignore[method-assign]
    touch(cluster, a)
    cluster.settle(limit_s=400)
    assert (b.value("key5"), reads) == (5, [1, 2, 1, 2])
