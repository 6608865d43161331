"""A memory that closes finishes its erasures, or says that it could not."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem import AgentMemory, Memory, attach_sync
from tests.api.erasures import words_left
from tests.support.inside import run


@pytest.fixture(autouse=True)
def _no_pass_by_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("crdtmem.runtime.subjects.scrub._SOON_US", 1 << 40)


def test_attached_memory_removes_the_bytes_before_it_closes(tmp_path: Path) -> None:
    with attach_sync(f"sqlite:///{tmp_path}/store.db") as memory:
        for user, text in [("ada", "INSULIN"), ("bob", "CYCLING")]:
            memory.space("memories").facts.of(user=user).add(text)
        memory.erase("ada", reason="asked")
    assert words_left(tmp_path, "INSULIN", "CYCLING") == {"CYCLING"}


def test_memory_warns_if_it_closes_with_erased_bytes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    url = f"sqlite:///{tmp_path}/store.db"

    async def scene() -> None:
        with monkeypatch.context() as patch:
            patch.setattr("crdtmem.memory.memory.CLOSING_S", 1e-9)
            async with Memory.open(url) as memory:
                await memory.space("memories").facts.of(user="ada").add("INSULIN")
                await memory.erase("ada", reason="asked")
        assert "closes with bytes of an erased person" in caplog.text
        assert words_left(tmp_path, "INSULIN") == {"INSULIN"}
        caplog.clear()
        async with Memory.open(url) as memory:
            assert await memory.mentions(about="ada") == []
        assert (words_left(tmp_path, "INSULIN"), caplog.text) == (set(), "")

    run(scene)


@pytest.mark.slow
def test_replaced_name_of_an_agent_beside_its_author_leaves_the_files(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/store.db"
    with attach_sync(url) as memory:
        finder = {"$finder": "ada.miller"}
        memory.space("notes").register("gate").set("B12", metadata=finder)
        with AgentMemory(url, team="scouts") as agents:
            agents.of(author="ada.miller").share("B12", topic="gate")
        memory.erase("ada.miller", reason="asked", replace=["ada.miller"])
    assert words_left(tmp_path, "ada.miller", "B12") == {"B12"}
