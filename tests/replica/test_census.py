"""The census equals a walk through all spaces, and counts only the spaces that have changed."""

from __future__ import annotations

import random
from typing import Any

import pytest

from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_key
from crdtmem.replica.census import Census
from tests.replica.staged_writes import figures
from tests.support.kernel_node import KernelNode, operation


def set_policy(node: KernelNode, space: tuple[str, ...], **fields: Any) -> None:
    value = Policy(**fields).as_stored()
    node.commit(operation("register", policy_key(space), "set", value, space=SYSTEM_SPACE))


def _put(node: KernelNode, space: tuple[str, ...], key: str = "k") -> None:
    node.commit(operation("register", key, "set", 1, space=space))


def _shares(node: KernelNode) -> dict[str, dict[Any, float]]:
    """Return the used share of each quota by space, the slow way."""
    found: dict[str, dict[Any, float]] = {"keys": {}, "entries": {}}
    for space in {*node.replica.state.in_space, *node.replica.policies.with_quota}:
        policy = node.replica.policy(space)
        quotas = policy.quota_keys, policy.quota_entries
        for counted, held, quota in zip(found, figures(node, space), quotas, strict=True):
            if quota:
                found[counted][space] = held / quota
    return found


def test_census_equals_a_walk_after_random_writes_and_policies() -> None:
    source, node = random.Random(3), KernelNode()
    census, state = node.replica.census, node.replica.state
    for _ in range(300):
        space, key = ("app", str(source.randrange(8))), str(source.randrange(5))
        choice = source.random()
        if choice < 0.1:
            quota = {source.choice(["quota_keys", "quota_entries"]): source.choice([None, 7, 30])}
            set_policy(node, space[: source.choice([1, 2])], below=source.random() < 0.7, **quota)
        elif choice < 0.4:
            node.commit(operation("register", key, "delete", space=space))
        else:
            _put(node, space, key)
        if source.random() < 0.3:
            assert census.keys() == sum(figures(node, name)[0] for name in state.in_space)
            assert list(census.names()) == sorted(state.in_space)
            shares = _shares(node)
            greatest = {counted: max(of.values()) for counted, of in shares.items() if of}
            assert census.greatest_shares() == greatest
            assert set(census.fullest(100)) == {*shares["keys"], *shares["entries"]}
            for fullest in census.fullest(1):
                assert max(of.get(fullest, 0) for of in shares.values()) == max(greatest.values())


def test_census_counts_only_changed_spaces(monkeypatch: pytest.MonkeyPatch) -> None:
    node = KernelNode()
    set_policy(node, ("app",), below=True, quota_keys=10)
    for number in range(50):
        _put(node, ("app", str(number)))
    census = node.replica.census
    assert census.keys() == 51
    counted: list[Any] = []
    count = Census._count
    monkeypatch.setattr(Census, "_count", lambda *given: (counted.append(given[1]), count(*given)))
    _put(node, ("app", "7"), "more")
    assert (census.keys(), census.fullest(1), census.contested()) == (52, [("app", "7")], [])
    assert counted == [("app", "7")]


def test_spaces_below_read_as_lists_only_while_their_parents_policy_says_so() -> None:
    node = KernelNode()
    _put(node, ("app", "a"))
    set_policy(node, ("app",), resolver="keep_all")
    assert node.replica.policies.as_lists == {("app",), ("app", "a")}
    set_policy(node, ("app",), resolver="latest")
    assert node.replica.policies.as_lists == set()


def test_census_finds_spaces_below_a_prefix_in_any_unicode_form() -> None:
    node = KernelNode()
    below = [("cafe\u0301", "b"), ("caf\u00e9",), ("caf\u00e9", "a")]
    for space in (*below, ("cafe",), ("caf\u00e9s",)):
        _put(node, space)
    set_policy(node, ("caf\u00e9", "empty"), quota_keys=0)
    census = node.replica.census
    assert census.below([("caf\u00e9",)]) == [*below, ("caf\u00e9", "empty")]
    assert (census.keys(below), census.keys([SYSTEM_SPACE])) == (3, 1)
    assert (census.fullest(5), census.greatest_shares()) == ([("caf\u00e9", "empty")], {})
