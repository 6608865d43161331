"""Sessions of the OpenAI Agents SDK behave as its own do, in every process and region."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any

import pytest
from agents import Agent, RunConfig, Runner, SQLiteSession
from agents.memory import Session, SessionSettings
from agents.testing import ScriptedModel, assistant_message

from crdtmem import Closed, InvalidValue, NotCovered, Shared
from crdtmem.integrations.openai import CrdtSession
from tests.support.linked import linked_nodes
from tests.support.page_sections import section
from tests.support.readme import run_page
from tests.support.unreplicated import two_regions

QUIET = RunConfig(tracing_disabled=True)


@pytest.fixture
def memory() -> Iterator[Shared]:
    with Shared("memory:") as shared:
        yield shared


def said(text: str) -> dict[str, Any]:
    return {"role": "user", "content": text}


async def act(session: Session, random: Random) -> Any:
    """Make a random call, and return what it returned."""
    match random.randrange(8):
        case 0:
            return await session.pop_item()
        case 1:
            return await session.get_items(random.choice([0, 1, 3]))
        case 2:
            return await session.get_items()
        case 3 if random.random() < 0.1:
            return await session.clear_session()
    number = random.randrange(100)
    items = [said(f"{number}"), {"type": "reasoning", "summary": [], "score": number / 7}]
    return await session.add_items(items[: random.randrange(3)])


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(3))
def test_session_returns_what_that_of_the_sdk_returns(memory: Shared, seed: int) -> None:
    async def run() -> None:
        ours, theirs = CrdtSession("a", memory), SQLiteSession("a")
        assert isinstance(ours, Session)
        first, second = Random(seed), Random(seed)
        for _ in range(200):
            assert await act(ours, first) == await act(theirs, second)
        theirs.close()

    asyncio.run(run())


@pytest.mark.slow
def test_items_beyond_a_transaction_are_kept_whole_and_deleted_without_a_rest(
    memory: Shared,
) -> None:
    items = [said(f"{number}" + "." * 300) for number in range(11_000)]
    items += [{"type": "function_call_output", "output": "x" * 3_000_000}, said("y" * 200_000)]

    async def run() -> None:
        session = CrdtSession("a", memory)
        await session.add_items(items)
        assert await session.get_items() == items
        assert await session.get_items(2) == items[-2:]
        assert [await session.pop_item() for _ in range(2)] == items[:-3:-1]
        await session.clear_session()
        assert await memory.ask(lambda held: held.spaces()) == []

    asyncio.run(run())


@pytest.mark.smoke
def test_runs_on_several_loops_continue_one_conversation(memory: Shared) -> None:
    answers = ("Hello Ada!", "Ada.", "Again: Ada.")
    model = ScriptedModel([[assistant_message(text)] for text in answers])
    agent = Agent(name="a", model=model)
    session = CrdtSession("ada", memory)
    Runner.run_sync(agent, "I am Ada.", session=session, run_config=QUIET)
    answer = asyncio.run(Runner.run(agent, "Who am I?", session=session, run_config=QUIET))
    assert answer.final_output == "Ada."

    async def stream() -> None:
        streamed = Runner.run_streamed(agent, "Again?", session=session, run_config=QUIET)
        async for _ in streamed.stream_events():
            pass

    asyncio.run(stream())
    heard = [item.get("role") for item in model.calls[-1].input]
    assert heard == ["user", "assistant", "user", "assistant", "user"]
    assert len(asyncio.run(session.get_items())) == 6


def test_settings_limit_what_is_read(memory: Shared) -> None:
    async def run() -> None:
        items = [said(str(number)) for number in range(250)]
        await CrdtSession("a", memory).add_items(items)
        for settings in ({"limit": 120}, SessionSettings(limit=120)):
            limited = CrdtSession("a", memory, session_settings=settings)
            assert await limited.get_items() == items[-120:]
            assert await limited.get_items(1) == items[-1:]
            assert await limited.get_items(0) == []
        assert await CrdtSession("a", memory).get_items() == items
        with pytest.raises(TypeError):
            CrdtSession("a", memory, session_settings={"most": 1})

    asyncio.run(run())


def test_items_that_no_value_can_hold_are_kept(memory: Shared) -> None:
    async def run() -> None:
        odd = [
            said("an image " + "x" * 3_000_000),
            *[said(f"{number}" + "y" * 200_000) for number in range(30)],
            said("half a character \ud83d"),
            {"type": "number", "value": 1 << 80},
        ]
        session, other = CrdtSession("a", memory), CrdtSession("a/b", memory)
        await other.add_items(odd[:1])
        await session.add_items(odd)
        assert await session.get_items() == odd
        assert await session.pop_item() == odd[-1]
        await session.clear_session()
        assert await session.get_items() == []
        assert await other.pop_item() == odd[0]
        assert await memory.ask(lambda held: held.space("sessions", "large").keys()) == []

    asyncio.run(run())


def test_concurrent_pops_return_different_items(memory: Shared) -> None:
    async def run() -> None:
        session = CrdtSession("a", memory)
        await session.add_items([said(str(number)) for number in range(20)])
        popped = await asyncio.gather(*(session.pop_item() for _ in range(25)))
        found = [item["content"] for item in popped if item is not None]
        assert sorted(found, key=int) == [str(number) for number in range(20)]

    asyncio.run(run())


@pytest.mark.slow
def test_items_of_two_regions_are_all_kept_and_pairs_stay_together(tmp_path: Path) -> None:
    async def talk(memory: Shared, name: str) -> None:
        session = CrdtSession("a", memory)
        for number in range(20):
            await session.add_items([said(f"{name}{number}?"), said(f"{name}{number}!")])

    async def run() -> None:
        async with linked_nodes(tmp_path, "ab") as pair:
            with Shared(pair.a.url) as here, Shared(pair.b.url) as there:
                await asyncio.gather(talk(here, "a"), talk(there, "b"))
                both = (await here.ask(lambda memory: memory.joined())).merge(
                    await there.ask(lambda memory: memory.joined())
                )
                seen = []
                for memory in (here, there):
                    await memory.ask(lambda held: held.wait_for(both, timeout_ms=40_000))
                    seen.append(await CrdtSession("a", memory).get_items())
        texts = [item["content"] for item in seen[0]]
        assert seen[0] == seen[1]
        assert len(set(texts)) == 80
        for question, answer in zip(texts[::2], texts[1::2], strict=True):
            assert (question[-1], answer) == ("?", f"{question[:-1]}!")

    asyncio.run(run())


def test_threads_use_sessions_of_one_store(tmp_path: Path) -> None:
    with Shared(tmp_path / "agents.db") as memory, ThreadPoolExecutor(4) as threads:

        def add(number: int) -> None:
            asyncio.run(CrdtSession("a", memory).add_items([said(str(number))]))

        list(threads.map(add, range(20)))
        assert len(asyncio.run(CrdtSession("a", memory).get_items())) == 20


def test_session_of_closed_memory_raises_closed() -> None:
    memory = Shared("memory:")
    memory.close()
    with pytest.raises(Closed):
        asyncio.run(CrdtSession("a", memory).add_items([]))


def test_arguments_that_would_fail_in_a_run_are_refused() -> None:
    with pytest.raises(InvalidValue, match=r'Shared\("sqlite'):
        CrdtSession("a", "sqlite:///agents.db")  # type: ignore[arg-type]
    with Shared("memory:") as memory, pytest.raises(InvalidValue, match=r"\('team',\)"):
        CrdtSession("a", memory, space="team")


@pytest.mark.slow
@pytest.mark.smoke
def test_page_runs(tmp_path: Path) -> None:
    assert run_page(section("frameworks.md", "OpenAI Agents SDK"), tmp_path) > 0


def test_unreplicated_turn_stops_only_its_session() -> None:
    with two_regions() as outage:
        ann, bob, new = (CrdtSession(name, outage.shared) for name in ("ann", "bob", "new"))
        run = outage.regions.run
        for session in (ann, bob):
            run(session.add_items([said("first")]))
        with outage.unreplicated():
            run(ann.add_items([said("second")]))
        run(new.add_items([said("first")]))
        assert run(bob.get_items()) == run(new.get_items()) == [said("first")]
        again = CrdtSession("ann", outage.shared)
        with pytest.raises(NotCovered):
            run(again.get_items())
        with pytest.raises(NotCovered):
            run(outage.shared.ask(again._persons))
        outage.end()
        assert run(again.get_items()) == [said("first"), said("second")]
