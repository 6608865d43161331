"""Tunes Python's garbage collector for a large state, and restores it afterwards.

A state has no reference cycles, yet a full collection walks all of it: hundreds of milliseconds for
a million entries. Tuning freezes the live objects and collects the older generations rarely. Both
affect the whole process, so it matters whose process it is:

- A process of crdtmem's own (``own_process``) is tuned from the first memory on, and stays so.
- Another program's process is tuned only while a memory with ``tune_gc`` is open that has reached
  ``LARGE_PLACES``, and not at all if the program has frozen objects or disabled the collector.

Freezing also catches objects that become garbage later, such as the reference cycles of an open
connection. So a tuned process makes a full collection now and then: see ``collect``.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from threading import RLock
from typing import TYPE_CHECKING, Final

from crdtmem.common.wall_clock import elapsed_us, thread_cpu_us
from crdtmem.system.open_files import raise_open_files_limit

if TYPE_CHECKING:
    from crdtmem.crdt.table import State

LARGE_PLACES: Final = 50_000
"""The size of a state from which on it makes a full collection noticeably longer."""

_PACKED_PLACES: Final = 5
"""A packed table has about as many objects as so many places."""

_THRESHOLDS: Final = (5_000, 400, 1_000)
"""The youngest generation is collected after 5,000 new objects: a pause of 1 to 5 ms."""

_YOUNG_DELTAS: Final = 3_000
"""A node also collects the youngest generation after so many deltas: see ``note_deltas``."""

FROZEN_BY_PYTHON: Final = 2_000
"""Python may count some hundred immortal objects as frozen; ``gc.freeze`` adds thousands."""

COLLECT_EVERY_US: Final = 120_000_000
"""The least time between two full collections."""

_REST: Final = 2_000
"""The pause after a full collection, as a multiple of the CPU time that it took.

Elapsed time would not do: one suspension of 40 s during a collection would leave all later garbage
uncollected for a day.
"""

_GROWTH: Final = 1.02
"""The least growth of the heap since the last full collection, as a factor."""

_lock: Final = RLock()


class _Process:
    """The tuning of this process: who owns it, how many memories tune it, its former thresholds."""

    is_own = False
    tunings = 0
    thresholds = _THRESHOLDS
    collected_blocks = 0
    """The size of the heap after the last full collection."""
    rests_until_us = 0


def own_process() -> None:
    """Declare that this process runs nothing but crdtmem, such as a node or a command.

    Its limit of open files is raised, since each client and each large index takes some.
    """
    _Process.is_own = True
    raise_open_files_limit()


def is_own_process() -> bool:
    """Return whether settings of the whole process may be changed for good."""
    return _Process.is_own


@contextmanager
def without_collections() -> Iterator[None]:
    """Turn the collector off, while a recovery creates millions of objects and no cycles."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class CollectorTuning:
    """One memory's request to tune the garbage collector, which the whole process shares."""

    def __init__(self, *, is_allowed: bool) -> None:
        self._is_allowed = is_allowed
        self._young_deltas = 0
        self.is_active = False

    def begin_if_due(self, state: State) -> None:
        """Tune the collector if the process is crdtmem's own or the state is large."""
        if self.is_active or not self._is_allowed or not (_Process.is_own or _is_large(state)):
            return
        with _lock:
            if not (_Process.tunings or _Process.is_own) and _is_managed_by_program():
                self._is_allowed = False
                return
            if not _Process.tunings:
                _Process.thresholds = gc.get_threshold()
                gc.set_threshold(*_THRESHOLDS)
            _Process.tunings += 1
            self.is_active = True
        _collect_all()

    def collect(self) -> None:
        """Free all garbage, frozen or not, if the heap has grown and the pause is over.

        So a heap of steady size is never walked, and a growing one for a two-thousandth of the
        time: once in ten minutes if a collection takes 300 ms.
        """
        is_rested = self.is_active and elapsed_us() >= _Process.rests_until_us
        if is_rested and sys.getallocatedblocks() >= _GROWTH * _Process.collected_blocks:
            gc.unfreeze()
            _collect_all()

    def note_deltas(self, count: int) -> None:
        """Collect the youngest generation of crdtmem's own process once enough deltas were joined.

        Python counts new objects minus freed ones. An overwrite frees as many as it creates, so
        the generation would grow unnoticed, and its collection would stop a node for 35 ms.
        """
        self._young_deltas += count
        if self._young_deltas >= _YOUNG_DELTAS:
            self._young_deltas = 0
            if self.is_active and _Process.is_own:
                gc.collect(0)

    def freeze(self) -> None:
        """Exclude all present objects from collections, if the collector is tuned."""
        if self.is_active:
            gc.freeze()

    def end(self) -> None:
        """Restore the collector unless another memory tunes it. Idempotent."""
        with _lock:
            was_active, self.is_active, self._is_allowed = self.is_active, False, False
            _Process.tunings -= was_active
            if not was_active or _Process.tunings or _Process.is_own:
                return
            gc.unfreeze()
            # Thresholds that the program has set meanwhile stay.
            if gc.get_threshold() == _THRESHOLDS:
                gc.set_threshold(*_Process.thresholds)


def _collect_all() -> None:
    """Collect the garbage, and freeze what is left."""
    began_us = thread_cpu_us()
    gc.collect()
    gc.freeze()
    _Process.rests_until_us = elapsed_us() + _REST * (thread_cpu_us() - began_us)
    _Process.collected_blocks = sys.getallocatedblocks()


def _is_managed_by_program() -> bool:
    """Return whether the program manages the collector; ``gc.unfreeze`` would undo its freeze."""
    return not (gc.isenabled() and gc.get_threshold()[0]) or (
        gc.get_freeze_count() > FROZEN_BY_PYTHON
    )


def _is_large(state: State) -> bool:
    places = _PACKED_PLACES * state.packing.packed_tables
    for table in state.packing.unpacked():
        slots = table.view().slots
        is_counted = table.nested and len(slots) < LARGE_PLACES
        places += sum(map(len, slots.values())) if is_counted else len(slots)
        if places >= LARGE_PLACES:
            break
    return places >= LARGE_PLACES
