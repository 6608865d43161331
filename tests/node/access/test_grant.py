"""Tests the edges of a grant: prefixes, policies, operation ids, and the parts of a feed."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from crdtmem import Context
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_key
from crdtmem.node.access import covered_parts
from crdtmem.node.access.grant import LAST_CHARACTER, Grant, Role
from crdtmem.node.access.rules import salted_operation_id

NOTES = ("team", "notes")


def grant(author="ann", spaces=(NOTES,), key_id="id"):
    return Grant(key_id, Role.ADMIN, spaces, author=author, kind="agent", trust=0)


@pytest.mark.parametrize(
    ("space", "writes", "reads"),
    [(NOTES, 1, 1), ((*NOTES, "old"), 1, 1), (("team",), 0, 1), (("team", "notes2"), 0, 0)],
)
def test_policy_above_a_covered_space_is_only_readable(space, writes, reads):
    key, place = grant(), (SYSTEM_SPACE, policy_key(space))
    assert (key.sees_key(*place), key.reads_key(*place)) == (writes, reads)
    assert (key.sees(space), key.overlaps(space), key.has_seen(space)) == (writes, reads, writes)
    assert not key.reads_key(("other",), policy_key(space))
    assert not any((key.reads_key(SYSTEM_SPACE, "member:1"), key.has_seen([]), key.has_ended()))


def test_listing_skips_to_the_end_of_the_shortest_foreign_prefix():
    spaces = ("a", "b", "c"), ("team", "b", "c"), ("team", "b")
    assert list(map(grant().skip_from, spaces)) == [
        ("a", LAST_CHARACTER), ("team", "b", LAST_CHARACTER), ("team", "b"),
    ]  # fmt: skip


def test_operation_id_depends_on_author_and_spaces_and_fits_64_bytes():
    keys = grant(), grant(key_id="next"), grant("bo"), grant(spaces=())
    ids = [salted_operation_id(key, b"id") for key in keys]
    assert [one == ids[0] for one in ids] == [True, True, False, False]
    assert [len(salted_operation_id(grant(), bytes(size))) for size in (56, 57)] == [64, 24]


def test_part_without_covered_changes_is_sent_at_the_opening_and_every_five_seconds(monkeypatch):
    def spaces_sent(at_us, last, *spaces):
        monkeypatch.setattr(covered_parts, "elapsed_us", lambda: at_us)
        piece = SimpleNamespace(changes=[SimpleNamespace(space=one) for one in spaces])
        part = parts.of(SimpleNamespace(cursor=Context({1: last}), pieces=[piece]))
        assert part is None or part.cursor == Context({1: last})
        return part and [change.space for one in part.pieces for change in one.changes]

    monkeypatch.setattr(covered_parts, "elapsed_us", lambda: 0)
    parts = covered_parts.CoveredParts(grant().sees, Context({1: 2}))
    moments = (0, 1), (1, 2), (5_000_000, 3), (5_000_001, 4)
    assert [spaces_sent(*one, ("other",)) for one in moments] == [None, [], None, []]
    assert spaces_sent(5_000_001, 5, ("other",), NOTES) == [NOTES]
