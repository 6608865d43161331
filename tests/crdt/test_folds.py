"""Folded vectors are short, and mean exactly what the complete ones mean."""

from __future__ import annotations

import random

import pytest

from crdtmem.crdt.entries import SEQUENCE_BITS
from crdtmem.crdt.folds import Fold, Folds, awaited, marks_in, past_former_writers
from crdtmem.crdt.placement import id_in_shard, shard_of_replica
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import NotCovered

_WRITER = 2**62 + 1


def _folds(members: int) -> tuple[Folds, VersionVector]:
    """Return folds of four former members each, and all their cuts."""
    cuts = [(2**61 + 2 * number + 1, 300 + number) for number in range(members)]
    folds, base = Folds(), 0
    for at in range(0, members, 4):
        dot = _WRITER << SEQUENCE_BITS | at + 1
        folds.add([Fold(dot, base, VersionVector(cuts[at : at + 4]))])
        base = dot
    return folds, VersionVector(cuts)


@pytest.mark.parametrize("covered", [1_000, 503])
def test_present_and_past_contexts_are_short_with_eleven_members(covered: int) -> None:
    folds, cuts = _folds(1_000)
    vector = dict([*cuts.items()][:covered]) | {2**63 + 2 * n + 1: 10**9 for n in range(11)}
    assert len(Context(folds.fold(vector))) <= 300


def test_folding_and_merging_lose_nothing_below_or_beyond_cuts() -> None:
    (folds, cuts), draw = _folds(24), random.Random(1)

    def drawn() -> Context:
        changes = draw.choices([0, -1, 1, -999], [40, 1, 2, 1], k=len(cuts))
        lasts = {one: cuts[one] + change for one, change in zip(cuts, changes, strict=True)}
        lasts[_WRITER] = draw.choice([1, 200, 70_000])
        return Context({one: last for one, last in lasts.items() if last > 0})

    for _ in range(300):
        one, other = drawn(), drawn()
        assert folds.context_of(one.vector).encode() == one.encode()
        short = [Context.parse(str(Context(folds.fold(each.vector)))) for each in (one, other)]
        assert folds.unfold(short[0].vector, cuts) == one.vector
        for merged in (short[0].merge(short[1]), short[0].merge(other)):
            assert folds.unfold(folds.fold(merged.vector), cuts) == one.merge(other).vector


def test_unknown_fold_is_awaited_and_refused_only_in_its_shard() -> None:
    folds, cuts = _folds(8)
    short = folds.fold(cuts)
    assert awaited(short) == {_WRITER: 5}
    assert [*map(shard_of_replica, short)] == [0]
    with pytest.raises(NotCovered):
        Folds().unfold(short, {_WRITER: 4})
    assert Folds().unfold(short, {id_in_shard(_WRITER, 3): 1}) == {}


def test_fold_is_used_only_when_all_members_hold_and_read_it() -> None:
    folds, cuts = _folds(8)
    folds.is_shared = lambda _: False
    assert folds.fold(cuts) == cuts
    folds.is_shared = lambda _: True
    assert marks_in(short := folds.fold(cuts))
    folds.is_enabled = False
    assert folds.fold(cuts) == folds.fold(short) == cuts


def test_cursor_does_not_pass_unread_event_of_former_writer() -> None:
    folds, cuts = _folds(12)
    heads, unread = dict.fromkeys(cuts, 9), [*cuts][9]
    moved = past_former_writers(VersionVector(heads | {unread: 8}), heads, folds.chains_in_use())
    assert (moved[unread], len(folds.fold(moved))) == (8, 5)


@pytest.mark.parametrize("value", [None, (), "abcd", (0, 0, 1), (0.5, 0), (0, 0, 1, 0)])
def test_malformed_record_is_no_fold(value: object) -> None:
    assert Fold.from_value(1, value) is None
