"""Remembers what a graph's node has read of a store's items, for the rest of its step.

LangGraph's interface passes no version along when a value is read, changed and put back. Within a
step, a put is therefore taken as a change to the value that the node has read, so the changes of
parallel nodes stay. The put becomes the base of the next one, which can thus take it back. Nothing
is carried into a step or out of it, and outside a graph a put replaces the item.

The tasks and threads of one step, such as parallel tool calls, each have their own record. One
that has not read an item uses the record of the task that started it. Its reads and puts also
renew that record, and so do those of a subgraph, because they are the starting task's own work.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterable, Sequence
from contextvars import ContextVar
from typing import Any, Final, NamedTuple
from weakref import ref

from langchain_core.runnables.config import var_child_runnable_config

from crdtmem.crdt.batch import SpaceKey

SHOWN_AT_MOST: Final = 256
"""Most items that are remembered for a task; the one that was shown first is forgotten first."""

_RECORDS_AT_MOST: Final = 8
"""Most records that a task reaches: its own, and those of the tasks that have started it."""

_STEP: Final = "__pregel_scratchpad"
"""The name in a config of an object that LangGraph makes for each step of each node."""


class _Record(NamedTuple):
    step: object
    caller: ref[Any]
    values: dict[tuple[int, SpaceKey], dict[str, Any] | None]


_RECORDS: Final[ContextVar[tuple[_Record, ...]]] = ContextVar("crdtmem_shown", default=())
_lock: Final = threading.Lock()


class Shown:
    """The values that one task or thread has last read or put of the items of one store."""

    def __init__(self, store: int, records: Sequence[_Record]) -> None:
        """Take the task's own record first; none outside a graph."""
        self._store = store
        self._records = records

    def note(self, place: SpaceKey, value: dict[str, Any] | None) -> None:
        """Remember a value that was read, and must not change later; ``None`` for no item."""
        if not self._records:
            return
        name, own = (self._store, place), self._records[0].values
        with _lock:
            own.pop(name, None)
            own[name] = value
            if len(own) > SHOWN_AT_MOST:
                del own[next(iter(own))]
        self.renew(place, value)

    def renew(self, place: SpaceKey, value: dict[str, Any] | None) -> None:
        """Remember a value that was put, in each record that has the item."""
        name = self._store, place
        with _lock:
            for record in self._records:
                if name in record.values:
                    record.values[name] = value

    def remembered(self, places: Iterable[SpaceKey]) -> list[SpaceKey]:
        """Return the places that ``renew`` would change."""
        with _lock:
            held = {name for record in self._records for name in record.values}
        return [place for place in places if (self._store, place) in held] if held else []

    def find(self, places: Iterable[SpaceKey]) -> dict[SpaceKey, dict[str, Any] | None]:
        """Return the values of the items that were shown in this step, ``None`` for no item."""
        of_step = [one.values for one in self._records if one.step is self._records[0].step]
        with _lock:
            held = {name: value for values in of_step[::-1] for name, value in values.items()}
        named = [(self._store, place) for place in places] if held else []
        return {name[1]: held[name] for name in named if name in held}


def shown_here(store: int) -> Shown:
    """Return what the running task, or else this thread, was shown; ``store`` numbers the store."""
    step = (var_child_runnable_config.get() or {}).get("configurable", {}).get(_STEP)
    if step is None:
        return Shown(store, ())
    try:
        caller: Any = asyncio.current_task()
    except RuntimeError:
        caller = None
    caller = caller or threading.current_thread()
    records = _RECORDS.get()
    if not records or records[0].step is not step or records[0].caller() is not caller:
        records = (_Record(step, ref(caller), {}), *records[: _RECORDS_AT_MOST - 1])
        _RECORDS.set(records)
    return Shown(store, records)
