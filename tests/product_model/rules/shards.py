"""Moves everything that a run has written to a new shard, where the run goes on."""

from __future__ import annotations

from tests.product_model.calls import MEMORY
from tests.product_model.doors.python import Socket
from tests.product_model.step import Step, costly_rule


@costly_rule
def split_shard(step: Step) -> None:
    """Split the shard of a sharded run; all later steps ask the new shard what the model knows."""
    product, cluster = step.product, step.cluster
    if not cluster.is_sharded or cluster.shard or product.away:
        return
    product.close_doors()
    cluster.split()
    # Only the first node of the new shard has the history.
    product.has_gaps, product.backups = True, {}
    step.key = None
    assert product.door(Socket, step.region).perform(MEMORY.call("shards", (0,)))["version"] == 2
    for node in cluster.others:
        assert cluster.run(node.memory.spaces) == []
