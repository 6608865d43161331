"""The rule for a turn that a model cannot read, and that a better model learns later."""

from __future__ import annotations

import json

from crdtmem import AgentMemory, ModelExtractor
from tests.product_model.calls import MEMORY
from tests.product_model.rules.facts import check_facts, note_fact
from tests.product_model.step import Step, rule
from tests.product_model.stories import CHATS


@rule
def learn_a_failed_turn_again(step: Step) -> None:
    """Let a model answer nonsense; the turn is listed as failed, and then gets one fact."""
    step.key, step.labels, step.author = None, CHATS, "agent"
    pet, talk = step.text("turn", step.user), f"talk {len(step.model.tags)}"
    told, learned, answers = f"I keep {pet}", f"The user keeps {pet}", ["nonsense"]

    def answer(*prompt: object) -> str:
        # A learner also gets the turns that programs without one have stored since its last run.
        return answers[-1] if told in str(prompt) else json.dumps({"facts": []})

    extractor = ModelExtractor.using(answer, "rule")
    with AgentMemory(step.cluster.agent_url(step.region), extractor, space=CHATS) as agent:
        agent.of(step.user, talk).before(told)
        assert not agent.wait_for_learning()
        (failed,) = agent.failed_turns()
        answers.append(json.dumps({"facts": [{"quote": told, "text": learned}]}))
        step.expect(agent.relearn(user=step.user), 1)
        assert agent.wait_for_learning()
        step.expect((agent.learned.invalid, agent.learned.facts), (1, 1))
    step.cluster.settle()
    (hit,) = step.read(MEMORY.space(*CHATS).facts.of(user=step.user, session=talk).recall(pet)).hits
    note_fact(step, failed.turn.id, told)
    step.author = "extractor"
    note_fact(step, hit.fact.id, learned)
    check_facts(step, CHATS, step.user)
