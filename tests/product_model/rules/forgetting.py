"""The rule that a turn, its learned fact and its reply are deleted together."""

from __future__ import annotations

from crdtmem import AgentMemory, ModelExtractor
from tests.product_model.calls import MEMORY
from tests.product_model.model import REMOVED
from tests.product_model.rules.facts import check_facts, note_fact
from tests.product_model.rules.learning import _rule_model
from tests.product_model.step import Step, rule
from tests.product_model.stories import CHATS


@rule
def delete_a_turn_or_its_fact(step: Step) -> None:
    """Delete one of the two by any door; no door then shows either of them, or the reply."""
    step.key, step.labels = None, CHATS
    town, talk = step.text("turn", step.user), f"talk {len(step.model.tags)}"
    extractor = ModelExtractor.using(_rule_model, "rule")
    with AgentMemory(step.cluster.agent_url(step.region), extractor, space=CHATS) as agent:
        said = [("user", f"I moved to {town}"), ("assistant", f"Enjoy {town}")]
        agent.of(step.user, talk).store(said)
        assert agent.wait_for_learning()
    step.cluster.settle()
    facts = MEMORY.space(*CHATS).facts.of(user=step.user, session=talk)
    reply, turn, fact = stored = sorted(step.read(facts.get_all()), key=str)
    for one in (turn, reply, fact):
        step.author = one.author
        note_fact(step, one.id, str(one))
    step.write(facts.delete(step.one_of(turn, fact).id))
    for one in stored:
        note_fact(step, one.id, REMOVED)
    check_facts(step, CHATS, step.user)
