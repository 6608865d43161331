"""Memory that Python keeps for new objects does not count as used."""

from __future__ import annotations

from itertools import count

import pytest

from crdtmem.runtime import memory_pressure
from crdtmem.runtime.admission import AdmissionControl, Bounds
from crdtmem.runtime.memory_pressure import Pressure, ReusableMemory

MIB = 1 << 20


def test_memory_of_deleted_objects_is_reusable() -> None:
    reusable = ReusableMemory()
    assert reusable.estimate(1_000 * MIB, 10_000_000) == 0
    kept = reusable.estimate(1_000 * MIB, 2_000_000)
    assert 300 * MIB < kept < 500 * MIB
    # Written again, it is used again.
    assert reusable.estimate(1_000 * MIB, 9_999_999) < MIB
    assert reusable.estimate(1_100 * MIB, 11_000_000) == 0


def test_returned_memory_is_not_reusable() -> None:
    reusable = ReusableMemory()
    reusable.estimate(1_000 * MIB, 10_000_000)
    reusable.note(700 * MIB)
    kept = reusable.estimate(1_000 * MIB, 2_000_000)
    assert 0 < kept < 100 * MIB
    reusable.note(500 * MIB)
    assert reusable.estimate(1_000 * MIB, 2_000_000) == 0


def test_objects_are_counted_as_often_when_the_process_waits_for_the_processor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    counts = []
    monkeypatch.setattr(ReusableMemory, "estimate", lambda *_: counts.append(1) or 0)
    monkeypatch.setattr(memory_pressure, "resident_bytes", lambda: 600 * MIB)
    monkeypatch.setattr(memory_pressure, "elapsed_us", count(0, 100_000).__next__)
    monkeypatch.setattr(memory_pressure, "thread_cpu_us", count(0, 100).__next__)
    pressure = Pressure(AdmissionControl(Bounds(memory_bytes=1_000 * MIB)), lambda: None)
    for _ in range(10):
        pressure.note_received(2 * MIB)
    assert len(counts) == 10
