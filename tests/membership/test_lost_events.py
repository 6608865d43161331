"""Which events are given up as lost, and which must not be."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from crdtmem.crdt.streams.event import EventGap
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.membership import lost_events
from crdtmem.membership.lost_events import LACKS_PREFIX, LostEvents
from crdtmem.membership.members import system_entries
from crdtmem.replica.transaction import Transaction
from crdtmem.testing import Regions
from tests.support.kernel_node import KernelNode

GAP = EventGap(1, ("notes",), "events", VersionVector({9: 1}), VersionVector({9: 5}))


class Members:
    """The members 1 to 3 with one state, after the eviction of 9."""

    def __init__(self) -> None:
        self.node = KernelNode(1)
        self.view = {"members": {1, 2, 3}, "records": [1, 2, 3, 9], "settled": {9: 5}}

    def look(self, own: int, *gaps: EventGap) -> list[VersionVector]:
        """Let a member look; return where its shrunk gaps begin."""
        epoch = SimpleNamespace(own=own, **self.view)
        shrunk, record = LostEvents(epoch).look(self.node.replica.state, gaps, 0)
        if record is not None:
            transaction = Transaction()
            transaction.add(record)
            self.node.commit(transaction)
        return [rest.after for _, rest in shrunk]

    @property
    def writers(self) -> set[int]:
        return {one for one, _ in system_entries(self.node.replica.state, LACKS_PREFIX)}


def test_writes_are_lost_once_every_member_has_recorded_them() -> None:
    members = Members()
    assert [members.look(own, GAP) for own in (1, 1, 2, 3)] == [[], [], [], [{9: 5}]]
    assert GAP.after == {9: 1}
    members.look(3)
    assert members.writers == {1, 2}


@pytest.mark.parametrize(
    ("far", "rests"),
    [
        (replace(GAP, after=VersionVector({9: 2})), []),
        (replace(GAP, through=VersionVector({9: 3})), [{9: 3}]),
        (replace(GAP, stream="other"), []),
    ],
    ids=["holds the first", "holds the last", "lacks another stream"],
)
def test_writes_that_one_member_holds_are_not_lost(far: EventGap, rests: list[dict]) -> None:
    members = Members()
    members.look(2, GAP)
    members.look(3, far)
    assert members.look(1, GAP) == rests


def test_records_from_before_a_holder_came_and_went_prove_nothing() -> None:
    members = Members()
    members.look(2, GAP)
    members.look(3, GAP)
    members.view["records"].append(4)
    assert members.look(1, GAP) == []


def test_nothing_is_recorded_of_a_present_member() -> None:
    members = Members()
    members.look(2, replace(GAP, through=VersionVector({3: 5})))
    assert members.writers == set()


def test_only_member_gives_up_without_a_record() -> None:
    members = Members()
    members.view["members"] = {1}
    assert (members.look(1, GAP), members.writers) == ([{9: 5}], set())


def test_members_with_too_many_ranges_record_the_same(monkeypatch) -> None:
    monkeypatch.setattr(lost_events, "_MOST_RANGES", 1)
    members, more = Members(), [replace(GAP, stream=f"s{at}") for at in range(20)]
    members.look(3, GAP)
    members.look(2, *more, GAP)
    assert members.look(1, GAP) == [{9: 5}]


def _values(regions: Regions, name: str) -> list:
    stream, found = regions.sync(name).space("team").stream("runs"), []
    page = stream.read()
    while page.events:
        found += [event.value[:2] for event in page.events]
        page = stream.read(after=page.cursor)
    return found


def _until_lacking(regions: Regions, name: str) -> None:
    for _ in range(4_000):
        regions.advance(10)
        if regions.sync(name).space("team").stream("runs").read(limit=1).lacking:
            return
    pytest.fail("no gap")


def _publish_for_snapshots(regions: Regions) -> None:
    ship = regions.sync("ship")
    for number in range(30):
        ship.space("team").stream("runs").publish(f"{number:02}" * 25_000)
    # A node that has missed an erasure catches up by a snapshot.
    ship.session(about="alice").space("notes").put("city", "Oslo")
    ship.erase("alice", reason="asked")
    regions.advance(30_000)


@pytest.mark.slow
def test_stream_goes_on_in_a_chain_of_regions() -> None:
    with Regions("ship", "eu", "us", "ap") as regions:
        regions.cut("ship")
        _publish_for_snapshots(regions)
        regions.heal()
        regions.cut("ship", "us")
        regions.cut("ship", "ap")
        _until_lacking(regions, "eu")
        regions.lose("ship")
        regions.cut("eu", "ap")
        regions.advance(60_000)
        regions.sync("us").space("team").stream("runs").publish("go")
        regions.advance(60_000)
        assert {_values(regions, name)[-1] for name in regions} == {"go"}
        assert len(_values(regions, "ap")) < 30


@pytest.mark.slow
def test_events_of_a_far_member_arrive_after_its_long_absence() -> None:
    with Regions("ship", "eu", "us", "ap") as regions:
        for name in ("eu", "us"):
            regions.cut(name)
        _publish_for_snapshots(regions)
        regions.heal()
        for pair in (("ship", "us"), ("ap", "eu"), ("ap", "us")):
            regions.cut(*pair)
        _until_lacking(regions, "eu")
        regions.cut("ap")
        regions.lose("ship")
        regions.advance(120_000)
        assert regions.sync("us").space("team").stream("runs").read().lacking
        regions.heal()
        for name in ("ship", "eu"):
            regions.cut("ap", name)
        regions.advance(120_000)
        for name in regions:
            assert _values(regions, name) == [f"{number:02}" for number in range(30)]
