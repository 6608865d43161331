"""The checks of a team's memory that each framework's ``test_situations.py`` runs.

``work(memories, user, route, call)`` runs an agent ``scout`` with an adapter for each memory, and
returns its model's requests. The scout makes the ``call`` of a tool, and answers ``ANSWER``. Unless
the route is ``"direct"``, the run begins at an agent ``chief``.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from crdtmem import AgentMemory, Fact, Shared, Team
from crdtmem.teams.findings import Findings
from tests.integrations.remembered import stored

QUESTION, ANSWER, FINDING = "How is the port?", "Done.", "The port of Hamburg is on strike."
LOOK = "port_status", {"port": "Hamburg"}
SHARE = "share_finding", {"text": FINDING, "topic": "Hamburg"}
SCOUTS = Team("scouts", learn_from=["port_status"])

Work = Callable[[list[AgentMemory], str, str, tuple[str, dict[str, str]]], Any]
_memory = partial(AgentMemory, timeout_ms=60_000)


def port_status(port: str) -> str:
    """Return the state of a port."""
    return f"The port of {port} is on strike."


def _findings(shared: Shared) -> list[Fact]:
    return [*shared.run(lambda memory: Findings(memory.session(), SCOUTS).facts.get_all())]


def _finding_has_its_agent(route: str, call: Any, shared: Shared, work: Work) -> None:
    work([_memory(shared, team=SCOUTS)], "", route, call)
    assert [(one.author, FINDING in str(one)) for one in _findings(shared)] == [("scout", True)]
    plain = _memory(shared, team="scouts")
    assert FINDING in plain.of().before(QUESTION).text
    assert "scout" in [answer.author for answer in plain.undo_agent("scout").answers]
    assert _findings(shared) == []


def _nothing_is_shared(
    team: Team, user: str, call: Any, shared: Shared, work: Work, route: str = "direct"
) -> None:
    work([_memory(shared, team=team)], user, route, call)
    assert _findings(shared) == []


def _answer_has_author(author: str, shared: Shared, work: Work, **options: Any) -> None:
    memory = _memory(shared, **options)
    work([memory], "alice", "hand-off", ("remember", {"text": "Likes ports."}))
    authors = {one.text: one.author for one in memory.of("alice").find("Done ports")}
    assert (authors["Likes ports."], authors[ANSWER]) == (author, author)


def _second_adapter_adds_its_team(shared: Shared, work: Work) -> None:
    memories = [_memory(shared), _memory(shared, team="scouts")]
    memories[1].of(author="colleague").share("The port of Oslo is frozen.", topic="Oslo")
    assert "Oslo is frozen" in str(work(memories, "alice", "direct", LOOK))
    assert stored(shared) == [ANSWER, QUESTION]


TEAMWORK: dict[str, Callable[[Shared, Work], None]] = {
    **{
        f"{call[0]}, {route}": partial(_finding_has_its_agent, route, call)
        for call in (LOOK, SHARE)
        for route in ("direct", "hand-off", "sub-agent")
    },
    "tool that is not named": partial(_nothing_is_shared, Team("scouts"), "", LOOK),
    "failed tool": partial(_nothing_is_shared, SCOUTS, "", ("port_status", {})),
    "result for a user": partial(_nothing_is_shared, SCOUTS, "alice", LOOK),
    "sharing for a user": partial(_nothing_is_shared, SCOUTS, "alice", SHARE),
    "sub-agent for a user": partial(_nothing_is_shared, SCOUTS, "alice", LOOK, route="sub-agent"),
    "default author": partial(_answer_has_author, "agent"),
    "agents as authors": partial(_answer_has_author, "scout", agent_authors=True),
    "second adapter": _second_adapter_adds_its_team,
}


def check_teamwork(name: str, work: Work) -> None:
    """Run one check with a new memory."""
    with Shared("memory:") as shared:
        TEAMWORK[name](shared, work)
