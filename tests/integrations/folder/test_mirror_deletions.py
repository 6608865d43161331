"""A person confirms before most files of a folder or a space are deleted."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from crdtmem.errors import ConditionFailed, ConfigError
from tests.integrations.folder.machines import Machine, meet, play

FILES = 40


async def fill(one: Machine, two: Machine) -> None:
    """Give both folders forty files in two folders, of which ``old`` has most."""
    for number in range(FILES):
        one.write(f"{'old' if number % 4 else 'new'}/{number}.md", f"note {number}\n")
    assert len(await meet([one, two])) == FILES


def test_large_deletion_needs_a_confirmation_on_both_sides(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        await fill(one, two)
        shutil.rmtree(one.root / "old")
        with pytest.raises(ConditionFailed, match="30 of 40 files are gone") as refused:
            await one.sync()
        assert "--allow-deletions" in refused.value.hint
        assert len(await one.files.list()) == FILES
        one.answer = False
        with pytest.raises(ConfigError, match="nothing was changed"):
            await one.sync()
        one.answer = True
        assert await one.sync() == {}
        assert (len(one.questions), len(await one.files.list())) == (2, 10)
        with pytest.raises(ConditionFailed, match="30 of 40 files were deleted from the space"):
            await two.sync()
        assert len(two.tree()) == FILES
        two.answer = True
        assert len(await meet([one, two])) == 10
        assert (len(one.questions), len(two.questions)) == (2, 1)

    play(tmp_path, body)


def test_moved_folder_and_a_few_deletions_need_no_confirmation(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        await fill(one, two)
        (one.root / "old").rename(one.root / "archive")
        for number in range(0, FILES, 4):
            (one.root / "new" / f"{number}.md").unlink()
        files = await meet([one, two])
        assert {path.split("/")[0] for path in files} == {"archive"}

    play(tmp_path, body)
