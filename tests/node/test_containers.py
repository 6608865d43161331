"""Requests with too many maps and lists are refused before they are decoded."""

from __future__ import annotations

import json
from typing import Any

import msgpack
import psutil
import pytest

from crdtmem.crdt.slices import finish
from crdtmem.errors import LimitExceeded, MalformedFrame
from crdtmem.node import containers
from crdtmem.node.containers import check_json, check_msgpack, messages_in_slices
from tests.node.http.hostile import JSON, MIB, Wire, length, put
from tests.node.memory_use import peak_bytes
from tests.support.processes import NodeProcess
from tests.support.raw import RawConnection

_EMPTY_MAPS = [{}] * (containers.MOST_CONTAINERS + 1)
_BRACES = 'x"{[\\' * (containers.MOST_CONTAINERS // 2 + 1)


@pytest.mark.slow
def test_too_many_containers_are_counted_in_json_and_msgpack() -> None:
    for value in (_EMPTY_MAPS, {"a": [[]] * len(_EMPTY_MAPS)}):
        with pytest.raises(LimitExceeded, match="250000 maps and lists"):
            check_json(json.dumps(value).encode())
        with pytest.raises(LimitExceeded, match="250000 maps and lists"):
            check_msgpack([msgpack.packb(value)])
    halves = [msgpack.packb(_EMPTY_MAPS[::2])] * 2
    check_msgpack(halves[:1])
    with pytest.raises(LimitExceeded):
        check_msgpack(halves)


@pytest.mark.sampled
@pytest.mark.parametrize("start", range(5))
def test_text_that_looks_like_containers_is_not_counted(start: int) -> None:
    # From different starts, so that the edges of what is looked at at once cut all pairs.
    value: list[Any] = ["-" * start, _BRACES, "\\", {"[{": _BRACES}]
    check_json(json.dumps(value).encode())
    check_json(json.dumps(value, ensure_ascii=False).encode())
    check_msgpack([msgpack.packb([value, "中文" * containers.MOST_CONTAINERS])])


def test_value_above_transaction_limit_is_refused() -> None:
    check_json(json.dumps([1] * 1_000_000).encode())
    with pytest.raises(LimitExceeded):
        check_json(b"[" + b"1," * (containers.MOST_ITEMS + 1) + b"1]")


@pytest.mark.slow
def test_refused_message_does_not_affect_rest_of_its_frame() -> None:
    asked = [(1, "context", ()), (2, "commit", _EMPTY_MAPS), (3, "get", (["team"], ["a"]))]
    first, second, third = finish(messages_in_slices(msgpack.packb(asked)))
    assert (first, third) == ((1, "context", ()), (3, "get", (("team",), ("a",))))
    assert second[:2] == (2, "commit")
    assert isinstance(second[2], LimitExceeded)
    with pytest.raises(MalformedFrame):
        finish(messages_in_slices(msgpack.packb(asked)[:-9]))
    with pytest.raises(MalformedFrame):
        finish(messages_in_slices(msgpack.packb({"a": _EMPTY_MAPS})))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Any:
    with NodeProcess(tmp_path_factory.mktemp("containers"), "--http=127.0.0.1:0") as started:
        yield started


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (JSON, b'{"value":[' + b"{}," * 2_790_000 + b"{}]}"),
        (b"Content-Type: application/msgpack\r\n",
         b"\x81\xa5value\xdd" + (7 * MIB).to_bytes(4, "big") + b"\x80" * 7 * MIB),
    ],
    ids=["JSON", "MessagePack"],
)  # fmt: skip
def test_megabytes_of_empty_maps_take_hardly_any_memory(
    kind: bytes, body: bytes, node: NodeProcess
) -> None:
    before = psutil.Process(node.pid).memory_info().rss
    with Wire(node) as wire:
        sent = put(length(body), body).replace(JSON, kind)
        wire.send(sent)
        assert wire.refusal() == (413, "limit_exceeded")
    assert peak_bytes(node) - before < 64 * MIB


def test_control_socket_refuses_request_with_too_many_maps(node: NodeProcess) -> None:
    packed = msgpack.packb([_EMPTY_MAPS])
    run = (0, ("team",), 1, msgpack.packb(["city"]), packed)
    step = (1, ("team",), 1, "city", "set", (_EMPTY_MAPS,), None)
    with RawConnection(node.socket) as connection:
        for number, sent in enumerate((run, step), 1):
            body = ("local", 1_000, None), ("", 0, None, None, (sent,))
            connection.request(number, "commit", body)
            assert connection.refusal() == "limit_exceeded"
