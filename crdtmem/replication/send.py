"""Sends batches to peers: new ones directly, missed ones from the log.

A peer that keeps up gets this replica's batches as soon as they are durable. For a slower peer
nothing is queued: what it was not sent is read from the log piece by piece as its credit returns,
after the range that it requested, if there is one. When it has caught up, it gets new batches
directly again. Deltas of other replicas are forwarded only to peers that keep up; a peer requests
what was left out.

A request for batches that were sent on this connection may have crossed them. It is answered by a
``Gap`` behind them, which ends the request: the peer then asks for what it still lacks.

While a snapshot is being sent to a peer, that brings it the new batches too, and nothing else is
sent.

Per connection, at most one read of the log is outstanding, and at most one read or flight is
queued. Nothing beyond the published vector is sent.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from crdtmem.crdt.batch import Batch
from crdtmem.errors import CrdtmemError, HistoryGap, MalformedFrame, StoreCorrupt
from crdtmem.replica.effects import Alarm, Effect, ReadLog
from crdtmem.replication.messages import Gap, Hello, Request
from crdtmem.replication.session import PeerSession, StoredBatch, SyncConfig, SyncHost

_RANGES: Final = 100_000

REPLAYED_FORMER_MEMBERS: Final = 32
"""A newcomer joins by the log if the cluster has at most so many former members."""


class BatchSender:
    """Sends batches to all sessions of one host."""

    def __init__(self, host: SyncHost, config: SyncConfig) -> None:
        self.host = host
        self.config = config
        self._serial = 0

    def greeted(self, session: PeerSession, hello: Hello) -> list[Effect]:
        """Begin to serve a peer, or make a newcomer request a snapshot.

        From the log, a newcomer would replay every admission and vote in a commit of its own. So
        after many former members it is refused our first delta, and fetches the history later.
        """
        host = self.host
        if not hello.vector:
            former = sum(host.eviction_cut(one) is not None for one in host.state.vector)
            if former > REPLAYED_FORMER_MEMBERS:
                session.own_floor = 2
                return [session.send(Gap(host.replica_id, session.own_floor))]
        return self.pump(session)

    def push(self, session: PeerSession, own: Sequence[Batch]) -> list[Effect]:
        """Send this replica's new batches if the peer keeps up; else serve it from the log."""
        replica = self.host.replica_id
        if own and self._keeps_up(session, own):
            for batch in own:
                session.queue(replica, replica, batch.header.last, batch.data)
        return self.pump(session)

    def _keeps_up(self, session: PeerSession, own: Sequence[Batch]) -> bool:
        """Return whether new batches can follow directly on what the peer was sent."""
        return (
            session.own_sent == own[0].header.first - 1
            and not (session.outbox or session.is_sent_state)
            and self.host.replica_id not in session.serving
            and (session.reading is None or session.reading[1] != self.host.replica_id)
            and sum(len(batch.data) for batch in own) <= session.credit_out
        )

    def forward(self, session: PeerSession, batches: Sequence[Batch]) -> list[Effect]:
        """Forward newly published batches of other replicas, as far as the peer keeps up."""
        keeps_up = not (session.outbox or session.is_sent_state)
        room = session.credit_out
        for batch in batches:
            header, size = batch.header, len(batch.data)
            replica = header.replica
            known = max(session.vector.get(replica, 0), session.forwarded.get(replica, 0))
            if header.last <= known:
                continue
            asked = session.serving.get(replica)
            if asked is not None:
                if header.first == asked[1] + 1:
                    # Extends the range that is being read from the log for this peer.
                    session.serving[replica] = (asked[0], header.last)
            elif keeps_up and size <= room:
                room -= size
                session.queue(self.host.replica_id, replica, header.last, batch.data)
            else:
                keeps_up = False
        return self.pump(session)

    def pump(self, session: PeerSession) -> list[Effect]:
        """Send queued batches as far as the credit allows, then start the next read of the log."""
        effects: list[Effect] = [*session.flush()] if session.outbox else []
        if session.outbox or session.reading is not None or session.is_sent_state:
            return effects
        own, first = self.host.replica_id, session.own_sent + 1
        last = self.host.state.vector.get(own, 0)
        if session.own_floor <= first <= last and own not in session.serving:
            session.serving[own] = (first, last)
        while session.serving and session.reading is None:
            # Replicas take turns, so that no batch waits long for its dependencies at the peer.
            replica = next(iter(session.serving))
            first, last = session.serving.pop(replica)
            # The peer may have received the start of the range from another node, or in a snapshot.
            first = max(first, session.vector.get(replica, 0) + 1)
            last = min(last, self.host.state.vector.get(replica, 0))
            if first > last:
                continue
            session.serving[replica] = (first, last)
            self._serial += 1
            session.reading = (self._serial, replica, first)
            request = (session.peer, self._serial)
            effects.append(ReadLog(request, replica, first, last, self.config.read_bytes))
        return effects

    def log_read(
        self, session: PeerSession, serial: int, result: Sequence[StoredBatch] | CrdtmemError
    ) -> list[Effect]:
        """Queue the batches of a finished ``ReadLog``, or report a gap if there are none."""
        if session.reading is None or session.reading[0] != serial:
            return []
        _, replica, first = session.reading
        session.reading = None
        effects: list[Effect] = []
        if isinstance(result, CrdtmemError) or not result:
            session.serving.pop(replica, None)
            damaged = isinstance(result, StoreCorrupt)
            if damaged:
                effects.append(Alarm("store", str(result), {"code": "store_corrupt"}))
            if damaged or isinstance(result, HistoryGap) or not isinstance(result, CrdtmemError):
                # Truncated, damaged, or never logged: a snapshot brings no batches.
                resume = result.details.get("resume") if isinstance(result, HistoryGap) else None
                floor = resume or self.host.state.vector.get(replica, 0) + 1
                if replica == self.host.replica_id:
                    session.own_floor = floor
                effects.append(session.send(Gap(replica, floor)))
            return [*effects, *self.pump(session)]
        for record in result:
            session.queue(self.host.replica_id, replica, record.last_sequence, record.data)
        held = session.serving.pop(replica, None)
        if held is not None:
            following = result[-1].last_sequence + 1
            if held[0] >= first:
                held = (max(held[0], following), held[1])
            if held[0] <= held[1]:
                session.serving[replica] = held
        return self.pump(session)

    def request(self, session: PeerSession, message: Request) -> list[Effect]:
        """Serve the ranges that a peer requests.

        Raises ``MalformedFrame`` for too many ranges, or one beyond the published vector.
        """
        if len(session.serving) + len(message.ranges) > _RANGES:
            raise MalformedFrame(f"requests for over {_RANGES} ranges at once")
        effects: list[Effect] = []
        for replica, first, last in message.ranges:
            if last > self.host.state.vector.get(replica, 0):
                raise MalformedFrame("a request beyond what was acknowledged")
            is_own = replica == self.host.replica_id
            sent = session.flushed.get(replica, 0)
            # A peer may have requested the next range before it got the ``Gap`` for the last.
            following = session.next_range.pop(replica, 0)
            if first > sent:
                session.serve(replica, first, last)
            elif first > session.deferred.get(replica, 0) or first == following:
                session.deferred[replica], session.next_range[replica] = sent, last + 1
                effects.append(session.send(Gap(replica, session.own_floor if is_own else 0)))
            else:
                session.serve(replica, first, last)
        return effects + self.pump(session)
