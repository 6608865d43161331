"""Tests worlds whose machines find each other by the production mesh."""

from __future__ import annotations

from collections.abc import Callable

import pytest

import crdtmem.node.peers.topology
import gossip.mesh
from gossip.messages import State
from gossip.wire.sealed_streams import SALT_BYTES, StreamSeal
from simulations.cluster_setup import await_mesh, mesh_converged
from simulations.environment import MESHES
from simulations.errors import BadPlan, LivenessViolation
from simulations.mesh import LABEL, address_of, name_of
from simulations.mesh_streams import Exchange
from simulations.node import Machine
from simulations.simulated_stage import SimulatedStage
from simulations.world import World
from tests.simulations.mesh_worlds import mesh_of, world_of


def shown(world: World, name: str) -> dict[str, State]:
    views = mesh_of(world.machines[name]).mesh.members()
    return {name_of(view.record.profile.gossip_address): view.state for view in views}


# ---------------------------------------------------------------------- what runs


def test_virtual_mesh_runs_the_production_mesh() -> None:
    world = world_of(2)
    for machine in world.machines.values():
        mesh = mesh_of(machine)
        assert type(mesh.mesh) is gossip.mesh.Mesh
        assert type(mesh._links) is crdtmem.node.peers.topology.ConnectionPlanner
        methods = {
            name for name in vars(gossip.mesh.Mesh) if callable(vars(gossip.mesh.Mesh)[name])
        }
        assert not methods & vars(mesh.mesh).keys()
        assert mesh.mesh.me.member == machine.engine.replica_id


@pytest.mark.parametrize("kind", MESHES)
def test_machines_find_each_other_and_replicate_a_write(kind: str) -> None:
    world = world_of(5, kind)
    sealed = [mesh_of(machine).ring is not None for machine in world.machines.values()]
    assert set(sealed) == {MESHES[kind].sealed}
    for name in world.machines:
        assert shown(world, name) == {m: State.ALIVE for m in world.machines if m != name}
    assert all(machine.replica.writable for machine in world.machines.values())
    world.run(5)
    assert world.converged()


def test_restarted_machines_find_each_other_without_seeds() -> None:
    world = world_of(4)
    world.run(2)
    before = {name: mesh_of(m).mesh.me for name, m in world.machines.items()}
    for machine in world.machines.values():
        machine.crash(silent=True)
        machine.seeds = []
    for machine in world.machines.values():
        machine.start()
    await_mesh(world)
    for name, machine in world.machines.items():
        me = mesh_of(machine).mesh.me
        assert me.member == before[name].member
        assert me.generation == before[name].generation + 1


def test_stopped_machine_departs_but_crashed_one_does_not() -> None:
    world = world_of(3)
    world.machines["m2"].stop()
    world.run(2)
    assert shown(world, "m0")["m2"] is State.LEFT
    world.machines["m1"].crash()
    world.run(1)
    assert shown(world, "m0")["m1"] is not State.LEFT
    assert mesh_converged(world) is False


def test_mesh_detects_a_cut_and_converges_after_healing() -> None:
    world = world_of(3)
    world.network.cut(["m0"], ["m1", "m2"])
    world.run(30)
    assert shown(world, "m0")["m2"] is State.DEAD
    assert not mesh_converged(world)
    with pytest.raises(LivenessViolation, match="mesh_convergence"):
        await_mesh(world)
    world.network.heal(["m0"], ["m1", "m2"])
    assert await_mesh(world) < 60


def test_paused_process_buffers_a_limited_number_of_datagrams() -> None:
    world = world_of(2)
    machine = world.machines["m1"]
    machine.pause()
    for number in range(1_000):
        machine.datagram("m0", b"noise %d" % number)
    assert len(machine._waiting) < 300
    machine.resume()
    refused = mesh_of(machine).mesh.counters
    assert 200 < sum(count for name, count in refused.items() if "refused" in name) < 300


def test_stage_configures_the_kind_of_mesh() -> None:
    stage = SimulatedStage(1)
    stage.regions("eu-west", machines=2, by="swift")
    with pytest.raises(BadPlan):
        stage.regions("us-east")
    with pytest.raises(BadPlan):
        SimulatedStage(1).regions("us-east", by="carrier pigeon")
    stage.start()
    assert stage.gather() >= 0
    assert stage.shown("eu-west-1") == ["eu-west-2"]


# ---------------------------------------------------------------------- exchanges


class Asked:
    """Records the results of exchanges."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.came: list[tuple[bytes | None, bool, float]] = []

    def ask(self, there: str, frame: bytes = b"?", timeout_us: int = 5_000_000) -> None:
        seal = StreamSeal(LABEL, None, bytes(SALT_BYTES), initiator=True)
        exchange = Exchange(self.world.network, "m0", there, seal, self._told)
        exchange.begin(frame, timeout_us)

    def _told(self, answer: bytes | None, refused: bool) -> None:
        self.came.append((answer, refused, self.world.elapsed_s))


def answering(monkeypatch: pytest.MonkeyPatch) -> World:
    world = world_of(2)
    monkeypatch.setattr(Machine, "asked", lambda self, exchange, frame: exchange.answer(frame * 2))
    return world


def test_exchange_is_answered_once(monkeypatch: pytest.MonkeyPatch) -> None:
    world = answering(monkeypatch)
    asked = Asked(world)
    asked.ask("m1")
    world.run(20)
    assert [told[:2] for told in asked.came] == [(b"??", False)]


def test_host_without_process_refuses_exchange_but_dark_host_is_silent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = answering(monkeypatch)
    asked = Asked(world)
    world.machines["m1"].crash()
    began_s = world.elapsed_s
    asked.ask("m1")
    world.run(20)
    assert asked.came[0][:2] == (None, True)
    assert asked.came[0][2] - began_s < 1
    world.machines["m1"].start()
    world.machines["m1"].crash(silent=True)
    began_s = world.elapsed_s
    asked.ask("m1")
    asked.ask("nowhere")
    world.run(20)
    assert [told[:2] for told in asked.came[1:]] == [(None, False)] * 2
    assert asked.came[1][2] - began_s == pytest.approx(5)


def test_short_cut_delays_exchange_but_long_cut_ends_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = answering(monkeypatch)
    asked = Asked(world)
    for cut_s, answer in ((2, b"??"), (10, None)):
        world.network.cut(["m0"], ["m1"])
        asked.ask("m1")
        world.after(cut_s, world.network.heal, ["m0"], ["m1"])
        world.run(20)
        assert asked.came.pop()[0] == answer
    assert not asked.came


def test_corrupted_exchange_fails_without_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    world = answering(monkeypatch)
    asked = Asked(world)
    for link in (world.network.link("m0", "m1"), world.network.link("m1", "m0")):
        link.corrupt = 0.5
    for number in range(60):
        asked.ask("m1", b"%d" % number)
    world.run(20)
    answers = [told[0] for told in asked.came]
    assert len(answers) == 60
    assert 0 < answers.count(None) < 60
    assert {one for one in answers if one} <= {b"%d" % number * 2 for number in range(60)}


def answering_over_thin_link(monkeypatch: pytest.MonkeyPatch) -> World:
    world = answering(monkeypatch)
    for link in (world.network.link("m0", "m1"), world.network.link("m1", "m0")):
        link.has_congestion, link.bytes_per_s = True, 3_000
    return world


def test_exchange_over_thin_link_repairs_the_drops_of_the_queue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = answering_over_thin_link(monkeypatch)
    asked, began_s, frame = Asked(world), world.elapsed_s, bytes(range(256)) * 40
    asked.ask("m1", frame, 60_000_000)
    world.run(70)
    ((answer, refused, at_s),) = asked.came
    assert (answer, refused) == (frame * 2, False)
    assert at_s - began_s > 3 * len(frame) / 3_000


@pytest.mark.parametrize(("is_dark", "refused"), [(False, True), (True, False)])
def test_exchange_over_thin_link_is_refused_only_by_a_running_host(
    monkeypatch: pytest.MonkeyPatch, is_dark: bool, refused: bool
) -> None:
    world = answering_over_thin_link(monkeypatch)
    asked = Asked(world)
    world.machines["m1"].crash(silent=is_dark)
    asked.ask("m1")
    world.run(20)
    assert [told[:2] for told in asked.came] == [(None, refused)]


def test_exchange_over_thin_link_ends_at_once_when_its_request_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = answering_over_thin_link(monkeypatch)
    monkeypatch.setattr(Machine, "asked", lambda self, exchange, frame: exchange.refuse())
    asked = Asked(world)
    asked.ask("m1", timeout_us=60_000_000)
    world.run(5)
    assert [told[:2] for told in asked.came] == [(None, False)]


def test_machine_keeps_its_pause_before_it_dials_over_a_thin_link_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = answering_over_thin_link(monkeypatch)
    world.network.cut(["m0"], ["m1"])
    machine, dialled = world.machines["m0"], []
    monkeypatch.setattr(machine, "_seeks", lambda _: True)
    monkeypatch.setattr(machine, "_has_stream", lambda _: False)

    def refuse(here: str, _there: str, refused: Callable[[], None]) -> None:
        dialled.append(here)
        world.after(0, refused)

    monkeypatch.setattr(world.network, "connect", refuse)
    for _ in range(100):
        machine.dial("m1")
        world.run(0.1)
    # Pauses that double from a quarter of a second fill ten seconds after six or seven attempts.
    assert 6 <= dialled.count("m0") <= 7


def test_mesh_addresses_map_to_machine_names() -> None:
    assert name_of(address_of("eu-west-2")) == "eu-west-2"
