"""Measures what a memory holds on disk and in RAM, by kind, and when its disk will be full.

Most figures are counters that their owners keep anyway. Two need a walk: the unpacked tables,
and the files of recall. The more there are, the less often it is repeated, so the cost of measuring
does not grow with the memory.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter, deque
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from crdtmem.common.wall_clock import elapsed_us
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.policy import AUDIT_SPACE
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.table import State
from crdtmem.crdt.table_index import TASKS_LABEL
from crdtmem.crdt.units import DAY_US
from crdtmem.replica.packer import sampled_weight
from crdtmem.runtime.allowance import packing_status
from crdtmem.system.process import resident_bytes

if TYPE_CHECKING:
    from crdtmem.memory.memory import Memory

_REST_US: Final = 10_000
"""The pause after a walk, for each table or file: some hundred times what visiting it takes."""

_FEW: Final = 200
"""A walk over so many is repeated at each measurement."""

_TABLES_PER_SLICE: Final = 20
_TABLE_BYTES: Final = 1_200
"""The memory of a table without its entries, with the digest of its space. An emptied one stays."""

_SUMMARY_BYTES: Final = 1_800
"""What a packed table takes beyond that."""

_LEAST_SPAN_US: Final = 60_000_000
_TRANSIENT: Final = ("reusable", "write_ahead_log")
"""The kinds that say nothing about the growth of a store."""


class Growth:
    """The rate at which a size has grown within the last day. Times are monotonic."""

    def __init__(self) -> None:
        self._samples: deque[tuple[int, int]] = deque()
        self.bytes_per_day: int | None = None
        """Negative while the size shrinks; ``None`` within the first minute."""

    def note(self, size_bytes: int, now_us: int) -> None:
        """Add a sample, and compare the medians of the oldest and of the newest third.

        Medians pass over a short peak, such as a checkpoint that is being written.
        """
        samples = self._samples
        samples.append((now_us, size_bytes))
        while samples[0][0] < now_us - DAY_US:
            samples.popleft()
        if now_us - samples[0][0] < _LEAST_SPAN_US:
            self.bytes_per_day = None
            return
        held, third = list(samples), max(1, len(samples) // 3)
        # Imported late, since it would delay the start of a node.
        from statistics import median

        (early_us, early), (late_us, late) = (
            map(median, zip(*part, strict=True)) for part in (held[:third], held[-third:])
        )
        self.bytes_per_day = round((late - early) * DAY_US / (late_us - early_us))


class Footprint:
    """The latest figures of one memory. Belongs to the event loop."""

    def __init__(self, memory: Memory) -> None:
        self._memory = memory
        self._store: dict[str, int] = {}
        self._subjects_bytes = 0
        self._beside: dict[str, int] = {}
        self._tables = Counter[str]()
        self._walks_at_us = 0
        self._growth = Growth()
        self.free_bytes: int | None = None
        """The free space on the disk of the store, if that is known."""

    @property
    def store_bytes(self) -> int | None:
        """The size of the store; ``None`` before the first measurement."""
        return sum(self._store.values()) if self._store else None

    async def measure(self) -> None:
        """Measure again; a store that is broken keeps its last figures. Raises ``StoreError``."""
        memory, runtime = self._memory, self._memory.runtime
        if runtime.broken is not None or runtime.defect is not None:
            return
        store = runtime.store
        self._store, self._subjects_bytes = await runtime.in_store(
            lambda: (store.sizes(), store.read_events(lambda table: table.subjects_bytes))
        )
        began_us = elapsed_us()
        if began_us < self._walks_at_us:
            return
        state, files = memory.engine.state, 0
        self._tables = await memory.slicer.run(_unpacked_by_kind(state))
        if (path := store.beside("")) is not None:
            self._beside, files = await asyncio.to_thread(_files_beside, path)
        visited = state.packing.unpacked_tables + files
        self._walks_at_us = began_us + _REST_US * max(0, visited - _FEW)

    def note_growth(self) -> None:
        """Take the latest measurement as a sample of the growth; call it at a steady pace."""
        if self._store:
            held = [size for kind, size in self._disk().items() if kind not in _TRANSIENT]
            self._growth.note(sum(held), elapsed_us())

    def _disk(self) -> dict[str, int]:
        shelf_bytes = packing_status(self._memory.engine.state)["shelf_bytes"]
        return {**self._store, **self._beside, "shelf": shelf_bytes}

    def _ram(self) -> dict[str, int]:
        memory, engine = self._memory, self._memory.engine
        state = engine.state
        held = {
            "tables": self._tables["tables"],
            "spaces": _TABLE_BYTES * len(state.tables)
            + _SUMMARY_BYTES * state.packing.packed_tables,
            "tasks": self._tables["tasks"],
            "audit_log": self._tables["audit_log"],
            "operation_ids": engine.replica.operations.size_bytes + engine.retries.size_bytes,
            "recall_indexes": memory.recall_indexer.size_bytes,
            "recall_answers": memory.search_service.usage().size_bytes
            + memory.search_service.fact_cache.size_bytes,
            "event_subjects": self._subjects_bytes,
        }
        # The kinds of a node add up to the figure that its limit goes by.
        measured_bytes = 0 if memory.admission is None else memory.admission.memory_bytes
        total_bytes = measured_bytes or resident_bytes() or 0
        return {**held, "other": max(0, total_bytes - sum(held.values()))}

    def as_value(self) -> dict[str, Any]:
        """Return the figures as the status has them; ``docs/memory-use.md`` explains the kinds."""
        rate, days = self._growth.bytes_per_day, None
        if rate is not None and rate > 0 and self.free_bytes is not None:
            days = round((self.free_bytes + self._store.get("reusable", 0)) / rate, 2)
        return {
            "disk": self._disk(),
            "memory": self._ram(),
            "free_bytes": self.free_bytes,
            "growth_bytes_per_day": rate,
            "days_until_full": days,
        }


def _unpacked_by_kind(state: State) -> Generator[None, None, Counter[str]]:
    """Return the estimated memory of the unpacked tables, in slices."""
    found = Counter[str]()
    for tables in sliced(state.packing.unpacked(), _TABLES_PER_SLICE):
        for table in [one for one in tables if one.packed is None]:
            if table.datatype == REGISTER and table.space[-1:] == (TASKS_LABEL,):
                found["tasks"] += sampled_weight(table)
            else:
                found["audit_log" if table.space == AUDIT_SPACE else "tables"] += sampled_weight(
                    table
                )
        yield
    return found


def _files_beside(store: Path) -> tuple[dict[str, int], int]:
    """Return the bytes of the indexes beside a store's file, and their files' number. Blocks."""
    index = [f"{store}-index{ending}" for ending in ("", "-wal")]
    recall = [Path(at, name) for at, _, names in os.walk(f"{store}-recall") for name in names]
    return {
        "history_index": sum(map(_file_bytes, index)),
        "recall_indexes": sum(map(_file_bytes, recall)),
    }, len(recall)


def _file_bytes(path: str | Path) -> int:
    # An index makes and deletes its files at any time.
    with suppress(OSError):
        return Path(path).stat().st_size
    return 0
