"""A leaked API key and a leaked key ring, and how they end: ``python -m tests.node.access.leaks``.

Real nodes run in processes of their own. The transcript has each step with the seconds since the
command that ended the leak.
"""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from crdtmem import connect_sync
from crdtmem.errors import CrdtmemError
from tests.support.processes import NodeProcess, crdtmem
from tests.support.waiting import wait_until


class Transcript:
    """Prints what happens, with the seconds since the last command of the operator."""

    def __init__(self, write: Callable[[str], object] = sys.stdout.write) -> None:
        self._write = write
        self._began_s = 0.0
        self.lines: list[str] = []

    def note(self, what: str) -> None:
        """Print one event."""
        since = f"{time.monotonic() - self._began_s:5.1f} s" if self._began_s else " " * 7
        self.lines.append(what)
        self._write(f"{since}  {what}\n")

    def command(self, *arguments: str, node: NodeProcess) -> Any:
        """Run a command of the operator, and return its JSON; the time starts anew."""
        self._write(f"         $ crdtmem {' '.join(arguments)}\n")
        self._began_s = time.monotonic()
        done = crdtmem(*arguments, "--json", "--node", node.url)
        assert done.returncode == 0, done
        return json.loads(done.stdout)


def leaked_key(eu: NodeProcess, us: NodeProcess, transcript: Transcript) -> None:
    """Use a leaked key at one node until it is revoked at another."""
    made = transcript.command("keys", "create", "bot", "--space", "team", node=eu)

    def is_valid() -> bool:
        try:
            with connect_sync(us.url, key=made["key"]) as thief:
                thief.space("team").get("city")
        except CrdtmemError:
            return False
        return True

    wait_until(is_valid, "the key on the other node")
    with connect_sync(us.url, key=made["key"], retry=False) as thief:
        transcript.note(f"the thief reads {thief.space('team').get('city')!r} at us")
        transcript.command("keys", "revoke", made["id"], node=eu)

        def is_cut_off() -> bool:
            try:
                thief.space("team").get("city")
            except CrdtmemError:
                return True
            return False

        wait_until(is_cut_off, "end of the open connection")
        transcript.note("the thief's open connection at us is closed")
    assert not is_valid()
    transcript.note("the thief cannot connect again")


def leaked_ring(eu: NodeProcess, us: NodeProcess, folder: Path, transcript: Transcript) -> None:
    """Join the cluster with a leaked key ring, until the operator excludes the node."""
    folder.mkdir()
    shutil.copy(eu.folder / "store.db.keys", folder / "leaked")
    settings = ("--region=xx", f"--join={eu.ready['listen']}", f"--keyring={folder / 'leaked'}")

    def city_at(node: NodeProcess) -> Any:
        with connect_sync(node.url) as client:
            return client.space("team").get("city")

    def reaches(thief: NodeProcess) -> bool:
        peers = json.loads(crdtmem("status", "--json", "--node", thief.url).stdout)["peers"]
        return any(peer["connected"] for peer in peers)

    with NodeProcess(folder, *settings, sealed=True) as thief:
        wait_until(lambda: city_at(thief) is not None, "data at the thief's node")
        transcript.note(f"the thief's node has joined, and holds {city_at(thief)!r}")
        transcript.command("evict", "xx/node-1", "--exclude", "--yes", node=eu)
        transcript.note("the node is excluded, and all keys are exchanged")
        wait_until(lambda: not reaches(thief), "end of the thief's streams")
        transcript.note("the thief's node has no stream left")
        with connect_sync(eu.url) as owner:
            owner.space("team").put("city", "Oslo")
        wait_until(lambda: city_at(us) == "Oslo", "a later write at us")
        assert city_at(thief) == "Rome"
        transcript.note("a later write reaches us, and not the thief's node")


def play(folder: Path, transcript: Transcript) -> None:
    """Play both leaks with two nodes of one cluster."""
    homes = folder / "eu", folder / "us"
    for home in homes:
        home.mkdir()
    with NodeProcess(homes[0], "--region=eu", sealed=True) as eu:
        shutil.copy(homes[0] / "store.db.keys", homes[1] / "store.db.keys")
        join = f"--join={eu.ready['listen']}"
        with NodeProcess(homes[1], "--region=us", join, sealed=True) as us:
            with connect_sync(eu.url) as owner:
                owner.space("team").put("city", "Rome")
            leaked_key(eu, us, transcript)
            leaked_ring(eu, us, folder / "thief", transcript)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        play(Path(folder), Transcript())
