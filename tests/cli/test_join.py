"""Tests ``crdtmem invite``, ``join`` and ``leave`` between nodes with a home each."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from crdtmem import SyncMemory, connect_sync
from crdtmem.cli.join import _StartedNode
from crdtmem.client.client import Client
from crdtmem.errors import Unreachable
from tests.support import inside
from tests.support.capabilities import ROOT
from tests.support.processes import NodeProcess, crdtmem
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

SYSTEMCTL = """#!/bin/sh
echo "$@" >>{folder}/calls
unit={folder}/.config/systemd/user/crdtmem.service
if [ "$2" = enable ]; then
    command=$(sed -n 's/^ExecStart=//p' $unit)
    eval "exec setsid $command >{folder}/log 2>&1 &"
fi
"""
"""Stands for systemd: writes down each call, and starts the node."""


class Machine:
    """A machine that joins: its home, and the store that programs without a node use there."""

    def __init__(self, home: Path) -> None:
        home.mkdir()
        self.home = home
        self.data = home / "data" / "crdtmem"
        self.store = self.data / "memory.db"
        self.settings = self.data / "crdtmem.toml"
        self.environment = {
            "HOME": str(home),
            "XDG_DATA_HOME": str(home / "data"),
            "XDG_CONFIG_HOME": str(home / ".config"),
            "PYTHONPATH": str(ROOT),
            "PATH": f"{home}{os.pathsep}{os.environ['PATH']}",
        }

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return crdtmem(*arguments, cwd=self.home, environment=self.environment)

    @contextmanager
    def joined(self, line: str, *options: str) -> Iterator[dict[str, Any]]:
        """Run ``join`` in the foreground; yield what it printed, and stop the node."""
        command = [sys.executable, "-m", "crdtmem", "join", line, "--no-service", "--json"]
        command.append("--listen=127.0.0.1:0")
        self.process = process = subprocess.Popen(
            [*command, *options],
            cwd=self.home,
            env=os.environ | self.environment,
            stdout=subprocess.PIPE,
            text=True,
        )
        try:
            assert process.stdout is not None
            yield json.loads(process.stdout.readline())
        finally:
            if process.poll() is None:
                process.terminate()
            assert process.stdout is not None
            process.stdout.close()
            assert process.wait(30) == 0


@pytest.fixture
def desk(tmp_path: Path) -> Iterator[NodeProcess]:
    folder = tmp_path / "desk"
    folder.mkdir()
    with NodeProcess(folder, "--region=desk", sealed=True) as node:
        with connect_sync(node.url) as memory:
            memory.session(author="ann").space("team").put("city", "Rome")
        yield node


def line_of(node: NodeProcess, *options: str) -> str:
    invited = crdtmem("invite", "--node", node.url, *options)
    assert invited.returncode == 0, invited
    assert "only this machine reaches the node" in invited.stderr
    return invited.stdout.strip()


def wait_for_copies(memory: SyncMemory, laptop: Machine) -> None:
    """Wait until a node has the laptop's writes: ``join`` ends once the laptop has stored them."""
    with connect_sync(str(laptop.store.with_suffix(".sock"))) as own:
        memory.wait_for(own.joined(), timeout_ms=40_000)


@pytest.mark.deep
def test_join_keeps_the_invitation_and_the_wals_of_former_stores(
    tmp_path: Path, desk: NodeProcess
) -> None:
    laptop, line = Machine(tmp_path / "laptop"), line_of(desk)
    laptop.data.mkdir(parents=True)
    with SyncMemory.open(laptop.store) as memory:
        memory.space("team").put("town", "Oslo")
    (wal := laptop.data / "memory.joining.db-wal").write_text("last writes")
    refused = laptop.run("join", line, "--no-service", "--yes", "--listen=127.0.0.1:0")
    assert refused.returncode == 4
    assert wal.name in refused.stderr
    wal = wal.rename(laptop.data / "memory.before-join-1.db-wal")
    with laptop.joined(line, "--yes") as told:
        assert (told["copied"], Path(told["backup"]).name) == (1, "memory.before-join-2.db")
    assert wal.read_text() == "last writes"


def test_join_copies_own_memories_beside_those_of_the_cluster(
    tmp_path: Path, desk: NodeProcess
) -> None:
    laptop = Machine(tmp_path / "laptop")
    laptop.data.mkdir(parents=True)
    with SyncMemory.open(laptop.store) as memory:
        team = memory.session(author="bob").space("team")
        team.put("city", "Oslo")
        team.counter("trips").increment(5)
        team.map("plan").set("hotel", "Miramar")
        team.facts.add("Bob likes tea.")
        for number in range(3):
            team.stream("runs").publish(number, kind="call")
    line = line_of(desk)
    refused = laptop.run("join", line, "--no-service")
    assert refused.returncode == 2
    assert "team (7)" in refused.stderr
    assert "--yes" in refused.stderr
    assert laptop.store.exists()
    with (
        laptop.joined(line, "--yes", "--region=home", "--node-name=lap") as told,
        connect_sync(desk.url) as memory,
    ):
        assert told["members"][1:] == ["desk/node-1"]
        wait_for_copies(memory, laptop)
        team = memory.space("team")
        read = team.register("city").read()
        assert {one.value for one in read.siblings} == {"Rome", "Oslo"}
        assert team.counter("trips").get() == 5
        assert team.map("plan").get() == {"hotel": "Miramar"}
        assert [event.value for event in team.stream("runs").read().events] == [0, 1, 2]
        assert team.facts.count(everybody=True) == 1
        # Found from every folder.
        assert '"Rome"' in laptop.run("conflicts", "--json").stdout
        used = Machine(tmp_path / "other").run("join", line, "--no-service")
        assert used.returncode == 4
        assert "was used already" in used.stderr
        audit = json.loads(crdtmem("audit", "--node", desk.url, "--json").stdout)["records"]
        assert "home/lap by invitation" in [record["details"] for record in audit]
    with SyncMemory.open(Path(told["backup"])) as former:
        assert former.space("team").get("city") == "Oslo"
    assert laptop.settings.stat().st_mode & 0o777 == 0o600


@pytest.mark.deep
def test_join_runs_a_service_that_leave_removes(tmp_path: Path, desk: NodeProcess) -> None:
    laptop = Machine(tmp_path / "laptop")
    manager = laptop.home / "systemctl"
    manager.write_text(SYSTEMCTL.format(folder=laptop.home))
    manager.chmod(0o700)
    joined = laptop.run("join", line_of(desk), "--json", "--listen=127.0.0.1:0")
    assert joined.returncode == 0, joined
    unit = laptop.home / ".config" / "systemd" / "user" / "crdtmem.service"
    assert unit.read_text() in joined.stderr, "the service is shown"
    assert "enable --now" in (laptop.home / "calls").read_text()
    found = laptop.run("get", "team", "city")
    left = laptop.run("leave")
    assert found.stdout.strip() == '"Rome"', found
    assert left.returncode == 0, left
    assert "has left" in left.stdout
    assert not unit.exists()
    assert not laptop.settings.exists()
    assert "disable --now" in (laptop.home / "calls").read_text()
    assert laptop.store.exists()
    # It continues as the same member, with a store that has nothing of its own.
    with connect_sync(desk.url) as memory:
        memory.space("team").put("city", "Bari")
    with laptop.joined(line_of(desk)) as told:
        assert told["backup"] is None
        wait_until(lambda: laptop.run("get", "team", "city").stdout.strip() == '"Bari"', "Bari")
        assert len(told["members"]) == 2


@pytest.mark.deep
def test_join_is_repeated_after_a_node_was_not_admitted(tmp_path: Path, desk: NodeProcess) -> None:
    laptop = Machine(tmp_path / "laptop")
    laptop.data.mkdir(parents=True)
    with SyncMemory.open(laptop.store) as memory:
        memory.space("team").put("food", "pasta")
    # Other nodes of this machine may use it.
    ring = laptop.home / "ring"
    ring.write_bytes(b"of another cluster")
    (laptop.data / "crdtmem.toml").write_text(
        f'store = "sqlite:///{laptop.store}"\n[mesh]\nkeyring = "{ring}"\n'
    )
    line = line_of(desk)
    command = [sys.executable, "-m", "crdtmem", "join", line, "--yes", "--no-service"]
    first = subprocess.Popen(
        [*command, "--listen=127.0.0.1:0", "--timeout-ms=2s"],
        cwd=laptop.home,
        env=os.environ | laptop.environment,
        stderr=subprocess.DEVNULL,
    )
    wait_until(lambda: ring.read_bytes() != b"of another cluster", "the ring")
    os.kill(desk.pid, signal.SIGSTOP)
    try:
        assert first.wait(30) == 3
    finally:
        os.kill(desk.pid, signal.SIGCONT)
    assert (laptop.home / "ring.before-join-1").read_bytes() == b"of another cluster"
    # The line may be for another cluster than the first one was.
    refused = laptop.run("join", line, "--no-service")
    assert "team (1)" in refused.stderr
    with laptop.joined(line, "--yes") as told, connect_sync(desk.url) as memory:
        assert told["copied"] == 1
        wait_for_copies(memory, laptop)
        assert memory.space("team").get("food") == "pasta"
    assert Path(told["backup"]).exists()


@pytest.mark.deep
def test_settings_of_the_folder_are_kept_and_restored(tmp_path: Path, desk: NodeProcess) -> None:
    laptop = Machine(tmp_path / "laptop")
    file = laptop.home / "crdtmem.toml"
    former = '# mine\nregion = "home"\nstore = "sqlite:///own.db"\n\n[limits]\nkey_bytes = 512\n'
    file.write_text(former)
    # As behind a translating router: reached at another address than the node announces.
    announced = desk.ready["listen"]
    outer = announced.replace("127.0.0.1", "localhost")
    with laptop.joined(line_of(desk, f"--address={outer}")):
        written = file.read_text()
        settings = tomllib.loads(written)
        assert "# mine" in written
        assert settings["mesh"]["routes"] == [f"{announced}={outer}"]
        assert settings["join"] == [outer, announced]
        assert settings["limits"] == {"key_bytes": 512}
        assert (settings["region"], settings["store"]) == ("home", "sqlite:///own.db")
        left = laptop.run("leave")
        assert left.returncode == 0, left
        assert laptop.process.wait(30) == 0
    assert file.read_text() == former


def test_unreachable_inviter_is_named_with_its_port_and_a_remedy(
    tmp_path: Path, desk: NodeProcess
) -> None:
    line = line_of(desk)
    desk.stop()
    refused = Machine(tmp_path / "laptop").run("join", line, "--no-service")
    assert refused.returncode == 3
    assert f"{desk.ready['listen']}: no node listens there" in refused.stderr
    assert "firewall" in refused.stderr


def test_join_keeps_waiting_when_its_node_answers_too_late(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One late answer ended the command, and the node with it."""
    call, asked = Client.call, list[Client]()

    async def late_at_first(client: Client, verb: str, body: Any) -> Any:
        asked.append(client)
        if len(asked) == 1:
            raise Unreachable("the node did not answer in time", hint="")
        return await call(client, verb, body)

    async def play() -> None:
        settings = inside.settings_of(tmp_path, "n0")
        node = _StartedNode.__new__(_StartedNode)
        node._settings, node._child = settings, None
        async with inside.started(settings), await node._ready(3_600_000) as client:
            assert client is asked[-1]
            assert asked[0].nodes.closed
            assert not client.nodes.closed

    monkeypatch.setattr(Client, "call", late_at_first)
    inside.run(play)
