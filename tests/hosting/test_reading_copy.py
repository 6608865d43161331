"""Commands and ``attach`` read a backup, and leave it as it is."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem import SyncMemory, attach_sync
from crdtmem.errors import StoreReadOnly
from crdtmem.store.restore import restore
from tests.support.homes import homes, member
from tests.support.store_commands import command

pytestmark = pytest.mark.slow


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    with SyncMemory.open(tmp_path / "agents.db") as memory:
        memory.session(about="mira").space("notes").put("city", "Rome")
    (folder := tmp_path / "backups").mkdir()
    command(tmp_path / "agents.db", "backup", str(folder / "monday.db"))
    return folder / "monday.db"


def _files(folder: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in folder.iterdir()}


def test_reading_commands_leave_a_backup_unchanged(backup: Path) -> None:
    before = _files(backup.parent)
    assert "Rome" in command(backup, "get", "notes", "city")
    assert "Rome" in command(backup, "history", "notes", "city")
    assert "sound" in command(backup, "verify")
    command(backup, "status")
    assert _files(backup.parent) == before
    assert list(before) == [backup.name]


def test_backup_refuses_writes_until_it_is_restored(backup: Path, tmp_path: Path) -> None:
    before = _files(backup.parent)
    assert "crdtmem restore" in command(backup, "set", "notes", "city", "Oslo", code=5)
    with attach_sync(backup) as memory, pytest.raises(StoreReadOnly, match="is a backup"):
        memory.erase("mira", reason="asked")
    restore(backup, tmp_path / "restored.db")
    command(tmp_path / "restored.db", "set", "notes", "city", "Oslo")
    assert "Oslo" in command(tmp_path / "restored.db", "get", "notes", "city")
    assert _files(backup.parent) == before


def test_backup_of_a_members_backup_is_refused_before_it_makes_a_file(tmp_path: Path) -> None:
    first, second = tmp_path / "first.db", tmp_path / "second.db"

    async def back_up_a_member() -> None:
        async with homes(tmp_path, "ab") as (a, b):
            await a.start()
            await b.start()
            await member(b)
            runtime = a.memory.runtime
            await runtime.in_store(lambda: runtime.store.backup(str(first)))

    asyncio.run(back_up_a_member())
    assert "back up a member" in command(first, "backup", str(second), code=4)
    assert not second.exists()
