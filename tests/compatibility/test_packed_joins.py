"""Nodes of 0.3.0 and nodes that pack every table exchange snapshots and differences."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem import connect_sync
from crdtmem.replica.install_snapshot import Kind
from tests.compatibility.released_node import ReleasedNode
from tests.compatibility.snapshot_joins import cut_log, installations, wait_for_equal_digests
from tests.end_to_end.mesh_nodes import said
from tests.support.capabilities import needs
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow]

USERS = 12
KEYS = 1_000
"""Together enough keys for a difference, and enough bytes to cut the log."""


def node_of(kind: str, home: Path, *arguments: str) -> Any:
    home.mkdir(exist_ok=True)
    arguments = (f"--region={kind}", "--set=sync_log.budget_bytes=1048576", *arguments)
    if kind == "released":
        return ReleasedNode(home, *arguments, version="0.3.0")
    return NodeProcess(home, "--set=memory.unpacked_bytes=0", *arguments)


@pytest.mark.parametrize(("first", "second"), [("released", "packing"), ("packing", "released")])
def test_node_joins_by_a_snapshot_and_returns_by_a_difference(
    tmp_path: Path, first: str, second: str
) -> None:
    needs("releases")
    with node_of(first, tmp_path / first) as sponsor, connect_sync(sponsor.url) as memory:
        join = f"--join={sponsor.ready['listen']}"
        for user in range(USERS):
            values = {f"k{key}": f"{user} {key} {'x' * 100}" for key in range(KEYS)}
            memory.space("app", f"user{user}").put_many(values)
        cut_log(sponsor)
        with node_of(second, tmp_path / second, join) as newcomer:
            wait_for_equal_digests(sponsor, newcomer)
            packing = said(sponsor if first == "packing" else newcomer, "status")["packing"]
            assert packing["packed_tables"] >= USERS
        memory.space("app", "user3").put("k7", "changed")
        memory.space("app", "user4").delete("k7")
        cut_log(sponsor)
        with node_of(second, tmp_path / second, join) as returned:
            wait_for_equal_digests(sponsor, returned)
            with connect_sync(returned.url) as there:
                read = [there.space("app", f"user{user}").get("k7") for user in (3, 4, 5)]
            assert read == ["changed", None, f"5 7 {'x' * 100}"]
    kinds = installations(tmp_path / second)
    assert (kinds[0], kinds[-1]) == (Kind.WHOLE, Kind.DIFFERENCE)
