"""When a replica has held its cluster's state, and may be read."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.engines import EngineNode, World

KEYS = 60
WRITES_US = 100_000


def waits(node: EngineNode) -> bool:
    return node.engine.membership.state_wait.is_waiting


def joined_while_written(world: World) -> tuple[EngineNode, EngineNode]:
    """Return a member that is written to all the time, and a newcomer with a slow disk."""
    member, newcomer = world.node("member", peers=0).start(), world.node("newcomer")

    def write(number: int) -> None:
        member.operate("register", f"key-{number}", "set", number)
        world.later(WRITES_US, partial(write, number + 1))

    write(0)
    world.spend(1)
    newcomer.disk_us = 3_000_000
    newcomer.start()
    world.link(newcomer, member)
    return member, newcomer


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(8))
def test_newcomer_is_read_only_with_all_keys_whenever_it_crashes(seed: int) -> None:
    world = World(seed)
    member, newcomer = world.node("member", peers=0).start(), world.node("newcomer")
    for number in range(KEYS):
        member.put(f"key-{number}", number)
    newcomer.start()
    world.link(newcomer, member)
    crashes = 0
    while waits(newcomer):
        assert world.step()
        if crashes < 5 and not world.random.randrange(20):
            crashes += 1
            newcomer.kill()
            newcomer.start()
            world.link(newcomer, member)
    assert [newcomer.get(f"key-{number}") for number in range(KEYS)] == [*range(KEYS)]
    newcomer.kill()
    assert not waits(newcomer.start())


def test_newcomer_also_waits_for_what_was_written_during_the_transfer() -> None:
    world = World()
    member, newcomer = joined_while_written(world)
    world.until(lambda: newcomer.engine.epoch.is_member, "admission")
    held = member.engine.state.vector.copy()
    assert waits(newcomer)
    world.until(lambda: not waits(newcomer), "state")
    late = held[member.id] - newcomer.engine.state.vector[member.id]
    # Members acknowledge several times a second.
    assert late * WRITES_US < 500_000


def test_newcomer_that_loses_its_peers_after_its_admission_is_read() -> None:
    world = World()
    _, newcomer = joined_while_written(world)
    world.until(lambda: newcomer.engine.epoch.is_member, "admission")
    world.cut(newcomer)
    assert waits(newcomer)
    world.until(lambda: not waits(newcomer), "end of the wait", limit_s=11)
    assert newcomer.get("key-0") == 0
