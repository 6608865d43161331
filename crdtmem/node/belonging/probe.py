"""Asks the nodes at some addresses who they are, without making this node known to them.

A node sends its ``Hello`` as soon as the caller has proven that it holds the key ring. A probe
reads that and hangs up. It sends no ``Hello`` itself, so nobody admits it or lists it. A node
that can only be called learns the same from the ``Hello`` of its callers.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import Iterable
from contextlib import closing
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from crdtmem.common.wall_clock import now_us
from crdtmem.errors import RemoteError
from crdtmem.node.peers.connections import PeerConnection
from crdtmem.node.settings import Settings, parse_address
from crdtmem.replication.framing import FrameReader
from crdtmem.replication.messages import Hello
from gossip.errors import AuthenticationFailed, GossipError
from gossip.wire.keyring import Keyring
from gossip.wire.sealed_streams import EMBEDDER, SALT_BYTES, StreamSeal

_CONNECT_S: Final = 2.0
_ANSWER_S: Final = 5.0
_HELLO_BYTES: Final = 1 << 20
_MOST_ADDRESSES: Final = 64


class Answer(NamedTuple):
    """A node that runs at an address; ``hello`` is ``None`` if it has another ring or name."""

    address: str
    hello: Hello | None

    @property
    def is_member(self) -> bool:
        """Whether the node is a member. A copy names its cluster too, but cannot write yet."""
        hello = self.hello
        if hello is None or not hello.cluster_id:
            return False
        return bool(hello.vector.get(hello.replica, 0)) or not hello.predecessor


class Callers:
    """Collects the ``Hello`` of the latest nodes that have called a paused node."""

    def __init__(self) -> None:
        self.answers: deque[Answer] = deque(maxlen=_MOST_ADDRESSES)
        self._frames: WeakKeyDictionary[PeerConnection, FrameReader] = WeakKeyDictionary()

    def overhear(self, connection: PeerConnection, data: bytes) -> None:
        """Read the next bytes of a caller."""
        frames = self._frames.setdefault(connection, FrameReader(_HELLO_BYTES))
        try:
            hellos = [one for one in frames.feed(data) if isinstance(one, Hello)]
        except RemoteError as error:
            connection.drop(error)
        else:
            self.answers.extend(Answer(connection.address, hello) for hello in hellos)


async def probe(addresses: Iterable[str], settings: Settings, ring: Keyring | None) -> list[Answer]:
    """Return the answers at the first ``_MOST_ADDRESSES`` addresses, which are asked at once."""
    asked = [*dict.fromkeys(filter(None, addresses))][:_MOST_ADDRESSES]
    answers = await asyncio.gather(*(_ask(address, settings, ring) for address in asked))
    return [answer for answer in answers if answer is not None]


async def _ask(address: str, settings: Settings, ring: Keyring | None) -> Answer | None:
    routes = dict(route.split("=", 1) for route in settings.mesh.routes)
    salt = secrets.token_bytes(SALT_BYTES)
    seal = StreamSeal(
        settings.cluster, ring, salt, initiator=True, purpose=EMBEDDER, wall_us=now_us()
    )
    frames = FrameReader(_HELLO_BYTES)
    try:
        host, port = parse_address(routes.get(address, address))
        async with asyncio.timeout(_CONNECT_S):
            reader, writer = await asyncio.open_connection(host, port)
        with closing(writer):
            writer.write(seal.hello())
            async with asyncio.timeout(_ANSWER_S):
                while data := await reader.read(1 << 16):
                    for message in frames.feed(b"".join(seal.receive(data))):
                        return Answer(address, message) if isinstance(message, Hello) else None
                    writer.write(seal.prove())
    except AuthenticationFailed:
        return Answer(address, None)
    except OSError, ValueError, GossipError, RemoteError:
        # No node runs there: the address is invalid or silent, or belongs to another program.
        return None
    return None
