"""Stored acknowledgements survive a crash, and their cost does not grow with the traffic."""

from __future__ import annotations

import pytest

from crdtmem.crdt.codec import pack
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import StoreFailed
from crdtmem.membership.durability import (
    ACKNOWLEDGED,
    BYTES_PER_S,
    DurabilityWaits,
    KeptAcknowledgements,
)
from crdtmem.membership.members import Epoch, Member
from crdtmem.replica.effects import Persist
from tests.support.engines import EngineNode, World


def keeping(flights: EngineNode) -> int:
    """Return how many flights stored acknowledgements."""
    return sum(ACKNOWLEDGED in flight.metadata for flight in flights.flights)


def test_acknowledgements_survive_crash_of_all_nodes() -> None:
    world = World()
    a, b, c = world.cluster("abc")
    b.put("k", 1)
    world.settle()
    vector = VersionVector(a.engine.state.vector)
    world.spend(2)
    c.kill()
    gone = c.id
    for node in (a, b):
        node.kill()
        node.start()
    for node in (a, b):
        assert node.engine.epoch.acknowledged(gone).dominates(vector)
        assert node.engine.epoch.stable_vector(VersionVector(vector)) == vector
        assert node.engine.epoch.established() == {a.id, b.id, gone}


def test_crash_loses_only_acknowledgements_of_last_second() -> None:
    world = World()
    a, b = world.cluster("ab")
    world.spend(2)
    before = VersionVector(a.engine.state.vector)
    a.put("k", 1)
    world.settle()
    assert a.engine.epoch.acknowledged(b.id).dominates(a.engine.state.vector)
    a.kill()
    a.start()
    known = a.engine.epoch.acknowledged(b.id)
    assert known.dominates(before)
    assert not known.dominates(a.engine.state.vector)


@pytest.mark.slow
def test_acknowledgements_are_stored_at_most_once_a_second() -> None:
    world = World()
    a, b = world.cluster("ab")
    world.spend(2)
    before, began_us = (keeping(a), keeping(b)), world.now_us
    for number in range(200):
        a.put(f"k{number}", number)
        b.put(f"k{number}", -number)
    world.spend(1.5)
    passed_s = (world.now_us - began_us) / 1e6
    assert min(len(node.flights) for node in (a, b)) > 200
    for node, earlier in zip((a, b), before, strict=True):
        assert 1 <= keeping(node) - earlier <= passed_s
    world.spend(3)
    still = len(a.flights), len(b.flights)
    world.spend(60)
    assert (len(a.flights), len(b.flights)) == still


def test_acknowledgements_are_stored_with_next_write() -> None:
    world = World()
    (a,) = world.cluster("a")
    a.run(a.engine.acknowledge(9, {a.id: 1}, world.now_us))
    world.spend(0.5)
    a.put("early", 1)
    assert keeping(a) == 0
    # Timer and write come in one turn, before anything is staged.
    world.now_us += 600_000
    a.engine.handle_timeout(world.now_us)
    a.put("k", 1)
    (flight,) = [f for f in a.flights if ACKNOWLEDGED in f.metadata]
    assert [batch.header.replica for batch in flight.batches] == [a.id]
    world.spend(5)
    assert keeping(a) == 1


def test_acknowledgements_are_stored_again_after_failed_flight() -> None:
    world = World()
    (a,) = world.cluster("a")
    engine = a.engine
    engine.acknowledge(9, {a.id: 1}, world.now_us)
    engine.handle_timeout(world.now_us + 2_000_000)
    (persist,) = engine.advance(world.now_us)
    assert isinstance(persist, Persist)
    assert ACKNOWLEDGED in persist.flight.metadata
    assert persist.flight.batches == []
    assert engine.advance(world.now_us) == []
    engine.persist_failed(persist.flight, StoreFailed("no"))
    (again,) = engine.advance(world.now_us)
    assert isinstance(again, Persist)
    assert again.flight.metadata.keys() == {ACKNOWLEDGED}


def test_large_acknowledgements_are_stored_less_often() -> None:
    epoch = Epoch(1)
    for member in range(2, 120):
        epoch.acknowledge(member, dict.fromkeys(range(1, 120), 1 << 40))
    kept = KeptAcknowledgements(epoch)
    kept.note(0)
    assert kept.next_deadline_us() == 1_000_000
    kept.handle_timeout(1_000_000)
    size = len(kept.metadata()[ACKNOWLEDGED])
    assert size > 2 * BYTES_PER_S
    epoch.acknowledge(2, {1: 1 << 41})
    kept.note(1_000_000)
    pause_us = (kept.next_deadline_us() or 0) - 1_000_000
    assert size / (pause_us / 1e6) < 2 * BYTES_PER_S


def test_new_replica_id_does_not_inherit_acknowledgements() -> None:
    world = World()
    a, b = world.cluster("ab")
    a.put("k", 1)
    world.settle()
    world.spend(2)
    a.kill()
    former, copied = a.id, a.disk.copy()
    a.disk = copied
    a.start()
    assert a.id != former
    assert ACKNOWLEDGED not in a.store.metadata()
    assert not a.engine.epoch.acknowledged(b.id).get(a.id)


def test_malformed_acknowledgements_are_dropped_with_alarm() -> None:
    world = World()
    (a,) = world.cluster("a")
    a.put("k", 1)
    for nonsense in (b"\xc1", pack(["no", "epoch"]), pack({"stable": [1], "acknowledged": []})):
        a.store.put_metadata({ACKNOWLEDGED: nonsense})
        a.store.sync()
        a.kill()
        a.alarms.clear()
        a.start()
        assert [alarm.name for alarm in a.alarms] == ["acknowledgements"]
        assert a.get("k") == 1


@pytest.mark.parametrize(
    ("durability", "own", "holders", "is_reached"),
    [
        ("region", "eu", [], True),
        ("region", "eu pod", [], False),
        ("region", "eu pod", ["eu"], True),
        ("region", "edge pod", [], False),
        ("region", "edge pod", ["edge laptop"], True),
        ("majority", "eu pod", ["us", "edge pod"], False),
        ("majority", "eu pod", ["us", "eu"], True),
        ("all", "eu", ["us"], True),
    ],
)
def test_durability_counts_lasting_members(
    durability: str, own: str, holders: list[str], is_reached: bool
) -> None:
    """A member's name is its region, followed by a second word if it is short-lived."""
    ids = {name: n for n, name in enumerate(["eu", "us", "eu pod", "edge pod", "edge laptop"], 1)}
    epoch = Epoch(ids[own])
    epoch.records = {
        one: Member(one, name.split()[0], "", 1, 1, None, 0, (), 0, is_short_lived=" " in name)
        for name, one in ids.items()
    }
    written = {ids[own]: 1}
    for holder in holders:
        epoch.acknowledge(ids[holder], written)
    waits = DurabilityWaits(epoch, own.split()[0])
    assert bool(waits.wait("ticket", written, durability, 0, 1, 10)) == is_reached


def test_time_out_names_only_the_regions_that_count() -> None:
    epoch, written = Epoch(1), {1: 1}
    epoch.records = {
        one: Member(one, name.split()[0], "", 1, 1, None, 0, (), 0, is_short_lived=" " in name)
        for one, name in enumerate(["eu", "us", "ap", "us pod", "edge pod"], 1)
    }
    for holder in 4, 5:
        epoch.acknowledge(holder, written)
    (reply,) = DurabilityWaits(epoch, "eu").wait("ticket", written, "majority", 0, 0, 10)
    assert reply.error.details["reached"] == ["eu"]
    assert "in edge, us only members that are short-lived" in str(reply.error)
