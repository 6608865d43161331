"""The health check finds the changes that other replicas hold and this node lacks."""

from __future__ import annotations

from crdtmem.node.health.links import _Missing
from tests.support.engines import World


def test_missing_changes_follow_vectors_that_grow_or_are_replaced() -> None:
    (node,) = World(1).cluster("a")
    missing, vector = _Missing(), {node.id: 1, 7: 1}
    assert missing.ahead([vector], node.engine) == {7: 1}
    vector[7] = 2
    assert missing.ahead([vector], node.engine) == {7: 2}
    vector[8] = 3
    assert missing.ahead([vector], node.engine) == {7: 2, 8: 3}
    node.engine.epoch.settle(7, 2)
    assert missing.ahead([vector], node.engine) == {8: 3}
    assert missing.ahead([{7: 2, 8: 1, 9: 4}], node.engine) == {8: 1, 9: 4}
    assert missing.ahead([], node.engine) == {}
