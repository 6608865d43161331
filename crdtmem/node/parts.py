"""Declares the parts of a running node that its verbs, health checks and faces use.

``crdtmem.node.node.Node`` has these parts. The modules that it is made of refer to this declaration
instead, so none of them depends on the module that starts them all.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    import asyncio
    from collections import Counter

    from crdtmem.memory.memory import Memory
    from crdtmem.node.access.audit import Audit
    from crdtmem.node.access.gate import Gate
    from crdtmem.node.gap_record import OwnHistory
    from crdtmem.node.health.watch import HealthWatch
    from crdtmem.node.model_workers import NodeJudges, NodeLearners
    from crdtmem.node.peers.connections import PeerConnections
    from crdtmem.node.peers.gossip_mesh import MeshMember
    from crdtmem.node.rpc.connection import ControlService
    from crdtmem.node.settings import Settings
    from crdtmem.node.shards.catch_up import ShardCatchUp
    from crdtmem.node.shards.keeper import ShardKeeper
    from crdtmem.runtime.admission import AdmissionControl
    from crdtmem.runtime.asyncio_runtime import Runtime


class Face(Protocol):
    """An interface for clients beside the control socket, such as HTTP.

    It calls the verbs of ``NodeParts.service``, and the node starts and stops it. The readiness
    line shows its ``url`` under its ``name``.
    """

    @property
    def name(self) -> str:
        """The name of the face in metrics and in the readiness line."""

    @property
    def url(self) -> str:
        """The address of the face, once it was started."""

    requests: Counter[str]
    """Number of requests, by operation."""

    errors: Counter[str]
    """Number of requests that were answered with an error, by code."""

    async def start(self) -> None:
        """Listen. Raises ``ConfigError``."""

    def reload(self) -> None:
        """Read renewed files again, such as a certificate."""

    def stop_accepting(self) -> None:
        """Accept no new connections; open ones stay."""

    def end_connections(self) -> None:
        """End streaming connections, so that clients reconnect and learn the new replica id."""

    async def close(self) -> None:
        """Answer pending requests where possible, and end every connection. Idempotent."""


class NodeParts(Protocol):
    """A running node."""

    settings: Settings
    memory: Memory
    runtime: Runtime
    peers: PeerConnections
    meshing: MeshMember
    admission: AdmissionControl
    audit: Audit
    gate: Gate
    health: HealthWatch
    history: OwnHistory
    judges: NodeJudges
    learners: NodeLearners
    service: ControlService
    shards: ShardKeeper
    shard_catch_up: ShardCatchUp
    faces: list[Face]
    stopping: asyncio.Event
    """Set once the node is to stop."""

    earlier_cluster_at: str
    """The address of a member of the cluster that this node should have joined, not founded."""

    started_at_us: int
    """The monotonic time, for durations: the wall clock may be set."""

    def readiness(self) -> dict[str, Any]:
        """Return the fields of the readiness line."""
