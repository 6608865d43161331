"""``undo`` computed across a gap in the history, and took back what other authors had counted."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from crdtmem import HistoryGap, Memory, Undone
from crdtmem.api.undo.places import GAP_REASON
from crdtmem.api.undo.run import CUT
from crdtmem.replica.transaction import Committed, Transaction
from tests.history.past_worlds import PastWorld
from tests.support.away import between, send_batches, send_snapshot, two_memories
from tests.support.deeds import DEEDS, deed_of, value_of

_PLAN = st.lists(st.tuples(st.booleans(), st.integers(0, 7), st.integers(0, 2)), max_size=4)


async def _count(memory: Memory, rounds: int = 3) -> None:
    for _ in range(rounds):
        await memory.session(author="clerk").space("s").counter("k").increment()
        await memory.session(author="agent").space("s").counter("k").increment(1_000)


def _left(undone: list[Undone]) -> set[tuple[str, str, str]]:
    """Return the fields that were left, whose order follows the versions that a memory holds."""
    return {
        (one.key, reason, repr(field))
        for one in undone
        for reason, fields in one.left.items()
        for field in fields
    }


@pytest.mark.deep
@given(st.sampled_from(sorted(DEEDS)), _PLAN, _PLAN, _PLAN)
# Ada's entry was removed in the gap, and looked live.
@example("set_remove_wins", [(False, 0, 0)], [(False, 1, 0)], [(True, 0, 0)])
@example("counter", [(False, 1, 0)], [(False, 0, 0)], [(True, 2, 0), (False, 2, 0)])
@example("flag_disable_wins", [(False, 1, 0)], [(False, 0, 0)], [(True, 1, 0)])
@example("document", [(False, 0, 0)], [(False, 2, 0), (False, 0, 1)], [(True, 2, 0)])
def test_undo_after_a_gap_equals_the_undo_of_a_complete_history(
    datatype: str, first: Any, missed: Any, last: Any
) -> None:
    async def run() -> None:
        async with two_memories() as (present, away):
            moments = []
            for plan, send in (first, send_batches), (missed, send_snapshot), (last, send_batches):
                moments.append(between(present))
                await present.space("other").put("plan", len(moments))
                for by_agent, which, n in plan:
                    deed = deed_of(datatype, which, any_time=False)
                    assert deed is not None
                    session = present.session(author="agent" if by_agent else "ada")
                    await deed(session.space("s"), n)
                await send(present, away)
            before = await value_of(away, datatype)
            for since in moments[:2]:
                with pytest.raises(HistoryGap, match="nothing was undone"):
                    await away.undo(author="agent", since=since)
            assert await value_of(away, datatype) == before
            for _ in range(2):
                there, here = [
                    await memory.session(author="ops").undo(author="agent", since=moments[2])
                    for memory in (present, away)
                ]
                assert await value_of(away, datatype) == await value_of(present, datatype)
                assert _left(here) == _left(there)

    asyncio.run(run())


def test_refusal_names_the_time_since_which_an_undo_works() -> None:
    async def run() -> None:
        async with two_memories() as (present, away):
            since = between(present)
            for send in (send_batches, send_snapshot, send_batches, send_snapshot):
                await _count(present)
                await send(present, away)
            with pytest.raises(HistoryGap) as refused:
                await away.undo(author="agent", since=since, dry_run=True)
            await _count(present)
            await send_batches(present, away)
            await away.undo(author="agent", since=refused.value.details["until_us"] + 1)
            assert await away.space("s").counter("k").get() == 12_015

    asyncio.run(run())


@pytest.mark.parametrize("in_gap", [True, False])
def test_earlier_undo_of_writes_in_a_gap_is_not_counted_again(in_gap: bool) -> None:
    async def run() -> None:
        async with two_memories() as (present, away):
            began = between(present)
            await _count(present)
            if not in_gap:
                await send_snapshot(present, away)
            await present.session(author="ops").undo(author="agent", since=began)
            await (send_snapshot if in_gap else send_batches)(present, away)
            since = between(present)
            await _count(present)
            await send_batches(present, away)
            await away.undo(author="agent", since=since)
            assert await away.space("s").counter("k").get() == 6

    asyncio.run(run())


def test_counter_is_left_if_a_later_undo_reaches_into_the_gap() -> None:
    async def run() -> None:
        async with two_memories() as (present, away):
            began = between(present)
            await _count(present)
            await send_snapshot(present, away)
            since = between(present)
            await _count(present)
            await present.session(author="ops").undo(author="agent", since=began)
            await send_batches(present, away)
            (left,) = await away.undo(author="agent", since=since)
            assert (left.undone, left.left) == ((), {GAP_REASON: (None,)})
            assert await away.space("s").counter("k").get() == 6

    asyncio.run(run())


def test_undo_is_refused_if_a_snapshot_arrives_during_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        async with two_memories() as (present, away):
            agent = present.session(author="agent").space("s")
            await present.space("s").put("k", "first")
            since = between(present)
            await agent.put("k", "planted")
            await send_batches(present, away)
            ops = away.session(author="ops")
            commit = ops.commit

            async def late(transaction: Transaction) -> Committed:
                await present.session(author="ada").space("s").delete("k")
                await send_snapshot(present, away)
                return await commit(transaction)

            monkeypatch.setattr(ops, "commit", late)
            with pytest.raises(HistoryGap, match="nothing was undone"):
                await ops.undo(author="agent", since=since)
            assert await away.space("s").get("k") is None

    asyncio.run(run())


def test_undo_across_a_cut_by_retention_says_so_and_keeps_the_counts_of_others() -> None:
    async def run() -> None:
        world = await PastWorld.open()
        memory, counter = world.memory, world.memory.space("s").counter("k")
        began = between(memory)
        await _count(memory)
        await memory.space("s").counter("reset").increment(7)
        await world.cut()
        await memory.session(author="agent").space("s").counter("reset").reset()
        await _count(memory)
        undone = await memory.undo(author="agent", since=began)
        assert {one.key: one.left for one in undone} == {"": {CUT: (None,)}, "k": {}, "reset": {}}
        assert await counter.get() == 3_006
        assert await memory.space("s").counter("reset").get() == 7
        await memory.close()

    asyncio.run(run())
