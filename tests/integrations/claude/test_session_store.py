"""The Claude Agent SDK keeps its transcripts in a memory, and resumes them elsewhere."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from claude_agent_sdk import ClaudeAgentOptions, ResultMessage, query
from claude_agent_sdk.testing import run_session_store_conformance

from crdtmem import NotCovered, Shared
from crdtmem.integrations.claude import CrdtEvents, CrdtSessionStore
from tests.integrations.claude.stand_in import stand_in
from tests.support.linked import linked_nodes
from tests.support.page_sections import section
from tests.support.readme import run_page
from tests.support.unreplicated import two_regions

KEY = {"project_key": "project", "session_id": "a"}


@pytest.fixture
def memory() -> Iterator[Shared]:
    with Shared("memory:") as shared:
        yield shared


def entry(name: str) -> dict[str, Any]:
    return {"type": "user", "uuid": name, "message": {"role": "user", "content": name}}


def test_store_passes_the_conformance_suite_of_the_sdk(memory: Shared) -> None:
    numbers = itertools.count()
    asyncio.run(
        run_session_store_conformance(
            lambda: CrdtSessionStore(memory, space=("claude", str(next(numbers))))
        )
    )


@pytest.mark.smoke
def test_entries_that_are_sent_again_count_once(memory: Shared) -> None:
    async def run() -> None:
        store = CrdtSessionStore(memory)
        titled = {"type": "title", "title": "a"}
        await store.append(KEY, [entry("1"), titled])
        await store.append(KEY, [entry("1"), entry("2"), titled])
        assert await store.load(KEY) == [entry("1"), titled, entry("2"), titled]

    asyncio.run(run())


def test_hooks_write_a_session_as_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, memory: Shared
) -> None:
    program = stand_in(tmp_path, monkeypatch)

    async def run() -> str:
        with CrdtEvents(memory) as events:
            options = ClaudeAgentOptions(hooks=events.hooks, cli_path=program, cwd=tmp_path)
            messages = [message async for message in query(prompt="Look!", options=options)]
        assert isinstance(messages[-1], ResultMessage)
        return messages[-1].session_id

    session = asyncio.run(run())
    found = memory.run(lambda held: held.space("runs").stream("events").read()).events
    assert [(event.kind, event.value) for event in found] == [
        ("message", "Look!"),
        ("call", {"command": "ls"}),
        ("call", {"path": "a"}),
        ("approval", {"command": "ls"}),
        ("error", "no such file"),
        ("result", {"stdout": "a b"}),
        ("answer", "Two files."),
    ]
    assert {event.key for event in found} == {session}
    assert [found[4].answers, found[5].answers] == [found[2].dot, found[1].dot]
    assert found[4].headers == {"tool": "Read", "agent": "reader"}


@pytest.mark.slow
def test_session_is_resumed_in_another_region(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = stand_in(tmp_path, monkeypatch)

    async def ask(memory: Shared, text: str, **options: Any) -> ResultMessage:
        store = CrdtSessionStore(memory)
        chosen = ClaudeAgentOptions(session_store=store, cli_path=program, cwd=tmp_path, **options)
        messages = [message async for message in query(prompt=text, options=chosen)]
        assert isinstance(messages[-1], ResultMessage), messages
        return messages[-1]

    async def run() -> None:
        async with linked_nodes(tmp_path, "ab") as pair:
            with Shared(pair.a.url) as here, Shared(pair.b.url) as there:
                first = await ask(here, "I am Ada.")
                assert first.result == "before: "
                written = await here.ask(lambda memory: memory.joined())
                await there.ask(lambda memory: memory.wait_for(written, timeout_ms=40_000))
                second = await ask(there, "Who am I?", resume=first.session_id)
                assert second.result == "before: I am Ada. | before: "
                third = await ask(there, "Again?", continue_conversation=True)
                assert third.session_id == first.session_id
                assert "Who am I?" in str(third.result)

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.smoke
def test_page_runs(tmp_path: Path) -> None:
    assert run_page(section("claude.md", "Agent SDK"), tmp_path) > 0


@pytest.mark.slow
def test_unreplicated_turn_stops_only_its_session_and_the_list_of_its_project() -> None:
    with two_regions() as outage:
        store, run = CrdtSessionStore(outage.shared), outage.regions.run
        other, new = KEY | {"session_id": "b"}, KEY | {"session_id": "c"}
        for key in (KEY, other):
            run(store.append(key, [entry("1")]))
        with outage.unreplicated():
            run(store.append(KEY | {"subpath": "helper"}, [entry("2")]))
        run(store.append(new, [entry("1")]))
        assert run(store.load(other)) == run(store.load(new)) == [entry("1")]
        assert run(store.list_sessions("another project")) == []
        for call in (store.load(KEY), store.list_subkeys(KEY), store.list_sessions("project")):
            with pytest.raises(NotCovered):
                run(call)
        outage.end()
        assert run(store.list_subkeys(KEY)) == ["helper"]
        assert len(run(store.list_sessions("project"))) == 3
