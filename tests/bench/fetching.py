"""Measures how soon a new member has the whole history, and what that costs writes meanwhile.

One client writes single values at a node, one after the other, so that each is a batch of its own.
An erasure then cuts the node's sync log, so a second node joins by a snapshot and has to fetch the
history. The client goes on writing at full speed, and for some time after the history is there.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

from crdtmem import connect_sync
from tests.bench.report import Row, show_progress
from tests.support.cluster import member_in
from tests.support.waiting import wait_until

_KEYS: Final = 1_000
_SPEED: Final = 0.8


@dataclass(frozen=True)
class Plan:
    """The writes in the history, and the seconds of writing after it was fetched."""

    writes: int = 1_000_000
    after_s: float = 20.0

    @classmethod
    def quick(cls) -> Self:
        """Return a plan that takes about a minute."""
        return cls(50_000, 5.0)


def _write_until(space: Any, is_done: Callable[[int], bool]) -> tuple[int, float]:
    """Write until a condition on the number of writes holds; return that, and the seconds."""
    began, count = time.monotonic(), 0
    while not is_done(count):
        for number in range(count, count + _KEYS):
            space.put(f"key {number % _KEYS}", number)
        count += _KEYS
    return count, time.monotonic() - began


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    with (
        tempfile.TemporaryDirectory() as name,
        member_in(Path(name, "eu"), "eu") as old,
        connect_sync(old.url, timeout_ms=600_000) as memory,
    ):
        show_progress(f"{plan.writes} writes")
        space = memory.space("load")
        _, writing_s = _write_until(space, lambda count: count >= plan.writes)
        memory.session(about="ann").space("load").put("ticket", "of ann")
        erasure = memory.erase("ann", reason="asked")
        wait_until(lambda: memory.receipt(erasure)["acknowledgements"], "erasure", timeout_s=600)
        show_progress("a new member")
        joined = memory.joined()
        with (
            member_in(Path(name, "us"), "us", f"--join={old.ready['listen']}") as new,
            connect_sync(new.url, timeout_ms=600_000) as there,
        ):
            there.wait_for(joined, timeout_ms=600_000)
            ticket = there.space("load").register("ticket")
            assert ticket.history().missing, "the member has joined without a snapshot"
            during, fetching_s = _write_until(space, lambda _: not ticket.history().missing)
            end = time.monotonic() + plan.after_s
            after, after_s = _write_until(space, lambda _: time.monotonic() >= end)
    costs_us = 1e6 * fetching_s / during, 1e6 * after_s / after
    return [
        Row("the whole history at a new member", fetching_s, "s", "writing it", writing_s),
        Row("a write meanwhile", costs_us[0], "us", "afterwards", costs_us[1], _SPEED),
    ], {"writes": plan.writes}
