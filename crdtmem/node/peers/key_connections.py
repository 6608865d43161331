"""Carries requests for the key ring between nodes that may share no ring key.

``gossip.key_delivery`` decides which nodes to ask and which requests to answer, ``invitations``
answers the nodes that were invited. Each connection has one request and one answer, and uses the
node's one port:

    "GSP1" ‖ 2 ‖ length u16 ‖ request        answered by: length u16 ‖ answer

Invariants: at most ``_MOST_ACCEPTED`` accepted and ``_MOST_OPENED`` opened connections exist at
once; each ends within ``TIMEOUT_S``; a refused request closes its connection without an answer.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Mapping
from typing import Final

from crdtmem.common.wall_clock import now_us
from crdtmem.node.peers.invitations import Invitations
from crdtmem.node.peers.key_exchange import LENGTH, TIMEOUT_S, exchange
from gossip.driver import steady_us
from gossip.errors import Rejected
from gossip.key_delivery import Delivery, Request
from gossip.wire.keyring import Keyring
from gossip.wire.node_keys import NodeKey
from gossip.wire.sealed_streams import KEYS, stream_prefix

_REQUEST_BYTES: Final = 256
_MOST_ACCEPTED: Final = 64
_MOST_OPENED: Final = 128
_log = logging.getLogger("crdtmem.mesh")


class KeyConnections:
    """Opens and accepts the short connections on which nodes request the key ring.

    ``adopt`` is called with each ring that a member sent.
    """

    def __init__(
        self,
        cluster: str,
        key: NodeKey,
        ring: Keyring,
        routes: Mapping[str, str],
        adopt: Callable[[bytes], None],
    ) -> None:
        self.delivery = Delivery(cluster, key, ring, secrets.token_bytes)
        self.invitations = Invitations(cluster, key, ring.dump)
        self._ring = ring
        self._routes = routes
        self._adopt = adopt
        self._tasks: set[asyncio.Task[None]] = set()
        self._accepted: set[_Accepted] = set()

    def send_due_requests(self, addresses: set[str], reached: set[str]) -> None:
        """Send the requests for the key ring that are due, each on a connection of its own.

        ``addresses`` are the configured peer addresses; ``reached`` are the members that already
        share a ring key with this node.
        """
        room = _MOST_OPENED - len(self._tasks)
        for request in self.delivery.requests(steady_us(), addresses, reached, room):
            task = asyncio.get_running_loop().create_task(self._ask(request))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _ask(self, request: Request) -> None:
        """Send one request, and adopt the ring in its answer."""
        try:
            address = self._routes.get(request.address, request.address)
            answer, _ = await exchange(address, request.frame)
            ring = self.delivery.answered(request, answer)
        except (OSError, TimeoutError, EOFError, ValueError, Rejected) as error:
            _log.debug("no key ring from %s: %s", request.address, error)
            return
        if ring is not None:
            before = self._ring.state_hash
            self._adopt(ring)
            if self._ring.state_hash != before:
                _log.info("a later key ring came from %s", request.address)
                self.delivery.changed()

    def accept(self, transport: asyncio.Transport, received: bytes) -> None:
        """Take over an accepted connection that begins with ``received``; abort it at the limit."""
        if len(self._accepted) >= _MOST_ACCEPTED:
            transport.abort()
            return
        connection = _Accepted(self._answer, transport, self._accepted)
        transport.set_protocol(connection)
        connection.data_received(received)

    def _answer(self, frame: bytes, host: str) -> bytes:
        """Return the answer to a request. Raises ``Rejected``."""
        if Invitations.is_request(frame):
            now_s = now_us() // 1_000_000
            return self.invitations.answer(frame, host, now_s, self.delivery.excluded)
        return self.delivery.answer(frame, steady_us())

    async def close(self) -> None:
        """End every connection. Idempotent."""
        for connection in list(self._accepted):
            connection.transport.abort()
        asking = list(self._tasks)
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)


class _Accepted(asyncio.Protocol):
    """An accepted connection: reads one request, and writes one answer."""

    def __init__(
        self,
        answer: Callable[[bytes, str], bytes],
        transport: asyncio.Transport,
        accepted: set[_Accepted],
    ) -> None:
        self.transport = transport
        self._answer = answer
        self._accepted = accepted
        self._received = b""
        self._is_answered = False
        accepted.add(self)
        self._timeout = asyncio.get_running_loop().call_later(TIMEOUT_S, transport.abort)

    def data_received(self, data: bytes) -> None:
        """Answer once the request is complete."""
        if self._is_answered:
            return
        self._received += data
        start = len(stream_prefix(KEYS)) + LENGTH.size
        if len(self._received) < start:
            return
        (length,) = LENGTH.unpack_from(self._received, start - LENGTH.size)
        if length > _REQUEST_BYTES or len(self._received) > start + length:
            self.transport.abort()
        elif len(self._received) == start + length:
            self._is_answered = True
            host = (self.transport.get_extra_info("peername") or ("an unknown address",))[0]
            try:
                answer = self._answer(self._received[start:], host)
            except Rejected as error:
                _log.info("a request for the key ring from %s was refused: %s", host, error)
                self.transport.abort()
                return
            self.transport.write(LENGTH.pack(len(answer)) + answer)
            self.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Remove the connection from the accepted ones."""
        self._timeout.cancel()
        self._accepted.discard(self)
