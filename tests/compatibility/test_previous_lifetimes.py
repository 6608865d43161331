"""Lifetimes work between clients and nodes of this version and of the previous release."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compatibility.released_node import BOTH_WAYS, node_of, run_python
from tests.support.capabilities import needs

pytestmark = pytest.mark.slow

_PROGRAM = """
import sys, time, crdtmem
HOUR_MS = 3_600_000

def hours(handle):
    ends_s = [one.expires_at_us / 1e6 for one in handle.read().siblings]
    return {round((end_s - time.time()) / 3_600) for end_s in ends_s}

with crdtmem.connect_sync(sys.argv[1], timeout_ms=60_000) as memory:
    space = memory.space("shop")
    space.put("cart", {"tea": 1}, ttl_ms=HOUR_MS)
    space.register("cart").prolong(ttl_ms=2 * HOUR_MS)
    assert hours(space.register("cart")) == {2}
    session = space.map("session")
    session.set("user", "ann", ttl_ms=HOUR_MS)
    session.set("page", 1, ttl_ms=3 * HOUR_MS)
    assert hours(session) == {1, 3}
    space.update("cart", lambda cart: {**cart, "milk": 1})
    assert hours(space.register("cart")) == {2}
    assert space.facts.get(space.facts.add("Ann likes tea", ttl_ms=HOUR_MS).id).expires_at_us
    assert round((space.tasks.add(1, delay_ms=HOUR_MS).due_us / 1e6 - time.time()) / 3_600) == 1
"""


@pytest.mark.parametrize(("client", "server"), BOTH_WAYS)
def test_lifetimes_mean_what_they_did(client: str, server: str, tmp_path: Path) -> None:
    needs("releases")
    with node_of(server, tmp_path / "node") as node:
        run_python(client, tmp_path, "-c", _PROGRAM, node.url)
