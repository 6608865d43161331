"""Places for costly work, shared among API keys."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem.node.access.places import Places
from tests.support.waiting import eventually


async def _waiters(places: Places, keys: str, served: list[str]) -> list[asyncio.Task[None]]:
    async def work(key: str) -> None:
        async with places.held_by(key):
            served.append(key)
            await asyncio.sleep(0)

    tasks = [asyncio.create_task(work(key)) for key in keys]
    await asyncio.sleep(0)
    return tasks


def test_keys_take_turns_whatever_the_order_of_their_requests() -> None:
    async def scene() -> None:
        places, served = Places(1), []
        await places.take("")
        tasks = await _waiters(places, "aaabbc", served)
        places.give_back("")
        await asyncio.gather(*tasks)
        assert "".join(served) == "abcaba"

    asyncio.run(scene())


def test_free_place_goes_to_the_key_that_holds_the_fewest() -> None:
    async def scene() -> None:
        places, served = Places(2), []
        for _ in range(2):
            await places.take("")
        owner = asyncio.create_task(places.take(""))
        tasks = await _waiters(places, "b", served)
        places.give_back("")
        await asyncio.sleep(0)
        assert (served, owner.done()) == (["b"], False)
        await asyncio.gather(owner, *tasks)

    asyncio.run(scene())


@pytest.mark.parametrize("moment", ["waiting", "just before its turn", "just after its turn"])
def test_cancelled_request_keeps_no_place(moment: str) -> None:
    async def scene() -> None:
        places, served = Places(1), []
        await places.take("")
        first, second = await _waiters(places, "ab", served)
        if moment != "just after its turn":
            first.cancel()
        if moment == "waiting":
            await asyncio.wait([first])
            assert places.waiting == 1
        places.give_back("")
        first.cancel()
        await asyncio.wait([first, second])
        assert (served, places.free, places.waiting) == (["b"], 1, 0)

    asyncio.run(scene())


def test_last_place_is_not_passed_on_to_a_key_that_holds_one() -> None:
    async def scenario() -> None:
        places = Places(2)
        await places.take("a")
        await places.take("b")
        second = asyncio.create_task(places.take("a"))
        await eventually(lambda: places.waiting, "the wait")
        places.give_back("b")
        assert (places.free, places.waiting) == (1, 1)
        places.give_back("a")
        await second

    asyncio.run(scenario())


@pytest.mark.parametrize("steps", ["cancel", "cancel give", "give cancel"])
def test_cancelled_wait_loses_no_place_whenever_its_turn_comes(steps: str) -> None:
    async def scenario() -> None:
        places = Places(1)
        await places.take("a")
        wait = asyncio.create_task(places.take("b"))
        await eventually(lambda: places.waiting, "the wait")
        for step in steps.split():
            {"cancel": wait.cancel, "give": lambda: places.give_back("a")}[step]()
        with pytest.raises(asyncio.CancelledError):
            await wait
        assert (places.free, places.waiting) == (steps.count("give"), 0)

    asyncio.run(scenario())
