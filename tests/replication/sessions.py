"""Builds sessions and hosts without a network, and decodes what they send."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from crdtmem.crdt.features import FEATURES
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.effects import Effect, Send
from crdtmem.replication.framing import HEADER_BYTES, FrameReader, decode_payload
from crdtmem.replication.messages import Hello
from crdtmem.replication.session import PeerSession
from tests.replication.host import Cluster, SyncNode

WINDOW = 8_000
SECOND = 1_000_000


def hello_of(replica: int, holds: Any = (), **fields: Any) -> Hello:
    """Return the introduction of a peer that holds a vector."""
    named = "cluster", 0, (1, 1), replica, f"node-{replica}", "eu"
    hello = Hello(*named, 1, VersionVector(holds), {}, WINDOW, features=tuple(FEATURES))
    return replace(hello, **fields)


def session_to(replica: int, holds: Any = (), **fields: Any) -> PeerSession:
    """Return an open session with a bulk lane and full credit; its handle is the replica id."""
    hello = hello_of(replica, holds)
    session = PeerSession(replica, True, FrameReader(WINDOW), 0, WINDOW, WINDOW, hello, WINDOW)
    return replace(session, **{"vector": hello.vector.copy(), "lane": FrameReader(WINDOW)} | fields)


def host_at(vector: Any = ()) -> SyncNode:
    """Return the empty replica 1, at a vector."""
    host = Cluster().node(1)
    host.state.vector.update(vector)
    return host


def writer(replica: int, *keys: str, **settings: Any) -> SyncNode:
    """Return a lone replica that has written each key in a batch of its own."""
    host = Cluster().node(replica, **settings)
    for key in keys:
        write(host, key)
    return host


def write(host: SyncNode, key: str) -> bytes:
    """Publish a write, and return its batch."""
    host.put(**{key: 1})
    host.cluster.settle()
    return log_of(host)[-1]


def log_of(host: SyncNode) -> list[bytes]:
    """Return the stored batches."""
    return [record.data for record in host.store.replay(after_ordinal=0)]


def sent(effects: Iterable[Effect]) -> list[Any]:
    """Return effects with each frame decoded."""
    return [
        decode_payload(one.frame[HEADER_BYTES:]) if isinstance(one, Send) else one
        for one in effects
    ]


def kinds(effects: Iterable[Effect]) -> list[type]:
    """Return the classes of what ``sent`` returns."""
    return [type(one) for one in sent(effects)]
