"""Thirty agents in three regions keep the promises of ``docs/teams.md`` under drawn faults.

Every finding and every message of a user has a word of its own, which shows where it has gone.
"""

from __future__ import annotations

import re
from functools import partial
from itertools import count

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from crdtmem import AgentMemory, Team
from crdtmem.testing.strategies import schedules
from tests.support.depth import deep

_REGIONS = ("eu", "us", "ap")
_AGENTS_PER_REGION = 10
_SIDES = 4
_USERS = ("alice", "bruno")
_QUESTION = "What is the state of each port?"

_ACTS = st.tuples(
    st.sampled_from(["share", "use_tool", "answer", "serve_user"]),
    st.integers(0, _AGENTS_PER_REGION - 1),
    st.integers(0, 2),
)


def findings_in(text):
    return set(re.findall(r"finding\d+", text))


class Fleet:
    """The agents, and a record of what their calls have returned."""

    def __init__(self, regions, author):
        self.regions, self.author = regions, author
        team = Team("scouts", learn_from=["port_status"])
        self.open = partial(AgentMemory, team=team, budget_tokens=20_000)
        self.lasting = {name: self.open(regions.shared(name)) for name in _REGIONS}
        self.numbers = count()
        self.authors = {}
        # By topic, and by the agent or region whose next finding replaces this one.
        self.current = {}
        self.shown_to_answer = {}
        self.secrets = {user: set() for user in _USERS}

    @property
    def memories(self):
        """The memory of each running region; a session does not outlast a crash."""
        regions = self.regions
        return {
            name: self.open(regions.sync(name).session(author=self.author))
            if self.author
            else self.lasting[name]
            for name in filter(regions.is_up, _REGIONS)
        }

    def new_finding(self, agent, topic, source):
        word = f"finding{next(self.numbers)}"
        self.authors[word] = agent
        self.current.setdefault(topic, {})[source] = word
        return word

    def share(self, memory, agent, port):
        topic = f"port {port}"
        memory.of(author=agent).share(self.new_finding(agent, topic, agent), topic=topic)

    def use_tool(self, memory, agent, port):
        word = self.new_finding(agent, f"call {port}", agent.split("-")[1])
        memory.of(author=agent).note_tool_result("port_status", {"port": port}, word)

    def answer(self, memory, agent, _, user="", question=_QUESTION):
        name = f"talk {next(self.numbers)}"
        chat = memory.of(user, name, author=agent)
        memories = chat.before(question)
        self.check_secrets(memories.text, user)
        chat.after(f"You asked: {question}", memories)
        self.shown_to_answer[agent, name] = findings_in(memories.text)
        return chat

    def serve_user(self, memory, agent, choice):
        user, secret = _USERS[choice % 2], f"secret{next(self.numbers)}"
        self.secrets[user].add(secret)
        chat = self.answer(memory, agent, choice, user, f"Which port takes my cargo {secret}?")
        chat.note_tool_result("port_status", {"cargo": secret}, f"no room for {secret}")
        assert "share_finding" not in str(chat.tools)

    def check_secrets(self, text, user=""):
        assert set(re.findall(r"secret\d+", text)) <= self.secrets.get(user, set())

    def common_prompt(self, user=""):
        chats = [memory.of(user, author="planner") for memory in self.memories.values()]
        first, *others = [chat.before(_QUESTION, store=False).text for chat in chats]
        assert others == [first] * len(others)
        self.check_secrets(first, user)
        return first

    def check_findings(self, undone=frozenset()):
        """Check the stored findings and the prompt; a line shows only some sides of a topic."""
        facts = self.regions.sync("ap").space("teams", "scouts").facts.of(agent="scouts")
        stored = str([fact.as_value() for fact in facts.every()])
        self.check_secrets(stored)
        shown = findings_in(self.common_prompt())
        assert not undone & (shown | findings_in(stored))
        for sides in self.current.values():
            expected = set(sides.values()) - undone
            assert expected <= findings_in(stored)
            assert len(expected & shown) >= min(len(expected), _SIDES)

    def check_undo(self, agent, region):
        own = {word for word, author in self.authors.items() if author == agent}
        undone = self.memories[region].undo_agent(agent, since=0)
        self.regions.converge()
        self.check_findings(own)
        relied = {answer for answer, shown in self.shown_to_answer.items() if shown & own}
        assert {
            (event.value.get("agent", event.author), event.key) for event in undone.answers
        } == relied


@pytest.mark.deep
@settings(deadline=None, max_examples=deep(100, usually=15), phases=set(Phase) - {Phase.explain})
@given(
    schedules(*_REGIONS, actions=st.lists(_ACTS, min_size=2, max_size=5)),
    st.sampled_from(_REGIONS),
    st.integers(0, 29),
    st.sampled_from(["", "app"]),
)
def test_team_keeps_findings_and_users_apart_and_undoes_an_agent(
    schedule, undoing_region, choice, author
):
    with schedule.regions() as regions:
        fleet = Fleet(regions, author)
        for region, memory in fleet.memories.items():
            for number in range(_AGENTS_PER_REGION):
                fleet.share(memory, f"scout-{region}-{number}", number)
        for turn in schedule.play(regions):
            for act, number, port in turn.action:
                agent = f"scout-{turn.region}-{number}"
                getattr(fleet, act)(fleet.memories[turn.region], agent, port)
        fleet.check_findings()
        for user in _USERS:
            fleet.common_prompt(user)
        # Small choices name the agents that wrote last, during the faults.
        fleet.check_undo([*fleet.authors.values()][-1 - choice], undoing_region)
