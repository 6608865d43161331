"""Tests the checker ``departures``."""

from __future__ import annotations

from collections import Counter
from random import Random
from types import SimpleNamespace
from typing import cast

import pytest

from gossip.effects import MemberChanged
from gossip.messages import Profile, Record, State
from simulations.checkers.mesh import Departures
from simulations.errors import SafetyViolation
from simulations.ground_truth import History
from simulations.node import Machine
from simulations.world import World


def _record(member: int, generation: int) -> Record:
    return Record(member, generation, 0, Profile(f"n{member}", "eu", f"10.0.0.{member}:7"))


def _machine(member: int, generation: int = 1) -> Machine:
    me = _record(member, generation)
    return cast(
        "Machine",
        SimpleNamespace(name=f"m{member}", mesh=SimpleNamespace(mesh=SimpleNamespace(me=me))),
    )


class _Watched:
    """The checker with two machines: machine 1 observes machine 2."""

    def __init__(self) -> None:
        kernel = SimpleNamespace(random=lambda _name: Random(1), elapsed_us=0)
        world = SimpleNamespace(kernel=kernel, reached=Counter())
        history = SimpleNamespace(copied=set(), harms={})
        self.checker = Departures(cast("World", world), cast("History", history))
        self.here = _machine(1)
        self.checker.meshed(self.here)

    def runs(self, generation: int) -> None:
        self.checker.meshed(_machine(2, generation))

    def leaves(self, generation: int) -> None:
        self.checker.left(_machine(2, generation))

    def sees(self, generation: int, state: State, *, gone: bool = False) -> None:
        change = MemberChanged(_record(2, generation), state, None, gone=gone)
        self.checker.member_changed(self.here, change)


def test_later_generation_is_accepted_although_it_has_departed_too() -> None:
    """The mesh cannot know that yet: the second departure is still in transit.

    Found by the world ``leaving`` with seed 9, and by the random plans 967 and 1783.
    """
    watched = _Watched()
    watched.runs(1)
    watched.sees(1, State.ALIVE)
    watched.leaves(1)
    watched.sees(1, State.LEFT)
    watched.runs(2)
    watched.leaves(2)
    watched.sees(2, State.ALIVE)
    watched.sees(2, State.LEFT)
    with pytest.raises(SafetyViolation, match="in generation 2 has departed"):
        watched.sees(2, State.SUSPECT)


def test_generation_before_the_departed_one_must_not_return() -> None:
    watched = _Watched()
    for generation in (1, 2):
        watched.runs(generation)
        watched.leaves(generation)
    watched.sees(2, State.LEFT)
    with pytest.raises(SafetyViolation, match="in generation 1 has departed"):
        watched.sees(1, State.ALIVE)


def test_departed_generation_must_not_return_after_a_later_one() -> None:
    watched = _Watched()
    for generation in (1, 2):
        watched.runs(generation)
        watched.leaves(generation)
    watched.sees(1, State.LEFT)
    watched.sees(2, State.ALIVE)
    watched.sees(2, State.DEAD)
    with pytest.raises(SafetyViolation, match="in generation 1 has departed"):
        watched.sees(1, State.ALIVE)


def test_removed_member_or_restarted_observer_may_list_it_again() -> None:
    watched = _Watched()
    watched.runs(1)
    watched.leaves(1)
    watched.sees(1, State.LEFT)
    watched.sees(1, State.LEFT, gone=True)
    watched.sees(1, State.ALIVE)
    watched.sees(1, State.LEFT)
    watched.checker.meshed(watched.here)
    watched.sees(1, State.ALIVE)


def test_member_that_never_departed_must_not_be_listed_as_departed() -> None:
    watched = _Watched()
    watched.runs(1)
    with pytest.raises(SafetyViolation, match="has not left the mesh"):
        watched.sees(1, State.LEFT)
