"""The rules of membership hold on random schedules, and the schedules find each broken rule."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.membership.eviction import Evictions
from crdtmem.membership.eviction_votes import Promise, find_verdicts
from crdtmem.membership.members import Epoch
from tests.membership.world import ACTIONS, Step, Violation, World
from tests.support.depth import deep, examples
from tests.support.stepped_cluster import Cluster, Node, act

STEPS = st.builds(
    Step,
    st.integers(0, 6),
    st.sampled_from((*ACTIONS, "admit", "evict")),
    st.integers(0, 6),
    st.integers(0, 63),
)


def schedule(seed: int, length: int = 120) -> list[Step]:
    """Return a random schedule with some admissions and evictions."""
    random = Random(seed)
    actions = (*ACTIONS, *ACTIONS, *ACTIONS, "admit", "evict")
    return [
        Step(random.randrange(7), random.choice(actions), random.randrange(7), random.randrange(64))
        for _ in range(length)
    ]


def run(seed: int, node: type[Node] = Node) -> World:
    world = World(node=node)
    world.run(schedule(seed))
    world.converge()
    return world


@settings(
    max_examples=examples(60),
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)
@given(st.lists(STEPS, max_size=60))
def test_rules_hold_on_random_schedules(steps: list[Step]) -> None:
    world = World("abc")
    world.run(steps)
    world.converge()


@pytest.mark.deep
def test_rules_hold_on_long_schedules() -> None:
    settled = collected = 0
    for seed in range(25):
        world = run(seed)
        settled += any(node.epoch.settled for node in world.nodes)
        collected += any(node.collected for node in world.nodes)
    # Enough schedules contain final evictions and collections.
    assert settled >= 10
    assert collected >= 10


@pytest.mark.deep
def test_rules_hold_on_many_long_schedules() -> None:
    for seed in range(1_000, 1_000 + deep(40, usually=15)):
        run(seed)


# ---------------------------------------------------------------------------- broken rules


class ForgetsOwnPart(Epoch):
    """Counts an acknowledgement before its sender's own deltas have arrived."""

    def counted(self, replica: int, own_vector: VersionVector) -> VersionVector:
        return own_vector if replica == self.own else self.acknowledged(replica)


class ForgetsLeavers(Epoch):
    """Stops waiting for a member as soon as it has promised to evict it."""

    @property
    def members(self) -> frozenset[int]:
        return super().members - self.leaving


class ForgetsNewcomers(Epoch):
    """Waits for the first three members only."""

    @property
    def members(self) -> frozenset[int]:
        return frozenset(sorted(super().members)[:3])


class TakesFromTheEvicted(Evictions):
    """Promises an eviction, and still takes deltas from the evicted replica."""

    def _limits(
        self, epoch: Epoch, evicted: frozenset[int], vector: VersionVector
    ) -> dict[int, int]:
        return {}


class TakesNothingMore(Evictions):
    """Takes no more deltas of the evicted replica, not even those that survivors hold."""

    def _limits(
        self, epoch: Epoch, evicted: frozenset[int], vector: VersionVector
    ) -> dict[int, int]:
        limits = super()._limits(epoch, evicted, vector)
        own = self.promises.get(self.own)
        known = {} if own is None else own.taken
        decided = {replica for verdict in self.verdicts for replica in verdict.evicted}
        return {r: last if r in decided else known.get(r, last) for r, last in limits.items()}


class AsksOnlyFounders(Evictions):
    """Decides without the newcomers that a survivor names."""

    def refresh(self, state: State) -> None:
        super().refresh(state)
        founders = frozenset(range(0x100, 0x104))
        narrow = {
            author: Promise(
                author,
                promise.taken,
                promise.members & founders,
                promise.established & founders,
                promise.settled,
                promise.forced,
                promise.order,
                promise.dot,
            )
            for author, promise in self.promises.items()
        }
        self.verdicts = list(find_verdicts(narrow))


def node_with(make: Callable[[Node], None]) -> type[Node]:
    class Broken(Node):
        def compose(self) -> None:
            super().compose()
            make(self)

    return Broken


def _epoch(kind: type[Epoch]) -> type[Node]:
    return node_with(lambda node: setattr(node, "epoch", kind(node.id)))


def _evictions(kind: type[Evictions]) -> type[Node]:
    return node_with(lambda node: setattr(node, "evictions", kind(node.id)))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("node", "likely"),
    [
        pytest.param(_epoch(ForgetsOwnPart), 0, id="forgets own part"),
        pytest.param(_epoch(ForgetsLeavers), 1, id="forgets leavers"),
        pytest.param(_epoch(ForgetsNewcomers), 0, id="forgets newcomers"),
        pytest.param(_evictions(TakesFromTheEvicted), 0, id="takes from the evicted"),
        pytest.param(_evictions(AsksOnlyFounders), 14, id="asks only founders"),
    ],
)
def test_schedules_find_each_broken_rule(node: type[Node], likely: int) -> None:
    # The first seed is one that is known to find the defect, which saves time.
    for seed in (likely, *range(400)):
        try:
            run(seed, node)
        except Violation:
            return
    pytest.fail("no schedule shows the harm")


def test_eviction_is_final_only_after_survivors_exchange_deltas() -> None:
    """A promise depends on the deltas that its author held, so survivors must take these."""
    for node, is_final in ((Node, True), (_evictions(TakesNothingMore), False)):
        cluster = Cluster("abc", node)
        a, b, c = cluster["a"], cluster["b"], cluster["c"]
        c.write(act("counter", "n", "increment"))
        b.pull(c, c)
        a.evict(c)
        cluster.sync("ab")
        assert bool(a.epoch.settled) is is_final
