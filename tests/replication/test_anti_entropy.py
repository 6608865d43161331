"""Repair at equal vectors and unequal digests: from the own store first, then with proof."""

from __future__ import annotations

from crdtmem.crdt.digest import DotDigest
from crdtmem.crdt.entries import Stamp, pack_dot
from tests.replication.damage import REGISTER, alarms, forget_in_store, lose, pair, touch
from tests.replication.host import SPACE, dump


def test_entry_lost_in_memory_is_restored_from_own_store() -> None:
    for loser in (0, 1):
        cluster, a, b = pair(loser)
        node = (a, b)[loser]
        lose(node, "key5")
        touch(cluster, a)
        cluster.settle()
        assert node.value("key5") == 5
        assert alarms(node, "rederived")
        assert not alarms(a, "repaired") + alarms(b, "repaired"), "no peer was needed"


def test_entry_lost_in_memory_and_store_is_restored_by_peer() -> None:
    for loser in (0, 1):
        cluster, a, b = pair(loser)
        node, other = ((a, b), (b, a))[loser]
        dot = lose(node, "key5")
        forget_in_store(node)
        touch(cluster, a)
        cluster.settle()
        assert node.value("key5") == other.value("key5") == 5
        (details,) = alarms(node, "repaired")
        assert details["restored"] == [f"{dot >> 64:016x}:{dot & (1 << 64) - 1}"]
        assert details["dropped"] == []
        assert not alarms(other, "repaired"), "nothing was changed there"


def test_superseded_entry_is_dropped_after_peer_sends_proof() -> None:
    for holder in (0, 1):
        cluster, a, b = pair(holder)
        node = (a, b)[holder]
        table = node.state.find(SPACE, REGISTER)
        assert table is not None
        ghost = table.slots["key1"]
        a.operate("register", "key1", "delete")
        cluster.settle()
        table.slots["key1"] = ghost
        node.state.rebuild_derived()
        forget_in_store(node)
        touch(cluster, a)
        cluster.settle()
        assert a.value("key1") is None
        assert b.value("key1") is None
        (details,) = alarms(node, "repaired")
        assert len(details["dropped"]) == 1  # type: ignore[arg-type]


def test_entry_without_proof_of_removal_is_copied_to_peer() -> None:
    """The entry may be the only copy of a real write."""
    cluster, a, b = pair(7)
    table = b.state.find(SPACE, REGISTER)
    assert table is not None
    a.operate("register", "key3", "delete")
    cluster.settle()
    dot = pack_dot(1, a.state.vector[1])
    table.slots["unexplained"] = (dot, "?", Stamp(1, 5, 5, "nobody"))
    b.state.rebuild_derived()
    forget_in_store(b)
    touch(cluster, a)
    cluster.settle()
    assert a.value("unexplained") == b.value("unexplained") == "?"
    assert alarms(a, "repaired")


def test_equal_states_compares_digests_of_peers_at_equal_vector() -> None:
    cluster, a, b = pair(10)
    cluster.run(lambda: a.sync.equal_states() == {2: True}, limit_s=30)
    cluster.run(lambda: b.sync.equal_states() == {1: True}, limit_s=30)
    lose(b, "key5")
    forget_in_store(b)
    a.put(touched=1)
    cluster.run(lambda: a.sync.equal_states() == {}, limit_s=30)
    cluster.run(lambda: a.sync.equal_states() == {2: False}, limit_s=30)
    cluster.run(lambda: a.sync.equal_states() == {2: True}, limit_s=60)
    assert b.value("key5") == 5


def test_many_lost_entries_are_repaired_in_several_rounds() -> None:
    cluster, a, b = pair(8)
    for start in range(0, 1_000, 100):
        a.put(**{f"more{number}": number for number in range(start, start + 100)})
    cluster.settle()
    table = b.state.find(SPACE, REGISTER)
    assert table is not None
    for key in [key for key in table.slots if key.startswith("more")][::2]:
        del table.slots[key]
    b.state.rebuild_derived()
    forget_in_store(b)
    for _ in range(4):
        touch(cluster, a)
    cluster.settle()
    assert len(alarms(b, "repaired")) > 1
    assert b.value("more998") == 998
    assert dump(a.state) == dump(b.state)


def test_repair_restarts_after_concurrent_write() -> None:
    cluster, a, b = pair(9)
    lose(b, "key5")
    forget_in_store(b)
    a.put(touched=1)
    cluster.run(lambda: bool(b.replica.installations) or bool(b.installed), limit_s=30)
    b.put(key5="written meanwhile")
    cluster.settle(limit_s=120)
    assert b.value("key5") == a.value("key5") == "written meanwhile"


def test_state_digest_equals_digest_of_its_entries() -> None:
    _, a, _ = pair(10)
    fresh = DotDigest()
    fresh.add(entry[0] for *_, entry in a.state.entries())
    assert fresh.value() == a.state.digest()
