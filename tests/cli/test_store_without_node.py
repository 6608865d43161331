"""Commands read and write a store for which no node runs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from crdtmem import SyncMemory, attach_sync
from crdtmem.cli.doctor import HOST_CHECKS
from crdtmem.node.health.machine import DiskUsage
from tests.cli.conftest import Run
from tests.store.processes import environment
from tests.support.host_disk import host_alarms


def test_commands_share_a_store_with_a_program(run: Run, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/agents.db"
    with SyncMemory.open(url) as memory:
        memory.space("team").put("plan", {"city": "Oslo"})
    assert run("get", "team", "plan", "--node", url, "--json").json["value"] == {"city": "Oslo"}
    assert run("set", "team", "plan", '"done"', "--node", url).code == 0
    with SyncMemory.open(url) as memory:
        assert memory.space("team").get("plan") == "done"


def test_missing_node_names_the_store_of_the_folder(run: Run, tmp_path: Path) -> None:
    assert "sqlite:" not in run("list").err
    with SyncMemory.open(f"sqlite:///{tmp_path}/agents.db"):
        pass
    outcome = run("list")
    assert outcome.code == 3
    assert "--node sqlite:///agents.db" in outcome.err


def test_missing_node_names_the_store_in_the_settings(run: Run, tmp_path: Path) -> None:
    (tmp_path / "crdtmem.toml").write_text('store = "sqlite:///n2.db"\n')
    assert "sqlite:" not in run("get", "off", "x").err
    with SyncMemory.open(f"sqlite:///{tmp_path}/n2.db") as memory:
        memory.space("off").put("x", 1)
    outcome = run("get", "off", "x")
    assert (outcome.code, "--node sqlite:///n2.db" in outcome.err) == (3, True), outcome
    assert run("get", "off", "x", "--node", "sqlite:///n2.db").json == 1


def test_url_of_missing_store_is_refused_without_creating_one(run: Run, tmp_path: Path) -> None:
    outcome = run("list", "--node", "sqlite:///typo.db")
    assert outcome.code == 2
    assert "there is no store typo.db" in outcome.err
    assert not list(tmp_path.iterdir())


def test_store_of_a_program_has_a_status_and_a_doctor(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if host_alarms(tmp_path):
        half_full = DiskUsage(100 << 30, 50 << 30, 50 << 30)
        monkeypatch.setattr("crdtmem.hosting.inspection.measure_disk", lambda folder: half_full)
    with attach_sync(f"sqlite:///{tmp_path}/agents.db") as memory:
        memory.space("team").put("plan", "done")
        for node in ("agents.sock", "agents.db", "sqlite:///agents.db"):
            status = run("status", "--json", "--node", node).json
            assert status["host"] == {"pid": os.getpid()}
            assert status["keys"] - status["system_keys"] == 1
            assert status["store"]["url"] == f"sqlite:///{tmp_path}/agents.db"
        assert f"pid {os.getpid()}" in run("status", "--node", "agents.db").out
        assert run("status", "--check", "--node", "agents.db").out == "ready\n"
        examined = run("doctor", "--json", "--node", "agents.db")
        assert [check["name"] for check in examined.json["checks"]] == list(HOST_CHECKS)
        assert examined.json["host"] == {"pid": os.getpid()}
        assert run("verify", "--deep", "--json", "--node", "agents.db").json["sound"]
        refused = run("members", "--node", "agents.db")
        assert refused.code == 2
        assert "crdtmem node" in refused.err


def test_doctor_of_a_store_without_a_program_says_that_no_node_runs(
    run: Run, tmp_path: Path
) -> None:
    with SyncMemory.open(f"sqlite:///{tmp_path}/agents.db"):
        pass
    first, *checks = run("doctor", "--node", "agents.db").out.splitlines()
    assert first == "node     none; no program has the store open"
    assert [line.split()[1].rstrip(":") for line in checks] == list(HOST_CHECKS)


def test_full_disk_of_a_shared_store_is_named(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with SyncMemory.open(f"sqlite:///{tmp_path}/agents.db"):
        pass
    full = DiskUsage(100 << 20, 97 << 20, 3 << 20)
    monkeypatch.setattr("crdtmem.hosting.inspection.measure_disk", lambda folder: full)
    examined = run("doctor", "--node", "agents.db")
    assert examined.code == 6
    assert "97% full, 3072 KiB are free" in examined.out


def test_doctor_of_a_stopped_node_names_its_store(run: Run, tmp_path: Path) -> None:
    with SyncMemory.open(f"sqlite:///{tmp_path}/eu.db"):
        pass
    examined = run("doctor", "--node", "eu.sock")
    assert examined.code == 6
    assert "--node eu.db" in examined.out
    assert run("verify", "--node", "eu.db").code == 0


def _files(folder: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in folder.iterdir()}


def test_verify_leaves_a_backup_and_a_closed_store_unchanged(run: Run, tmp_path: Path) -> None:
    with SyncMemory.open(f"sqlite:///{tmp_path}/eu.db") as memory:
        memory.space("team").put("plan", "done")
    assert run("backup", "copy.db", "--node", "eu.db").code == 0
    before = _files(tmp_path)
    for node in ("copy.db", "sqlite:///copy.db", "eu.db"):
        for options in ((), ("--deep",)):
            verified = run("verify", "--node", node, *options)
            assert (verified.code, verified.err) == (0, ""), verified
            assert verified.out.endswith("sound\n")
            assert _files(tmp_path) == before
    assert run("verify", "--json", "--node", "copy.db").json["records"] > 0


def test_verify_names_the_damage_of_a_backup(run: Run, tmp_path: Path) -> None:
    with SyncMemory.open(f"sqlite:///{tmp_path}/eu.db") as memory:
        memory.space("team").put("plan", "a value to damage")
    assert run("backup", "copy.db", "--node", "eu.db").code == 0
    copy = tmp_path / "copy.db"
    copy.write_bytes(copy.read_bytes().replace(b"to damage", b"TO DAMAGE"))
    before = _files(tmp_path)
    for options in ((), ("--deep",)):
        verified = run("verify", "--node", "copy.db", *options)
        assert verified.code == 6, verified
        assert "fails its checksum" in verified.out
    assert _files(tmp_path) == before


def test_verify_refuses_an_empty_file(run: Run, tmp_path: Path) -> None:
    (tmp_path / "copy.db").touch()
    verified = run("verify", "--node", "copy.db")
    assert (verified.code, "copy.db is empty" in verified.err) == (5, True), verified
    assert _files(tmp_path) == {"copy.db": b""}


@pytest.mark.slow
def test_verify_recovers_a_store_that_a_crash_left(run: Run, tmp_path: Path) -> None:
    program = (
        "import os, sys, crdtmem\n"
        "memory = crdtmem.SyncMemory.open(sys.argv[1])\n"
        "memory.space('team').put('plan', 'done')\n"
        "os._exit(9)"
    )
    url = f"sqlite:///{tmp_path}/eu.db"
    ended = subprocess.run([sys.executable, "-c", program, url], env=environment(), check=False)
    assert ended.returncode == 9
    wal = tmp_path / "eu.db-wal"
    assert wal.stat().st_size
    assert run("verify", "--node", "eu.db").code == 0
    assert not wal.exists()
    assert run("get", "team", "plan", "--node", "eu.db").json == "done"
