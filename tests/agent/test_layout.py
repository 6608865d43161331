"""An agent turns ``facts_per_user`` on, and warns of a wrong ``spread``."""

from __future__ import annotations

import pytest

from crdtmem import AgentMemory, Policy, connect_sync
from crdtmem.errors import Forbidden
from crdtmem.testing import Regions
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.parametrize("spread", [False, True])


def test_agent_warns_once_if_its_user_lies_in_the_other_layout(spread, caplog):
    with Regions("eu") as regions:
        AgentMemory(regions.shared("eu"), spread=spread).of("alice").remember("I keep bees.")
        wrong = AgentMemory(regions.shared("eu"), spread=not spread)
        wrong.of("bruno").before("Any bees?")
        assert "spread" not in caplog.text
        for question in ("Any bees?", "Any honey?"):
            wrong.of("alice").before(question, store=False)
    assert caplog.text.count(f"{'with' if spread else 'without'} spread=True") == 1


def test_agent_turns_facts_per_user_on_and_keeps_other_settings(spread):
    with Regions("eu") as regions:
        space = regions.sync("eu").space("memories")
        space.set_policy(Policy(history_days=3))
        AgentMemory(regions.shared("eu"), spread=spread).of("alice").remember("I keep bees.")
        assert not space.policy().facts_per_user
        agent = AgentMemory(regions.shared("eu"), spread=spread, facts_per_user=True)
        assert "I keep bees." in agent.of("alice").before("Any bees?").text
        assert space.policy() == Policy(history_days=3, facts_per_user=True)


@pytest.mark.slow
def test_agent_whose_key_may_not_set_policies_is_refused_until_the_policy_is_on(spread, tmp_path):
    with NodeProcess(tmp_path) as node, connect_sync(node.url) as owner:
        wanted = {"name": "bot", "author": "bot", "role": "write", "spaces": (("memories",),)}
        key, space = owner.call("create_api_key", (wanted,))["key"], owner.space("memories")
        stored = (space.spread_facts if spread else space.facts).of(user="alice")
        with AgentMemory(
            node.url, key=key, spread=spread, facts_per_user=True, timeout_ms=60_000
        ) as agent:
            with pytest.raises(Forbidden, match="may not turn facts_per_user on in memories"):
                agent.of("alice").remember("I keep bees.")
            assert (stored.count(), space.policy()) == (0, Policy())
            space.set_policy(Policy(facts_per_user=True))
            agent.of("alice").remember("I keep bees.")
            assert stored.count() == 1
