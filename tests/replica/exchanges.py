"""Replicas that share a policy and a clock, and exchange their writes."""

from __future__ import annotations

from typing import Any

from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_key
from tests.support.kernel_node import NOW_US, SPACE, KernelNode, operation, settle


def at(time_us: int, *nodes: KernelNode) -> None:
    """Set the clocks of nodes to a number of microseconds after the start."""
    for node in nodes:
        node.now_us = NOW_US + time_us


def expire(*nodes: KernelNode) -> None:
    """Let the nodes remove what has expired, and exchange that."""
    for node in nodes:
        node.apply(node.replica.handle_timeout(node.now_us))
        node.run()
    settle(*nodes)


def fleet(size: int, resolver: str = "merge") -> list[KernelNode]:
    """Return nodes that share a policy with this resolver."""
    nodes = [KernelNode(number) for number in range(1, size + 1)]
    value = Policy(resolver=resolver).as_value()
    nodes[0].commit(operation("register", policy_key(SPACE), "set", value, space=SYSTEM_SPACE))
    for node in nodes[1:]:
        node.join(nodes[0])
    return nodes


def exchange(nodes: list[KernelNode]) -> None:
    """Let every node join what the others wrote."""
    for node in nodes:
        node.join(*[other for other in nodes if other is not node])


def change(node: KernelNode, names: str, value: dict[str, Any]) -> None:
    """Change some names of the record ``k``."""
    node.commit(operation("register", "k", "change", list(names), value))
