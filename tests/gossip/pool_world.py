"""Simulates a pool in virtual time: real state machines on a network with faults.

What a protocol promises over minutes and hundreds of members can be neither tested in real time nor
repeated. Here all events are in one heap, ordered by time. Datagrams have a latency drawn from the
seed, and may be lost or cut in one direction; exchanges may be blocked or refused; members may be
paused, killed and restarted; wall clocks may differ. Equal seeds give equal runs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from random import Random
from typing import Any

from gossip.config import LAN, Config
from gossip.effects import (
    Answer,
    Deliver,
    Effect,
    Exchange,
    MemberChanged,
    Outlived,
    Remember,
    SendDatagram,
    Warn,
)
from gossip.messages import Profile, Record, State
from gossip.pool.swim import Swim
from tests.gossip.inside import plain_seal

SECOND = 1_000_000
MS = 1_000


@dataclass
class Host:
    """One process: its state machine, and the effects that it returned."""

    member: int
    address: str
    swim: Swim
    generation: int = 1
    up: bool = True
    paused: bool = False
    wall_offset_us: int = 0
    wake: int = 0
    backlog: list[Callable[[], None]] = field(default_factory=list)
    changes: list[tuple[int, MemberChanged]] = field(default_factory=list)
    delivered: list[tuple[int, bytes]] = field(default_factory=list)
    warnings: list[Warn] = field(default_factory=list)
    outlived: list[tuple[int, bool]] = field(default_factory=list)
    remembered: bytes = b""
    octets: int = 0
    packets: int = 0


class World:
    """The hosts, and the network between them."""

    def __init__(
        self,
        seed: int = 0,
        *,
        config: Config = LAN,
        latency_us: tuple[int, int] = (200, 2_000),
        loss: float = 0.0,
    ) -> None:
        self.chance = Random(seed)
        self.config = config
        self.latency_us = latency_us
        self.loss = loss
        self.now_us = 0
        self.hosts: dict[int, Host] = {}
        self.by_address: dict[str, Host] = {}
        self.cuts: set[tuple[int, int]] = set()
        """Pairs (from, to) between which neither datagrams nor streams pass."""
        self.datagram_cuts: set[tuple[int, int]] = set()
        """Pairs (from, to) between which streams pass, but no datagrams."""
        self.largest = 0
        self.lost = 0
        self.tried: Counter[str] = Counter()
        """Datagrams sent to each address."""
        self._heap: list[tuple[int, int, Callable[[], None]]] = []
        self._number = 0
        self._streams: dict[object, Callable[[bytes], None]] = {}

    # ---------------------------------------------------------------- hosts

    def host(
        self,
        member: int,
        *,
        address: str = "",
        name: str = "",
        generation: int = 1,
        remembered: bytes = b"",
        config: Config | None = None,
    ) -> Host:
        """Return a new host, which is not started."""
        place = address or f"10.0.{member >> 8 & 255}.{member & 255}:7946"
        profile = Profile(name or f"node-{member}", "here", place)
        swim = Swim(
            Record(member, generation, 0, profile), "region:here", config or self.config,
            Random(self.chance.getrandbits(64)), plain_seal("test"), remembered,
        )  # fmt: skip
        return Host(member, place, swim, generation, remembered=remembered)

    def start(self, host: Host, seeds: Iterable[str] = ()) -> Host:
        """Start a host; it replaces an earlier one with the same id or address."""
        self.hosts[host.member] = host
        self.by_address[host.address] = host
        self._do(host, host.swim.start(self.now_us, self.wall(host), list(seeds)))
        return host

    def grow(self, count: int, *, apart_us: int = 100 * MS, first: int = 1) -> list[Host]:
        """Start ``count`` hosts one after another; each contacts the first one."""
        seed = f"10.0.{first >> 8 & 255}.{first & 255}:7946"
        grown = []
        for member in range(first, first + count):
            grown.append(self.start(self.host(member), [seed]))
            self.run(apart_us)
        return grown

    def found(self, count: int) -> list[Host]:
        """Start ``count`` hosts that know each other already."""
        hosts = [self.host(member) for member in range(1, count + 1)]
        for host in hosts:
            for other in hosts:
                if other is not host:
                    # Spreading n joins to n hosts would cost n² packets.
                    host.swim._pool.table.add(other.swim.me, self.now_us)
            self.start(host)
            host.swim._pool.queue.forget(host.member)
        return hosts

    def kill(self, member: int) -> None:
        """Kill a host; its kernel refuses streams from now on."""
        self.hosts[member].up = False

    def restart(self, member: int, seeds: Iterable[str] = (), *, address: str = "") -> Host:
        """Restart a killed host with the next generation and its saved peers."""
        old = self.hosts[member]
        new = self.host(
            member, address=address or old.address, generation=old.generation + 1,
            remembered=old.remembered,
        )  # fmt: skip
        return self.start(new, seeds)

    def pause(self, member: int) -> None:
        """Pause a host, as SIGSTOP does; its input waits."""
        self.hosts[member].paused = True

    def resume(self, member: int) -> None:
        """Resume a paused host; at random its late timer fires before or after the waiting
        input."""
        host = self.hosts[member]
        host.paused = False
        backlog, host.backlog = host.backlog, []
        if self.chance.random() < 0.5:
            self._wake(host)
        for arrived in backlog:
            arrived()
        self._wake(host)

    def wall(self, host: Host) -> int:
        return 1_700_000_000 * SECOND + self.now_us + host.wall_offset_us

    # ---------------------------------------------------------------- network

    def split(self, one: Iterable[int], other: Iterable[int]) -> None:
        """Cut all connections between two groups."""
        for a in one:
            for b in other:
                self.cuts |= {(a, b), (b, a)}

    def heal(self) -> None:
        """End all cuts and losses."""
        self.cuts.clear()
        self.datagram_cuts.clear()
        self.loss = 0.0

    # ---------------------------------------------------------------- time

    def after(self, wait_us: int, what: Callable[[], None]) -> None:
        """Schedule a call."""
        self._number += 1
        heappush(self._heap, (self.now_us + wait_us, self._number, what))

    def run(self, for_us: int) -> None:
        """Advance the clock, and run the events in between."""
        end_us = self.now_us + for_us
        while self._heap and self._heap[0][0] <= end_us:
            self.now_us, _, what = heappop(self._heap)
            what()
        self.now_us = end_us

    def until(self, condition: Callable[[], bool], limit_us: int, step_us: int = 50 * MS) -> int:
        """Advance the clock until the condition holds; return how long it took."""
        start_us = self.now_us
        while not condition():
            assert self.now_us - start_us < limit_us, "it did not happen in time"
            self.run(step_us)
        return self.now_us - start_us

    # ---------------------------------------------------------------- effects

    def call(self, host: Host, effects: list[Effect]) -> None:
        """Carry out the effects that a command returned."""
        self._do(host, effects)

    def _do(self, host: Host, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case SendDatagram(address, data):
                    self._datagram(host, address, data)
                case Exchange():
                    self._exchange(host, effect)
                case Answer(stream, frame):
                    self._streams.pop(stream)(frame)
                case MemberChanged():
                    host.changes.append((self.now_us, effect))
                case Deliver(origin, payload):
                    host.delivered.append((origin, payload))
                case Remember(peers):
                    host.remembered = peers
                case Outlived(generation, over):
                    host.outlived.append((generation, over))
                case Warn():
                    host.warnings.append(effect)
        self._schedule(host)

    def _schedule(self, host: Host) -> None:
        due_us = host.swim.next_deadline_us()
        if due_us is None or not host.up:
            return
        host.wake += 1
        wake = host.wake
        self.after(max(0, due_us - self.now_us), lambda: self._wake(host, wake))

    def _wake(self, host: Host, wake: int | None = None) -> None:
        if not host.up or host.paused or (wake is not None and wake != host.wake):
            return
        self._do(host, host.swim.handle_timeout(self.now_us, self.wall(host)))

    def latency(self) -> int:
        return self.chance.randint(*self.latency_us)

    def passes(self, sender: int, receiver: int) -> bool:
        return (sender, receiver) not in self.cuts

    def _datagram(self, sender: Host, address: str, data: bytes) -> None:
        self.largest = max(self.largest, len(data))
        sender.octets += len(data)
        sender.packets += 1
        self.tried[address] += 1
        receiver = self.by_address.get(address)
        if receiver is None:
            return
        way = (sender.member, receiver.member)
        blocked = way in self.cuts or way in self.datagram_cuts
        if blocked or (self.loss and self.chance.random() < self.loss):
            self.lost += 1
            return
        source = sender.address
        self.after(self.latency(), lambda: self._arrives(address, data, source))

    def _arrives(self, address: str, data: bytes, source: str) -> None:
        host = self.by_address.get(address)
        if host is None or not host.up:
            return
        if host.paused:
            host.backlog.append(lambda: self._arrives(address, data, source))
            return
        self._do(host, host.swim.receive_datagram(data, source, self.now_us, self.wall(host)))

    def _exchange(self, asker: Host, exchange: Exchange) -> None:
        asker.octets += len(exchange.frame)
        swim = asker.swim
        over: list[bool] = []

        def end(frame: bytes | None, *, refused: bool = False) -> None:
            if over or not asker.up:
                return
            if asker.paused:
                asker.backlog.append(lambda: end(frame, refused=refused))
                return
            over.append(True)
            ended = swim.exchanged(
                exchange.number, frame, self.now_us, self.wall(asker), refused=refused
            )
            self._do(asker, ended)

        self.after(exchange.timeout_us, lambda: end(None))
        host = self.by_address.get(exchange.address)
        if host is None or not (
            self.passes(asker.member, host.member) and self.passes(host.member, asker.member)
        ):
            return
        if not host.up:
            self.after(2 * self.latency(), lambda: end(None, refused=True))
            return
        stream: Any = object()

        def answered(frame: bytes) -> None:
            host.octets += len(frame)
            self.after(self.latency(), lambda: end(frame))

        def arrives() -> None:
            if not host.up:
                return
            if host.paused:
                host.backlog.append(arrives)
                return
            self._streams[stream] = answered
            now_us, wall_us = self.now_us, self.wall(host)
            self._do(host, host.swim.receive_stream(stream, exchange.frame, now_us, wall_us))
            self._streams.pop(stream, None)

        self.after(2 * self.latency(), arrives)

    # ---------------------------------------------------------------- looking

    def running(self) -> list[Host]:
        """Return the running hosts, ordered by id."""
        return [self.hosts[member] for member in sorted(self.hosts) if self.hosts[member].up]

    def state(self, seer: int, seen: int) -> State | None:
        """Return the state of member ``seen`` in the table of ``seer``."""
        view = self.hosts[seer].swim.view(seen)
        return None if view is None else view.state

    def all_see(self, seen: int, *states: State | None) -> bool:
        """Return whether all other running hosts list a member in one of these states."""
        others = (host for host in self.running() if host.member != seen)
        return all(self.state(host.member, seen) in states for host in others)

    def whole(self) -> bool:
        """Return whether each running host lists exactly the running hosts as alive."""
        up = {host.member for host in self.running()}
        for host in self.running():
            alive = {
                view.record.member
                for view in host.swim.members()
                if view.state is State.ALIVE
            }  # fmt: skip
            live = {
                view.record.member
                for view in host.swim.members()
                if view.state is State.SUSPECT
            }  # fmt: skip
            if alive != up - {host.member} or live:
                return False
        return True

    def deaths(self, seen: int) -> int:
        """Return how often running hosts declared a member dead."""
        return sum(
            change.record.member == seen and change.state is State.DEAD
            for host in self.running()
            for _, change in host.changes
        )
