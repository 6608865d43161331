"""Answers Produce and InitProducerId: a batch of records is one transaction of the local writer.

Clients bound a batch by its bytes alone. One that is too much for a transaction takes several, one
after the other, and each has an operation id of its own.

The batch of an idempotent producer gets an operation id, so its retry counts once at any node that
has the first attempt, also after a restart. No node therefore keeps sequence numbers. Their other
purpose is order: after a batch was refused for the moment, ``Caller.refused`` has the batches
behind it refused too, until it comes again.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import zlib
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, Final, NamedTuple

from crdtmem.crdt.entries import unpack_dot
from crdtmem.crdt.features import HISTORY_ON_REQUEST
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.streams.topic import MESSAGE_BYTES, STRIPES, is_compacted, limit_of, settings_of
from crdtmem.errors import LimitExceeded, NotCaughtUp, WrongShard
from crdtmem.node.access.rules import admit
from crdtmem.node.containers import MOST_CONTAINERS
from crdtmem.node.kafka.caller import FAILURES, Body, Caller
from crdtmem.node.kafka.configs import least_regions, why_unordered
from crdtmem.node.kafka.events import OPENING, publication
from crdtmem.node.kafka.names import Place, place_of
from crdtmem.node.kafka.service import now_ms
from crdtmem.node.kafka.wire.codec import Request
from crdtmem.node.kafka.wire.codes import Code, Refusal
from crdtmem.node.kafka.wire.records import Record, read_batches
from crdtmem.replica.transaction import Committed, Operation, Transaction

NO_TRANSACTIONS: Final = "transactions are not offered; use a broker and `crdtmem bridge`"

_QUICK_BYTES: Final = 64 << 10
_QUICK_RECORDS: Final = 500
"""A larger batch is decoded on a thread."""

_USUAL_BYTES: Final = 256 << 10
_USUAL_RATIO: Final = 8
"""Admission has counted a batch's compressed bytes. A batch that unpacks to more than both of
these, or has too many records for a transaction, waits for a place among the few *large* ones."""

MOST_RECORDS: Final = 200_000
"""More than fit into the mebibyte that Kafka allows a batch by default."""

_GROWTH: Final = 4
"""As an event, with its spelling and its numbers, a record has at most so many times its bytes."""

_UNWRITTEN_RECORDS: Final = 2_000
_UNWRITTEN_BYTES: Final = 2 << 20
"""Beyond these, the batches of a request are committed before its next one is decoded."""

_RECORDS_PER_BATCH: Final = 20
"""A transaction costs as much as so many records."""

_HELD_BACK_MS: Final = 5_000
_FIRST_SERVED_VERSION: Final = 3
_SINCE_0_5: Final = frozenset({HISTORY_ON_REQUEST})
_CHECKSUM: Final = slice(17, 21)
_RETRIED: Final = frozenset({
    Code.NOT_LEADER_OR_FOLLOWER, Code.NOT_ENOUGH_REPLICAS, Code.KAFKA_STORAGE_ERROR,
    Code.UNKNOWN_TOPIC_OR_PARTITION,
})  # fmt: skip
"""The errors of a batch that was not written, and that its producer sends again."""


class _Batch(NamedTuple):
    """A decoded batch. ``producer`` is its id and epoch; the id is -1 without idempotence."""

    records: Sequence[Record]
    first: list[Operation]
    """The operations of its first transaction."""
    operations_from: Callable[[int], list[Operation]]
    """Returns those of the transaction that begins with a record. Can run on any thread."""
    size_bytes: int
    sent_bytes: int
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
                # Holds the place of a large batch, until its records are on this node's disk.
                async with AsyncExitStack() as large:
                    try:
                        _require_offered(request)
                        place = place_of(topic["name"])
                        if caller.grant is not None:
                            admit(caller.grant, "commit", (None, Transaction()))
                        # ``_write`` meets these again, and then holds back the next batches.
                        with suppress(NotCaughtUp, WrongShard):
                            caller.place(topic["name"])
                        data = part["records"] or b""
                        batch = await _decoded(caller, place, part["index"], data, large)
                    except FAILURES as error:
                        _refuse(answer, caller.refusal(error))
                        await asyncio.sleep(0)  # Decompressing it may have taken long.
                        continue
                    held = large.pop_all()
                write = _write(caller, request.body, topic["name"], batch, answer, held)
                writes.append(writing.create_task(write))
                records += len(batch.records) + _RECORDS_PER_BATCH
                size_bytes += batch.size_bytes
                del batch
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


async def _decoded(
    caller: Caller, place: Place, partition: int, data: bytes, large: AsyncExitStack
) -> _Batch:
    """Decode a batch within growing bounds; for a large one, ``large`` first takes a place."""
    limits, compute = caller.memory.limits, caller.memory.runtime.compute
    decode = partial(_decode, place, partition % STRIPES, data, limits)
    if len(data) <= _QUICK_BYTES:
        with _UnlessTooLarge():
            return decode(_QUICK_BYTES, _QUICK_RECORDS)
    usual_bytes = min(max(_USUAL_BYTES, _USUAL_RATIO * len(data)), limits.batch_bytes)
    with _UnlessTooLarge():
        return await compute(partial(decode, usual_bytes, limits.batch_deltas))
    await large.enter_async_context(caller.service.large_batches)
    return await compute(partial(decode, limits.batch_bytes, MOST_RECORDS))


class _UnlessTooLarge:
    """Ends a ``with`` block quietly if a batch exceeds the bounds with which it was read."""

    def __enter__(self) -> None:
        """Do nothing."""

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        return isinstance(error, Refusal) and error.code is Code.MESSAGE_TOO_LARGE


def _decode(
    place: Place, stripe: int, data: bytes, limits: Limits, most_bytes: int, most_records: int
) -> _Batch:
    """Decode the records of a partition. Can run on any thread."""
    batches = read_batches(data, most_bytes=most_bytes, most_records=most_records)
    if len(batches) != 1 or not batches[0].records or batches[0].is_control:
        raise Refusal(Code.INVALID_RECORD, "a partition takes one batch with at least one record")
    (batch,) = batches
    if batch.is_transactional:
        raise Refusal(Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, NO_TRANSACTIONS)
    records = batch.records
    is_small = batch.size_bytes <= min(MOST_CONTAINERS, limits.batch_bytes // _GROWTH)

    def operations_from(start: int) -> list[Operation]:
        some = records[start : start + limits.batch_deltas]
        some = some if is_small else some[: _fitting(some, limits)]
        return [publication(place, stripe, one, limits.value_bytes) for one in some]

    first = operations_from(0)
    # A client splits a batch that is too large, and would then repeat what was written of it.
    if any(_size_of(one) > limits.value_bytes for one in records[len(first) :]):
        raise LimitExceeded(f"a record has over {limits.value_bytes} bytes", hint="split it")
    producer, checksum = (batch.producer_id, batch.producer_epoch), data[_CHECKSUM]
    sizes = batch.size_bytes, len(data)
    return _Batch(records, first, operations_from, *sizes, producer, batch.base_sequence, checksum)


def _size_of(record: Record) -> int:
    _, _, key, value, headers = record
    in_headers = sum([len(name) + len(one or b"") for name, one in headers]) if headers else 0
    return len(key or b"") + len(value or b"") + in_headers


def _fitting(records: Sequence[Record], limits: Limits) -> int:
    """Return how many records have the bytes, maps and lists of one transaction; at least one."""
    size_bytes = containers = 0
    for count, record in enumerate(records):
        size_bytes += _size_of(record)
        if (value := record[3]) and value[:64].lstrip().startswith(OPENING):
            containers += value.count(b"{") + value.count(b"[")
        if count and (_GROWTH * size_bytes > limits.batch_bytes or containers > MOST_CONTAINERS):
            return count
    return len(records)


async def _write(
    caller: Caller, body: Body, topic: str, batch: _Batch, answer: Body, large: AsyncExitStack
) -> None:
    """Commit a batch, and complete the answer for its partition."""
    partition = answer["index"]
    source = topic, partition, *batch.producer
    sequence, until_ms, former = caller.refused.get(source, (0, 0, None))
    async with large:
        if former is not None and batch.sequence > sequence and now_ms() < until_ms:
            _refuse(answer, former)
            return
        caller.refused.pop(source, None)
        try:
            place = await caller.existing(topic)
            log = caller.log(place, partition)
            caller.require_leader(topic, partition)
            _require_settings_kept(caller, place, batch)
            durability = _durability(caller, place) if body["acks"] == -1 else "local"
            terms = {"durability": durability, "timeout_ms": body["timeout_ms"]}
            committed = await _commit(caller, source, batch, terms, large)
        except FAILURES as error:
            refusal = caller.refusal(error)
            _refuse(answer, refusal)
            if batch.producer[0] >= 0 and refusal.code in _RETRIED:
                copy = Refusal(refusal.code, refusal.message)  # Its traceback would keep the batch.
                caller.refused.put(source, (batch.sequence, now_ms() + _HELD_BACK_MS, copy))
            return
    first = unpack_dot(committed.first)
    answer["base_offset"] = log.line.offset({first.replica: first.sequence}) or -1
    answer["log_start_offset"] = log.starts()[partition % STRIPES]


def _require_settings_kept(caller: Caller, place: Place, batch: _Batch) -> None:
    """Raise ``Refusal`` for a batch that the settings of its topic rule out."""
    settings = settings_of(caller.fields(place))
    most_bytes = limit_of(settings, MESSAGE_BYTES)
    if most_bytes is not None and batch.sent_bytes > most_bytes:
        raise Refusal(Code.MESSAGE_TOO_LARGE, f"the topic has {MESSAGE_BYTES}={most_bytes}")
    if not is_compacted(settings):
        return
    if any(key is None for _, _, key, _, _ in batch.records):
        raise Refusal(Code.INVALID_RECORD, "each record of a compacted topic needs a key")
    # The records of the first line's node keep their order, whatever other nodes there are.
    if caller.line(0)[-1].writer != (own := caller.memory.replica_id):
        if not caller.service.directory.has_numbers([own]):
            raise Refusal(Code.NOT_LEADER_OR_FOLLOWER, "this node has no partitions yet")
        raise Refusal(Code.POLICY_VIOLATION, why_unordered(caller))


async def _commit(
    caller: Caller, source: tuple[Any, ...], batch: _Batch, terms: Body, large: AsyncExitStack
) -> Committed:
    """Commit the transactions of a batch; return the outcome of the first."""
    operations, outcomes, start = batch.first, list[Committed](), 0
    while True:
        end = start + len(operations)
        identity = _operation_id(caller, source, batch, start, end)
        is_last = end == len(batch.records)
        if is_last and terms["durability"] != "local":
            # A wait for other regions must not keep the large batches of other clients waiting.
            await large.aclose()
        given = terms if is_last else terms | {"durability": "local"}
        try:
            outcomes.append(await caller.commit(operations, operation_id=identity, **given))
        except LimitExceeded as error:
            if not start or caller.refusal(error).code is not Code.MESSAGE_TOO_LARGE:
                raise
            # Clients would split the batch and send its first records again, under other ids.
            words = f"the first {start} records are stored; then: {error.message}"
            raise Refusal(Code.INVALID_RECORD, words) from error
        if is_last:
            return outcomes[0]
        operations.clear()
        start = end
        operations = await caller.memory.runtime.compute(partial(batch.operations_from, start))


def _operation_id(
    caller: Caller, source: tuple[Any, ...], batch: _Batch, start: int, end: int
) -> bytes | None:
    """Return the id of the transaction with some records of a batch; none without idempotence.

    It covers their number and the last of them, since a producer that splits a batch uses its
    sequence again. It does not cover their times, which KafkaJS takes anew for each attempt.
    """
    if batch.producer[0] < 0:
        return None
    _, _, key, value, _ = batch.records[end - 1]
    content: object = end - start, zlib.crc32(value or b"", zlib.crc32(key or b""))
    if end - start == len(batch.records) and caller.memory.engine.epoch.lacking(_SINCE_0_5):
        content = batch.checksum  # A retry may reach a member of 0.4.0, whose ids have this.
    named = repr((*source, batch.sequence + start, content)).encode()
    return hashlib.blake2b(named, digest_size=16).digest()


def _durability(caller: Caller, place: Place) -> str:
    """Return the weakest durability that reaches as many regions as the topic asks for."""
    least = least_regions(caller, place)
    if least == 1:
        return "local"
    regions = len(caller.memory.engine.epoch.regions())
    if least > regions:
        raise Refusal(Code.NOT_ENOUGH_REPLICAS, f"the topic needs {least} regions of {regions}")
    return "majority" if least <= regions // 2 + 1 else "all"
