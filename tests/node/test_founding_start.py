"""A node that founds its cluster is a member when its start ends."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem.runtime.asyncio_runtime import Runtime
from tests.support.inside import run, settings_of, started
from tests.support.waiting import eventually


def test_first_node_is_member_when_it_has_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node printed that it was ready, and its status still said that it was no member."""
    monkeypatch.setattr("crdtmem.node.node._FOUNDING_MS", 3_600_000)

    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as node:
            assert node.memory.engine.epoch.is_member

    run(play)


def test_first_node_starts_while_its_store_does_not_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("crdtmem.node.node._FOUNDING_MS", 1)
    held: list[tuple[Any, ...]] = []
    monkeypatch.setattr(Runtime, "run_in_store", lambda *call: held.append(call))

    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as node:
            was_member = node.memory.engine.epoch.is_member
            monkeypatch.undo()
            for call in held:
                Runtime.run_in_store(*call)
            assert not was_member
            assert "has not committed the founding" in caplog.text
            await eventually(lambda: node.memory.engine.epoch.is_member, "founding")

    run(play)
