"""Thirty agents in three regions keep the promises of ``docs/teams.md`` under drawn faults.

Every finding and every message of a user has a word of its own, which shows where it has gone.
Requests overlap, and faults strike within them. A finding whose call got no answer may be stored or
not, and one that is sent again counts once.
"""

from __future__ import annotations

import math
import re
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import cache, partial
from itertools import count

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from crdtmem import AgentMemory, Team, connect
from crdtmem.testing import Fault, Schedule, Turn
from crdtmem.testing.strategies import schedules
from tests.support.depth import deep

_REGIONS = ("eu", "us", "ap")
_AGENTS_PER_REGION = 10
_SIDES = 4
_USERS = ("alice", "bruno")
_QUESTION = "What is the state of each port?"
_ACCESS = ("no key", "session", "one key", "own keys")

_ACTS = st.tuples(
    st.sampled_from(["share", "use_tool", "answer", "serve_user"]),
    st.integers(0, _AGENTS_PER_REGION - 1),
    st.integers(0, 2),
)


def findings_in(text):
    return set(re.findall(r"finding\d+", text))


def scouts_of(region):
    return [f"scout-{region}-{number}" for number in range(_AGENTS_PER_REGION)]


@dataclass
class Write:
    """One attempt to store a finding, between two moments. Without an answer it never ends."""

    word: str
    began: int
    ended: float = math.inf


class Fleet:
    """The agents, and a record of what their calls have returned."""

    def __init__(self, regions, access):
        self.regions, self.access = regions, access
        agents = ["planner", *[agent for name in _REGIONS for agent in scouts_of(name)]]
        common = regions.create_key("app") if access == "one key" else None
        self.keys = {
            agent: regions.create_key(agent) if access == "own keys" else common for agent in agents
        }
        self.moments = count()
        self.authors = {}
        # By topic, and by the agent or region whose next finding replaces the earlier ones.
        self.writes = {}
        self.answers_begun, self.answers_ended = [], []
        self.secrets = {user: set() for user in _USERS}

    @asynccontextmanager
    async def program(self, region):
        """Yield a function that returns an agent's memory; agents with one key share theirs."""
        url, team = self.regions.url(region), Team("scouts", learn_from=["port_status"])
        async with AsyncExitStack() as stack:
            place = url
            if self.access == "session":
                place = (await stack.enter_async_context(connect(url))).session(author="app")

            @cache
            def opened(key):
                memory = AgentMemory(place, key=key, team=team, budget_tokens=20_000)
                stack.push_async_exit(memory)
                return memory

            yield lambda agent: opened(self.keys[agent])

    def visit(self, region, work):
        """Return the result of ``work(memory_of)``, run by a short program of the test."""

        async def main():
            async with self.program(region) as memory_of:
                return await work(memory_of)

        return self.regions.run(main())

    async def begin(self, region, memory_of):
        for port, agent in enumerate(scouts_of(region)):
            await self.share(memory_of(agent), agent, port, len(self.authors))

    async def handle(self, memory_of, request):
        """Carry out some acts. Their words have numbers that stay when the request is resent."""
        for at, (act, number, port) in enumerate(request.action, 100 + 10 * request.number):
            agent = scouts_of(request.region)[number]
            await getattr(self, act)(memory_of(agent), agent, port, at)

    @contextmanager
    def writing(self, agent, topic, source, number):
        write = Write(f"finding{number}", next(self.moments))
        self.authors[write.word] = agent
        self.writes.setdefault(topic, {}).setdefault(source, []).append(write)
        yield write.word
        write.ended = next(self.moments)

    async def share(self, memory, agent, port, number):
        with self.writing(agent, topic := f"port {port}", agent, number) as word:
            assert await memory.of(author=agent).ashare(word, topic=topic)

    async def use_tool(self, memory, agent, port, number):
        with self.writing(agent, f"call {port}", agent.split("-")[1], number) as word:
            await memory.of(author=agent).anote_tool_result("port_status", {"port": port}, word)

    async def answer(self, memory, agent, _, number, user="", question=_QUESTION):
        chat = memory.of(user, name := f"talk {number}", author=agent)
        memories = await chat.abefore([{"role": "user", "content": question, "id": name}])
        self.check_secrets(memories.text, user)
        self.answers_begun.append(given := ((agent, name), findings_in(memories.text)))
        await chat.aafter(f"You asked: {question}", memories)
        self.answers_ended.append(given)
        return chat

    async def serve_user(self, memory, agent, choice, number):
        user, secret = _USERS[choice % 2], f"secret{number}"
        self.secrets[user].add(secret)
        question = f"Which port takes my cargo {secret}?"
        chat = await self.answer(memory, agent, choice, number, user, question)
        await chat.anote_tool_result("port_status", {"cargo": secret}, f"no room for {secret}")
        assert "share_finding" not in str(chat.tools)

    def check_secrets(self, text, user=""):
        assert set(re.findall(r"secret\d+", text)) <= self.secrets.get(user, set())

    def common_prompt(self, user=""):
        async def prompt(memory_of):
            chat = memory_of("planner").of(user, author="planner")
            return (await chat.abefore(_QUESTION, store=False)).text

        first, *others = [self.visit(region, prompt) for region in _REGIONS]
        assert others == [first] * len(others)
        self.check_secrets(first, user)
        return first

    def stored_findings(self):
        facts = [*self.regions.sync("ap").space("teams", "scouts").facts.of(agent="scouts").every()]
        self.check_secrets(stored := str([fact.as_value() for fact in facts]))
        claims = [claim.text for fact in facts for claim in fact.claims or [fact]]
        assert len(claims) == len(set(claims)), claims
        return findings_in(stored)

    def current_findings(self):
        """Return the stored findings by topic: of each source, some that no later one follows."""
        stored, current = self.stored_findings(), {}
        for topic, sources in self.writes.items():
            for writes in sources.values():
                answered = [one.began for one in writes if one.ended < math.inf]
                latest = {one.word for one in writes if one.ended > max(answered, default=-1)}
                held = stored & {one.word for one in writes}
                assert held <= latest, writes
                assert held or not answered, writes
                current.setdefault(topic, set()).update(held)
        return current

    def check_findings(self, current, undone=frozenset()):
        """Check the stored findings and the prompt; a line shows only some sides of a topic."""
        stored, shown = self.stored_findings(), findings_in(self.common_prompt())
        assert not undone & (shown | stored)
        for sides in current.values():
            expected = sides - undone
            assert expected <= stored
            assert len(expected & shown) >= min(len(expected), _SIDES)

    def check_messages_count_once(self):
        for user in _USERS:
            turns = self.regions.sync("ap").space("memories").facts.of(user=user).every()
            texts = [*map(str, turns)]
            assert len(texts) == len(set(texts)), texts

    def check_undo(self, current, agent, region):
        own = {word for word, author in self.authors.items() if author == agent}
        undone = self.visit(region, lambda memory_of: memory_of("planner").aundo_agent(agent))
        self.regions.converge()
        self.check_findings(current, own)
        surely, perhaps = (
            {answer for answer, shown in answers if shown & own}
            for answers in (self.answers_ended, self.answers_begun)
        )
        listed = {(event.value.get("agent", event.author), event.key) for event in undone.answers}
        assert surely <= listed <= perhaps


def play(schedule, access, resend=True, undoing_region="eu", choice=0):
    with schedule.regions() as regions:
        fleet = Fleet(regions, access)
        for region in _REGIONS:
            fleet.visit(region, partial(fleet.begin, region))
        requests = schedule.run(regions, fleet.handle, start=fleet.program, resend=resend)
        assert not resend or all(one.is_answered for one in requests)
        fleet.check_findings(current := fleet.current_findings())
        fleet.check_messages_count_once()
        for user in _USERS:
            fleet.common_prompt(user)
        # Small choices name the agents that wrote last, during the faults.
        fleet.check_undo(current, [*fleet.authors.values()][-1 - choice], undoing_region)


@pytest.mark.deep
@settings(deadline=None, max_examples=deep(100, usually=15), phases=set(Phase) - {Phase.explain})
@given(
    schedules(*_REGIONS, actions=st.lists(_ACTS, min_size=2, max_size=5)),
    st.sampled_from(_ACCESS),
    st.booleans(),
    st.sampled_from(_REGIONS),
    st.integers(0, 29),
)
def test_team_keeps_findings_and_users_apart_and_undoes_an_agent(
    schedule, access, resend, undoing_region, choice
):
    play(schedule, access, resend, undoing_region, choice)


@pytest.mark.deep
@pytest.mark.parametrize("access", _ACCESS)
def test_request_that_is_killed_after_its_writes_and_resent_counts_once(access):
    acts = [("share", 0, 0), ("use_tool", 0, 0), ("serve_user", 1, 0), ("answer", 2, 0)]
    play(Schedule(_REGIONS, [Turn("eu", acts, fault=Fault("kill"), at_frame=40)]), access)
