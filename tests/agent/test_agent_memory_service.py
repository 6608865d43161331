"""What the users of a service may expect of ``AgentMemory``, whatever its model and regions do."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from itertools import combinations
from typing import NamedTuple

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from crdtmem.testing import Fault, Regions, Schedule, Turn
from crdtmem.testing.strategies import schedules
from tests.integrations.service import FACTS, MESSAGES, TOWN, Service
from tests.support.depth import examples

REGIONS = ("eu", "us")
USERS = ("alice", "bob")


class Action(NamedTuple):
    verb: str = "say"
    kind: str = "home"
    user: str = "alice"
    worker: int = 0
    model_s: float = 0
    back: int = 0
    """Chooses the message to edit or forget, counted from the user's latest."""


ACTIONS = st.builds(
    Action,
    verb=st.sampled_from(["say", "say", "say", "edit", "forget fact", "forget turn"]),
    kind=st.sampled_from(["home", "home", "home", *MESSAGES]),
    user=st.sampled_from(["alice", "alice", *USERS]),
    worker=st.integers(0, 1),
    model_s=st.sampled_from([0, 0, 0.4, 20]),
    back=st.integers(0, 2),
)


@dataclass
class Said:
    """A message, with a town that no other message names."""

    user: str
    kind: str
    town: str
    id: str
    is_removed: bool = False
    is_set_aside: bool = False
    """Whether its id was used again without an evident edit, so that only its text is hidden."""

    @property
    def text(self):
        return MESSAGES[self.kind].format(self.town)

    @property
    def fact(self):
        return FACTS.get(self.kind, "").format(self.town)


async def held(service, region, user):
    return list(await service.regions[region].space("memories").facts.of(user=user).get_all())


async def is_last_and_recent(service, region, said):
    turns = [one for one in await held(service, region, said.user) if one.source]
    last = max(turns, key=lambda one: one.created_at_us)
    age_s = abs(service.regions[region].now_us() - last.created_at_us) / 1e6
    return said.town in last.text and age_s <= 6 * 3_600


async def act(service, log, region, action):
    """Carry out an action. With no message to edit or forget, the user sends a new one."""
    chat = (await service.workers(region))[action.worker].of(action.user, "chat")
    ids = {str(fact): fact.id for fact in await held(service, region, action.user)}
    earlier = [
        one for one in reversed(log) if one.text in ids and not (one.is_removed or one.is_set_aside)
    ]
    name = f"m{len(log)}"
    if earlier and action.verb != "say":
        chosen = earlier[action.back % len(earlier)]
        chosen.is_removed = action.verb != "edit" or await is_last_and_recent(
            service, region, chosen
        )
        chosen.is_set_aside, name = not chosen.is_removed, chosen.id
        if action.verb != "edit":
            by_fact = action.verb == "forget fact" and chosen.fact in ids
            answer = await chat.acall_tool("forget", ids[chosen.fact if by_fact else chosen.text])
            assert answer.startswith("Forgotten."), answer
            assert chosen.town not in await prompt_of(service, region, action.user, chosen.town)
            return
    said = Said(action.user, action.kind, f"Town{len(log)}x", name)
    log.append(said)
    service.model.seconds[said.town] = action.model_s
    memories = await chat.abefore([{"role": "user", "content": said.text, "id": said.id}])
    await chat.aafter(f"Tell me more of {said.town}!", memories)


async def prompt_of(service, region, user, question):
    chat = (await service.workers(region))[0].of(user, "later")
    return (await chat.abefore(question, store=False)).text


async def finish_learning(service):
    workers = [(await service.workers(region))[0] for region in REGIONS]
    for worker in workers:
        await worker.await_learning(timeout_ms=180_000)


async def check_turns_are_learned_once_or_listed(service, log, region):
    failed = await (await service.workers(region))[0].afailed_turns()
    kept = [one for one in log if not one.is_removed]
    assert sorted(one.turn.text for one in failed) == sorted(
        one.text for one in kept if not one.fact
    )
    for said in kept:
        texts = [*map(str, await held(service, region, said.user))]
        assert (texts.count(said.text), texts.count(said.fact)) == (1, bool(said.fact)), said


async def check_prompts_have_only_kept_messages(service, log, region):
    for user in USERS:
        kept = {one.town for one in log if one.user == user and not one.is_removed}
        for said in log:
            prompt = await prompt_of(service, region, user, f"What did I say of {said.town}?")
            shown = set(TOWN.findall(prompt))
            assert shown <= kept, prompt
            if said.is_set_aside:
                assert said.text not in prompt
                continue
            assert said.town in shown or said.town not in kept or said.kind == "home", prompt


async def check_opposite_facts_are_marked(service, log, region):
    for user in USERS:
        homes = [one for one in await held(service, region, user) if "lives in" in str(one)]
        standing = [one for one in homes if not one.replaced_by]
        moves = [one for one in log if (one.user, one.kind) == (user, "home")]
        # Without its latest home, a user has none: an earlier one stays ended.
        assert standing or not homes or moves[-1].is_removed or moves[-1].is_set_aside
        prompt = await prompt_of(service, region, user, "Where do I live?")
        for one, other in combinations(standing, 2):
            assert one.rivals, (str(one), str(other), prompt)
            assert other.rivals, (str(other), str(one), prompt)
            assert "contradicted by" in prompt


def play(schedule):
    with schedule.regions() as regions:
        service, log = Service(regions, workers=2), []
        try:
            for turn in schedule.play(regions):
                regions.run(act(service, log, turn.region, turn.action))
            regions.run(finish_learning(service))
            regions.advance(ms=60_000)
            regions.converge()
            for region in REGIONS:
                regions.run(check_turns_are_learned_once_or_listed(service, log, region))
                regions.run(check_prompts_have_only_kept_messages(service, log, region))
                regions.run(check_opposite_facts_are_marked(service, log, region))
        finally:
            regions.run(service.close())


@pytest.mark.deep
@settings(max_examples=examples(40), phases=set(Phase) - {Phase.explain})
@given(schedules(*REGIONS, actions=ACTIONS))
def test_service_learns_forgets_and_marks_through_any_faults(schedule):
    play(schedule)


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
    "crash after refusal": [at("eu", kind="refused"), at("eu", model_s=0.4), Fault("crash", "eu")],
}


@pytest.mark.deep
@pytest.mark.parametrize("name", CASES)
def test_service_learns_forgets_and_marks_in_chosen_schedule(name):
    play(Schedule(REGIONS, CASES[name]))


async def seconds_until_learned(service, refused_per_round):
    """Return the time from turn to fact, for three rounds of messages by six users."""
    workers, clock = await service.workers("eu"), asyncio.get_running_loop()

    async def say(number, user):
        town, began_s = f"Town{number}x", clock.time()
        await workers[number % 3].of(user, "chat").abefore(MESSAGES["trip"].format(town))
        while FACTS["trip"].format(town) not in map(str, await held(service, "eu", user)):
            await service.regions.advance(ms=50)
        return clock.time() - began_s

    seconds = []
    for first in range(0, 300, 100):
        for number in range(first + 50, first + 50 + refused_per_round):
            curse = MESSAGES["refused"].format(f"Town{number}x")
            await workers[number % 3].of("mallory", "chat").abefore(curse)
        seconds += await asyncio.gather(*[say(first + n, f"user {n}") for n in range(6)])
    return seconds


@pytest.mark.deep
def test_user_with_only_refused_messages_does_not_slow_learning_for_others():
    seconds = {}
    for refused in (0, 4):
        with Regions("eu") as regions:
            service = Service(regions, workers=3)
            seconds[refused] = regions.run(seconds_until_learned(service, refused))
            worker = regions.run(service.workers("eu"))[0]
            assert regions.run(worker.await_learning(timeout_ms=500_000)) == (not refused)
            assert len(regions.run(worker.afailed_turns())) == 3 * refused
            assert {service.model.calls[f"Town{200 + n}x"] for n in range(6)} == {1}
            regions.run(service.close())
    assert sum(seconds[4]) <= 1.1 * sum(seconds[0])
    assert max(seconds[4]) <= 1.1 * max(seconds[0])
