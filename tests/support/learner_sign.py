"""Lets an agent without an extractor leave tasks, as it does while its learner is away."""

from __future__ import annotations

from crdtmem import AgentMemory
from crdtmem.learning.presence import renew_signs


def with_absent_learner(agent: AgentMemory) -> AgentMemory:
    """Write the sign of a learner into the space of an agent, and return the agent."""
    assert agent._memory._reach._run_directly(lambda memory: renew_signs(memory, [agent.space]))
    return agent
