"""The rule for the findings of a team."""

from __future__ import annotations

from crdtmem import AgentMemory, Team
from crdtmem.common.wall_clock import now_us
from tests.product_model.calls import MEMORY
from tests.product_model.step import Step, rule


@rule
def contest_and_undo_a_finding(step: Step) -> None:
    """Let two scouts disagree; every door shows both findings, and after an undo only one."""
    team, since, run = Team("scouts", by_record=True), now_us(), f"run {len(step.model.tags)}"
    step.key, step.labels = None, team.space
    facts = MEMORY.space(*team.space).facts.of(agent=team.name)
    texts = {scout: step.text("fact", "") for scout in ("first scout", "second scout")}
    with AgentMemory(step.cluster.agent_url(step.region), team=team) as agent:
        for scout, text in texts.items():
            agent.of(author=scout).share("not looked at yet", topic=run)
            agent.of(author=scout).share(text, topic=run)
        planner = agent.of(conversation=run, author="planner")
        memories = planner.before(f"Plan {run}. {agent.of().handover()}")
        assert not memories.lacks_handover
        (line,) = memories.findings.text.splitlines()
        assert all(text in line for text in texts.values()), line
        planner.after("It is unclear.", memories)
        step.cluster.settle()
        (conflict,) = step.read(facts.conflicts())
        step.expect(sorted((one.author, one.text) for one in conflict.claims), [*texts.items()])
        if not step.product.has_gaps:
            answers = agent.undo_agent("first scout", since=since).answers
            step.expect([one.key for one in answers], [run])
            step.cluster.settle()
            (left,) = step.read(facts.get_all())
            step.expect((left.text, left.contested), (texts["second scout"], False))
    step.expect(step.write(facts.delete_all())["deleted"], 1)
