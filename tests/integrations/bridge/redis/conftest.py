"""One Redis for the tests that need no settings of their own."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import redis

from tests.support.servers import Redis


@pytest.fixture(scope="session")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Redis]:
    with Redis(tmp_path_factory.mktemp("redis"), "--appendonly", "no") as running:
        yield running


@pytest.fixture
def keys(server: Redis) -> Iterator[Any]:
    """Yield a client of the empty server, and restore the settings that tests change."""
    with redis.Redis.from_url(server.url, decode_responses=True, protocol=2) as client:
        client.flushall()
        yield client
        client.config_set("maxmemory", 0)
        client.config_set("maxmemory-policy", "noeviction")
        client.replicaof("no", "one")


@pytest.fixture
def counting(keys: Any) -> None:
    """Skip a test of what Redis shows from version 7 on."""
    if int(keys.info()["redis_version"].partition(".")[0]) < 7:
        pytest.skip("Redis 6 does not count the entries of a stream")
