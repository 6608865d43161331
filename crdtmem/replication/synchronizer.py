"""Replicates between this replica and all its peers: owns the connections and dispatches messages.

Deltas reach a peer in three ways, each a fallback for the one before:

1. *Push*: each replica sends its own deltas to every peer (``send``), and forwards those of other
   replicas to peers that have no connection to them (``broadcast_tree``).
2. *Pull*: acknowledgements carry the durable version vector (``acknowledgements``). If a peer's
   vector shows missing deltas that do not arrive by themselves, they are requested (``requests``).
3. *Transfer*: a peer below the log gets the state or the difference to it (``snapshot_send``).
   Unequal digests at equal vectors are repaired (``anti_entropy``).

Only published state is sent or acknowledged. Every queue is bounded by credit or by one read of the
log. A malformed message closes its own connection and changes nothing. An idle connection carries
only probes.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import replace
from itertools import count
from typing import Any, Final

from crdtmem.crdt.batch import Batch
from crdtmem.crdt.streams.event import EventGap, EventPage
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import CrdtmemError, MalformedFrame, RemoteError
from crdtmem.replica.effects import Disconnect, Effect, FillHistory, ReadHistory
from crdtmem.replication.acknowledgements import NEVER_US, Acknowledger, ConnectionProbes
from crdtmem.replication.anti_entropy import Repair, fingerprint_of, state_hashes
from crdtmem.replication.awaited import AwaitedAcknowledgements
from crdtmem.replication.broadcast_tree import BroadcastTree
from crdtmem.replication.catch_up import CatchUps
from crdtmem.replication.framing import FrameReader
from crdtmem.replication.handshake import (
    EXCLUDED,
    LINK_FULL,
    ClusterCheck,
    StateSource,
    check_hello,
    duplicate_connection,
    eviction_notice,
    histories_differ,
    keeps_older,
    link_full,
    may_decline,
)
from crdtmem.replication.intake import Intake, Room
from crdtmem.replication.lanes import BrokenFrames, bytes_of
from crdtmem.replication.link_load import LinkLoad, link_load
from crdtmem.replication.messages import (
    BULK,
    Acknowledge,
    Awaits,
    Batches,
    ComparisonAnswer,
    Credit,
    Digest,
    EventsPart,
    EventsRequest,
    Evicted,
    Gap,
    Hears,
    Hello,
    HistoryPart,
    HistoryRequest,
    Holders,
    Hurry,
    Message,
    Piece,
    Ping,
    Pong,
    Prune,
    ReconcileBuckets,
    ReconcileExpand,
    ReconcileFetch,
    ReconcileOffer,
    ReconcileOnly,
    ReconcileRanges,
    Refuse,
    RepairEntries,
    RepairFind,
    RepairFound,
    RepairSettle,
    RepairStart,
    Request,
    Resume,
    RollAnswer,
    RollCall,
    ShortBatches,
    SnapshotBatches,
    SnapshotChunk,
    SnapshotEnd,
    SnapshotOffer,
    SnapshotProgress,
    SnapshotRefuse,
    SnapshotRequest,
)
from crdtmem.replication.receive import FORKED, BatchReceiver
from crdtmem.replication.requests import Requests
from crdtmem.replication.roll_call import RollCalls
from crdtmem.replication.send import BatchSender
from crdtmem.replication.session import (
    DEFAULT_SYNC,
    PeerSession,
    SessionInfo,
    StoredBatch,
    SyncConfig,
    SyncHost,
    clock_offsets_us,
)
from crdtmem.replication.snapshot_receive import SnapshotReceiver
from crdtmem.replication.snapshot_send import SnapshotSender
from crdtmem.replication.stream_gaps import EventGaps

_HELLO_FRAME_BYTES: Final = 1 << 20
_CREDIT_BYTES: Final = 1 << 40
_RANGES_AT_ONCE: Final = 5_000
_SLOWEST_US_PER_BYTE: Final = 256
"""A large frame that does not come in pieces has to arrive at 32 kbit/s at least."""

_SLOWEST_HELLO_US_PER_BYTE: Final = 20_000
"""A ``Hello`` has to arrive at 400 bit/s at least, which is more than a peer's probes take."""


class Sync:
    """All connections of one replica. Every method is synchronous; times are microseconds."""

    def __init__(self, host: SyncHost, config: SyncConfig = DEFAULT_SYNC) -> None:
        self.host = host
        self.config = config
        self.sessions: dict[Any, PeerSession] = {}
        self.by_replica: dict[int, PeerSession] = {}
        # Whether a peer has refused this replica as excluded. An exclusion has no end.
        self.is_excluded = False
        # The replicas whose connections are refused for lack of room: see ``node.peers.pacing``.
        self.declined: frozenset[int] = frozenset()
        # How often in a row each replica has refused this one for that reason.
        self._refusals: dict[int, int] = {}
        # Whether no connection was ever open: then nothing is due, and nothing waits here.
        self._never_connected = True
        self._published: dict[int, int] = {}
        self.broadcast_tree = BroadcastTree(host, self.by_replica)
        self.requests = Requests(config, self.broadcast_tree.source, host.limits)
        numbers = count(1)
        self.inbound = SnapshotReceiver(host, config, numbers)
        self.state_source = StateSource(host, self.inbound.awaited)
        self.receiver = BatchReceiver(
            host, self.requests, self.state_source, self.broadcast_tree, self.inbound
        )
        self.sender = BatchSender(host, config)
        self.acknowledger = Acknowledger(host, config, self.by_replica)
        self.awaited = AwaitedAcknowledgements(
            self.acknowledger, self.broadcast_tree, self.by_replica
        )
        self.probes = ConnectionProbes(
            config, self.sessions, self._close, self.acknowledger.acknowledge, self._compare
        )
        self.outbound = SnapshotSender(host, config)
        self._broken_frames = BrokenFrames()
        self.intake = Intake(self.sessions, self.receiver, self.inbound)
        self.repair = Repair(host, config, self.outbound, numbers)
        self.events = EventGaps(config, self.by_replica)
        self.roll_calls = RollCalls(self.acknowledger, self.by_replica)
        self.catch_ups = CatchUps(host, self.by_replica, self.roll_calls)
        self._fingerprint: tuple[bytes, bytes, bytes] | None = None
        self._cluster_check = ClusterCheck(host)
        self._handlers = self._handler_table()

    def _handler_table(
        self,
    ) -> dict[type[Message], Callable[[PeerSession, Any, int], list[Effect]]]:
        return {
            Batches: self._batches,
            ShortBatches: self._short_batches,
            Piece: self._piece,
            Resume: self._resume,
            Acknowledge: self._acknowledge,
            Holders: self._holders,
            Request: self._request,
            Gap: self._gap,
            Credit: self._credit,
            Digest: self._digest,
            Ping: self._ping,
            Pong: self._pong,
            Evicted: self._evicted,
            Hurry: self.acknowledger.hurry,
            Awaits: self.awaited.notice,
            RollCall: self._roll_call,
            RollAnswer: self._roll_answer,
            Hears: self._hears,
            Prune: self.broadcast_tree.prune,
            SnapshotRequest: self.outbound.request,
            SnapshotOffer: self.inbound.offered,
            SnapshotChunk: self.inbound.chunk,
            SnapshotBatches: self._transfer_batches,
            SnapshotEnd: self.inbound.ended,
            SnapshotProgress: self._transfer_progress,
            SnapshotRefuse: self._transfer_refused,
            ReconcileBuckets: self.outbound.buckets,
            ReconcileOnly: self._compared,
            ReconcileOffer: self._compared,
            ReconcileExpand: self._expand,
            ReconcileRanges: self._compared,
            ReconcileFetch: self.outbound.fetch,
            RepairStart: self.repair.start,
            RepairFind: self.repair.find,
            RepairFound: self.repair.found,
            RepairSettle: self.repair.settle,
            RepairEntries: self.repair.entries,
            EventsRequest: self.events.requested,
            EventsPart: self.events.received,
            HistoryRequest: lambda session, request, _: [ReadHistory(session.peer, request)],
            HistoryPart: lambda session, part, _: [FillHistory(session.peer, part)],
        }

    # ------------------------------------------------------------------ connections

    def connected(self, peer: Any, now_us: int, *, initiator: bool) -> list[Effect]:
        """Begin a session on a new connection, and return our ``Hello``.

        ``peer`` is any hashable handle; ``initiator`` is whether this node opened the connection.
        """
        assert peer not in self.sessions, "a handle names one connection"
        self._never_connected = False
        self.receiver.arriving.join(self.host.state.vector)
        credit = max(self.config.credit_bytes, 2 * self.host.limits.batch_bytes)
        session = PeerSession(
            peer, initiator, FrameReader(_HELLO_FRAME_BYTES), now_us, credit, credit
        )
        self.probes.connected(session, now_us)
        if self.host.newcomer:
            # Only the peer that it takes its state from gets credit.
            session.credit_in, session.owed, self.receiver.withholds_credit = 0, credit, True
        # The peer may have given up a connection that still seems open here.
        self._broken_frames.keep([one.lane.unfinished() for one in self.sessions.values()], now_us)
        self.requests.extend_goals()
        mine = replace(
            self.host.hello(session.credit_in),
            beginnings=self._broken_frames.named(),
            requested=self.requests.goals(),
        )
        session.acknowledged, session.greeted_vector = mine.vector.copy(), mine.vector.copy()
        self.sessions[peer] = session
        return [session.send(mine)]

    def disconnected(self, peer: Any, now_us: int) -> list[Effect]:
        """End the session of a closed connection, and move its requests to other peers."""
        session = self.sessions.get(peer)
        if session is None:
            return []
        return [*self._drop(session, now_us), *self._plan(now_us)]

    def receive(self, peer: Any, data: bytes, now_us: int, unopened: int = 0) -> list[Effect]:
        """Handle bytes from a connection. Malformed ones close it and change nothing.

        ``unopened`` counts further bytes that have arrived, of a sealed record that is unfinished.
        """
        session = self.sessions.get(peer)
        if session is None:
            return []
        # Part of a frame extends the deadline only by the time that its bytes may take. Otherwise
        # a corrupted length would absorb all later frames while the connection seems alive.
        heard_us = session.received_us + _SLOWEST_US_PER_BYTE * (len(data) + unopened)
        is_continued = session.unfinished_since_us is not None
        session.received_us = min(now_us, heard_us) if is_continued else now_us
        session.received_bytes += len(data)
        if session.hello is None:
            earned_us = _SLOWEST_HELLO_US_PER_BYTE * (len(data) + unopened)
            session.greeting_us = min(now_us, session.greeting_us + earned_us)
        effects: list[Effect] = []
        try:
            for message in session.reader.feed(data):
                session.received_us, session.unfinished_since_us = now_us, None
                effects += self._handle(session, message, now_us)
                if self.sessions.get(peer) is not session:
                    break
        except RemoteError as error:
            effects += self._close_faulty(session, error, now_us)
        if unopened or len(session.reader):
            session.backlog_us = session.received_us
            if session.unfinished_since_us is None:
                session.unfinished_since_us = now_us
        return effects + self._plan(now_us)

    def _piece(self, session: PeerSession, message: Piece, now_us: int) -> list[Effect]:
        """Handle the frames of the bulk lane that a piece completes."""
        session.queued_since_us = now_us - message.waited_us if message.waited_us else None
        if message.waited_us:
            session.backlog_us = now_us
        else:
            self.catch_ups.wake_at(now_us)
        return self._from_lane(session, bytes_of(message), now_us)

    def _resume(self, session: PeerSession, message: Resume, now_us: int) -> list[Effect]:
        if len(session.lane):
            raise MalformedFrame("a frame that begins within another")
        return self._from_lane(session, self._broken_frames.resumed(message), now_us)

    def _from_lane(self, session: PeerSession, data: bytes, now_us: int) -> list[Effect]:
        effects: list[Effect] = []
        try:
            for message in session.lane.feed(data):
                if type(message) not in BULK:
                    raise MalformedFrame(f"a {type(message).__name__} in the bulk lane")
                effects += self._handle(session, message, now_us)
                if session.closed:
                    break
        except RemoteError as error:
            # The effects of the frames before it must not be lost.
            effects += self._close_faulty(session, error, now_us)
        return effects

    def _close_faulty(self, session: PeerSession, error: RemoteError, now_us: int) -> list[Effect]:
        """Close a connection that brought something wrong; nothing unfinished of it is kept."""
        self.inbound.closed(session, now_us, is_faulty=True)
        session.lane = FrameReader(0)
        return self._close(session, error, now_us)

    def info(self) -> list[SessionInfo]:
        """Return the state of every open session."""
        return [session.info() for session in self.sessions.values() if session.open]

    def link_load(self, now_us: int, unproven: int = 0) -> LinkLoad:
        """Return how loaded the connections are; ``unproven`` ones have no session yet."""
        load = link_load(self.sessions.values(), self.host.state.vector, self._refusals, now_us)
        return load._replace(handshakes=load.handshakes + unproven, holds_all=self._holds_all)

    def _holds_all(self, member: int) -> bool:
        held = self.host.acknowledged().get(member)
        return held is not None and held.dominates(self.host.state.vector)

    def equal_states(self) -> dict[int, bool]:
        """Return, for each peer at our vector, whether its digest equals ours."""
        vector, digest, *_ = self._fingerprint or state_hashes(self.host.state)
        return {
            session.replica: session.digest[1] == digest
            for session in self.sessions.values()
            if session.open and session.digest is not None and session.digest[0] == vector
        }

    def compare_with(self, replicas: Iterable[int], now_us: int) -> list[Effect]:
        """Compare digests with these peers now, and exchange acknowledgements without delay."""
        effects: list[Effect] = []
        for session in [self.by_replica[one] for one in replicas if one in self.by_replica]:
            effects += self.acknowledger.expedite(session, now_us)
            effects += self.acknowledger.request_expedited(session, now_us)
            effects += self._compare(session, now_us)
        return effects + self._plan(now_us)

    def clock_offsets_us(self) -> dict[int, int]:
        """Return by how much each peer's clock is ahead of ours, where it was measured."""
        return clock_offsets_us(self.sessions.values())

    def _handle(self, session: PeerSession, message: Message, now_us: int) -> list[Effect]:
        """Dispatch a message to its handler; raises ``MalformedFrame`` where it is not allowed."""
        kind = type(message)
        if kind is Refuse:
            assert isinstance(message, Refuse)
            refused = RemoteError(
                f"the peer closed the stream: {message.message}",
                hint=f"its reason was {message.code!r}",
                reason=message.code,
            )
            effects = [Disconnect(session.peer, refused), *self._drop(session, now_us)]
            if message.code == EXCLUDED:
                self.is_excluded = True
            if message.code == LINK_FULL and session.open:
                self._refusals[session.replica] = self._refusals.get(session.replica, 0) + 1
            if message.code == FORKED:
                own = self.host.state.vector.get(self.host.replica_id, 0)
                reason = "another history of our id"
                effects += self.host.identity_questioned(session.replica, own, reason)
            return effects
        if not session.open:
            if not isinstance(message, Hello):
                raise MalformedFrame(f"a {kind.__name__} before any introduction")
            return self._greet(session, message, now_us)
        handler = self._handlers.get(kind)
        if handler is None:
            raise MalformedFrame(f"a {kind.__name__} where none may come")
        return handler(session, message, now_us)

    def _greet(self, session: PeerSession, hello: Hello, now_us: int) -> list[Effect]:
        """Accept or refuse a peer after its ``Hello``, and begin to replicate."""
        host = self.host
        error, effects = check_hello(host, hello, host.hello(0))
        if error is not None:
            return [*effects, *self._close(session, error, now_us)]
        # Also on a duplicate connection: if this node opened it, the peer is a configured one.
        effects += host.greeted(hello, now_us, dialled=session.initiator)
        older = self.by_replica.get(hello.replica)
        if older is None and hello.replica in self.declined and may_decline(session, hello):
            return effects + self._close(session, link_full(), now_us)
        if older is not None:
            loser = session
            if not keeps_older(older, session, hello, host.replica_id):
                loser = older
            effects += self._close(loser, duplicate_connection(hello.replica), now_us)
            if loser is session:
                return effects
        session.hello = hello
        session.reader.limit_bytes = host.limits.frame_bytes
        session.credit_out = hello.credit_bytes
        session.vector = hello.vector.copy()
        own = host.replica_id
        requested = min(hello.requested.get(own, 0), host.state.vector.get(own, 0))
        if session.pulls_backlog(hello.vector, session.greeted_vector):
            requested = max(requested, session.greeted_vector.get(own, 0))
        session.own_sent = max(hello.vector.get(own, 0), requested)
        session.lane.limit_bytes = host.limits.frame_bytes
        session.beginnings = [*hello.beginnings]
        self.by_replica[hello.replica] = session
        if self.probes.clocks.needs_witness:
            self.probes.probe_now([session])
        self._connections_changed()
        effects += host.acknowledge(hello.replica, hello.vector, now_us)
        effects += eviction_notice(host, session)
        self.requests.notice(hello.vector, self.receiver.arriving, now_us)
        if session.pulls_backlog(session.greeted_vector, hello.vector):
            backlog = {hello.replica: hello.vector.get(hello.replica, 0)}
            self.requests.lost(backlog, self.receiver.arriving, now_us)
        effects += self.acknowledger.acknowledge(session, now_us)
        effects.append(session.send(Ping(now_us)))
        effects += self.broadcast_tree.prune_ahead(self.requests.asked())
        if self.inbound.active:
            is_accepted = self.state_source.accepts_from(session)
            effects += self.inbound.greeted(session, now_us, is_accepted=is_accepted)
        return effects + self.sender.greeted(session, hello)

    def _close(self, session: PeerSession, error: RemoteError, now_us: int) -> list[Effect]:
        """Send the error to the peer, and close the connection."""
        code = error.details.get("reason", error.code)
        refuse = session.send(Refuse(code, str(error)[:512]))
        return [refuse, Disconnect(session.peer, error), *self._drop(session, now_us)]

    def _drop(self, session: PeerSession, now_us: int) -> list[Effect]:
        """Remove a session from all parts."""
        session.closed = True
        self.sessions.pop(session.peer, None)
        if self.by_replica.get(session.replica) is session:
            del self.by_replica[session.replica]
            self.probes.clocks.forget(session.replica)
            heard = session.replica, *session.peer_connections
            self.acknowledger.note_heard(heard, session.received_us)
            self._connections_changed()
        self.broadcast_tree.closed(session)
        self.requests.cancel(session)
        self.outbound.closed(session, now_us)
        self._broken_frames.keep([session.lane.unfinished()], now_us)
        self.repair.closed(session)
        self.inbound.closed(session, now_us)
        self.events.closed(session)
        self.roll_calls.closed(session)
        self.catch_ups.wake_at(now_us)
        return []

    def doubt(self, members: Container[int], now_us: int) -> list[Effect]:
        """Note the members that are reported as down, and move their open requests to other peers.

        A peer whose bytes still arrive is not doubted, since a full link delays probes too.
        """
        doubted = []
        for replica, session in self.by_replica.items():
            is_doubted = replica in members and now_us > session.received_us + self.config.push_us
            if is_doubted and not session.is_doubted:
                doubted.append(session)
                self.catch_ups.wake_at(now_us)
            session.is_doubted = is_doubted
        if not doubted or all(session.is_doubted for session in self.by_replica.values()):
            return []
        for session in doubted:
            self.requests.cancel(session)
            self.events.closed(session)
        return self.events.plan(now_us) + self._plan(now_us)

    def _connections_changed(self) -> None:
        self.acknowledger.connections_changed()
        self.broadcast_tree.connections_changed()

    def _ping(self, session: PeerSession, message: Ping, now_us: int) -> list[Effect]:
        effects = self.acknowledger.acknowledge_everything(session, now_us)
        return effects + self.probes.ping(session, message, now_us)

    def _pong(self, session: PeerSession, message: Pong, now_us: int) -> list[Effect]:
        self._refusals.pop(session.replica, None)
        self.catch_ups.answered(session, message.sent_us, now_us)
        return self.probes.pong(session, message, now_us)

    def _roll_call(self, session: PeerSession, message: RollCall, now_us: int) -> list[Effect]:
        effects = self.roll_calls.called(session, message, now_us)
        self.catch_ups.wake_at(now_us)
        return effects

    def _roll_answer(self, session: PeerSession, message: RollAnswer, now_us: int) -> list[Effect]:
        self.roll_calls.answered(session, message)
        self.catch_ups.wake_at(now_us)
        return []

    def _hears(self, session: PeerSession, message: Hears, now_us: int) -> list[Effect]:
        self.broadcast_tree.connections_changed()
        return self.acknowledger.update_peer_connections(session, message, now_us)

    def _batches(self, session: PeerSession, message: Batches, now_us: int) -> list[Effect]:
        effects = self.receiver.batches(session, message, now_us)
        forked, self.receiver.forked = self.receiver.forked, None
        return effects if forked is None else effects + self._close(session, forked, now_us)

    def _short_batches(
        self, session: PeerSession, message: ShortBatches, now_us: int
    ) -> list[Effect]:
        return self._batches(session, session.bulk_names.restore(message), now_us)

    # ------------------------------------------------------------------ published batches

    def published(self, batches: Sequence[Batch], now_us: int) -> list[Effect]:
        """Forward, send and acknowledge the batches of a published flight."""
        if self._never_connected:
            self._fingerprint = None
            return []
        own = [batch for batch in batches if batch.header.replica == self.host.replica_id]
        self._changed(at_one_vector=not batches)
        self._note_advanced(batches)
        self.requests.published()
        self.catch_ups.wake_at(now_us)
        effects = self.receiver.return_credit()
        for session, others in self.broadcast_tree.batches_to_forward(batches).items():
            effects += self.sender.forward(session, others)
        last = self.host.state.vector.get(self.host.replica_id, 0)
        for session in list(self.by_replica.values()):
            if own or session.own_sent < last or session.outbox or session.serving:
                effects += self.sender.push(session, own)
            due_us = session.acknowledge_due_us
            if due_us is None or now_us >= due_us:
                effects += self.acknowledger.acknowledge(session, now_us)
        self.inbound.published(self.host.state.vector)
        effects += self.repair.published()
        effects += self.outbound.published(batches, now_us)
        return effects + self._plan(now_us)

    def _note_advanced(self, batches: Sequence[Batch]) -> None:
        """Note the sequences that a flight has raised.

        The vector names every former member, so it is walked only after an installation.
        """
        advanced = {batch.header.replica: batch.header.last for batch in batches}
        if not batches and self._published != self.host.state.vector:
            advanced = self.host.state.vector
        self._published.update(advanced)
        self.receiver.arriving.join(advanced)
        for session in self.sessions.values():
            session.advanced.update(advanced)

    def close_foreign_connections(self, now_us: int) -> list[Effect]:
        """Close the connections to other clusters, once this replica knows its own.

        To be called whenever that may have changed, before more batches are taken.
        """
        effects: list[Effect] = []
        for session, error in self._cluster_check.foreign_sessions(self.sessions):
            effects += self._close(session, error, now_us)
        return effects

    def part_over_fork(self, peer: int, replica: int, now_us: int) -> list[Effect]:
        """Close the connection to a peer with another history; the next handshake settles that."""
        session = self.by_replica.get(peer)
        return [] if session is None else self._close(session, histories_differ(replica), now_us)

    def log_read(
        self, request: Any, result: Sequence[StoredBatch] | CrdtmemError, now_us: int
    ) -> list[Effect]:
        """Take the answer to a ``ReadLog``: stored batches in order, or an error."""
        peer, serial = request
        session = self.sessions.get(peer)
        return [] if session is None else self.sender.log_read(session, serial, result)

    # ------------------------------------------------------------------ vectors

    def _acknowledge(self, session: PeerSession, message: Acknowledge, now_us: int) -> list[Effect]:
        """Record what the peer acknowledges, and what we lack of it."""
        session.vector.join(message.changed)
        effects = self.receiver.peer_acknowledged(session, message.changed, now_us)
        self.requests.notice(message.changed, self.receiver.arriving, now_us)
        own = message.changed.get(self.host.replica_id, 0)
        if own > session.own_sent:
            session.own_sent = own
            effects += self.sender.push(session, [])
        return effects + self.awaited.reported(session, {session.replica: message.changed}, now_us)

    def _holders(self, session: PeerSession, message: Holders, now_us: int) -> list[Effect]:
        """Record what other members have acknowledged, and that this peer knows of it."""
        effects: list[Effect] = []
        vectors = session.urgent_names.split(message)
        for replica, vector in vectors.items():
            session.forwarded_vectors.setdefault(replica, VersionVector()).join(vector)
            if replica != self.host.replica_id:
                effects += self.host.acknowledge(replica, vector, now_us)
        self.acknowledger.note_vector_news(session, now_us)
        return effects + self.awaited.reported(session, vectors, now_us)

    def _request(self, session: PeerSession, message: Request, now_us: int) -> list[Effect]:
        # A peer that requests ranges finds the next ones only through our acknowledgements.
        served = self.sender.request(session, message)
        self.broadcast_tree.graft(session, message.ranges)
        return [*served, *self.acknowledger.expedite(session, now_us)]

    def _credit(self, session: PeerSession, message: Credit, now_us: int) -> list[Effect]:
        if session.credit_out + message.granted_bytes > _CREDIT_BYTES:
            raise MalformedFrame("more credit than there can be")
        session.credit_out += message.granted_bytes
        return [*self.outbound.pump(session, now_us), *self.sender.push(session, [])]

    def _expand(self, session: PeerSession, message: ReconcileExpand, now_us: int) -> list[Effect]:
        self.repair.expanded(session, message.transfer, now_us)
        return self.outbound.expand(session, message, now_us)

    def _transfer_progress(
        self, session: PeerSession, message: SnapshotProgress, now_us: int
    ) -> list[Effect]:
        return [*self.outbound.progress(session, message, now_us), *self.sender.pump(session)]

    def _transfer_batches(
        self, session: PeerSession, message: SnapshotBatches, now_us: int
    ) -> list[Effect]:
        if not message.batches:
            self.repair.keep_alive(session, message.transfer, now_us)
        return self.inbound.batches(session, message, now_us)

    def _transfer_refused(
        self, session: PeerSession, message: SnapshotRefuse, now_us: int
    ) -> list[Effect]:
        self.outbound.refused(session, message.transfer)
        self.inbound.refused(session, message, now_us)
        self.repair.refused(session, message.transfer)
        return self.sender.pump(session)

    def _compared(
        self, session: PeerSession, message: ComparisonAnswer, now_us: int
    ) -> list[Effect]:
        """Pass a message of a comparison to the repair or the transfer that it belongs to."""
        repairs = self.repair.leads(session, message.transfer)
        return (self.repair if repairs else self.inbound).compare(session, message, now_us)

    def _gap(self, session: PeerSession, message: Gap, now_us: int) -> list[Effect]:
        session.gaps[message.replica] = message.floor
        self.requests.cancel(session, message.replica)
        return []

    def _evicted(self, session: PeerSession, message: Evicted, now_us: int) -> list[Effect]:
        return self.host.evicted_by_peer(session.replica, message.cut)

    def _plan(self, now_us: int) -> list[Effect]:
        """Request the missing ranges and snapshots that are due."""
        if self.receiver.is_paused:
            self.requests.next_us = None
            return self.intake.request(self.state_source, now_us)
        if not self.requests and not self.host.newcomer and not self.receiver.withholds_credit:
            self.requests.next_us = None
            self.inbound.caught_up()
            return []
        host = self.host
        heard = self.state_source.request_targets(self.sessions.values())
        effects = self.receiver.grant_withheld_credit(heard)
        if self.inbound.is_arriving or self.inbound.awaited():
            # The snapshot brings what requests would.
            self.requests.next_us = None
            return effects
        plan = self.requests.plan(
            heard,
            self.receiver.arriving,
            host.take_through,
            now_us,
            host.received_through,
            host.may_join,
        )
        for session, ranges in plan.ranges.items():
            self.broadcast_tree.lift_prunes(session, ranges)
        if plan.ranges:
            effects += self.broadcast_tree.prune_ahead(self.requests.asked())
        effects += [
            session.send(Request(tuple(ranges[start : start + _RANGES_AT_ONCE])))
            for session, ranges in plan.ranges.items()
            for start in range(0, len(ranges), _RANGES_AT_ONCE)
        ]
        if plan.snapshot_from is not None:
            effects += self.inbound.want(plan.snapshot_from, now_us)
        return effects

    # ------------------------------------------------------------------ comparing

    def fingerprint(self) -> tuple[bytes, bytes, bytes]:
        """Return the hash of the published vector, the digest of live dots, the hash of tips."""
        if self._fingerprint is None:
            self._fingerprint = fingerprint_of(self.host)
        return self._fingerprint

    def _changed(self, *, at_one_vector: bool) -> None:
        """Forget the cached fingerprint after the state changed.

        If it changed without a new vector, also forget which fingerprint each peer was sent: the
        same damage can recur after a repair, and has to be sent again.
        """
        before, self._fingerprint = self._fingerprint, None
        if at_one_vector and before is not None and before != self.fingerprint():
            for session in self.by_replica.values():
                session.compared = None

    def _compare(self, session: PeerSession, now_us: int) -> list[Effect]:
        """Send our digest, unless the peer has this one already."""
        session.compared_us = now_us
        if session.compared == (fingerprint := self.fingerprint()):
            return []
        session.compared = fingerprint
        return [session.send(Digest(*fingerprint))]

    def _digest(self, session: PeerSession, message: Digest, now_us: int) -> list[Effect]:
        """Compare a peer's digest with ours, and begin a repair if only the entries differ."""
        session.digest = message.vector_hash, message.digest
        hashed, digest, histories = self.fingerprint()
        if message.vector_hash != hashed:
            return []
        if message.tips_hash != histories:
            raise histories_differ()
        if message.digest == digest:
            return []
        effects, tell = self.repair.mismatch(session, (digest, message.digest), now_us)
        # Our digest is sent again at the next comparison, until both agree.
        session.compared = None
        if tell:
            effects.append(session.send(Digest(hashed, digest, histories)))
        return effects

    def rederived(self, request: Any, sound: bool, now_us: int) -> list[Effect]:
        """Take the answer to a ``Rederive``: whether the state agreed with the store."""
        self._changed(at_one_vector=True)
        return self.repair.rederived(request, sound, now_us)

    def evidence_found(self, request: Any, batches: Sequence[bytes], now_us: int) -> list[Effect]:
        """Take the answer to a ``FindEvidence``: stored batches that supersede some dots."""
        return self.repair.evidence_found(request, batches, now_us)

    # ------------------------------------------------------------------ events

    def note_gaps(self, gaps: Iterable[EventGap], now_us: int) -> list[Effect]:
        """Note ranges of stream events that the store lacks, and request them from peers."""
        self.events.note(gaps)
        return self.events.plan(now_us)

    def events_read(self, request: Any, gap: EventGap, page: EventPage) -> list[Effect]:
        """Send the events that ``ReadEvents`` read from the store to the peer that asked."""
        session = self.sessions.get(request)
        return [] if session is None else self.events.read(session, gap, page)

    # ------------------------------------------------------------------ memory

    def set_room(self, room: Room, now_us: int) -> list[Effect]:
        """Note how much memory is left for what peers send: see ``intake``."""
        return self.intake.set_room(room, now_us) + self._plan(now_us)

    # ------------------------------------------------------------------ time

    def handle_timeout(self, now_us: int) -> list[Effect]:
        """Do what is due: acknowledgements, probes, comparisons, transfers and requests."""
        effects = self.receiver.return_credit()
        effects += self.inbound.handle_timeout(now_us)
        if self.outbound.next_us is not None and now_us >= self.outbound.next_us:
            effects += self.outbound.handle_timeout(now_us)
            # The log serves a peer again whose transfer has ended.
            effects += [one for peer in self.by_replica.values() for one in self.sender.pump(peer)]
        if self._broken_frames.next_us is not None and now_us >= self._broken_frames.next_us:
            self._broken_frames.handle_timeout(now_us)
        effects += self.repair.handle_timeout(now_us)
        if self.events.next_us is not None and now_us >= self.events.next_us:
            effects += self.events.plan(now_us)
        effects += self.probes.handle_timeout(now_us)
        effects += self.acknowledger.handle_timeout(now_us)
        effects += self.catch_ups.handle_timeout(now_us)
        return effects + self._plan(now_us)

    def next_deadline_us(self) -> int | None:
        """Return when ``handle_timeout`` may have something to do, or ``None``.

        The time may be early but never late: received data postpones the deadlines of its
        connection, and they are computed again only when the first seems due.
        """
        if self._never_connected:
            return None
        next_us = min(self.probes.next_us, self.acknowledger.next_us)
        timed = self.requests, self.inbound, self.outbound, self.repair, self.events
        for part in (*timed, self.catch_ups, self._broken_frames):
            if part.next_us is not None and part.next_us < next_us:
                next_us = part.next_us
        return None if next_us == NEVER_US else next_us
