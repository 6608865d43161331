"""The rule for an agent whose turns wait for other regions."""

from __future__ import annotations

from crdtmem import AgentMemory
from tests.product_model.cluster import PATIENCE_MS
from tests.product_model.rules.facts import check_facts, note_fact
from tests.product_model.step import Step, rule
from tests.product_model.stories import CHATS


@rule
def store_a_durable_turn(step: Step) -> None:
    """Store a turn for a majority of regions; two nodes have it when the call returns."""
    step.key, step.labels, step.author = None, CHATS, "agent"
    told = f"I visited {step.text('turn', step.user)}"
    talk = f"talk {len(step.model.tags)}"
    options = {"space": CHATS, "durability": "majority", "timeout_ms": PATIENCE_MS}
    with AgentMemory(step.cluster.agent_url(step.region), **options) as agent:
        agent.of(step.user, talk).before(told)
        spaces = [node.memory.space(*CHATS) for node in step.cluster.nodes.values()]
        lists = [one.facts.of(user=step.user, session=talk).get_all for one in spaces]
        copies = [turn for get_all in lists for turn in step.cluster.run(get_all)]
    assert len(copies) >= 2, copies
    step.cluster.settle()
    note_fact(step, copies[0].id, told)
    check_facts(step, CHATS, step.user)
