"""Vectors and tokens, each compared with a plain set of dots."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.crdt.entries import pack_dot
from crdtmem.crdt.version_vector import Context, Observed, VersionVector, context_of_flat
from crdtmem.errors import InvalidToken

REPLICAS = [1, 2, 2**64 - 1]
VECTORS = st.dictionaries(st.sampled_from(REPLICAS), st.integers(1, 6)).map(VersionVector)
DOTS = st.builds(pack_dot, st.sampled_from(REPLICAS), st.integers(1, 7))


def dots_of(vector: VersionVector) -> set[int]:
    return {pack_dot(r, n) for r, last in vector.items() for n in range(1, last + 1)}


# ---------------------------------------------------------------------- version vectors


@given(VECTORS, VECTORS)
def test_vector_operations_match_sets_of_dots(one: VersionVector, two: VersionVector) -> None:
    left, right = dots_of(one), dots_of(two)
    assert one.dominates(two) == (left >= right)
    assert dots_of(one.meet(two)) == left & right
    joined = one.copy()
    joined.join(two)
    assert dots_of(joined) == left | right
    beyond = {
        pack_dot(r, n)
        for r, (first, last) in one.beyond(two).items()
        for n in range(first, last + 1)
    }
    assert beyond == left - right
    assert 0 not in joined.values()
    assert 0 not in one.meet(two).values()


@given(VECTORS, st.lists(DOTS))
def test_vector_covers_exactly_its_dots(vector: VersionVector, dots: list[int]) -> None:
    held = dots_of(vector)
    assert [vector.covers(dot) for dot in dots] == [dot in held for dot in dots]
    assert vector.covers_all(dots) == (set(dots) <= held)


@given(VECTORS)
def test_flat_vector_is_canonical_and_round_trips(vector: VersionVector) -> None:
    assert VersionVector.from_flat(vector.flat()) == vector
    assert VersionVector(reversed(list(vector.items()))).flat() == vector.flat()


@pytest.mark.parametrize(
    "numbers",
    [[1], [1, 0], [1, -1], [1, 2, 1, 3], [1, True], [1, 2.0], ["1", 2], [1 << 64, 1], [1, 1 << 64]],
    ids=repr,
)
def test_malformed_flat_vector_is_refused(numbers: list[int]) -> None:
    with pytest.raises(ValueError, match=r"flat vector|below"):
        VersionVector.from_flat(numbers)


# ---------------------------------------------------------------------- tokens


@given(VECTORS, VECTORS)
def test_contexts_are_ordered_by_inclusion(one: VersionVector, two: VersionVector) -> None:
    left, right = Context(one), Context(two)
    assert (left <= right) == (dots_of(one) <= dots_of(two))
    assert (left < right) == (dots_of(one) < dots_of(two))
    assert (left >= right) == (dots_of(one) >= dots_of(two))
    assert left.concurrent_with(right) == right.concurrent_with(left)
    assert left.merge(right) == right.merge(left)
    assert left <= left.merge(right) >= right
    assert Context.parse(str(left)) == left
    assert (str(left) == str(right)) == (left == right)
    if left == right:
        assert hash(left) == hash(right)


def test_context_copies_its_vector() -> None:
    vector = VersionVector({1: 1})
    context = Context(vector)
    vector[1] = 2
    assert context.vector == {1: 1}


@given(st.sets(DOTS), st.sets(DOTS))
def test_observed_tokens_behave_as_sets_of_dots(one: set[int], two: set[int]) -> None:
    token = Observed(one)
    assert Observed.parse(str(token)) == token
    assert token.merge(Observed(two)).dots == one | two
    assert bool(token) == bool(one)
    assert (str(token) == str(Observed(two))) == (one == two)


@given(st.text(max_size=30))
def test_invalid_token_is_refused(text: str) -> None:
    for prefix in ("", "c1.", "o1."):
        for kind in (Context, Observed):
            try:
                token = kind.parse(prefix + text)
            except InvalidToken:
                continue
            assert kind.parse(str(token)) == token


@pytest.mark.parametrize(
    "token",
    ["", "o1.kA", "c1.", "c1.!!", "c2.kA", "c1." + "A" * 70_000, None, 7, b"c1.kA"],
    ids=str,
)
def test_invalid_context_token_is_refused(token: object) -> None:
    with pytest.raises(InvalidToken):
        Context.parse(token)  # type: ignore[arg-type]


def test_context_and_observed_refuse_tokens_of_each_other() -> None:
    with pytest.raises(InvalidToken):
        Context.parse(str(Observed({pack_dot(1, 1)})))
    with pytest.raises(InvalidToken):
        Observed.parse(str(Context({1: 1})))


def test_tokens_match_golden_text() -> None:
    """Golden text: users store these."""
    assert str(Context({2: 3, 1: 1})) == "c1.lAEBAgM"
    assert str(Observed({pack_dot(1, 9)})) == "o1.kgEJ"


@pytest.mark.parametrize(
    "end", [[0, 0], [0, True], [-1, 1], [0, 1 << 64], [0, 1.0], [0, "1"], [1, 1], [0]]
)
def test_long_flat_vector_with_a_bad_end_is_refused(end):
    with pytest.raises(ValueError, match="flat vector"):
        VersionVector.from_flat([*range(1, 401), *end])


@pytest.mark.parametrize("numbers", [range(1, 401), range(400, 0, -1), ()])
def test_context_of_a_flat_vector_has_the_canonical_text(numbers):
    expected = Context(dict(zip(numbers[::2], numbers[1::2], strict=True)))
    context = context_of_flat(tuple(numbers))
    assert (context.encode(), context.vector) == (expected.encode(), expected.vector)
