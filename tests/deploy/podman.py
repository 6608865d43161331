"""Starts containers of the built image in a sandbox, and talks to the nodes in them."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.deploy.images import BASE
from tests.deploy.sandbox import Sandbox, sandbox
from tests.support.servers import Server
from tests.support.waiting import wait_until

START_S = 180
"""How long a container may take until it serves, while others start beside it."""
_COMPLAINT = re.compile(r" (ERROR|CRITICAL) | WARNING .*key ring|^Traceback")
_LATE_PEER = re.compile(r"not_admitted: .*(no node answers|with the right key ring)")


class Podman:
    """The containers of one test, in a network without a route to the outside."""

    def __init__(self, box: Sandbox) -> None:
        self.box = box
        self.folder = box.folder

    def __call__(self, *arguments: str | Path) -> str:
        """Run a command of podman, and return its output."""
        return self.box.run("podman", *arguments)

    def run(self, *arguments: str | Path) -> str:
        """Do as ``podman run``, below the sandbox's control group."""
        return self("run", f"--cgroup-parent={self.box.group}", *arguments)

    def inspect(self, container: str) -> dict[str, Any]:
        """Return what podman knows about a container."""
        (found,) = json.loads(self("container", "inspect", container))
        return found

    def log(self, container: str) -> str:
        """Return all that a container has printed."""
        return self.box.run("sh", "-c", 'podman logs "$0" 2>&1', container)

    def crdtmem(self, container: str, *arguments: str) -> Any:
        """Run a command of crdtmem in a container, and return its JSON."""
        return json.loads(self("exec", container, "crdtmem", *arguments, "--json"))

    def wait_until_healthy(self, container: str) -> None:
        """Wait until the image's health check passes; without systemd, podman never runs it."""

        def is_healthy() -> bool:
            assert self.inspect(container)["State"]["Running"], f"{container} has ended"
            return self.box.attempt("podman", "healthcheck", "run", container).returncode == 0

        wait_until(is_healthy, f"health of {container}", timeout_s=START_S)

    def members(self, container: str) -> dict[str, str]:
        """Return the state of each member by its name, as a container's node sees it."""
        rows = self.crdtmem(container, "members")["members"]
        return {row["node"]: row["state"] for row in rows if row["member"]}

    def curl(self, url: str, *options: str | Path) -> tuple[int, str]:
        """Return the status and body of a request from the sandbox; status 0 without an answer."""
        words = "curl", "--silent", "--max-time", "30", "--write-out", "%{http_code}"
        said = self.box.attempt(*words, *options, url).stdout
        return int(said[-3:]), said[:-3]

    def complaints(self, container: str) -> list[str]:
        """Return a node's errors and all blame of its key ring; a peer may start late."""
        lines = self.log(container).splitlines()
        return [one for one in lines if _COMPLAINT.search(one) and not _LATE_PEER.search(one)]


@contextmanager
def podman(images: Path) -> Iterator[Podman]:
    """Yield a podman with the images of a store; a failure prints the log of each container."""
    with sandbox(images) as box:
        box.require("podman", "network", "create", "probe")
        limits = f"--cgroup-parent={box.group}", "--memory=64m", "--network=probe"
        box.require("podman", "run", "--rm", *limits, BASE, "true")
        box.run("podman", "network", "rm", "probe")
        engine = Podman(box)
        try:
            yield engine
        except BaseException:
            for name in engine("ps", "--all", "--format={{.Names}}").split():
                print(f"--- {name}\n{engine.log(name)[-6_000:]}", file=sys.stderr)
            raise


class InSandbox(Server):
    """A server of ``tests.support.servers``, on the loopback address of a sandbox."""

    def __init__(self, box: Sandbox, server: Server, port: int) -> None:
        super().__init__(server.folder)
        self._box, self._server, self._port = box, server, port

    def command(self) -> Sequence[str]:
        """Return the server's command, for the sandbox's network."""
        return [*self._box.enter_network, *self._server.command()]

    def answers(self) -> bool:
        """Return whether the server listens."""
        return bool(self._box.run("ss", "--no-header", "-ltn", f"sport = :{self._port}"))
