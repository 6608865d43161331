"""Lists the calls of a memory that become OpenTelemetry spans, and describes writes for them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

from crdtmem.common.telemetry import memory_span, tracer, traces_reads
from crdtmem.crdt.batch import SpaceName
from crdtmem.replica.transaction import (
    Committed,
    Operation,
    PutRun,
    Transaction,
    WriteOptions,
)

READS: Final[Mapping[str, tuple[Callable[[Any], int], int | None]]] = {
    "read": (lambda reading: int(reading.exists), 1),
    "read_member": (lambda reading: len(reading.entries), 1),
    "read_updates": (lambda reading: int(reading.exists), 0),
    "read_log": (lambda page: len(page.value), 0),
    "get_many": (lambda values: len(values) - values.count(None), None),
    "find_facts": (lambda page: len(page.facts), None),
    "recall": (lambda page: len(page.hits), None),
}
"""For each traced read: a function that counts its results, and the position of its key.

The position counts the arguments after the space; it is ``None`` for a read without a key.
"""

_DELETIONS: Final = frozenset({"clear", "delete", "discard", "remove"})


def trace_calls(memory: Any) -> None:
    """Record each read and commit of an embedded memory as a span, from now on."""
    commit: Callable[[Transaction, WriteOptions], Awaitable[Committed]] = memory._commit

    async def traced_commit(transaction: Transaction, options: WriteOptions) -> Committed:
        if (tracing := tracer()) is None:
            return await commit(transaction, options)
        with memory_span(tracing, *summary_of(transaction)):
            return await commit(transaction, options)

    memory.traces, memory._commit, memory._peek = True, traced_commit, None
    for name, counting in READS.items():
        method = traces_reads(*counting)(getattr(type(memory), name))
        setattr(memory, name, partial(method, memory))


def summary_of(transaction: Transaction) -> tuple[str, SpaceName, str | None, int]:
    """Return the attributes of a transaction's span: operation, space, key and number of keys.

    With several spaces the space is empty; with several keys the key is ``None``.
    """
    steps = transaction.writes
    keys = [
        key for step in steps for key in (step.keys if isinstance(step, PutRun) else [step.key])
    ]
    spaces = {step.space for step in steps}
    named = [step for step in steps if isinstance(step, Operation)]
    operation = "update"
    if named and len(named) == len(steps):
        if all(step.name in _DELETIONS for step in named):
            operation = "delete"
        elif all(step.options and step.options.observed == frozenset() for step in named):
            # An empty observation is the condition that the place is empty.
            operation = "create"
    space = spaces.pop() if len(spaces) == 1 else ()
    return operation, space, keys[0] if len(keys) == 1 else None, len(keys)
