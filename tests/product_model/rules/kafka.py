"""Rules for what only Kafka's clients do: repeated batches, commits and deleted records."""

from __future__ import annotations

import json
from typing import Any

from crdtmem.crdt.streams.topic import STRIPES
from tests.product_model.calls import MEMORY
from tests.product_model.doors.kafka import Kafka, record_of, topic_of
from tests.product_model.doors.mcp import STREAM
from tests.product_model.model import Event, Space
from tests.product_model.rules.groups import check_groups
from tests.product_model.rules.streams import GROUPS, RUNS, check_stream, forget_groups, note
from tests.product_model.step import Step, rule


def _door(step: Step) -> Kafka:
    """Return a client of a drawn node."""
    return step.product.door(Kafka, step.one_of(*sorted(step.cluster.nodes)), step.key)


def _tool(step: Step, door: Kafka) -> Kafka:
    """Return the owner's client of the same node: drawn keys could not share a group's offsets."""
    return step.product.door(Kafka, door.region)


def _fetch_unread(step: Step, space: Space, group: str) -> dict[int, list[Any]]:
    """Fetch from the offsets of a group: that gives exactly what it has not committed."""
    held, topic, door = step.model.streams[space], topic_of(space, STREAM), _door(step)
    found = door.fetch(topic, _tool(step, door).committed(topic, group))
    step.product.check_not_erased(found, f"the records of {topic}")
    read = held.groups.get(group, set()) | held.ahead.get(group, set())
    dots = [door.dot(index, one[0]) for index, records in found.items() for one in records]
    step.expect(sorted(dots), sorted(one.dot for one in held.events if one.dot not in read))
    return found


def check_topic(step: Step, space: Space) -> None:
    """Check what Kafka's consumers would get, in a new group and in each of the model."""
    for group in ("newcomers", *GROUPS):
        if group == "newcomers" or group in step.model.streams[space].groups:
            _fetch_unread(step, space, group)


@rule
def produce_batch(step: Step) -> None:
    """Send a batch to any partition, and again through any node: consumers get its bytes once."""
    held, topic, key = step.model.streams[step.labels], topic_of(step.labels, STREAM), RUNS[0]
    note(step, key)
    call = {"card": "4111", "text": step.text("event")}
    values = {"note": {"ß": 1.5, "text": step.text("event")}, "result": step.text("event")}
    sent = [
        record_of(one, kind, key, step.person) for kind, one in [*values.items(), ("call", call)]
    ]
    values["call"] = {**call, "card": "***"} if held.rule_version else call
    index = step.rng.randrange(STRIPES * len(step.cluster.await_writers()))
    for _ in range(2):
        door = _door(step)
        step.product.trace.append(f"  Kafka at {door.region}: produce to {index}: {sent}")
        door.produce(topic, sent, step.author, index, producer=(len(step.model.tags), 0, 0))
        step.cluster.settle()
    events = step.read(step.space.stream(STREAM).read(last=len(sent))).events
    step.expect({one.author for one in events}, {step.author})
    by = step.author, step.person, step.product.step_times_us[-1]
    for event, (kind, value) in zip(events, values.items(), strict=True):
        held.events.append(Event(event.dot, value, kind, key, *by))
    check_stream(step, step.labels)
    if held.rule_version:
        masked = json.dumps(values["call"], separators=(",", ":")).encode()
        sent[-1] = *sent[-1][:3], masked, sent[-1][4]
    check_topic(step, step.labels)
    for event, given in zip(events, sent, strict=True):
        partition, found = step.cluster.records[event.dot]
        expected = index % STRIPES, *given[1:]
        step.expect((partition % STRIPES, *found[1:4], tuple(found[4])), expected)


@rule
def commit_offsets(step: Step) -> None:
    """Commit some records of each partition, for a group that native consumers use too."""
    held, group = step.model.streams[step.labels], step.one_of(*GROUPS)
    for key in (*RUNS, RUNS[0]):
        note(step, key)
    most, door = step.one_of(1, 1, 1_000), _tool(step, _door(step))
    taken = {at: one[:most] for at, one in _fetch_unread(step, step.labels, group).items() if one}
    offsets = {index: records[-1][0] + 1 for index, records in taken.items()}
    step.product.trace.append(f"  Kafka at {door.region}: commit {offsets} for {group}")
    door.commit(topic_of(step.labels, STREAM), group, offsets)
    step.cluster.settle()
    ahead = held.ahead.setdefault(group, set())
    ahead.update(door.dot(index, one[0]) for index, records in taken.items() for one in records)
    # A native consumer would go on at the lowest stripe of each writer.
    taking = MEMORY.space(*step.labels).stream(STREAM).subscribe(group).take(1_000, timeout_ms=0)
    left, passed = {one.dot for one in step.read(taking)}, held.groups.setdefault(group, set())
    unread = {one.dot for one in held.events} - passed
    assert unread - ahead <= left <= unread, f"a native consumer gets {left} of {unread}"
    assert unread - ahead or not left, f"a native consumer repeats {left}, though all is committed"
    passed.update(unread - left)
    check_groups(step, step.labels)
    _fetch_unread(step, step.labels, group)


@rule
def delete_records(step: Step) -> None:
    """Delete the records of all partitions: no door shows them any more, and no end falls."""
    held = step.model.streams[step.labels]
    note(step, RUNS[0])
    check_topic(step, step.labels)
    forget_groups(step)
    door = _door(step)
    step.product.trace.append(f"  Kafka at {door.region}: delete all records")
    door.delete_records(topic_of(step.labels, STREAM))
    step.cluster.settle()
    held.cut += held.events
    held.events.clear()
    check_stream(step, step.labels)
    check_topic(step, step.labels)
