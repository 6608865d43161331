"""Builds networks of Linux network namespaces, with real sockets, routers, slow links and faults.

Loopback has no links to cut, and a blackhole route reports an error to the sender, which a real cut
does not. So each place is a network namespace, and so is all between the places: the host's network
is not changed. Faults are rules of ``nft`` on the receiving side, of which the sender learns
nothing. A port in the middle counts the traffic of each place, headers included.

``Network`` puts all places on one bridge. ``Internet`` gives each place a router and a ``Link``::

    with Internet(Link(delay_ms=40), Link(up_bits=1_000_000, translated=True)) as network:
        desk, laptop = network.places
        subprocess.run([*laptop.prefix, "curl", desk.host])

Not every kernel has ``netem``. So ``tbf`` limits a link's rate, and a process delays its packets
between two TUN devices: this module, run as a program.

Invariants: all rules are replaced in one transaction; ``close`` ends every process in a place and
removes everything.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import select
import signal
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Sequence
from itertools import count
from typing import Final, NamedTuple, Self

_numbers = count()
_CHAIN: Final = "type filter hook input priority 0; policy accept;"
_TUNSETIFF: Final = 0x400454CA
_TUN_WITHOUT_HEADER: Final = 0x1001
_FRAME_BYTES: Final = 1_514


class Octets(NamedTuple):
    """The traffic of a place so far, in bytes and in packets of Ethernet."""

    sent: int
    received: int
    packets_sent: int


class Place(NamedTuple):
    """One namespace: its name, its address, and the command prefix that runs a program in it."""

    name: str
    host: str

    @property
    def prefix(self) -> tuple[str, ...]:
        """The first words of a command that runs in this place."""
        return ("ip", "netns", "exec", self.name)


class Network:
    """Several places on one bridge. A context manager."""

    def __init__(self, places: int) -> None:
        tag = f"cm{os.getpid()}x{next(_numbers)}"
        self._switch = f"{tag}-switch"
        self.places = [Place(f"{tag}-{at}", self._host(at)) for at in range(1, places + 1)]
        self._namespaces = [*(place.name for place in self.places), self._switch]
        self._rules: dict[Place, list[str]] = {place: [] for place in self.places}

    def __enter__(self) -> Self:
        try:
            self._build()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @staticmethod
    def _host(number: int) -> str:
        return f"10.99.{number >> 8}.{number & 255}"

    def _source(self, place: Place) -> str:
        """Return the address from which the packets of a place come."""
        return place.host

    def _build(self) -> None:
        for name in self._namespaces:
            _run("ip", "netns", "add", name)
        _batch(self._switch, ["link add bridge0 type bridge", "link set bridge0 up"])
        ports = []
        for number, place in enumerate(self.places):
            ports += [
                f"link add port{number} type veth peer name eth0 netns {place.name}",
                f"link set port{number} master bridge0",
                f"link set port{number} up",
            ]
        _batch(self._switch, ports)
        for place in self.places:
            up = [f"addr add {place.host}/16 dev eth0", "link set eth0 up", "link set lo up"]
            _batch(place.name, up)

    def close(self) -> None:
        """End all processes in the places, and remove the network. Idempotent."""
        for name in self._namespaces:
            listed = subprocess.run(
                ["ip", "netns", "pids", name], capture_output=True, text=True, check=False
            )
            for pid in listed.stdout.split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            subprocess.run(["ip", "netns", "del", name], capture_output=True, check=False)

    # ------------------------------------------------------------------ faults

    def deafen(self, receiver: Place, senders: Sequence[Place], *, protocol: str = "") -> None:
        """Drop everything that one place receives from some others, or only ``udp`` or ``tcp``."""
        kind = f"meta l4proto {protocol} " if protocol else ""
        hosts = ", ".join(map(self._source, senders))
        self._rules[receiver].append(f"ip saddr {{ {hosts} }} {kind}drop")
        self._apply(receiver)

    def shut(self, place: Place) -> None:
        """Let nothing into a place but answers, as most routers at home do."""
        self._rules[place].append("ip saddr 10.99.0.0/16 ct state new drop")
        self._apply(place)

    def split(self, one: Sequence[Place], other: Sequence[Place]) -> None:
        """Cut all traffic between two groups."""
        for place in one:
            self.deafen(place, other)
        for place in other:
            self.deafen(place, one)

    def lose(self, percent: int) -> None:
        """Drop this share of all packets, at random."""
        for place in self.places:
            self._rules[place].append(
                f"ip saddr 10.99.0.0/16 numgen random mod 100 < {percent} drop"
            )
            self._apply(place)

    def narrow(self, place: Place, packet_bytes: int) -> None:
        """Drop the packets for a place that are larger, and send no ICMP, as some tunnels do."""
        self._rules[place].append(f"ip saddr 10.99.0.0/16 meta length > {packet_bytes} drop")
        self._apply(place)

    def heal(self) -> None:
        """Remove all faults."""
        for place, rules in self._rules.items():
            if rules:
                rules.clear()
                self._apply(place)

    def _apply(self, place: Place) -> None:
        rules = "\n".join(self._rules[place])
        table = f"table inet faults {{ chain arriving {{ {_CHAIN}\n{rules}\n}}\n}}"
        script = f"table inet faults {{}}\ndelete table inet faults\n{table}\n"
        _run(*place.prefix, "nft", "-f", "-", given=script)

    # ------------------------------------------------------------------ counting

    def octets(self) -> list[Octets]:
        """Return the traffic of each place so far, in the order of ``places``."""
        links = json.loads(_run("ip", "-n", self._switch, "-s", "-j", "link"))
        by_name = {link["ifname"].partition("@")[0]: link["stats64"] for link in links}
        found = []
        for number in range(len(self.places)):
            stats = by_name[f"port{number}"]
            # What the port receives is what the place has sent.
            found.append(Octets(stats["rx"]["bytes"], stats["tx"]["bytes"], stats["rx"]["packets"]))
        return found


class Link(NamedTuple):
    """The link of one place to the middle of an ``Internet``. A rate of 0 is not limited."""

    up_bits: int = 0
    """Bits per second from the place, headers included."""
    down_bits: int = 0
    delay_ms: float = 0
    """In each direction. A round trip between two places takes twice the sum of their delays."""
    queue_ms: int = 200
    """How long packets may wait at a full link before it drops them."""
    loss_percent: float = 0
    """Of the packets in each direction."""
    translated: bool = False
    """Whether the router translates addresses and lets only answers in, as at home."""


class Internet(Network):
    """Places that each have a router, and a link from it to the middle. A context manager.

    A link queues and drops at the router, where the sender's kernel does not see it. Packets have
    at most 1,500 bytes, so a loss hits one segment of TCP.
    """

    def __init__(self, *links: Link) -> None:
        super().__init__(len(links))
        self._links = dict(zip(self.places, links, strict=True))
        self._namespaces += [_router(place) for place in self.places]
        self._delays: list[subprocess.Popen[bytes]] = []

    @staticmethod
    def _host(number: int) -> str:
        return f"10.99.{number}.2"

    def _source(self, place: Place) -> str:
        return _near(place, 6) if self._links[place].translated else place.host

    def _build(self) -> None:
        for name in self._namespaces:
            _run("ip", "netns", "add", name)
        for name in (self._switch, *map(_router, self.places)):
            _run("ip", "netns", "exec", name, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        for number, (place, link) in enumerate(self._links.items()):
            self._connect(place, f"port{number}", link.delay_ms)
            self.change(place, link)

    def _connect(self, place: Place, port: str, delay_ms: float) -> None:
        """Lay the cables: place (.2) to router (.1), and router (.6) to the middle (.5)."""
        router = _router(place)
        if delay_ms:
            command = ["ip", "netns", "exec", router, sys.executable, "-I", __file__]
            command += [str(delay_ms), port]
            self._delays.append(delay := subprocess.Popen(command, stdout=subprocess.PIPE))
            assert delay.stdout is not None
            with delay.stdout:
                assert delay.stdout.readline(), "the TUN devices could not be made"
        else:
            _batch(router, [f"link add wan type veth peer name {port}"])
        _batch(router, [
            f"link set {port} txqueuelen 20000 netns {self._switch}",
            f"link add lan type veth peer name eth0 netns {place.name}",
            f"addr add {_near(place, 1)}/30 dev lan", "link set lan up",
            f"addr add {_near(place, 6)}/30 dev wan", "link set wan txqueuelen 20000 up",
            f"route add 10.99.0.0/16 via {_near(place, 5)}",
        ])  # fmt: skip
        _batch(self._switch, [
            f"addr add {_near(place, 5)}/30 dev {port}", f"link set {port} up",
            f"route add {_near(place, 0)}/30 via {_near(place, 6)}",
        ])  # fmt: skip
        _batch(place.name, [
            f"addr add {place.host}/30 dev eth0", "link set eth0 gso_max_segs 1 up",
            "link set lo up", f"route add 10.99.0.0/16 via {_near(place, 1)}",
        ])  # fmt: skip

    def change(self, place: Place, link: Link) -> None:
        """Give a place another link, with the same delay; open connections stay."""
        assert link.delay_ms == self._links[place].delay_ms, "the delay of a link is fixed"
        self._links[place], router = link, _router(place)
        for device, bits in (("wan", link.up_bits), ("lan", link.down_bits)):
            burst = max(2 * _FRAME_BYTES, bits // 8 // 100)
            limited = f"tbf rate {bits}bit burst {burst} latency {link.queue_ms}ms"
            queue = limited if bits else "pfifo limit 20000"
            _run("tc", "-n", router, "qdisc", "replace", "dev", device, "root", *queue.split())
        passing = f"numgen random mod 10000 < {round(link.loss_percent * 100)} drop\n"
        passing = passing if link.loss_percent else ""
        leaving = ""
        if link.translated:
            passing += 'iifname "wan" ct state new drop\n'
            leaving = 'oifname "wan" masquerade\n'
        script = (
            "table ip link {}\ndelete table ip link\ntable ip link {\n"
            f"chain passing {{ type filter hook forward priority 0;\n{passing}}}\n"
            f"chain leaving {{ type nat hook postrouting priority 100;\n{leaving}}}\n"
            # Without this the router itself would answer, with a reset or by ICMP.
            "chain arriving { type filter hook input priority 0; policy drop; }\n}\n"
        )
        _run("ip", "netns", "exec", router, "nft", "-f", "-", given=script)

    def close(self) -> None:
        """End all processes in the places and routers, and remove the network. Idempotent."""
        for delay in self._delays:
            delay.kill()
            delay.wait()
        super().close()


def _router(place: Place) -> str:
    return f"{place.name}-router"


def _near(place: Place, last: int) -> str:
    """Return the address of a place with another last number."""
    return f"{place.host.rpartition('.')[0]}.{last}"


def _delay_packets(delay_s: float, port: str) -> None:
    """Make the TUN devices ``wan`` and ``port``, and pass packets between them after a delay.

    Ends when the process that started it has ended.
    """
    ends = [os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK) for _ in range(2)]
    for end, name in zip(ends, ("wan", port), strict=True):
        fcntl.ioctl(end, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TUN_WITHOUT_HEADER))
    print("ready", flush=True)
    waiting: deque[tuple[float, int, bytes]] = deque()
    parent = os.getppid()
    while os.getppid() == parent:
        pause_s = max(0.0, waiting[0][0] - time.monotonic()) if waiting else 1.0
        for end in select.select(ends, [], [], pause_s)[0]:
            due_s, other = time.monotonic() + delay_s, sum(ends) - end
            with contextlib.suppress(BlockingIOError):
                for _ in range(64):
                    waiting.append((due_s, other, os.read(end, 2_048)))
        now_s = time.monotonic()
        while waiting and waiting[0][0] <= now_s:
            _, end, packet = waiting.popleft()
            # A device that is not up yet refuses the packet, which is a loss like any other.
            with contextlib.suppress(OSError):
                os.write(end, packet)


class Meter:
    """Measures the most that any place sent within one second."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._seen: list[tuple[float, list[int]]] = []
        self.most = 0
        """Bytes per second."""
        self.look()

    def look(self, *, last: bool = False) -> None:
        """Read the counters if the last reading is old enough, or if this is the ``last`` one."""
        now = time.monotonic()
        if self._seen and now - self._seen[-1][0] < 0.1 and not last:
            return
        sent = [octets.sent for octets in self._network.octets()]
        self._seen.append((now, sent))
        while len(self._seen) > 2 and now - self._seen[1][0] >= 1.0:
            self._seen.pop(0)
        since, before = self._seen[0]
        # From before the first reading until after the last: on a busy machine a reading takes
        # long, and the bytes of that time are in it.
        elapsed = max(1.0, time.monotonic() - since)
        self.most = max(
            self.most, *(int((b - a) / elapsed) for a, b in zip(before, sent, strict=True))
        )


def _run(*command: str, given: str = "") -> str:
    result = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
    assert result.returncode == 0, f"{' '.join(command)}: {result.stderr.strip()}"
    return result.stdout


def _batch(namespace: str, lines: Sequence[str]) -> None:
    _run("ip", "-n", namespace, "-batch", "-", given="\n".join(lines) + "\n")


if __name__ == "__main__":
    _delay_packets(float(sys.argv[1]) / 1_000, sys.argv[2])
