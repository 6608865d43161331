"""Kafka's clients go on when their region is killed or cut off, and miss nothing.

An event may come twice for two reasons. The group had read it, but that commit had not reached the
region where the group went on: then it comes again at the same offset. Or the producer had no
answer and sent it to another region: then it has two offsets.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Final

import pytest

from crdtmem.client.client import connect
from tests.integrations.bridge.kafka.programs import (
    JAVA_BATCH,
    Program,
    Read,
    consumer,
    java_producer,
    output_of,
    producer,
)
from tests.integrations.bridge.kafka.regions import (
    GROUP,
    TOPIC,
    commits_at,
    events_at,
    kill,
    regions,
)
from tests.integrations.bridge.kafka.verifiable import IN_FLIGHT
from tests.support.processes import NodeProcess
from tests.support.servers import program
from tests.support.waiting import eventually, eventually_answered

pytestmark = pytest.mark.timeout(900)

EVENTS: Final = 100_000
PER_S: Final = 5_000


async def until(condition: Callable[[], Any], what: str) -> None:
    await eventually(condition, what, timeout_s=300)


def not_covered(read: Iterable[Read], commits: dict[int, int]) -> Counter[tuple[int, int]]:
    """Return the partition and offset of each event that some commits do not cover."""
    return Counter({one[:2] for one in read if one.offset >= commits.get(one.partition, 0)})


def assert_repeats_within(read: list[Read], exposed: Counter[Any], in_flight: int) -> None:
    """Assert that only exposed offsets came again, and at most ``in_flight`` values at two."""
    places = Counter(one[:2] for one in read)
    again = places - Counter(places.keys())
    copies = len(places) - len({one.value for one in read})
    print(f"read again: {again.total()} of at most {exposed.total()}")
    print(f"stored twice: {copies} of at most {in_flight}")
    assert not again - exposed
    assert copies <= in_flight


async def assert_agents_read(values: set[str], *nodes: NodeProcess) -> None:
    for node in nodes:

        async def has_all(node: NodeProcess = node) -> bool:
            return {one.value for one in await events_at(node)} == values

        await eventually_answered(has_all, "event of each value", timeout_s=300)


class Moves:
    """Follows a member from region to region, and collects the events that it may read again."""

    def __init__(self, member: Program, *nodes: NodeProcess) -> None:
        self.exposed: Counter[tuple[int, int]] = Counter()
        self.commits: dict[NodeProcess, dict[int, int]] = {node: {} for node in nodes}
        """The latest that each region told, of those that the member can move to."""
        self._member, self._seen = member, 0

    async def until(self, condition: Callable[[], Any], what: str) -> None:
        """Wait for a condition, and ask the regions for their commits meanwhile."""

        async def look() -> Any:
            told = {}
            for node in self.commits:
                with contextlib.suppress(ConnectionError):
                    told[node] = await commits_at(node)
            holds = condition()
            # A new assignment may be older than these answers, but not than the ones before.
            for count, _ in self._member.assignments[self._seen :]:
                exposed: Counter[tuple[int, int]] = Counter()
                for commits in self.commits.values():
                    exposed |= not_covered(self._member.read[:count], commits)
                self.exposed += exposed
                self._seen += 1
            self.commits |= told
            return holds

        await eventually_answered(look, what, timeout_s=300)


@pytest.mark.smoke
def test_kcat_produces_in_one_region_and_an_agent_reads_in_another(tmp_path: Path) -> None:
    async def kcat(node: NodeProcess, *options: str, given: str = "") -> str:
        command = program("kcat"), "-b", node.ready["kafka"], "-t", TOPIC, *options
        return await asyncio.to_thread(output_of, command, given)

    async def run() -> None:
        async with regions(tmp_path, "eu", "us") as cluster:
            eu, us = cluster.a, cluster.b
            await kcat(eu, "-P", "-K|", "-Hcrdtmem-kind=call", given='run-7|{"tool":  "search"}\n')
            (call,) = await eventually_answered(lambda: events_at(us), "event")
            assert (call.value, call.kind) == ({"tool": "search"}, "call")
            assert (call.key, call.region) == ("run-7", "eu")
            async with await connect(us.url) as agent:
                await agent.space("team", "runs").stream("calls").publish("found", key="run-7")
            here, there = [
                sorted((await kcat(node, "-C", "-c2", "-f", r"%s|%k|%p|%o\n")).splitlines())
                for node in (eu, us)
            ]
            assert here == there
            read = [line.split("|")[:2] for line in here]
            assert read == [["found", "run-7"], ['{"tool":  "search"}', "run-7"]]

    asyncio.run(run())


def test_group_misses_nothing_when_its_region_is_killed_and_returns(tmp_path: Path) -> None:
    async def run() -> None:
        async with regions(tmp_path, "eu", "us") as cluster:
            eu, us = cluster.a, cluster.b
            home = eu.ready["kafka"]
            with (
                consumer(tmp_path, "librdkafka", home, TOPIC, GROUP) as member,
                producer(tmp_path, home, TOPIC, 0, EVENTS, PER_S) as sender,
            ):
                moves = Moves(member, eu, us)
                await moves.until(lambda: len(sender.acknowledged) > EVENTS // 4, "first quarter")
                # Else the links would still deliver all that the region has sent.
                cluster.part()
                stranded = min(len(sender.acknowledged) + 1_000, EVENTS - 1)
                await moves.until(lambda: len(member.read) > stranded, "event that only eu has")
                await kill(eu)
                kept, before = moves.commits.pop(eu), len(member.assignments)
                await moves.until(lambda: len(member.assignments) > before, "move to us")
                await moves.until(lambda: len(sender.acknowledged) > EVENTS * 2 // 3, "two thirds")
                moves.commits[eu], before = kept, len(member.assignments)
                await cluster.start(eu)
                cluster.join()
                await moves.until(lambda: len(member.assignments) > before, "move back to eu")
                await moves.until(lambda: len(sender.acknowledged) == EVENTS, "last answer")
                await moves.until(lambda: member.values == sender.acknowledged, "last event")
                await moves.until(
                    lambda: not not_covered(member.read, moves.commits[us]), "last commit"
                )
            print(f"pause: {member.pause_s} s")
            # The producer has moved twice.
            assert_repeats_within(member.read, moves.exposed, 2 * IN_FLIGHT)
            await assert_agents_read(sender.acknowledged, eu, us)

    asyncio.run(run())


def test_group_reads_on_both_sides_of_a_cut_and_on_one_after_it(tmp_path: Path) -> None:
    async def run(stack: contextlib.AsyncExitStack) -> None:
        cluster = await stack.enter_async_context(regions(tmp_path, "eu", "us"))
        nodes, senders = (cluster.a, cluster.b), list[Program]()

        def send(count: int) -> None:
            for node in nodes:
                where = tmp_path, node.ready["kafka"], TOPIC
                senders.append(
                    stack.enter_context(producer(*where, len(senders), count, PER_S // 2))
                )

        def acknowledged() -> set[str]:
            return set().union(*[one.acknowledged for one in senders])

        def all_are_read() -> bool:
            return members[0].values | members[1].values == acknowledged()

        def working() -> int:
            return sum(bool(one.assignments and one.assignments[-1][1]) for one in members)

        async def all_are_committed() -> bool:
            read = members[0].read + members[1].read
            return not any([not_covered(read, await commits_at(node)) for node in nodes])

        members = [
            stack.enter_context(consumer(tmp_path, "librdkafka", node.ready["kafka"], TOPIC, GROUP))
            for node in nodes
        ]
        await until(lambda: all(one.assignments for one in members) and working() == 1, "claim")
        send(EVENTS * 4 // 10)
        await until(lambda: len(acknowledged()) > EVENTS // 4, "first quarter")
        commits = [await commits_at(node) for node in nodes]
        cluster.part()
        await until(lambda: len(acknowledged()) == EVENTS * 8 // 10, "answer during the cut")
        await until(all_are_read, "event of each side during the cut")
        await until(lambda: working() == 2, "work on both sides")
        cluster.join()
        await until(lambda: working() == 1, "end of the work on one side")
        await eventually_answered(all_are_committed, "commit in both regions", timeout_s=300)
        read = members[0].read + members[1].read
        exposed = not_covered(read, commits[0]) | not_covered(read, commits[1])
        send(EVENTS // 10)
        await until(lambda: len(acknowledged()) == EVENTS, "last answer")
        await until(all_are_read, "last event")
        await eventually_answered(all_are_committed, "last commit", timeout_s=300)
        assert_repeats_within(members[0].read + members[1].read, exposed, 0)
        await assert_agents_read(acknowledged(), *nodes)

    async def main() -> None:
        async with contextlib.AsyncExitStack() as stack:
            await run(stack)

    asyncio.run(main())


def test_java_misses_nothing_that_two_regions_had_though_its_own_stays_dead(tmp_path: Path) -> None:
    count = 4_000

    async def run() -> None:
        async with regions(tmp_path, "eu", "us", "ap", min_insync_replicas="2") as cluster:
            eu, *others = cluster.nodes.values()
            with consumer(tmp_path, "java", eu.ready["kafka"], TOPIC, GROUP) as member:
                await until(lambda: member.assignments, "assignment")
                with java_producer(tmp_path, eu.ready["kafka"], TOPIC, count, 500) as sender:
                    moves = Moves(member, *others)
                    await moves.until(lambda: len(member.read) > count // 8, "first events")
                    cluster.part("eu")
                    await kill(eu)
                    await moves.until(lambda: len(sender.acknowledged) == count, "last answer")
                    await moves.until(lambda: member.values == sender.acknowledged, "last event")
            print(f"pause: {member.pause_s} s")
            # Five requests are in flight, each with a batch for each of twelve partitions.
            assert_repeats_within(member.read, moves.exposed, 5 * 12 * JAVA_BATCH)
            await assert_agents_read(sender.acknowledged, *others)

    asyncio.run(run())
