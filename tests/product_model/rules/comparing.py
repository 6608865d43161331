"""The rule for facts that two learners have stored without knowledge of each other."""

from __future__ import annotations

import asyncio

from crdtmem import AgentMemory, NewFact, attach
from crdtmem.api.facts.messages import Message
from crdtmem.api.facts.model_calls import CallBudget
from crdtmem.learning.authors import PreferredAuthor
from crdtmem.learning.counts import Learned
from crdtmem.learning.turn_facts import AUTHOR, TurnFacts
from crdtmem.node.http.pages.parts import path_to
from tests.product_model.calls import MEMORY
from tests.product_model.model import REMOVED
from tests.product_model.rules.console import open_page
from tests.product_model.rules.facts import check_facts, note_fact
from tests.product_model.step import Step, rule
from tests.product_model.stories import CHATS
from tests.support.turns import store_turn
from tests.support.waiting import eventually, eventually_answered


class _Racing:
    """An extractor whose first call waits for the second; facts of one conversation contradict."""

    name, version = "racing", "1"

    def __init__(self) -> None:
        self._calls = 0

    async def extract(self, turn, _before, known):
        self._calls += 1
        await eventually(lambda: self._calls > 1, "the second call")
        rivals = [fact.id for fact in known if fact.session == turn.session]
        return [NewFact(f"The user was born in {turn}", contradicts=rivals)]


@rule
def compare_concurrent_facts(step: Step) -> None:
    """Learn two turns at once; after a later learner has run, every door shows their conflict."""
    step.key, step.labels = None, CHATS
    towns = [step.text("turn", step.user) for _ in range(2)]
    scopes = {"user": step.user, "session": f"talk {len(step.model.tags)}"}
    url, extractor = step.cluster.agent_url(step.region), _Racing()

    async def race() -> None:
        async with attach(url) as memory:
            parts = extractor, Learned(), CallBudget(10), PreferredAuthor(AUTHOR)
            learner, agent = TurnFacts(memory, CHATS, *parts), memory.session(author="agent")
            turns = [
                await store_turn(agent, CHATS, scopes, town, Message("user", town), learn=False)
                for town in towns
            ]
            await asyncio.gather(*[learner.learn(turn.id, scopes) for turn in turns])

    async def wait_for_comparison() -> None:
        async with attach(url) as memory:
            tasks = memory.space(*CHATS, "comparing").tasks
            await eventually_answered(
                memory.space(*CHATS).facts.of(**scopes).conflicts, "the conflict"
            )
            for task in await tasks.list("claimed"):
                await tasks.wait(task)

    asyncio.run(race())
    with AgentMemory(url, extractor, space=CHATS) as agent:
        assert agent.wait_for_learning()
        asyncio.run(wait_for_comparison())
    step.cluster.settle()
    facts = MEMORY.space(*CHATS).facts.of(**scopes)
    stored = [*step.product.embedded(facts.get_all())]
    for fact in stored:
        step.author = fact.author
        note_fact(step, fact.id, fact.text)
    (conflict,) = step.read(facts.conflicts_page())
    learned = sorted(f"The user was born in {town}" for town in towns)
    step.expect(sorted(map(str, conflict.claims)), learned)
    page = open_page(step, path_to("facts", CHATS, conflict.id))
    assert all(text in page.text for text in learned), page.text
    step.expect(step.write(facts.delete_all())["deleted"], 4)
    for fact in stored:
        note_fact(step, fact.id, REMOVED)
    check_facts(step, CHATS, step.user)
