"""An erasure takes a person's prolongations, and the entries of others keep their ends."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem import Policy, attach_sync
from crdtmem.crdt.prolonging import is_prolongation
from crdtmem.testing import Regions
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("either_sync")

MINUTE_MS, HOUR_MS = 60_000, 3_600_000
ADA, BOB = "ada-lovelace", "bob-kowalski"


def space_of(memory: Any, person: str, **more: Any) -> Any:
    return memory.session(about=person, author=person, **more).space("s")


def write(space: Any, word: str) -> None:
    space.log("shared-key").append(word, ttl_ms=HOUR_MS)
    space.map("shared-key").set(word, 1, ttl_ms=HOUR_MS)
    space.set("shared-key").add(word, ttl_ms=HOUR_MS)


def shown(memory: Any) -> list[list[str]]:
    space = memory.space("s")
    return [sorted(space.handle(kind, "shared-key").get() or ()) for kind in ("log", "map", "set")]


def stamps(regions: Regions, region: str = "eu") -> list[Any]:
    entries = regions[region].runtime.engine.state.entries()
    return [entry[2] for table, _, _, entry in entries if table.space == ("s",)]


def renewed_by_bob(regions: Regions, region: str = "eu") -> Any:
    """Let Ada's entries rest on Bob's renewal alone; it ends 40 minutes later."""
    memory = regions.sync("eu")
    write(space_of(memory, ADA), "a1")
    regions.advance(50 * MINUTE_MS)
    write(space_of(memory, ADA), "a2")
    regions.advance(50 * MINUTE_MS)
    write(space_of(regions.sync(region), BOB), "b")
    regions.advance(20 * MINUTE_MS)
    return memory


def assert_only_ada_stays(regions: Regions) -> None:
    regions.advance(38 * MINUTE_MS)
    for region in regions:
        assert shown(regions.sync(region)) == [["a1", "a2"]] * 3
        assert BOB not in repr([stamp.identity() for stamp in stamps(regions, region)])
    regions.advance(3 * MINUTE_MS)
    assert not any(stamps(regions, region) for region in regions)


@pytest.mark.parametrize("names_places", [False, True])
def test_erasure_keeps_the_entries_that_its_subject_has_renewed(names_places: bool) -> None:
    with Regions("eu") as regions:
        memory = renewed_by_bob(regions)
        memory.erase(BOB, reason="asked", places=memory.mentions(about=BOB) if names_places else ())
        assert_only_ada_stays(regions)


@pytest.mark.slow
def test_erasure_keeps_renewed_entries_when_its_subjects_writes_arrive_late() -> None:
    with Regions("eu", "us") as regions:
        memory = renewed_by_bob(regions, "us")
        regions.cut("us")
        space_of(regions.sync("us"), BOB).log("shared-key").append("late", ttl_ms=40 * MINUTE_MS)
        memory.erase(BOB, reason="asked")
        regions.heal()
        regions.converge()
        assert_only_ada_stays(regions)


def test_undo_keeps_the_entries_that_its_author_has_renewed() -> None:
    with Regions("eu") as regions:
        memory = renewed_by_bob(regions)
        memory.undo(author=BOB, since=0)
        regions.advance(38 * MINUTE_MS)
        assert shown(memory) == [["a1", "a2"]] * 3


def test_undo_restores_entries_with_the_end_that_an_erased_person_gave_them() -> None:
    with Regions("eu") as regions:
        memory = renewed_by_bob(regions)
        memory.erase(BOB, reason="asked")
        regions.advance(MINUTE_MS)
        for kind in "log", "map", "set":
            memory.session(author="eve").space("s").handle(kind, "shared-key").delete()
        memory.undo(author="eve", since=0)
        assert shown(memory) == [["a1", "a2"]] * 3


@pytest.mark.parametrize("names_places", [False, True])
def test_erasure_keeps_a_value_that_its_subject_has_prolonged(names_places: bool) -> None:
    with Regions("eu") as regions:
        memory = regions.sync("eu")
        space_of(memory, ADA).put("k", 1, ttl_ms=MINUTE_MS)
        space_of(memory, BOB).register("k").prolong(ttl_ms=HOUR_MS)
        regions.advance(2 * MINUTE_MS)
        memory.erase(BOB, reason="asked", places=memory.mentions(about=BOB) if names_places else ())
        regions.advance(MINUTE_MS)
        assert memory.space("s").get("k") == 1
        assert [stamp.metadata["s"] for stamp in stamps(regions)] == [(ADA,), (ADA,)]


def test_erasure_copies_no_renewal_on_which_nothing_rests() -> None:
    with Regions("eu") as regions:
        memory = regions.sync("eu")
        space_of(memory, ADA).map("m").set("a", 1, ttl_ms=HOUR_MS)
        before = stamps(regions)
        space_of(memory, BOB).map("m").set("b", 1, ttl_ms=2 * HOUR_MS)
        write(space_of(memory, BOB), "b")
        memory.erase(BOB, reason="asked")
        regions.advance(MINUTE_MS)
        assert stamps(regions) == before


def test_copy_of_an_erased_renewal_keeps_its_trust() -> None:
    with Regions("eu") as regions:
        memory = regions.sync("eu")
        memory.space("s").set_policy(Policy(trust_ordered=True))
        space_of(memory, ADA, trust=5).log("l").append("a", ttl_ms=MINUTE_MS)
        space_of(memory, BOB, trust=5).log("l").append("b", ttl_ms=HOUR_MS)
        memory.erase(BOB, reason="asked")
        regions.advance(2 * MINUTE_MS)
        entries = [one[3] for one in regions["eu"].runtime.engine.state.entries()]
        assert [one[2].trust for one in entries if is_prolongation(one)] == [5]
        memory.space("s").log("l").prolong(ttl_ms=5 * HOUR_MS)
        regions.advance(HOUR_MS)
        assert memory.space("s").log("l").get() == []


@pytest.mark.slow
def test_store_has_no_name_of_an_erased_renewer_and_no_key_after_the_last(tmp_path: Path) -> None:
    def stored() -> list[str]:
        data = b"".join([one.read_bytes() for one in tmp_path.rglob("*") if one.is_file()])
        return [word for word in (ADA, BOB, "shared-key") if word.encode() in data]

    def erase(person: str) -> None:
        with attach_sync(f"sqlite:///{tmp_path}/store.db") as memory:
            memory.erase(person, reason="asked")
            wait_until(lambda: all(one["complete"] for one in memory.erasures()), "the erasure")

    def ends_us() -> list[int]:
        with attach_sync(f"sqlite:///{tmp_path}/store.db") as memory:
            return [one["expires_at_us"] for one in memory.export("s") if one["author"] == ADA]

    with attach_sync(f"sqlite:///{tmp_path}/store.db") as memory:
        write(space_of(memory, ADA), "a")
        write(space_of(memory, BOB), "b")
    before = ends_us()
    erase(BOB)
    assert (stored(), ends_us(), len(before)) == ([ADA, "shared-key"], before, 3)
    erase(ADA)
    assert stored() == []
