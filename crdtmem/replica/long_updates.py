"""Splits an operation that writes many members of one key into several smaller ones.

The parts are staged one after the other in the same transaction, so they become visible together,
and an error in any of them refuses all. An operation with an ``Observed`` is not split: its
condition refers to the key before any of the writes.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from crdtmem.crdt.entries import ORIGIN
from crdtmem.crdt.slices import sliced
from crdtmem.replica.transaction import Operation, Options, PutRun, Transaction

_LONG: Final = 500
_LARGE: Final = 200
_WITH_MANY: Final = frozenset({"update", "extend", "_require"})


def is_large(transaction: Transaction) -> bool:
    """Return whether a transaction is staged in slices."""
    if transaction.weight > _LARGE:
        return True
    for step in transaction.steps:
        if type(step) is Operation and step.name in _WITH_MANY and takes_slices(step):
            return True
    return False


def takes_slices(step: Operation | PutRun) -> bool:
    """Return whether a step is staged in slices, because it writes or checks many members."""
    if type(step) is not Operation or step.name not in _WITH_MANY or not step.arguments:
        return False
    members = step.arguments[0]
    if type(members) is Operation:
        return True
    return type(members) in (list, tuple, dict) and len(members) > _LONG and _is_blind(step.options)


def _is_blind(options: Options | None) -> bool:
    if options is None:
        return True
    return options.observed is None and not options.conditional and ORIGIN not in options.metadata


def parts_of_update(operation: Operation, size: int) -> Iterator[Operation]:
    """Yield operations of ``size`` members each that together equal a long one."""
    members, *rest = operation.arguments
    if type(members) is dict:
        for items in sliced(members.items(), size):
            yield replace(operation, arguments=(dict(items), *rest))
    else:
        for elements in sliced(members, size):
            yield replace(operation, arguments=(elements, *rest))
