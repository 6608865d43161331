"""The rule for an agent's memory: turns, learning from them, and their prompt."""

from __future__ import annotations

import json

from crdtmem import AgentMemory, ModelExtractor
from crdtmem.node.http.pages.parts import path_to
from tests.product_model.calls import MEMORY
from tests.product_model.model import REMOVED
from tests.product_model.rules.console import open_page
from tests.product_model.rules.facts import check_facts, note_fact
from tests.product_model.step import Step, rule
from tests.product_model.stories import CHATS


def _rule_model(_: str, question: str) -> str:
    said = json.loads(question)["user"]
    fact = {"quote": "I moved", "text": said.replace("I moved to", "The user lives in")}
    return json.dumps({"facts": [fact]})


@rule
def learn_from_a_turn(step: Step) -> None:
    """Tell an agent something in one region; every door then has fact and turn as one hit.

    Later rules erase the person, and find both gone.
    """
    step.key, step.labels, step.author = None, CHATS, "agent"
    town = step.text("turn", step.user)
    told, learned, talk = (
        f"I moved to {town}",
        f"The user lives in {town}",
        f"talk {len(step.model.tags)}",
    )
    extractor = ModelExtractor.using(_rule_model, "rule")
    with AgentMemory(step.cluster.agent_url(step.region), extractor, space=CHATS) as agent:
        agent.of(step.user, talk).before(told)
        assert agent.wait_for_learning()
        step.cluster.settle()
        memories = agent.of(step.user).before(f"Is it {town}?", store=False)
    assert f"facts:\n- {learned} (20" in memories.text, memories
    facts = MEMORY.space(*CHATS).facts.of(user=step.user, session=talk)
    (hit,) = step.read(facts.recall(town)).hits
    step.expect((str(hit.fact), [*map(str, hit.turns)]), (learned, [told]))
    prompt = step.read(facts.assemble(town, budget_tokens=200))
    assert prompt.text.endswith(f"user said: {told})"), prompt
    note_fact(step, hit.turns[0].id, told)
    step.author = "extractor"
    note_fact(step, hit.fact.id, learned)
    check_facts(step, CHATS, step.user)
    turn = open_page(step, path_to("facts", CHATS, hit.fact.id)).links[told]
    assert f"{told} Learned: {learned}" in open_page(step, turn).text
    if step.one_of(True, False):
        step.expect(step.write(facts.delete_all())["deleted"], 2)
        for fact in (hit.fact, *hit.turns):
            note_fact(step, fact.id, REMOVED)
        check_facts(step, CHATS, step.user)
