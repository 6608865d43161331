"""Follows a node's links: which connections are missing, and how the backlogs on them develop.

Both ends of a link watch it. The sender raises ``member_lagging``, and the receiver
``writes_missing``, unless ``backlog`` finds that the changes are on their way. A node further off
sees none of the link's bytes, so it waits much longer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import is_not
from typing import TYPE_CHECKING, Any, Final

from crdtmem.crdt.text.counted import counted, size_text, span_text
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.node.health.alarms import CRITICAL, WARNING, Finding
from crdtmem.node.health.backlog import LEAST_BYTES_PER_S, Backlog, Course, Sample
from crdtmem.node.health.hearsay import Hearsay, Sighting
from crdtmem.node.health.lag_clock import LagClock
from gossip.messages import State

if TYPE_CHECKING:
    from crdtmem.engine import Engine
    from crdtmem.node.peers.connections import PeerConnections
    from crdtmem.node.peers.gossip_mesh import MeshMember
    from crdtmem.node.peers.liveness import Liveness
    from crdtmem.replication.session import PeerSession
    from crdtmem.runtime.asyncio_runtime import Runtime

_LAG_US: Final = 60_000_000
_MISSING_US: Final = 30_000_000
"""Shorter than ``_LAG_US``: on a stalled connection a receiver learns of a write only by the next
greeting."""
_CUT_OFF_US: Final = 30_000_000
_FILLING_US: Final = 3_000_000
"""What a connection sends in its first seconds may only have filled the socket."""
_STEADY_US: Final = 30_000_000
"""A connection that has lasted so long is not stalled, and one that is away so long is gone."""
_RECENT_US: Final = 5_000_000
_DOCTOR: Final = "crdtmem doctor tries the link, and names the cause"
_WIDEN: Final = "give the link more bandwidth, or write less; also look at the load of both nodes"


@dataclass(slots=True)
class _Link:
    """The link to one replica. The bytes are sums over all its connections."""

    changed_us: int
    """When the connection opened or closed."""
    session: PeerSession | None = None
    vector: Mapping[int, int] = field(default_factory=dict)
    """What the replica holds, as its connection said lately."""
    figures: Mapping[str, Any] = field(default_factory=dict)
    """The connection's row of the status."""
    sent_bytes: int = 0
    written_bytes: int = 0
    backlog: Backlog = field(default_factory=Backlog)
    unreached_us: int = 0
    """For how long a connection was wanted, and no peer had one either."""


class _Missing:
    """The changes that other replicas hold and this node lacks."""

    def __init__(self) -> None:
        self.backlog = Backlog()
        self._clock = LagClock()
        self._held = VersionVector()
        # Vectors only grow, so their origins are listed anew only for a new or a longer vector.
        self._vectors: Sequence[Mapping[int, int]] = ()
        self._lengths: list[int] = []
        self._origins: set[int] = set()

    def ahead(self, vectors: Sequence[Mapping[int, int]], engine: Engine) -> VersionVector:
        """Return the sequences in which vectors exceed this replica's, if it may take them."""
        own, lengths = engine.state.vector, [*map(len, vectors)]
        if lengths != self._lengths or any(map(is_not, vectors, self._vectors, strict=False)):
            self._vectors, self._lengths, self._origins = vectors, lengths, set().union(*vectors)
        self._origins = {one for one in self._origins if one not in engine.epoch.settled}
        joined = {one: max(vector.get(one, 0) for vector in vectors) for one in self._origins}
        allowed = {one: min(last, engine.take_through(one)) for one, last in joined.items()}
        return VersionVector({one: last for one, last in allowed.items() if last > own.get(one, 0)})

    def oldest(self, own: VersionVector) -> Mapping[int, int]:
        """Return the earliest vector of the other replicas that ``own`` does not cover."""
        return self._clock.first_lacked(own)

    def note(self, held: VersionVector, own: VersionVector, size_bytes: int, now_us: int) -> None:
        """Add a sample; ``held`` has the sequences in which other replicas exceed ``own``."""
        if any(last > held.get(one, own.get(one, 0)) for one, last in self._held.items()):
            self._clock = LagClock()  # A holder is gone, or an eviction has cut its changes.
        self._held = held
        self._clock.note(held, now_us)
        changes = sum(last - own.get(one, 0) for one, last in held.items())
        self.backlog.note(Sample(now_us, self._clock.lag_us(own, now_us), changes, size_bytes))


class LinkWatch:
    """The links of one node; call ``check`` about once a second."""

    def __init__(self, runtime: Runtime, peers: PeerConnections, meshing: MeshMember) -> None:
        self._runtime = runtime
        self._peers = peers
        self._meshing = meshing
        self._links: dict[int, _Link] = {}
        self._living: Mapping[int, Liveness] = {}
        self._near, self._far = _Missing(), _Missing()
        self._received_bytes = 0
        self._written: Counter[int] = Counter()
        self._checked_us: int | None = None
        self._alone_us = 0
        self.hearsay = Hearsay()

    def check(self, lag_clock: LagClock, now_us: int) -> None:
        """Take a sample of every link."""
        engine = self._runtime.engine
        epoch, own = engine.epoch, VersionVector(engine.state.vector)
        # While this process was suspended, no connection could be opened.
        passed_us = 0 if self._checked_us is None else min(now_us - self._checked_us, _RECENT_US)
        self._checked_us = now_us
        sessions = engine.sync.by_replica
        figures = {row["replica"]: row for row in self._peers.status() if row["connected"]}
        self._living = self._meshing.liveness()
        written = self._runtime.written_bytes - self._written
        self._written = self._runtime.written_bytes.copy()
        oldest = self._near.oldest(own)
        replicas = (epoch.members | sessions.keys()) - {engine.replica_id}
        for replica in replicas - self._links.keys():
            self._links[replica] = _Link(now_us)
        for replica in self._links.keys() - replicas:
            if now_us - self._links[replica].changed_us > _STEADY_US:
                del self._links[replica]
        wanted = self._meshing.wanted_peers() - epoch.leaving - epoch.away - epoch.excluded.keys()
        reached = sessions.keys() | {
            far for one in sessions.values() for far in one.peer_connections
        }
        for replica, link in self._links.items():
            row = figures.get(f"{replica:016x}", {})
            received_bytes = _follow(link, sessions.get(replica), row, now_us)
            if any(own.get(one, 0) < min(oldest[one], link.vector.get(one, 0)) for one in oldest):
                self._received_bytes += received_bytes
            direct = {replica, *(link.session.peer_connections if link.session else ())}
            direct.discard(engine.replica_id)
            link.written_bytes += sum(written[one] for one in written.keys() - direct)
            is_alive = self._is_alive(replica)
            is_unreached = is_alive and replica in wanted and replica not in reached
            link.unreached_us = link.unreached_us + passed_us if is_unreached else 0
            lag_us = lag_clock.lag_us(epoch.acknowledged(replica), now_us)
            if not is_alive and now_us - link.changed_us > _STEADY_US:
                link.backlog = Backlog()  # A member that returns gets time to catch up.
            changes = epoch.lag(replica, own)
            link.backlog.note(Sample(now_us, lag_us, changes, link.sent_bytes, link.written_bytes))
        near = [link.vector for link in self._links.values()]
        self._near.note(self._near.ahead(near, engine), own, self._received_bytes, now_us)
        far = [epoch.acknowledged(one) for one in epoch.members if self._is_alive(one)]
        self._far.note(self._far.ahead(far, engine), own, self._received_bytes, now_us)
        is_alone = bool(replicas) and not sessions
        self._alone_us = self._alone_us + passed_us if is_alone else 0
        self.hearsay.check(self._sightings(reached), now_us)

    def _sightings(self, connected: set[int]) -> Iterator[Sighting]:
        for view in self._meshing.views():
            replica = view.record.member
            if replica in self._links:
                yield Sighting(
                    replica,
                    view.record.profile.region,
                    is_alive=self._living[replica].state is State.ALIVE,
                    is_probed=view.tier != "remote",
                    is_connected=replica in connected,
                    lag_us=self._links[replica].backlog.last.lag_us,
                )

    def doubted(self) -> set[int]:
        """Return the members that were suspect, dead or stopped at the last check."""
        down = {one for one, seen in self._living.items() if seen.state not in (None, State.ALIVE)}
        return down | self.hearsay.suspect_us.keys()

    def _is_alive(self, replica: int) -> bool:
        liveness = self._living.get(replica)
        return liveness is not None and liveness.state in (State.ALIVE, State.SUSPECT)

    # ------------------------------------------------------------------ progress

    def receiving(self) -> dict[str, int] | None:
        """Return the progress of a backlog that is arriving here; ``None`` if none is."""
        backlog, inbound = self._near.backlog, self._runtime.engine.sync.inbound
        rate = backlog.rates(2 * _RECENT_US)[0]
        if not backlog.last.lag_us or (rate < LEAST_BYTES_PER_S and not inbound.is_installing):
            return None
        return {
            "changes": backlog.last.changes,
            "bytes": backlog.carried_bytes,
            "bytes_per_s": rate,
            "lag_us": backlog.last.lag_us,
        }

    def is_receiving(self) -> bool:
        """Return whether peers hold changes that this node lacks, and these have not stalled."""
        backlog = self._near.backlog
        is_due = backlog.last.changes > 0 and backlog.course() is not Course.STALLED
        return is_due or self.receiving() is not None

    def is_full(self, replica: int) -> bool:
        """Return whether a backlog has been crossing to or from a replica for some seconds."""
        link = self._links.get(replica)
        backlogs = (
            () if link is None or link.session is None else (link.backlog, self._near.backlog)
        )
        return any(
            one.last.lag_us > _FILLING_US and one.rates(_RECENT_US)[0] >= LEAST_BYTES_PER_S
            for one in backlogs
        )

    # ------------------------------------------------------------------ findings

    def lag_finding(self, row: Mapping[str, Any]) -> Iterator[Finding]:
        """Yield a finding if a member, given by its row of ``members``, does not catch up."""
        replica, name = int(row["replica"], 16), row["node"] or row["replica"]
        link = self._links.get(replica)
        if link is None or row["lag_us"] <= _LAG_US:
            return
        cause, remedy = "", f"{_DOCTOR}; also look at the load of both, and the alarms of {name}"
        if row["state"] == "left":
            remedy = "it was stopped: start it again"
        elif self._is_alive(replica):
            course = link.backlog.course(is_elsewhere=self._is_elsewhere(link))
            if course is Course.ARRIVING:
                return
            if course is Course.OUTRUN:
                carried, written = map(rate_text, link.backlog.rates())
                cause = (
                    f": too little bandwidth, the link carries {carried} of the {written} written"
                )
                remedy = _WIDEN
        yield Finding(
            "member_lagging", WARNING,
            f"{name} lacks {counted(row['lag'], 'change')} of this node, the oldest for "
            f"{span_text(row['lag_us'])}{cause}", remedy, name,
        )  # fmt: skip

    def _is_elsewhere(self, link: _Link) -> bool:
        """Return whether other nodes may be sending a member what it lacks."""
        if link.backlog.last.at_us - link.changed_us < _STEADY_US:
            return link.session is None and not link.vector and not link.unreached_us
        if link.session is None:
            return not link.unreached_us
        others = link.session.peer_connections - {self._runtime.engine.replica_id}
        return bool(others) and not link.figures.get("queued_bytes")

    def findings(self, rows: Sequence[Mapping[str, Any]]) -> Iterator[Finding]:
        """Yield what this node itself lacks: connections, or changes. ``rows`` are the members."""
        engine = self._runtime.engine
        if not engine.epoch.is_member or engine.replica.halted:
            return  # Other alarms say why it gets no changes.
        others = [
            row for row in rows
            if row["member"] and not (row["here"] or row["replaced_by"] or row["state"] == "left")
        ]  # fmt: skip
        # If the only other member is silent, nothing shows at which end the fault lies.
        if self._alone_us > _CUT_OFF_US and len(others) > 1:
            yield Finding(
                "cut_off", CRITICAL,
                f"this node has had no connection to any member for {span_text(self._alone_us)}, "
                "so it gets none of their writes",
                "check the network of this node before you evict a member; " + _DOCTOR,
            )  # fmt: skip
            others = []
        for row in others:
            link, name = self._links.get(int(row["replica"], 16)), row["node"] or row["replica"]
            # The mesh takes long to declare a death, but suspects a dead member within seconds.
            if link is not None and link.unreached_us > _CUT_OFF_US and row["state"] == "alive":
                yield Finding(
                    "cut_off", CRITICAL,
                    f"{name} is alive, but neither this node nor a peer has had a connection to it "
                    f"for {span_text(link.unreached_us)}, so its writes do not arrive",
                    _DOCTOR, name,
                )  # fmt: skip
        if not engine.sync.intake.waiting and not engine.sync.inbound.is_installing:
            yield from self._missing_finding()

    def _missing_finding(self) -> Iterator[Finding]:
        for backlog, is_far in ((self._near.backlog, False), (self._far.backlog, True)):
            course, last = backlog.course(is_elsewhere=is_far), backlog.last
            if last.lag_us <= _MISSING_US or course is Course.ARRIVING:
                continue
            cause, remedy = "they do not arrive", _DOCTOR
            if course is Course.OUTRUN:
                carried = rate_text(backlog.rates()[0])
                cause, remedy = f"too little bandwidth, only {carried} arrive", _WIDEN
            yield Finding(
                "writes_missing", WARNING,
                f"this node lacks {counted(last.changes, 'change')} of other members, the oldest "
                f"for {span_text(last.lag_us)}: {cause}", remedy,
            )  # fmt: skip
            return


def _follow(link: _Link, session: PeerSession | None, row: Mapping[str, Any], now_us: int) -> int:
    """Update a link from its connection, and return the bytes that it has brought since."""
    if session is not link.session:
        link.changed_us, link.figures = now_us, {}
    sent_bytes, received_bytes = (
        max(0, int(row.get(name, 0) - link.figures.get(name, 0)))
        for name in ("sent_bytes", "received_bytes")
    )
    link.session, link.figures = session, row
    if now_us - link.changed_us > _FILLING_US:
        link.sent_bytes += sent_bytes
    if session is not None:
        link.vector = session.vector
    elif now_us - link.changed_us > _STEADY_US:
        link.vector = {}
    return received_bytes


def rate_text(bytes_per_s: int) -> str:
    """Return a rate such as ``1.5 MiB/s``."""
    return f"{size_text(bytes_per_s)}/s"
