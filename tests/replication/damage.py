"""Removes entries from one of two replicas, as a defect would."""

from __future__ import annotations

from tests.replication.host import SPACE, Cluster, SyncNode

REGISTER = 1


def pair(seed: int = 0) -> tuple[Cluster, SyncNode, SyncNode]:
    cluster = Cluster(seed)
    a, b = cluster.node(1), cluster.node(2)
    cluster.mesh()
    for number in range(30):
        a.put(**{f"key{number}": number})
        b.put(**{f"key{number + 20}": -number})
    cluster.settle()
    return cluster, a, b


def lose(node: SyncNode, key: str) -> int:
    """Remove an entry in memory only, as a defect or a flipped bit would, and return its dot."""
    table = node.state.find(SPACE, REGISTER)
    assert table is not None
    slot = table.slots.pop(key)
    node.state.rebuild_derived()
    return int(slot[0])


def alarms(node: SyncNode, name: str) -> list[dict[str, object]]:
    return [alarm.details for alarm in node.alarms if alarm.name == name]


def touch(cluster: Cluster, node: SyncNode) -> None:
    """Write something, so that the digests are compared again."""
    node.put(touched=cluster.now_us)
    cluster.pass_s(15)


def forget_in_store(node: SyncNode) -> None:
    """Make the store agree with the damaged memory, so that only a peer can repair it."""
    node._rederived = lambda request: node.sync.rederived(request, True, node.now_us)  # type: ignore[method-assign]
