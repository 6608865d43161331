"""Commands in any folder find the node of the first machine of a cluster."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from crdtmem import SyncMemory, connect_sync
from crdtmem.cli.base import node_address, own_store_file
from crdtmem.cli.mcp import _address as address_of_mcp
from tests.support.processes import ROOT, crdtmem


@pytest.fixture
def notes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make ``tmp_path`` the home folder, and work in a folder with one note."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    folder = tmp_path / "notes"
    folder.mkdir()
    (folder / "likes.md").write_text("I like tea.\n")
    monkeypatch.chdir(folder)
    return folder


@contextmanager
def node_in(folder: Path) -> Iterator[str]:
    """Run a node with the default store; yield its socket."""
    folder.mkdir(exist_ok=True)
    command = [sys.executable, "-m", "crdtmem", "node", "--listen=127.0.0.1:0"]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout is not None
            assert node.stdout.readline().startswith(b"ready")
            yield str(folder / "crdtmem.sock")
        finally:
            node.terminate()


@pytest.mark.slow
def test_folder_reaches_node_in_home_folder(tmp_path: Path, notes: Path) -> None:
    with node_in(tmp_path) as socket, connect_sync(socket) as memory:
        done = crdtmem("folder", ".", "--space", "notes", "--once", cwd=notes)
        assert done.returncode == 0, done
        assert [file.path for file in memory.space("notes").files.list()] == ["likes.md"]
    assert not own_store_file().exists()


@pytest.mark.deep
def test_node_that_invited_is_found_from_every_folder(tmp_path: Path, notes: Path) -> None:
    desk = tmp_path / "desk"
    with node_in(desk) as socket:
        assert crdtmem("invite", "--node", socket, cwd=notes).returncode == 0
        assert node_address(None, None) == "crdtmem.sock"
        assert crdtmem("invite", cwd=desk).returncode == 0
        assert node_address(None, None) == address_of_mcp(None, None) == socket
    assert address_of_mcp(None, None) == f"sqlite:///{desk}/crdtmem.db"
    refused = crdtmem("get", "team", "city", cwd=notes)
    assert f"--node sqlite:///{desk}/crdtmem.db" in refused.stderr
    assert not own_store_file().exists()


def test_stopped_node_of_the_folder_is_not_replaced_by_that_of_the_machine(
    tmp_path: Path, notes: Path
) -> None:
    (tmp_path / "crdtmem.sock").touch()
    assert node_address(None, None) == str(tmp_path / "crdtmem.sock")
    (notes / "crdtmem.db").touch()
    assert node_address(None, None) == "crdtmem.sock"


@pytest.mark.usefixtures("notes")
def test_own_store_in_use_stays_in_use_with_a_note(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    own_store_file().parent.mkdir(parents=True)
    SyncMemory.open(own_store_file()).close()
    (tmp_path / "crdtmem.sock").touch()
    assert address_of_mcp(None, None) == f"sqlite:///{own_store_file()}"
    assert f"--node {tmp_path}/crdtmem.sock" in capsys.readouterr().err
