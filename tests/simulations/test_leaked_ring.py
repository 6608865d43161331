"""A leaked key ring is given up in a simulated world: members follow, its holder does not."""

from __future__ import annotations

import pytest

from gossip.errors import AuthenticationFailed
from gossip.wire.keyring import Keyring
from gossip.wire.sealed_streams import SALT_BYTES, StreamSeal
from simulations.cluster_setup import await_mesh
from simulations.mesh import LABEL
from simulations.world import World
from tests.simulations.mesh_worlds import mesh_of, world_of


def exchange(world: World, name: str, key: bytes) -> None:
    keys = mesh_of(world.machines[name]).keys
    assert keys is not None
    keys.exchange(key)


def ring_of(world: World, name: str) -> Keyring:
    ring = mesh_of(world.machines[name]).ring
    assert ring is not None
    return ring


def opens(world: World, name: str, leaked: Keyring) -> bool:
    """Return whether the holder of a ring can open a stream to a machine."""
    salt = bytes(SALT_BYTES)
    thief = StreamSeal(LABEL, leaked, salt, initiator=True)
    try:
        mesh_of(world.machines[name]).stream_seal(initiator=False).receive(thief.hello())
    except AuthenticationFailed:
        return False
    return True


@pytest.mark.parametrize("seed", range(1, 5))
def test_all_members_end_with_one_ring_after_a_cut_and_a_restart(seed: int) -> None:
    world = world_of(5, "swift sealed", seed)
    leaked = Keyring.load(ring_of(world, "m0").dump())
    assert opens(world, "m1", leaked)
    random = world.kernel.random("leak")
    cut, restarted = random.sample(["m1", "m2", "m3", "m4"], 2)
    others = [name for name in world.machines if name != cut]
    world.network.cut([cut], others)
    exchange(world, "m0", random.randbytes(32))
    world.run(random.random())
    world.machines[restarted].crash()
    world.run(5 * random.random())
    world.machines[restarted].start()
    world.run(30)
    assert ring_of(world, cut).ids == leaked.ids
    world.network.heal([cut], others)
    await_mesh(world)
    assert {ring_of(world, name).ids for name in world.machines} != {leaked.ids}
    assert not any(opens(world, name, leaked) for name in world.machines)


def test_two_exchanges_at_once_end_in_one_ring() -> None:
    world = world_of(4, "swift sealed")
    leaked = Keyring.load(ring_of(world, "m0").dump())
    exchange(world, "m0", b"a" * 32)
    exchange(world, "m1", b"b" * 32)
    world.run(10)
    assert len({ring_of(world, name).state_hash for name in world.machines}) == 1
    assert not any(opens(world, name, leaked) for name in world.machines)


def test_members_have_the_new_ring_within_ten_seconds() -> None:
    world = world_of(5, "swift sealed")
    exchange(world, "m3", b"a" * 32)
    world.run(10)
    assert {ring_of(world, name).ids for name in world.machines} == {ring_of(world, "m3").ids}


def test_key_exchange_completes_after_crash_and_restart_of_its_first_node() -> None:
    world = world_of(4, "swift sealed")
    leaked = Keyring.load(ring_of(world, "m0").dump())
    exchange(world, "m2", b"a" * 32)
    world.machines["m2"].crash()
    world.run(3)
    assert ring_of(world, "m0").ids == leaked.ids
    world.machines["m2"].start()
    await_mesh(world)
    assert not any(opens(world, name, leaked) for name in world.machines)
