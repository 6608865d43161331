"""Tests that a node of 0.5.0 answers all reads of ``Facts.prompt``, and serves turns."""

from __future__ import annotations

import pytest

from crdtmem import connect_sync
from crdtmem.agent.agent_memory import AgentMemory
from crdtmem.crdt.turns import USER_TURN
from tests.compatibility.released_node import ReleasedNode, folder
from tests.support.capabilities import needs


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_prompt_has_standing_fact_and_last_conversation_at_released_node(tmp_path):
    needs("releases")
    with (
        ReleasedNode(folder(tmp_path, "old"), version="0.5.0") as old,
        connect_sync(old.url, timeout_ms=60_000) as memory,
    ):
        alice = memory.space("memories").facts.of(user="alice")
        alice.add("Spanish, please.", kind="always")
        for number in range(12):
            alice.add(f"The user stayed in hotel {number}.")
        alice.of(session="monday").add("My boiler shows error F28.", source=USER_TURN)
        alice.of(session="tuesday").add("Where were we?", source=USER_TURN)
        prompt = alice.prompt("Where were we?", conversation="tuesday", budget_tokens=60)
        assert [*map(str, prompt.facts[:2])] == ["Spanish, please.", "My boiler shows error F28."]


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_turns_are_stored_once_and_edited_at_released_node(tmp_path):
    needs("releases")
    with (
        ReleasedNode(folder(tmp_path, "old"), version="0.5.0") as old,
        AgentMemory(old.url, learn=True, timeout_ms=60_000) as memory,
    ):
        chat = memory.of("alice", "may")
        for town in ("Oslo", "Rome", "Rome"):
            known = chat.before([{"role": "user", "content": f"I live in {town}.", "id": "m1"}])
            chat.after(f"You live in {town}.", known)
        found = memory.of("alice", "june").before("Where do I live?")
        assert found.text.count("I live in Rome.") == 1
        assert "Oslo" not in found.text
