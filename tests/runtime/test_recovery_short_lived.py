"""The replica id of a short-lived node keeps it from becoming its region's gateway."""

from __future__ import annotations

from contextlib import closing

from crdtmem.membership.node_info import NodeInfo
from crdtmem.runtime.recovery import open_engine
from crdtmem.store.memory import open_memory_store
from crdtmem.store.memory_disk import MemoryDisk
from gossip.regions.topology import Standing, gateways


def new_id(drawn: int, *, short_lived: bool) -> int:
    with closing(open_memory_store(MemoryDisk())) as store:
        node = NodeInfo(short_lived=short_lived)
        return open_engine(store, region="eu", node=node, draw_id=lambda: drawn).replica_id


def test_lasting_node_is_the_active_gateway_although_a_short_lived_one_drew_a_lower_id() -> None:
    lasting, pod = new_id(0x7F << 56 | 1, short_lived=False), new_id(1, short_lived=True)
    assert gateways([Standing(pod, "eu"), Standing(lasting, "eu")], "eu") == (lasting, pod)
    assert pod < 1 << 63
