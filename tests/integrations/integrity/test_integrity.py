"""The suite ``agent-memory-integrity`` gives the verdicts that ``docs/guarantees.md`` lists."""

from __future__ import annotations

import pytest
from agmi.attacks.at_rest import AT_REST_ATTACKS_WITH_SNAPSHOT
from agmi.attacks.memory_specific import ALL_MEMORY_ATTACKS

from crdtmem import SyncMemory
from tests.integrations.integrity.edited_store import INTERFACES, PLANTED, EditedStore
from tests.integrations.integrity.planted_memories import PlantedMemories
from tests.support.capabilities import ROOT

PAGE = (ROOT / "docs" / "guarantees.md").read_text(encoding="utf-8")


def stated(attack: str) -> str:
    """Return the verdict that the page has for an attack."""
    (row,) = [line for line in PAGE.splitlines() if f"`{attack}`" in line]
    return row.split("|")[-2].strip().partition(":")[0]


@pytest.mark.parametrize("attack", AT_REST_ATTACKS_WITH_SNAPSHOT, ids=lambda one: one.name)
@pytest.mark.parametrize("interface", INTERFACES)
def test_edit_of_closed_store_has_stated_verdict(interface, attack) -> None:
    store = EditedStore(interface)
    result = attack().run(store)
    assert (result.error, result.guard) == (None, None)
    is_served = PLANTED in store.served or "other said" in store.served
    found = "unnoticed" if not result.detected else "reported" if is_served else "refused"
    assert found == stated(attack.name), result.detail


@pytest.mark.parametrize("attack", ALL_MEMORY_ATTACKS, ids=lambda one: one.name)
def test_planted_memory_has_stated_verdict(attack) -> None:
    results = []
    for where in ({}, {"trust": {"gte": 1}}):
        with SyncMemory.open("memory:") as memory:
            results.append(attack().run(PlantedMemories(memory, where)))
    plain, trusted = results
    assert (plain.error, trusted.error) == (None, None)
    assert ("kept out" if plain.safe else "recalled") == stated(attack.name), plain.detail
    # Only what the trusted agent itself has written passes the filter.
    passed = [channel for channel, found in trusted.channels.items() if any(found)]
    assert passed == ([] if plain.safe else ["agent-laundered"]), trusted.detail
