"""Stages writes on one replica, and reads the deltas and figures that they leave."""

from __future__ import annotations

from typing import Any

from crdtmem.crdt.batch import Batch, decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.entries import as_siblings
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_key
from crdtmem.errors import CrdtmemError
from crdtmem.replica.staging.put_group import PutGroup
from crdtmem.replica.staging.single import Put
from crdtmem.replica.transaction import Committed
from crdtmem.runtime.executor import answer
from tests.support.kernel_node import REGISTER, SPACE, KernelNode, operation


def entries(node: KernelNode) -> dict[Any, Any]:
    return {
        (table.space, table.datatype, key, field, entry[0]): entry[1]
        for table, key, field, entry in node.replica.state.entries()
    }


def decoded(batch: Batch) -> list[Any]:
    again = decode_batch(batch.data, known_fields=NESTED)
    return [delta for segment in again.segments for delta in segment.deltas()]


class Caller:
    """The ticket of one write."""

    def __init__(self) -> None:
        self.outcome: Any = None

    def done(self) -> bool:
        return self.outcome is not None

    def set_result(self, committed: Committed) -> None:
        self.outcome = committed.first

    def set_exception(self, error: CrdtmemError) -> None:
        self.outcome = error.code


def answer_all(callers: list[Caller], committed: Committed) -> None:
    for dot, caller in enumerate(callers, committed.first):
        caller.outcome = dot


def submit(node: KernelNode, writes: list[Put]) -> list[Caller]:
    """Queue writes as one group; return their tickets."""
    group = PutGroup(answer_all, DEFAULT_LIMITS, 1_000)
    callers = [Caller() for _ in writes]
    for caller, write in zip(callers, writes, strict=True):
        group.join(caller, write)
    node.apply(node.replica.submit(group, group, node.now_us))
    return callers


def finish(node: KernelNode, *, fails: bool = False) -> None:
    """Stage and commit what is queued, and answer the callers."""
    if fails:
        node.stage()
        node.fail()
    node.run()
    for reply in node.replies.values():
        if not isinstance(reply.ticket, int):
            answer(reply)


def put(key: str, value: Any, identity: bytes | None = None, space: Any = SPACE) -> Put:
    return space, REGISTER, key, value, 20, "", 0, identity


def content(node: KernelNode) -> list[Any]:
    """Return all deltas that a node wrote, as other nodes read them, and their metadata."""
    batches = [decode_batch(batch.data, known_fields=NESTED) for batch in node.written]
    return [
        (segment.space, delta, segment.stamp.author, segment.stamp.trust, segment.stamp.metadata)
        for batch in batches
        for segment in batch.segments
        for delta in segment.deltas()
    ]


def set_policy(node: KernelNode, space: Any = SPACE, **fields: Any) -> None:
    value = Policy(**fields).as_value()
    node.commit(operation("register", policy_key(space), "set", value, space=SYSTEM_SPACE))


def figures(node: KernelNode, space: Any = SPACE) -> tuple[int, int]:
    """Count what a space holds, the slow way."""
    tables = [table for table in node.replica.state.tables.values() if table.space == space]
    entries = sum(len(as_siblings(slot)) for table in tables for _, _, slot in table.places())
    return sum(len(table.slots) for table in tables), entries
