"""Large states are compared, checked and joined in slices, with other work in between."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from crdtmem.crdt import merge_states
from crdtmem.crdt.dot_hashes import hash_dots
from crdtmem.crdt.snapshot import SnapshotHeader, encode_chunks, encode_table, load_chunk
from crdtmem.crdt.table import State
from crdtmem.replica import install_snapshot
from crdtmem.replica.effects import Persist
from crdtmem.replica.install_snapshot import Installation, Kind
from crdtmem.replication import dot_set, snapshot_receive
from crdtmem.replication.dot_set import PinnedDots
from tests.replication.host import Cluster, SyncNode, dump
from tests.replication.transfers import DIFFERENCE, fill

SLICE = 100


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_receive, "SLICE_ENTRIES", SLICE)
    monkeypatch.setattr(dot_set, "STEP_DOTS", SLICE)
    monkeypatch.setattr(merge_states, "SLICE_PLACES", SLICE)
    monkeypatch.setattr(merge_states, "_MANY", SLICE)


def pair(size: int = 2_000, **settings: Any) -> tuple[Cluster, SyncNode, SyncNode]:
    """Return a node whose log is truncated, and a new one that needs its state."""
    cluster = Cluster(1)
    old, new = cluster.node(1, **settings), cluster.node(2, **settings)
    fill(old, "key", size)
    cluster.pass_s(1)
    old.cut_log()
    return cluster, old, new


def checks(cluster: Cluster, new: SyncNode) -> Callable[[], bool]:
    """Return a condition that holds while ``new`` checks a received transfer."""

    def checking() -> bool:
        intake = new.sync.inbound._incoming
        return intake is not None and intake.checking is not None

    return checking


def test_node_serves_writes_while_it_checks_snapshot() -> None:
    cluster, old, new = pair()
    cluster.connect(new, old)
    cluster.run(checks(cluster, new))
    slices = 0
    while checks(cluster, new)():
        assert not new.installed
        slices += 1
        new.put(**{f"mine{slices}": slices})
        assert new.sync.next_deadline_us() is not None
        cluster.step()
    assert slices >= 2_000 // SLICE // 2
    cluster.settle()
    assert [part.kind for part in new.installed] == [Kind.WHOLE]
    assert (new.value("key1999"), new.value("mine1")) == (1999, 1)
    assert dump(new.recovered()) == dump(new.state)
    assert new.state.digest() == old.state.digest()


def test_snapshot_is_installed_although_stream_closes_during_check() -> None:
    cluster, old, new = pair()
    cluster.connect(new, old)
    cluster.run(checks(cluster, new))
    cluster.cut_all()
    cluster.run(lambda: bool(new.installed))
    assert new.value("key1999") is None or new.value("key1999") == 1999
    cluster.run(lambda: new.value("key1999") == 1999)


def test_difference_is_checked_in_slices() -> None:
    cluster, old, new = pair(config=DIFFERENCE)
    fill(new, "mine", 500)
    cluster.connect(new, old)
    cluster.settle()
    assert [part.kind for part in new.installed] == [Kind.DIFFERENCE]
    assert dump(new.recovered()) == dump(new.state)
    assert new.state.digest() == old.state.digest()


def test_snapshot_with_wrong_digest_is_refused_and_requested_again() -> None:
    cluster, old, new = pair()
    cluster.connect(new, old)
    cluster.run(checks(cluster, new))
    intake = new.sync.inbound._incoming
    assert intake is not None
    (table,) = [t for t in intake.staged.tables.values() if len(t.slots) > 1_000]
    last = list(table.slots)[-1]
    dot, value, stamp = table.slots[last]
    table.slots[last] = (dot + 1_000_000, value, stamp)
    cluster.run(lambda: not checks(cluster, new)())
    assert [alarm.name for alarm in new.alarms] == ["snapshot refused"]
    assert not new.installed
    cluster.settle()
    assert new.value("key1999") == 1999
    assert new.state.digest() == old.state.digest()


@pytest.mark.sampled
@pytest.mark.parametrize(("requester_size", "responder_size"), [(100, 4_000), (4_000, 100)])
def test_both_replicas_sort_dots_in_steps_before_comparison(
    requester_size: int, responder_size: int
) -> None:
    """The faster side waits for the other, and concurrent writes are kept."""
    cluster, old, new = pair(responder_size, config=DIFFERENCE)
    fill(new, "mine", requester_size)
    cluster.pass_s(1)
    cluster.connect(new, old)

    def comparing() -> bool:
        intake = new.sync.inbound._incoming
        return intake is not None and intake.difference is not None

    steps = 0
    while not comparing():
        steps += 1
        assert steps < 1_000
        new.put(**{f"key{steps}": "newer here"})
        old.put(**{f"late{steps}": steps})
        cluster.step()
    assert steps >= max(requester_size, responder_size) // SLICE // 2
    cluster.settle()
    assert {part.kind for part in new.installed} == {Kind.DIFFERENCE}
    assert new.state.digest() == old.state.digest()
    assert dump(new.recovered()) == dump(new.state)
    assert (new.value("late1"), old.value("key1")) == (1, "newer here")


def test_pinned_dots_ignore_writes_between_steps() -> None:
    cluster, old, new = pair(500)
    fill(new, "mine", 350)
    cluster.connect(new, old)
    cluster.settle()
    state = new.state
    live = {entry[0] for *_, entry in state.entries()}
    pinned = PinnedDots(state)
    steps = 0
    while (found := pinned.step()) is None:
        steps += 1
        new.put(**{f"key{steps}": "changes nothing of what was pinned"})
        cluster.pass_s(0.1)
    assert steps >= len(live) // SLICE
    assert len(found) == len(live)
    for replica in {dot >> 64 for dot in live}:
        through = (replica, 1, 1 << 40)
        assert {replica << 64 | int(n) for n in found.sequences(through)} == {
            dot for dot in live if dot >> 64 == replica
        }
        held = [dot for dot in live if dot >> 64 == replica]
        assert found.fingerprint(through) == hash_dots(held)[0]
    empty = PinnedDots(State(state.shapes)).step()
    assert empty is not None
    assert len(empty) == 0


@pytest.mark.parametrize("size", [1, 7, 100, 1 << 30])
def test_derived_state_is_equal_for_any_slice_size(size: int) -> None:
    cluster = Cluster(2)
    nodes = [cluster.node(1), cluster.node(2)]
    for node in nodes:
        fill(node, "key", 100)
    cluster.mesh()
    cluster.settle()
    state = nodes[0].state
    state.rebuild_derived()
    whole = (state.digest(), state.digests.keys(), [t.contested for t in state.tables.values()])
    slices = sum(1 for _ in state.derive_in_slices(size))
    assert slices >= 100 // size - 2
    assert (
        state.digest(),
        state.digests.keys(),
        [t.contested for t in state.tables.values()],
    ) == whole


def _staging(kind: Kind, size: int = 1_000) -> tuple[SyncNode, Installation]:
    """Return a node with entries of its own, and a larger state to install."""
    cluster = Cluster(1)
    source, node = cluster.node(1), cluster.node(2)
    fill(source, "theirs", size)
    fill(node, "mine", 300)
    cluster.pass_s(1)
    theirs = State(source.state.shapes)
    for chunk in encode_chunks(source.state):
        load_chunk(theirs, chunk)
    theirs.vector = source.state.vector.copy()
    base = node.state.vector.copy()
    wanted = {entry[0] for *_, entry in theirs.entries()}
    header = SnapshotHeader(theirs.vector.copy())
    return node, Installation(kind, header, theirs, base, theirs.vector, wanted)


@pytest.mark.parametrize("kind", [Kind.WHOLE, Kind.DIFFERENCE])
def test_large_state_is_joined_in_slices_and_published_at_once(kind: Kind) -> None:
    node, installation = _staging(kind)
    replica, before = node.replica, (dump(node.state), node.state.digest())
    table = node.state.table(*next(iter(installation.state.tables)))
    replica.install(installation)
    turns = 0
    while not isinstance((effect := replica.stage(1_000))[-1], Persist):
        assert (dump(node.state), node.state.digest()) == before, "readers see the state before it"
        turns += 1
    assert turns >= 1_000 // SLICE
    persist = effect[-1]
    assert isinstance(persist, Persist)
    list(persist.flight.markers)
    assert (dump(node.state), node.state.digest()) == before
    replica.persisted(persist.flight, 1_000)
    assert node.state.table(table.space, table.datatype) is table, (
        "readers keep references to the table"
    )
    assert len(table.slots) == 1_300
    digest = node.state.digest()
    node.state.rebuild_derived()
    assert node.state.digest() == digest


def test_installation_joins_again_after_state_was_rederived() -> None:
    node, installation = _staging(Kind.WHOLE)
    replica = node.replica
    replica.install(installation)
    for _ in range(5):
        replica.stage(1_000)
    # A repair that derives the state again replaces tables' contents and all digests.
    lost = next(key for table in node.state.tables.values() for key in table.slots)
    for table in node.state.tables.values():
        table.slots.pop(lost, None)
    node.state.rebuild_derived()
    while not isinstance((effects := replica.stage(1_000))[-1], Persist):
        pass
    persist = effects[-1]
    assert isinstance(persist, Persist)
    replica.persisted(persist.flight, 1_000)
    held = {key for table in node.state.tables.values() for key in table.slots}
    assert lost not in held
    assert len(held) >= 1_299


def test_installation_is_encoded_only_while_its_flight_is_written(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster, old, new = pair()
    encoded: list[int] = []

    def counted(table: Any) -> Iterator[bytes]:
        for chunk in encode_table(table):
            encoded.append(len(chunk))
            yield chunk

    monkeypatch.setattr(install_snapshot, "encode_table", counted)
    header = SnapshotHeader(old.state.vector.copy())
    new.replica.install(Installation(Kind.WHOLE, header, old.state))
    while not isinstance((persist := new.replica.stage(cluster.now_us)[-1]), Persist):
        pass
    assert encoded == []
    markers = list(persist.flight.markers)
    assert len(markers) == 1 + len(encoded) > 2
