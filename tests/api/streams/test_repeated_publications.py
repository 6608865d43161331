"""A publication that was repeated through another node stood twice in its stream."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import count
from pathlib import Path

from crdtmem import LastEvents, Memory, count_events, open_calls
from crdtmem.crdt.streams.event import BUCKETS, Event
from crdtmem.integrations.bridge.memory_pages import events_covered_by
from crdtmem.integrations.bridge.target import StreamPart
from crdtmem.replica.transaction import Committed
from tests.support.inside import cluster, run
from tests.support.stream_events import read_buckets
from tests.support.waiting import eventually_answered


async def _publish(memory: Memory, stream: str) -> Committed:
    async with memory.transaction(operation_id=stream) as draft:
        draft.space("a").stream(stream).publish("search", kind="call")
        draft.space("a").stream(stream).publish("note")
    return draft.committed


async def _published_at_both(memories: Sequence[Memory]) -> tuple[str, list[Committed]]:
    """Return a stream to which two nodes have committed one transaction, and their outcomes."""
    for attempt in count():
        name = "s" + "+" * attempt
        outcomes = await asyncio.gather(*[_publish(memory, name) for memory in memories])
        if not any(outcome.repeated for outcome in outcomes):
            break
    for memory in memories:
        for outcome in outcomes:
            await memory.wait_for(outcome.context, timeout_ms=3_600_000)
    return name, outcomes


def test_publication_that_two_nodes_commit_is_read_once_and_viewed_alike(tmp_path: Path) -> None:
    async def scene() -> None:
        async with cluster(tmp_path, 2) as nodes:
            memories = [node.memory for node in nodes]
            name, outcomes = await _published_at_both(memories)
            streams = [memory.space("a").stream(name) for memory in memories]
            for here, there, outcome in zip(streams, streams[::-1], outcomes, strict=True):
                events = (await here.read()).events
                assert [event.value for event in events] == ["search", "note"]
                assert events[0].dot == outcome.dot
                assert (await here.read(last=3)).events == events
                assert await here.view(count_events) == 2
                moved = await there.read(after=(await here.read(limit=1)).cursor)
                assert [event.value for event in moved.events] == ["note"]
                # A bridge has written the other node's copy of the first event, and verifies here.
                known = (await there.read(limit=1)).cursor
                part = StreamPart(("a",), name, events, None, await here.end())
                assert (
                    await events_covered_by(memories[streams.index(here)], part, known)
                    == events[:1]
                )
            halves = range(BUCKETS // 2), range(BUCKETS // 2, BUCKETS)
            shared = [
                await read_buckets(*one, stream=name) for one in zip(memories, halves, strict=True)
            ]
            assert sorted(event.value for half in shared for event in half) == ["note", "search"]
            viewed = await streams[0].view(LastEvents(9))
            assert await streams[1].view(LastEvents(9)) == viewed
            # The publisher knows only the dot of its own attempt, which may be the hidden one.
            (hidden,) = {outcome.dot for outcome in outcomes} - {viewed[0].dot}
            answer = await streams[0].publish("found", kind="result", answers=hidden)
            await memories[1].wait_for(answer.context, timeout_ms=3_600_000)

            async def has_canonical(stream, wanted: list[Event]) -> bool:
                return (await stream.read(last=9, order="canonical")).events == wanted

            for stream in streams:
                assert not await stream.view(open_calls)
                wanted = await streams[0].view(LastEvents(9))
                assert wanted[2].answers == viewed[0].dot
                await eventually_answered(partial(has_canonical, stream, wanted), "stable events")

    run(scene)
