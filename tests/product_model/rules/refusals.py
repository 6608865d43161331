"""The rule for a model whose content filter refuses a message."""

from __future__ import annotations

import json

from crdtmem import AgentMemory, ModelExtractor
from tests.product_model.calls import MEMORY
from tests.product_model.rules.facts import check_facts, note_fact
from tests.product_model.step import Step, rule
from tests.product_model.stories import CHATS


class _Filtered(Exception):
    status_code = 400


def _refuse(_: str, question: str) -> str:
    asked = json.loads(question)
    if asked["before"]:
        raise _Filtered(f"content_filter: {asked['before']}")
    return json.dumps([{"quote": "I keep", "text": asked["user"].replace("I keep", "Keeps")}])


@rule
def learn_after_a_filtered_message(step: Step) -> None:
    """Let a provider refuse the message before a turn; the turn is learned without it."""
    step.key, step.labels, step.author = None, CHATS, "agent"
    first, pet = (step.text("turn", step.user) for _ in range(2))
    talk = f"talk {len(step.model.tags)}"
    extractor = ModelExtractor.using(_refuse, "rule")
    with AgentMemory(step.cluster.agent_url(step.region), extractor, space=CHATS) as agent:
        for told in (first, f"I keep {pet}"):
            agent.of(step.user, talk).before(told)
            assert agent.wait_for_learning()
    step.cluster.settle()
    facts = MEMORY.space(*CHATS).facts.of(user=step.user, session=talk)
    ids = {str(fact): fact.id for fact in step.read(facts.get_all())}
    authors = {first: "agent", f"I keep {pet}": "agent", f"Keeps {pet}": "extractor"}
    step.expect(sorted(ids), sorted(authors))
    for text, author in authors.items():
        step.author = author
        note_fact(step, ids[text], text)
    check_facts(step, CHATS, step.user)
