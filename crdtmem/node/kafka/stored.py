"""Answers the requests about the stored records of partitions: DeleteRecords and DescribeLogDirs.

A cut concerns all stripes of a writer at once. So ``DeleteRecords`` first notes the new start of
one partition, which hides the records from Kafka's clients, and then cuts what no stripe needs any
more.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from crdtmem.crdt.datatypes.stream import begin_of
from crdtmem.crdt.streams.topic import DELETED, STRIPES, Gone, deletes, settings_of
from crdtmem.crdt.version_vector import Context
from crdtmem.node.kafka.caller import FAILURES, Body, Caller
from crdtmem.node.kafka.lines import Line
from crdtmem.node.kafka.names import Place
from crdtmem.node.kafka.wire.codec import Request
from crdtmem.node.kafka.wire.codes import Code, Refusal

_TO_THE_END: Final = -1
_SAMPLE_EVENTS: Final = 100


async def delete_records(caller: Caller, request: Request) -> Body:
    """Answer DeleteRecords."""
    topics = []
    for topic in request.body["topics"]:
        partitions = []
        for asked in topic["partitions"]:
            index = asked["partition_index"]
            told = await caller.outcome(_delete(caller, topic["name"], index, asked["offset"]))
            partitions.append({"partition_index": index, "low_watermark": -1, **told})
        topics.append({"name": topic["name"], "partitions": partitions})
    return {"topics": topics}


async def _delete(caller: Caller, topic: str, index: int, before: int) -> Body:
    """Delete the records of a partition before an offset."""
    place, engine = await caller.existing(topic), caller.memory.engine
    log, stripe = caller.log(place, index), index % STRIPES
    caller.require_leader(topic, index)
    if not deletes(settings_of(caller.fields(place))):
        raise Refusal(Code.POLICY_VIOLATION)
    last = await log.last()
    ends, end = await log.ends(last), await log.end(stripe, last)
    before = end if before == _TO_THE_END else before
    if not 0 <= before <= end:
        raise Refusal(Code.OFFSET_OUT_OF_RANGE)
    starts = log.starts()
    if before > max(starts[stripe], 1):
        starts[stripe], begin = before, begin_of(engine.state, *place)
        needed = [start for start, its_end in zip(starts, ends, strict=True) if start < its_end]
        cut = log.line.vector(min(needed, default=last + 1) - 1)
        # A cut of a hidden copy would take its original from another partition.
        for writer, first in (await caller.service.logs.first_parted(place, begin, cut)).items():
            cut = cut.meet({**cut, writer: first - 1})
        gone = Gone(caller.fields(place))
        gone.note(DELETED, {(one, stripe): at for one, at in log.line.vector(before - 1).items()})
        gone.note_cut(begin_of(engine.state, *place), cut, {})
        await caller.change(place, gone.as_step(), *[("cut", str(Context(cut)))] * bool(cut))
    return {"low_watermark": starts[stripe]}


async def describe_log_dirs(caller: Caller, request: Request) -> Body:
    """Answer DescribeLogDirs with one folder, which has the partitions that this node leads."""
    asked: dict[str, Collection[int]]
    if request.body["topics"] is None:
        asked = {topic: caller.partitions async for topic, _ in caller.topics()}
    else:
        asked = {one["topic"]: set(one["partitions"]) for one in request.body["topics"]}
    topics = []
    for topic, wanted in asked.items():
        try:
            partitions = await _sizes(caller, topic, wanted)
        except FAILURES as error:
            caller.refusal(error)  # The answer has no code for a topic: Kafka leaves it out too.
        else:
            topics += [{"name": topic, "partitions": partitions}] if partitions else []
        await caller.take_turns()
    return {"results": [{"log_dir": "/crdtmem", "topics": topics}]}


async def _sizes(caller: Caller, topic: str, wanted: Collection[int]) -> list[Body]:
    place, leads = await caller.existing(topic), caller.service.leads
    led = [
        at for at in caller.partitions if at in wanted and leads(caller.client_region, topic, at)
    ]
    sizes = {line: await _estimate(caller, place, line) for line in set(map(caller.line, led))}
    return [
        {"partition_index": at, "partition_size": sizes[caller.line(at)][at % STRIPES]}
        for at in led
    ]


async def _estimate(caller: Caller, place: Place, line: Line) -> list[int]:
    """Return the bytes of each stripe's keys and values, as each writer's first events suggest."""
    logs, sizes = caller.service.logs, [0] * STRIPES
    lasts = await logs.last_sequences(place)
    for link in line:
        log, last = logs.of(place, Line.of(link.writer)), lasts.get(link.writer, 0)
        page = await log.page(log.cut, _SAMPLE_EVENTS)
        if not page.events:
            continue
        first, sampled = page.events[0].offset - 1, page.events[-1].offset
        for event in page.events:
            _, _, key, value, _ = event.record()
            size_bytes = len(key or b"") + len(value or b"")
            sizes[event.stripe] += size_bytes * (max(last, sampled) - first) // (sampled - first)
    return sizes
