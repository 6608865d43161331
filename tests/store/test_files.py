"""A file is replaced whole and durably, or not at all."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

import pytest

from crdtmem.store import files
from crdtmem.store.files import replacing


def test_new_file_is_synced_before_the_rename_and_its_folder_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, synced = tmp_path / "settings", []
    path.write_bytes(b"old")

    def note(descriptor: int) -> None:
        status = os.fstat(descriptor)
        size = None if stat.S_ISDIR(status.st_mode) else status.st_size
        synced.append((size, path.read_bytes()))

    monkeypatch.setattr(files, "sync_file", note)
    with replacing(path) as file:
        file.write(b"newer")
    assert synced == [(5, b"old"), (None, b"newer")]
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_interrupted_block_leaves_only_the_old_file(tmp_path: Path) -> None:
    path = tmp_path / "settings"
    path.write_bytes(b"old")
    with pytest.raises(KeyboardInterrupt), replacing(path):
        raise KeyboardInterrupt
    assert [(one, one.read_bytes()) for one in tmp_path.iterdir()] == [(path, b"old")]


def test_leftover_of_a_crash_is_removed_by_the_next_call_with_its_suffix(tmp_path: Path) -> None:
    path = tmp_path / "vectors"
    (tmp_path / "vectors.new").write_bytes(b"half of a long file")
    with replacing(path, suffix=".new") as file:
        file.write(b"whole")
    assert [(one, one.read_bytes()) for one in tmp_path.iterdir()] == [(path, b"whole")]


def test_folder_that_cannot_be_synced_is_accepted_unless_the_disk_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    codes = [errno.EIO, errno.EINVAL, errno.EACCES]

    def refuse(_: Path) -> None:
        raise OSError(codes.pop(), "refused")

    monkeypatch.setattr(files, "sync_directory", refuse)
    for name in "ab":
        with replacing(tmp_path / name) as file:
            file.write(b"new")
        assert (tmp_path / name).read_bytes() == b"new"
    with pytest.raises(OSError, match="refused"), replacing(tmp_path / "c") as file:
        file.write(b"new")
