"""What Claude notes about a person leaves the memory with that person."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem import Shared, SyncMemory
from crdtmem.integrations.anthropic import MemoryTool
from tests.integrations.erasure import SECRET, erase_alice


@pytest.mark.slow
@pytest.mark.smoke
def test_tool_over_files_of_a_session_marks_all_that_it_writes(tmp_path: Path) -> None:
    store = tmp_path / "agents.db"
    note, long = "/memories/note.md", "/memories/long.md"

    def write(memory: SyncMemory, user: str, text: str) -> MemoryTool:
        tool = MemoryTool(memory.session(about=user).space(f"{user}s-notes").files)
        tool.call({"command": "create", "path": note, "file_text": f"{text} likes tea\n"})
        tool.call({"command": "str_replace", "path": note, "old_str": "tea", "new_str": "milk"})
        tool.call({"command": "create", "path": long, "file_text": f"{text} " * 300_000})
        return tool

    with SyncMemory.open(f"sqlite:///{store}") as memory:
        write(memory, "alice", SECRET)
        write(memory, "bob", "Bob-words")
    with Shared(store) as shared:
        erase_alice(shared, tmp_path)
    with SyncMemory.open(f"sqlite:///{store}") as memory:
        tool = MemoryTool(memory.session(about="alice").space("alices-notes").files)
        assert ".md" not in str(tool.call({"command": "view", "path": "/memories"}))
        write(memory, "alice", "Alice is back, and")
        assert "back, and likes milk" in str(tool.call({"command": "view", "path": note}))
        tool = MemoryTool(memory.space("bobs-notes").files)
        assert "Bob-words likes milk" in str(tool.call({"command": "view", "path": note}))
