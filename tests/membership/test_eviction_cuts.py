"""Evictions: survivors agree on one cut, whatever was in flight or partitioned."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.crdt.batch import GENESIS_HASH, Batch, BatchHeader
from crdtmem.crdt.datatypes import SHAPES
from crdtmem.crdt.snapshot import SnapshotHeader
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.engine import Engine
from crdtmem.errors import ConditionFailed, ReplicaHalted
from crdtmem.replica.causal_delivery import Inbox, OfferResult
from crdtmem.replica.effects import Alarm, Persist
from crdtmem.replica.install_snapshot import Installation, Kind
from crdtmem.replica.replica import Identity
from crdtmem.replication.framing import FrameReader
from crdtmem.replication.messages import Hello
from crdtmem.replication.receive import Requests
from crdtmem.replication.session import DEFAULT_SYNC, PeerSession
from simulations.environment import SMALL_LIMITS
from simulations.faults import clean_links
from simulations.node import Machine
from simulations.operators import cut_log, evict, rejoin
from simulations.world import World
from tests.simulations.ground import admitted, held, put_and_wait, world_of
from tests.simulations.machines.cluster import TINY
from tests.simulations.machines.cluster import Cluster as MachineCluster
from tests.simulations.machines.rescuers import lost_on, rescue_on
from tests.simulations.small_worlds import SmallWorld
from tests.support.stepped_cluster import Cluster, act

# ------------------------------------------------------------------------------------- agreement


def test_survivors_agree_on_cut_with_batches_in_flight() -> None:
    """One survivor held a batch of the evicted member that another would never accept."""
    cluster = Cluster("abcd")
    a, b, c, d = (cluster[name] for name in "abcd")
    d.write(act("counter", "n", "increment", 1))
    d.write(act("counter", "n", "increment", 1))
    b.pull(d, d)
    d.write(act("counter", "n", "increment", 1))
    c.pull(d, d)
    last = d.vector[d.id]
    a.evict(d)
    # a holds none of it, and takes none from d itself any more; but what c holds it has to take.
    assert a.take(d.log[d.id][0], d) is OfferResult.BEYOND_CUT
    cluster.sync("abc")
    for node in (a, b, c):
        assert node.epoch.settled == {d.id: last}
        assert node.vector[d.id] == last
        assert node.value("counter", "n") == 3
    assert d.id not in a.epoch.members


def test_evicted_member_counts_for_stability_until_its_cut_is_final() -> None:
    """A removal was collected after the promise, and a batch below the cut then arrived."""
    cluster = Cluster("abc")
    a, b, c = cluster["a"], cluster["b"], cluster["c"]
    c.write(act("set_remove_wins", "grants", "add", "eve"))
    b.pull(c, c)
    dot = a.write(act("set_remove_wins", "grants", "remove", "eve"))
    a.evict(c)
    b.pull(a, a)
    a.hear(b)
    assert c.id in a.epoch.leaving
    assert not a.stable().covers(dot), "b may hold what c wrote without having seen the removal"
    cluster.sync("ab")
    assert a.epoch.settled == {c.id: c.vector[c.id]}
    assert a.stable().covers(dot)
    assert a.collect() == 1
    cluster.sync("ab")
    assert a.value("set_remove_wins", "grants") == b.value("set_remove_wins", "grants") == []


def test_one_of_two_members_that_evict_each_other_halts() -> None:
    """Both evictions succeeded, which left two clusters or none."""
    cluster = Cluster("abc")
    a, b, c = cluster["a"], cluster["b"], cluster["c"]
    a.evict(b)
    b.evict(a)
    c.pull(b)
    c.pull(a)
    cluster.sync()
    halted = [node for node in (a, b, c) if node.halted is not None]
    assert len(halted) == 1
    (loser,) = halted
    assert loser is not c
    winner = b if loser is a else a
    assert winner.epoch.settled.keys() == c.epoch.settled.keys() == {loser.id}
    with pytest.raises(ReplicaHalted):
        loser.write(act("register", "k", "set", 1))


def test_mutual_eviction_without_majority_needs_an_operator() -> None:
    """Promises were taken back, and each half decided for itself."""
    cluster = Cluster("abcd")
    a, b, c, d = (cluster[name] for name in "abcd")
    a.evict(b)
    b.evict(a)
    c.pull(a)
    d.pull(b)
    cluster.sync()
    assert not any(node.halted for node in (a, b, c, d)), "no majority: nobody goes"
    assert not any(node.epoch.settled for node in (a, b, c, d))
    assert any(alarm.name == "eviction_contested" for alarm in c.alarms)
    # Everything goes on but collection, and an operator breaks the tie: d goes too, by force.
    c.write(act("register", "k", "set", 1))
    cluster.sync()
    assert d.value("register", "k") == 1
    c.evict(d, forced=True)
    cluster.sync()
    assert c.halted is None
    assert a.halted is None
    assert b.halted is not None
    assert d.halted is not None
    assert a.epoch.settled.keys() == c.epoch.settled.keys() == {b.id, d.id}


def test_last_two_members_evict_each_other_only_by_force() -> None:
    """Each half of a partitioned pair evicted the other and went on alone."""
    cluster = Cluster("ab")
    a, b = cluster["a"], cluster["b"]
    with pytest.raises(ConditionFailed):
        a.evict(b)
    a.evict(b, forced=True)
    assert a.epoch.settled == {b.id: b.vector.get(b.id, 0)}
    b.pull(a)
    assert b.halted is not None


def test_newcomers_of_partitioned_member_do_not_make_a_majority() -> None:
    """A partitioned member admitted newcomers and evicted the others, which evicted it."""
    cluster = Cluster("abc")
    a, b, c = cluster["a"], cluster["b"], cluster["c"]
    for name in "def":
        newcomer = cluster.node(name)
        c.admit(newcomer)
        newcomer.pull(c)
    cluster.sync("cdef")
    c.evict(a)
    with pytest.raises(ConditionFailed):
        c.evict(b)
    cluster.sync("cdef")
    assert not any(cluster[name].epoch.settled for name in "cdef")
    a.evict(c)
    cluster.sync("ab")
    assert a.epoch.settled.keys() == b.epoch.settled.keys() == {c.id}
    cluster.sync()
    assert a.halted is b.halted is None
    assert all(cluster[name].halted is not None for name in "cdef")


def test_second_eviction_lowers_cut_promised_by_its_victim() -> None:
    """The first cut stayed though the member that had raised it was evicted with its promise."""
    cluster = Cluster("abcde")
    a, b, c, d, e = (cluster[name] for name in "abcde")
    e.write(act("counter", "n", "increment", 1))
    d.pull(e, e)
    a.evict(e)
    for node in (b, c):
        node.pull(a)
    d.pull(a)
    # d has promised with one dot more than the others, and is lost before anyone took it.
    b.evict(d)
    cluster.sync("abc")
    assert a.epoch.settled.keys() == {d.id, e.id}
    assert a.epoch.settled == b.epoch.settled == c.epoch.settled
    assert a.epoch.settled[e.id] == a.vector.get(e.id, 0) == 0
    cluster.sync("abcd")
    assert d.halted is not None, "d is beyond the cut of e"
    cluster.sync("abc")
    assert a.value("counter", "n") == 0


def test_second_eviction_keeps_batches_that_a_survivor_holds() -> None:
    """A batch that a survivor held was declared beyond the cut."""
    cluster = Cluster("abcde")
    a, b, c, d, e = (cluster[name] for name in "abcde")
    e.write(act("counter", "n", "increment", 1))
    d.pull(e, e)
    a.evict(e)
    d.pull(a)
    b.pull(d)  # b takes the dot through d, a survivor as far as it knows
    assert b.vector[e.id] == 1
    c.pull(a)
    c.evict(d)
    cluster.sync("abc")
    assert a.epoch.settled[e.id] == 1
    assert {node.value("counter", "n") for node in (a, b, c)} == {1}


def test_late_batch_of_evicted_member_is_refused() -> None:
    """A late batch was joined after the removal of its element had been collected."""
    cluster = Cluster("abc")
    a, b, c = cluster["a"], cluster["b"], cluster["c"]
    c.write(act("set_remove_wins", "grants", "add", "eve"))
    late = c.log[c.id][-1]
    a.evict(c)
    cluster.sync("ab")
    dot = a.write(act("set_remove_wins", "grants", "remove", "eve"))
    cluster.sync("ab")
    assert a.stable().covers(dot)
    assert a.collect() == 1
    cluster.sync("ab")
    for node in (a, b):
        assert node.take(late, c) is OfferResult.BEYOND_CUT
        assert node.value("set_remove_wins", "grants") == []
    a.pull(c)
    assert a.vector.get(c.id, 0) == 0


# ----------------------------------------------------------- forced on both sides of a partition


def _parted() -> tuple[World, list[Machine], list[Machine]]:
    """Return a world whose two halves have evicted each other, each with writes of its own."""
    world = world_of(4)
    put_and_wait(world.machines["m0"], [("shared", 0)])
    world.run_until(world.converged, "convergence", within_s=30)
    world.run(3)
    machines = list(world.machines.values())
    here, there = machines[:2], machines[2:]
    world.network.cut([m.name for m in here], [m.name for m in there])
    # Longer than any stream stays silent: nothing of what follows waits in a broken one.
    world.run(30)
    for side, other in ((here, there), (there, here)):
        for victim in other:
            assert evict(side[0], victim.engine.replica_id, forced=True) is None
    world.run_until(
        lambda: all(len(m.engine.epoch.members) == 2 for m in machines), "two clusters", within_s=60
    )
    for machine in machines:
        put_and_wait(machine, [(f"alone on {machine.name}", machine.name)])
    world.run(5)
    return world, here, there


def _meet(world: World) -> None:
    clean_links(world)
    world.run_until(
        lambda: all(m.engine.membership.evicted_by for m in world.up()), "alarm", within_s=60
    )


def _rejoined(world: World, machine: Machine) -> None:
    assert rejoin(machine) is None
    world.run_until(
        lambda: machine.up and machine.replica.writable, "member under a new id", within_s=60
    )


def test_forced_evictions_of_both_sides_halt_no_member() -> None:
    """Two sides that had evicted each other by force halted each other when they met."""
    world, _, _ = _parted()
    ids = {m.name: m.engine.replica_id for m in world.up()}
    _meet(world)
    world.run(20)
    assert {m.name: m.engine.replica_id for m in world.up()} == ids
    for machine in world.up():
        put_and_wait(machine, [("still", machine.name)])
    assert world.alarms["given up on both sides"] >= len(ids)
    assert not world.alarms["halted"]


@pytest.mark.slow
def test_writes_of_side_that_rejoins_can_be_rescued() -> None:
    world, here, there = _parted()
    _meet(world)
    for machine in there:
        assert rejoin(machine) is None
    world.run_until(lambda: admitted(world) and world.converged(), "convergence", within_s=120)
    for machine in here + there:
        assert held(machine)["alone on m0"] == "m0"
        assert "alone on m2" not in held(machine), "nothing is replayed behind anyone's back"
    assert all(lost_on(machine) for machine in there)
    world.run(5)
    for machine in there:
        # Each holds also what the other wrote, which is not its own to rescue.
        rescue_on(machine)
        world.run(5)
    world.run_until(world.converged, "convergence", within_s=60)
    for machine in here + there:
        written = held(machine)
        assert {written[f"alone on {m.name}"] for m in here + there} == {"m0", "m1", "m2", "m3"}
    assert not any(lost_on(machine) for machine in there)


@pytest.mark.slow
def test_members_of_one_side_rejoin_one_by_one() -> None:
    world, _, there = _parted()
    _meet(world)
    first, last = there
    _rejoined(world, first)
    last.crash()
    last.start()
    world.run_until(
        lambda: last.up and bool(last.engine.membership.evicted_by), "alarm again", within_s=60
    )
    _rejoined(world, last)
    world.run_until(lambda: admitted(world) and world.converged(), "convergence", within_s=120)
    states = [m.engine.state.digest() for m in world.up()]
    assert all(state == states[0] for state in states)


def test_rejoin_is_refused_for_member_that_was_not_evicted() -> None:
    world = world_of(2)
    refused = rejoin(world.machines["m0"])
    assert isinstance(refused, ConditionFailed)
    with pytest.raises(ConditionFailed):
        world.machines["m0"].engine.rejoin()


# -------------------------------------------------------------------------- crowded system space


_CROWDED = replace(SMALL_LIMITS, siblings=2)


@pytest.mark.slow
def test_forced_proposal_counts_beside_two_concurrent_proposals() -> None:
    """Two concurrent proposals filled the sibling limit, and an operator's third was dropped."""
    world = world_of(5, limits=_CROWDED)
    # By then all know of each other what they had acknowledged.
    world.run(15)
    first, second, third, away, victim = world.machines.values()
    for machine in (away, victim):
        world.network.cut([machine.name], list(world.machines))
    world.network.cut([first.name], [second.name, third.name])
    world.network.cut([second.name], [third.name])
    replica = victim.engine.replica_id
    for machine in (first, second):
        assert evict(machine, replica) is None
    world.run(1)
    world.network.heal([first.name, second.name], [second.name, third.name])
    evictions = third.engine.membership.evictions
    # Undecided, for one that is to stay has not been heard.
    world.run_until(lambda: len(evictions.proposals) == 2, "both proposals", within_s=60)
    assert evict(third, replica, forced=True) is None
    world.run(5)
    assert [proposal.forced for proposal in evictions.proposals] == [True]
    clean_links(world)
    world.run_until(
        lambda: victim.engine.replica_id != replica and victim.replica.writable,
        "end of the eviction",
        within_s=120,
    )


def test_policy_can_be_set_over_two_concurrent_policies() -> None:
    small = SmallWorld(3, ["semantics"], limits=_CROWDED)
    names = list(small.world.machines)
    for name in names:
        small.world.network.cut([name], names)
    policy = {"space": ["s"], "trust_ordered": False}
    for number, resolver in enumerate(("latest", "keep_all")):
        assert (
            small.do(number, ("policy", {**policy, "resolver": resolver}), number).outcome == "ok"
        )
    clean_links(small.world)
    small.settle()
    assert small.do(2, ("policy", {**policy, "resolver": "maximum"}), 2).outcome == "ok"


# ---------------------------------------------------------------------------- snapshots and cuts


NOW_US = 1_700_000_000_000_000
VICTIM = 9


def session(replica: int, vector: dict[int, int]) -> PeerSession:
    """Return an open session to a peer that holds ``vector``."""
    made = PeerSession(replica, True, FrameReader(1 << 20), NOW_US, 1 << 20, 1 << 20)
    made.vector = VersionVector(vector)
    made.hello = Hello("crdtmem", 1, (1, 1), replica, "", "", 1, made.vector, {}, 0, "", 0, 0)
    return made


def test_batches_above_cut_are_requested_when_cut_rises() -> None:
    """A survivor that had promised too early never requested them again."""
    requests = Requests(DEFAULT_SYNC)
    peer = session(2, {VICTIM: 9})
    have = VersionVector({VICTIM: 4})
    requests.notice(peer.vector, have, NOW_US)
    assert not requests.plan([peer], have, lambda _: 4, NOW_US).ranges
    later_us = NOW_US + 10_000_000
    assert requests.plan([peer], have, lambda _: 9, later_us).ranges == {peer: [(VICTIM, 5, 9)]}
    assert not requests.plan([peer], VersionVector({VICTIM: 9}), lambda _: 9, later_us).ranges
    assert not requests


def test_snapshot_is_requested_from_peer_within_cuts() -> None:
    """The nearest peer was the evicted one, and was asked forever."""
    requests = Requests(DEFAULT_SYNC)
    near, far = session(VICTIM, {3: 5, VICTIM: 7}), session(2, {3: 5, VICTIM: 4})
    near.round_trip_us, far.round_trip_us = 1_000, 100_000
    for peer in (near, far):
        peer.gaps[3] = 6
        requests.notice(peer.vector, {}, NOW_US)

    def bound(replica: int) -> int:
        return 4 if replica == VICTIM else 1_000

    plan = requests.plan([near, far], VersionVector({VICTIM: 4}), bound, NOW_US)
    assert plan.snapshot_from is far


def test_no_snapshot_is_requested_that_lies_beyond_a_cut() -> None:
    """A live evicted peer sent its whole state once a second, and each was refused."""
    requests = Requests(DEFAULT_SYNC)
    peer = session(VICTIM, {3: 5, VICTIM: 7})
    peer.gaps[3] = 6
    requests.notice(peer.vector, {}, NOW_US)
    cut = 4

    def source() -> object:
        return requests.plan(
            [peer], VersionVector({VICTIM: 4}), lambda _: 1_000, NOW_US,
            may_join=lambda vector: vector.get(VICTIM, 0) <= cut,
        ).snapshot_from  # fmt: skip

    assert source() is None
    assert requests.next_us is not None
    cut = 7
    assert source() is peer


@pytest.mark.slow
def test_refused_snapshot_does_not_block_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node waited for the installation of a refused snapshot until it was restarted."""
    cluster = MachineCluster(1, 3, TINY)
    a, b, c = (cluster.machine(index) for index in range(3))
    cluster.world.network.cut([c.name], [a.name, b.name])
    for number in range(30):
        row = [["work"], "register", f"k{number}", "set", [number]]
        cluster.ask(0, 0, "write", operations=[row])
        cluster.run(0.1)
    cut_log(a)
    cut_log(b)
    cluster.run(1.0)
    # As if c had promised to take no more of a, and had requested the snapshots before that.
    monkeypatch.setattr(Engine, "may_join", lambda *_: True)
    allowed = c.engine.membership.evictions.allowed
    allowed[a.engine.replica_id] = 1
    cluster.world.network.heal([c.name], [a.name, b.name])
    cluster.run(5.0)
    assert cluster.world.alarms["snapshot refused"]
    allowed.clear()
    cluster.settle()


def test_queued_snapshot_is_checked_against_cuts_when_installed() -> None:
    """A snapshot was within all cuts when it came, but not when it was installed."""
    engine = Engine(Identity(1, "eu"))
    engine.start(NOW_US)
    (persist,) = engine.advance(NOW_US)
    assert isinstance(persist, Persist)
    header = SnapshotHeader(VersionVector({VICTIM: 5}), {VICTIM: (5, GENESIS_HASH)})
    engine.install(Installation(Kind.WHOLE, header, State(SHAPES)), NOW_US)
    assert not [effect for effect in engine.advance(NOW_US) if isinstance(effect, Alarm)]
    engine.membership.evictions.allowed[VICTIM] = 3
    engine.persisted(persist.flight, NOW_US)
    told = [effect for effect in engine.advance(NOW_US) if isinstance(effect, Alarm)]
    assert [alarm.name for alarm in told] == ["snapshot refused"]
    assert not engine.state.vector.get(VICTIM)
    assert not engine.replica.installations


def test_batches_that_depend_on_cut_off_batches_leave_inbox() -> None:
    """They stayed in the inbox until a restart."""
    inbox = Inbox(early_batches=10, early_bytes=1 << 20)

    def offer(replica: int, first: int, **follows: int) -> OfferResult:
        dependencies = VersionVector({int(name[1:]): last for name, last in follows.items()})
        header = BatchHeader(replica, first, 1, bytes(16), "", dependencies)
        batch = Batch(header, [], [], bytes([replica, first]), bytes([replica, first]))
        return inbox.offer(batch, {}, {})

    # A member whom the evicted one admitted, one who followed that one, and a stranger to both.
    assert offer(4, 1, r9=6) is OfferResult.ACCEPTED
    assert offer(4, 2) is OfferResult.ACCEPTED
    assert offer(5, 3, r4=2) is OfferResult.ACCEPTED
    assert offer(5, 2, r9=5) is OfferResult.ACCEPTED
    assert offer(VICTIM, 6) is OfferResult.ACCEPTED
    inbox.settle(VICTIM, 5)
    assert len(inbox) == 1, "only what can still be joined"
    assert inbox.size == 2
    assert offer(4, 3) is OfferResult.BEYOND_CUT
    assert offer(5, 4) is OfferResult.BEYOND_CUT
    assert offer(6, 2, r4=1) is OfferResult.BEYOND_CUT
    assert offer(7, 2, r9=5) is OfferResult.ACCEPTED


def test_linked_member_is_notified_of_its_final_eviction() -> None:
    """An evicted member bound by its own promise never joined its eviction, and did not halt."""
    cluster = MachineCluster(3, 3)
    a, _, c = (cluster.machine(index) for index in range(3))
    former = c.engine.replica_id
    # What the survivors found out; the streams have been open for long.
    a.engine.epoch.settled[former] = c.engine.state.vector.get(former, 0)
    cluster.ask(0, 0, "write", operations=[[["work"], "register", "k", "set", [1]]])
    cluster.world.run_until(
        lambda: c.up and c.engine.replica_id != former, "new id", within_s=10, step_s=0.1
    )
    assert cluster.world.alarms["halted"] == 1
