"""Every background job outlasts a bad item, an outage, a gap and a restart, and can be stopped."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from crdtmem import AgentMemory, HistoryGap, ModelExtractor, Team, Unreachable
from crdtmem.api.facts.fact_settler import FactSettler
from crdtmem.api.facts.judging import Judging
from crdtmem.api.jobs import job
from crdtmem.api.jobs.problems import problems_of, spaces_with_problems, summaries_of
from crdtmem.crdt.own_records import COMPARING
from crdtmem.learning.concurrent_facts import ConcurrentFacts
from crdtmem.learning.turn_comparer import TurnComparer
from crdtmem.learning.turn_facts import TurnFacts
from crdtmem.testing import Regions

TOWNS = ["Bern", "Oslo", "Rome"]
MINUTE = 60_000


def visits(_, question):
    said = json.loads(question)["user"]
    return json.dumps({"facts": [{"quote": said, "text": f"The user says: {said}"}]})


async def contest(memory: AgentMemory, _: Any, town: str) -> str:
    for price in ("100", "90"):
        name = await memory.of(author=f"scout-{price}").ashare(price, topic=f"hotel in {town}")
    return name


async def tell(memory: AgentMemory, region: Any, town: str) -> str:
    await memory.of(town).abefore(f"I visited {town}.")
    page = await region.space("memories").facts.of(user=town).get_all()
    return next(one.id for one in page if one.source == "turn:user")


async def learn(memory: AgentMemory, region: Any, town: str) -> str:
    facts = region.space("memories").facts.of(user=town)
    source = await facts.add(f"A guide to {town}.")
    await memory.of(town).afind("A first call starts the jobs.")
    return (await facts.add(f"{town} is old.", evidence=[f"fact:{source.id}"])).id


async def compare(memory: AgentMemory, region: Any, town: str) -> str:
    """Add the task that the finder adds for the concurrent facts of a turn."""
    name, tasks = await tell(memory, region, town), region.space("memories", COMPARING).tasks
    retries = {"max_claims": 100, "retry_ms": 1_000, "longest_retry_ms": MINUTE}
    await tasks.add({"source": name, "facts": []}, **retries)
    return name


class Kind(NamedTuple):
    """A job, the method that works on one of its items, and a way to give it an item."""

    options: dict[str, Any]
    owner: Any
    method: str
    id_in: Callable[..., str]
    add: Callable[..., Any]
    space: tuple[str, ...] = ("memories",)


LEARNS = {"extractor": ModelExtractor.using(visits, "rule")}
SCOUTS = "teams", "scouts"
JOBS = {
    "rule": Kind(
        {"team": Team("scouts", rule=lambda _: {"text": "90"})},
        FactSettler, "_settle", lambda name: name, contest, SCOUTS,
    ),
    "judge": Kind(
        {"team": Team("scouts", judge=lambda *_: "compatible")},
        Judging, "judge_fact", lambda _, name, __: name, contest, SCOUTS,
    ),
    "learner": Kind(LEARNS, TurnFacts, "learn", lambda name, *_: name, tell),
    "finder": Kind(LEARNS, ConcurrentFacts, "_check", lambda fact, *_: fact.id, learn),
    "comparer": Kind(LEARNS, TurnComparer, "compare", lambda name, *_: name, compare),
}  # fmt: skip


class Fleet:
    """A region with one program, whose job can be made to fail."""

    def __init__(self, regions: Regions, kind: Kind, monkeypatch: pytest.MonkeyPatch) -> None:
        self.regions, self.kind = regions, kind
        self.done: set[str] = set()
        self.error_of: Callable[[str], Exception | None] = lambda _: None
        self.memory: AgentMemory | None = None
        work = getattr(kind.owner, kind.method)

        async def watched(worker, *given):
            if error := self.error_of(name := kind.id_in(*given)):
                raise error
            result = await work(worker, *given)
            self.done.add(name)
            return result

        monkeypatch.setattr(kind.owner, kind.method, watched)

    async def start(self) -> None:
        await self.stop()
        self.memory = AgentMemory(self.regions["eu"], **self.kind.options)
        await self.memory.of("nobody").afind("A first call starts the jobs.")

    async def stop(self) -> None:
        if self.memory is not None:
            await self.memory.__aexit__()

    async def add(self, *towns: str) -> list[str]:
        return [await self.kind.add(self.memory, self.regions["eu"], town) for town in towns]

    async def reports(self) -> list[str]:
        """Return the sentences of ``doctor``: the learner reports its failed turns by itself."""
        region = self.regions["eu"]
        spaces = spaces_with_problems(await region.spaces())
        found = [one.text for space in spaces for one in await summaries_of(region, space)]
        return found + [one.turn.id for one in await self.memory.afailed_turns()]


@pytest.fixture(params=JOBS)
def fleet(request, monkeypatch):
    with Regions("eu") as regions:
        regions.run((made := Fleet(regions, JOBS[request.param], monkeypatch)).start())
        yield made
        regions.run(made.stop())


def play(fleet: Fleet, scene) -> None:
    fleet.regions.run(scene(), timeout_ms=600 * MINUTE)


@pytest.mark.sampled
def test_bad_item_is_reported_holds_up_no_other_and_is_retried_after_a_restart(fleet):
    async def scene():
        first = []
        fleet.error_of = lambda name: KeyError("lupus") if name in (first[:1] or [name]) else None
        first += await fleet.add("Bern")
        others = await fleet.add("Oslo", "Rome")
        await fleet.regions.advance(ms=5 * MINUTE)
        assert (first[0] in fleet.done, {*others} <= fleet.done) == (False, True)
        (report,) = await fleet.reports()
        assert (first[0] in report, "lupus" in report) == (True, False)
        await fleet.stop()
        await fleet.regions.advance(ms=90 * MINUTE)
        fleet.error_of = lambda _: None
        await fleet.start()
        await fleet.memory.arelearn()
        await fleet.regions.advance(ms=5 * MINUTE)
        assert (first[0] in fleet.done, await fleet.reports()) == (True, [])

    play(fleet, scene)


@pytest.mark.sampled
def test_outage_is_waited_out_and_sets_nothing_aside(fleet):
    async def scene():
        fleet.error_of = lambda _: Unreachable("the service is down")
        names = await fleet.add(*TOWNS)
        await fleet.regions.advance(ms=10 * MINUTE)
        problems = await problems_of(fleet.regions["eu"], fleet.kind.space)
        assert not any(one.item for one in problems)
        reports = str(await fleet.reports())
        assert "Unreachable" in reports or "is down" in fleet.memory.learned.failure
        assert "is down" not in reports
        fleet.error_of = lambda _: None
        await fleet.regions.advance(ms=4 * MINUTE)
        assert ({*names} <= fleet.done, await fleet.reports()) == (True, [])

    play(fleet, scene)


@pytest.mark.sampled
def test_work_goes_on_after_a_gap_in_the_feed(fleet, monkeypatch):
    async def scene():
        region, is_whole, broken = fleet.regions["eu"], asyncio.Event(), []
        async with await region.changes() as feed:
            kind, read = type(feed), type(feed).next

        async def with_gap(feed):
            part = await read(feed)
            if not is_whole.is_set():
                await is_whole.wait()
                broken.append(feed)
                raise HistoryGap("the changes are gone", resume=str(await region.joined()))
            return part

        monkeypatch.setattr(kind, "next", with_gap)
        is_whole.set()
        await fleet.start()
        await fleet.regions.advance(ms=MINUTE)
        is_whole.clear()
        missed = await fleet.add("Lima")
        await fleet.regions.advance(ms=1_000)
        is_whole.set()
        await fleet.regions.advance(ms=1_000)
        names = await fleet.add(*TOWNS) + missed
        await fleet.regions.advance(ms=2 * MINUTE)
        assert broken
        assert ({*names} <= fleet.done, await fleet.reports()) == (True, [])

    play(fleet, scene)


@pytest.mark.sampled
def test_work_that_a_crash_has_interrupted_is_done_after_the_restart(fleet):
    async def scene():
        fleet.error_of = lambda _: Unreachable("the service is down")
        names = await fleet.add(*TOWNS)
        await fleet.regions.advance(ms=5_000)
        fleet.regions.crash("eu")
        fleet.error_of = lambda _: None
        fleet.regions.restart("eu")
        await fleet.regions.converge()
        await fleet.start()
        await fleet.regions.advance(ms=3 * MINUTE)
        assert {*names} <= fleet.done

    play(fleet, scene)


@pytest.mark.sampled
def test_stopped_job_leaves_no_task_behind(fleet):
    async def scene():
        await fleet.stop()
        await fleet.regions.advance(ms=MINUTE)
        idle = asyncio.all_tasks()
        fleet.error_of = lambda _: KeyError()
        await fleet.start()
        await fleet.add(*TOWNS)
        await fleet.regions.advance(ms=3_000)
        await fleet.stop()
        await fleet.regions.advance(ms=MINUTE)
        left = [one.get_coro().__qualname__ for one in asyncio.all_tasks() - idle]
        assert not [one for one in left if "Job." in one or "arbitrate" in one or "Learner" in one]

    play(fleet, scene)


# ------------------------------------------------------------------ a team's rule


def contested(memory: AgentMemory) -> int:
    return str(memory.of(author="planner").before("Hotels?").findings).count("contested")


def share_prices(memory: AgentMemory, *prices: str) -> None:
    for town, price in zip(TOWNS, prices, strict=False):
        memory.of(author="scout-1").share("100", topic=f"hotel in {town}")
        memory.of(author="scout-2").share(price, topic=f"hotel in {town}")


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("error", [ValueError, Unreachable, StopIteration, asyncio.CancelledError])
def test_rule_that_raises_for_one_topic_settles_the_others_and_that_one_after_news(error):
    def lower_price(fact):
        if not all(claim.text.isdigit() for claim in fact.claims):
            raise error("no price")
        return {"text": str(min(int(claim.text) for claim in fact.claims))}

    with Regions("eu") as regions:
        with AgentMemory(regions.shared("eu"), team=Team("scouts", rule=lower_price)) as memory:
            share_prices(memory, "sold out", "90", "80")
            regions.advance(ms=MINUTE)
            assert contested(memory) == 1
            share_prices(memory, "70")
            regions.advance(ms=1_000)
            assert contested(memory) == 0
        assert not spaces_with_problems(regions.sync("eu").spaces())


def test_job_at_its_limit_of_items_waits_and_loses_none(monkeypatch):
    monkeypatch.setattr(job, "MOST_ITEMS", 1)
    answers = []
    with Regions("eu") as regions:
        team = Team("scouts", rule=lambda _: answers[0])
        with AgentMemory(regions.shared("eu"), team=team) as memory:
            share_prices(memory, "90", "80", "70")
            regions.advance(ms=5 * MINUTE)
            problems = regions.run(problems_of(regions["eu"], SCOUTS))
            assert sorted(one.item is None for one in problems) == [False, True]
            answers.append({"text": "60"})
            regions.advance(ms=5 * MINUTE)
            assert contested(memory) == 0
