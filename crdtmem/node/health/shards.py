"""The problems of a node's shard: its file, its record, and a split that takes long."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from crdtmem.crdt.shard_map import SHARDS
from crdtmem.membership.members import Epoch
from crdtmem.node.health.alarms import CRITICAL, WARNING, Finding
from crdtmem.node.shards.keeper import ShardKeeper
from crdtmem.wall_clock import now_us

_SLOW_SPLIT_US: Final = 120_000_000


def shard_findings(keeper: ShardKeeper, epoch: Epoch) -> Iterator[Finding]:
    """Yield the problems of the node's shard; none without shards."""
    shard = keeper.shard
    if shard is None:
        return
    for subject, error in (("file", keeper.file_problem), ("record", keeper.failure)):
        if error is not None:
            yield Finding("shard", WARNING, error.message, error.hint, subject)
    if not shard.is_recorded and (older := epoch.lacking([SHARDS])):
        names = ", ".join(epoch.name_of(member.replica) for member in older)
        words = f"the shard is not recorded, since {names} would not obey the record"
        yield Finding("shard", WARNING, words, "upgrade these nodes", "members")
    handover = shard.handover
    if handover and handover.heir and now_us() - handover.closed_us > _SLOW_SPLIT_US:
        words = f"the split to shard {handover.target} is not finished; its tenants may pause"
        remedy = f"start {handover.heir} of that shard, and repeat `crdtmem shards split`"
        yield Finding("split_unfinished", CRITICAL, words, remedy)
