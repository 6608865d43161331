"""Commands over a store that no node serves."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem import SyncMemory
from tests.cli.conftest import Run


def test_commands_use_store_without_node(run: Run, tmp_path: Path) -> None:
    mistyped = run("get", "team", "plan", "--node", "sqlite:///agent.db")
    assert (mistyped.code, "no store agent.db" in mistyped.err) == (2, True), mistyped
    assert not (tmp_path / "agent.db").exists()
    with SyncMemory.open("sqlite:///agents.db") as memory:
        memory.space("team").put("plan", {"days": 3})
    assert run("get", "team", "plan", "--node", "sqlite:///agents.db").json == {"days": 3}


def test_missing_node_names_the_users_own_store(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes" / "a.md").write_text("I like tea\n")
    assert run("folder", "notes", "--space=own", "--once").code == 0
    missing = run("files", "read", "own", "a.md", "--json").json["error"]
    url = f"sqlite:///{tmp_path}/data/crdtmem/memory.db"
    assert missing["hint"].endswith(f"--node {url}")
    assert run("files", "read", "own", "a.md", "--node", url).out == "I like tea\n"
