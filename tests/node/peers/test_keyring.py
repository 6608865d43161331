"""The key ring's file: private, written atomically, and created only by the founder."""

from __future__ import annotations

import os
import stat
import subprocess
from pathlib import Path

import pytest

import tests.store.processes  # noqa: F401 - it says what "mounts" are
from crdtmem.errors import ConfigError
from crdtmem.node.health.machine import secret_findings
from crdtmem.node.peers.keyring import create_ring, load_or_create_ring, load_ring, save_ring
from crdtmem.node.secret_files import ring_path
from crdtmem.node.settings import Settings
from crdtmem.node.settings_loader import load_settings
from gossip.wire.keyring import Keyring
from tests.support.capabilities import needs


def settings(folder: Path, **given: object) -> Settings:
    names = {name.replace("__", "."): value for name, value in given.items()}
    return load_settings(None, {}, {"store": f"sqlite:///{folder}/store.db", **names})


def test_founder_creates_ring_beside_its_store_and_reuses_it(tmp_path: Path) -> None:
    ring, new = load_or_create_ring(settings(tmp_path))
    assert new
    assert ring is not None
    path = tmp_path / "store.db.keys"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    again, new = load_or_create_ring(settings(tmp_path))
    assert not new
    assert again is not None
    assert again.primary == ring.primary


@pytest.mark.parametrize("given", [{"join": "10.0.0.1:7420"}, {"peers": "10.0.0.1:7420"}])
def test_joining_node_creates_no_ring(tmp_path: Path, given: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match="no key ring at") as refused:
        load_or_create_ring(settings(tmp_path, **given))
    assert "--keyring" in refused.value.hint
    assert list(tmp_path.iterdir()) == []


def test_configured_ring_file_must_exist(tmp_path: Path) -> None:
    named = settings(tmp_path, mesh__keyring=str(tmp_path / "ring"))
    with pytest.raises(ConfigError) as refused:
        load_or_create_ring(named)
    assert "crdtmem keyring generate" in refused.value.hint
    made = create_ring(tmp_path / "ring")
    found, new = load_or_create_ring(named)
    assert found is not None
    assert (found.primary, new) == (made.primary, False)


def test_plain_text_needs_no_ring_and_memory_store_saves_none(tmp_path: Path) -> None:
    assert load_or_create_ring(settings(tmp_path, mesh__plain_text=True)) == (None, False)
    alone = load_settings(None, {}, {"store": "memory:"})
    assert ring_path(alone) is None
    ring, new = load_or_create_ring(alone)
    assert new
    assert ring is not None
    with pytest.raises(ConfigError, match="no key ring named"):
        load_or_create_ring(load_settings(None, {}, {"store": "memory:", "join": "10.0.0.1:7420"}))


@pytest.mark.parametrize("mode", [0o604, 0o644, 0o602])
def test_ring_readable_by_other_users_is_refused(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "ring"
    create_ring(path)
    path.chmod(mode)
    with pytest.raises(ConfigError, match="can be read by others") as refused:
        load_ring(path)
    assert f"chmod 600 {path}" in refused.value.hint


def test_ring_that_is_mounted_with_the_default_mode_of_kubernetes_is_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "ring"
    ring = create_ring(path)
    path.chmod(0o644)
    monkeypatch.setattr("crdtmem.node.peers.keyring.is_mounted_read_only", lambda _: True)
    assert load_ring(path).primary == ring.primary


def test_secret_that_every_user_can_read_is_a_finding(tmp_path: Path) -> None:
    ring, key = tmp_path / "ring", tmp_path / "admin.key"
    given = {"mesh.keyring": str(ring), "http.admin_key_file": str(key)}
    settings = load_settings(None, {}, given)
    for path in (ring, key):
        path.touch()
        path.chmod(0o644)
    assert [one.subject for one in secret_findings(settings)] == [str(key), str(ring)]
    key.chmod(0o440)
    (finding,) = secret_findings(settings)
    assert f"chmod 600 {ring}" in finding.remedy


@pytest.mark.parametrize("mode", [0o440, 0o640, 0o660])
def test_ring_readable_by_group_is_accepted_and_keeps_its_mode(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "ring"
    ring = create_ring(path)
    path.chmod(mode)
    assert load_ring(path).primary == ring.primary
    save_ring(path, Keyring([b"k" * 32]).dump())
    assert stat.S_IMODE(path.stat().st_mode) == mode | 0o600


def test_ring_behind_symbolic_link_is_saved_at_its_target(tmp_path: Path) -> None:
    create_ring(tmp_path / "shared")
    (tmp_path / "ring").symlink_to("shared")
    later = Keyring([b"k" * 32])
    save_ring(tmp_path / "ring", later.dump())
    assert load_ring(tmp_path / "shared").primary == later.primary


def test_new_ring_never_overwrites_existing_one(tmp_path: Path) -> None:
    path = tmp_path / "ring"
    first = create_ring(path)
    with pytest.raises(ConfigError, match="already"):
        create_ring(path)
    assert load_ring(path).primary == first.primary


def test_error_for_damaged_ring_shows_no_key(tmp_path: Path) -> None:
    path = tmp_path / "ring"
    with pytest.raises(ConfigError, match="cannot be read"):
        load_ring(path)
    ring = create_ring(path)
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    with pytest.raises(ConfigError) as refused:
        load_ring(path)
    assert ring.primary.material.hex() not in str(refused.value)
    assert repr(ring.primary.material) not in repr(refused.value)


def test_saving_ring_replaces_file_atomically_with_private_mode(tmp_path: Path) -> None:
    path = tmp_path / "ring"
    create_ring(path)
    later = Keyring([b"k" * 32])
    save_ring(path, later.dump())
    assert load_ring(path).primary == later.primary
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert [entry.name for entry in tmp_path.iterdir()] == ["ring"]


def test_failed_save_raises_error_and_keeps_old_ring(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "ring"
    first = create_ring(path)

    def full(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(ConfigError, match="No space left on device"):
        save_ring(path, Keyring([b"k" * 32]).dump())
    monkeypatch.undo()
    assert load_ring(path).primary == first.primary
    assert [entry.name for entry in tmp_path.iterdir()] == ["ring"]


def test_ring_on_read_only_file_system_is_read_but_not_written(tmp_path: Path) -> None:
    needs("mounts")
    create_ring(tmp_path / "ring")
    before = (tmp_path / "ring").read_bytes()
    subprocess.run(["mount", "--bind", str(tmp_path), str(tmp_path)], check=True)
    try:
        subprocess.run(["mount", "-o", "remount,bind,ro", str(tmp_path)], check=True)
        assert load_ring(tmp_path / "ring").dump() == before
        with pytest.raises(ConfigError, match="Read-only file system"):
            save_ring(tmp_path / "ring", Keyring([b"k" * 32]).dump())
    finally:
        subprocess.run(["umount", "-l", str(tmp_path)], check=True)


def test_nodes_that_share_ring_file_save_it_concurrently(tmp_path: Path) -> None:
    """Two nodes of one machine that are given one file rotate it at once."""
    path = tmp_path / "ring"
    create_ring(path)
    renamed: list[Path] = []
    later = Keyring([b"k" * 32])
    original = Path.replace

    def meanwhile(self: Path, target: Path) -> Path:
        # The other node begins and ends while this one is about to rename.
        if not renamed:
            renamed.append(self)
            save_ring(path, later.dump())
        return original(self, target)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "replace", meanwhile)
        save_ring(path, later.dump())
    assert load_ring(path).primary == later.primary
    assert [entry.name for entry in tmp_path.iterdir()] == ["ring"]
