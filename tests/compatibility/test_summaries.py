"""Version 0.3.0 opens a checkpoint with summaries, and deletes them with that checkpoint."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from crdtmem import SyncMemory
from tests.compatibility.released_node import ReleasedNode
from tests.support.capabilities import needs
from tests.support.processes import NodeProcess, crdtmem

pytestmark = [pytest.mark.slow]

_PACKING = "--set=memory.unpacked_bytes=0"


def _summaries(folder: Path) -> int:
    with closing(sqlite3.connect(folder / "store.db")) as connection:
        query = "SELECT count(*) FROM chunk WHERE position & (1 << 31)"
        return int(connection.execute(query).fetchone()[0])


def _add_and_checkpoint(url: str, user: str, held: list[str]) -> None:
    """Check the facts of earlier users, add one, and replace both checkpoints."""
    with SyncMemory.connect(url) as memory:
        for name in held:
            facts = memory.space("app", name).facts.of(user=name).get_all()
            assert [fact.text for fact in facts] == [f"{name} likes tea"]
        memory.space("app", user).facts.of(user=user).add(f"{user} likes tea")
        for _ in range(3):
            memory.call("checkpoint", ())
    assert json.loads(crdtmem("verify", "--deep", "--json", "--node", url).stdout)["sound"]


def test_stores_with_and_without_summaries_open_in_both_versions(tmp_path: Path) -> None:
    needs("releases")
    with ReleasedNode(tmp_path, version="0.3.0") as released:
        _add_and_checkpoint(released.url, "ada", [])
    with NodeProcess(tmp_path, _PACKING) as node:
        _add_and_checkpoint(node.url, "bob", ["ada"])
        node.stop()
    assert _summaries(tmp_path)
    with ReleasedNode(tmp_path, version="0.3.0") as released:
        _add_and_checkpoint(released.url, "eve", ["ada", "bob"])
    assert not _summaries(tmp_path)
