"""An undo counts a write once that two nodes have accepted under one operation id."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from crdtmem import connect_sync
from crdtmem.testing import Regions


@pytest.fixture
def regions(either_sync: None) -> Iterator[Regions]:
    with Regions("eu", "us") as both:
        yield both


def _in_both(
    regions: Regions, block: Callable[[Any], object], ids: str = "aa", authors: str = "xx"
) -> Any:
    """Write in two regions that are cut off; return the memory of one after the healing."""
    regions.cut("eu")
    for name, identity, author in zip(regions, ids, authors, strict=True):
        with regions.sync(name).session(author=author).transaction(operation_id=identity) as batch:
            block(batch.space("s"))
    regions.heal()
    regions.converge()
    regions.advance(1_000)
    return regions.sync("eu")


@pytest.mark.parametrize(("ids", "key"), [("aa", ""), ("ab", "refund-17")])
def test_undo_removes_a_task_whose_adds_its_home_has_merged(
    regions: Regions, ids: str, key: str
) -> None:
    memory = _in_both(regions, lambda space: space.tasks.add("refund", key=key), ids)
    assert memory.space("s").tasks.counts().waiting == 1
    assert [one.left for one in memory.undo(author="x", since=1)] == [{}]
    regions.converge()
    assert [regions.sync(name).space("s").tasks.counts().waiting for name in regions] == [0, 0]


def test_undo_leaves_a_task_that_another_author_has_added_too(regions: Regions) -> None:
    memory = _in_both(regions, lambda space: space.tasks.add("refund", key="k"), "ab", "xy")
    memory.undo(author="x", since=1)
    assert memory.space("s").tasks.counts().waiting == 1


def test_undo_leaves_a_merged_task_that_a_worker_has_claimed(regions: Regions) -> None:
    memory = _in_both(regions, lambda space: space.tasks.add("refund"))
    memory.space("s").tasks.claim(timeout_ms=1_000)
    memory.undo(author="x", since=1)
    assert memory.space("s").tasks.counts().claimed == 1


@pytest.mark.parametrize(("ids", "values"), [("aa", [1]), ("ab", [1, 1])])
def test_undone_delete_restores_the_values_that_readers_saw(
    regions: Regions, ids: str, values: list[int]
) -> None:
    def write(space: Any) -> None:
        space.multi_value("k").set(1)
        space.map("m").apply("k", "multi_value", "set", 1)

    memory = _in_both(regions, write, ids)
    space = memory.session(author="deleter").space("s")
    space.multi_value("k").delete()
    space.map("m").delete()
    with connect_sync(regions.url("eu")) as client:
        client.undo(author="deleter", since=1)
    assert (space.multi_value("k").get(), space.map("m").get()) == (values, {"k": values})
