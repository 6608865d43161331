"""Set reconciliation: the exact difference, at a cost that grows with it."""

from __future__ import annotations

import tracemalloc
from itertools import pairwise
from random import Random

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.crdt.dot_hashes import hash_dots
from crdtmem.crdt.entries import pack_dot
from crdtmem.replication.dot_set import DotSet
from crdtmem.replication.set_reconciliation import Comparison, decode_answer, encode_answer
from tests.support.depth import examples

RANGE_BYTES = 16


def dot_set(dots: set[tuple[int, int]]) -> DotSet:
    return DotSet({
        replica: np.array(sorted(n for r, n in dots if r == replica), np.uint64)
        for replica in {replica for replica, _ in dots}
    })  # fmt: skip


def reconcile(
    mine: set[tuple[int, int]], theirs: set[tuple[int, int]], through: dict[int, int], both: bool
) -> tuple[Comparison, int, int]:
    """Run a comparison; return it, the bytes in both directions, and the rounds."""
    responder = dot_set(theirs)
    comparison = Comparison(dot_set(mine), responder.tops(through), both=both)
    comparison.start(through)
    size = rounds = 0
    while not comparison.done:
        asked = comparison.ask(64)
        answers = [encode_answer(responder, dots) for dots in asked]
        size += sum(map(len, answers)) + RANGE_BYTES * len(asked)
        rounds += 1
        comparison.take(answers)
    return comparison, size, rounds


dots = st.sets(st.tuples(st.integers(1, 3), st.integers(1, 5_000)), max_size=300)


@given(dots, dots, st.booleans())
@settings(max_examples=examples(60))
def test_comparison_finds_exact_difference(
    mine: set[tuple[int, int]], theirs: set[tuple[int, int]], both: bool
) -> None:
    through = {1: 5_000, 2: 5_000, 3: 2_500}
    comparison, _, _ = reconcile(mine, theirs, through, both)

    def within(found: set[tuple[int, int]]) -> set[int]:
        return {pack_dot(r, n) for r, n in found if n <= through[r]}

    assert set(comparison.surplus) == within(mine - theirs)
    assert set(comparison.lacking) == (within(theirs - mine) if both else set())


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("size", "differing"),
    [(20_000, 5), (20_000, 200), pytest.param(100_000, 1_000, marks=pytest.mark.deep)],
)
@pytest.mark.parametrize("spread", [1, 20])
def test_comparison_bytes_grow_with_difference_not_with_sets(
    size: int, differing: int, spread: int
) -> None:
    draw = Random(size + differing + spread)
    shared = {(1, number) for number in draw.sample(range(1, size * spread + 1), size)}
    gone = set(draw.sample(sorted(shared), differing))
    mine, theirs = shared, shared - gone
    through = {1: size * spread}
    comparison, spent, rounds = reconcile(mine, theirs, through, both=False)
    assert len(comparison.surplus) == differing
    assert spent <= 300 * differing + 8 * 1_024
    assert rounds <= 40


def test_comparison_of_equal_sets_needs_no_request() -> None:
    same = {(1, number) for number in range(1, 50_000)}
    _, spent, rounds = reconcile(same, same, {1: 50_000}, both=True)
    assert (spent, rounds) == (0, 0)


@given(st.binary(max_size=60), st.integers(1, 1 << 40), st.integers(0, 1 << 20))
def test_decoder_refuses_answer_outside_its_range(answer: bytes, first: int, length: int) -> None:
    last = first + length
    try:
        decoded = decode_answer((1, first, last), answer)
    except ValueError:
        return
    if isinstance(decoded, list):
        assert decoded[0][0][1] == first
        assert decoded[-1][0][2] == last
        for (part, _), (following, _) in pairwise(decoded):
            assert part[1] <= part[2] == following[1] - 1
    else:
        assert all(first <= int(number) <= last for number in decoded)
        assert list(decoded) == sorted(set(decoded.tolist()))


def test_comparison_refuses_wrong_number_of_answers() -> None:
    comparison = Comparison(dot_set({(1, 1)}), {1: 99}, both=True)
    comparison.start({1: 10})
    comparison.ask(10)
    with pytest.raises(ValueError, match="number of answers"):
        comparison.take([])


near_block_ends = st.builds(
    lambda block, step: min(max(1, (block << 16) + step), (1 << 64) - 1),
    st.sampled_from([0, 1, 2, 5, 1 << 16, 1 << 48]),
    st.integers(-3, 3),
)


@given(st.sets(near_block_ends), st.lists(st.tuples(near_block_ends, near_block_ends), max_size=5))
@settings(max_examples=examples(60))
def test_dot_set_answers_ranges_across_its_blocks(
    sequences: set[int], bounds: list[tuple[int, int]]
) -> None:
    replica = (1 << 63) + 1
    held = dot_set({(replica, sequence) for sequence in sequences})
    for first, last in map(sorted, bounds):
        within = sorted(sequence for sequence in sequences if first <= sequence <= last)
        asked = replica, first, last
        assert (held.sequences(asked).tolist(), held.count(asked)) == (within, len(within))
        assert held.fingerprint(asked) == hash_dots(pack_dot(replica, n) for n in within)[0]


def test_dot_set_holds_a_dot_in_under_three_bytes() -> None:
    sequences = np.arange(1, 2_000_000, 4, dtype=np.uint64)
    tracemalloc.start()
    try:
        held = DotSet({1: sequences})
        encode_answer(held, (1, 1, 2_000_000))
        held_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert len(held) == len(sequences) > held_bytes / 3
