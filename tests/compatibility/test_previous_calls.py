"""Pops, erasures and tasks work between a client and a node of different versions."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compatibility.released_node import BOTH_WAYS, node_of, run_python

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("releases")]

_PROGRAM = """
import sys, crdtmem

with crdtmem.connect_sync(sys.argv[1], timeout_ms=60_000) as memory:
    space = memory.session(about="ann").space("s")
    space.log("jobs").append("a")
    assert [space.log("jobs").pop("none") for _ in range(2)] == ["a", "none"]
    space.tasks.add("mail")
    space.tasks.release(space.tasks.claim(timeout_ms=60_000), "down", timeout_ms=60_000)
    assert space.tasks.list()[0].due_us > 0
    for value in range(2):
        space.put("k", value)
        memory.erase("ann", reason="asked", operation_id="ticket-17")
    assert (space.get("k"), len(memory.erasures())) == (1, 1)
"""


@pytest.mark.parametrize(("client", "server"), BOTH_WAYS)
def test_node_pops_pauses_and_counts_an_erasure_once(
    client: str, server: str, tmp_path: Path
) -> None:
    with node_of(server, tmp_path / "node") as node:
        run_python(client, tmp_path, "-c", _PROGRAM, node.url)
