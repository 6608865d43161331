"""A person confirms before most files of a folder or a space are deleted."""

from __future__ import annotations

import shutil
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from crdtmem.errors import ConditionFailed, ConfigError
from crdtmem.integrations.folder.driver import Folder
from tests.integrations.folder.machines import Machine, meet, play

FILES = 40


async def fill(one: Machine, two: Machine) -> None:
    """Give both folders forty files in two folders, of which ``old`` has most."""
    for number in range(FILES):
        one.write(f"{'old' if number % 4 else 'new'}/{number}.md", f"note {number}\n")
    assert len(await meet([one, two])) == FILES


@pytest.mark.slow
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


@pytest.mark.parametrize("files", [1, 20])
def test_removed_folder_deletes_nothing(tmp_path: Path, files: int) -> None:
    async def body(one: Machine, two: Machine) -> None:
        paths = [f"{number}.md" for number in range(files)]
        for path in paths:
            one.write(path, f"Note {path}\n")
        await meet([one, two])
        with closing(Folder(one.root, one.files)) as folder:
            await folder.begin()
            for path in paths:
                (one.root / path).unlink()
            await folder.saw_paths(paths)
            shutil.rmtree(one.root)
            with pytest.raises(ConfigError, match="the folder was taken away"):
                await folder.settle()
        assert len(await one.files.list()) == files

    play(tmp_path, body)


@pytest.mark.parametrize(("files", "left"), [(4, 0), (5, 5)])
def test_emptying_a_folder_of_five_files_needs_a_confirmation(
    tmp_path: Path, files: int, left: int
) -> None:
    async def body(one: Machine, two: Machine) -> None:
        for number in range(files):
            one.write(f"notes/{number}.md", f"Note {number}\n")
        await meet([one, two])
        shutil.rmtree(one.root / "notes")
        with pytest.raises(ConditionFailed, match="5 of 5") if left else nullcontext():
            await one.sync()
        assert len(await one.files.list()) == left

    play(tmp_path, body)


def test_emptying_a_folder_but_for_its_dotfiles_needs_a_confirmation(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        for path in ".gitignore", *(f"notes/{number}.md" for number in range(5)):
            one.write(path, f"# {path}\n")
        await meet([one, two])
        shutil.rmtree(one.root / "notes")
        with pytest.raises(ConditionFailed, match="5 of 6"):
            await one.sync()
        assert len(await one.files.list()) == 6

    play(tmp_path, body)
