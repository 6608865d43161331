"""The digest of live dots depends on the set alone, not on the order of changes."""

from __future__ import annotations

import random
from array import array

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.crdt.digest import DotDigest, SpaceDigests
from crdtmem.crdt.dot_hashes import hash_dots, hash_groups
from crdtmem.crdt.entries import pack_dot

DOTS = st.builds(pack_dot, st.sampled_from([1, 2**63, 2**64 - 1]), st.integers(1, 2**64 - 1))


@given(st.lists(DOTS, unique=True, max_size=20), st.randoms(), st.data())
def test_digest_is_independent_of_order_and_folding(
    dots: list[int], source: random.Random, data: st.DataObject
) -> None:
    gone = data.draw(st.sets(st.sampled_from(dots), max_size=len(dots))) if dots else set()
    digest = DotDigest()
    source.shuffle(dots)
    for dot in dots:
        digest.add_range(dot, 1)
        if source.random() < 0.3:
            digest.value()
    digest.remove(sorted(gone))
    assert digest.value() == hash_dots(set(dots) - gone)
    assert digest.hex() == "{:016x}{:016x}".format(*digest.value())


@given(st.sampled_from([1, 2**63]), st.integers(1, 2**60), st.integers(1, 50))
def test_digest_of_range_is_sum_of_its_dots(replica: int, first: int, count: int) -> None:
    digest, single = DotDigest(), DotDigest()
    digest.add_range(pack_dot(replica, first), count)
    single.add([pack_dot(replica, first + n) for n in range(count)])
    assert digest.value() == single.value() != (0, 0)


def test_digest_folds_when_many_changes_are_pending() -> None:
    digest = DotDigest()
    total = DotDigest.FOLD_AT + 200
    for first in range(1, total, 100):
        digest.add_range(pack_dot(9, first), 100)
    assert digest._group.pending_dots < 1_000
    many = range(1, len(range(1, total, 100)) * 100 + 1)
    assert digest.value() == hash_dots(pack_dot(9, n) for n in many)
    digest.remove([pack_dot(9, n) for n in many])
    assert digest.value() == (0, 0)


@given(st.lists(st.lists(DOTS, max_size=5), max_size=6))
def test_groups_hashed_together_equal_groups_hashed_alone(groups: list[list[int]]) -> None:
    assert hash_groups(groups) == [hash_dots(group) for group in groups]


def test_running_digest_follows_every_kind_of_change_in_small_and_large_spaces() -> None:
    source, digests = random.Random(1), SpaceDigests()
    live: dict[tuple[str, ...], set[int]] = {}
    following = pack_dot(2**63, 1)
    for _ in range(600):
        space, count = (str(source.randrange(40)),), source.choice([1, 1, 3, 400])
        digest, held = digests.of(space), live.setdefault(space, set())
        new, gone = range(following, following + count), sorted(held)[:count]
        following += count
        if source.random() < 0.5:
            digest.add(new)
            digest.remove(gone)
        else:
            digest.add_range(new[0], count)
            distances = array("I", [dot - old for dot, old in zip(new, gone, strict=False)])
            digest.remove_before(new[0], distances)
        held.update(new)
        held.difference_update(gone)
        if source.random() < 0.03:
            assert digests.total() == hash_dots(set().union(*live.values()))
    assert {space: (one.count, one.value()) for space, one in digests.items()} == {
        space: (len(dots), hash_dots(dots)) for space, dots in live.items()
    }


def test_spaces_keep_few_pending_changes_if_no_digest_is_read() -> None:
    digests = SpaceDigests()
    for number in range(1, 3_001):
        digests.of((str(number),)).add_range(pack_dot(1, number), 1)
    assert len(digests._group.pending) < 600
    assert len(digests.take_changed()) == 3_000
    digests.of(("7",)).remove([pack_dot(1, 7)])
    assert list(digests.take_changed()) == [("7",)]


def test_digest_copies_list_of_removed_dots() -> None:
    digest, gone = DotDigest(), [pack_dot(1, 1)]
    digest.add_range(pack_dot(1, 1), 2)
    digest.remove(gone)
    gone.append(pack_dot(1, 2))
    assert digest.value() == hash_dots([pack_dot(1, 2)])


def test_dot_hashes_match_golden_numbers() -> None:
    """Golden numbers: peers compare these, so they belong to the wire format."""
    assert hash_dots([]) == (0, 0)
    assert [f"{lane:016x}" for lane in hash_dots([pack_dot(1, 1)])] == GOLDEN_ONE
    assert [f"{lane:016x}" for lane in hash_dots([pack_dot(2**63, 7)])] == GOLDEN_TWO


def test_many_dots_do_not_collide_in_either_lane() -> None:
    seen: list[set[int]] = [set(), set()]
    for replica in (1, 2, 2**63):
        for sequence in range(1, 501):
            for lane, value in enumerate(hash_dots([pack_dot(replica, sequence)])):
                seen[lane].add(value)
    assert [len(values) for values in seen] == [1_500, 1_500]


@pytest.mark.parametrize("swap", [((1, 2), (2, 1)), ((1, 1), (1, 2))])
def test_swapped_replica_and_sequence_have_different_hashes(
    swap: tuple[tuple[int, int], tuple[int, int]],
) -> None:
    one, two = swap
    assert hash_dots([pack_dot(*one)]) != hash_dots([pack_dot(*two)])


GOLDEN_ONE = ["8ea1d94bff77f99d", "58011d1f907c6f6f"]
GOLDEN_TWO = ["3e40e0446e00dbaf", "979a9534b933fd8a"]
