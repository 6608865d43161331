"""A user's rule settles conflicts of values and facts within one memory."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partialmethod
from queue import SimpleQueue

import pytest

from crdtmem import (
    Closed,
    ConditionFailed,
    InvalidValue,
    Memory,
    Observed,
    Policy,
    SyncMemory,
    settle,
)
from tests.support.memories import fresh_url, opened
from tests.support.waiting import Scenario, eventually_answered

UNSEEN = Observed(())
HOUR_MS = 3_600_000


class Values:
    """Writes, settles and reads conflicts of numbers in registers."""

    def __init__(self, memory):
        self.memory, self.space = memory, memory.session(trust=9).space("team")

    def about(self, person, trust):
        return self.memory.session(about=person, trust=trust).space("team")

    async def write(self, key, number, person, **options):
        await self.about(person, 0).register(key).set(number, observed=UNSEEN, **options)

    async def contest(self, key, persons=("ann", "bob")):
        for number, person in enumerate(persons, 1):
            await self.write(key, number, person, ttl_ms=number * HOUR_MS)

    def settle(self, decide, **options):
        async def rule(conflict):
            return await decide([one["value"] for one in conflict.siblings])

        return self.space.settle(rule, **options)

    def handle(self, key):
        return self.space.register(key)

    async def held(self, key):
        siblings = (await self.handle(key).read()).siblings
        return [(one.value, one.metadata["s"], one.expires_at_us) for one in siblings]

    async def delete(self, key):
        await self.handle(key).delete()


class Members(Values):
    async def write(self, key, number, person, **options):
        await self.about(person, 0).map(key).set(["a", "b"], number, observed=UNSEEN, **options)

    def handle(self, key):
        return self.space.map(key)


class Claims(Values):
    async def write(self, key, number, person, **options):
        facts = self.about(person, 9 - number).facts.of(agent="desk")
        await facts.add(key=key, predicate=key, object=number, **options)

    def settle(self, decide, **options):
        async def rule(fact):
            answer = await decide([one.object for one in fact.claims])
            return answer and {"object": answer}

        return self.run(self.space.facts.of(agent="desk"), rule, **options)

    async def run(self, facts, rule, **options):
        return await facts.settle(rule, **options)

    async def held(self, key):
        fact = await self.space.facts.of(agent="desk").get(key=key)
        claims = () if fact is None else fact.claims or (fact,)
        return [(one.object, list(one.about), one.expires_at_us) for one in claims]

    async def delete(self, key):
        await self.space.facts.of(agent="desk").delete(key=key)


class ClaimsWithFeed(Claims):
    async def run(self, facts, rule):
        async with await facts.disagreements() as feed:
            await settle(facts, lambda fact: asyncio.ensure_future(rule(fact)), feed)


def run(kind, body):
    async def main():
        async with await opened(fresh_url()) as memory:
            await body(kind(memory))

    asyncio.run(main())


async def total(numbers):
    return sum(numbers)


@asynccontextmanager
async def following(place, decide):
    async with asyncio.TaskGroup() as group:
        settling = group.create_task(place.settle(decide))
        yield
        settling.cancel()


async def until_held(place, key, numbers):
    async def is_held():
        return [number for number, _, _ in await place.held(key)] == numbers

    await eventually_answered(is_held, f"{numbers} under {key}")


@pytest.mark.parametrize("kind", [Values, Members, Claims])
@pytest.mark.parametrize("answer", [1, 2, 3])
def test_settlement_has_persons_and_expiry_of_its_sources(kind, answer):
    async def body(place):
        async def decide(_):
            return answer

        await place.contest("k")
        first, second = await place.held("k")
        assert [await place.settle(decide, follow=False) for _ in range(2)] == [1, 0]
        merged = (3, ["ann", "bob"], second[2])
        assert await place.held("k") == [(first, second, merged)[answer - 1]]
        if answer == 3 and kind is Values:
            with pytest.raises(ConditionFailed, match="mixed the person's data"):
                await place.memory.erase("bob", reason="asked")
            return
        await place.memory.erase("bob", reason="asked")
        assert await place.held("k") == ([first] if answer == 1 else [])

    run(kind, body)


@pytest.mark.sampled
@pytest.mark.parametrize("kind", [Values, Members, Claims, ClaimsWithFeed])
@pytest.mark.parametrize(("ending", "left"), [("erase", [5]), ("delete", [])])
def test_loop_drops_answer_and_goes_on_if_conflict_changes_during_rule(kind, ending, left):
    async def body(place):
        async def decide(numbers):
            if len(numbers) == 3:
                await place.write("other", 1, "eve")
                await (
                    place.memory.erase("eve", reason="asked")
                    if ending == "erase"
                    else place.delete("k")
                )
                await place.contest("later")
            return sum(numbers)

        await place.contest("k", ("eve", "ann", "bob"))
        async with following(place, decide):
            await until_held(place, "later", [3])
            await until_held(place, "k", left)

    run(kind, body)


@pytest.mark.parametrize("kind", [Values, Claims])
def test_answer_is_dropped_if_person_of_a_side_was_erased_just_before_commit(kind, monkeypatch):
    async def body(place):
        commit = type(place.memory).commit

        async def erase_first(memory, *arguments):
            monkeypatch.undo()
            await memory.erase("ann", reason="asked")
            return await commit(memory, *arguments)

        await place.contest("k")
        monkeypatch.setattr(type(place.memory), "commit", erase_first)
        assert await place.settle(total, follow=False) == 0
        await until_held(place, "k", [2])

    run(kind, body)


@pytest.mark.parametrize("kind", [Values, Members, Claims])
def test_rule_is_asked_once_about_a_conflict_that_it_leaves_open(kind):
    async def body(place):
        asked = []

        async def decide(numbers):
            asked.append(numbers)
            return sum(numbers) if len(numbers) == 2 else None

        await place.contest("open", ("eve", "ann", "bob"))
        async with following(place, decide):
            for key in ("x", "y"):
                await place.contest(key)
                await until_held(place, key, [3])
        assert sorted(asked) == [[1, 2], [1, 2], [1, 2, 3]]

    run(kind, body)


@pytest.mark.parametrize("kind", [Values, Claims, ClaimsWithFeed])
def test_loop_goes_on_after_erasure_of_changes_that_its_feed_had_not_read(kind, monkeypatch):
    async def body(place):
        async def decide(numbers):
            if len(numbers) == 3:
                await place.contest("erased", ["eve"] * 5)
                await place.contest("later")
                await place.memory.erase("eve", reason="asked")
            return sum(numbers)

        await place.contest("k", ("ida", "ann", "bob"))
        async with following(place, decide):
            await until_held(place, "later", [3])
            await place.contest("last")
            await until_held(place, "last", [3])

    monkeypatch.setattr(Memory, "changes", partialmethod(Memory.changes, limit_batches=1))
    run(kind, body)


def test_rule_gets_overlapping_settlements_if_history_lacks_their_writes():
    async def body(place):
        for number in (1, 2):
            await place.write("k", number, "ann", metadata={"$settles": ["1:9", f"1:{number}"]})
        assert await place.settle(total, follow=False) == 1
        assert await place.space.get("k") == 3

    run(Values, body)


def test_basis_of_a_lasting_conflict_stays_within_its_limit():
    async def body(place):
        for _ in range(66):
            await place.write("k", 1, "ann")
            await place.settle(total, follow=False)
        (settlement,) = (await place.handle("k").read()).siblings
        assert (settlement.value, len(settlement.metadata["$settles"])) == (66, 3)

    run(Values, body)


def test_value_of_higher_trust_stays_in_trust_ordered_space():
    async def body(place):
        await place.space.set_policy(Policy(trust_ordered=True))
        await place.space.put("k", 5)
        await place.write("k", 1, "ann")
        assert await place.about("ann", 8).settle(pytest.fail, follow=False) == 0
        assert await place.settle(total, follow=False) == 1
        assert await place.space.get("k") == 6

    run(Values, body)


def test_rule_that_merges_into_a_sibling_keeps_all_persons():
    def merge(conflict):
        first, second = (one["value"] for one in conflict.siblings)
        first += second
        return first

    async def body(place):
        await place.write("k", [1], "ann")
        await place.write("k", [2], "bob", ttl_ms=HOUR_MS)
        await place.space.settle(merge, follow=False)
        assert await place.held("k") == [([1, 2], ["ann", "bob"], None)]

    run(Values, body)


def test_rule_gets_no_blob_file_or_key_outside_its_prefix():
    async def body(place):
        await place.space.blob("k photo").write(b"1")
        for key in ("k photo", "k.txt//0123456789ab", "other"):
            await place.contest(key)
        assert await place.space.settle(pytest.fail, prefix="k", follow=False) == 0

    run(Values, body)


def test_invalid_rules_and_transactions_are_refused():
    async def body(place):
        await place.contest("k")
        facts = place.space.facts
        async with place.memory.transaction() as transaction:
            for call in (
                place.space.settle("latest"),
                place.space.settle(total, prefix=None),
                facts.settle(total),
                facts.settle(lambda _: "Rome", everybody=True),
                facts.settle(lambda _: {"dot": "1:1"}, everybody=True),
                transaction.space("team").settle(total),
                transaction.space("team").facts.settle(total, everybody=True),
            ):
                with pytest.raises(InvalidValue):
                    await call

    run(Claims, body)


def test_blocking_rule_may_call_the_memory_and_runs_until_it_is_closed():
    asked = SimpleQueue()
    with ThreadPoolExecutor() as threads, SyncMemory.open(fresh_url()) as memory:
        space = memory.space("team")
        settling = threads.submit(space.settle, lambda one: asked.put(space.get(one.key)))
        space.put("k", 1)
        space.register("k").set(2, observed=UNSEEN)
        assert asked.get(timeout=Scenario.limit_s) == 2
    assert isinstance(settling.exception(), Closed)
