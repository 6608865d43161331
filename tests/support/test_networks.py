"""The links of ``tests.support.networks`` do to plain TCP what their settings say."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.capabilities import needs
from tests.support.networks import Internet, Link, Place

needs("namespaces", "nft")

pytestmark = pytest.mark.slow

_RECEIVE = """
import socket
server = socket.create_server(("0.0.0.0", 9000))
print(flush=True)
peer, address = server.accept()
while peer.recv(1 << 16): pass
peer.sendall(address[0].encode())
"""
_SEND = """
import socket, sys, time
began = time.monotonic()
peer = socket.create_connection((sys.argv[1], 9000), float(sys.argv[3]))
peer.sendall(bytes(int(sys.argv[2])))
peer.shutdown(socket.SHUT_WR)
print(peer.recv(99).decode(), time.monotonic() - began)
"""


def copy(source: Place, target: Place, size: int, patience_s: int = 30) -> tuple[str, float] | None:
    """Return the source's address at the target, and the seconds taken; ``None`` for a time-out."""
    receive = [*target.prefix, sys.executable, "-c", _RECEIVE]
    with subprocess.Popen(receive, stdout=subprocess.PIPE) as receiver:
        receiver.stdout.readline()
        send = [*source.prefix, sys.executable, "-c", _SEND, target.host, str(size)]
        sent = subprocess.run([*send, str(patience_s)], capture_output=True, text=True, check=False)
        receiver.kill()
    if sent.returncode:
        assert "TimeoutError" in sent.stderr
        return None
    address, seconds = sent.stdout.split()
    return address, float(seconds)


def test_link_delays_and_limits_a_copy() -> None:
    with Internet(Link(delay_ms=50), Link(up_bits=2_000_000, loss_percent=0.5)) as network:
        far, thin = network.places
        assert copy(far, thin, 1)[1] >= 0.2
        assert copy(thin, far, 250_000)[1] >= 1.0
        assert network.octets()[1].sent > 250_000


def test_translating_router_lets_only_answers_in() -> None:
    with Internet(Link(), Link(translated=True)) as network:
        desk, laptop = network.places
        assert copy(laptop, desk, 1)[0] != laptop.host
        assert copy(desk, laptop, 1, patience_s=1) is None
        network.deafen(desk, [laptop])
        assert copy(laptop, desk, 1, patience_s=1) is None


def test_narrow_path_passes_only_small_packets() -> None:
    with Internet(Link(), Link()) as network:
        one, other = network.places
        network.narrow(other, 1_280)
        assert copy(one, other, 1_000)[0] == one.host
        assert copy(one, other, 5_000, patience_s=1) is None
