"""Tests cached answers: each equals the answer that would be computed now."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from crdtmem.api.facts.search_query import RecallPage, RecallQuery
from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.policy import Policy
from crdtmem.memory.memory import Memory
from crdtmem.recall.embedders.base import FunctionEmbedder
from crdtmem.recall.search import SearchService
from crdtmem.recall.space_index import Hit
from tests.recall.embedding_models import letters, remember
from tests.support.depth import deep, examples
from tests.support.fact_samples import facts_of
from tests.support.memories import fresh_url, opened, with_memory
from tests.support.regions import Regions, in_regions
from tests.support.waiting import Scenario, eventually

SPACE = ("team",)
USER = {"user": "u1"}
SECOND_US = 1_000_000

regions = st.sampled_from([0, 1])
choices = st.integers(0, 100)
texts = st.sampled_from(["Bruno barks", "Bruno sleeps", "tea is hot", "the report is due"])
queries = st.builds(
    RecallQuery,
    st.sampled_from(["Bruno", "Bruno and tea"]),
    st.sampled_from([USER, None]),
    st.sampled_from([{}, {}, {"tags": {"contains": "a"}}, {"contested": True}]),
    st.sampled_from([1, 10]),
    st.just(1),
    st.sampled_from([{}, {}, {"trust": 500}, {"recency": 500}]),
)


def small_model(memory: Memory) -> None:
    memory.recall_indexer.use(FunctionEmbedder(letters, "letters", 6))


class Asking(RuleBasedStateMachine):
    """Two regions that write, exchange deltas and answer questions, while the clock jumps."""

    def __init__(self) -> None:
        super().__init__()
        self.runner = asyncio.Runner()
        self.time_us = now_us()
        self.facts: list[str] = []
        self.asked: list[RecallQuery] = []
        self.regions: Regions = self.run(self.open())

    def run[T](self, work: Awaitable[T]) -> T:
        async def in_time() -> T:
            async with asyncio.timeout(Scenario.limit_s):
                return await work

        return self.runner.run(in_time())

    async def open(self) -> Regions:
        memories = [await opened(fresh_url(), region=name) for name in ("eu", "us")]
        for memory in memories:
            small_model(memory)
            memory.search_service = SearchService(
                memory.runtime, memory.recall_indexer, clock=lambda: self.time_us
            )
        return await Regions.met(memories)

    def teardown(self) -> None:
        for memory in self.regions.memories:
            self.run(memory.close())
        self.runner.close()

    # ------------------------------------------------------------------ what changes answers

    @rule(region=regions, text=texts, lives_ms=st.sampled_from([None, None, 5_000, 60_000]))
    def add(self, region: int, text: str, lives_ms: int | None) -> None:
        facts = facts_of(self.regions[region])
        self.facts.append(self.run(facts.add(text, ttl_ms=lives_ms)).id)

    @rule(region=regions, choice=choices, text=texts, trust=st.sampled_from([0, 1]))
    def state(self, region: int, choice: int, text: str, trust: int) -> None:
        """Write a claim about a subject that other agents also write about."""
        facts = facts_of(self.regions[region], f"agent{choice % 3}", trust)
        self.facts.append(self.run(facts.set("bruno", "does", text)).id)

    @precondition(lambda self: self.facts)
    @rule(region=regions, choice=choices, tagged=st.booleans())
    def label(self, region: int, choice: int, tagged: bool) -> None:
        space = self.regions[region].session(author="boss", trust=9).space(*SPACE)
        fact = space.handle("fact", self.facts[choice % len(self.facts)])
        if self.run(space.facts.get(fact.key)) is not None:
            self.run(fact._do("write", ({"tags": {"a": tagged or None}},)))

    @precondition(lambda self: self.facts)
    @rule(region=regions, choice=choices)
    def delete(self, region: int, choice: int) -> None:
        space = self.regions[region].session(author="boss", trust=9).space(*SPACE)
        self.run(space.handle("fact", self.facts[choice % len(self.facts)])._do("delete", ()))

    @rule(region=regions, resolver=st.sampled_from(["latest", "maximum", "minimum"]))
    def decide(self, region: int, resolver: str) -> None:
        self.run(self.regions[region].space(*SPACE).set_policy(Policy(resolver=resolver)))

    @rule()
    def exchange(self) -> None:
        self.run(self.regions.exchange())

    @rule(by_us=st.sampled_from([-SECOND_US, SECOND_US, 6 * SECOND_US, 61 * SECOND_US]))
    def wait(self, by_us: int) -> None:
        self.time_us += by_us

    # ------------------------------------------------------------------ asking

    @rule(query=queries)
    def ask(self, query: RecallQuery) -> None:
        """Ask a question now and after each of the next steps."""
        self.asked = [query, *self.asked[:1]]

    @invariant()
    def every_answer_equals_computed_one(self) -> None:
        for memory in self.regions.memories:
            for query in self.asked:
                found = self.run(search_twice(memory.search_service, query))
                assert found == [self.run(search_uncached(memory.search_service, query))] * 2


async def search_twice(answering: SearchService, query: RecallQuery) -> list[RecallPage]:
    return await asyncio.gather(*[answering.search(SPACE, query) for _ in range(2)])


async def search_uncached(answering: SearchService, query: RecallQuery) -> RecallPage:
    """Return an answer that is computed without the cache."""
    return await answering.search_uncached(SPACE, query)


@pytest.mark.slow
def test_cached_answers_equal_computed_ones() -> None:
    run_state_machine_as_test(
        Asking, settings=settings(max_examples=examples(20), stateful_step_count=10)
    )


@pytest.mark.deep
@pytest.mark.timeout(1_200)
def test_cached_answers_equal_computed_ones_in_long_runs() -> None:
    long = settings(max_examples=deep(30, usually=12), stateful_step_count=50)
    run_state_machine_as_test(Asking, settings=long)


def test_equal_concurrent_questions_share_one_search_but_no_objects() -> None:
    async def body(memory: Memory) -> None:
        small_model(memory)
        facts = facts_of(memory)
        await remember(facts)
        searches = 0

        await facts.recall("anything")
        keeper = memory.recall_indexer._indexes[SPACE].keeper
        search = keeper.search

        def counted(*arguments: Any, **options: Any) -> list[Hit]:
            nonlocal searches
            searches += 1
            return search(*arguments, **options)

        keeper.search = counted  # type: ignore[method-assign]
        pages = await asyncio.gather(
            *[memory.recall(SPACE, RecallQuery("Bruno", USER)) for _ in range(20)]
        )
        assert searches == 1
        pages[0].hits[0].fact["tags"].append("spoiled")
        pages[0].hits.clear()
        assert pages[1] == await memory.recall(SPACE, RecallQuery("Bruno", USER))
        assert pages[1].hits[0].fact["tags"] == []
        assert (searches, memory.search_service.usage(SPACE).hits) == (1, 1)

    with_memory(fresh_url(), body)


def test_cancelled_caller_does_not_cancel_shared_search() -> None:
    async def body(memory: Memory) -> None:
        small_model(memory)
        await remember(facts_of(memory))
        query = RecallQuery("Bruno", USER)
        asked = [asyncio.create_task(memory.recall(SPACE, query)) for _ in range(3)]
        await asyncio.sleep(0)
        asked[0].cancel()
        found = await asyncio.gather(*asked, return_exceptions=True)
        assert isinstance(found[0], asyncio.CancelledError)
        assert found[1] == found[2] == await memory.recall(SPACE, query)

    with_memory(fresh_url(), body)


def test_popular_answer_is_computed_again_after_change() -> None:
    async def body(memory: Memory) -> None:
        small_model(memory)
        facts = facts_of(memory)
        await remember(facts)
        for _ in range(3):
            await facts.recall("Bruno")
        await facts.recall("thunder")
        await facts.add("Bruno likes cheese")
        answering = memory.search_service
        assert answering.usage(SPACE).answers == 0
        await eventually(lambda: answering.usage(SPACE).answers, "the answer that was used")
        hits = answering.usage(SPACE).hits
        assert "Bruno likes cheese" in [str(h.fact) for h in (await facts.recall("Bruno")).hits]
        assert (answering.usage(SPACE).hits, answering.usage(SPACE).answers) == (hits + 1, 1)

    with_memory(fresh_url(), body)


def test_cached_answer_ends_when_first_shown_fact_expires() -> None:
    async def body(memory: Memory) -> None:
        small_model(memory)
        facts = facts_of(memory)
        await facts.add("Bruno barks")
        await facts.add("Bruno is at the vet", ttl_ms=60_000)
        await facts.add("tea is ready", ttl_ms=30_000, tags=["a"])
        time_us = now_us()
        answering = SearchService(memory.runtime, memory.recall_indexer, clock=lambda: time_us)

        async def shown(**where: Any) -> set[str]:
            page = await answering.search(SPACE, RecallQuery("Bruno at the vet", USER, where))
            return {hit.fact["text"] for hit in page.hits}

        everything = {"Bruno barks", "Bruno is at the vet", "tea is ready"}
        assert await shown() == await shown() == everything
        tagged = {"tags": {"contains": "a"}}
        assert await shown(**tagged) == await shown(**tagged) == {"tea is ready"}
        time_us += 31 * SECOND_US
        assert await shown() == await shown() == everything - {"tea is ready"}
        assert await shown(**tagged) == set()
        time_us += 30 * SECOND_US
        assert await shown() == {"Bruno barks"}
        assert answering.usage().hits == 3
        time_us -= 61 * SECOND_US
        assert await shown() == everything, "a clock that was set back"

    with_memory(fresh_url(), body)


def test_policy_change_drops_cached_answers() -> None:
    async def body(regions: Regions) -> None:
        for memory, text in zip(regions.memories, ("barks", "sleeps"), strict=True):
            small_model(memory)
            await facts_of(memory).set("bruno", "does", text)
        await regions.exchange()
        facts = facts_of(regions[0])
        for name, text in (("maximum", "sleeps"), ("minimum", "barks")):
            await regions[0].space(*SPACE).set_policy(Policy(resolver=name))
            for _ in range(2):
                assert (await facts.recall("Bruno")).hits[0].fact.object == text

    in_regions(body, "eu", "us")


def test_index_follows_replaced_engine() -> None:
    async def body(memory: Memory) -> None:
        small_model(memory)
        facts = facts_of(memory)
        await facts.add("Bruno barks")
        assert len((await facts.recall("Bruno")).hits) == 1
        before = memory.engine
        last = before.replica.state.vector[memory.replica_id]
        memory.runtime.apply(before.membership.retire("a test", {memory.replica_id: last}))
        await eventually(lambda: memory.engine is not before, "another engine")
        await facts.add("Bruno sleeps")
        assert len((await facts.recall("Bruno")).hits) == 2

    with_memory(fresh_url(), body)


def test_fact_is_found_until_its_last_claim_expires() -> None:
    async def body(memory: Memory) -> None:
        small_model(memory)
        await facts_of(memory, "ada").add("Bruno barks")
        await facts_of(memory, "bob").add("Bruno barks", ttl_ms=30_000)
        later_us = now_us() + 31 * SECOND_US
        answering = SearchService(memory.runtime, memory.recall_indexer, clock=lambda: later_us)
        (hit,) = (await answering.search(SPACE, RecallQuery("Bruno", USER))).hits
        assert (hit.fact["text"], hit.fact["authors"]) == ("Bruno barks", ["ada"])

    with_memory(fresh_url(), body)
