"""Counts the calls of the package's functions that an adapter's call makes, in all threads.

Bounds are at least a fifth above the measured counts. A change that exceeds one has made every
user's program slower: profile it before raising the bound.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from statistics import median
from types import FrameType

import crdtmem

_SOURCE = str(Path(crdtmem.__file__).parent)
_ROUNDS = 7


def python_calls(call: Callable[[int], object]) -> float:
    """Return the median of some rounds, whose number ``call`` gets; that leaves out timers."""
    counts: list[int] = []

    def count(frame: FrameType, event: str, _: object) -> None:
        counts[-1] += event == "call" and frame.f_code.co_filename.startswith(_SOURCE)

    for number in range(_ROUNDS):
        counts.append(0)
        threading.setprofile_all_threads(count)
        try:
            call(number)
        finally:
            threading.setprofile_all_threads(None)
    return median(counts)
