"""Stores that lack the events of a stream: after a snapshot, or because there never were any."""

from __future__ import annotations

import pytest

from crdtmem import Context, Memory
from crdtmem.runtime.streams.retention import Retention
from simulations.operators import evict
from tests.simulations.ground import operate, world_of
from tests.support.memories import fresh_url, with_memory


def test_restarted_node_fetches_the_events_that_a_snapshot_covers() -> None:
    """A node that restarted before its events had arrived never requested them again."""
    world = world_of(2, checkpoint_bytes=500, sync_log_bytes=0)
    writer, absent = world.machines.values()
    absent.stop()
    for number in range(60):
        operate(writer, "stream", "calls", "publish", number)
    absent.start()
    gaps = absent.engine.sync.events
    world.run_until(lambda: bool(gaps), "gap in the stream", within_s=30, step_s=0.001)
    absent.crash()
    absent.start()
    assert absent.engine.sync.events
    world.run_until(lambda: not absent.engine.sync.events, "filled gap", within_s=10)


@pytest.mark.slow
def test_stream_goes_on_after_the_only_holder_of_its_events_is_evicted() -> None:
    """Each member asked the other for the events for ever, and no reader got past them."""
    world = world_of(3, checkpoint_bytes=500, sync_log_bytes=0)
    writer, *others = world.machines.values()
    for machine in others:
        machine.stop()
    for number in range(60):
        operate(writer, "stream", "calls", "publish", number)
    others[0].start()
    world.run_until(lambda: bool(others[0].engine.sync.events), "gap", within_s=30, step_s=0.001)
    gone = writer.engine.replica_id
    writer.crash()
    others[1].start()
    world.run(60)
    assert all(machine.engine.sync.events for machine in others)
    evict(others[0], gone)
    world.run_until(
        lambda: not any(machine.engine.sync.events for machine in others), "end", within_s=60
    )
    assert world.alarms["lost events"]


def test_cut_of_a_stream_that_never_had_events_deletes_nothing() -> None:
    """The node stopped, because its store had no table of events."""

    async def scene(memory: Memory) -> None:
        await memory.space("a").put("x", 1)
        stream = memory.space("a").stream("s")
        await stream.cut(await memory.joined())
        await memory.runtime.perform(Retention(memory.runtime).run())
        assert (await stream.read(after=Context())).events == []
        await stream.publish(1)
        assert [event.value for event in (await stream.read()).events] == [1]

    with_memory(fresh_url(), scene)
