"""Facts within a transaction: all steps are committed, or none."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem import InvalidValue, Memory, UnknownName
from crdtmem.api.facts import Decision, Proposal, Remembered
from crdtmem.errors import LocalError
from tests.support.memories import fresh_url, with_memory


def test_fact_that_was_not_awaited_is_committed_with_the_other_steps() -> None:
    async def body(memory: Memory) -> None:
        async with memory.transaction() as transaction:
            space = transaction.space("team")
            space.put("stage", "done")
            space.facts.of(user="u").add("The stage is done.")  # type: ignore[unused-coroutine]
            space.facts.instructions.write("tone", "Be kind.")  # type: ignore[unused-coroutine]
            await space.facts.of(user="u").add("It rains.")
        assert transaction.committed is not None
        space = memory.space("team")
        found = await space.facts.of(user="u").get_all()
        assert await space.get("stage") == "done"
        assert {str(fact) for fact in found.facts} == {"The stage is done.", "It rains."}
        assert (await space.facts.instructions.require("tone")).text == "Be kind."

    with_memory(fresh_url(), body)


def test_transaction_commits_nothing_when_unawaited_call_fails() -> None:
    async def body(memory: Memory) -> None:
        async def write() -> None:
            async with memory.transaction() as transaction:
                space = transaction.space("team")
                space.put("stage", "done")
                space.facts.update("nothing", text="x")  # type: ignore[unused-coroutine]

        with pytest.raises(UnknownName):
            await write()
        assert await memory.space("team").get("stage") is None

    with_memory(fresh_url(), body)


def test_transaction_commits_nothing_while_task_still_runs_a_call() -> None:
    async def body(memory: Memory) -> None:
        gate = asyncio.Event()

        class Waiting:
            name, version = "waiting", 1

            async def decide(self, proposal: object, held: object) -> object:
                await gate.wait()
                raise InvalidValue("too late")

        tasks: list[asyncio.Task[Remembered]] = []

        async def write() -> None:
            async with memory.transaction() as transaction:
                space = transaction.space("team")
                space.put("stage", "done")
                facts = space.facts.decided_by(Waiting())  # type: ignore[arg-type]
                tasks.append(asyncio.create_task(facts.add("It rains.")))

        with pytest.raises(LocalError, match="still runs in a task"):
            await write()
        gate.set()
        with pytest.raises(InvalidValue, match="too late"):
            await tasks[0]
        assert await memory.space("team").get("stage") is None

    with_memory(fresh_url(), body)


@pytest.mark.filterwarnings("error")
def test_exception_in_block_discards_unawaited_calls() -> None:
    async def body(memory: Memory) -> None:
        async def write() -> None:
            async with memory.transaction() as transaction:
                transaction.space("team").facts.add("It rains.")  # type: ignore[unused-coroutine]
                raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            await write()
        assert not (await memory.space("team").facts.get_all(everybody=True)).facts

    with_memory(fresh_url(), body)


@pytest.mark.slow
def test_writes_of_unawaited_calls_keep_their_order() -> None:
    async def body(memory: Memory) -> None:
        async with memory.transaction() as transaction:
            facts = transaction.space("team").facts.of(user="u")
            for number in range(250):
                facts.add(f"It is {number}.", key="time")  # type: ignore[unused-coroutine]
                facts.add(f"Number {number} came.")  # type: ignore[unused-coroutine]
            transaction.space("team").put("stage", "done")
        facts = memory.space("team").facts.of(user="u")
        assert str(await facts.get(key="time")) == "It is 249."
        page = await facts.get_all(limit=500)
        came = [str(fact) for fact in reversed(page.facts) if "came" in str(fact)]
        assert came == [f"Number {number} came." for number in range(250)]

    with_memory(fresh_url(), body)


def test_decision_policy_judges_one_unawaited_call_after_the_other() -> None:
    async def body(memory: Memory) -> None:
        running: list[str] = []

        class Alone:
            name, version = "alone", 1

            async def decide(self, proposal: Proposal, held: object) -> Decision:
                assert not running
                running.append(proposal.id)
                await asyncio.sleep(0)
                running.pop()
                return Decision("add", proposal.id)

        async with memory.transaction() as transaction:
            facts = transaction.space("team").facts.of(user="u").decided_by(Alone())
            for number in range(5):
                facts.add(f"Number {number} came.")  # type: ignore[unused-coroutine]
        assert await memory.space("team").facts.of(user="u").count() == 5

    with_memory(fresh_url(), body)
