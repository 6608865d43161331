"""Eviction of the founder: it needs a majority of the members that the founder knows.

Members that were admitted without the founder's knowledge do not count, because the founder could
admit members on its side in the same way.
"""

from __future__ import annotations

import pytest

from crdtmem.errors import ConditionFailed
from tests.support.engines import EngineNode, World
from tests.support.seeds import seeds


def require_eviction(world: World, victim: int, survivors: list[EngineNode]) -> None:
    world.until(lambda: all(victim in node.engine.epoch.settled for node in survivors), "final cut")
    survivors[0].put("after", 1)
    world.until(lambda: all(node.get("after") == 1 for node in survivors), "the write")
    world.spend(10)
    for node in survivors:
        vector = node.engine.state.vector
        assert node.engine.epoch.stable_vector(vector) == vector


@pytest.mark.sampled
@pytest.mark.parametrize("names", ["abc", "abcd", "abcde"])
@pytest.mark.parametrize("seed", seeds(2, of=4))
def test_majority_evicts_dead_founder_without_force(seed: int, names: str) -> None:
    world = World(seed)
    a, *others = world.cluster(names)
    others[0].put("k", 1)
    world.spend(0.2)
    gone = a.id
    a.kill()
    others[-1].evict(gone)
    require_eviction(world, gone, others)


@pytest.mark.parametrize("seed", seeds(2, of=4))
def test_founder_is_evicted_after_restart_of_all_others(seed: int) -> None:
    world = World(seed)
    a, b, c = world.cluster("abc")
    world.spend(3)
    gone = a.id
    for node in (a, b, c):
        node.kill()
    for node in (b, c):
        node.start()
    world.link(c, b)
    world.settle()
    c.evict(gone)
    require_eviction(world, gone, [b, c])


@pytest.mark.parametrize("seed", seeds(2, of=4))
def test_founder_is_evicted_by_member_whose_admission_it_acknowledged(seed: int) -> None:
    world = World(seed)
    a, b = world.cluster("ab")
    c = world.node("c", peers=1).start()
    world.link(c, b)
    world.until(lambda: c.engine.replica.writable, "admission")
    world.until(lambda: c.id in a.engine.epoch.records, "news to the founder")
    world.spend(0.1)
    gone = a.id
    a.kill()
    # Its last acknowledgements are forwarded within seconds.
    world.spend(6)
    c.evict(gone)
    require_eviction(world, gone, [b, c])


def with_unknown_member(world: World) -> tuple[EngineNode, EngineNode, EngineNode]:
    """Return a founder and two members, the second of them admitted while the founder was away."""
    a, b = world.cluster("ab")
    world.cut(a)
    c = world.node("c", peers=1).start()
    world.link(c, b)
    world.until(lambda: c.engine.replica.writable, "admission")
    world.spend(3)
    return a, b, c


@pytest.mark.parametrize("proposer", [1, 2])
def test_founder_is_not_evicted_by_members_that_it_does_not_know(proposer: int) -> None:
    """Otherwise each side of a partition could admit a member, and evict the other side."""
    world = World(1)
    nodes = with_unknown_member(world)
    a = nodes[0]
    with pytest.raises(
        ConditionFailed, match=r"of the . members that every member knows, . would stay"
    ):
        nodes[proposer].evict(a.id)
    # The founder cannot evict them either, although it admits a member on its side.
    d = world.node("d", peers=1).start()
    world.link(d, a)
    world.until(lambda: d.engine.replica.writable, "admission")
    world.spend(3)
    with pytest.raises(
        ConditionFailed, match=r"of the . members that every member knows, . would stay"
    ):
        a.evict(nodes[1].id)


def test_unknown_members_evict_founder_by_force() -> None:
    world = World(1)
    a, b, c = with_unknown_member(world)
    gone = a.id
    a.kill()
    c.evict(gone, forced=True)
    require_eviction(world, gone, [b, c])


def test_founder_is_evicted_after_it_learned_of_new_member() -> None:
    world = World(1)
    a, b, c = with_unknown_member(world)
    world.link(b, a)
    world.settle()
    world.spend(3)
    gone = a.id
    a.kill()
    c.evict(gone)
    require_eviction(world, gone, [b, c])
