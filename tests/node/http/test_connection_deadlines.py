"""Slow, silent and too many clients are limited in time, number and memory."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path

import pytest

from crdtmem.crdt.version_vector import Context
from tests.support.serving import Served, run
from tests.support.waiting import eventually, wait_until

_CITY = "/v1/spaces/team/register/city"
_RECEIVE_MS = 1_500
"""It also bounds the requests that must succeed, so it outlasts the pauses of a busy machine."""


def test_slow_request_head_times_out(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        wire = await served.wire()
        wire.send(f"GET {_CITY} HTTP/1.1\r\nHost: local".encode())
        status, headers, body = await wire.answer()
        assert (status, json.loads(body)["code"]) == (408, "request_timeout")
        assert headers["connection"] == "close"
        assert await wire.rest() == b""
        await wire.close()

    run(tmp_path, scene, http__receive_ms=_RECEIVE_MS)


@pytest.mark.slow
def test_second_request_head_of_connection_times_out_too(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        wire = await served.wire()
        request = f"GET {_CITY} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
        wire.send(request)
        assert (await wire.answer())[0] == 200
        wire.send(request[:-1])
        assert (await wire.answer())[0] == 408
        await wire.close()

    run(tmp_path, scene, http__receive_ms=_RECEIVE_MS)


@pytest.mark.slow
@pytest.mark.parametrize("sent_before", [10, -3], ids=["head", "body"])
def test_pause_of_the_node_times_no_request_out(tmp_path: Path, sent_before: int) -> None:
    async def scene(served: Served) -> None:
        request = (
            f"PUT {_CITY} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
            'Content-Length: 12\r\n\r\n{"value": 1}'.encode()
        )
        wire = await served.wire()
        wire.send(request[:sent_before])
        await served.good("GET", _CITY)
        # This wait blocks the event loop, which the node shares.
        until_s = time.monotonic() + 2 * _RECEIVE_MS / 1_000
        wait_until(lambda: time.monotonic() > until_s, "end of the pause")
        await served.good("GET", _CITY)
        wire.send(request[sent_before:])
        assert (await wire.answer())[0] == 200
        await wire.close()

    run(tmp_path, scene, http__receive_ms=_RECEIVE_MS)


@pytest.mark.slow
def test_slow_body_times_out(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        wire = await served.wire()
        wire.send(
            f"PUT {_CITY} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
            'Content-Length: 100\r\n\r\n{"value'.encode()
        )
        status, _, body = await wire.answer()
        assert (status, json.loads(body)["code"]) == (408, "request_timeout")
        assert await wire.rest() == b""
        await wire.close()
        assert not (await served.good("GET", _CITY))["exists"]

    run(tmp_path, scene, http__receive_ms=_RECEIVE_MS)


def test_body_received_in_pieces_is_joined(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        wire = await served.wire()
        wire.send(
            f"PUT {_CITY} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
            "Expect: 100-continue\r\nContent-Length: 15\r\n\r\n".encode()
        )
        assert await wire.reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        wire.send(b'{"value"')
        wire.send(b':"Rome"}')
        assert (await wire.answer())[0] == 400  # One byte more was announced than is JSON.
        await wire.close()

    async def good(served: Served) -> None:
        body = {"value": "x" * 300_000}
        assert (await served.ask("PUT", _CITY, body)).status == 200
        assert (await served.good("GET", _CITY))["value"] == body["value"]

    run(tmp_path, scene)
    run(tmp_path, good)


def test_idle_connection_is_closed_but_not_one_with_waiting_request(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        # The node founds its cluster before this write.
        await served.node.memory.space("team").put("city", "Oslo")
        idle = await served.wire()
        idle.send(f"GET {_CITY} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        assert (await idle.answer())[0] == 200
        waiting = asyncio.ensure_future(
            served.ask("GET", f"{_CITY}", headers={"X-Context": _ahead(served)})
        )
        async with asyncio.timeout(30):
            assert await idle.rest() == b""
        await idle.close()
        assert not waiting.done()
        await served.node.memory.space("team").put("city", "Rome")
        assert (await waiting).status == 200

    run(tmp_path, scene, http__idle_ms=_RECEIVE_MS + 500, http__receive_ms=_RECEIVE_MS)


def _ahead(served: Served) -> str:
    vector = dict(served.node.memory.engine.replica.context.vector)
    mine = served.node.memory.replica_id
    return str(Context({**vector, mine: vector.get(mine, 0) + 1}))


@pytest.mark.slow
def test_client_that_does_not_read_is_disconnected(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with served.node.memory.transaction() as transaction:
            transaction.put_many(("team",), {f"key {n}": "x" * 1_000 for n in range(3_000)})
        wire = await served.wire()
        wire.reader._limit = 1  # type: ignore[attr-defined] # It takes nothing from its socket.
        request = b"GET /v1/export HTTP/1.1\r\nHost: localhost\r\n\r\n"
        wire.send(request * 20)
        await eventually(lambda: served.face.streams, "beginning of the export")
        await eventually(lambda: not served.connections(), "end of the connection")
        assert not served.face.streams
        await wire.close()

    run(tmp_path, scene, http__stalled_ms=200)


_GET = f"GET {_CITY} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()


def test_new_connection_replaces_longest_idle_one(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        first, second, third = [await served.wire() for _ in range(3)]
        for wire in (first, second, third, first):
            wire.send(_GET)
            assert (await wire.answer())[0] == 200
        newcomer = await served.wire()
        newcomer.send(_GET)
        assert (await newcomer.answer())[0] == 200
        assert await second.rest() == b""
        for wire in (first, third):
            wire.send(_GET)
            assert (await wire.answer())[0] == 200
        for wire in (first, second, third, newcomer):
            await wire.close()
        # Those that have left do not count, though their tasks may not have ended.
        again = await served.wire()
        again.send(_GET)
        assert (await again.answer())[0] == 200
        await again.close()

    run(tmp_path, scene, http__connections=3)


def test_new_connection_gets_retry_time_while_all_others_are_busy(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.node.memory.space("team").put("city", "Rome")
        waiting = f"X-Context: {_ahead(served)}\r\nX-Timeout-Ms: 20000\r\n\r\n".encode()
        busy, begun = await served.wire(), await served.wire()
        busy.send(_GET[:-2] + waiting)
        begun.send(_GET)
        assert (await begun.answer())[0] == 200
        begun.send(_GET[:9])
        await eventually(
            lambda: (
                sorted((one.busy, one.is_idle) for one in served.connections())
                == [(False, False), (True, False)]
            ),
            "two requests under way",
        )
        third = await served.wire()
        status, headers, body = await third.answer()
        assert (status, json.loads(body)["code"]) == (503, "too_many_connections")
        assert headers["retry-after"] == "1"
        assert await third.rest() == b""
        await third.close()
        await busy.close()
        await eventually(lambda: len(served.connections()) == 1, "room")
        fourth = await served.wire()
        fourth.send(_GET)
        assert (await fourth.answer())[0] == 200
        for wire in (begun, fourth):
            await wire.close()

    run(tmp_path, scene, http__connections=2)


def test_silent_client_times_out(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        wire = await served.wire()
        status, _, body = await wire.answer()
        assert (status, json.loads(body)["code"]) == (408, "request_timeout")
        await wire.close()

    run(tmp_path, scene, http__receive_ms=_RECEIVE_MS)


def test_stop_does_not_wait_for_idle_connections(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        wires = [await served.wire() for _ in range(3)]
        for wire in wires:
            wire.send(f"GET {_CITY} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            assert (await wire.answer())[0] == 200
        # Beyond what any test may take: the end would never come.
        await served.face.close(timeout_s=3_600)
        for wire in wires:
            assert await wire.rest() == b""
            await wire.close()

    run(tmp_path, scene)


def test_disconnect_cancels_waiting_requests(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        wire = await served.wire()
        wire.send(
            f"GET {_CITY} HTTP/1.1\r\nHost: localhost\r\nX-Context: {_ahead(served)}\r\n"
            "X-Timeout-Ms: 60000\r\n\r\n".encode()
        )
        await eventually(lambda: len(served.connections()) == 1, "connection")
        await wire.close()
        await eventually(lambda: not served.connections(), "end of the connection")

    run(tmp_path, scene)
