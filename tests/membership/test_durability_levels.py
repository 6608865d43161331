"""Tests when each level of durability is reached, and when acknowledgements are stored."""

from __future__ import annotations

import pytest

from crdtmem import Context
from crdtmem.membership import durability
from crdtmem.membership.durability import (
    ACKNOWLEDGED,
    DURABILITIES,
    DurabilityWaits,
    KeptAcknowledgements,
)
from crdtmem.membership.members import Epoch, Member

WRITE = {1: 5}


def epoch_with(*holders):
    epoch = Epoch(1)
    for one, region in enumerate(("eu", "eu", "us", "ap", "sa"), 1):
        epoch.records[one] = Member(one, region, "", 1, 1, None, 0, (), 0)
        epoch.acknowledge(one, WRITE if one in holders else {1: 4})
    return epoch


@pytest.mark.parametrize(
    ("holders", "leaving", "levels"),
    [
        ((), (), "local"),
        ((2, 3), (), "local region"),
        ((3, 4), (), "local majority"),
        ((3, 4, 5), (), "local majority all"),
        ((3, 4), (2, 5), "local region majority all"),
        ((5,), (5,), "local"),
    ],
)
def test_level_counts_the_members_that_stay(holders, leaving, levels):
    epoch = epoch_with(*holders)
    epoch.leaving = frozenset(leaving)
    waits = DurabilityWaits(epoch, "eu")
    replies = [reply for one in DURABILITIES for reply in waits.wait(one, WRITE, one, 0, 9, 9)]
    assert [reply.ticket for reply in replies if "eu" in reply.result] == levels.split()


def test_wait_ends_at_its_deadline_or_at_the_limit_and_names_what_was_reached():
    waits = DurabilityWaits(epoch_with(3), "eu")
    assert waits.wait("a", WRITE, "all", 0, 9, 2) == waits.wait("b", WRITE, "all", 0, 7, 2) == []
    (refused,) = waits.wait("c", WRITE, "all", 0, 9, 2)
    assert refused.error.details == {"reached": ["eu", "us"], "context": str(Context(WRITE))}
    for _ in range(2):
        waits.forget("b")
    assert (waits.check(8), waits.next_deadline_us()) == ([], 9)
    assert [reply.ticket for reply in waits.check(9)] == ["a"]
    assert len(waits) == 0


@pytest.mark.parametrize(("spare_bytes", "pause_s"), [(0, 3), (1, 2), (999, 1)])
def test_large_acknowledgements_are_stored_more_seldom(monkeypatch, spare_bytes, pause_s):
    kept = KeptAcknowledgements(epoch := epoch_with())
    size = len(kept.metadata()[ACKNOWLEDGED])
    monkeypatch.setattr(durability, "BYTES_PER_S", size // 3 + spare_bytes)
    kept.metadata()
    kept.note(0)
    epoch.acknowledge(2, WRITE)
    kept.note(1)
    kept.note(2)
    for late_us in 0, 1:
        kept.handle_timeout(pause_s * 1_000_000 + late_us)
        assert kept.due is bool(late_us)
