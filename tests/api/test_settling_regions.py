"""Regions that settle the same conflict at once come to rest, and count each write once."""

from __future__ import annotations

import asyncio
from itertools import combinations, count

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem import Observed, Policy
from crdtmem.testing import Regions

NAMES = ("eu", "us", "ap")
KINDS = ("register", "multi_value", "map", "fact")


def space_in(regions, name, trust=0):
    return regions[name].session(author=name, trust=trust).space("team")


def facts_in(regions, name, trust=0):
    return space_in(regions, name, trust).facts.of(user="ann")


async def write(regions, name, kind, number):
    """Write a number beside all others."""
    if kind == "fact":
        # A claim of lower trust replaces no claim that its region has received.
        await facts_in(regions, name, -number).set("ann", "owes", number)
    else:
        arguments = (["a", "b"], number) if kind == "map" else (number,)
        await space_in(regions, name).handle(kind, "k").set(*arguments, observed=Observed(()))


async def held(regions, name, kind):
    if kind == "fact":
        (fact,) = await facts_in(regions, name).get_all()
        return sorted({claim.object for claim in fact.claims or (fact,)})
    return [one.value for one in (await space_in(regions, name).handle(kind, "k").read()).siblings]


def named(rule, name):
    """Return a rule under another name, so that its settler shares no lease and asks at once."""

    async def renamed(conflict):
        return await rule(conflict)

    renamed.__qualname__ = name
    return renamed


def settle(regions, name, kind, decide, thinking_ms=0, takes_turns=False, **options):
    async def rule(conflict):
        await regions.advance(ms=thinking_ms)
        if kind == "fact":
            return {"object": decide([claim.object for claim in conflict.claims])}
        return decide([one["value"] for one in conflict.siblings])

    settled = (facts_in if kind == "fact" else space_in)(regions, name)
    return settled.settle(rule if takes_turns else named(rule, name), **options)


async def check_rest(regions, settlers):
    """Heal the network, and check that the settlers stop writing although they still run."""
    regions.heal()
    await regions.converge()
    await regions.advance(ms=5_000)
    before = await regions["eu"].joined()
    await regions.advance(ms=2_000)
    await regions.converge()
    assert [task.result() for task in settlers if task.done()] == []
    assert await regions["eu"].joined() == before


_STEPS = st.lists(
    st.tuples(
        st.sampled_from(NAMES),
        st.sets(st.sampled_from([*combinations(NAMES, 2)])),
        st.sampled_from([0, 30, 60, 400]),
    ),
    min_size=2,
    max_size=7,
)
"""The region that writes, the links that are cut meanwhile, and the pause afterwards."""


@pytest.mark.property
@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@settings(max_examples=max(5, settings().max_examples // 4))
@given(
    steps=_STEPS,
    thinking=st.dictionaries(st.sampled_from(NAMES), st.sampled_from([0, 50, 300]), min_size=2),
    is_random=st.booleans(),
    takes_turns=st.booleans(),
    seed=st.integers(0, 99),
)
def test_settlers_come_to_rest_and_count_each_write_once(
    kind, steps, thinking, is_random, takes_turns, seed
):
    calls = count(1)

    def decide(numbers):
        # Each write has a decimal digit of its own. The fraction makes each answer unique.
        return sum(map(int, numbers)) + (next(calls) / 1_024 if is_random else 0)

    async def main():
        settlers = [
            asyncio.create_task(settle(regions, name, kind, decide, thinking_ms, takes_turns))
            for name, thinking_ms in thinking.items()
        ]
        for digit, (name, cuts, pause_ms) in enumerate(steps):
            regions.heal()
            for link in sorted(cuts):
                regions.cut(*link)
            await write(regions, name, kind, 10**digit)
            await regions.advance(ms=pause_ms)
        await check_rest(regions, settlers)
        (number,) = await held(regions, "eu", kind)
        assert str(int(number)) == "1" * len(steps)

    with Regions(*NAMES, seed=seed) as regions:
        regions.run(main())


@pytest.mark.deep
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("writers", "expected"), [("", 11), ("eu", 111), ("eu us", 1111)])
def test_rule_is_asked_again_only_about_settlements_that_overlap(kind, writers, expected):
    def decide(numbers):
        # The write of 100 may arrive before its settlement, and then is a conflict of its own.
        assert writers == "eu us" or sorted(numbers) == [11, 100]
        return sum(numbers)

    async def main():
        await space_in(regions, "eu").set_policy(Policy(facts_per_user=True))
        await write(regions, "eu", kind, 1)
        await write(regions, "eu", kind, 10)
        await regions.converge()
        regions.cut("eu")
        for digit, name in enumerate(writers.split(), 2):
            await write(regions, name, kind, 10**digit)
        for name in regions:
            assert await settle(regions, name, kind, sum, follow=False) == 1
        settlers = [asyncio.create_task(settle(regions, name, kind, decide)) for name in regions]
        await check_rest(regions, settlers)
        assert await held(regions, "us", kind) == [expected]

    with Regions("eu", "us") as regions:
        regions.run(main())


@pytest.mark.deep
@pytest.mark.parametrize("key", ["home", None])
@pytest.mark.parametrize("trust", [0, 1], ids=["outranked", "trusted"])
@pytest.mark.parametrize("is_new", [True, False], ids=["new_texts", "chosen_sides"])
def test_regions_that_settle_facts_differently_come_to_rest(key, trust, is_new):
    calls = []

    async def model(fact):
        calls.append(fact)
        side, town = fact.claims[len(calls) % 2], len(calls)
        await regions.advance(ms=1_000)
        return {"text": f"Ann lives in town {town}."} if is_new else {"dot": side.dot}

    async def main():
        facts = facts_in(regions, "eu")
        rome = await facts_in(regions, "eu", 1).add("Ann lives in Rome.", key=key)
        oslo = await facts.add("Ann lives in Oslo.", key=key)
        if key is None:
            await facts.relate(oslo.id, "conflicts", rome.id)
        await regions.converge()
        calling = [facts_in(regions, name, trust).settle(named(model, name)) for name in NAMES]
        await check_rest(regions, [*map(asyncio.create_task, calling)])
        holding = [fact for fact in await facts.get_all() if not fact.replaced_by]
        if trust:
            assert (len(holding), await facts.conflicts(), len(calls)) == (1, [], 3)
        else:
            assert "Ann lives in Rome." in map(str, holding)

    with Regions(*NAMES) as regions:
        regions.run(main())
