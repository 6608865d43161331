"""Carries the IP packets of a deployment's nodes between TUN devices, and counts them.

Not every kernel has ``netem``, and a deployment has a latency for each pair of regions. So one
process is the whole network. A packet queues at its region's way out, at the link of the pair, and
at the way into the other region, as far as these have a bandwidth. Headers take bandwidth too, and
a full queue drops packets. A cut drops them without a word. There is no jitter and no random loss.
"""

from __future__ import annotations

import fcntl
import heapq
import os
import select
import socket
import struct
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from multiprocessing.connection import Connection
from typing import Final, NamedTuple

from simulations.deployment.description import Deployment
from simulations.deployment.fleet import geography_of

QUEUE_S: Final = 0.2
"""How long packets may wait at a full link before it drops them."""

_TUNSETIFF: Final = 0x400454CA
_TUN_WITHOUT_HEADER: Final = 0x1001
_PACKET_BYTES: Final = 1_500
_UDP_HEADER_BYTES: Final = 8
_SYN, _ACK = 0x02, 0x10

Pair = tuple[str, str]


@dataclass
class Traffic:
    """What has arrived, by the regions of sender and receiver."""

    payload: Counter[Pair] = field(default_factory=Counter)
    """The bytes of datagrams, and those that TCP has acknowledged: repeated ones count once."""
    wire: Counter[Pair] = field(default_factory=Counter)
    """The bytes of all packets, with the headers of IP, TCP and UDP."""
    overflows: Counter[Pair] = field(default_factory=Counter)
    """The packets that a full queue has dropped."""

    def __sub__(self, other: Traffic) -> Traffic:
        return Traffic(
            self.payload - other.payload, self.wire - other.wire, self.overflows - other.overflows
        )


class _Queue:
    """One direction of a link with a bandwidth."""

    def __init__(self, mbit_per_s: float) -> None:
        self._bytes_per_s, self._free_s = mbit_per_s * 125_000, 0.0
        self._longest_s = max(QUEUE_S, 2 * _PACKET_BYTES / self._bytes_per_s)

    def passed_s(self, now_s: float, size: int) -> float | None:
        """Return when a packet has passed, or ``None`` if there is no room for it."""
        if self._free_s - now_s > self._longest_s:
            return None
        self._free_s = max(now_s, self._free_s) + size / self._bytes_per_s
        return self._free_s


class _Route(NamedTuple):
    regions: Pair
    queues: list[_Queue]
    latency_s: float
    device: int


def open_device(name: str) -> int:
    """Make a TUN device, and return its descriptor; the device ends when that is closed."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TUN_WITHOUT_HEADER))
    return device


class Router:
    """The network between ``hosts``, which has the region and the device of each address."""

    def __init__(self, deployment: Deployment, hosts: Mapping[str, tuple[str, int]]) -> None:
        geography = geography_of(deployment)
        rates = {}
        for name, region in deployment.regions.items():
            rates[name, ""] = rates["", name] = region.mbit_per_s
        for link in deployment.links:
            here, there = link.between
            rates[here, there] = rates[there, here] = link.mbit_per_s
        queues = {key: _Queue(rate) for key, rate in rates.items() if rate}
        self._routes: dict[bytes, _Route] = {}
        for source, (here, _) in hosts.items():
            for target, (there, device) in hosts.items():
                way = ((here, ""), (here, there), ("", there)) if here != there else ()
                self._routes[socket.inet_aton(source) + socket.inet_aton(target)] = _Route(
                    (here, there),
                    [queues[key] for key in way if key in queues],
                    geography.latency_us(here, there) / 1e6,
                    device,
                )
        self._devices = [device for _, device in hosts.values()]
        # By the time at which they are due: packets, with their route and the next queue on it.
        self._under_way: list[tuple[float, int, bytes, _Route, int]] = []
        self._numbers = count()
        self._acknowledged: dict[bytes, int] = {}
        self._cut, self._traffic = set[Pair](), Traffic()

    def serve(self, orders: Connection) -> None:
        """Carry packets. Each order is the set of cut pairs, and is answered with the traffic."""
        while True:
            waiting = self._under_way
            pause_s = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
            for ready in select.select([orders.fileno(), *self._devices], [], [], pause_s)[0]:
                if ready == orders.fileno():
                    self._cut = orders.recv()
                    orders.send(self._traffic)
                    continue
                with suppress(BlockingIOError):
                    for _ in range(64):
                        self._take(os.read(ready, 2_048))
            while waiting and waiting[0][0] <= time.monotonic():
                due_s, _, packet, route, step = heapq.heappop(waiting)
                self._move(due_s, packet, route, step)

    def _take(self, packet: bytes) -> None:
        route = self._routes.get(packet[12:20])
        if route is None or packet[0] >> 4 != 4:
            return
        if packet[9] == socket.IPPROTO_TCP:
            self._count_acknowledged(packet, route)
        self._move(time.monotonic(), packet, route, 0)

    def _count_acknowledged(self, packet: bytes, route: _Route) -> None:
        ports, number, flags = struct.unpack_from("!4s4xIxB", packet, _header_bytes(packet))
        flow = packet[12:20] + ports
        if flags & _SYN:
            self._acknowledged.pop(flow, None)
        if flags & _ACK:
            more = (number - self._acknowledged.setdefault(flow, number)) % (1 << 32)
            if more < 1 << 31:
                self._acknowledged[flow] = number
                self._traffic.payload[route.regions[::-1]] += more

    def _move(self, now_s: float, packet: bytes, route: _Route, step: int) -> None:
        """Take a packet through its next queue, or over the distance, or deliver it."""
        if route.regions in self._cut:
            return
        if step > len(route.queues):
            self._traffic.wire[route.regions] += len(packet)
            if packet[9] == socket.IPPROTO_UDP:
                headers = _header_bytes(packet) + _UDP_HEADER_BYTES
                self._traffic.payload[route.regions] += len(packet) - headers
            os.write(route.device, packet)
            return
        due_s: float | None = now_s + route.latency_s
        if step < len(route.queues):
            due_s = route.queues[step].passed_s(now_s, len(packet))
        if due_s is None:
            self._traffic.overflows[route.regions] += 1
        else:
            heapq.heappush(self._under_way, (due_s, next(self._numbers), packet, route, step + 1))


def _header_bytes(packet: bytes) -> int:
    return 4 * (packet[0] & 15)
