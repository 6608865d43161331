"""Gives the lists of conflicts the sides of a team's topic, in the order of its prompts."""

from __future__ import annotations

from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.findings import is_team_space
from crdtmem.crdt.text.counted import counted
from crdtmem.teams.lines import agent_text
from crdtmem.teams.topic import Topic, count_agents
from crdtmem.teams.topic_reader import TopicReader


async def topic_at(session: Session, space: SpaceName, fact_id: str) -> Topic | None:
    """Return the topic of a fact; ``None`` if the fact does not belong to a team."""
    if not is_team_space(space):
        return None
    return await TopicReader(session.space(space).facts.of(agent=space[-1])).topic(fact_id)


def support_text(topic: Topic, at: int, most_names: int = 3) -> str:
    """Return for people how many agents have found a side, and the names of the latest."""
    side, names = topic.sides[at], [*dict.fromkeys(map(agent_text, topic.findings[at]))]
    agents = count_agents(side)
    notes = [
        "earlier" * side.is_earlier,
        "settled" * any(one.is_settlement for one in side.votes),
        "at least " * topic.is_partial + counted(agents, "agent") if agents else "",
    ]
    listed = ", ".join(names[:most_names]) + ", …" * (len(names) > most_names)
    return f"{', '.join(filter(None, notes))}: {listed}"
