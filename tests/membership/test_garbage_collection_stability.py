"""Removals, expired entries and baselines are collected once stable, and not before."""

from __future__ import annotations

from typing import Any, cast

import pytest

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.transaction import Options
from crdtmem.replication.acknowledgements import Acknowledger
from crdtmem.replication.framing import FrameReader
from crdtmem.replication.session import PeerSession, SyncConfig, SyncHost
from simulations.node import Machine
from simulations.operators import cut_log, evict
from simulations.world import World
from tests.replication.host import Cluster as SyncCluster
from tests.simulations.ground import REGISTER, SPACE, held, operate, put_and_wait, world_of
from tests.support.stepped_cluster import Cluster, act

REMOVE_WINS = DATATYPES["set_remove_wins"].code

# -------------------------------------------------------------------------- concurrent additions


def test_removal_is_not_collected_while_concurrent_addition_is_in_flight() -> None:
    """A removal was collected before a concurrent addition arrived, which then stayed."""
    cluster = Cluster("abc")
    a, b, c = cluster["a"], cluster["b"], cluster["c"]
    c.write(act("set_remove_wins", "grants", "add", "eve"))
    dot = a.write(act("set_remove_wins", "grants", "remove", "eve"))
    b.pull(a)
    c.pull(a)
    a.hear(b)
    a.hear(c)  # c has joined the removal, but its own add has not arrived at a
    assert not a.stable().covers(dot)
    assert a.collect() == 0
    a.pull(c)
    cluster.sync()
    assert a.stable().covers(dot)
    assert a.collect() == 1
    cluster.sync()
    assert {str(node.value("set_remove_wins", "grants")) for node in (a, b, c)} == {"[]"}


def test_addition_beside_collected_removal_stays_removed() -> None:
    """The removal was collected alone, and the concurrent addition beside it came back."""
    cluster = Cluster("abc")
    a, b, c = cluster["a"], cluster["b"], cluster["c"]
    b.write(act("set_remove_wins", "grants", "add", "eve"))
    a.write(act("set_remove_wins", "grants", "remove", "eve"))
    cluster.sync()
    assert a.value("set_remove_wins", "grants") == []
    assert a.collect() == 1
    cluster.sync()
    for node in (a, b, c):
        assert node.value("set_remove_wins", "grants") == []
        assert not node.replica.state.find(("notes",), 9) or not any(
            True
            for _ in node.replica.state.find(("notes",), 9).places()  # type: ignore[union-attr]
        )
    c.write(act("set_remove_wins", "grants", "add", "eve"))
    cluster.sync()
    assert a.value("set_remove_wins", "grants") == ["eve"]


def test_counter_total_before_collected_reset_does_not_return() -> None:
    """A total counted again after the baseline of its reset was collected."""
    cluster = Cluster("abc")
    a, b, c = cluster["a"], cluster["b"], cluster["c"]
    b.write(act("counter", "n", "increment", 5))
    cluster.sync()
    c.write(act("counter", "n", "delete"))
    cluster.sync()
    assert a.collect() == 1
    cluster.sync()
    b.write(act("counter", "n", "increment", 2))
    cluster.sync()
    assert {node.value("counter", "n") for node in (a, b, c)} == {2}


def test_removal_is_not_collected_while_member_is_offline() -> None:
    """A member returned with an addition from before, and nothing removed it any more."""
    cluster = Cluster("abc")
    a, c = cluster["a"], cluster["c"]
    c.write(act("set_remove_wins", "grants", "add", "eve"))
    a.write(act("set_remove_wins", "grants", "remove", "eve"))
    for _ in range(50):
        a.write(act("counter", "busy", "increment"))
        cluster.sync("ab")
        assert a.collect() == 0
    cluster.sync()
    assert a.value("set_remove_wins", "grants") == []
    assert a.collect() == 1


# ---------------------------------------------------------- entries that only a checkpoint holds


def _start_from_a_checkpoint(world: World, machine: Machine) -> None:
    cut_log(machine)
    world.run(1)
    machine.crash()
    assert machine.device.disk.checkpoints
    machine.start()
    world.run(1)


def test_checkpointed_entry_is_removed_when_it_expires() -> None:
    """A replica started from a checkpoint looked for expiring entries in the later log only."""
    world = world_of(1)
    machine = world.machines["m0"]
    options = Options(expires_at_us=machine.clock.now_us() + 5_000_000)
    operate(machine, "register", "lease", "set", "mine", options=options)
    _start_from_a_checkpoint(world, machine)
    table = machine.engine.state.table(SPACE, REGISTER)
    assert "lease" in table.slots
    world.run(10)
    assert "lease" not in table.slots


def test_entry_expired_while_node_was_down_is_removed() -> None:
    world = world_of(1)
    machine = world.machines["m0"]
    options = Options(expires_at_us=machine.clock.now_us() + 2_000_000)
    operate(machine, "register", "lease", "set", "mine", options=options)
    cut_log(machine)
    world.run(1)
    machine.crash()
    world.run(60)
    machine.start()
    world.run(1)
    assert "lease" not in machine.engine.state.table(SPACE, REGISTER).slots


def test_checkpointed_removal_is_collected() -> None:
    world = world_of(2)
    here, other = world.machines.values()
    other.stop()
    for name in ("add", "remove"):
        operate(here, "set_remove_wins", "crew", name, "Bob")
    _start_from_a_checkpoint(world, here)
    assert "crew" in here.engine.state.table(SPACE, REMOVE_WINS).slots
    other.start()
    world.run(5)
    put_and_wait(here, [("news", 1)])
    world.run(60)
    assert world.converged()
    for machine in world.machines.values():
        assert "crew" not in machine.engine.state.table(SPACE, REMOVE_WINS).slots, machine.name


# --------------------------------------------------------- expiring entries of an evicted member


def _world_with_expiring_entry(expires_in_us: int) -> tuple[World, int]:
    """Return a world of which one member, gone now, wrote something that expires; its id."""
    world = world_of(4)
    gone = max(world.up(), key=lambda machine: machine.engine.replica_id)
    options = Options(expires_at_us=gone.clock.now_us() + expires_in_us)
    operate(gone, "register", "brief", "set", 1, options=options)
    put_and_wait(gone, [("lasting", 2)])
    world.run_until(world.converged, "convergence", within_s=30)
    # What all have acknowledged must be known before an eviction can be carried.
    world.run(3)
    replica = gone.engine.replica_id
    gone.crash()
    return world, replica


def _is_over(world: World, replica: int) -> bool:
    return all(replica in machine.engine.epoch.settled for machine in world.up())


def test_entry_of_evicted_member_is_removed_when_it_expires() -> None:
    """Only its origin removed an expired entry, so those of an evicted member stayed forever."""
    world, replica = _world_with_expiring_entry(60_000_000)
    operator = next(world.up())
    assert evict(operator, replica) is None
    world.run_until(lambda: _is_over(world, replica), "end of the eviction", within_s=30)
    assert all("brief" in held(machine) for machine in world.up()), "it has not expired yet"
    world.run_until(lambda: all("brief" not in held(m) for m in world.up()), "removal", within_s=90)
    assert all("lasting" in held(machine) for machine in world.up())


@pytest.mark.slow
def test_entry_expired_before_eviction_of_its_origin_is_removed() -> None:
    world, replica = _world_with_expiring_entry(3_500_000)
    world.run(5)
    assert all("brief" in held(machine) for machine in world.up()), "only its origin may"
    assert evict(next(world.up()), replica) is None
    world.run_until(lambda: all("brief" not in held(m) for m in world.up()), "removal", within_s=60)


@pytest.mark.slow
def test_entry_of_evicted_member_is_removed_after_restart() -> None:
    world, replica = _world_with_expiring_entry(60_000_000)
    assert evict(next(world.up()), replica) is None
    world.run_until(lambda: _is_over(world, replica), "end of the eviction", within_s=30)
    for machine in list(world.up()):
        machine.crash()
        machine.start()
    world.run_until(
        lambda: all("brief" not in held(m) for m in world.up()), "removal", within_s=120
    )


# ------------------------------------------------------------------------------ an absent member


def _world_with_a_removal_and_an_absentee() -> World:
    world = world_of(2)
    here, absent = world.machines.values()
    absent.stop()
    for name in ("add", "remove"):
        operate(here, "set_remove_wins", "crew", name, "Bob")
    return world


def test_node_with_uncollectable_removal_sleeps() -> None:
    """A node with an absent member woke every five seconds to collect nothing."""
    world = _world_with_a_removal_and_an_absentee()
    world.run(60)
    engine = world.machines["m0"].engine
    assert len(engine.collector) == 1
    assert engine.next_deadline_us() is None


def test_removal_is_collected_when_absent_member_returns() -> None:
    world = _world_with_a_removal_and_an_absentee()
    world.run(3_600)
    world.machines["m1"].start()
    world.run(60)
    assert world.converged()
    for machine in world.machines.values():
        assert not len(machine.engine.collector), machine.name
        table = machine.engine.state.find(SPACE, REMOVE_WINS)
        assert table is None or "crew" not in table.slots


# ------------------------------------------------------------------------------ acknowledgements


def test_acknowledgement_covers_refused_batches_of_its_sender() -> None:
    """Entries were collected too soon after a batch of an acknowledging member was refused."""
    cluster = SyncCluster()
    for replica in (1, 2, 3):
        cluster.node(replica)
    cluster.mesh()
    a, b, c = cluster.nodes
    for node in cluster.nodes:
        node.put(**{f"first{node.replica_id}": 1})
    cluster.settle()
    b.replica.inbox.set_cut(a.replica_id, b.state.vector[a.replica_id])
    a.put(beyond=1)
    cluster.pass_s(1)
    c.put(after=1)
    cluster.pass_s(1)
    known = b.known[a.replica_id]
    assert known[c.replica_id] == c.state.vector[c.replica_id]
    assert known[a.replica_id] == a.state.vector[a.replica_id]


SECOND_US = 1_000_000
CONFIG = SyncConfig()
ROUND_US = CONFIG.relayed_us + 5_000 * CONFIG.relayed_number_us
"""After this the next ones have their turn, however much the last turn was."""


class Busy:
    """A host of a cluster in which all members join new deltas all the time."""

    replica_id = 1

    def __init__(self, members: int) -> None:
        self.members = range(2, 2 + members)
        self.last = 0

    def acknowledged(self) -> dict[int, VersionVector]:
        self.last += 1
        vector = dict.fromkeys(self.members, self.last)
        return {member: VersionVector(vector) for member in self.members}


def session_of(host: Any) -> tuple[Acknowledger, PeerSession]:
    session = PeerSession("peer", True, FrameReader(1 << 20), 0, 1 << 20, 1 << 20)
    return Acknowledger(cast("SyncHost", host), CONFIG, {}), session


def test_acknowledgements_of_all_members_are_relayed_in_turn() -> None:
    """Only the first 64 members' acknowledgements were relayed, and nothing became stable."""
    host = Busy(200)
    telling, session = session_of(host)
    heard: set[int] = set()
    rounds = 0
    while heard != set(host.members):
        told = telling.vectors_to_forward(session, rounds * ROUND_US)
        assert told, "there is always news"
        assert sum(map(len, told.values())) <= 4_096 + 200
        rest = set(host.members) - heard
        assert len(rest & told.keys()) == min(len(rest), len(told)), "the next ones, not the same"
        heard |= told.keys()
        rounds += 1
    assert rounds <= 200 * 200 // 4_096 + 1


def test_new_acknowledgements_of_few_members_are_relayed_at_once() -> None:
    host = Busy(40)
    telling, session = session_of(host)
    assert telling.vectors_to_forward(session, 0).keys() == set(host.members)
    assert telling.vectors_to_forward(session, SECOND_US // 2) == {}, "now and then"
    host.last -= 1
    assert telling.vectors_to_forward(session, ROUND_US) == {}, "nothing that was told before"
