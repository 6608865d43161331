"""Tells whether a simulated node has scrubbed an erasure from its store."""

from __future__ import annotations

from simulations.node import Machine


def has_scrubbed(machine: Machine) -> bool:
    executor = machine.executor
    assert executor is not None
    assert executor.checkpointer is not None
    return bool(machine.replica.erased.erasures) and not executor.checkpointer.has_to_scrub
