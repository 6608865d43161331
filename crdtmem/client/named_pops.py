"""Makes each ``pop`` of a client name its entry, so that all copies of a request remove the same.

The client first asks the node for an ``offer``, which writes nothing, and then pops that dot. If
another caller was quicker, the node refuses the transaction, and the client asks again. A caller
gets the log's last entry, unless it is known to compete with others: then the node offers each of
them another one.

A pop stays unnamed after another step of its transaction has changed the log.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from dataclasses import replace
from typing import Any, Final

from crdtmem.crdt.datatypes.log import MOST_OFFERED
from crdtmem.errors import ConditionFailed, CrdtmemError, Overloaded, Unreachable
from crdtmem.replica.transaction import (
    Committed,
    Operation,
    PutRun,
    Transaction,
    WriteOptions,
    is_plain_pop,
)

Send = Callable[[Transaction, WriteOptions], Awaitable[Committed]]

_MOST_ATTEMPTS: Final = 1_000


class NamedPops:
    """The pops of one client."""

    def __init__(self) -> None:
        # The keys that calls are popping, once for each call.
        self._under_way: dict[tuple[Any, ...], int] = {}

    async def commit(self, send: Send, wanted: Transaction, options: WriteOptions) -> Committed:
        """Commit a transaction that has pops."""
        logs = _pops_by_log(wanted.steps)
        if not logs:
            return await send(wanted, options)
        first = wanted.steps[logs[0][0]]
        assert isinstance(first, Operation)
        place = str(first.space), str(first.key)
        self._under_way[place] = self._under_way.get(place, 0) + 1
        try:
            for attempt in range(1, _MOST_ATTEMPTS + 1):
                apart = attempt > 1 or self._under_way[place] > 1
                try:
                    if done := await _attempt(send, wanted, options, logs, apart=apart):
                        return done
                except (ConditionFailed, Unreachable) as error:
                    if not _may_try_again(error, wanted):
                        raise
        finally:
            self._under_way[place] -= 1
            if not self._under_way[place]:
                del self._under_way[place]
        raise Overloaded(
            f"other callers have taken the entry of this pop {_MOST_ATTEMPTS:,} times",
            hint="pop again, or share the work by tasks or a consumer group",
        )


def _pops_by_log(steps: Sequence[PutRun | Operation]) -> list[list[int]]:
    """Return the indexes of the pops of each log, up to the first other step that changes it."""
    found: dict[str, list[int]] = {}
    changed: set[str] = set()
    for index, step in enumerate(steps):
        if isinstance(step, Operation):
            key = repr((step.space, step.datatype, step.key))
            if not is_plain_pop(step):
                changed.add(key)
            elif key not in changed:
                found.setdefault(key + repr(step.arguments), []).append(index)
    return [indexes for indexes in found.values() if len(indexes) <= MOST_OFFERED]


def _as(step: Any, name: str, *arguments: Any) -> Operation:
    """Return another operation on the log of a pop."""
    assert isinstance(step, Operation)
    if step.name == "apply":
        return replace(step, arguments=(*step.arguments[:2], name, *arguments))
    return replace(step, name=name, arguments=arguments)


def _refusal(error: CrdtmemError) -> BaseException | None:
    """Return a node's refusal, also if an earlier attempt at another node is in doubt."""
    return error.__cause__ if "refusal" in error.details else error


def _may_try_again(error: CrdtmemError, wanted: Transaction) -> bool:
    """Return whether a named entry was gone, and no attempt that is in doubt can change more."""
    refusal = _refusal(error)
    if not (isinstance(refusal, ConditionFailed) and "is_gone" in refusal.details):
        return False
    return refusal is error or _only_pops(wanted, 1)


def _only_pops(wanted: Transaction, number: int) -> bool:
    """Return whether a transaction is so many pops, and has no id that needs a record."""
    return wanted.operation_id is None and len(wanted.steps) == number


async def _attempt(
    send: Send, wanted: Transaction, options: WriteOptions, logs: list[list[int]], *, apart: bool
) -> Committed | None:
    """Ask for offers, and commit with their entries; return ``None`` if the offers were lost."""
    asking = Transaction(author=wanted.author, trust=wanted.trust)
    asking.steps += [_as(wanted.steps[at[0]], "offer", len(at), apart) for at in logs]
    try:
        offered = await send(asking, replace(options, durability="local"))
    except CrdtmemError as error:
        error.details.pop("operation_id", None)  # It is not that of the write.
        raise
    if offered.repeated:
        return None
    named, values = copy(wanted), dict[int, list[Any]]()
    named.steps = list(wanted.steps)
    for indexes, offers in zip(logs, offered.results, strict=True):
        for number, index in enumerate(indexes):
            dot, *values[index] = offers[number] if number < len(offers) else ("",)
            named.steps[index] = _as(wanted.steps[index], "pop", dot)
    is_known = _only_pops(wanted, len(values))
    results = [values[index] for index in sorted(values)]
    if is_known and not any(results):
        return replace(offered, results=results)
    committed = await send(named, options)
    return replace(committed, results=results) if is_known else committed
