"""A folder that is removed file by file keeps its files elsewhere; other deletions spread."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from crdtmem.errors import ConditionFailed, ConfigError
from crdtmem.integrations.folder import deletion_guard
from crdtmem.integrations.folder.driver import Folder
from crdtmem.integrations.folder.service import make_equal
from tests.integrations.folder.machines import Machine, play
from tests.support.waiting import set_clock_ahead

NOTES = [f"{number}.md" for number in range(8)]


@pytest.fixture
def no_waiting() -> None:
    """Keep the real waiting times."""


class Watched:
    """A machine whose command runs, under a clock that the test advances."""

    def __init__(self, machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
        self.machine, self.root = machine, machine.root
        self._monkeypatch = monkeypatch
        self.folder = Folder(self.root, machine.files)

    async def restart(self, **options: Any) -> None:
        self.folder.close()
        self.folder = Folder(self.root, self.machine.files, **options)
        await self.folder.begin()
        await self.folder.settle()

    async def notice(self, *paths: str, then_s: float = 0) -> None:
        await self.folder.saw_paths(paths or [""])
        await self.folder.settle()
        if then_s:
            self.let_pass(then_s)
            await self.folder.settle()

    def let_pass(self, seconds: float) -> None:
        set_clock_ahead(self._monkeypatch, int(seconds * 1_000))

    async def delete(self, paths: Iterable[str], *, pause_s: float) -> None:
        for path in paths:
            (self.root / path).unlink()
            await self.notice(path, then_s=pause_s)

    async def make(self, path: str) -> None:
        self.machine.write(path, f"Note {path}\n")
        await self.notice(path)

    async def remove(self) -> None:
        shutil.rmtree(self.root)
        with pytest.raises(ConfigError, match="the folder was taken away"):
            await self.notice()

    async def shared(self) -> list[str]:
        return [file.path for file in await self.machine.files.list()]


type Scene = Callable[[Watched, Machine], Awaitable[None]]
type Watch = Callable[..., None]


@pytest.fixture
def watch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Watch:
    def run(scene: Scene, paths: Iterable[str] = NOTES) -> None:
        async def body(one: Machine, two: Machine) -> None:
            for path in paths:
                one.write(path, f"Note {path}\n")
            watched = Watched(one, monkeypatch)
            try:
                await watched.restart()
                await scene(watched, two)
            finally:
                watched.folder.close()

        play(tmp_path, body)

    return run


@pytest.mark.sampled
@pytest.mark.parametrize("pause_s", [1, 5, 200])
@pytest.mark.parametrize("own_folder", ["first", "midway", "last", "never"])
def test_folder_removed_file_by_file_keeps_its_files_in_the_space(
    watch: Watch, own_folder: str, pause_s: float
) -> None:
    async def scene(one: Watched, _: Machine) -> None:
        before = await one.machine.files.list()
        at = {"first": 0, "midway": 3, "last": 8, "never": None}[own_folder]

        async def remove() -> None:
            await one.delete(NOTES[:at], pause_s=pause_s)
            if at is not None:
                shutil.rmtree(one.root / ".crdtmem")
            await one.notice(then_s=5)

        with pytest.raises((ConfigError, ConditionFailed), match=r"taken away|8 of 8 files"):
            await remove()
        assert await one.machine.files.list() == before

    watch(scene)


def test_deletions_wait_while_the_folder_shrinks(watch: Watch) -> None:
    async def scene(one: Watched, _: Machine) -> None:
        await one.delete(NOTES[:6], pause_s=2)
        assert await one.shared() == NOTES
        await one.notice(then_s=2)
        assert await one.shared() == NOTES[6:]

    watch(scene)


def test_files_that_are_put_back_reach_the_other_machine_unchanged(watch: Watch) -> None:
    async def scene(one: Watched, two: Machine) -> None:
        contents = {"a.bin": b"\0\1", "b.bin": b"\0" * 1_100_000, "c.md": b"one\ntwo\n"}
        one.machine.write("c.md", "one\n")
        await one.notice()
        for path, data in contents.items():
            (one.root / path).write_bytes(data)
        await one.notice()
        await one.delete(contents, pause_s=5)
        assert await one.shared() == []
        await one.remove()
        await two.sync()
        assert {path.name: path.read_bytes() for path in two.root.glob("?.*")} == contents

    watch(scene, [])


def test_removal_undoes_nothing_that_others_did_since(watch: Watch) -> None:
    async def scene(one: Watched, two: Machine) -> None:
        await one.delete(["0.md", "1.md", "2.md", "3.md"], pause_s=5)
        await two.files.purge()
        await one.delete(["4.md", "5.md"], pause_s=5)
        await two.files.write("4.md", "Another note\n")
        await two.files.delete("7.md")
        await one.remove()
        assert await two.files.read("4.md") == "Another note\n"
        assert await one.shared() == ["4.md", "5.md", "6.md"]

    watch(scene)


def test_removal_leaves_a_deletion_from_before_a_long_pause(watch: Watch) -> None:
    async def scene(one: Watched, _: Machine) -> None:
        await one.delete(["0.md"], pause_s=301)
        await one.delete(["1.md"], pause_s=5)
        await one.remove()
        assert await one.shared() == NOTES[1:]

    watch(scene)


@pytest.mark.parametrize("stopped_s", [1, 86_400])
def test_run_is_judged_as_a_whole_after_a_restart(watch: Watch, stopped_s: float) -> None:
    async def scene(one: Watched, _: Machine) -> None:
        await one.delete(NOTES[:6], pause_s=5)
        for path in NOTES[6:]:
            (one.root / path).unlink()
        one.let_pass(stopped_s)
        await one.restart()
        with pytest.raises(ConditionFailed, match="8 of 8 files"):
            await one.notice(then_s=5)
        assert await one.shared() == NOTES
        with pytest.raises(ConditionFailed, match="8 of 8 files"):
            await one.restart()
        await one.restart(allow_deletions=True)
        assert (await one.shared(), one.machine.tree()) == ([], {})

    watch(scene)


def test_deletions_on_different_days_are_no_run(watch: Watch) -> None:
    async def scene(one: Watched, _: Machine) -> None:
        await one.delete(NOTES[:6], pause_s=5)
        one.let_pass(86_400)
        for path in NOTES[6:]:
            (one.root / path).unlink()
        os.utime(one.root, ns=(time.time_ns(),) * 2)
        await one.restart()
        await one.notice(then_s=5)
        assert await one.shared() == []

    watch(scene)


def test_confirmed_run_is_deleted_for_good(watch: Watch) -> None:
    async def scene(one: Watched, _: Machine) -> None:
        async def agree(question: str) -> bool:
            assert ("8 of 8" in question, await one.shared()) == (True, NOTES)
            return True

        await one.restart(confirm=agree)
        await one.delete(NOTES, pause_s=5)
        assert (await one.shared(), one.machine.tree()) == ([], {})
        await one.remove()
        assert await one.shared() == []

    watch(scene)


def test_few_deletions_and_a_rename_spread_within_seconds(watch: Watch) -> None:
    async def scene(one: Watched, _: Machine) -> None:
        (one.root / "0.md").rename(one.root / "8.md")
        await one.notice()
        assert await one.shared() == [*NOTES[1:], "8.md"]
        await one.delete(NOTES[1:4], pause_s=0)
        assert 0 < one.folder.rescan_interval_s <= 3
        await one.notice(then_s=3)
        assert await one.shared() == [*NOTES[4:], "8.md"]

    watch(scene)


@pytest.mark.slow
@pytest.mark.parametrize("made", [1, 2])
def test_steady_making_and_deleting_holds_no_deletion_back(watch: Watch, made: int) -> None:
    async def scene(one: Watched, _: Machine) -> None:
        await one.delete(["0.md"], pause_s=0)
        for step in range(40):
            for number in range(made):
                await one.make(f"scratch/{step}-{number}")
            await one.delete([f"scratch/{step}-0"], pause_s=1)
            if step >= 3:
                assert {"0.md", f"scratch/{step - 3}-0"}.isdisjoint(await one.shared())

    watch(scene)


def test_removal_beside_a_busy_program_puts_back_the_notes_and_not_its_scratch(
    watch: Watch,
) -> None:
    async def scene(one: Watched, _: Machine) -> None:
        for step in range(7):
            await one.make(f"scratch-{step}")
            await one.delete([f"scratch-{step}", *NOTES[: max(0, step - 3)][-1:]], pause_s=4)
        await one.remove()
        assert (await one.shared())[:8] == NOTES
        assert {"scratch-1", "scratch-2", "scratch-3"}.isdisjoint(await one.shared())

    watch(scene)


def test_file_takes_the_place_of_a_folder_whose_deletion_waits(watch: Watch) -> None:
    async def scene(one: Watched, two: Machine) -> None:
        await two.sync()
        shutil.rmtree(two.root / "plans")
        two.write("plans", "May\n")
        await two.sync()
        with closing(Folder(two.root, two.files)) as other:
            await other.begin()
            await other.settle()
            await one.folder.look()
            await one.folder.settle()
            one.let_pass(3)
            await other.settle()
        await one.folder._look_up(["plans/june"])
        await one.folder.settle()
        one.let_pass(1)
        await one.folder.settle()
        assert (one.machine.tree(), one.folder.problems) == ({"plans": "May\n"}, {})

    watch(scene, ["plans/june"])


def test_file_that_goes_during_a_scan_takes_no_others_along(
    watch: Watch, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(one: Watched, _: Machine) -> None:
        scandir, scratch = os.scandir, one.root / "notes" / "scratch"

        def listing(folder: int) -> Any:
            with scandir(folder) as entries:
                listed = [*entries]
            if any(entry.name == "scratch" for entry in listed):
                scratch.unlink()
            return closing(entry for entry in listed)

        scratch.write_text("soon gone\n")
        with monkeypatch.context() as patched:
            patched.setattr(os, "scandir", listing)
            await one.notice(then_s=5)
        assert await one.shared() == ["notes/a.md"]

    watch(scene, ["notes/a.md"])


def test_single_run_waits_for_the_deletions_of_both_sides(
    watch: Watch, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(one: Watched, two: Machine) -> None:
        monkeypatch.setattr(deletion_guard, "QUIET_S", 0.2)
        monkeypatch.setattr(deletion_guard, "ARRIVING_S", 0.05)
        (one.root / "0.md").unlink()
        await two.files.delete("1.md")
        await make_equal(one.folder, lambda *_: None)
        one.folder = Folder(one.root, one.machine.files)
        assert await one.shared() == sorted(one.machine.tree()) == NOTES[2:]

    watch(scene)
