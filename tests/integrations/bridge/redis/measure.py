"""What ``tests.integrations.bridge.measure`` needs of Redis."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager

from redis import asyncio as redis

from tests.support.servers import Redis

server = Redis


@asynccontextmanager
async def alone(url: str) -> AsyncIterator[Callable[[Mapping[str, str]], Awaitable[None]]]:
    """Yield a function that sets keys in one transaction."""
    async with redis.Redis.from_url(url) as client:

        async def write(page: Mapping[str, str]) -> None:
            async with client.pipeline() as commands:
                for key, value in page.items():
                    commands.set(f"alone:{key}", value)
                await commands.execute()

        yield write
