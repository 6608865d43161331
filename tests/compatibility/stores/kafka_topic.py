"""Writes and checks a topic through a node's Kafka port, from 0.8.0 on.

The client is that of this version's tests: only the node decides what a topic stores.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from crdtmem import connect
from crdtmem.node.kafka.wire.codes import Code
from tests.node.kafka.broker import KafkaClient
from tests.support.keyed import make_key
from tests.support.shard_fleet import PATIENCE_MS

RETENTION_MS = "31536000000"


@asynccontextmanager
async def _client(url: str, address: str, *spaces: str) -> AsyncIterator[KafkaClient]:
    """Yield a client with a new API key that may write to some spaces."""
    async with await connect(url, timeout_ms=PATIENCE_MS) as owner:
        key = await make_key(owner, "write", *spaces)
    async with await KafkaClient.connect(address, as_owner=False) as client:
        await client.sign_in(key["key"])
        yield client


async def write_topic(url: str, address: str) -> None:
    """Write records, a changed setting with its time, and a group's offsets with their owner."""
    async with await KafkaClient.connect(address) as operator:
        assert (await operator.create())["error_code"] == Code.NONE
        assert await operator.alter(retention_ms=RETENTION_MS) == Code.NONE
    async with _client(url, address, "team") as client:
        offset = await client.put(b"read", b"unread")
        assert await client.commit({0: offset + 1}) == {Code.NONE}


async def check_topic(url: str, address: str) -> None:
    """Check that only a key with the first one's rights continues its group."""
    async with _client(url, address, "team", "other") as stranger:
        assert await stranger.commit({0: 0}) == {Code.GROUP_AUTHORIZATION_FAILED}
    async with _client(url, address, "team") as client:
        assert (await client.configs())["retention.ms"] == RETENTION_MS
        assert await client.values(offsets=await client.committed(1)) == [b"unread"]
