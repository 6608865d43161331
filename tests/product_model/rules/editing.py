"""The rule for a message that its user edits."""

from __future__ import annotations

from crdtmem import AgentMemory
from tests.product_model.calls import MEMORY
from tests.product_model.model import REMOVED
from tests.product_model.rules.facts import check_facts, note_fact
from tests.product_model.step import Step, rule
from tests.product_model.stories import CHATS


@rule
def edit_a_message(step: Step) -> None:
    """Send two texts under one id; every door then has only the second."""
    step.key, step.labels, step.author = None, CHATS, "agent"
    talk, earlier = f"edited talk {len(step.model.tags)}", None
    facts = MEMORY.space(*CHATS).facts.of(user=step.user, session=talk)
    with AgentMemory(step.cluster.agent_url(step.region), space=CHATS) as agent:
        for _ in range(2):
            text = step.text("turn", step.user)
            agent.of(step.user, talk).before([{"role": "user", "content": text, "id": "1"}])
            step.cluster.settle()
            (hit,) = step.read(facts.recall(text)).hits
            step.expect(str(hit.fact), text)
            if earlier is not None:
                note_fact(step, earlier, REMOVED)
            note_fact(step, earlier := hit.fact.id, text)
    check_facts(step, CHATS, step.user)
