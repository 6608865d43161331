"""What ``tests.integrations.bridge.measure`` needs of Kafka."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager

from aiokafka import AIOKafkaProducer

from crdtmem.integrations.bridge.kafka.client import KafkaCluster
from tests.support.servers import Kafka

server = Kafka


@asynccontextmanager
async def alone(url: str) -> AsyncIterator[Callable[[Mapping[str, str]], Awaitable[None]]]:
    """Yield a function that writes messages in one transaction."""
    cluster = KafkaCluster(url)
    await cluster.create({"alone": {}})
    async with AIOKafkaProducer(
        transactional_id="alone", linger_ms=5, max_batch_size=1 << 20, **cluster.options
    ) as producer:

        async def write(page: Mapping[str, str]) -> None:
            async with producer.transaction():
                sent = [
                    await producer.send("alone", value.encode(), key.encode())
                    for key, value in page.items()
                ]
                await asyncio.gather(*sent)

        yield write
