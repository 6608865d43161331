"""Records the findings that each answer was given, and names those answers after an undo.

An event names the findings, and does not quote them. It lists their authors itself, so the answers
that relied on an agent are found after the findings and their history have gone.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

from crdtmem.api.facts import Assembled
from crdtmem.api.session import Session
from crdtmem.api.undo.run import Undone
from crdtmem.crdt.facts.turns import ANSWER
from crdtmem.crdt.streams.event import Event
from crdtmem.crdt.text.timestamps import Moment, microseconds
from crdtmem.crdt.version_vector import AnyContext
from crdtmem.errors import NotCaughtUp
from crdtmem.learning.turns import ANSWERS
from crdtmem.teams.prompts import TeamPrompt
from crdtmem.teams.team import Team
from crdtmem.teams.topic import Finding, claims_of, persons_of

_ANSWER_CHARACTERS: Final = 1_000


@dataclass(frozen=True, slots=True)
class UndoneAgent:
    """The outcome of ``AgentMemory.undo_agent``."""

    undone: list[Undone]
    """The outcome for each key of the team's space that the agent has written."""
    answers: list[Event]
    """The answers whose prompts had the agent's findings; ``key`` is the conversation."""


async def record_answer(
    session: Session, team: Team, conversation: str, text: str, prompt: Assembled, agent: str = ""
) -> None:
    """Publish that an agent, by default the session's author, has answered with a prompt.

    ``agents`` in the value has the time of the latest finding of each agent and author there. The
    text is left out if it may repeat a user's words, so that no erasure has to take the record.
    """
    claims = sorted(
        claims_of([*prompt.facts, *prompt.quoted]), key=lambda claim: claim.recorded_at_us
    )
    agents: dict[str, int] = {}
    shown = {one.dot for one in prompt.shown} if isinstance(prompt, TeamPrompt) else None
    for one in [one for one in claims if shown is None or one.dot in shown]:
        finder = one.finder if isinstance(one, Finding) else one.author
        agents[one.author] = agents[finder] = one.recorded_at_us
    value: dict[str, object] = {"agents": agents}
    if agent not in ("", session.options.author):
        value["agent"] = agent
    if text and not (session.options.about or persons_of(claims)):
        value["text"] = text[:_ANSWER_CHARACTERS].encode("utf-8", "replace").decode()
    stream = session.space(team.space).stream(ANSWERS)
    await stream.publish(value, kind=ANSWER, key=conversation, basis=prompt)


async def answers_relying_on(
    session: Session, team: Team, agent: str, since_us: int = 0
) -> AsyncIterator[Event]:
    """Yield the answers whose prompts had a finding that an agent has made since a time."""
    stream = session.space(team.space).stream(ANSWERS)
    after: AnyContext | None = None
    while True:
        page = await stream.read(after=after)
        if page.lacking:
            raise NotCaughtUp(
                "this node is still fetching the team's earlier answers",
                hint="ask again later, or at another member",
            )
        for event in page.events:
            match event.value:
                case {"agents": dict(agents)} if agents.get(agent, -1) >= since_us:
                    yield event
        if page.ended:
            return
        after = page.cursor


async def undo_agent(
    session: Session, team: Team, agent: str, since: Moment, *, dry_run: bool = False
) -> UndoneAgent:
    """Undo an agent's writes to a team's space, and list the answers that relied on them."""
    undone = await session.undo(author=agent, since=since, space=team.space, dry_run=dry_run)
    relying = answers_relying_on(session, team, agent, microseconds(since, "since"))
    return UndoneAgent(undone, [event async for event in relying])
