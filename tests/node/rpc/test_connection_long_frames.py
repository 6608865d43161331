"""Long frames and transactions that are decoded in slices give the same messages and effects."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.api.wire import framing
from crdtmem.api.wire.framing import (
    RESULT,
    decode_messages,
    decode_messages_in_slices,
    encode_body,
    messages_of_payloads,
    payload_of_messages,
)
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.slices import finish
from crdtmem.errors import MalformedFrame
from tests.support.client_frames import frame_of_messages
from tests.support.processes import NodeProcess
from tests.support.raw import RawConnection

SET = DATATYPES["set"].code
WRITTEN = ("local", 10_000, None)
VALUES = st.recursive(
    st.none() | st.integers(-(1 << 70), 1 << 70) | st.text() | st.binary(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=20,
)


def added(key: str, count: int) -> tuple[Any, ...]:
    """Return the body of a commit of many additions to a set."""
    steps = [(1, ("long",), SET, key, "add", (f"e{number}",), None) for number in range(count)]
    return WRITTEN, ("", 0, None, None, steps)


@given(st.lists(st.tuples(st.integers(0, 9), st.text(), VALUES), min_size=1), st.integers(0, 40))
def test_frame_decoded_in_slices_gives_same_messages(messages: list[Any], slice_bytes: int) -> None:
    payload = payload_of_messages([encode_body(message) for message in messages])
    with patch.object(framing, "_SLICE_BYTES", slice_bytes):
        assert finish(decode_messages_in_slices(payload)) == decode_messages(payload)
        for broken in (payload[:-1], payload + b"\x00", b"\xc1" + payload):
            with pytest.raises(MalformedFrame):
                finish(decode_messages_in_slices(broken))


def test_frames_decoded_together_give_same_messages_as_alone() -> None:
    first, second = (payload_of_messages([encode_body((n, "get", ["x"]))]) for n in (1, 2))
    both = [*decode_messages(first), *decode_messages(second)]
    assert [*messages_of_payloads([first, second])] == both
    # Each of these is malformed alone, though some of them make an array with the next one.
    for malformed in (
        b"",
        b"\x90",
        b"\x01",
        b"\xa1x",
        first[:-1],
        first + first,
        b"\x92" + first[1:],
    ):
        *whole, (number, verb, error) = messages_of_payloads([first, second, malformed, second])
        assert whole == both
        assert (number, verb, type(error)) == (0, None, MalformedFrame)
    parts = [first, first[:-3], first[-3:] + first]
    assert type(messages_of_payloads(parts)[-1][2]) is MalformedFrame


def test_requests_after_long_frame_are_answered_in_order(
    shared_node: NodeProcess,
) -> None:
    count = 3_000
    with RawConnection(shared_node.socket) as connection:
        connection.request(1, "commit", added("k", count))
        number, kind, committed = connection.answer()
        assert (number, kind, committed[3]) == (1, RESULT, count)
        asked = [(number, "get", (("long",), ["x" * 100] * 50)) for number in range(2, 200)]
        asked.append((200, "context", ()))
        connection.send(frame_of_messages([encode_body(each) for each in asked]))
        connection.request(201, "get", (("long",), ["k"]))
        assert [connection.answer()[0] for _ in range(200)] == list(range(2, 202))
        connection.request(202, "read", (("long",), SET, "k", None, 1_000))
        assert connection.answer()[2][0] == tuple(sorted(f"e{number}" for number in range(count)))


def test_quick_answer_does_not_overtake_a_queued_one(shared_node: NodeProcess) -> None:
    quick, queued = ("get", (("long",), ["k"])), ("context", ())
    asked = [(number, *(quick if number % 2 else queued)) for number in range(1, 21)]
    with RawConnection(shared_node.socket) as connection:
        connection.send(frame_of_messages([encode_body(each) for each in asked]))
        assert [connection.answer()[0] for _ in asked] == list(range(1, 21))


def test_invalid_last_step_refuses_whole_long_transaction(
    shared_node: NodeProcess,
) -> None:
    written, (*head, steps) = added("refused", 3_000)
    with RawConnection(shared_node.socket) as connection:
        for number, wrong in enumerate([(1, ("long",)), (*steps[0][:4], "nothing", (), None)], 1):
            connection.request(number, "commit", (written, (*head, [*steps, wrong])))
            assert connection.refusal() in ("malformed_frame", "unknown_name")
        connection.request(3, "read", (("long",), SET, "refused", None, 1_000))
        assert connection.answer()[2][0] == ()


@given(st.lists(st.integers(-2, 1 << 130) | st.lists(st.integers(1 << 64, 1 << 130)) | VALUES))
def test_wide_numbers_have_the_general_encoding(value: list[Any]) -> None:
    assert framing.WideNumbers(value).packed() == encode_body(value)
