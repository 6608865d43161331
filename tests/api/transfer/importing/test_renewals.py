"""A later export gives the entries that were imported before their later ends, and no others."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import ImportTotals, import_events
from crdtmem.testing import Regions

MINUTE_MS = 60_000
KINDS = "register", "multi_value", "flag", "set", "map", "log"


class Copying:
    """A space, and another one into which its exports are imported."""

    def __init__(self, regions: Regions, folder: Path) -> None:
        self.regions, self.memory, self._path = regions, regions.sync("eu"), folder / "s.jsonl"
        self.source, self.copy = self.memory.space("source"), self.memory.space("copy")

    def run(self, target: str = "copy") -> ImportTotals:
        self._path.write_text("\n".join(map(json.dumps, self.memory.export("source"))))
        events, is_moved = read_events(self._path), target != "source"
        return self.regions.run(
            import_events(self.regions["eu"], events, (target,), redirect=is_moved)
        )

    def wait(self, minutes: int) -> None:
        self.regions.advance(minutes * MINUTE_MS)

    def fill(self) -> None:
        self.source.put("k", {"a": 1}, ttl_ms=10 * MINUTE_MS)
        self.source.multi_value("k").set(1, ttl_ms=10 * MINUTE_MS)
        self.source.flag("k").enable(ttl_ms=10 * MINUTE_MS)
        self.source.set("k").update(["a", "b"], ttl_ms=10 * MINUTE_MS)
        self.source.map("k").update({"a": {"x": 1}, "b": 2}, ttl_ms=10 * MINUTE_MS)
        self.source.log("k").extend(["a", "b"], ttl_ms=10 * MINUTE_MS)


def prolong(space: Any, minutes: int) -> None:
    for kind in KINDS:
        space.handle(kind, "k").prolong(ttl_ms=minutes * MINUTE_MS)


def shown(space: Any) -> list[Any]:
    return [space.handle(kind, "k").get() for kind in KINDS]


@pytest.fixture
def copying(tmp_path: Path) -> Iterator[Copying]:
    with Regions("eu") as regions:
        yield Copying(regions, tmp_path)


@pytest.mark.sampled
@pytest.mark.parametrize("pause", [5, 20], ids=["live", "expired"])
def test_later_export_gives_copies_their_later_end(copying: Copying, pause: int) -> None:
    copying.fill()
    copying.run()
    for _ in range(2):
        prolong(copying.source, pause + 10)
        copying.wait(pause)
        assert copying.run().deleted == 0
        assert shown(copying.copy) == shown(copying.source)
    again = copying.run()
    assert (again.transactions, again.repeated) == (0, again.events)
    assert copying.run("source").transactions == 0
    copying.wait(9)
    assert all(shown(copying.copy))
    copying.wait(2)
    assert not any(shown(copying.copy))


def test_later_export_renews_only_the_members_that_its_source_has_renewed(copying: Copying) -> None:
    session = copying.source.map("m")
    session.update({"user": 1, "removed": 1}, ttl_ms=10 * MINUTE_MS)
    session.set("code", 7, ttl_ms=11 * MINUTE_MS)
    copying.run()
    copying.wait(5)
    session.remove("removed")
    session.set("page", 2, ttl_ms=10 * MINUTE_MS)
    copying.run()
    copying.wait(7)
    assert copying.copy.map("m").get() == session.get() == {"user": 1, "page": 2}


@pytest.mark.sampled
@pytest.mark.parametrize("before", ["nothing", "prolonged", "renewed", "returned"])
def test_later_export_brings_no_deleted_copy_back(copying: Copying, before: str) -> None:
    copying.fill()
    copying.run()
    prolong(copying.source, 30)
    if before == "prolonged":
        prolong(copying.copy, 15)
    elif before == "renewed":
        copying.run()
    copying.wait(0 if before == "nothing" else 12)
    if before == "returned":
        copying.run()
    for kind in KINDS:
        copying.copy.handle(kind, "k").delete()
    prolong(copying.source, 100)
    copying.wait(40)
    assert copying.run().transactions == 0
    assert not any(shown(copying.copy))


@pytest.mark.parametrize("pause", [5, 20], ids=["live", "expired"])
def test_later_export_leaves_a_value_that_replaced_its_copy(copying: Copying, pause: int) -> None:
    copying.fill()
    copying.run()
    prolong(copying.source, 100)
    copying.wait(pause)
    copying.copy.put("k", "mine")
    copying.copy.map("k").set("b", "mine")
    copying.run()
    assert [one.value for one in copying.copy.register("k").read().siblings] == ["mine"]
    assert copying.copy.map("k").get() == {"a": {"x": 1}, "b": "mine"}
    assert not copying.copy.map("k").read().contested
