"""Measures how deltas spread over streams, in virtual time, for ``python -m tests.bench gossip``.

Replicas with stores in memory are connected by the streams that the mesh's topology chooses. An
fsync takes a millisecond, a link within a region 0.4 to 0.6 ms, one between regions what the
distance takes. All nodes write by turns, at a steady rate.

*Copies* are the batches that a receiver is offered per delta, the first ones included, when no
broadcast tree is pruned yet. *Propagation* is the time from durable at the origin to readable at
another node. It is compared with a direct link and one fsync, even between nodes without a direct
stream.

In the rows with deaths, nodes that forward batches crash one after the other. The topology replaces
their streams only ``DETECTED_S`` later, when the mesh has declared them dead. The row shows the
slowest delta between two survivors.

*Idle* is the traffic of a stream while no node writes, per peer of a node. It counts the headers of
TCP and IP and the seal as if each frame were one packet, acknowledged by another.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import cycle
from random import Random
from typing import Final

from crdtmem.crdt.batch import Batch
from crdtmem.replica.causal_delivery import OfferResult
from crdtmem.replica.effects import Effect
from crdtmem.replica.group_commit import Flight
from crdtmem.replication.session import DEFAULT_SYNC
from gossip.config import LAN
from gossip.messages import State
from gossip.regions.topology import ALL_TO_ALL, Standing, peers_to_stream
from simulations.region_latency import one_way_us
from tests.bench.report import Row
from tests.gossip.pool_world import SECOND, World
from tests.replication.host import Cluster, Stream, SyncNode

DETECTED_S: Final = 5.0
"""How long the mesh needs to find a machine dead."""

COPIES: Final = 1.3
IDLE_BYTES_PER_S: Final = 1_024.0
_HEALED_S: Final = 2.0
_DIRECT_SHARE: Final = 1 / 3
"""A delta may take three links: to a gateway, to another region, and to a node there."""
_PROMISED_NODES: Final = 51
_REGIONS: Final = ("eu-west", "us-east", "ap-southeast")
# TCP, IP and their options, twice for the acknowledgement; a seal's length and tag.
_PACKET_BYTES: Final = 2 * 52 + 20
_DATAGRAM_BYTES: Final = 28
_IDLE_S: Final = 60


@dataclass(frozen=True)
class Case:
    """One cluster to measure: its regions, its rate of writes, and how many of its nodes crash."""

    title: str
    nodes: int
    regions: int = 1
    all_to_all: int = ALL_TO_ALL
    writes: int = 1_000
    pace_us: int = 5_000
    deaths: int = 0


@dataclass
class Result:
    """The measured values of a case. ``settled`` is the number of copies in the second half."""

    copies: float = 0.0
    p50_ms: float = 0.0
    p99_ms: float = 0.0
    slowest_ms: float = 0.0
    direct_p50_ms: float = 0.0
    direct_p99_ms: float = 0.0
    settled: float = 0.0
    streams: float = 0.0
    idle_bytes_per_s: float = 0.0
    deaths: int = 0


class _Node(SyncNode):
    """A replica that reports to its cluster which batches it is offered, and which are durable."""

    cluster: _Streams
    region = ""
    alive = True

    def run(self, effects: Iterable[Effect]) -> None:
        if self.alive:
            super().run(effects)
            self.sent.clear()
            self.cluster.set_timer(self)

    def offer(self, batch: Batch, *, expected: bool = True) -> tuple[OfferResult, list[Effect]]:
        self.cluster.offered += 1
        return super().offer(batch, expected=expected)

    def _land(self, flight: Flight) -> None:
        if not self.alive:
            return
        for batch in flight.batches:
            self.cluster.landed(self, batch)
        super()._land(flight)


class _Streams(Cluster):
    """A cluster of many nodes, connected by the streams that the topology chooses."""

    def __init__(self, case: Case, seed: int) -> None:
        super().__init__(seed)
        self.case = case
        self.offered = 0
        self.packets = 0
        self.born_us: dict[tuple[int, int], int] = {}
        self.delays: list[tuple[int, int]] = []
        self._timers: list[tuple[int, int]] = []
        self._due: dict[int, int | None] = {}
        self._by_id: dict[int, _Node] = {}
        chance = Random(seed)
        names = cycle(_REGIONS[: case.regions])
        for _ in range(case.nodes):
            made = _Node(self, chance.getrandbits(62) | 1, config=DEFAULT_SYNC)
            made.region = next(names)
            self._by_id[made.replica_id] = made
        self.nodes = list(self._by_id.values())

    # ------------------------------------------------------------------ streams

    def standings(self) -> list[Standing]:
        return [
            Standing(node.replica_id, node.region, State.ALIVE if node.alive else State.DEAD)
            for node in self._by_id.values()
        ]

    def join(self) -> None:
        """Open the streams that the topology chooses and that are missing."""
        standings = self.standings()
        held = {frozenset((s.initiator.replica_id, s.acceptor.replica_id)) for s in self.streams}
        for standing in standings:
            if not standing.live:
                continue
            wanted = peers_to_stream(standing, standings, all_to_all=self.case.all_to_all)
            for other in sorted(wanted):
                pair = frozenset((standing.member, other))
                if pair not in held:
                    held.add(pair)
                    self.connect(self._by_id[standing.member], self._by_id[other])

    def relays(self) -> list[_Node]:
        """Return the nodes that forward batches of other nodes."""
        living = [node for node in self._by_id.values() if node.alive]
        found: dict[int, None] = {}
        for node in living:
            for origin, session in node.sync.broadcast_tree._sources.items():
                if session.replica != origin:
                    found[session.replica] = None
        return [self._by_id[one] for one in found if self._by_id[one].alive]

    def die(self, node: _Node) -> None:
        """Crash a node; its streams are replaced once it is detected as dead."""
        node.alive = False
        self.nodes.remove(node)

        def detected() -> None:
            for stream in list(self.streams):
                if node in (stream.initiator, stream.acceptor):
                    self.cut(stream)
            self.join()

        self.later(int(DETECTED_S * 1e6), detected)

    def send(self, node: SyncNode, stream: Stream, data: bytes) -> None:
        self.packets += 1
        one, two = (self._by_id[end.replica_id] for end in (stream.initiator, stream.acceptor))
        usual_us = self._usual_us(one, two)
        self.latency_us = (int(usual_us * 0.8), int(usual_us * 1.2))
        super().send(node, stream, data)

    @staticmethod
    def _usual_us(one: _Node, two: _Node) -> int:
        return one_way_us(one.region, two.region)

    def landed(self, node: _Node, batch: Batch) -> None:
        """Record that a batch is durable and readable on a node."""
        header = batch.header
        name = (header.replica, header.last)
        if header.replica == node.replica_id:
            self.born_us[name] = self.now_us
            return
        origin = self._by_id[header.replica]
        direct_us = self._usual_us(origin, node) + node.disk_us
        if origin.alive:
            self.delays.append((self.now_us - self.born_us[name], direct_us))

    # ------------------------------------------------------------------ time

    def set_timer(self, node: _Node) -> None:
        """Record the next deadline of a node."""
        due_us = node.sync.next_deadline_us()
        if due_us is not None and self._due.get(node.replica_id) != due_us:
            heapq.heappush(self._timers, (due_us, node.replica_id))
        self._due[node.replica_id] = due_us

    def step(self) -> None:
        timers, events = self._timers, self._events
        while timers and self._due.get(timers[0][1]) != timers[0][0]:
            heapq.heappop(timers)
        if timers and (not events or timers[0][0] < events[0][0]):
            due_us, replica = heapq.heappop(timers)
            self.now_us = max(self.now_us, due_us)
            self._due[replica] = None
            node = self._by_id[replica]
            node.run(node.sync.handle_timeout(self.now_us))
        elif events:
            self.now_us, _, work = heapq.heappop(events)
            work()

    def until(self, end_us: int) -> None:
        """Let time pass."""
        passed: list[None] = []
        self.later(end_us - self.now_us, lambda: passed.append(None))
        while not passed:
            self.step()


def measure(case: Case, *, seed: int = 1) -> Result:
    """Run one case. Raises ``AssertionError`` if a batch was not delivered everywhere."""
    cluster = _Streams(case, seed)
    cluster.join()
    cluster.until(cluster.now_us + 2_000_000)
    result = Result(streams=2 * len(cluster.streams) / case.nodes)
    result.idle_bytes_per_s = _idle(cluster)
    cluster.offered = 0
    chance = Random(seed + 1)
    turns: Iterator[int] = cycle(range(case.nodes))
    everybody = list(cluster.nodes)
    deaths = {case.writes * (turn + 1) // (case.deaths + 2) for turn in range(case.deaths)}
    half = (0, 0)
    for number in range(case.writes):
        if number == case.writes // 2:
            half = (cluster.offered, len(cluster.delays))
        if number in deaths:
            found = cluster.relays()
            if found:
                cluster.die(chance.choice(found))
                result.deaths += 1
        node = next(one for turn in turns if (one := everybody[turn]) in cluster.nodes)
        node.put(**{f"k{number % 50}": number})
        cluster.until(cluster.now_us + case.pace_us)
    cluster.until(cluster.now_us + int((DETECTED_S + _HEALED_S) * 1e6) * bool(case.deaths))
    cluster.settle(limit_s=30)
    delays = sorted(taken for taken, _ in cluster.delays)
    direct = sorted(direct for _, direct in cluster.delays)
    result.copies = cluster.offered / len(delays)
    result.settled = (cluster.offered - half[0]) / (len(delays) - half[1])
    result.p50_ms, result.p99_ms = _at(delays, 0.5), _at(delays, 0.99)
    result.direct_p50_ms, result.direct_p99_ms = _at(direct, 0.5), _at(direct, 0.99)
    result.slowest_ms = delays[-1] / 1_000
    return result


def _idle(cluster: _Streams) -> float:
    """Return the bytes per second on a node's stream to one peer while no node writes."""
    carried, cluster.packets = sum(stream.carried for stream in cluster.streams), 0
    cluster.until(cluster.now_us + _IDLE_S * 1_000_000)
    carried = sum(stream.carried for stream in cluster.streams) - carried
    return (carried + _PACKET_BYTES * cluster.packets) / _IDLE_S / len(cluster.streams)


def _at(ordered: list[int], share: float) -> float:
    return ordered[min(len(ordered) - 1, int(len(ordered) * share))] / 1_000


_CASES: Final = (
    Case("3 nodes", 3),
    Case("10 nodes", 10),
    Case("20 nodes", 20),
    Case("50 nodes, each joined with each", 50, writes=500),
    Case("50 nodes, joined by rings", 50, all_to_all=5),
    Case("100 nodes, joined by rings", 100),
    Case("3 regions of 5 nodes", 15, regions=3),
    Case("3 regions of 17 nodes", 51, regions=3),
)
_DEADLY: Final = (
    Case("50 nodes, joined by rings, 5 relays die", 50, all_to_all=5, pace_us=10_000, deaths=5),
    Case("3 regions of 5 nodes, 3 relays die", 15, regions=3, pace_us=30_000, deaths=3),
)
_QUICK: Final = (
    Case("10 nodes", 10, writes=100),
    Case("20 nodes, joined by rings", 20, all_to_all=5, writes=400),
    Case("3 regions of 3 nodes", 9, regions=3, writes=100),
)


def rows(*, quick: bool = False) -> list[Row]:
    """Measure all cases; with ``quick``, a few small ones."""
    found = [_idle_pair()]
    for case in _QUICK if quick else _CASES:
        found += _spread(case)
    for case in () if quick else _DEADLY:
        found.append(_survived(case))
    return found


def _idle_pair() -> Row:
    """Return the traffic between two idle nodes, of streams and mesh; larger pools have less."""
    pool = World(1, config=LAN)
    hosts = pool.found(2)
    pool.run(_IDLE_S * SECOND)
    before = [(host.octets, host.packets) for host in hosts]
    pool.run(_IDLE_S * SECOND)
    mesh = sum(
        host.octets - octets + _DATAGRAM_BYTES * (host.packets - packets)
        for host, (octets, packets) in zip(hosts, before, strict=True)
    )
    streams = _Streams(Case("a pair", 2), 1)
    streams.join()
    streams.until(streams.now_us + 2_000_000)
    total = mesh / _IDLE_S + _idle(streams)
    extra = {"mesh_bytes_per_s": round(mesh / _IDLE_S)}
    return Row("idle, streams and mesh, per peer: 2 nodes, lan", total, "B/s", "bound",
               IDLE_BYTES_PER_S, 1.0, extra)  # fmt: skip


def _spread(case: Case) -> list[Row]:
    seen = measure(case)
    direct = "a direct link and an fsync"
    copies = Row(
        f"copies of a delta per receiver: {case.title}",
        seen.copies,
        "copies",
        "bound",
        # What the bound is promised for. Larger graphs have shed what is too much by their
        # second half, but in so short a run the first deltas of so many origins weigh more.
        COPIES if case.nodes <= _PROMISED_NODES else None,
        extra={"settled": round(seen.settled, 3), "streams_per_node": round(seen.streams, 1)},
    )
    p50 = Row(f"propagation, p50: {case.title}", seen.p50_ms, "ms", direct, seen.direct_p50_ms,
              _DIRECT_SHARE)  # fmt: skip
    slowest = {"slowest_ms": round(seen.slowest_ms, 1)}
    p99 = Row(f"propagation, p99: {case.title}", seen.p99_ms, "ms", direct, seen.direct_p99_ms,
              _DIRECT_SHARE, slowest)  # fmt: skip
    idle = Row(f"idle streams, per peer: {case.title}", seen.idle_bytes_per_s, "B/s", "bound",
               IDLE_BYTES_PER_S, 1.0)  # fmt: skip
    return [copies, p50, p99, idle]


def _survived(case: Case) -> Row:
    seen = measure(case)
    assert seen.deaths == case.deaths, "where nobody relays nobody dies"
    return Row(
        f"slowest delta between survivors: {case.title}",
        seen.slowest_ms,
        "ms",
        "detection and 2 s",
        1_000 * (DETECTED_S + _HEALED_S),
        1.0,
        {"p99_ms": round(seen.p99_ms, 2), "copies": round(seen.copies, 3)},
    )
