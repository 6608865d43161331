"""Undo, export and import write a prolonged value again with its latest expiry."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from crdtmem import attach_sync
from crdtmem.api import past_prolongations
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.api.undo import keys
from crdtmem.testing import Regions

pytestmark = pytest.mark.usefixtures("either_sync")

MINUTE_MS = 60_000


def prolong_all(regions: Regions, space: Any) -> None:
    """Write values that last for 100 minutes, and wait until their first expiry has passed."""
    space.put("r", 1, ttl_ms=MINUTE_MS)
    space.set("s").add("a", ttl_ms=MINUTE_MS)
    space.map("m").set("a", 1, ttl_ms=MINUTE_MS)
    space.log("l").append("a", ttl_ms=MINUTE_MS)
    for minutes in (50, 100):
        for handle in space.register("r"), space.set("s"), space.map("m"), space.log("l"):
            handle.prolong(ttl_ms=minutes * MINUTE_MS)
    regions.advance(2 * MINUTE_MS)


def shown(space: Any) -> list[Any]:
    return [space.get("r"), space.set("s").get(), space.map("m").get(), space.log("l").get()]


def assert_prolonged(regions: Regions, space: Any) -> None:
    regions.advance(97 * MINUTE_MS)
    assert shown(space) == [1, ["a"], {"a": 1}, ["a"]]
    regions.advance(2 * MINUTE_MS)
    assert not any(shown(space))


def test_undo_restores_values_with_their_prolonged_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "_LONG_PAGE", 1)
    monkeypatch.setattr(past_prolongations, "_PAGE", 1)
    with Regions("eu") as regions:
        memory = regions.sync("eu")
        prolong_all(regions, memory.space("s"))
        since, bot = memory.now_us(), memory.session(author="bot").space("s")
        bot.put("r", 2)
        bot.set("s").remove("a")
        bot.map("m").delete()
        bot.log("l").pop()
        memory.undo(author="bot", since=since)
        assert_prolonged(regions, memory.space("s"))


def test_undo_restores_a_member_that_later_writes_would_have_renewed() -> None:
    with Regions("eu") as regions:
        memory = regions.sync("eu")
        session, bot = memory.space("s").map("m"), memory.session(author="bot").space("s").map("m")
        session.set("user", "al", ttl_ms=4 * MINUTE_MS)
        session.set("code", 7, ttl_ms=MINUTE_MS)
        bot.update({"user": "x", "code": 0})
        for number in range(3):
            regions.advance(3 * MINUTE_MS)
            session.set("n", number, ttl_ms=4 * MINUTE_MS)
        memory.undo(author="bot", since=0)
        assert session.get() == {"user": "al", "n": 2}


def test_undo_ignores_a_prolongation_that_was_deleted_with_its_key() -> None:
    with Regions("eu") as regions:
        memory = regions.sync("eu")
        held = memory.space("s").map("m")
        held.set("a", 1, ttl_ms=MINUTE_MS)
        held.prolong(ttl_ms=100 * MINUTE_MS)
        held.delete()
        held.set("a", 2, ttl_ms=MINUTE_MS)
        memory.session(author="bot").space("s").map("m").set("a", 3)
        regions.advance(2 * MINUTE_MS)
        memory.undo(author="bot", since=0)
        assert not held.get()


def test_import_of_an_export_keeps_the_prolonged_end(tmp_path: Path) -> None:
    with Regions("eu") as regions:
        memory = regions.sync("eu")
        prolong_all(regions, memory.space("s"))
        (path := tmp_path / "s.jsonl").write_text("\n".join(map(json.dumps, memory.export("s"))))
        regions.run(import_events(regions["eu"], read_events(path), ("copy",), redirect=True))
        assert_prolonged(regions, memory.space("copy"))


def test_client_of_a_node_restores_a_prolonged_end(tmp_path: Path) -> None:
    with attach_sync(f"sqlite:///{tmp_path}/store.db") as memory:
        register = memory.space("s").register("r")
        register.set(1, ttl_ms=MINUTE_MS)
        register.prolong(ttl_ms=100 * MINUTE_MS)
        ends_us = register.read().siblings[0].expires_at_us
        memory.session(author="bot").space("s").put("r", 2)
        with attach_sync(f"sqlite:///{tmp_path}/store.db") as other:
            other.undo(author="bot", since=0)
        assert [(one.value, one.expires_at_us) for one in register.read().siblings] == [
            (1, ends_us)
        ]
