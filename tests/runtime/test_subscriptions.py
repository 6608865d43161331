"""Feeds deliver every change once and in order, and readings share nothing with the state."""

from __future__ import annotations

from typing import Any

from crdtmem.memory.memory import Memory
from tests.support.feed_worlds import played, small_feeds
from tests.support.memories import REGISTER, fresh_url, with_memory

VALUE: dict[str, Any] = {"plan": {"steps": [{"do": 1}]}}


def test_changed_reading_leaves_state_unchanged() -> None:
    async def body(memory: Memory) -> None:
        space = memory.space("s")
        await space.put("k", VALUE)
        await space.map("m").set("x", VALUE)
        await space.log("l").append(VALUE)
        await space.set("t").add(VALUE)
        for code in (REGISTER, 8, 10, 11):
            key = {REGISTER: "k", 8: "t", 10: "m", 11: "l"}[code]
            for _ in range(2):
                value = (await memory.read(("s",), code, key)).value
                held = value["x"] if type(value) is dict and "x" in value else value
                held = held[0] if type(held) is list else held
                assert held == VALUE
                held["plan"]["steps"].clear()

    with_memory(fresh_url(), body)


def test_feed_reports_gap_when_log_is_cut_after_its_start() -> None:
    """A change was delivered before its dependency, which had just left the log."""
    with small_feeds():
        reader = played("write", "cut", "elsewhere", "join", limit_batches=1)
    assert reader.gaps


def test_feed_continues_in_order_after_failed_log_read() -> None:
    """Changes dropped from the queue were delivered after changes that depend on them."""
    with small_feeds():
        reader = played(
            *("write", "write", "read", "read", "write", "stumble", "read"),
            *("elsewhere", "join", "read"),
            limit_batches=1,
        )
    assert not reader.gaps
