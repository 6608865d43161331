"""Listings and counts of conflicts merge the same siblings once, and pause between merges."""

from __future__ import annotations

import pytest

from crdtmem import Policy
from crdtmem.crdt.edits import reading, writing
from crdtmem.node.handlers.store import memory_status
from crdtmem.replica.sibling_memo import SPARE_ANSWERS, SiblingMemo
from crdtmem.testing import Regions

START = {"a": 0, "b": 0, "c": 0, "d": 0}
KEYS = [f"k{number}" for number in range(6)]


@pytest.fixture
def regions():
    """Two regions with registers and members that have merged, and one clash."""
    with Regions("eu", "us") as made:
        eu, us = (made.sync(name).space("team") for name in made)
        for space, change in ((eu, {}), (eu, {"a": 1}), (us, {"b": 2})):
            values = dict.fromkeys(KEYS, START | change)
            space.put_many(values | {"clash": START | {"a": sum(change.values())}})
            space.map("members").update(values)
            if not change:
                made.converge()
                made.cut("eu")
        made.heal()
        made.converge()
        yield made


@pytest.fixture
def merges(monkeypatch):
    calls, merge = [], reading.merge_siblings

    def counted(*arguments):
        calls.append(arguments)
        return merge(*arguments)

    for module in (reading, writing):
        monkeypatch.setattr(module, "merge_siblings", counted)
    return calls


def count(regions):
    return regions.run(memory_status(regions["eu"]))["conflicts"]


def test_status_merges_nothing_again_and_follows_writes_and_policies(regions, merges):
    assert count(regions) == 1
    assert len(merges) > 2 * len(KEYS)
    merges.clear()
    assert (count(regions), merges) == (1, [])
    space = regions.sync("eu").space("team")
    assert [conflict.key for conflict in space.conflicts()] == ["clash"]
    assert len(merges) < len(KEYS)
    space.set_policy(Policy(resolver="latest"))
    assert count(regions) == 1 + 2 * len(KEYS)
    space.set_policy(Policy())
    space.settle(lambda conflict: conflict.value, follow=False)
    assert count(regions) == 0


def test_listing_pauses_after_each_merge(regions, merges):
    memory = regions["eu"]
    counts = [len(merges) for _ in memory.engine.replica.contested_places(None, memory.now_us())]
    assert sorted(set(counts)) == [*range(1, 2 * len(KEYS) + 2)]


def test_memo_drops_the_answers_that_nobody_asks_for():
    memo = SiblingMemo(list)
    for number in range(3 * SPARE_ANSWERS):
        assert memo.get(number, lambda n=number: n) == number
        assert memo.get(0, pytest.fail) == 0
        assert len(memo) <= SPARE_ANSWERS
