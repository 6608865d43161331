"""Queues requests to the deciding replica of an engine."""

from __future__ import annotations

from typing import Any

from crdtmem.crdt.entries import SUBJECTS
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.replica.transaction import Operation, Transaction
from tests.support.engines import EngineNode


def queue_set(node: EngineNode, space: Any, key: str, value: Any, *about: str) -> object:
    """Queue the write of a register; return its ticket."""
    transaction, ticket = Transaction(metadata={SUBJECTS: about} if about else {}), object()
    transaction.add(Operation(space, 1, key, "set", (value,)))
    node.run(node.engine.submit(ticket, transaction.finalize(DEFAULT_LIMITS), node.world.now_us))
    return ticket
