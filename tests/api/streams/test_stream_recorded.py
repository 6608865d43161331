"""Recorded runs of agents as events of three regions, while a group moves and a policy cuts."""

from __future__ import annotations

import asyncio
from collections import Counter
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from crdtmem import CountBy, LastEvents, Memory, Policy, latest_per_key, open_calls
from crdtmem.api.streams.views import order_key
from crdtmem.crdt.streams.event import Event
from crdtmem.runtime.streams.retention import Retention
from tests.api.streams.arriving import recorded_runs
from tests.support.inside import cluster, run

pytestmark = [pytest.mark.needs_data, pytest.mark.slow]

RUNS = 45
KEPT = 100


class Publisher:
    """Publishes runs from all regions; results come from elsewhere, and some are late."""

    def __init__(self, memories: list[Memory]) -> None:
        self.streams = [memory.space("airline").stream("runs") for memory in memories]
        # What the source says of each event, by its dot.
        self.source: dict[str, tuple[str, str, str]] = {}
        self.late: list[tuple[int, dict[str, Any], str]] = []

    async def play(self, region: int, messages: list[dict[str, Any]]) -> None:
        """Publish a run."""
        calls: dict[str, str] = {}
        last = max(message["step"] for message in messages if message["role"] != "user")
        for message in messages:
            for call in message.get("tool_calls") or ():
                calls[call["id"]] = await self.publish(region, message, call["name"], "call")
            if message["role"] != "tool":
                if message.get("content"):
                    await self.publish(region, message, message["content"], message["role"])
                continue
            call = calls.pop(message["tool_call_id"])
            if message["run"] < 10 and message["step"] > last - 8:
                self.late.append((region, message, call))
            else:
                await self.answer(region, message, call)
        # A call that ends a run has no result in the source.
        self.late += [
            (region, {**messages[-1], "content": "ended"}, call) for call in calls.values()
        ]

    async def answer(self, region: int, message: dict[str, Any], call: str) -> None:
        """Publish the result of a call in the region after that of the call."""
        await self.publish((region + 1) % 3, message, message["content"], "result", call)

    async def publish(
        self, region: int, message: dict[str, Any], value: str, kind: str, answers: str = ""
    ) -> str:
        """Publish one event; return its dot."""
        key, value = str(message["run"]), value[:200]
        made = await self.streams[region].publish(value, kind=kind, key=key, answers=answers)
        self.source[made.dot] = (key, kind, value)
        return made.dot


async def joined(memories: list[Memory]) -> None:
    """Wait until every region has what the others have."""
    for memory in memories:
        for other in memories:
            await memory.wait_for(await other.joined(), timeout_ms=30_000)


def told(events: list[Event]) -> dict[str, tuple[str, str, str]]:
    """Return what events say, by their dots."""
    return {event.dot: (event.key, event.kind, event.value) for event in events}


@pytest.mark.deep
def test_group_reads_every_event_of_recorded_runs_once_while_a_policy_cuts(
    shared_data: Path, tmp_path: Path
) -> None:
    async def scene() -> None:
        async with cluster(tmp_path, 3) as nodes:
            memories = [node.memory for node in nodes]
            publisher = Publisher(memories)
            streams, source = publisher.streams, publisher.source
            await memories[0].space("airline").set_policy(Policy(events_count=KEPT))
            runs = recorded_runs(shared_data, RUNS)
            read: list[Event] = []

            async def work(region: int, first: int, end: int) -> None:
                for messages in runs[first + region : end : 3]:
                    await publisher.play(region, messages)

            async def play(first: int, end: int) -> None:
                """Publish some runs while the group moves on, and the policy cuts what it may."""
                working = asyncio.gather(*[work(region, first, end) for region in range(3)])
                for region in (number % 3 for number in count()):
                    reader = await streams[region].subscribe("auditors")
                    taken = await reader.take(60, timeout_ms=50)
                    read.extend(taken)
                    await reader.commit()
                    await joined(memories)
                    for memory in memories:
                        await memory.runtime.perform(Retention(memory.runtime).run())
                    # Events may have come since the take, and a busy node may miss its 50 ms.
                    if working.done() and not taken and len(read) >= len(source):
                        return

            await play(0, RUNS // 2)
            assert len(read) == len(source)
            assert told(read) == source
            # The calls without a result are still there.
            waiting = {call for _, _, call in publisher.late}
            assert waiting == (await streams[1].view(open_calls)).keys() != set()
            for late in publisher.late:
                await publisher.answer(*late)
            await play(RUNS // 2, RUNS)
            assert len(read) == len(source)
            assert told(read) == source

            left = await rest(streams[0], until=max(read, key=order_key))
            assert KEPT <= len(left) < len(source) / 2
            assert left == sorted(read, key=order_key)[-len(left) :]
            dots = {event.dot for event in left}
            assert all(event.answers in dots for event in left if event.answers)
            for stream in streams:
                assert await stream.view(open_calls) == {}
                assert await stream.view(CountBy("kind")) == Counter(one.kind for one in left)
                assert await stream.view(latest_per_key) == {one.key: one for one in left}
                assert await stream.view(LastEvents(20)) == left[-20:]

            facts = memories[2].session(author="ada").space("airline").facts
            made = await facts.assemble(
                "What did the customer ask?", budget_tokens=4_000, events=left[-20:], everybody=True
            )
            assert all(event.value[:40].split("\n")[0] in made.text for event in made.events)
            assert made.events

            audited = await memories[1].space("airline").audit(left[-1].key)
            assert [one["dot"] for one in audited] == [
                event.dot for event in left if event.key == left[-1].key
            ]
            answered = Counter(event.answers for event in left)
            assert all(len(one["answered_by"]) == answered[one["dot"]] for one in audited)

    run(scene)


async def rest(stream: Any, until: Event) -> list[Event]:
    """Return what a stream still has, in the canonical order, up to an event.

    That order ends where a member may lack an event, so the last ones come after a while.
    """
    found: list[Event] = []
    cursor = None
    while until not in found:
        page = await stream.read(after=cursor, order="canonical", wait_ms=30_000)
        assert page.events
        found += page.events
        cursor = page.cursor
    return found
