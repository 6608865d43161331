"""Folded vectors are short, and mean exactly what the complete ones mean."""

from __future__ import annotations

import pickle
import random
from itertools import permutations

import pytest

from crdtmem.crdt.entries import SEQUENCE_BITS
from crdtmem.crdt.fold_index import KNOWN_FOLDS, FoldIndex, LinkedFold
from crdtmem.crdt.folds import Fold, Folds, awaited
from crdtmem.crdt.placement import id_in_shard, shard_of_replica
from crdtmem.crdt.version_vector import Context, VersionVector, complete_text
from crdtmem.errors import NotCovered

_WRITER = 2**62 + 1


@pytest.fixture(autouse=True)
def known(monkeypatch: pytest.MonkeyPatch) -> dict[int, object]:
    """The folds that the process knows, by writer; none at first."""
    by_writer: dict[int, object] = {}
    monkeypatch.setattr(KNOWN_FOLDS, "_by_writer", by_writer)
    return by_writer


def _folds(members: int, cut: int = 300) -> tuple[Folds, VersionVector]:
    """Return folds of four former members each, and all their cuts."""
    cuts = [(2**61 + 2 * number + 1, cut + number) for number in range(members)]
    folds, base = Folds(), 0
    for at in range(0, members, 4):
        dot = _WRITER << SEQUENCE_BITS | at + 1
        folds.add(Fold(dot, base, VersionVector(cuts[at : at + 4])), at)
        base = dot
    return folds, VersionVector(cuts)


@pytest.mark.parametrize("covered", [1_000, 503])
def test_present_and_past_contexts_are_short_with_eleven_members(covered: int) -> None:
    _, cuts = _folds(1_000)
    vector = dict([*cuts.items()][:covered]) | {_WRITER + 2 * n: 10**9 for n in range(11)}
    assert len(Context(vector)) <= 300


def _drawn_pairs() -> list[tuple[VersionVector, VersionVector]]:
    """Return vectors with entries below, at and beyond the cuts of six folds."""
    (_, cuts), draw = _folds(24), random.Random(1)

    def drawn() -> VersionVector:
        changes = draw.choices([0, -1, 1, -999], [150, 1, 2, 1], k=len(cuts))
        lasts = {one: cuts[one] + change for one, change in zip(cuts, changes, strict=True)}
        lasts |= {_WRITER: draw.choice([0, 9, 17, 200, 201]), 2: draw.choice([0, 1])}
        return VersionVector({one: last for one, last in lasts.items() if last > 0})

    return [(drawn(), drawn()) for _ in range(200)]


def _union(one: VersionVector, other: VersionVector) -> VersionVector:
    return VersionVector({name: max(one.get(name, 0), other.get(name, 0)) for name in one | other})


def test_folded_contexts_behave_as_their_vectors() -> None:
    for first, second in _drawn_pairs():
        one, other = Context(first), Context(second)
        assert (one <= other, one == other) == (second.dominates(first), first == second)
        assert one.merge(other).vector == _union(first, second)
        texts = str(one), complete_text(one)
        for same in (*map(Context.parse, texts), pickle.loads(pickle.dumps(one))):
            assert (same.vector, len({one, same, str(one)})) == (first, 1)


def test_process_without_the_folds_answers_rightly_or_raises(known: dict[int, object]) -> None:
    cases = [(pair, [str(Context(one)) for one in pair]) for pair in _drawn_pairs()]
    known.clear()
    merged, outcomes = [], set[bool | None]()
    for (first, second), texts in cases:
        one, other = map(Context.parse, texts)
        assert str(pickle.loads(pickle.dumps(one))) == texts[0]
        merged.append(both := (one.merge(other), _union(first, second)))
        for (low, lower), (high, higher) in permutations([(one, first), (other, second), both], 2):
            try:
                assert (low <= high) == higher.dominates(lower)
                outcomes.add(low <= high)
            except NotCovered:
                outcomes.add(None)
    assert outcomes == {True, False, None}
    _folds(24)
    assert all(context.vector == vector for context, vector in merged)


def test_contexts_of_one_unknown_fold_are_compared(known: dict[int, object]) -> None:
    _, cuts = _folds(24)
    early, late = Context(cuts | {_WRITER: 50}), Context(cuts | {_WRITER: 50, 7: 1})
    known.clear()
    assert early < late
    assert not late <= early
    with pytest.raises(NotCovered):
        late.vector.covers(min(cuts) << SEQUENCE_BITS | 1)


def test_later_fold_leaves_the_text_of_a_context() -> None:
    vector = {2**61 + 2 * number + 1: 300 + number for number in range(24)} | {_WRITER: 10}
    _folds(12)
    text = str(Context(vector))
    _folds(24)
    assert str(Context(vector)) == text


def test_clusters_with_equal_dots_keep_their_own_cuts() -> None:
    for vector in [_folds(24, cut)[1] | {_WRITER: 50} for cut in (300, 400)]:
        assert len(text := str(Context(vector))) < 50
        assert Context.parse(text).vector == vector


def test_index_forgets_the_earliest_writer() -> None:
    index, folds = FoldIndex(2), [LinkedFold(writer, 1, {9: 9}, None) for writer in (1, 3, 5)]
    for fold in folds:
        index.add(fold)
    assert [index.find(*fold.mark) for fold in folds] == [None, *folds[1:]]


def test_unknown_fold_is_awaited_and_refused_only_in_its_shard() -> None:
    folds, cuts = _folds(8)
    short = folds.fold(cuts | {_WRITER: 5})
    assert awaited(short) == {_WRITER: 5}
    assert [*map(shard_of_replica, short)] == [0, 0]
    with pytest.raises(NotCovered):
        Folds().unfold(short, {_WRITER: 4})
    assert Folds().unfold(short, {id_in_shard(_WRITER, 3): 1}) == {_WRITER: 5}


@pytest.mark.parametrize("value", [None, (), "abcd", (0, 0, 1), (0.5, 0), (0, 0, 1, 0)])
def test_malformed_record_is_no_fold(value: object) -> None:
    assert Fold.from_value(1, value) is None
