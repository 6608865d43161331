"""Tests the rules of the checker ``semantics`` for registers, sets, flags and logs."""

from __future__ import annotations

from typing import Any

import pytest

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.entries import as_slot
from simulations.errors import SafetyViolation
from simulations.workloads.base import operation, write
from tests.simulations.small_worlds import SmallWorld, read

SPACE = ("s",)


def _race(kind: str, before: list[str], here: str, there: str, *arguments: Any) -> SmallWorld:
    """Return a world in which two disconnected machines changed one key."""
    small = SmallWorld(2, ["semantics"])
    for name in before:
        small.do(0, write(operation("s", kind, "k", name, *arguments)))
    small.settle()
    small.world.network.cut(["m0"], ["m1"])
    small.do(0, write(operation("s", kind, "k", here, *arguments)), client=1)
    small.do(1, write(operation("s", kind, "k", there, *arguments)), client=2)
    small.world.network.heal(["m0"], ["m1"])
    small.settle()
    return small


@pytest.mark.parametrize(
    ("kind", "add", "take", "stays"),
    [
        ("set", "add", "remove", True),
        ("set_remove_wins", "add", "remove", False),
        ("flag", "enable", "disable", True),
        ("flag_disable_wins", "enable", "disable", False),
    ],
)
def test_concurrent_addition_and_removal_follow_the_datatypes_rule(
    kind: str, add: str, take: str, *, stays: bool
) -> None:
    arguments = ["x"] if kind.startswith("set") else []
    small = _race(kind, [add], add, take, *arguments)
    value = small.do(0, read("s", kind, "k"), client=3).result.value
    assert bool(value) == stays
    small.checker.finished()
    _turn_over(small, kind)
    with pytest.raises(SafetyViolation, match="and must show"):
        small.checker.finished()


def _turn_over(small: SmallWorld, kind: str) -> None:
    """Swap present and absent elements in a state."""
    for machine in small.world.up():
        slots = machine.engine.state.table(SPACE, DATATYPES[kind].code).slots
        held = slots["k"]["x"] if kind.startswith("set") else slots["k"]
        (dot, _, stamp), *_ = held if type(held[0]) is tuple else [held]
        if kind.endswith("wins"):
            turned: Any = (dot, True, stamp)
        else:
            turned = None
        if kind.startswith("set"):
            slots["k"] = {"x": turned} if turned else {}
        elif turned:
            slots["k"] = turned
        else:
            del slots["k"]


@pytest.mark.parametrize("clear", ["clear", "delete"])
def test_clear_removes_present_elements_and_keeps_removals(clear: str) -> None:
    small = SmallWorld(2, ["semantics"])
    for name, element in (("add", "in"), ("remove", "out")):
        small.do(0, write(operation("s", "set_remove_wins", "k", name, element)))
    small.do(0, write(operation("s", "set_remove_wins", "k", clear)))
    small.do(0, write(operation("s", "set_remove_wins", "k", "add", "again")))
    call = small.do(0, read("s", "set_remove_wins", "k"))
    assert call.result.value == ["again"]
    small.settle()
    small.checker.finished()


def test_semantics_detects_lost_sibling() -> None:
    small = _race("register", [], "set", "set", "v")
    small.checker.finished()
    for machine in small.world.up():
        slots = machine.engine.state.table(SPACE, DATATYPES["register"].code).slots
        slots["k"] = as_slot([slots["k"][0]])
    with pytest.raises(SafetyViolation, match="must show"):
        small.checker.finished()


def test_semantics_detects_log_in_wrong_order() -> None:
    small = _race("log", ["append"], "append", "append", "entry")
    small.do(0, write(operation("s", "log", "k", "extend", ["a", "b"])), client=1)
    small.settle()
    small.checker.finished()
    for machine in small.world.up():
        fields = machine.engine.state.table(SPACE, DATATYPES["log"].code).slots["k"]
        first, *_, last = sorted(fields, key=lambda name: fields[name][2].order)
        (one, value, stamp), (two, other, later) = fields[first], fields[last]
        fields[first], fields[last] = (one, value, later), (two, other, stamp)
    with pytest.raises(SafetyViolation, match="must show"):
        small.checker.finished()


def test_append_written_twice_counts_once() -> None:
    small = SmallWorld(2, ["semantics"])
    small.world.network.cut(["m0"], ["m1"])
    machine = small.machine(0)
    machine.device.sync_us = 1
    machine.crash_after_effects = 1
    small.do(0, write(operation("s", "log", "k", "append", "once")))
    assert [call.outcome for call in small.history.calls] == ["unknown", "ok"]
    small.world.network.heal(["m0"], ["m1"])
    machine.start()
    small.settle()
    small.world.run(10)
    small.settle()
    assert small.do(1, read("s", "log", "k")).result.value == ["once"]
    small.checker.finished()
