"""Folders of several machines become equal over one space, and lose nothing."""

from __future__ import annotations

import os
import unicodedata
from contextlib import closing
from pathlib import Path

import pytest

from crdtmem.api.files.copies import Copies
from crdtmem.api.files.records import content_hash
from crdtmem.errors import ConfigError, Forbidden
from crdtmem.integrations.folder import disk
from crdtmem.integrations.folder.disk import LocalFolder
from crdtmem.integrations.folder.driver import Folder
from crdtmem.memory.memory import Memory
from tests.integrations.folder.machines import Machine, meet, play
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import Regions, in_regions


def test_files_appear_on_other_machine_and_edits_merge(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write("a.md", "I like tea\n")
        two.write("notes/b.md", "Bob calls\n")
        files = {"a.md": "I like tea\n", "notes/b.md": "Bob calls\n"}
        assert await meet([one, two]) == files
        one.write("a.md", "I like coffee\n")
        two.write("a.md", "I like tea\nAnn does too\n")
        (two.root / "notes" / "b.md").unlink()
        assert await meet([one, two]) == {"a.md": "I like coffee\nAnn does too\n"}
        assert not (one.root / "notes").exists()

    play(tmp_path, body)


def test_first_merge_keeps_lines_of_both_sides(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write("a.md", "# Tea\n- green\n- black\n")
        two.write("a.md", "# Tea\n- green\n- white\n")
        merged = (await meet([one, two]))["a.md"]
        assert sorted(merged.splitlines()) == ["# Tea", "- black", "- green", "- white"]

    play(tmp_path, body)


def test_old_copy_without_journal_becomes_current(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write("a.md", "one\ntwo\n")
        await one.sync()
        one.write("a.md", "one\n")
        await one.sync()
        two.write("a.md", "one\ntwo\n")
        assert await meet([one, two]) == {"a.md": "one\n"}

    play(tmp_path, body)


def test_same_edit_on_both_machines_counts_once(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write("a.md", "one\ntwo\n")
        await meet([one, two])
        for machine in (one, two):
            machine.write("a.md", "zero\none\n2\n")
        assert await meet([one, two]) == {"a.md": "zero\none\n2\n"}

    play(tmp_path, body)


def test_same_edit_beside_others_counts_once(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write("a.md", "- [ ] buy milk\nI recieve mail.\n")
        await meet([one, two])
        one.write("a.md", "- [x] buy milk\nI receive mail.\n")
        two.write("a.md", "- [x] buy milk\nI receive mail.\n- [ ] pay rent\n")
        text = "- [x] buy milk\nI receive mail.\n- [ ] pay rent\n"
        assert await meet([one, two]) == {"a.md": text}

    play(tmp_path, body)


def test_line_that_one_machine_edits_and_another_deletes_stays_whole(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        for first, second in ((one, two), (two, one)):
            first.write("a.md", "tea\n- milk 1\nsalt\n- [ ] call\n")
            await meet([one, two])
            first.write("a.md", "tea\nsalt\n- [x] call\n")
            second.write("a.md", "tea\n- milk 2\nsalt\n- [ ] call\n")
            found = await meet([one, two])
            assert found.pop("a.md") == "tea\n- milk 2\nsalt\n- [x] call\n"
            assert [*found.values()] == ["tea\nsalt\n- [x] call\n"]

    play(tmp_path, body)


@pytest.mark.slow
def test_binary_and_large_files_that_two_machines_changed_get_copies(tmp_path: Path) -> None:
    async def run(memory: Memory) -> None:
        space = memory.space("notes")
        one, two = (Machine(tmp_path / name, space.files) for name in ("one", "two"))
        before = {"a/logo.png": "\0", "long.txt": "a\n" * (1 << 20), "kind": "text\n"}
        first = {"a/logo.png": "\0one", "long.txt": "b\n" * (1 << 20), "kind": "more text\n"}
        second = {"a/logo.png": "\0two", "long.txt": "c\n" * (1 << 20), "kind": "\0two"}
        for machine, contents in ((one, before), (one, first), (two, second)):
            for path, text in contents.items():
                machine.write(path, text)
            if contents is before:
                await meet([one, two])
        found = await meet([one, two])
        hashes = {path: content_hash(text)[:6] for path, text in first.items()}
        assert found == {
            **second,
            f"a/logo (conflict {hashes['a/logo.png']}).png": "\0one",
            f"long (conflict {hashes['long.txt']}).txt": first["long.txt"],
            f"kind (conflict {hashes['kind']})": first["kind"],
        }
        # A folder writes the merge of a text of any size, once the loser has its copy.
        assert {conflict.file for conflict in await space.conflicts()} == {"a/logo.png", "kind"}
        for path in before:
            two.write(path, "settled\n")
        for path in found.keys() - before.keys():
            (one.root / path).unlink()
        assert await meet([one, two]) == dict.fromkeys(before, "settled\n")
        assert await space.conflicts() == []

    with_memory(fresh_url(), run)


def test_folders_of_two_regions_merge_by_lines_and_keep_one_copy_of_each_loser(
    tmp_path: Path,
) -> None:
    async def run(regions: Regions) -> None:
        one, two = [
            Machine(tmp_path / memory.region, memory.space("notes").files)
            for memory in regions.memories
        ]

        async def met() -> dict[str, str]:
            for machine in (one, two) * 3:
                assert await machine.sync() == {}
                await regions.exchange()
            assert one.tree() == two.tree()
            return one.tree()

        one.write("a.md", "tea\n- milk 1\nsalt\n- [ ] call\n")
        one.write("state", "open")
        one.write("logo", "\0")
        await met()
        one.write("a.md", "tea\nsalt\n- [x] call\n")
        two.write("a.md", "tea\n- milk 2\nsalt\n- [ ] call\n")
        one.write("state", "done")
        two.write("state", "blocked")
        one.write("logo", "\0one")
        two.write("logo", "\0two")
        for machine in (one, two):
            await machine.sync()
        await regions.exchange()
        found = await met()
        assert found.pop("a.md") == "tea\n- milk 2\nsalt\n- [x] call\n"
        assert found.pop("state") == "blocked"
        assert sorted(found.values()) == ["\0one", "\0two", "done", "tea\nsalt\n- [x] call\n"]
        assert found.keys() > {"logo"}

    in_regions(run, "eu", "us")


def test_rename_stays_rename(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write("a.md", "one\ntwo\nthree\n")
        await meet([one, two])
        (one.root / "old").mkdir()
        (one.root / "a.md").rename(one.root / "old" / "b.md")
        one.write("old/b.md", "one\ntwo\nthree\nfour\n")
        two.write("a.md", "zero\none\ntwo\nthree\n")
        text = "zero\none\ntwo\nthree\nfour\n"
        assert await meet([one, two]) == {"old/b.md": text}
        assert len({version.path for version in await one.files.history("a.md")}) == 2

    play(tmp_path, body)


def test_edit_in_moment_of_exchange_is_kept(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write("a", "one\ntwo\n")
        await meet([one, two])
        one.write("a", "zero\none\ntwo\n")
        await one.sync()
        two.between = lambda: two.write("a", "one\ntwo\nthree\n")
        assert await meet([one, two]) == {"a": "zero\none\ntwo\nthree\n"}

    play(tmp_path, body)


def test_secrets_links_and_large_files_stay_where_they_are(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write("key", "my key:\nAKIA" + "A" * 16 + "\n")
        with (one.root / "large").open("wb") as large:
            large.truncate(65 << 20)
        one.write(".env", "A=1\n")
        (one.root / "link").symlink_to("/etc")
        problems = await one.sync()
        assert problems["key"] == "line 2 holds an AWS access key"
        assert problems["link"] == "a link"
        assert problems["large"].startswith("68157440 bytes")
        await two.sync()
        assert two.tree() == {}
        await two.files.write("link/passwd", "outside\n")
        assert "link/passwd" in await one.sync()

    play(tmp_path, body)


def test_secrets_stay_though_patterns_of_another_machine_include_them(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write(".crdtmemignore", "!.env\n!.hg/\n")
        await one.sync()
        await two.sync()
        two.write(".env", "PASSWORD=1\n")
        two.write("sub/.env", "PASSWORD=2\n")
        two.write(".hg/hgrc", "[hooks]\n")
        problems = await two.sync()
        assert problems.keys() == {".env", "sub/.env"}
        assert ".crdtmem/ignore" in problems[".env"]
        assert [file.path for file in await two.files.list()] == [".crdtmemignore"]
        await two.files.write(".hg/hgrc", "[hooks]\n")
        await one.sync()
        assert not (one.root / ".hg").exists()
        for machine in (one, two):
            machine.write(".crdtmem/ignore", "!/.env\n")
        await two.sync()
        await one.sync()
        assert (one.root / ".env").read_text() == "PASSWORD=1\n"
        assert not (one.root / "sub").exists()

    play(tmp_path, body)


def test_only_the_owner_can_read_texts_that_the_program_keeps(tmp_path: Path) -> None:
    async def body(one: Machine, _: Machine) -> None:
        own = one.root / ".crdtmem"
        for run in range(2):
            one.write("private.md", f"private {run}\n")
            with closing(Folder(one.root, one.files)) as running:
                await running.begin()
                await running.settle()
                modes = {path.name: path.stat().st_mode & 0o777 for path in own.iterdir()}
                assert modes.pop("staged") == 0o700
                assert {"journal.db", "journal.db-wal", "journal.db-shm"} < modes.keys()
                assert set(modes.values()) == {0o600}
                assert own.stat().st_mode & 0o777 == 0o700
            # Rights that are too wide are narrowed at the next start.
            for path in (own, *own.iterdir()):
                path.chmod(0o755 if path.is_dir() else 0o644)

    play(tmp_path, body)


def test_edit_that_arrives_keeps_permissions_and_owner(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        modes = {"run.sh": 0o755, "team.md": 0o664, "all.md": 0o666, "private.md": 0o600}
        for name in modes:
            one.write(name, "one\n")
        await meet([one, two])
        is_root = os.getuid() == 0
        for name, mode in modes.items():
            if is_root:
                os.chown(two.root / name, 1234, 1235)
            (two.root / name).chmod(mode)
            one.write(name, "one\ntwo\n")
        await meet([one, two])
        found = {name: (two.root / name).stat() for name in modes}
        assert {name: status.st_mode & 0o7777 for name, status in found.items()} == modes
        # Whoever may write to the space gets no rights of the file's owner.
        (two.root / "run.sh").chmod(0o6755)
        one.write("run.sh", "three\n")
        await meet([one, two])
        assert (two.root / "run.sh").stat().st_mode & 0o7777 == 0o755
        if is_root:
            assert {(one.st_uid, one.st_gid) for one in found.values()} == {(1234, 1235)}

    play(tmp_path, body)


def test_folder_takes_the_place_of_a_file(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write("plans", "May\n")
        await one.sync()
        with closing(Folder(one.root, one.files)) as running:
            await running.begin()
            await Copies(two.files).add({"plans/june": b"June\n"})
            await running.look()
            await running.settle()
            assert running.mirror.problems == {"plans/june": "not a directory"}
            assert await Copies(two.files).delete("plans", content_hash("May\n"))
            await running.look()
            await running.settle()
            assert (one.tree(), running.mirror.problems) == ({"plans/june": "June\n"}, {})

    play(tmp_path, body)


def test_ignored_files_stay_and_are_not_deleted_elsewhere(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write("a.log", "one\n")
        one.write("b.md", "two\n")
        assert await meet([one, two]) == {"a.log": "one\n", "b.md": "two\n"}
        one.write(".crdtmemignore", "*.log\n")
        one.write("c.log", "three\n")
        (one.root / "a.log").unlink()
        await one.sync()
        await two.sync()
        await two.sync()
        assert two.tree() == {"a.log": "one\n", "b.md": "two\n", ".crdtmemignore": "*.log\n"}

    play(tmp_path, body)


def test_name_in_decomposed_form_is_kept_on_disk(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        decomposed = unicodedata.normalize("NFD", "é/ü.md")
        one.write(decomposed, "one\n")
        await one.sync()
        await two.sync()
        assert two.tree() == {"é/ü.md": "one\n"}
        two.write("é/ü.md", "two\n")
        await two.sync()
        await one.sync()
        assert one.tree() == {decomposed: "two\n"}

    play(tmp_path, body)


def test_names_that_differ_in_case_clash_where_case_is_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write("a.md", "one\n")
        await one.sync()
        await one.files.write("A.md", "two\n")
        monkeypatch.setattr(LocalFolder, "fold", lambda self, path: path.casefold())
        assert await two.sync() == {"a.md": "this file system takes it for 'A.md'"}
        assert two.tree() == {"A.md": "two\n"}
        await two.sync()
        assert len(await one.files.list()) == 2

    play(tmp_path, body)


def test_name_that_changes_its_case_alone_is_renamed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write("notes/a.md", "one\n")
        await meet([one, two])
        folder = Folder(one.root, one.files)
        with closing(folder):
            await folder.begin()
            (one.root / "notes").rename(one.root / "Notes")
            # Where case is ignored, both names find the folder.
            folder.disk.folds_case = True
            find = folder.disk._open
            monkeypatch.setattr(
                folder.disk, "_open", lambda path, **more: find(path.capitalize(), **more)
            )
            await folder.saw_paths(["notes", "Notes"])
            await folder.settle()
        assert [file.path for file in await one.files.list()] == ["Notes/a.md"]

    play(tmp_path, body)


def test_name_that_changes_its_form_alone_is_no_change(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        composed, decomposed = "\u00e9.md", "e\u0301.md"
        one.write(decomposed, "one\n")
        await meet([one])
        folder = Folder(one.root, one.files)
        with closing(folder):
            await folder.begin()
            (one.root / decomposed).rename(one.root / composed)
            await folder.saw_paths([decomposed, composed])
            await folder.settle()
            assert [file.path for file in await one.files.list()] == [composed]
            one.write(composed, "two\n")
            (one.root / composed).rename(one.root / decomposed)
            await folder.saw_paths([decomposed])
            await folder.settle()
        assert [file.path for file in await one.files.list()] == [composed]
        assert await one.files.read(composed) == "two\n"

    play(tmp_path, body)


def test_names_that_differ_in_unicode_form_alone_are_reported(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        composed, decomposed = "\u00e9.md", "e\u0301.md"
        one.write(composed, "one\n")
        await meet([one, two])
        one.write(decomposed, "two\n")
        if len(one.tree()) < 2:
            pytest.skip("this file system takes both names for one")
        reason = "another file's name differs only in its Unicode form: rename one of them"
        assert await one.sync() == {composed: reason}
        assert one.tree() == {composed: "one\n", decomposed: "two\n"}
        folder = Folder(one.root, one.files)
        with closing(folder):
            await folder.begin()
            one.write(composed, "three\n")
            await folder.saw_paths([composed])
            await folder.settle()
            assert folder.mirror.problems == {composed: reason}
            assert await one.files.read(composed) == "one\n"
            (one.root / decomposed).rename(one.root / "other.md")
            await folder.saw_paths([decomposed, "other.md"])
            await folder.settle()
            assert folder.mirror.problems == {}
        assert await meet([one, two]) == {composed: "three\n", "other.md": "two\n"}

    play(tmp_path, body)


def test_folder_without_journal_deletes_nothing(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write("a.md", "one\n")
        await meet([one, two])
        folder = Folder(two.root, two.files)
        with closing(folder):
            await folder.begin()
            # As when a disk is taken out: nothing is there any more.
            (two.root / "a.md").unlink()
            (two.root / ".crdtmem").rename(tmp_path / "elsewhere")
            with pytest.raises(ConfigError, match="taken away"):
                await folder.saw_paths([""])
        assert len(await one.files.list()) == 1

    play(tmp_path, body)


def test_folders_become_equal_without_exchange_of_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk, "_rename_call", None)
    test_edit_in_moment_of_exchange_is_kept(tmp_path)


def test_secret_saved_in_moment_of_exchange_stays_in_folder(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        one.write("a", "one\n")
        await meet([one, two])
        one.write("a", "two\n")
        await one.sync()
        secret = "AKIA" + "A" * 16 + "\n"
        two.between = lambda: two.write("a", secret)
        assert await two.sync() == {"a": "line 1 holds an AWS access key"}
        assert two.tree() == {"a": secret}
        assert await two.sync() == {"a": "line 1 holds an AWS access key"}
        assert (two.tree(), await one.files.read("a")) == ({"a": secret}, "two\n")

    play(tmp_path, body)


def test_folder_that_may_only_read_receives_and_keeps_its_edits(tmp_path: Path) -> None:
    async def body(one: Machine, two: Machine) -> None:
        async def refuse(*_: object) -> None:
            raise Forbidden("this API key may not write", hint="ask for one that may")

        one.write("a", "one\n")
        one.write("b", "one\n")
        await meet([one, two])
        two.files.writer.commit = refuse  # type: ignore[method-assign]
        one.write("a", "two\n")
        two.write("b", "mine\n")
        two.write("c", "mine\n")
        await one.sync()
        reason = "this API key may not write"
        assert await two.sync() == {"b": reason, "c": reason}
        assert two.tree() == {"a": "two\n", "b": "mine\n", "c": "mine\n"}

    play(tmp_path, body)
