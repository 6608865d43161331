"""A client keeps waiting while a node walks through a large memory."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from crdtmem.api.wire.framing import EVENT
from crdtmem.client import failover
from crdtmem.client.client import Client, connect
from crdtmem.client.connection import NodeConnection
from crdtmem.node.handlers.request import KEEP_ALIVE_S, Handler
from crdtmem.node.handlers.select import select_verbs
from tests.support.served_memory import play, served

_WALKS: dict[str, Callable[[Client], Awaitable[Any]]] = {
    "select": lambda client: client.select(),
    "count": lambda client: client.count(),
    "erase": lambda client: client.erase("ada", reason="asked"),
}


def _noted_events(monkeypatch: pytest.MonkeyPatch) -> asyncio.Queue[Any]:
    """Return a queue that gets the body of each event that a client receives."""
    events, handle = asyncio.Queue[Any](), NodeConnection._handle_answer

    def note(connection: NodeConnection, number: int, kind: Any, body: Any) -> None:
        if kind == EVENT:
            events.put_nowait(body)
        handle(connection, number, kind, body)

    monkeypatch.setattr(NodeConnection, "_handle_answer", note)
    return events


def _verbs(memory: Any) -> dict[str, Handler]:
    return dict(select_verbs(memory))


def test_keep_alives_come_sooner_than_the_least_patience_of_a_client_ends() -> None:
    assert 2 * 1_000 * KEEP_ALIVE_S <= failover._LEAST_PATIENCE_MS


@pytest.mark.parametrize("verb", _WALKS)
def test_node_sends_keep_alives_until_a_walk_ends(
    carrier: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, verb: str
) -> None:
    monkeypatch.setattr("crdtmem.node.rpc.connection.KEEP_ALIVE_S", 0.001)
    monkeypatch.setattr("crdtmem.node.rpc.connection.BEAT_S", 3_600)
    events = _noted_events(monkeypatch)

    async def scenario() -> None:
        async with (
            served(carrier, tmp_path, _verbs) as place,
            connect(place.url, timeout_ms=3_600_000) as client,
        ):
            await place.memory.session(about="ada").space("notes").put("city", "Rome")
            run = place.memory.slicer.run

            async def run_after_keep_alives(work: Any) -> Any:
                assert [await events.get(), await events.get()] == [None, None]
                monkeypatch.setattr(place.memory.slicer, "run", run)
                return await run(work)

            monkeypatch.setattr(place.memory.slicer, "run", run_after_keep_alives)
            assert await _WALKS[verb](client)
            assert place.memory.slicer.run is run

    play(scenario)


@pytest.mark.parametrize("asked", [{}, {"about": "ada", "history": True}], ids=["all", "history"])
def test_export_sends_empty_parts_while_it_finds_nothing(
    carrier: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, asked: dict[str, Any]
) -> None:
    monkeypatch.setattr("crdtmem.node.handlers.memory.KEEP_ALIVE_S", 0)
    events = _noted_events(monkeypatch)

    async def scenario() -> None:
        async with (
            served(carrier, tmp_path) as place,
            connect(place.url, timeout_ms=3_600_000) as client,
        ):
            await place.memory.session(about="ada").space("notes").put("city", "Rome")
            assert [record["key"] async for record in client.export(**asked)] == ["city"]
            assert events.get_nowait() == ()

    play(scenario)
