"""Spans of clients and nodes: their names, attributes and parents, and no contents."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from crdtmem.agent.agent_memory import AgentMemory
from crdtmem.client.client import Client, connect
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import ConditionFailed
from crdtmem.memory.memory import Memory
from tests.support.capabilities import needs
from tests.support.serving import Served, serving

needs("opentelemetry")

from opentelemetry import trace  # noqa: E402 - only where it is there
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider  # noqa: E402
from opentelemetry.sdk.trace.export import SimpleSpanProcessor  # noqa: E402
from opentelemetry.sdk.trace.export.in_memory_span_exporter import (  # noqa: E402
    InMemorySpanExporter,
)

Spans = Callable[[], list[ReadableSpan]]
_STORE = "gen_ai.memory.store.id"
_NODE_SPANS = ("crdtmem commit", "crdtmem durability")


@pytest.fixture
def provider() -> TracerProvider:
    return TracerProvider()


@pytest.fixture
def spans(provider: TracerProvider, monkeypatch: pytest.MonkeyPatch) -> Spans:
    """Record spans for one test; return a function that returns the ended ones."""
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)

    def ended() -> list[ReadableSpan]:
        found = list(exporter.get_finished_spans())
        exporter.clear()
        return found

    return ended


def _play(folder: Path, scene: Callable[[Served, Client], Awaitable[None]]) -> None:
    async def play() -> None:
        async with serving(folder) as served, await connect(folder / "node.sock") as client:
            await scene(served, client)

    asyncio.run(play())


def _told(spans: list[ReadableSpan]) -> list[tuple[Any, ...]]:
    """Return operation, store, record and count of the spans of clients."""
    names = ("operation.name", "memory.store.id", "memory.record.id", "memory.record.count")
    return [
        tuple((span.attributes or {}).get(f"gen_ai.{name}") for name in names)
        for span in spans
        if span.name not in _NODE_SPANS
    ]


def test_calls_of_an_embedded_memory_are_spans(spans: Spans) -> None:
    async def scene() -> None:
        async with Memory.open("memory:") as memory:
            space = memory.space("team", "notes")
            await space.put("city", "a secret")
            await space.get("city")
            await space.get_many(["city", "none"])
            await memory.select("team")
            await memory.count("team", where={"kind": "trip"})
            await space.register("city").delete()

    asyncio.run(scene())
    assert _told(spans()) == [
        ("update_memory", "team/notes", "city", 1),
        ("search_memory", "team/notes", "city", 1),
        ("search_memory", "team/notes", None, 1),
        ("search_memory", "team", None, 1),
        ("search_memory", "team", None, 0),
        ("delete_memory", "team/notes", "city", 1),
    ]


def test_client_calls_create_memory_spans(short_folder: Path, spans: Spans) -> None:
    async def scene(served: Served, client: Client) -> None:
        space = client.space("team", "notes")
        await space.put("city", "a secret")
        await space.get("city")
        await client.get_many(("team", "notes"), ["city", "none"])
        await client.select()
        await client.count("team")
        await space.register("city").delete()
        assert _told(spans()) == [
            ("update_memory", "team/notes", "city", 1),
            ("search_memory", "team/notes", "city", 1),
            ("search_memory", "team/notes", None, 1),
            ("search_memory", "", None, 1),
            ("search_memory", "team", None, 1),
            ("delete_memory", "team/notes", "city", 1),
        ]
        fact = await space.facts.add("a secret", user="u1")
        assert ("create_memory", "team/notes", fact.id, 1) in _told(spans())
        await space.facts.search("secret", everybody=True)
        told = spans()
        assert _told(told) == [("search_memory", "team/notes", None, 1)]
        assert told[0].name == "search_memory team/notes"
        assert "secret" not in "".join(span.to_json() for span in told)

    _play(short_folder, scene)


def test_commit_span_of_node_is_child_of_client_span(short_folder: Path, spans: Spans) -> None:
    async def scene(served: Served, client: Client) -> None:
        await client.space("team").put("city", "Rome")
        node, call = spans()
        assert (node.name, call.name) == ("crdtmem commit", "update_memory team")
        assert node.parent is not None
        assert node.parent.span_id == call.context.span_id
        assert node.context.trace_id == call.context.trace_id
        assert dict(node.attributes or {}) == {"crdtmem.durability": "local"}

        await client.session(durability="all").space("team").put("city", "Oslo")
        durable, node, call = spans()
        assert durable.name == "crdtmem durability"
        assert durable.parent is not None
        assert durable.parent.span_id == node.context.span_id

    _play(short_folder, scene)


def test_failed_span_has_only_error_code(short_folder: Path, spans: Spans) -> None:
    async def scene(served: Served, client: Client) -> None:
        city = client.space("team").register("city")
        await city.set("a secret")
        spans()
        with pytest.raises(ConditionFailed):
            await city.set("Oslo", expect=Observed())
        told = spans()
        assert [(span.attributes or {})["error.type"] for span in told] == ["condition_failed"] * 2
        assert not any(span.status.is_ok or span.events for span in told)
        assert not any(span.status.description for span in told)

    _play(short_folder, scene)


def test_http_request_continues_trace(short_folder: Path, spans: Spans) -> None:
    async def scene(served: Served, client: Client) -> None:
        traced = {"traceparent": f"00-{'ab' * 16}-{'cd' * 8}-01"}
        for headers in (traced, {"traceparent": "nonsense"}, {}):
            path = "/v1/spaces/team/register/city"
            answer = await served.ask("PUT", path, {"value": "Rome"}, headers)
            assert answer.status == 200
        first, *others = spans()
        assert f"{first.context.trace_id:032x}" == "ab" * 16
        assert [span.parent for span in others] == [None, None]

    _play(short_folder, scene)


def test_client_sends_no_trace_context_to_untraced_node(
    short_folder: Path, provider: TracerProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(served: Served, client: Client) -> None:
        # The client greeted the node before there was a provider.
        exporter = InMemorySpanExporter()
        provider.add_span_processor(SimpleSpanProcessor(exporter))
        monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
        await client.space("team").put("city", "Rome")
        node, call = exporter.get_finished_spans()
        assert node.parent is None
        assert (call.attributes or {})[_STORE] == "team"

    _play(short_folder, scene)


def test_turn_of_one_request_has_spans_for_search_and_commit(spans: Spans, tmp_path: Path) -> None:
    async def scene(_: Served, client: Client) -> None:
        await client.space("memories").facts.of(user="alice").add("Her sister lives in Rome.")
        spans()
        await AgentMemory(client).of("alice").abefore("Where does my sister live?")
        at_node, write, search = spans()
        assert at_node.parent.span_id == write.context.span_id
        assert _told([search]) == [("search_memory", "memories", None, 1)]

    _play(tmp_path, scene)
