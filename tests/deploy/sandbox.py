"""Runs podman and buildah apart from the machine's own containers, mounts and network.

A sandbox is a set of namespaces whose first process reads a pipe from the test. When the pipe
closes, also because the test was killed, the kernel ends all processes of the sandbox and drops
its mounts, bridges and firewall rules. A keeper outside then removes its files and control groups.
Containers stay below the test's control group, and so under its limits.
"""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import psutil

from tests.support.capabilities import needs, skip_as_refused

COMMAND_S: Final = 180
"""How long a command may take, unless its caller says otherwise."""

# crun refuses a machine with control groups of both versions; podman's defaults expect systemd.
_CONTAINERS_CONF: Final = """
[containers]
cgroups = "no-conmon"
log_driver = "k8s-file"
default_ulimits = []
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
tmp_dir = "{folder}/libpod"
pull_policy = "never"
[network]
network_backend = "netavark"
network_config_dir = "{folder}/networks"
"""
_STORAGE_CONF: Final = """
[storage]
driver = "overlay"
graphroot = "{root}"
runroot = "{folder}/run"
[storage.options]
additionalimagestores = {others}
"""
# podman and buildah write here whatever their settings say.
_HIDE: Final = """for folder in /dev/shm /var/lib/containers {}; do
    mkdir -p $folder; mount -t tmpfs none $folder
done"""
# The control groups have the unique name of the folder. Others may vanish during the search.
_RUN_AND_CLEAN: Final = """
"$@"
for group in $(find /sys/fs/cgroup -type d -name "${0##*/}" -prune 2>/dev/null); do
    find "$group" -type d -delete || left=1
done
rm -rf --one-file-system "$0" && test -z "$left"
"""


class CommandFailed(AssertionError):
    """A command has ended with another code than 0."""


class Sandbox:
    """The namespaces and settings in which podman and buildah run."""

    def __init__(self, folder: Path, images: Path, first_pid: int) -> None:
        self.folder = folder
        self.images = images
        self.group = folder.name
        """The parent of the containers' control groups."""
        self.enter_network = ("nsenter", f"--target={first_pid}", "--net")
        """The first words of a command that shares only the sandbox's network."""
        self._enter = (*self.enter_network, "--mount", "--pid")
        self._environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "TMPDIR": str(folder),
            "CONTAINERS_CONF": str(folder / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(folder / "storage.conf"),
            "CONTAINERS_REGISTRIES_CONF": str(folder / "registries.conf"),
        }

    def attempt(
        self, *command: str | Path, timeout_s: float = COMMAND_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a command in the sandbox, and return how it ended."""
        return subprocess.run(
            [*self._enter, *command], env=self._environment, stdin=subprocess.DEVNULL,
            capture_output=True, text=True, timeout=timeout_s, check=False,
        )  # fmt: skip

    def run(self, *command: str | Path, timeout_s: float = COMMAND_S) -> str:
        """Run a command in the sandbox, and return its output; raises ``CommandFailed``."""
        done = self.attempt(*command, timeout_s=timeout_s)
        if done.returncode:
            words = " ".join(map(str, command))
            said = f"{done.stdout[-3_000:]}{done.stderr[-3_000:]}"
            raise CommandFailed(f"{words} ended with {done.returncode}:\n{said}")
        return done.stdout.strip()

    def require(self, *command: str | Path, timeout_s: float = COMMAND_S) -> None:
        """Run a command that uses no file of the project; skip the test if it fails."""
        try:
            self.run(*command, timeout_s=timeout_s)
        except CommandFailed as error:
            skip_as_refused("containers", str(error))

    def start(self, *command: str | Path) -> None:
        """Start a command that runs until the sandbox ends; its output goes to ``started.log``."""
        self.run("sh", "-c", '"$@" >>"$HOME/started.log" 2>&1 &', "sh", *command)


@contextmanager
def sandbox(images: Path | None = None, *, builds: bool = False) -> Iterator[Sandbox]:
    """Yield a sandbox with the image store ``images``; all else that it makes is removed.

    A sandbox that ``builds`` writes the store, by default one that ends with it, and has the
    machine's network to download packages. Any other only reads the store, and has a network of
    its own without a route to the outside.
    """
    needs("containers", "podman")
    # The path of a Unix socket has to be short.
    folder = Path(tempfile.mkdtemp(prefix="crdtmem-pods-", dir="/tmp"))
    with _namespaces(folder, has_own_network=not builds) as first_pid:
        images = images or folder / "images"
        root, others = (images, []) if builds else (folder / "root", [str(images)])
        storage = _STORAGE_CONF.format(folder=folder, root=root, others=json.dumps(others))
        (folder / "storage.conf").write_text(storage)
        (folder / "containers.conf").write_text(_CONTAINERS_CONF.format(folder=folder))
        (folder / "registries.conf").write_text("unqualified-search-registries = []\n")
        yield Sandbox(folder, images, first_pid)


@contextmanager
def _namespaces(folder: Path, *, has_own_network: bool) -> Iterator[int]:
    """Yield the id of the first process of new namespaces, which end together with ``folder``."""
    options = ["--mount", "--pid", "--mount-proc", "--kill-child"]
    # The machine's network may need /run for its name server.
    script = _HIDE.format("/run" if has_own_network else "/run/containers")
    if has_own_network:
        options.append("--net")
        script += "; ip link set lo up"
    # catatonit reaps the processes that podman leaves to the first one.
    first = "catatonit", "--", "sh", "-ec", f"{script}; echo up; exec cat"
    command = "sh", "-c", _RUN_AND_CLEAN, folder, "unshare", *options, *first
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    # In a session of its own, the keeper outlives a signal that ends all processes of the test.
    with subprocess.Popen(command, text=True, start_new_session=True, **pipes) as keeper:
        if not keeper.stdout.readline():
            skip_as_refused("containers", keeper.stderr.read())
        (unshare,) = psutil.Process(keeper.pid).children()
        (inside,) = unshare.children()
        try:
            yield inside.pid
        finally:
            _, errors = keeper.communicate()
    assert keeper.returncode == 0, f"the sandbox has left files or control groups: {errors}"
