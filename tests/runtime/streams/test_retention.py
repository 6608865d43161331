"""Retention of events: cuts hide events at once, their rows go later, and policies cut streams."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from crdtmem import Context, HistoryGap, Memory, Policy
from crdtmem.crdt.codec import pack
from crdtmem.crdt.entries import pack_dot
from crdtmem.crdt.streams.event import EventRow, event_of, received_row
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.runtime.maintenance import _read_for_peer
from crdtmem.runtime.streams import retention
from crdtmem.runtime.streams.retention import ANSWER_DAYS, CutSearch, EventLimits, Retention
from crdtmem.store.memory_disk import MemoryDisk
from tests.support.batches import BatchQueue
from tests.support.inside import cluster, run
from tests.support.memories import fresh_url, with_memory
from tests.support.stream_events import published, rows_of
from tests.support.waiting import eventually_answered

_DAY_US = 24 * 3_600 * 1_000_000


@pytest.fixture(autouse=True)
def _by_hand(monkeypatch) -> None:
    """Keep the memory's own retention from running beside that of the test."""
    monkeypatch.setattr(retention, "_SOON_US", 3_600 * 1_000_000)


def test_cut_hides_events_at_once_and_deletes_their_rows() -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        cursors = await published(stream, 6)
        await stream.cut(cursors[3])
        assert [event.value for event in (await stream.read()).events] == [4, 5]
        assert [event.value for event in (await stream.read(last=5)).events] == [4, 5]
        # An earlier cut changes nothing.
        await stream.cut(cursors[0])
        assert [event.value for event in (await stream.read()).events] == [4, 5]
        await memory.runtime.perform(Retention(memory.runtime).run())
        assert rows_of(memory) == 2
        assert [event.value for event in (await stream.read()).events] == [4, 5]
        await stream.cut(cursors[5])
        page = await stream.read()
        assert (page.events, page.ended) == ([], True)

    with_memory(fresh_url(), scene)


@pytest.mark.parametrize("deleted", [False, True])
def test_reader_is_told_of_events_that_it_missed_and_only_then(deleted: bool) -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        behind = await stream.subscribe(after=Context())
        fresh = await stream.subscribe()
        cursors = await published(stream, 4)
        # The moment covers other writes, too: a reader of all events has missed none.
        await memory.space("a").put("x", 1)
        now = await memory.joined()
        await stream.cut(now)
        if deleted:
            await memory.runtime.perform(Retention(memory.runtime).run())
        await stream.publish("new")
        assert [event.value for event in (await stream.read(after=cursors[3])).events] == ["new"]
        with pytest.raises(HistoryGap) as gap:
            await stream.read(after=cursors[1])
        page = await stream.read(after=gap.value.details["resume"])
        assert [event.value for event in page.events] == ["new"]
        with pytest.raises(HistoryGap):
            await behind.take()
        assert [event.value for event in await fresh.take()] == ["new"]
        await stream.publish("newer")
        assert [event.value for event in await fresh.take()] == ["newer"]

    with_memory(fresh_url(), scene)


def test_events_are_deleted_only_once_the_cut_is_stable(monkeypatch) -> None:
    """Otherwise a node would lack them after its own cut was lost with its eviction."""

    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        cursors = await published(stream, 3)
        await stream.cut(cursors[1])
        with monkeypatch.context() as patches:
            patches.setattr(
                type(memory.engine.epoch), "stable_vector", lambda *_: cursors[1].vector
            )
            await memory.runtime.perform(Retention(memory.runtime).run())
            assert rows_of(memory) == 3
        await memory.runtime.perform(Retention(memory.runtime).run())
        assert rows_of(memory) == 1

    with_memory(fresh_url(), scene)


def test_cut_leaves_events_that_its_writer_has_not_joined() -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        await published(stream, 1)
        await stream.cut(Context({memory.replica_id: 1_000, 5: 1_000}))
        await stream.publish("later")
        assert [event.value for event in (await stream.read()).events] == ["later"]

    with_memory(fresh_url(), scene)


def test_policy_cuts_old_events_but_none_that_a_group_or_an_answer_needs(monkeypatch) -> None:
    async def scene(memory: Memory) -> None:
        space = memory.space("a", "b")
        stream = space.stream("s")
        await memory.space("a").set_policy(Policy(events_days=1))
        await stream.publish(0)
        call = await stream.publish(1, kind="call")
        await stream.publish(2)
        await stream.publish(3)
        keeper = Retention(memory.runtime)

        async def kept(days: float) -> list[int]:
            believed = memory.runtime.believed_us
            monkeypatch.setattr(
                memory.runtime, "believed_us", lambda: believed() + int(days * _DAY_US)
            )
            await memory.runtime.perform(keeper.run())
            monkeypatch.undo()
            await memory.space("x").put("y", 1)
            return [event.value for event in (await stream.read()).events]

        assert await kept(0.5) == [0, 1, 2, 3]
        assert await kept(1.5) == [1, 2, 3]
        await stream.publish(4, kind="result", answers=call.dot)
        assert await kept(0.9) == [1, 2, 3, 4]
        reader = await stream.subscribe("group")
        await reader.take(1)
        await reader.commit()
        assert await kept(3) == [1, 2, 3, 4]
        await reader.take()
        await reader.commit()
        assert await kept(3) == []
        # Memory is taken only where events are counted.
        assert not keeper._searches

    with_memory(fresh_url(), scene)


def test_call_without_an_answer_is_cut_in_the_end(monkeypatch) -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        await memory.space("a").set_policy(Policy(events_days=2))
        await stream.publish(1, kind="call")
        late_us = memory.now_us() + (2 + ANSWER_DAYS) * _DAY_US + 1
        monkeypatch.setattr(memory.runtime, "believed_us", lambda: late_us)
        await memory.runtime.perform(Retention(memory.runtime).run())
        monkeypatch.undo()
        await stream.publish(2)
        assert [event.value for event in (await stream.read()).events] == [2]

    with_memory(fresh_url(), scene)


@pytest.mark.parametrize("seed", range(40))
def test_search_finds_the_last_cut_that_no_barrier_forbids(seed: int) -> None:
    """Compare ``CutSearch`` with a trial of every cut."""
    draw = random.Random(seed)
    place, replicas, now_us = (("a",), "s"), (1, 2, (1 << 63) + 3), 100 * _DAY_US
    heads = dict.fromkeys(replicas, 0)
    events: list[tuple[str, str, str, int]] = []
    rows: list[EventRow] = []
    for order in range(draw.randint(1, 14)):
        replica, at_us = draw.choice(replicas), draw.randint(80, 100) * _DAY_US
        heads[replica] += draw.randint(1, 3)
        dot = f"{replica:016x}:{heads[replica]}"
        kind = "call" if draw.random() < 0.3 else ""
        answers = draw.choice(events)[0] if events and draw.random() < 0.4 else ""
        data = pack((order, at_us, "r", "", None, (1, kind, "", None, answers)))
        gap = EventRow(*place, replica, heads[replica], data)
        events.append((dot, kind, answers, at_us))
        rows.append(received_row(gap, replica, heads[replica], data))
    # The rows of each replica arrive in their order.
    waiting = {replica: [row for row in rows if row.replica == replica] for replica in replicas}
    table = MemoryDisk().events
    while left := [queue for queue in waiting.values() if queue]:
        table.insert([draw.choice(left).pop(0)])

    def some() -> VersionVector:
        """Return the vector of the first events."""
        first = rows[: draw.randint(len(rows) // 2, len(rows))]
        return VersionVector({row.replica: row.sequence for row in first})

    stable, groups = some(), {str(number): some() for number in range(draw.randint(0, 2))}
    days, count = draw.choice([(3, None), (None, 2), (12, 5)])
    policy = Policy(events_days=days, events_count=count)
    search = CutSearch(place, VersionVector(), {**groups, "": stable})
    search.limit(EventLimits.of(policy), now_us)
    while not search.step(table):
        continue
    answered = {answers for _, _, answers, _ in events}
    until_us = now_us - (days or 0) * _DAY_US

    def goes(index: int) -> bool:
        dot, kind, _, at_us = events[index]
        is_beyond = (days and at_us <= until_us) or (count and len(rows) - index > count)
        position = pack_dot(rows[index].replica, rows[index].sequence)
        is_read = all(vector.covers(position) for vector in (stable, *groups.values()))
        waits = kind == "call" and dot not in answered
        return bool(is_beyond and is_read) and not (
            waits and at_us > until_us - ANSWER_DAYS * _DAY_US
        )

    def is_sound(cut: int) -> bool:
        held = {answers for _, _, answers, _ in events[cut:]}
        return all(map(goes, range(cut))) and not any(
            dot in held and at_us > until_us - ANSWER_DAYS * _DAY_US
            for dot, _, _, at_us in events[:cut]
        )

    best = max(cut for cut in range(len(rows) + 1) if is_sound(cut))
    assert search.found == {row.replica: row.sequence for row in rows[:best]}


def test_cuts_that_regions_search_at_once_leave_the_limit_together() -> None:
    """The last events of all are among the last in each region that has them, so no cut has one."""
    draw, place, most = random.Random(7), (("a",), "s"), 4
    for _ in range(20):
        written: dict[int, list[EventRow]] = {1: [], 2: [], (1 << 63) + 3: []}
        for order in range(15):
            replica = draw.choice([*written])
            data = pack((order // 2, 1, "r", "", None, (order,)))
            written[replica].append(EventRow(*place, replica, order + 1, data))
        cut = VersionVector()
        for _ in written:
            # Each region has the first events of each replica, and got them in an order of its own.
            waiting = [rows[: draw.randint(len(rows) - 1, len(rows))] for rows in written.values()]
            joined = VersionVector(
                {rows[-1].replica: rows[-1].sequence for rows in waiting if rows}
            )
            table = MemoryDisk().events
            while left := [rows for rows in waiting if rows]:
                table.insert([draw.choice(left).pop(0)])
            search = CutSearch(place, VersionVector(), {"": joined})
            search.limit(EventLimits.of(Policy(events_count=most)), _DAY_US)
            while not search.step(table):
                continue
            cut.join(search.found)
        kept = [
            row
            for rows in written.values()
            for row in rows
            if row.sequence > cut.get(row.replica, 0)
        ]
        assert cut
        assert len(kept) >= most


def test_policy_keeps_the_latest_event_of_each_key_in_every_region() -> None:
    """Stores that got the events in different orders delete the same ones."""
    draw = random.Random(7)
    place, replicas = (("a",), "s"), (1, 2, 3)
    for _ in range(30):
        rows = []
        for order in range(draw.randint(1, 30)):
            replica, key = draw.choice(replicas), draw.choice("abcd")
            # Two replicas may publish at the same order.
            data = pack((order // 2, 1, "r", "", None, (order, "", key, None, "")))
            gap = EventRow(*place, replica, order + 1, data)
            rows.append(received_row(gap, replica, order + 1, data))
        within = VersionVector({replica: draw.randint(1, 30) for replica in replicas})
        latest = {}
        for row in sorted(rows, key=lambda row: (event_of(row).order, row.replica, row.sequence)):
            if row.sequence <= within[row.replica]:
                latest[row.key] = row
        kept = {row for row in rows if row.sequence > within[row.replica]} | {*latest.values()}
        for _ in range(2):
            table = MemoryDisk().events
            waiting = [[row for row in rows if row.replica == replica] for replica in replicas]
            while left := [queue for queue in waiting if queue]:
                table.insert([draw.choice(left).pop(0)])
            after = VersionVector()
            while not after.dominates(within):
                table.delete(*place, table.replaced_rows(*place, (VersionVector(), after, within)))
            held = table.read(*place, {}, limit=100, limit_bytes=1 << 20).rows
            assert {(row.replica, row.sequence) for row in held} == {
                (row.replica, row.sequence) for row in kept
            }


def test_policy_with_latest_keeps_each_key(monkeypatch) -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        for number in range(20):
            await stream.publish(number, key=f"k{number % 3}" if number < 12 else "new")
        await memory.space("a").set_policy(Policy(events_count=4, events_keep="latest"))
        for _ in range(2):
            await memory.runtime.perform(Retention(memory.runtime).run())
            await memory.space("x").put("y", 1)
        assert [event.value for event in (await stream.read()).events] == [
            9,
            10,
            11,
            15,
            *range(16, 20),
        ]

    with_memory(fresh_url(), scene)


def test_retention_counts_a_batch_once_and_looks_at_few_streams_in_a_turn() -> None:
    async def scene(memory: Memory) -> None:
        keeper, written = Retention(memory.runtime), BatchQueue()
        memory.runtime.subscriptions.append(written)
        async with memory.transaction() as transaction:
            for number in range(250):
                transaction.space("ab"[number % 2]).stream(f"s{number}").publish(number)
        batch = await written.next()
        assert len(batch.segments) > 1
        keeper.note_written([batch])
        keeper.close()
        assert keeper._new_bytes == len(batch.data)
        assert len(list(keeper.run())) >= 4

    with_memory(fresh_url(), scene)


def test_size_of_a_stream_stays_within_its_policy() -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        await memory.space("a").set_policy(Policy(events_mib=1))
        keeper = Retention(memory.runtime)
        for _ in range(3):
            for _ in range(10):
                await stream.publish(bytes(100_000))
            for _ in range(2):
                await memory.runtime.perform(keeper.run())
                await memory.space("x").put("y", 1)
            assert rows_of(memory) == 10

    with_memory(fresh_url(), scene)


def test_group_that_is_gone_holds_events_back_until_it_is_forgotten(monkeypatch) -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        await published(stream, 4)
        reader = await stream.subscribe("gone")
        await reader.take(1)
        await reader.commit()
        await memory.space("a").set_policy(Policy(events_days=1))
        late_us = memory.now_us() + 3 * _DAY_US
        monkeypatch.setattr(memory.runtime, "believed_us", lambda: late_us)
        await memory.runtime.perform(Retention(memory.runtime).run())
        assert "'gone' holds back events of the stream 's'" in memory.runtime.alarms[-1].message
        await stream.forget("gone")
        assert await stream.groups() == {}
        await memory.runtime.perform(Retention(memory.runtime).run())
        monkeypatch.undo()
        await stream.publish("new")
        assert [event.value for event in (await stream.read()).events] == ["new"]

    with_memory(fresh_url(), scene)


def test_cut_reaches_every_region(tmp_path: Path) -> None:
    async def scene() -> None:
        async with cluster(tmp_path, 2) as nodes:
            here, there = [node.memory for node in nodes]
            stream, other = [memory.space("a").stream("s") for memory in (here, there)]
            cursors = await published(stream, 5)
            await there.wait_for(cursors[4], timeout_ms=20_000)
            await other.cut(cursors[2])
            await here.wait_for(await there.joined(), timeout_ms=20_000)
            assert [event.value for event in (await stream.read()).events] == [3, 4]

            async def is_deleted() -> bool:
                for memory in (here, there):
                    await memory.runtime.perform(Retention(memory.runtime).run())
                return rows_of(here) == rows_of(there) == 2

            await eventually_answered(is_deleted, "the rows of cut events are deleted")

    run(scene)


def test_newcomer_gets_of_cut_events_only_which_was_the_last() -> None:
    place, through = (("a",), "s"), VersionVector({1: 9, 2: 4})
    peer, newcomer = [MemoryDisk().events for _ in range(2)]
    for replica, sequence in ((1, 1), (1, 2), (2, 1), (1, 3), (2, 2), (1, 9), (2, 4)):
        peer.insert([EventRow(*place, replica, sequence, pack((1, 1, "", "", None, (1,))))])
    newcomer.open_gap(*place, VersionVector(), through)
    begin = VersionVector({1: 4, 2: 1})
    fetched = 0
    while gaps := newcomer.gaps():
        (gap,) = gaps
        page = _read_for_peer(peer, gap=gap, begin=begin, limit_bytes=1)
        rows = [received_row(gap, row.replica, row.sequence, row.data) for row in page.rows]
        fetched += sum(map(len, (row.data for row in rows)))
        newcomer.fill(gap, rows, ended=page.ended)
    kept = newcomer.read(*place, begin, limit=100, limit_bytes=1 << 20)
    assert [(row.replica, row.sequence) for row in kept.rows] == [(2, 2), (1, 9), (2, 4)]
    assert fetched == sum(len(row.data) for row in kept.rows)
    assert newcomer.cut_heads(*place, begin) == {1: 3, 2: 1}


def test_retention_cuts_trusted_events() -> None:
    async def scene(memory: Memory) -> None:
        await memory.space("a").set_policy(Policy(trust_ordered=True, events_count=2))
        stream = memory.session(trust=5).space("a").stream("s")
        await published(stream, 6)
        await memory.runtime.perform(Retention(memory.runtime).run())
        # Commits keep their order, so the cut precedes this write.
        await memory.space("a").put("x", 1)
        assert [event.value for event in (await stream.read()).events] == [4, 5]

    with_memory(fresh_url(), scene)
