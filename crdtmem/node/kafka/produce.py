"""Answers Produce and InitProducerId: each batch of records is one transaction of the local writer.

The batch of an idempotent producer gets an operation id, so its retry counts once at any node that
has the first attempt, also after a restart. No node therefore keeps sequence numbers. Their other
purpose is order: after a batch was refused for the moment, ``Caller.refused`` has the batches
behind it refused too, until it comes again.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from crdtmem.crdt.entries import unpack_dot
from crdtmem.errors import NotCaughtUp, WrongShard
from crdtmem.node.kafka.caller import FAILURES, Body, Caller
from crdtmem.node.kafka.events import publication
from crdtmem.node.kafka.names import Place, place_of
from crdtmem.node.kafka.placement import STRIPES
from crdtmem.node.kafka.service import now_ms
from crdtmem.node.kafka.topics import least_regions
from crdtmem.node.kafka.wire.codec import Request
from crdtmem.node.kafka.wire.codes import Code, Refusal
from crdtmem.node.kafka.wire.records import read_batches
from crdtmem.replica.transaction import Operation

NO_TRANSACTIONS: Final = "transactions are not offered; use a broker and `crdtmem bridge`"

_QUICK_BYTES: Final = 64 << 10
_QUICK_RECORDS: Final = 500
"""A larger batch is decoded on a thread."""

_UNWRITTEN_RECORDS: Final = 2_000
_UNWRITTEN_BYTES: Final = 2 << 20
"""Beyond these, the batches of a request are committed before its next one is decoded."""

_RECORDS_PER_BATCH: Final = 20
"""A transaction costs as much as so many records."""

_HELD_BACK_MS: Final = 5_000
_FIRST_SERVED_VERSION: Final = 3
_CHECKSUM: Final = slice(17, 21)
_RETRIED: Final = frozenset({
    Code.NOT_LEADER_OR_FOLLOWER, Code.NOT_ENOUGH_REPLICAS, Code.KAFKA_STORAGE_ERROR,
    Code.UNKNOWN_TOPIC_OR_PARTITION,
})  # fmt: skip
"""The errors of a batch that was not written, and that its producer sends again."""


class _Batch(NamedTuple):
    """A decoded batch. ``producer`` is its id and epoch; the id is -1 without idempotence."""

    operations: list[Operation]
    size_bytes: int
    producer: tuple[int, int]
    sequence: int
    checksum: bytes


async def init_producer_id(_: Caller, request: Request) -> Body:
    """Answer InitProducerId with a random id, which needs no agreement between regions."""
    if request.body["transactional_id"] is not None:
        return {"error_code": Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, "producer_epoch": -1}
    return {"producer_id": secrets.randbits(62)}


async def produce(caller: Caller, request: Request) -> Body:
    """Answer Produce. The batches of a request share a commit."""
    responses, writes, records, size_bytes = [], [], 0, 0
    async with asyncio.TaskGroup() as writing:
        for topic in request.body["topic_data"]:
            answers: list[Body] = []
            responses.append({"name": topic["name"], "partition_responses": answers})
            for part in topic["partition_data"]:
                answers.append(answer := {"index": part["index"], "base_offset": -1})
                try:
                    _require_offered(request)
                    place = place_of(topic["name"])
                    # ``_write`` meets these again, and then holds back the producer's next batches.
                    with suppress(NotCaughtUp, WrongShard):
                        caller.place(topic["name"])
                    batch = await _decoded(caller, place, part["index"], part["records"] or b"")
                except FAILURES as error:
                    _refuse(answer, caller.refusal(error))
                    await asyncio.sleep(0)  # Decompressing it may have taken long.
                    continue
                write = _write(caller, request.body, topic["name"], batch, answer)
                writes.append(writing.create_task(write))
                records += len(batch.operations) + _RECORDS_PER_BATCH
                size_bytes += batch.size_bytes
                if records > _UNWRITTEN_RECORDS or size_bytes > _UNWRITTEN_BYTES:
                    await asyncio.wait(writes)
                    writes, records, size_bytes = [], 0, 0
    return {"responses": responses}


def _require_offered(request: Request) -> None:
    if request.version < _FIRST_SERVED_VERSION:
        raise Refusal(Code.UNSUPPORTED_VERSION)
    if request.body["transactional_id"] is not None:
        raise Refusal(Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, NO_TRANSACTIONS)
    if request.body["acks"] not in (-1, 0, 1):
        raise Refusal(Code.INVALID_REQUIRED_ACKS)


def _refuse(answer: Body, refusal: Refusal) -> None:
    answer.update(error_code=refusal.code, error_message=refusal.message or None)


async def _decoded(caller: Caller, place: Place, partition: int, data: bytes) -> _Batch:
    limits, decode = caller.memory.limits, partial(_decode, place, partition % STRIPES, data)
    if len(data) <= _QUICK_BYTES:
        try:
            return decode(_QUICK_BYTES, _QUICK_RECORDS)
        except Refusal as refusal:
            if refusal.code is not Code.MESSAGE_TOO_LARGE:
                raise
    return await caller.memory.runtime.compute(
        partial(decode, limits.batch_bytes, limits.batch_deltas)
    )


def _decode(place: Place, stripe: int, data: bytes, most_bytes: int, most_records: int) -> _Batch:
    """Decode the records of a partition. Can run on any thread."""
    batches = read_batches(data, most_bytes=most_bytes, most_records=most_records)
    if len(batches) != 1 or not batches[0].records or batches[0].is_control:
        raise Refusal(Code.INVALID_RECORD, "a partition takes one batch with at least one record")
    (batch,) = batches
    if batch.is_transactional:
        raise Refusal(Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, NO_TRANSACTIONS)
    operations = [publication(place, stripe, record) for record in batch.records]
    producer = batch.producer_id, batch.producer_epoch
    return _Batch(operations, batch.size_bytes, producer, batch.base_sequence, data[_CHECKSUM])


async def _write(caller: Caller, body: Body, topic: str, batch: _Batch, answer: Body) -> None:
    """Commit a batch, and complete the answer for its partition."""
    partition, operation_id = answer["index"], None
    source = topic, partition, *batch.producer
    if batch.producer[0] >= 0:
        # With the checksum, since a producer that splits a batch uses its sequence again.
        named = repr((*source, batch.sequence, batch.checksum)).encode()
        operation_id = hashlib.blake2b(named, digest_size=16).digest()
    sequence, until_ms, former = caller.refused.get(source, (0, 0, None))
    if former is not None and batch.sequence > sequence and now_ms() < until_ms:
        _refuse(answer, former)
        return
    caller.refused.pop(source, None)
    try:
        place = await caller.existing(topic)
        writer = caller.writer(partition)
        caller.require_leader(topic, partition)
        durability = _durability(caller, place) if body["acks"] == -1 else "local"
        committed = await caller.commit(
            batch.operations,
            operation_id=operation_id,
            durability=durability,
            timeout_ms=body["timeout_ms"],
        )
    except FAILURES as error:
        refusal = caller.refusal(error)
        _refuse(answer, refusal)
        if operation_id is not None and refusal.code in _RETRIED:
            copy = Refusal(refusal.code, refusal.message)  # Its traceback would keep the batch.
            caller.refused.put(source, (batch.sequence, now_ms() + _HELD_BACK_MS, copy))
        return
    first = unpack_dot(committed.first)
    answer["base_offset"] = first.sequence if first.replica == writer else -1
    answer["log_start_offset"] = caller.service.logs.of(place, writer).start


def _durability(caller: Caller, place: Place) -> str:
    """Return the weakest durability that reaches as many regions as the topic asks for."""
    least = least_regions(caller, place)
    if least == 1:
        return "local"
    regions = len(caller.memory.engine.epoch.regions())
    if least > regions:
        raise Refusal(Code.NOT_ENOUGH_REPLICAS, f"the topic needs {least} regions of {regions}")
    return "majority" if least <= regions // 2 + 1 else "all"
