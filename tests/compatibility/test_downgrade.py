"""Commit 50cdb80 refuses the store of this version, and leaves it as it was."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compatibility.released_node import ReleasedNode
from tests.support.capabilities import needs
from tests.support.processes import NodeProcess, crdtmem

pytestmark = [pytest.mark.slow]


def test_released_node_refuses_a_newer_store_and_does_not_change_it(tmp_path: Path) -> None:
    needs("releases")
    with ReleasedNode(tmp_path):
        pass
    with NodeProcess(tmp_path) as node:
        assert crdtmem("set", "team", "city", "Rome", "--node", node.url).returncode == 0
        node.stop()
    before = (tmp_path / "store.db").read_bytes()
    with ReleasedNode(tmp_path) as refused:
        assert refused.ready["error"]["code"] == "store_version"
    assert (tmp_path / "store.db").read_bytes() == before
    with NodeProcess(tmp_path) as node:
        assert crdtmem("get", "team", "city", "--node", node.url).stdout == '"Rome"\n'
