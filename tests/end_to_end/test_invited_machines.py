"""Machines behind firewalls that let nothing in join by one line each, and replicate both ways."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from crdtmem import connect_sync
from tests.support.capabilities import needs
from tests.support.networks import Network, Place
from tests.support.processes import crdtmem
from tests.support.waiting import wait_until

needs("namespaces", "nft")

pytestmark = pytest.mark.slow


@contextmanager
def running(place: Place, folder: Path, *arguments: str) -> Iterator[str]:
    """Run a command in a place until the end of the block; yield the first line that it prints."""
    process = subprocess.Popen(
        [*place.prefix, sys.executable, "-m", "crdtmem", *arguments],
        cwd=folder,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    try:
        yield process.stdout.readline()
    finally:
        process.terminate()
        process.stdout.close()
        assert process.wait(30) == 0


@pytest.mark.deep
@pytest.mark.parametrize("advertised", ["", "192.168.1.20:7420"], ids=["", "same address"])
def test_two_firewalled_machines_share_one_memory_through_a_third(
    tmp_path: Path, advertised: str
) -> None:
    with Network(3) as network, ExitStack() as nodes:
        hub, *laptops = network.places
        for laptop in laptops:
            network.shut(laptop)
        listen = f"--listen={hub.host}:7420"
        nodes.enter_context(running(hub, tmp_path, "node", "--store=sqlite:///hub.db", listen))
        sockets = [tmp_path / "hub.sock"]
        for number, laptop in enumerate(laptops):
            folder = tmp_path / f"laptop{number}"
            folder.mkdir()
            if advertised:
                # As of two homes whose routers give out the same addresses.
                known = f'store = "sqlite:///{folder}/memory.db"\nadvertise = "{advertised}"\n'
                (folder / "crdtmem.toml").write_text(f'{known}listen = "0.0.0.0:7420"\n')
            line = crdtmem("invite", "--node", str(sockets[0])).stdout.strip()
            settings = ("--config", str(folder / "crdtmem.toml"), f"--region=home{number}")
            joined = running(laptop, folder, "join", line, "--no-service", "--json", *settings)
            assert json.loads(nodes.enter_context(joined))["node"].startswith(f"home{number}/")
            sockets.append(folder / "memory.sock")
        memories = [nodes.enter_context(connect_sync(str(one))) for one in sockets]
        for writer in memories:
            written = writer.space("shared").put(writer.region, "was here")
            for reader in memories:
                found = reader.space("shared").register(writer.region)
                assert found.get(at_least=written.context, timeout_ms=20_000) == "was here"


@pytest.mark.deep
def test_line_of_a_firewalled_machine_names_address_and_remedy(tmp_path: Path) -> None:
    with Network(2) as network:
        inviter, asker = network.places
        network.shut(inviter)
        listen = f"--listen={inviter.host}:7420"
        with running(inviter, tmp_path, "node", "--store=sqlite:///one.db", listen):
            line = crdtmem("invite", "--node", str(tmp_path / "one.sock")).stdout.strip()
            command = [*asker.prefix, sys.executable, "-m", "crdtmem", "join", line]
            settings = ["--no-service", "--config", str(tmp_path / "other" / "crdtmem.toml")]
            refused = subprocess.run(
                [*command, *settings], capture_output=True, text=True, check=False, timeout=60
            )
    assert refused.returncode == 3, refused
    assert f"{inviter.host}:7420: no answer, as if a firewall" in refused.stderr
    assert "crdtmem invite --address" in refused.stderr


@pytest.mark.deep
def test_invited_machine_is_in_step_within_seconds_after_a_long_sleep(tmp_path: Path) -> None:
    """The other side ends the connection meanwhile, and the sleeper hears nothing of that."""
    with Network(2) as network, ExitStack() as nodes:
        hub, laptop = network.places
        network.shut(laptop)
        listen = f"--listen={hub.host}:7420"
        nodes.enter_context(running(hub, tmp_path, "node", "--store=sqlite:///hub.db", listen))
        line = crdtmem("invite", "--node", str(tmp_path / "hub.sock")).stdout.strip()
        settings = ("--config", str(tmp_path / "crdtmem.toml"), "--region=home")
        nodes.enter_context(running(laptop, tmp_path, "join", line, "--no-service", *settings))
        awake = nodes.enter_context(connect_sync(str(tmp_path / "hub.sock")))
        asleep = nodes.enter_context(connect_sync(str(tmp_path / "memory.sock")))
        pid = asleep.call("status", ())["pid"]
        os.kill(pid, signal.SIGSTOP)
        try:
            network.split([hub], [laptop])

            def is_given_up() -> bool:
                (row,) = [row for row in awake.call("members", ()) if not row["here"]]
                return row["state"] == "dead" and not row["stream"]

            wait_until(is_given_up, "hub without the sleeper", timeout_s=120)
            written = awake.space("shared").put("news", "while you slept")
            network.heal()
            network.shut(laptop)
        finally:
            os.kill(pid, signal.SIGCONT)
        news = asleep.space("shared").register("news")
        assert news.get(at_least=written.context, timeout_ms=15_000) == "while you slept"
