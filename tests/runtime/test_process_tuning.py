"""A memory leaves the settings of its program's process as it found them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

from tests.support.waiting import PATIENCE_S

_PRELUDE = """
import asyncio, gc, logging, os, resource, signal, sys

def settings():
    return {
        "collector": (gc.isenabled(), gc.get_threshold(), list(gc.callbacks)),
        "is frozen": gc.get_freeze_count() > 2_000,
        "switch interval": sys.getswitchinterval(),
        "signals": [signal.getsignal(number) for number in signal.valid_signals()],
        "environment": dict(os.environ),
        "policy": type(asyncio.get_event_loop_policy()),
        "logging": (logging.root.level, list(logging.root.handlers)),
        "descriptors": resource.getrlimit(resource.RLIMIT_NOFILE),
    }

def changed():
    return {name for name, value in settings().items() if value != found[name]}

def fill(memory):
    for start in range(0, 12_000, 500):
        with memory.transaction() as transaction:
            transaction.put_many(("s",), {f"k{n}": n for n in range(start, start + 500)})

gc.set_threshold(900, 11, 12)
found = settings()
from crdtmem import SyncMemory, attach_sync
from crdtmem.runtime import process_tuning
process_tuning.LARGE_PLACES = 5_000
"""


def _run(program: str, folder: Path) -> None:
    command = [sys.executable, "-c", _PRELUDE + dedent(program)]
    done = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=4 * PATIENCE_S, check=False
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_small_memory_and_attached_memory_change_no_setting(tmp_path: Path) -> None:
    program = """
        with SyncMemory.open("sqlite:///a.db") as memory, attach_sync("sqlite:///b.db") as attached:
            facts = memory.space("travel").facts.of(user="alice")
            facts.add("Alice likes tea.")
            assert facts.recall("tea").hits
            fill(attached)
            assert not changed(), changed()
        assert not changed(), changed()
    """
    _run(program, tmp_path)


@pytest.mark.slow
def test_large_memories_tune_collector_until_last_is_closed(tmp_path: Path) -> None:
    program = """
        first, second = SyncMemory.open("sqlite:///a.db"), SyncMemory.open("memory:")
        fill(first), fill(second)
        first.close()
        assert changed() == {"collector", "is frozen"}, changed()
        second.close()
        assert not changed(), changed()
        with SyncMemory.open("sqlite:///a.db"):
            assert changed() == {"collector", "is frozen"}, changed()
            gc.set_threshold(1, 2_000, 3)
        assert gc.get_threshold() == (1, 2_000, 3) and changed() == {"collector"}
    """
    _run(program, tmp_path)


@pytest.mark.slow
def test_large_memory_leaves_collector_to_program_that_manages_it(tmp_path: Path) -> None:
    program = """
        with SyncMemory.open("sqlite:///a.db", tune_gc=False) as memory:
            fill(memory)
            assert not changed(), changed()
        gc.freeze()
        found = settings()
        with SyncMemory.open("sqlite:///a.db"):
            assert not changed(), changed()
        assert not changed(), changed()
    """
    _run(program, tmp_path)


@pytest.mark.slow
def test_tuned_collector_frees_cycle_that_became_garbage_after_freeze(tmp_path: Path) -> None:
    program = """
        import time, weakref
        from crdtmem.runtime import asyncio_runtime
        asyncio_runtime.COLLECT_EVERY_US, process_tuning._REST = 10_000, 0

        class Connection:
            pass

        connection = Connection()
        connection.itself, cycle = connection, weakref.finalize(connection, int)
        with SyncMemory.open("memory:") as memory:
            fill(memory)
            # The runtime's thread unfreezes all objects during each collection.
            while "is frozen" not in changed():
                time.sleep(0.01)
            del connection
            # Only growth starts a collection, so the heap grows again until the cycle is freed.
            grown, tenth = [], sys.getallocatedblocks() // 10
            while cycle.alive:
                if len(grown) < 20:
                    grown.append([[] for _ in range(tenth)])
                time.sleep(0.1)
        assert not changed(), changed()
    """
    _run(program, tmp_path)


def test_suspension_during_full_collection_does_not_delay_the_next(tmp_path: Path) -> None:
    program = """
        HOUR_US, clock_us = 3_600_000_000, [0]
        process_tuning.elapsed_us = lambda: clock_us[0]

        def suspend(phase, collection):
            if phase == "start" and collection["generation"] == 2:
                clock_us[0] += HOUR_US

        gc.callbacks.append(suspend)
        process_tuning._collect_all()
        assert clock_us[0] >= HOUR_US
        assert process_tuning._Process.rests_until_us < 2 * clock_us[0]
    """
    _run(program, tmp_path)
