"""Finds what a write with ``observed`` has read, if another write has replaced that since.

Such a write is an edit of the entries that it names, and merges with the newer value only if its
marks follow theirs. The replica refuses it while it lacks them. They are then read from the log,
and the write is queued once more; if the log lacks them too, the refusal reaches the caller.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from crdtmem.crdt.datatypes.codes import MAP, REGISTER
from crdtmem.crdt.entries import Entry, Field, as_siblings
from crdtmem.errors import ConditionFailed, CrdtmemError
from crdtmem.memory.memory_parts import MemoryParts
from crdtmem.replica.staging.edits import READ_IS_GONE
from crdtmem.replica.transaction import Operation, Transaction

_MOST_DOTS: Final = 256
"""The most replaced entries of one key that are read from the log for a write."""


class ObservedWrite:
    """Stands for the ticket of a transaction with ``observed`` during its first attempt."""

    def __init__(
        self,
        memory: MemoryParts,
        transaction: Transaction,
        ticket: Any,
        queue: Callable[[Any], object],
    ) -> None:
        """``queue`` queues the transaction with a ticket."""
        self._memory, self._transaction = memory, transaction
        self._ticket, self._queue = ticket, queue
        self.done, self.set_result = ticket.done, ticket.set_result
        transaction.read_entries = {}

    def set_exception(self, error: BaseException) -> None:
        """Answer the ticket with an error, unless a second attempt can avoid that."""
        if isinstance(error, ConditionFailed) and error.details.get(READ_IS_GONE):
            self._memory.runtime.spawn(self._try_again(error))
        else:
            self._ticket.set_exception(error)

    async def _try_again(self, refusal: CrdtmemError) -> None:
        error: CrdtmemError | None = refusal
        try:
            for step in self._transaction.steps:
                if isinstance(step, Operation) and step.datatype in (REGISTER, MAP):
                    await self._find_entries(step)
            self._memory.runtime.check_open()
            self._queue(self._ticket)
            error = None
        except CrdtmemError as failure:
            error = failure
        finally:
            # A memory that closes cancels this task.
            if error is not None and not self._ticket.done():
                self._ticket.set_exception(error)

    async def _find_entries(self, step: Operation) -> None:
        """Note the entries that an operation has observed, if all of them are still known."""
        if step.options is None or not step.options.observed:
            return
        replica, place = self._memory.runtime.engine.replica, (step.space, step.datatype, step.key)
        observed, held = (
            replica.superseded.renewed(step.options.observed),
            replica.views.slot(*place),
        )
        slots = (held or {}).items() if step.datatype == MAP else [(None, held)]
        entries: list[tuple[Field | None, Entry]] = [
            (field, entry)
            for field, slot in slots
            for entry in as_siblings(slot)
            if entry[0] in observed
        ]
        if len(replaced := observed - {entry[0] for _, entry in entries}) <= _MOST_DOTS:
            entries += await self._memory.histories.entries(*place, replaced)
        if len(entries) == len(observed):
            assert self._transaction.read_entries is not None
            self._transaction.read_entries.setdefault(place, []).extend(entries)
