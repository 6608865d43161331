"""Rules for links between nodes that break within a large write."""

from __future__ import annotations

from unittest.mock import patch

from crdtmem import Unreachable
from tests.product_model.rules.values import check_blob
from tests.product_model.step import Step, rule

_BLOB_BYTES, _CARRIED_BYTES = 150_000, 50_000


@rule
def break_links_within_a_write(step: Step) -> None:
    """Write a blob that no connection to one node lasts for: it arrives there all the same."""
    far = step.rng.choice(sorted(step.cluster.nodes.keys() - {step.region}))
    peers, place = step.cluster.nodes[far].peers, step.place("blob", "scan")
    data = step.text("blob").encode() + b" " + step.rng.randbytes(_BLOB_BYTES)
    pass_on, carried = peers.received, {}

    def received(connection, plain, unopened):
        before = carried.get(connection, 0)
        carried[connection] = before + len(plain)
        if before < _CARRIED_BYTES:
            pass_on(connection, plain[: _CARRIED_BYTES - before], unopened)
        if carried[connection] >= _CARRIED_BYTES:
            connection.drop(Unreachable("the link broke"))

    with patch.object(peers, "received", received):
        step.write(step.marked.blob(place.key).write(data))
    assert max(carried.values()) >= _CARRIED_BYTES, "no connection broke"
    step.model.write(place, step.written(data))
    step.region = far
    check_blob(step, place)
