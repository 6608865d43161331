"""Pauses replication into this node while its memory is short.

A small node may lack the memory for what larger ones write. It cannot refuse those writes for good,
since their writers have been told that they are durable. So it lags instead: it takes no batches
and grants no credit for them, which makes its peers stop sending. Acknowledgements, probes and the
node's own writes go on. When there is memory again, the node requests what it lacks.

Deletes in other regions would free memory, but in the log they come after the writes that the node
cannot take. A *transfer* skips the log: it compares the live dots of both replicas and brings only
the difference. While memory is short, the node requests one from time to time, and completes it if
it adds no more keys than it removes (see ``snapshot_receive``). The peer that sends it gets credit
until it ends, also for the ordinary batches that it sends meanwhile, which are dropped.

The caller measures memory and passes it as ``Room``.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Any

from crdtmem.replica.effects import Effect
from crdtmem.replication.handshake import StateSource
from crdtmem.replication.receive import BatchReceiver
from crdtmem.replication.session import PeerSession
from crdtmem.replication.snapshot_receive import SnapshotReceiver


class Room(IntEnum):
    """How much memory is left for batches and snapshot transfers from peers."""

    AMPLE = 0
    """Everything is taken."""
    SHORT = 1
    """No batches are taken, and only transfers that add no more than they remove."""
    NONE = 2
    """Nothing is taken."""


class Intake:
    """Pauses and resumes the batches and transfers of all sessions."""

    def __init__(
        self,
        sessions: Mapping[Any, PeerSession],
        receiver: BatchReceiver,
        inbound: SnapshotReceiver,
    ) -> None:
        self._sessions = sessions
        self._receiver = receiver
        self._inbound = inbound
        self.room = Room.AMPLE

    @property
    def waiting(self) -> int:
        """Number of changes of other replicas that wait until there is memory for them here."""
        if self.room is Room.AMPLE and not self._inbound.lacked_memory:
            return 0
        return self._receiver.requests.missing(self._receiver.host.state.vector)

    def set_room(self, room: Room, now_us: int) -> list[Effect]:
        """Note how much memory is left; pause or resume if that changed."""
        before, self.room = self.room, room
        self._inbound.is_memory_short = room is not Room.AMPLE
        effects: list[Effect] = []
        if room > before:
            effects += self._inbound.abandon_for_memory(now_us)
        if before is room or Room.AMPLE not in (before, room):
            return effects
        receiver = self._receiver
        if room is Room.AMPLE:
            receiver.is_paused = False
            self._inbound.memory_returned(now_us)
        else:
            receiver.pause()
        for session in self._sessions.values():
            # Batches that arrived during the pause were dropped, so they have to be requested
            # again.
            receiver.requests.lost(session.vector, receiver.arriving, now_us)
        return effects

    def request(self, state_source: StateSource, now_us: int) -> list[Effect]:
        """Request a transfer from a peer that holds more, if one is due."""
        if self.room is Room.NONE or not self._inbound.may_request(now_us):
            return []
        held = self._receiver.host.state.vector
        candidates = state_source.request_targets(self._sessions.values())
        ahead = [
            session for session in candidates if session.open and not held.dominates(session.vector)
        ]
        if not ahead:
            return []
        source = min(ahead, key=lambda session: (session.failures, session.round_trip_us or 0))
        requested = self._inbound.want(source, now_us)
        # The peer can send the transfer only with the credit that the pause has withheld.
        return [*source.granted(), *requested] if requested else []
