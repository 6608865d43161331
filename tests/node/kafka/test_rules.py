"""The pure rules: names, records as events, numbers of writers, claims, and positions."""

from __future__ import annotations

import json
import struct
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.crdt.codec import pack
from crdtmem.crdt.streams.publication import event_parts
from crdtmem.crdt.streams.topic import STRIPES
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.node.kafka.assignments import by_stripes
from crdtmem.node.kafka.events import StoredEvent, publication
from crdtmem.node.kafka.lines import Line, Registration, lines_of, numbered
from crdtmem.node.kafka.names import Place, place_of, topic_of
from crdtmem.node.kafka.placement import (
    CLAIM_PATIENCE_MS,
    Announcement,
    Claims,
)
from crdtmem.node.kafka.positions import Positions
from crdtmem.node.kafka.wire.codes import Refusal
from crdtmem.node.kafka.wire.records import write_batches

_SCALARS = st.none() | st.integers() | st.floats() | st.text(max_size=5)
_JSON = st.recursive(
    _SCALARS, lambda one: st.lists(one, max_size=3) | st.dictionaries(st.text(max_size=3), one)
)
_SPELLED = st.builds(json.dumps, _JSON, indent=st.none() | st.just(2), ensure_ascii=st.booleans())
_BYTES = st.none() | st.binary(max_size=8) | st.text(max_size=8).map(str.encode)
_NAMES = st.sampled_from(["a", "b", "", "kafka", "é"])


def _stored(*arguments: Any) -> StoredEvent:
    return StoredEvent(1, 9, pack((1, 5_000, "eu", "ada", None, event_parts(*arguments))))


@pytest.mark.parametrize(
    ("topic", "place"),
    [
        ("orders", (("kafka",), "orders")),
        ("team.runs.calls", (("team", "runs"), "calls")),
        ("a..b.calls..rejected", (("a.b",), "calls.rejected")),
    ],
)
def test_topic_names_one_stream(topic: str, place: Any) -> None:
    assert place_of(topic) == place
    assert topic_of(Place(*place)) == topic


@pytest.mark.parametrize(
    "topic", ["", ".a", "a.", "a...b", "a b", "a\n", "é", 250 * "a", "a." * 9 + "a"]
)
def test_name_without_a_stream_is_refused(topic: str) -> None:
    with pytest.raises(Refusal, match="a topic has"):
        place_of(topic)


@given(_BYTES, _BYTES | _SPELLED.map(str.encode), st.lists(st.tuples(_NAMES, _BYTES), max_size=4))
def test_record_comes_back_byte_for_byte(key: Any, value: Any, headers: Any) -> None:
    operation = publication(Place(("a",), "b"), 3, (0, -1, key, value, headers))
    event = _stored(*operation.arguments)
    assert (event.stripe, *event.record()[:4]) == (3, 9, -1, key, value)
    assert list(event.record()[4]) == headers


@pytest.mark.parametrize(
    "value", [b'{"a":1,"a":2}', b'["\\ud800"]', b"[NaN]", b"[1e999]", 2_000 * b"[", b'{"$bytes":1}']
)
def test_odd_json_comes_back_byte_for_byte(value: bytes) -> None:
    operation = publication(Place(("a",), "b"), 0, (0, 0, None, value, ()))
    assert _stored(*operation.arguments).record()[3] == value


def test_stored_spelling_keeps_its_meaning() -> None:
    spelling = bytes.fromhex("78bb31780585ab568a29353048b554b25200727514400a14802a6a0155b60648")
    headers = {"kafka": {"bucket": 0, "time_ms": 0, "spelling": spelling}}
    assert (
        _stored({"z": 1.5, "é": [2]}, "", "", headers).record()[3] == b'{"\\u00e9": [2], "z": 1.5}'
    )
    assert _stored({"z": "***"}, "", "", headers).record()[3] == b'{"z":"***"}'


_ANY = st.recursive(st.none() | st.integers(-(2**63), 2**64 - 1) | _BYTES | _NAMES, st.lists)
_PARTS = dict.fromkeys(["bucket", "time_ms", "hex", "headers", "spelling"], st.just(1) | _ANY)


@given(_ANY | st.fixed_dictionaries({}, optional=_PARTS))
def test_forged_header_kafka_still_gives_a_record(own: Any) -> None:
    event = _stored([1], "", "", {"kafka": own})
    assert event.stripe in range(STRIPES)
    assert event.record()[3] == b"[1]"
    assert write_batches([event.record()])


@given(st.lists(st.tuples(st.integers(1, 4), st.integers(0, 4)), max_size=8), st.data())
def test_nodes_with_other_knowledge_give_a_writer_the_same_partitions_and_offsets(
    writers: Any, data: Any
) -> None:
    records = [
        Registration(order, order, writer, (former, 100) if former else ())
        for order, (writer, former) in enumerate(writers)
    ]
    stable = data.draw(st.sets(st.sampled_from(range(8))))
    # A node has all records before a stable one, and any of the later ones.
    last = max(stable, default=-1)
    held = [one for one in records if one.order <= last or data.draw(st.booleans())]
    known = numbered(data.draw(st.permutations(held)), stable.__contains__)
    assert {one.writer for one in known} >= {one.writer for one in records if one.dot in stable}

    def places(firsts: Any) -> list[tuple[int, int, int]]:
        lines = enumerate(lines_of(firsts))
        return [(link.writer, number, link.base) for number, line in lines for link in line]

    every = places(numbered(records, lambda _: True))
    assert set(places(known)) <= set(every)
    assert sorted(one[0] for one in every) == sorted({one.writer for one in records})
    assert len({one[1:] for one in every}) == len(every)


@given(st.lists(st.integers(0, 1 << 34), min_size=1, max_size=4), st.data())
def test_cursor_of_an_offset_covers_the_events_up_to_it(lasts: Any, data: Any) -> None:
    line = Line.of(0)
    for writer, last in enumerate(lasts[:-1], 1):
        line = line.then(writer, last)
    events = [
        (writer, at) for writer, last in enumerate(lasts) for at in {min(1, last), last} if at
    ]
    offsets = {one: line.offset(dict([one])) for one in events}
    assert sorted(offsets, key=offsets.get) == sorted(events)
    for event, offset in offsets.items():
        cursor = line.vector(offset)
        assert {one for one in events if cursor.get(one[0], 0) >= one[1]} == {
            one for one in events if one <= event
        }
        assert line.reached(cursor, dict(enumerate(lasts))) == offset


def _assignment(partitions: Any, topics: Any = (b"a", b"bb")) -> bytes:
    listed = struct.pack(f">i{len(partitions)}i", len(partitions), *partitions)
    named = [struct.pack(">h", len(topic)) + topic + listed for topic in topics]
    return struct.pack(">hi", 1, len(topics)) + b"".join(named) + b"\0\0\0\4data"


@pytest.mark.parametrize(
    ("given", "spread"),
    [
        ([[0, 1], [2, 3]], [[0, 1], [2, 3]]),
        ([[0, 1, 2, 3], [4, 5, 6, 7]], [[0, 1, 4, 5], [2, 3, 6, 7]]),
        ([[0, 1, 2], [3, 4, 5], [6, 7], []], [[0, 1, 4], [2, 5, 6], [3, 7], []]),
        ([[0, 1, 2, 3], [4, 5, 6, 9]], [[0, 1, 2, 3], [4, 5, 6, 9]]),
    ],
)
def test_range_gives_each_member_partitions_of_every_region(given: Any, spread: Any) -> None:
    assignments = {f"m{at}": _assignment(one) for at, one in enumerate(given)}
    assert list(by_stripes(assignments).values()) == [*map(_assignment, spread)]
    assert by_stripes({**assignments, "odd": b"all"}) == {**assignments, "odd": b"all"}


def test_claim_works_once_acknowledged_and_yields_to_a_lower_replica() -> None:
    claims, group = Claims(), [b"g"]
    lower, higher = [Announcement(replica, "us", {}, group) for replica in (1, 9)]
    claims.update(0, 5, group, [higher], ())
    assert not claims.held
    claims.update(0, 5, group, [], ())
    assert claims.is_pending(b"g")
    claims.update(1, 5, group, [higher], group)
    assert claims.working == {b"g"}
    claims.update(2, 5, group, [lower], group)
    assert not claims.held | claims.working
    for now_ms in (3, 3 + CLAIM_PATIENCE_MS):
        claims.update(now_ms, 5, group, [], ())
    assert claims.working == {b"g"}


_STRIPE = st.integers(0, STRIPES - 1)


@given(st.lists(_STRIPE | st.tuples(_STRIPE, st.floats(0, 1)), max_size=30))
def test_native_position_covers_only_committed_events(steps: Any) -> None:
    """A step publishes to a stripe, or commits a part of one."""
    events: list[int] = []
    offsets, positions = dict.fromkeys(range(STRIPES), 0), Positions([], None)
    for step in steps:
        if type(step) is int:
            events.append(step)
            continue
        ends = [max([0] + [at + 2 for at, one in enumerate(events) if one == b]) for b in offsets]
        offsets[step[0]] = round(step[1] * ends[step[0]])
        if not positions.exists:
            positions.begin({(7, stripe): len(events) for stripe, end in enumerate(ends) if end})
        positions.commit(7, step[0], offsets[step[0]], "")
        positions.pass_to(7, 0, len(events), [0] * STRIPES, ends)
        positions = Positions([tuple(positions.as_value())], VersionVector(positions.floor))
        assert positions.of(7, step[0], 0).offset == offsets[step[0]]
        unread = [at for at, one in enumerate(events, 1) if at >= offsets[one]]
        assert positions.floor.get(7, 0) < min(unread, default=len(events) + 1)
        waiting = [at for at in unread if positions.of(7, events[at - 1], 0).offset >= 0]
        assert positions.released.get(7, 0) < min(waiting, default=len(events) + 1)
        assert unread or positions.floor.get(7, 0) == len(events)
