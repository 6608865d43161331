"""Policies change, merge and are inherited setting by setting."""

from __future__ import annotations

import json
import pickle
from collections.abc import Iterator
from dataclasses import asdict, replace
from itertools import permutations
from typing import Any

import pytest

from crdtmem import InvalidValue, Policy, SyncMemory
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import Stamp
from crdtmem.crdt.policy import OPTIONAL, SYSTEM_SPACE, policy_key
from crdtmem.crdt.policy_choices import as_request, changed, policy_of, value_of
from crdtmem.replica.transaction import Operation, Transaction, WriteOptions
from crdtmem.testing import Regions

SHOP = ("shop",)
OLD = {"resolver": "latest", "resolver_version": 1, "trust_ordered": False}
OLD_STORED = OLD | {"below": "policies-below"}
OLD_SWITCHES = {"below": True, "facts_per_user": False, "task_handover": False}
OLD_SENT = dict.fromkeys({*OPTIONAL} - {"schema"}) | OLD | OLD_SWITCHES


@pytest.fixture
def memory() -> Iterator[SyncMemory]:
    with SyncMemory.open("memory:") as opened:
        yield opened


def write(memory: SyncMemory, space: tuple[str, ...], value: Any) -> None:
    transaction = Transaction()
    transaction.add(Operation(SYSTEM_SPACE, REGISTER, policy_key(space), "set", (value,)))
    memory.commit(transaction, WriteOptions())


def siblings(*values: Any) -> list[Any]:
    return [(at, value, Stamp(at, at, at)) for at, value in enumerate(values, 1)]


def test_policy_knows_its_named_settings_and_stays_a_plain_dataclass() -> None:
    policy = replace(Policy("latest", quota_keys=None), history_days=3)
    named = {"resolver", "resolver_version", "quota_keys", "history_days"}
    assert policy.chosen == pickle.loads(pickle.dumps(policy)).chosen == named
    assert Policy(**json.loads(json.dumps(asdict(policy)))) == policy


def test_write_changes_only_the_named_settings(memory: SyncMemory) -> None:
    shop = memory.space("shop")
    with memory.session().transaction() as both:
        both.space("shop").set_policy(Policy(quota_keys=5))
        both.space("shop").set_policy(Policy(history_days=7))
    assert shop.policy() == Policy(quota_keys=5, history_days=7)
    shop.set_policy(Policy(quota_keys=None))
    assert shop.policy() == Policy(history_days=7)
    shop.set_policy(Policy())
    assert (shop.policy(), shop.policy().chosen) == (Policy(), set())


def test_space_inherits_each_setting_from_the_nearest_choice(memory: SyncMemory) -> None:
    memory.space("a").set_policy(Policy(quota_keys=5, history_days=7, events_days=9))
    memory.space("a", "b").set_policy(Policy(quota_keys=6))
    memory.space("a", "b", "c").set_policy(Policy(quota_keys=1, below=False))
    leaf = memory.space("a", "b", "c", "d")
    leaf.set_policy(Policy(events_days=None))
    assert leaf.policy() == Policy(quota_keys=6, history_days=7)
    leaf.put_many(dict.fromkeys("uvwxyz", 1))
    memory.space("a").set_policy(Policy(resolver="keep_all"))
    assert leaf.get("u") == [1]


def test_changed_copy_of_a_read_policy_freezes_and_undoes_nothing(memory: SyncMemory) -> None:
    above, below = memory.space("a"), memory.space("a", "b")
    above.set_policy(Policy(quota_keys=5, trust_ordered=True))
    below.set_policy(Policy(history_days=7))
    read = below.policy()
    below.set_policy(Policy(history_days=30))
    below.set_policy(replace(read, resolver="majority"))
    above.set_policy(Policy(quota_keys=6, trust_ordered=False))
    assert below.policy() == Policy("majority", 1, False, quota_keys=6, history_days=30)


def test_read_policy_is_brought_back_and_copied(memory: SyncMemory) -> None:
    shop = memory.space("shop")
    shop.set_policy(Policy(quota_keys=5))
    saved = shop.policy()
    shop.set_policy(Policy(quota_keys=6, resolver="keep_all"))
    shop.set_policy(saved)
    memory.space("other").set_policy(saved)
    assert shop.policy() == memory.space("other").policy() == Policy(quota_keys=5)


@pytest.mark.slow
def test_concurrent_changes_all_hold_and_the_later_wins_a_clash() -> None:
    with Regions("eu", "us") as regions:
        eu, us = (regions.sync(name).space("shop") for name in ("eu", "us"))
        eu.set_policy(Policy(history_days=7, events_days=9))
        regions.converge()
        regions.cut("eu")
        eu.set_policy(Policy(quota_keys=1, history_days=None, trust_ordered=True))
        regions.advance(1_000)
        us.set_policy(replace(us.policy(), quota_keys=2, task_handover=True))
        regions.heal()
        regions.converge()
        merged = Policy(resolver_version=2, trust_ordered=True, quota_keys=2, events_days=9)
        assert eu.policy() == us.policy() == replace(merged, task_handover=True)
        us.set_policy(Policy(task_handover=False))
        regions.converge()
        assert eu.policy() == regions["eu"].engine.replica.policy(SHOP) == merged


def test_siblings_merge_alike_in_every_order() -> None:
    policies = Policy(quota_keys=1), Policy(quota_keys=2), Policy(history_days=3)
    values = [changed(as_request(one, SHOP), None, 5) for one in policies]
    merged = [value_of(siblings(*order)) for order in permutations(values)]
    assert merged == merged[:1] * 6
    assert policy_of(SHOP, merged[:1]) == Policy(quota_keys=2, history_days=3)


def test_whole_policy_inherits_its_defaults_but_no_limit_of_retention() -> None:
    above = OLD_STORED | {"resolver": "majority", "quota_keys": 5, "events_days": 1}
    values = [OLD_STORED | {"half_life_days": 3}, above]
    inherited = policy_of(("a", "b"), values)
    assert inherited == Policy("majority", quota_keys=5, half_life_days=3)


def test_limit_that_the_latest_whole_policy_has_lifted_stays_lifted() -> None:
    assert value_of(siblings(OLD_STORED | {"history_days": 1}, OLD_STORED)) == OLD_STORED


def test_request_that_names_every_setting_replaces_the_whole_policy(memory: SyncMemory) -> None:
    memory.space("shop").set_policy(Policy("majority", trust_ordered=True, quota_keys=5))
    write(memory, SHOP, OLD_SENT | {"history_days": 7})
    assert memory.space("shop").policy() == Policy("latest", 1, False, history_days=7)
    shown = Policy.from_stored(memory.read(SYSTEM_SPACE, REGISTER, policy_key(SHOP)).value)
    assert shown == Policy("latest", 1, False, history_days=7)


@pytest.mark.parametrize(
    "more",
    [
        {"named": {"colour": 1}},
        {"named": {"quota_keys": -1}},
        {"named": {"predicates": 3}},
        {"named": 3},
        {"choices": {"quota_keys": 5}},
        {"choices": {"resolver": [1, 2]}},
    ],
)
def test_malformed_change_is_refused(memory: SyncMemory, more: dict[str, Any]) -> None:
    with pytest.raises(InvalidValue):
        write(memory, SHOP, OLD_SENT | more)
    assert memory.space("shop").policy() == Policy()


def test_undo_brings_back_the_settings_before_an_authors_change(memory: SyncMemory) -> None:
    memory.space("shop").set_policy(Policy(quota_keys=5))
    memory.session(author="bot").space("shop").set_policy(Policy(trust_ordered=False))
    memory.undo(author="bot", since=0)
    assert memory.space("shop").policy() == Policy(quota_keys=5)
