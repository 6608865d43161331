"""What the users of a service may expect of ``AgentMemory``, whatever its model and regions do.

Requests overlap, and faults strike within them. A request without an answer has stored its message
wholly or not at all, and has forgotten a matter wholly or not at all.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass
from itertools import combinations, count, dropwhile
from typing import NamedTuple

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from crdtmem.api.facts.replies import place_of
from crdtmem.crdt.facts.turns import RESENT
from crdtmem.testing import Fault, Regions, Schedule, Turn
from crdtmem.testing.strategies import schedules
from tests.integrations.service import FACTS, KEYS, MESSAGES, TOWN, Service
from tests.support.depth import deep, examples
from tests.support.waiting import pass_virtual_time

REGIONS = ("eu", "us")
USERS = ("alice", "bob")
LEARNING_MS = 90_000
"""The time in which the leases of killed learners end, once the faults have ended."""


class Action(NamedTuple):
    verb: str = "say"
    kind: str = "home"
    user: str = "alice"
    worker: int = 0
    model_s: float = 0
    back: int = 0
    """Chooses the message to edit or forget, counted from the user's latest."""
    answer_s: float = 0
    """The time between a message and its answer."""


ACTIONS = st.builds(
    Action,
    verb=st.sampled_from(["say", "say", "say", "edit", "forget fact", "forget turn"]),
    kind=st.sampled_from(["home", "home", "home", *MESSAGES]),
    user=st.sampled_from(["alice", "alice", *USERS]),
    worker=st.integers(0, 1),
    model_s=st.sampled_from([0, 0, 0.4, 20]),
    back=st.integers(0, 2),
    answer_s=st.sampled_from([0, 0, 0.4, 3]),
)

KEPT, SET_ASIDE, ABSENT = "kept", "set aside", "absent"
"""The fates of a message. If its id is used again without an evident edit, its text is hidden."""


@dataclass
class Said:
    """A message, with a town that no other message names."""

    user: str
    kind: str
    town: str
    id: str
    began: int
    stored: float = math.inf
    """The moment from which it is known to be stored, on the scale of ``began``."""
    fates: tuple[str, ...] = (KEPT, ABSENT)
    """The fates that the answers so far allow."""
    changed_by: str = ""
    """The verb of the request that edits or forgets it."""

    @property
    def text(self):
        return MESSAGES[self.kind].format(self.town)

    @property
    def fact(self):
        return FACTS.get(self.kind, "").format(self.town)


class Plan(NamedTuple):
    """The content of a request, which stays the same when it is resent."""

    new: Said | None
    old: Said | None = None
    forgotten_id: str = ""


class Users:
    """Sends the requests, and notes what their answers promise."""

    def __init__(self, model):
        self.log: list[Said] = []
        self._model, self._plans, self._moments = model, {}, count()

    async def handle(self, workers, request):
        action, is_resent = request.action, request.number in self._plans
        worker = workers[action.worker]
        held = await worker.held(action.user)
        if not is_resent:
            self._plans[request.number] = self._plan(action, held)
        new, old, forgotten_id = self._plans[request.number]
        if new is None:
            await self._forget(worker, old, forgotten_id, is_resent)
        elif new.changed_by != "edit":  # A user who has edited a message does not resend it.
            await self._say(worker, action, new, old, None if is_resent else held)

    def _plan(self, action, held):
        """With no message to edit or forget, the user sends a new one."""
        ids, old = {str(fact): fact.id for fact in held}, None
        earlier = [one for one in reversed(self.log) if one.text in ids and not one.changed_by]
        if earlier and action.verb != "say":
            old = earlier[action.back % len(earlier)]
            old.changed_by, old.fates = action.verb, (KEPT, ABSENT)
            if action.verb != "edit":
                by_fact = action.verb == "forget fact" and old.fact in ids
                return Plan(None, old, ids[old.fact if by_fact else old.text])
            old.fates = KEPT, SET_ASIDE, ABSENT
        number = len(self.log)
        name = old.id if old else f"m{number}"
        self.log.append(Said(action.user, action.kind, f"Town{number}x", name, next(self._moments)))
        self._model.seconds[f"Town{number}x"] = action.model_s
        return Plan(self.log[-1], old)

    async def _forget(self, worker, old, memory_id, is_resent):
        answer = await worker.agent.of(old.user, "chat").acall_tool("forget", memory_id)
        repeated = ("There is no memory", "That was already deleted") if is_resent else ()
        assert answer.startswith(("Forgotten.", *repeated)), answer
        old.fates = (ABSENT,)
        assert old.town not in await worker.prompt(old.user, old.town)

    async def _say(self, worker, action, new, old, held):
        """Send a message; ``held`` are the user's memories before its only attempt."""
        chat = worker.agent.of(action.user, "chat")
        is_evident = old and held and await is_last_and_recent(worker, held, old)
        memories = await chat.abefore([{"role": "user", "content": new.text, "id": new.id}])
        new.stored = min(new.stored, next(self._moments))
        if not new.changed_by:
            new.fates = (KEPT,)
        if old:
            old.fates = SET_ASIDE, ABSENT
            # A turn that comes or goes during an edit may decide whether that is evident.
            if held and others(held, old, new) == others(await worker.held(old.user), old, new):
                old.fates = (ABSENT if is_evident else SET_ASIDE,)
        await pass_virtual_time(action.answer_s)
        await chat.aafter(f"Tell me more of {new.town}!", memories)


def others(held, old, new):
    turns = [one for one in held if one.source]
    return {one.id for one in turns if old.town not in one.text and new.town not in one.text}


async def is_last_and_recent(worker, held, said):
    """Return whether only its own answer follows a message; a slow answer may come after others."""
    turns = sorted((one for one in held if one.source), key=place_of)
    since = [*dropwhile(lambda one: one.text != said.text, turns)]
    now_us = await worker.shared.ask(lambda memory: memory.now_us())
    is_recent = abs(now_us - turns[-1].created_at_us) / 1e6 <= 6 * 3_600
    return bool(since) and all(said.town in one.text for one in since) and is_recent


async def check_fates(worker, log):
    """Check that each message has an allowed fate, which then has to hold in all regions."""
    for said in log:
        held = await worker.held(said.user)
        turns = [one for one in held if str(one) == said.text]
        if not turns:
            fate = ABSENT
        else:
            fate = SET_ASIDE if any(one.judge == RESENT for one in turns[0].verdicts) else KEPT
        assert fate in said.fates, said
        assert turns or said.town not in str([*map(str, held)]), said
        said.fates = (fate,)


async def check_turns_are_learned_once_or_listed(worker, log):
    failed = await worker.agent.afailed_turns()
    stored = [one for one in log if ABSENT not in one.fates]
    assert sorted(one.turn.text for one in failed) == sorted(
        one.text for one in stored if not one.fact
    )
    for said in stored:
        texts = [*map(str, await worker.held(said.user))]
        assert (texts.count(said.text), texts.count(said.fact)) == (1, bool(said.fact)), said


async def check_prompts_have_only_kept_messages(worker, log):
    for user in USERS:
        kept = {one.town for one in log if one.user == user and ABSENT not in one.fates}
        for said in log:
            prompt = await worker.prompt(user, f"What did I say of {said.town}?")
            shown = set(TOWN.findall(prompt))
            assert shown <= kept, prompt
            if SET_ASIDE in said.fates:
                assert said.text not in prompt
                continue
            assert said.town in shown or said.town not in kept or said.kind == "home", prompt


async def check_opposite_facts_are_marked(worker, log):
    for user in USERS:
        homes = [one for one in await worker.held(user) if "lives in" in str(one)]
        standing = [one for one in homes if not one.replaced_by]
        moves = [one for one in log if (one.user, one.kind) == (user, "home")]
        moves = [one for one in moves if one.changed_by or ABSENT not in one.fates]
        latest = [one for one in moves if one.stored > moves[-1].began]
        # Without its latest home, a user has none: an earlier one stays ended.
        assert standing or not homes or any(KEPT not in one.fates for one in latest)
        prompt = await worker.prompt(user, "Where do I live?")
        for one, other in combinations(standing, 2):
            assert one.rivals, (str(one), str(other), prompt)
            assert other.rivals, (str(other), str(one), prompt)
            assert "contradicted by" in prompt


async def check(service, log, region):
    async with service.program(region, learns=False) as (worker, *_):
        await check_fates(worker, log)
        await check_turns_are_learned_once_or_listed(worker, log)
        await check_prompts_have_only_kept_messages(worker, log)
        await check_opposite_facts_are_marked(worker, log)


def time_to_learn_ms(schedule):
    """Return the time for all model calls: four learners try a bad turn three times each."""
    actions = [one.action for one in schedule.steps if isinstance(one, Turn)]
    seconds = [one.model_s if one.kind in FACTS else 12 * one.model_s + 15 for one in actions]
    return LEARNING_MS + 1_000 * sum(seconds)


def play(schedule, keys, resend=True):
    with schedule.regions() as regions:
        service = Service(regions, workers=2, keys=keys)
        users, drain_ms = Users(service.model), time_to_learn_ms(schedule)
        # A schedule may have only messages that the model refuses.
        options = {"resend": resend, "drain_ms": drain_ms, "allow_failed_tasks": True}
        requests = schedule.run(regions, users.handle, start=service.program, **options)
        assert not resend or all(one.is_answered for one in requests)
        for region in REGIONS:
            regions.run(check(service, users.log, region))


@pytest.mark.deep
@settings(max_examples=examples(deep(100, usually=40)), phases=set(Phase) - {Phase.explain})
@given(schedules(*REGIONS, actions=ACTIONS), st.sampled_from(KEYS), st.booleans())
def test_service_learns_forgets_and_marks_through_any_faults(schedule, keys, resend):
    play(schedule, keys, resend)


CUT, HEAL, WAIT = Fault("cut", "eu"), Fault("heal"), Fault("advance", ms=10_000)


def at(region, verb="say", **details):
    return Turn(region, Action(verb, **details))


EU, US = at("eu"), at("us")
CASES = {
    "homes learned apart": [CUT, EU, US],
    "middle home forgotten": [EU, EU, EU, WAIT, at("eu", "forget fact", back=1)],
    "rival forgotten": [CUT, US, EU, EU, HEAL, WAIT, WAIT, at("eu", "forget fact")],
    "forgotten during next call": [EU, EU, at("eu", model_s=20), at("eu", "forget fact", back=1)],
    "middle home forgotten apart": [EU, EU, WAIT, CUT, US, at("eu", "forget fact")],
    "forgotten while learned": [at("eu", model_s=20), CUT, at("us", "forget turn"), WAIT, WAIT],
    "edited while learned": [at("eu", model_s=0.4), CUT, at("us", "edit"), WAIT],
    "earlier id used again": [EU, EU, EU, WAIT, at("eu", "edit", back=1)],
    "edited on both sides": [EU, WAIT, CUT, at("eu", "edit"), at("us", "edit")],
    "refused turn edited": [at("eu", kind="refused"), WAIT, at("eu", "edit")],
    "forgotten before its answer": [at("eu", answer_s=3), at("eu", "forget turn", worker=1)],
    "forgotten apart from its answer": [at("eu", answer_s=3), CUT, at("us", "forget turn"), WAIT],
    "edited before its answer": [at("eu", answer_s=3), at("eu", "edit", worker=1)],
    "answers overlap": [*[at("eu", answer_s=0.4)] * 2, WAIT, at("eu", "forget turn")],
    "crash after refusal": [at("eu", kind="refused"), at("eu", model_s=0.4), Fault("crash", "eu")],
}


@pytest.mark.deep
@pytest.mark.parametrize("keys", KEYS)
@pytest.mark.parametrize("name", CASES)
def test_service_learns_forgets_and_marks_in_chosen_schedule(name, keys):
    play(Schedule(REGIONS, CASES[name]), keys)


async def seconds_until_learned(workers, refused_per_round):
    """Return the time from turn to fact, for three rounds of messages by six users."""
    clock = asyncio.get_running_loop()

    async def say(number, user):
        town, began_s = f"Town{number}x", clock.time()
        await workers[number % 3].agent.of(user, "chat").abefore(MESSAGES["trip"].format(town))
        while FACTS["trip"].format(town) not in map(str, await workers[0].held(user)):
            await pass_virtual_time(0.05)
        return clock.time() - began_s

    seconds = []
    for first in range(0, 300, 100):
        for number in range(first + 50, first + 50 + refused_per_round):
            curse = MESSAGES["refused"].format(f"Town{number}x")
            await workers[number % 3].agent.of("mallory", "chat").abefore(curse)
        seconds += await asyncio.gather(*[say(first + n, f"user {n}") for n in range(6)])
    return seconds


@pytest.mark.deep
def test_user_with_only_refused_messages_does_not_slow_learning_for_others():
    async def measure(service, refused):
        async with service.program("eu") as workers:
            seconds[refused], agent = (
                await seconds_until_learned(workers, refused),
                workers[0].agent,
            )
            assert await agent.await_learning(timeout_ms=500_000) == (not refused)
            assert len(await agent.afailed_turns()) == 3 * refused
        assert {service.model.calls[f"Town{200 + n}x"] for n in range(6)} == {1}

    seconds = {}
    for refused in (0, 4):
        with Regions("eu") as regions:
            regions.run(measure(Service(regions, workers=3), refused))
    assert sum(seconds[4]) <= 1.1 * sum(seconds[0])
    assert max(seconds[4]) <= 1.1 * max(seconds[0])
