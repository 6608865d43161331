"""Runs the shards of one machine, a node each, in one folder with their file.

It starts the node of a new shard when a split appears in the file. It restarts nothing: if a node
ends, all are stopped, and the service manager starts the command again.
"""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from crdtmem.cli.base import crdtmem_command
from crdtmem.crdt.placement import MOST_SHARDS, Placement
from crdtmem.crdt.shard_map import ShardMap, Site
from crdtmem.errors import ConfigError
from crdtmem.node.shards.shard_file import ShardFile, read_shard_file, write_shard_file

FILE_NAME: Final = "shards.toml"
_LOOK_S: Final = 0.5


def _socket(folder: Path, number: int) -> str:
    return f"unix://{folder}/shard-{number}/node.sock"


def local_site(folder: Path, number: int, region: str, first_port: int = 0) -> Site:
    """Return the addresses of a shard in a folder; with a port, it also serves HTTP."""
    http = (f"http://127.0.0.1:{first_port + number}",) if first_port else ()
    return Site({region: (_socket(folder, number), *http)})


def next_local_site(folder: Path, known: ShardMap, number: int) -> Site | None:
    """Return the addresses of a further shard; ``None`` unless the folder has the first shard."""
    first = min(known.sites)
    for region, (socket, *http) in known.sites[first].nodes.items():
        if socket == _socket(folder, first):
            port = int(http[0].rpartition(":")[2]) - first if http else 0
            return local_site(folder, number, region, port)
    return None


def create_file(folder: Path, count: int, region: str, first_port: int, prefix: str) -> None:
    """Write the file of a new folder, in which ``count`` shards divide the spaces of a prefix."""
    shards = list(range(count))
    placement = Placement.from_value({"": [0], prefix: shards})
    sites = {number: local_site(folder, number, region, first_port) for number in shards}
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_shard_file(folder / FILE_NAME, ShardFile(ShardMap(1, placement, sites)))


class LocalShards:
    """The nodes of a folder. ``settings`` are further ``NAME=VALUE`` for each."""

    def __init__(
        self,
        folder: Path,
        settings: Sequence[str],
        announce: Callable[[dict[str, Any]], None],
        kafka_port: int = 0,
    ) -> None:
        self._kafka_port = kafka_port
        self._folder, self._settings, self._announce = folder, settings, announce
        self._nodes: dict[int, asyncio.subprocess.Process] = {}
        self._watches: list[asyncio.Task[int]] = []

    async def run(self) -> int:
        """Run until a signal or the end of a node; return the exit code. Raises ``ConfigError``."""
        stopping, loop = asyncio.Event(), asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            loop.add_signal_handler(number, stopping.set)
        content = read_shard_file(self._folder / FILE_NAME)
        try:
            while not stopping.is_set() and not any(watch.done() for watch in self._watches):
                await self._start_new(content)
                await asyncio.sleep(_LOOK_S)
                content = self._reread(content)
        finally:
            for node in self._nodes.values():
                if node.returncode is None:
                    node.terminate()
            codes = await asyncio.gather(*self._watches)
        failed = [code for code in codes if code not in (0, -signal.SIGTERM)]
        return max(1, failed[0]) if failed else 0

    def _reread(self, known: ShardFile) -> ShardFile:
        try:
            return read_shard_file(self._folder / FILE_NAME)
        except ConfigError:
            return known  # Each node raises an alarm that says what is wrong.

    async def _start_new(self, content: ShardFile) -> None:
        sites = (content.map if content.split is None else content.split.after).sites
        for number, site in sites.items():
            for region, addresses in site.nodes.items():
                if number not in self._nodes and addresses[0] == _socket(self._folder, number):
                    await self._start(number, region, addresses[1:2])
        if not self._nodes:
            raise ConfigError(
                f"{self._folder / FILE_NAME} has no shard in this folder",
                hint=f"the first address of such a shard is {_socket(self._folder, 0)}",
            )

    async def _start(self, number: int, region: str, http: Sequence[str]) -> None:
        home = self._folder / f"shard-{number}"
        home.mkdir(mode=0o700, exist_ok=True)
        settings = [
            *self._settings,
            f"region={region}", f"node_name=shard-{number}", "listen=127.0.0.1:0",
            f"store=sqlite:///{home}/node.db", f"control_socket={home}/node.sock",
            f"shards.file={self._folder / FILE_NAME}", f"shards.number={number}",
            *(f"http.listen={url.removeprefix('http://')}" for url in http),
        ]  # fmt: skip
        if first := self._kafka_port:
            # Also the ports of the shards that a split may add.
            others = ",".join([f"{one}=127.0.0.1:{first + one}" for one in range(MOST_SHARDS)])
            settings += [f"kafka.listen=127.0.0.1:{first + number}", f"kafka.shards={others}"]
        self._nodes[number] = node = await asyncio.create_subprocess_exec(
            *crdtmem_command(), "node", "--json", *(f"--set={one}" for one in settings),
            stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, cwd=home,
        )  # fmt: skip
        self._watches.append(asyncio.create_task(self._watch(number, node)))

    async def _watch(self, number: int, node: asyncio.subprocess.Process) -> int:
        """Pass on what a node prints, its readiness or its error; return its exit code."""
        assert node.stdout is not None
        async for line in node.stdout:
            self._announce({"shard": number, **json.loads(line)})
        return await node.wait()
