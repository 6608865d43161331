"""A pop that a program repeats under its own id, at another node, takes one entry.

Each scene runs through embedded memories and through clients, whose writes all have operation ids.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem import SyncMemory, connect_sync
from crdtmem.testing import Regions

MINUTE_MS = 60_000


class Scene(Regions):
    """Regions that a program uses through clients, or else through embedded memories."""

    has_clients = True

    def at(self, name: str) -> Any:
        if self.has_clients:
            return connect_sync(self.url(name))
        return SyncMemory(self._driver, self[name])


@pytest.fixture(params=[False, True], ids=["embedded", "clients"])
def has_clients(request: pytest.FixtureRequest) -> bool:
    return request.param


@pytest.fixture
def regions(has_clients: bool) -> Iterator[Scene]:
    """Yield two regions that are cut off, whose log has [a, b] and in ``eu`` also c."""
    with Scene("eu", "us") as both:
        both.has_clients = has_clients
        ann = both.at("eu").session(author="ann", about="ann").space("s")
        ann.log("l").extend(["a", "b"])
        both.converge()
        both.cut("eu")
        _log(both, "eu").append("c")
        yield both


def _log(regions: Scene, name: str) -> Any:
    return regions.at(name).space("s").log("l")


def _pop(regions: Scene, *names: str, identity: str = "pop-1", count: int = 1) -> None:
    for name in names:
        with regions.at(name).session(author="bot").transaction(operation_id=identity) as batch:
            for _ in range(count):
                batch.space("s").log("l").pop()
        regions.advance(10)


def _extend(regions: Scene, *names: str, values: str) -> None:
    """Append each letter at each region, under one operation id."""
    for name in names:
        with regions.at(name).transaction(operation_id=f"extend-{values}") as batch:
            batch.space("s").log("l").extend([*values])
        regions.advance(10)


def _entries(regions: Scene, name: str) -> dict[int, Any]:
    """Return the values and stamps that a region holds, of which a digest covers neither."""
    held = regions[name].engine.state.entries()
    return {entry[0]: (entry[1], entry[2].identity()) for *_, entry in held}


def _healed(regions: Scene) -> list[str]:
    regions.heal()
    regions.converge()
    regions.advance(1_000)
    regions.converge()
    first, *others = [_log(regions, name).get() for name in regions]
    assert all(one == first for one in others)
    return first


@pytest.mark.parametrize(
    ("order", "count", "left"),
    [(("eu", "us"), 1, ["a", "b"]), (("us", "eu"), 1, ["a", "c"]), (("eu", "us"), 2, ["a"])],
)
def test_later_pop_takes_nothing_beyond_the_first(
    regions: Scene, order: tuple[str, ...], count: int, left: list[str]
) -> None:
    _pop(regions, *order, count=count)
    assert _healed(regions) == left


def test_later_pop_without_an_author_takes_nothing_beyond_the_first(regions: Scene) -> None:
    for name in regions:
        with regions.at(name).transaction(operation_id="p") as one:
            one.space("s").log("l").pop()
    assert _healed(regions) == ["a", "b"]


def test_returned_entry_has_one_stamp_everywhere_and_after_a_restart(regions: Scene) -> None:
    _pop(regions, "eu", "us")
    _healed(regions)
    held = _entries(regions, "eu")
    assert _entries(regions, "us") == held
    regions.restart("eu")
    assert _log(regions, "eu").get() == ["a", "b"]
    assert _entries(regions, "eu").items() >= held.items()


@pytest.mark.sampled
@pytest.mark.parametrize("values", ["x", "xy"])
@pytest.mark.parametrize("order", [("eu", "us"), ("us", "eu")])
@pytest.mark.parametrize("pops_first", [False, True])
def test_entry_of_a_retried_append_returns_once(
    regions: Scene, values: str, order: tuple[str, ...], pops_first: bool
) -> None:
    if pops_first:
        _pop(regions, "eu")
    _extend(regions, *order, values=values)
    if not pops_first:
        _log(regions, "eu").append("z")
        _pop(regions, "eu")
    _pop(regions, "us")
    assert _healed(regions) == [*("ab" if pops_first else "abc"), *values]


def test_entry_returns_once_although_the_nodes_restart(regions: Scene) -> None:
    _pop(regions, "eu", "us")
    for _ in range(2):
        for name in regions:
            regions.restart(name)
        assert _healed(regions) == ["a", "b"]


def test_entry_returns_that_arrives_with_the_later_pop(regions: Scene) -> None:
    _log(regions, "us").append("d")
    _pop(regions, "eu", "us")
    assert _healed(regions) == ["a", "b", "d"]


def test_entry_returns_to_a_log_in_a_map(regions: Scene) -> None:
    for name in regions:
        regions.at(name).space("s").map("m").apply("l", "log", "append", name)
        with regions.at(name).transaction(operation_id="pop-1") as batch:
            batch.space("s").map("m").apply("l", "log", "pop")
        regions.advance(10)
    _healed(regions)
    for name in regions:
        assert regions.at(name).space("s").map("m").get() == {"l": ["us"]}


def test_entry_returns_to_a_log_in_a_map_beside_another_of_its_write(regions: Scene) -> None:
    with regions.at("us").transaction() as batch:
        for value in "xy":
            batch.space("s").map("m").apply("l", "log", "append", value)
    regions.at("eu").space("s").map("m").apply("l", "log", "append", "z")
    for name in regions:
        with regions.at(name).transaction(operation_id="pop-1") as batch:
            batch.space("s").map("m").apply("l", "log", "pop")
        regions.advance(10)
    _healed(regions)
    for name in regions:
        assert regions.at(name).space("s").map("m").get() == {"l": ["x", "y"]}


def test_entry_stays_away_that_another_pop_has_taken(regions: Scene) -> None:
    _pop(regions, "eu", "us")
    _pop(regions, "eu", identity="pop-2")
    assert _healed(regions) == ["a"]


def test_entry_stays_away_whose_copy_the_first_pop_has_taken(regions: Scene) -> None:
    for name in regions:
        with regions.at(name).transaction(operation_id="append-1") as batch:
            batch.space("s").log("l").append("x")
        _pop(regions, name)
    assert _healed(regions) == ["a", "b", "c"]


def test_repeated_delete_puts_nothing_back(regions: Scene) -> None:
    _log(regions, "us").append("d")
    for name in regions:
        with regions.at(name).transaction(operation_id="delete-1") as batch:
            batch.space("s").log("l").delete()
    assert not _healed(regions)


@pytest.mark.parametrize("name", ["eu", "us"])
def test_erased_entry_does_not_return(regions: Scene, name: str) -> None:
    _pop(regions, "eu", "us")
    regions.at(name).erase("ann", reason="asked")
    assert not _healed(regions)


def test_entry_returns_with_its_renewed_expiry(regions: Scene) -> None:
    log = regions.at("us").space("s").log("l")
    log.append("d", ttl_ms=MINUTE_MS)
    log.prolong(ttl_ms=3 * MINUTE_MS)
    _pop(regions, "eu", "us")
    regions.advance(2 * MINUTE_MS)
    assert _healed(regions) == ["a", "b", "d"]
    regions.advance(MINUTE_MS)
    assert log.get() == ["a", "b"]


@pytest.mark.sampled
@pytest.mark.parametrize(("author", "left"), [("bot", ["a", "b", "c"]), ("ann", [])])
def test_undo_takes_a_returned_entry_for_its_original(
    regions: Scene, author: str, left: list[str]
) -> None:
    _pop(regions, "eu", "us")
    _healed(regions)
    regions.at("eu").undo(author=author, since=1)
    assert _healed(regions) == left


@pytest.mark.sampled
def test_third_node_gets_the_entry_once(has_clients: bool) -> None:
    with Scene("eu", "us", "ap") as regions:
        regions.has_clients = has_clients
        _log(regions, "eu").extend(["a", "b"])
        regions.converge()
        regions.cut("eu")
        _log(regions, "eu").append("c")
        _pop(regions, "eu", "us")
        assert _healed(regions) == ["a", "b"]


@pytest.mark.sampled
def test_copy_that_arrives_after_the_return_of_its_entry_is_removed(has_clients: bool) -> None:
    with Scene("eu", "us", "ap") as regions:
        regions.has_clients = has_clients
        _log(regions, "eu").extend(["a", "b"])
        regions.converge()
        for name in regions:
            regions.cut(name)
        _pop(regions, "eu")
        _extend(regions, "ap", "us", values="x")
        _pop(regions, "us")
        regions.heal()
        regions.cut("ap")
        regions.advance(30_000)
        assert _log(regions, "us").get() == ["a", "x"]
        assert _healed(regions) == ["a", "x"]


_STEPS = st.tuples(
    st.sampled_from(["eu", "us", "ap"]), st.sampled_from(["append", "xy", "z", "pop-1", "pop-2"])
)


@pytest.mark.slow
@given(st.lists(_STEPS, max_size=6), st.permutations(["eu", "us", "ap"]))
def test_regions_hold_equal_entries_after_any_repeated_pops_and_appends(
    steps: list[tuple[str, str]], order: list[str]
) -> None:
    with Scene("eu", "us", "ap") as regions:
        _log(regions, "eu").extend(["a", "b", "c"])
        regions.converge()
        for name in regions:
            regions.cut(name)
        _log(regions, order[0]).append("d")
        for number, (name, step) in enumerate([*steps, *[(name, "pop-1") for name in order]]):
            if step == "append":
                _log(regions, name).append(str(number))
            elif step.startswith("pop"):
                _pop(regions, name, identity=step)
            else:
                _extend(regions, name, values=step)
        shown = _healed(regions)
        assert _entries(regions, "eu") == _entries(regions, "us") == _entries(regions, "ap")
        assert len(shown) == len(set(shown))
        assert "a" in shown
