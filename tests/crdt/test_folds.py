"""Folded vectors are short, and mean exactly what the complete ones mean."""

from __future__ import annotations

import pickle
import random
from itertools import permutations

import msgpack
import pytest

from crdtmem.api.wire.folds import encode_fold, known_of_offer, learn_fold, offer_folds
from crdtmem.crdt.entries import SEQUENCE_BITS, shard_of_replica
from crdtmem.crdt.fold_index import KNOWN_FOLDS, FoldIndex, LinkedFold
from crdtmem.crdt.folds import Fold, Folds, awaited, awaited_context, short_between
from crdtmem.crdt.placement import id_in_shard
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


@pytest.mark.slow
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


def test_published_context_has_the_text_of_any_equal_context() -> None:
    folds, cuts = _folds(24)
    published = VersionVector(cuts | {_WRITER: 50, 7: 1})
    for name in (7, _WRITER, 9):
        published[name] = published.get(name, 0) + 1
        assert str(folds.context_of(published)) == str(Context(published))
        assert msgpack.unpackb(folds.packed(published)) == [*published.flat()]


def test_writer_extends_its_own_largest_fold_or_else_that_of_its_shard() -> None:
    folds, cuts = _folds(12)
    largest, other = _WRITER << SEQUENCE_BITS | 9, _WRITER + 2
    assert (folds.base_for(other), folds.cuts_of(largest)) == (largest, cuts)
    assert [fold.size for fold in folds.linked] == [4, 8, 12]
    folds.add(Fold(own := other << SEQUENCE_BITS | 1, 0, VersionVector({3: 1})), 20)
    assert [*map(folds.base_for, (_WRITER, other, id_in_shard(other, 3)))] == [largest, own, 0]


def test_cursor_may_pass_only_folds_that_were_written_before_it() -> None:
    folds, _ = _folds(12)
    assert folds.written_before({}, 4) == folds.linked[:1]
    assert folds.written_before({_WRITER: 5}, 0) == folds.linked[:2]


def test_short_cursor_moves_to_the_cuts_of_a_fold_and_no_further() -> None:
    _, cuts = _folds(24)
    lowest = dict.fromkeys(cuts, 1) | {7: 1}
    short = short_between(lowest, cuts | {_WRITER: 50, 7: 9})
    assert short.vector == cuts | {_WRITER: 21, 7: 1}
    assert len(short) < 80
    assert short_between(lowest, lowest).vector == lowest


def test_context_with_an_unknown_fold_awaits_its_record(known: dict[int, object]) -> None:
    _, cuts = _folds(24)
    text = str(Context(cuts | {_WRITER: 50, 7: 1}))
    assert awaited_context(Context.parse(text)) == text
    known.clear()
    assert awaited_context(Context.parse(text)).vector == {_WRITER: 50, 7: 1}


def test_client_asks_for_all_folds_until_it_has_learned_them(known: dict[int, object]) -> None:
    folds, cuts = _folds(12)
    text, offer = str(Context(cuts | {_WRITER: 50})), offer_folds(folds.linked)
    known.clear()
    for fold in folds.linked:
        assert known_of_offer(offer) == (0, 3)
        learn_fold(msgpack.unpackb(msgpack.packb(encode_fold(fold))))
    assert known_of_offer(offer) == (3, 3)
    assert Context.parse(text).vector == cuts | {_WRITER: 50}
