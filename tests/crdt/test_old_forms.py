"""Policies read as they did when any release stored them."""

from __future__ import annotations

from typing import Any

import pytest

from crdtmem import Policy, SyncMemory
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_key
from crdtmem.replica.transaction import Operation, Options, Transaction, WriteOptions

_OF_0_1_0 = {"resolver": "latest", "resolver_version": 1, "trust_ordered": False}
_ALL_ON = {
    "below": "policies-below",
    "facts_per_user": "facts-per-user",
    "task_handover": "task-handover",
}


@pytest.mark.parametrize(
    "settings", [{}, {"below": True}, {"facts_per_user": True, "task_handover": True}]
)
def test_switch_that_0_1_0_stored_as_it_was_sent_is_off(settings: dict[str, Any]) -> None:
    assert Policy.from_stored(_OF_0_1_0 | settings) == Policy("latest", 1, False, below=False)


def test_switch_that_is_on_is_stored_as_the_name_of_its_feature() -> None:
    policy = Policy("latest", 1, False, facts_per_user=True, task_handover=True)
    assert Policy.from_stored(_OF_0_1_0 | _ALL_ON) == policy
    assert policy.as_stored() == _OF_0_1_0 | _ALL_ON


def test_metadata_of_the_writing_client_keeps_no_setting() -> None:
    value, options = _OF_0_1_0 | {"tasks_hours": 5}, Options(metadata={"$client": 6})
    with SyncMemory.open("memory:") as memory:
        space = memory.space("a")
        key = policy_key(space.name)
        written = Transaction()
        written.add(Operation(SYSTEM_SPACE, REGISTER, key, "set", (value,), options))
        memory.commit(written, WriteOptions())
        assert memory.read(SYSTEM_SPACE, REGISTER, key).siblings[0].metadata == {"$client": 6}
        assert space.policy() == Policy(below=False, tasks_hours=5)
        space.set_policy(Policy(quota_keys=9))
        assert space.policy() == Policy(below=False, tasks_hours=5, quota_keys=9)
