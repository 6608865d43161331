"""Clients that disconnect during a request, an answer, a stream or a WebSocket."""

from __future__ import annotations

import asyncio
import gc
from pathlib import Path

import pytest

from crdtmem.node.http.connection import HttpConnection
from tests.node.http.hostile import CHUNKED, get, put
from tests.support.serving import Served, run
from tests.support.waiting import eventually

_UPGRADE = (
    b"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
)
_BLOB = b"/v1/spaces/team/blob/photo"
_SOCKET = get(b"/v1/socket", _UPGRADE)
# What a client sends, and what it reads before it leaves.
_LEFT = {
    "a whole answer": (get(), b"Rome"),
    "change feed": (get(b"/v1/changes"), b"event: changes"),
    "members' feed": (get(b"/v1/members/changes"), b"event: members"),
    "disagreements": (
        get(b"/v1/spaces/team/facts/disagreements?everybody=true"),
        b"event: disagreements",
    ),
    "export": (get(b"/v1/export"), b"200 OK"),
    "answers that are not read": (get() * 20, b"200 OK"),
    "half a head": (get()[:30], b""),
    "half an upload": (put(b"Content-Length: 100\r\n", b'{"value":'), b""),
    "half an upload in pieces": (put(CHUNKED, b'9\r\n{"value":'), b""),
    "half a blob": (put(b"Content-Length: 9000000\r\n", bytes(4_000_000), path=_BLOB), b""),
    "a blob that is not read": (get(_BLOB), b"200 OK"),
    "WebSocket": (_SOCKET, b"101 Switching"),
    "half a message": (_SOCKET + b"\x82\xfe\x10\x00abcd", b"101 Switching"),
}


async def leave(served: Served, sent: bytes, awaited: bytes, *, reset: bool) -> None:
    wire = await served.wire()
    wire.send(sent)
    if awaited:
        await wire.reader.readuntil(awaited)
    else:
        await eventually(lambda: served.connections(), "connection")
    if reset:
        wire.writer.transport.abort()
    await wire.close()


@pytest.mark.sampled
@pytest.mark.parametrize("reset", [False, True])
def test_disconnected_client_causes_no_log_record(
    reset: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scene(served: Served) -> None:
        await served.node.memory.space("team").put("city", "Rome" * 10_000)
        await served.node.memory.space("team").blob("photo").write(bytes(20_000_000))
        # The garbage of earlier tests must not be logged below.
        gc.collect()
        caplog.clear()
        await asyncio.gather(*(leave(served, *left, reset=reset) for left in _LEFT.values()))
        await eventually(lambda: not served.connections(), "end of the connections")
        await eventually(lambda: not served.face.streams, "end of the streams")
        await eventually(lambda: not served.node.runtime.subscriptions, "end of the subscriptions")
        # A task whose failure was never looked at is logged when it is collected.
        gc.collect()
        lines = [line for line in caplog.records if line.name != "crdtmem.audit"]
        assert [line.getMessage() for line in lines] == []

    run(tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.parametrize("reset", [False, True])
def test_node_keeps_nothing_of_disconnected_clients(reset: bool, tmp_path: Path) -> None:
    def held() -> list[HttpConnection]:
        gc.collect()
        found = [one for one in gc.get_objects() if type(one) is HttpConnection]
        return [one for one in found if one._loop is asyncio.get_running_loop()]

    async def scene(served: Served) -> None:
        await served.node.memory.space("team").put("city", "Rome")
        await served.node.memory.space("team").blob("photo").write(bytes(1_000_000))
        wire = await served.wire()
        await eventually(held, "the open connection")
        await wire.close()
        for sent, awaited in _LEFT.values():
            await leave(served, sent, awaited, reset=reset)
        await eventually(lambda: not held(), "the release of all connections")

    run(tmp_path, scene)
