"""An auditor that knows only Kafka: two unchanged consumers of aiokafka in one group.

One stays in a region that meets accidents, and is never started again unless it raises an error.
The other moves from region to region, so it shares the partitions, stands by, or takes over.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import cycle
from math import inf
from typing import Any, Final

from aiokafka import AIOKafkaConsumer
from aiokafka.errors import CommitFailedError, KafkaError

from crdtmem import Event
from crdtmem.cli.demo.cluster import REGIONS, until
from simulations.desk.app import SPACE
from simulations.desk.ledger import Ledger, Tracker
from simulations.desk.regions import PATIENCE_S, Regions
from simulations.desk.staff import Staff

_TOPIC: Final = f"{SPACE}.calls"
_GROUP: Final = "kafka-auditors"
_SHIFT_S: Final = 25.0
_OPTIONS: Final = {
    "security_protocol": "SASL_PLAINTEXT", "sasl_plain_username": "key",
    "auto_offset_reset": "earliest", "enable_auto_commit": False, "metadata_max_age_ms": 3_000,
    "session_timeout_ms": 6_000, "heartbeat_interval_ms": 1_000, "request_timeout_ms": 10_000,
}  # fmt: skip


def _event(record: Any) -> Event:
    """Return the event that a record stands for; its headers are the record's place."""
    told = {name.removeprefix("crdtmem-"): raw.decode() for name, raw in record.headers}
    text = record.value and record.value.decode()
    value = json.loads(text) if text and text.startswith("{") else text
    named = value, told.get("kind", ""), (record.key or b"").decode()
    place = {"partition": record.partition, "offset": record.offset}
    return Event(*named, place, told.get("answers", ""), told["dot"], told["author"], "", 0, 0)


async def _poll(consumer: Any) -> list[Event]:
    batches = await consumer.getmany(timeout_ms=1_000, max_records=500)
    return [_event(record) for records in batches.values() for record in records]


async def _has_all(consumer: Any) -> bool:
    """Return whether a consumer has all partitions, and stands at their ends."""
    partitions = consumer.assignment()
    if not partitions or len(partitions) < len(consumer.partitions_for_topic(_TOPIC)):
        return False
    ends = await consumer.end_offsets(list(partitions))
    return all([await consumer.position(one) >= end for one, end in ends.items()])


class KafkaAuditor:
    """The consumers of one run. The ledger gets each poll as a step ``poll``."""

    def __init__(self, regions: Regions, staff: Staff, ledger: Ledger) -> None:
        self._regions, self._staff, self._ledger = regions, staff, ledger

    @asynccontextmanager
    async def _consumer(
        self, client_region: str, group: str | None
    ) -> AsyncIterator[tuple[Any, Tracker]]:
        track = Tracker(self._ledger, "kafka-auditor", None, {}, client_region)
        consumer = AIOKafkaConsumer(
            _TOPIC,
            group_id=group,
            bootstrap_servers=[self._regions.address(region, client_region) for region in REGIONS],
            sasl_plain_password=self._staff.key_of("auditor"),
            **_OPTIONS,
        )
        try:
            await track("start consumer", consumer.start())
            yield consumer, track
        finally:
            await track("stop consumer", consumer.stop())

    async def _audit(self, consumer: Any, track: Tracker) -> None:
        if await track("poll", _poll(consumer)):
            with suppress(CommitFailedError):
                await track("commit offsets", consumer.commit())

    async def _consume(self, client_regions: Iterable[str], shift_s: float) -> None:
        for client_region in cycle(client_regions):
            if not self._staff.works:
                return
            ends_s = time.monotonic() + shift_s
            # The tracker has entered the error, and the checks will judge it.
            with suppress(KafkaError):
                async with self._consumer(client_region, _GROUP) as member:
                    while self._staff.works and time.monotonic() < ends_s:
                        await self._audit(*member)
                        await asyncio.sleep(0.5)
            await asyncio.sleep(1)

    async def work(self, disturbed: Sequence[str]) -> None:
        """Audit until the staff stops; ``disturbed`` are the regions whose nodes are killed."""
        await asyncio.gather(self._consume(disturbed[:1], inf), self._consume(REGIONS, _SHIFT_S))

    async def finish(self, client_region: str) -> None:
        """Let one consumer read what the group has not committed."""
        async with self._consumer(client_region, _GROUP) as (consumer, track):

            async def has_all() -> bool:
                await self._audit(consumer, track)
                return await _has_all(consumer)

            await until(has_all, "end of the records", timeout_s=PATIENCE_S)

    async def replay(self, client_region: str) -> list[Event]:
        """Return what a new consumer without a group reads in a region."""
        events: list[Event] = []
        async with self._consumer(client_region, None) as (consumer, _):
            while not await _has_all(consumer):
                events += await _poll(consumer)
        return events
