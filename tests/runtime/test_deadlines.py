"""The runtime meets its deadlines under load and with any clock, and stops on a defect."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from crdtmem.cli import main
from crdtmem.cli.exit_codes import EXIT_DEFECT
from crdtmem.crdt.version_vector import Context
from crdtmem.engine import Engine
from crdtmem.errors import Closed, Defect, LocalError, NotCovered
from crdtmem.memory.memory import Memory
from crdtmem.node.node import Node
from crdtmem.replica.effects import Effect, SetTimer
from simulations.kernel import Kernel
from simulations.plan import Injection, Place, Plan
from simulations.runner import run
from simulations.workloads import WORKLOADS
from tests.support.batches import listen
from tests.support.memories import fresh_url, opened, peek
from tests.support.waiting import PATIENCE_S, eventually

# ---------------------------------------------------------------------------------------- clocks


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_cluster_converges_after_clocks_were_set_back(seed: int) -> None:
    """Comparisons and deadlines stood still for as long as a clock had been set back."""
    machines = tuple(Place(name, name) for name in ("eu-west", "us-east", "ap-south", "us-west"))
    jumps = {"every_us": 350_000, "jumps_us": [-600_000_000] * 9}
    plan = Plan(
        seed=seed,
        machines=machines,
        topology="star",
        workloads=("sessions",),
        steps=tuple(
            WORKLOADS["sessions"].steps(Kernel(seed).random("test"), 4, 4, 4_000_000, 30.0)
        ),
        injections=tuple(
            Injection(500_000 + 70_000 * number, "jumps", {"machine": place.name, **jumps})
            for number, place in enumerate(machines)
        ),
        safety_us=4_000_000,
        liveness_us=60_000_000,
    )
    outcome = run(plan)
    assert outcome.passed, outcome.message


TURNS = 5_000


def test_deadline_is_met_while_event_loop_is_busy() -> None:
    """An overdue timer was postponed in every turn of a busy event loop."""

    async def run() -> None:
        memory = await opened(fresh_url())
        runtime, engine = memory.runtime, memory.engine
        ticket = runtime.ticket()
        now_us = runtime.steady_us()
        runtime.apply(engine.wait(ticket, {7: 1}, now_us, now_us + 1_000))
        turns = 0
        # A busy node: in every turn of the loop something came in, and was carried out.
        while not ticket.done():
            turns += 1
            assert turns < TURNS or runtime.steady_us() < now_us + 2_000_000, "it is never refused"
            runtime.apply([])
            await asyncio.sleep(0)
        assert isinstance(ticket.exception(), NotCovered)
        await memory.close()

    asyncio.run(run())


def test_unusable_memory_says_so_before_it_checks_a_write() -> None:
    """An invalid value was reported instead, and read the state beside the thread that owns it."""

    async def write_invalid(memory: Memory) -> None:
        await memory.space("a").put("k", object())

    memory = asyncio.run(opened(fresh_url()))
    with pytest.raises(LocalError, match="another event loop"):
        asyncio.run(write_invalid(memory))
    asyncio.run(memory.close())
    with pytest.raises(LocalError, match="another event loop"):
        asyncio.run(write_invalid(memory))

    async def scenario() -> None:
        closed = await opened(fresh_url())
        await closed.close()
        with pytest.raises(Closed):
            await write_invalid(closed)

    asyncio.run(scenario())


# --------------------------------------------------------------------------------------- defects


def test_deadline_is_met_while_commit_is_staged_in_slices() -> None:
    """No timer was set between two slices, so peers and callers waited for the whole commit."""

    async def scenario() -> None:
        async with await opened(fresh_url()) as memory:
            replica, turns = memory.engine.replica, 0
            stage = replica.stage

            def in_many_slices(now_us: int) -> list[Effect]:
                nonlocal turns
                turns += 1
                late = turns > TURNS or waiting.done()
                return stage(now_us) if late else [SetTimer(now_us)]

            replica.stage = in_many_slices  # type: ignore[method-assign]
            writing = asyncio.ensure_future(memory.space("a").put("k", 1))
            waiting = asyncio.ensure_future(memory.wait_for(Context({77: 1}), timeout_ms=1))
            with pytest.raises(NotCovered):
                await waiting
            assert turns < TURNS
            await writing

    asyncio.run(scenario())


def breaking(*_: Any, **__: Any) -> Any:
    """Stand in for a method of the machine that has a bug."""
    raise ZeroDivisionError("a bug")


def break_staging(memory: Memory) -> None:
    memory.engine.replica._stage_transaction = breaking  # type: ignore[method-assign]


def break_publishing(memory: Memory) -> None:
    memory.engine.membership.published = breaking  # type: ignore[method-assign]


def break_notifying(memory: Memory) -> None:
    subscription = listen(memory, 10)
    subscription.push = breaking  # type: ignore[method-assign]


@pytest.mark.parametrize("harm", [break_staging, break_publishing, break_notifying])
def test_defect_fails_all_waiting_and_later_calls(harm: Callable[[Memory], None]) -> None:
    """After an exception in the engine callers waited forever, and later writes went on."""
    url = fresh_url()

    async def run() -> None:
        memory = await opened(url)
        await memory.space("s").put("kept", 1)
        told: list[str] = []
        memory.runtime.on_defect.append(lambda: told.append("stopped"))
        feed = await memory.changes()
        reader = asyncio.create_task(memory.wait_for(Context({9: 9}), timeout_ms=60_000))
        await eventually(lambda: len(memory.engine.replica._waiting), "waiter")
        harm(memory)
        writes = [asyncio.ensure_future(memory.space("s").put(f"k{n}", n)) for n in range(3)]
        async with asyncio.timeout(PATIENCE_S):
            outcomes = await asyncio.gather(reader, *writes, return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [Defect] * 4
        assert told == ["stopped"]
        assert [alarm.name for alarm in memory.runtime.alarms] == ["defect"]
        with pytest.raises(Closed):
            async for _ in feed:
                pass
        for late in (
            memory.space("s").put("late", 1),
            memory.wait_for(Context()),
            memory.space("s").get("kept"),
        ):
            with pytest.raises(Defect):
                await late
        async with asyncio.timeout(PATIENCE_S):
            await memory.close()
        again = await opened(url)
        assert peek(again, "s", "kept") == 1
        # What was staged but never persisted is gone; what was persisted is there, whole.
        durable = harm is not break_staging
        assert [peek(again, "s", f"k{n}") for n in range(3)] == [
            n if durable else None for n in range(3)
        ]
        await again.close()

    asyncio.run(run())


@pytest.mark.parametrize("step", ["handle_timeout", "receive", "next_deadline_us", "advance"])
def test_defect_in_any_engine_input_stops_runtime(step: str) -> None:
    async def run() -> None:
        memory = await opened(fresh_url())
        engine, runtime = memory.engine, memory.runtime
        setattr(engine, step, breaking)
        if step == "receive":
            runtime.attempt(lambda: engine.receive(1, b"", 0))
        elif step == "handle_timeout":
            runtime.attempt(lambda: engine.handle_timeout(0))
        else:
            engine.acknowledgements.due = True
            runtime.apply([])
        await eventually(lambda: runtime.defect is not None, "defect")
        async with asyncio.timeout(PATIENCE_S):
            await memory.close()

    asyncio.run(run())


def test_defect_in_background_task_stops_runtime() -> None:
    async def run() -> None:
        memory = await opened(fresh_url())

        async def task() -> None:
            breaking()

        memory.runtime.spawn(task())
        await eventually(lambda: memory.runtime.defect is not None, "defect")
        with pytest.raises(Defect):
            async with memory.runtime.quiet():
                pass
        await memory.close()

    asyncio.run(run())


def test_defect_during_refusal_of_waiters_still_fails_them() -> None:
    async def run() -> None:
        memory = await opened(fresh_url())
        reader = asyncio.create_task(memory.wait_for(Context({9: 9}), timeout_ms=60_000))
        await eventually(lambda: len(memory.engine.replica._waiting), "waiter")
        memory.engine.refuse_everyone = breaking  # type: ignore[method-assign]
        memory.runtime.attempt(breaking)
        with pytest.raises(Defect):
            async with asyncio.timeout(PATIENCE_S):
                await reader
        await memory.close()

    asyncio.run(run())


@pytest.mark.parametrize("is_ready", [True, False], ids=["running", "founding its cluster"])
def test_node_exits_with_defect_code(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    is_ready: bool,
) -> None:
    found, writes = Node._await_founding, []

    async def found_then_break(node: Node) -> None:
        await found(node)
        monkeypatch.setattr(Engine, "persisted", breaking)
        writing = asyncio.ensure_future(node.memory.space("notes").put("k", 1))
        writing.add_done_callback(lambda done: done.cancelled() or done.exception())
        writes.append(writing)

    if is_ready:
        monkeypatch.setattr(Node, "_await_founding", found_then_break)
    else:
        monkeypatch.setattr(Engine, "persisted", breaking)
    with pytest.raises(SystemExit) as ended:
        main(
            [
                "node",
                "--json",
                f"--store=sqlite:///{tmp_path}/store.db",
                f"--control-socket={tmp_path}/node.sock",
                "--listen=127.0.0.1:0",
            ]
        )
    assert ended.value.code == EXIT_DEFECT == 7
    *announced, error = map(json.loads, capsys.readouterr().out.splitlines())
    assert [one["ready"] for one in announced] == ([True] if is_ready else [])
    assert error["error"]["code"] == "defect"
    assert "ZeroDivisionError" in error["error"]["message"]
    assert not (tmp_path / "node.sock").exists()
