"""Runs a cluster whose nodes have different versions, and change them."""

from __future__ import annotations

from contextlib import ExitStack
from itertools import permutations
from pathlib import Path
from typing import Any

from crdtmem import connect_sync
from tests.compatibility.released_node import joining, node_of
from tests.end_to_end.mesh_nodes import said
from tests.support.shard_fleet import PATIENCE_MS
from tests.support.waiting import wait_until


class Cluster(ExitStack):
    """Running nodes by name, with a client of this version at each."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._flags: dict[str, tuple[str, ...]] = {}
        self.nodes: dict[str, Any] = {}
        self.clients: dict[str, Any] = {}

    def add(self, name: str, version: str, *flags: str) -> Any:
        """Start a node that joins the first one, and wait until it is a member."""
        self._flags[name] = f"--node-name=n{len(self._flags)}", *flags
        return self.restart(name, version)

    def stop(self, name: str) -> None:
        self.clients.pop(name).close()
        self.nodes.pop(name).stop()

    def restart(self, name: str, version: str, *flags: str) -> Any:
        """Run a version on a node's store, with further flags in place of ``--join``."""
        if name in self.nodes:
            self.stop(name)
        flags = flags or (*map(joining, self.nodes.values()),)[:1]
        node = node_of(version, self._folder / name, *self._flags[name], *flags)
        self.nodes[name] = self.enter_context(node)
        assert "ready" in node.ready, node.ready
        self.clients[name] = self.enter_context(connect_sync(node.url, timeout_ms=PATIENCE_MS))
        wait_until(lambda: said(node, "status")["member"], "the admission")
        return node

    def catch_up(self) -> None:
        for reader, writer in permutations(self.clients.values(), 2):
            reader.wait_for(writer.joined(), timeout_ms=PATIENCE_MS)

    def wait_for_members(self, count: int, *names: str) -> None:
        """Wait until some nodes, by default the first two, count so many members."""
        for name in names or [*self.nodes][:2]:
            node = self.nodes[name]
            wait_until(lambda n=node: len(said(n, "status")["members"]) == count, "the members")
