"""Tests which updates a compaction takes, by their sizes and with small limits."""

from __future__ import annotations

import pytest

from crdtmem.crdt.datatypes import DATATYPES, OWN_DOT, document, yjs_updates
from tests.membership.text_updates import UPDATES
from tests.support.datatype_fleet import Fleet

DOCUMENT = DATATYPES["document"]


@pytest.fixture
def sizes_after(monkeypatch):
    """Return a function that writes values, acts, and lists the sizes in their order of reading."""
    limits = {"LIMIT_BYTES": 100, "AT_COUNT": 3, "AT_PARTS": 3, "MOST_COUNT": 4}
    for name, limit in limits.items():
        monkeypatch.setattr(document, f"COMPACT_{name}", limit)
    monkeypatch.setattr(yjs_updates, "compact", b"".join)

    def sizes(values, act=lambda view: DOCUMENT.collect(view, bool)):
        fleet = Fleet(1)
        fleet.write(0, DOCUMENT, lambda view: [view.put(one, (), OWN_DOT) for one in values])
        fleet.write(0, DOCUMENT, act)
        return list(map(len, document.updates_of(fleet[0].place(DOCUMENT, "k").values())))

    return sizes


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([1, 1], [1, 1]), ([1, 1, 1], [3]), ([1] * 5, [4, 1]), ([60, 40, 1], [100, 1]),
        ([200, 1, 1], [200, 1, 1]), ([201, 1, 1], [2, 201]), ([1, 1, 201, 1], [2, 201, 1]),
    ],
)  # fmt: skip
def test_earliest_updates_are_compacted_within_the_limits(sizes_after, before, after):
    assert sizes_after(map(bytes, before)) == after


@pytest.mark.parametrize(
    ("before", "after"),
    [([8, 1], [9]), ([9, 1], [9, 1]), ([50, 1, 1], [50, 1, 1]), ([50, 1, 1, 1], [50, 3]),
     ([1, 60, 40], [1, 100])],
)  # fmt: skip
def test_compaction_is_written_again_only_for_an_eighth_of_growth(sizes_after, before, after):
    assert sizes_after([(bytes(size), (1, 1)) for size in before]) == after


def test_nothing_is_compacted_while_a_compaction_is_unstable(sizes_after):
    values, is_stable = [(b"a", (1, 1)), b"b", b"c", b"d"], (1 << 64 | 1).__ne__
    assert sizes_after(values, lambda view: DOCUMENT.collect(view, is_stable)) == [1] * 4


@pytest.mark.parametrize(("before", "after"), [([60, 41, 40], [100, 41]), ([101, 1], [101, 1])])
def test_merge_takes_all_updates_that_fit(sizes_after, before, after):
    assert sizes_after(map(bytes, before), DOCUMENT.merge) == after


def test_bytes_that_are_no_update_are_skipped_in_a_reading():
    whole = yjs_updates.materialise([UPDATES[0], b"\xff", UPDATES[1]], 7)
    expected = yjs_updates.plain_value(yjs_updates.materialise(UPDATES[:2]))
    assert (yjs_updates.plain_value(whole), whole.client_id) == (expected, 7)
