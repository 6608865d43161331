"""Puts a node in the test's process at its limit of RAM, without filling the RAM."""

from __future__ import annotations

from dataclasses import replace

from crdtmem.node.node import Node


def fill(node: Node, *, reserve_bytes: int | None = None) -> None:
    """Lower a node's limit below what it takes; ``reserve_bytes`` also shrinks its reserve."""
    admission = node.admission
    admission.bounds = replace(admission.bounds, memory_bytes=1)
    admission.note_memory(1 << 30)
    if reserve_bytes is not None:
        admission.reserve.size_bytes = reserve_bytes
