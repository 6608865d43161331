"""Receives batches, and returns their credit.

A batch whose dependencies are here or on their way returns its credit when it is published: at the
pace of the disk. An early batch waits in the bounded inbox and returns its credit at once, or it
would block the batches that it waits for. Every received byte is credited exactly once.

A newcomer takes batches of one peer only. The other peers get no credit until it accepts their
batches, or each would send its log only to have it dropped. Nor do the other peers get new credit
while a snapshot arrives, which has their batches too.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Final

from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import ForkDetected, RemoteError
from crdtmem.replica.causal_delivery import OfferResult
from crdtmem.replica.effects import Effect
from crdtmem.replication.broadcast_tree import BroadcastTree
from crdtmem.replication.handshake import StateSource, fork_lost, histories_differ
from crdtmem.replication.messages import Batches
from crdtmem.replication.requests import Requests
from crdtmem.replication.session import PeerSession, SyncHost
from crdtmem.replication.snapshot_receive import SnapshotReceiver

FORKED: Final = "forked"
"""The code that refuses a peer because another history of its id was joined here."""


class BatchReceiver:
    """Receives the batches of all sessions of one host."""

    def __init__(
        self,
        host: SyncHost,
        requests: Requests,
        state_source: StateSource,
        broadcast_tree: BroadcastTree,
        inbound: SnapshotReceiver,
    ) -> None:
        self._inbound = inbound
        self.host = host
        self.state_source = state_source
        self.broadcast_tree = broadcast_tree
        self.requests = requests
        # What is published, or accepted with all dependencies; the rest may have to be requested.
        self.arriving = VersionVector()
        # Set while a frame is handled: the error that closes its connection, because of a fork.
        self.forked: RemoteError | None = None
        # Whether no batches are taken, for lack of memory: see ``intake``.
        self.is_paused = False
        # Whether a peer may wait for credit, because its batches were not taken.
        self.withholds_credit = False
        # Batches whose credit returns when they are published: per origin and first sequence
        # (in ascending order), the session that sent each, and its size.
        self._unsettled: dict[int, dict[int, list[tuple[PeerSession, int]]]] = {}

    def batches(self, session: PeerSession, message: Batches, now_us: int) -> list[Effect]:
        """Offer a frame's batches to the host; raises ``MalformedFrame``."""
        effects: list[Effect] = []
        session.take_credit(sum(map(len, message.batches)))
        for data in message.batches:
            effects += self._take(session, data, now_us)
        return effects + self._granted(session)

    def _granted(self, session: PeerSession) -> list[Effect]:
        """Return the frame that grants a session its credit, unless that is withheld now."""
        is_held = self.is_paused or self._inbound.is_arriving or not session.open
        # Batches and transfers share one credit. Return it even for dropped batches, or the
        # transfer would stall.
        if self._inbound.receives_from(session) or (
            not is_held and self.state_source.accepts_from(session)
        ):
            return session.granted()
        self.withholds_credit = True
        return []

    def _take(self, session: PeerSession, data: bytes, now_us: int) -> list[Effect]:
        """Offer one batch to the host, and account for its credit, its source and its forks."""
        batch = self.host.decode(data)
        header = batch.header
        replica, size = header.replica, len(data)
        is_news = header.last > session.vector.get(replica, 0)
        if is_news:
            # Peers send only what is durable there.
            session.vector[replica] = session.shown[replica] = header.last
        if self.is_paused or not self.state_source.accepts_from(session):
            self.requests.lost({replica: header.last}, self.arriving, now_us)
            session.return_credit(size)
            return []
        asked = self.requests.is_asked(session, replica)
        is_covered = self.requests.covers(replica, header.first)
        is_repeated = header.last <= self.arriving.get(replica, 0)
        follows = header.first == self.arriving.get(replica, 0) + 1
        verdict, effects = self.host.offer(batch, expected=follows or is_covered)
        if verdict is OfferResult.DUPLICATE or is_repeated:
            if not asked:
                effects += self.broadcast_tree.batch_repeated(session, replica)
        elif verdict is OfferResult.ACCEPTED:
            self.broadcast_tree.set_source(session, replica)
        if verdict is OfferResult.FENCED and replica == session.replica != self.host.replica_id:
            # Only this error shows the peer that its store is an old copy.
            self.forked = _forked_peer(replica, header.first)
        elif verdict is OfferResult.FENCED and effects and replica != self.host.replica_id:
            effects += self._refuse_fork(session, replica)
        elif verdict is OfferResult.FENCED and effects:
            # The peer got another history of our id after its greeting. The next one shows that.
            self.forked = histories_differ(replica)
        if verdict in (OfferResult.ACCEPTED, OfferResult.DUPLICATE):
            session.failures = 0
        if is_covered and verdict is OfferResult.ACCEPTED:
            self.requests.arrived(replica, header.count, size)
        elif is_covered and verdict is OfferResult.FULL:
            self.requests.refused(replica)
        if (
            verdict is OfferResult.ACCEPTED
            and follows
            and self.arriving.dominates(header.dependencies)
        ):
            # Credit returns when the batch is published, so the disk sets the pace.
            self.arriving[replica] = header.last
            held = self._unsettled.setdefault(replica, {})
            held.setdefault(header.first, []).append((session, size))
        else:
            # An early batch is bounded by the inbox; keeping its credit could block the batches
            # that it depends on.
            session.return_credit(size)
            if verdict is OfferResult.FULL:
                self.requests.lost({replica: header.last}, self.arriving, now_us)
            elif is_news:
                # It shows what is missing before it.
                self.requests.notice({replica: header.last}, self.arriving, now_us)
        return effects

    def _refuse_fork(self, session: PeerSession, replica: int) -> list[Effect]:
        """Close the connection to a peer that holds another history of a third replica.

        The replica that holds less of it starts again. At a tie, the next handshake decides.
        """
        longer = session.vector.get(replica, 0) > self.host.state.vector.get(replica, 0)
        if longer and self.host.yields_to(session.replica, True):
            self.forked, effects = fork_lost(self.host, session.replica, replica, [])
            return effects
        self.forked = histories_differ(replica)
        return []

    def peer_acknowledged(
        self, session: PeerSession, changed: Mapping[int, int], now_us: int
    ) -> list[Effect]:
        """Report a peer's acknowledgement to the host, with what its batches have shown.

        A peer does not repeat in acknowledgements what it sent as batches, so that part is added
        here. An acknowledgement that follows the peer's own batches counts only once those are
        joined here, and some may never be (see ``membership.members``).
        """
        fenced, held = self.host.fenced, self.host.state.vector
        for replica in changed.keys() & fenced.keys():
            # The peer joined more of the history that is fenced here, so the two cannot converge.
            longer = changed[replica] > held.get(replica, 0) and replica != session.replica
            if longer and self.host.yields_to(session.replica, True):
                return fork_lost(self.host, session.replica, replica, [])[1]
        vector = VersionVector(changed)
        vector.join(session.shown)
        session.shown = VersionVector()
        return self.host.acknowledge(session.replica, vector, now_us)

    def grant_withheld_credit(self, accepted: Sequence[PeerSession]) -> list[Effect]:
        """Send the ``accepted`` sessions the flow control credit that was withheld from them.

        Credit is withheld while this node takes no batches, for example during a pause.
        """
        if not self.withholds_credit:
            return []
        self.withholds_credit = self.host.newcomer
        return [effect for session in accepted for effect in self._granted(session)]

    def return_credit(self) -> list[Effect]:
        """Return the credit of batches that are published, and of those that can no longer be."""
        vector = self.host.state.vector
        settled: list[tuple[PeerSession, int]] = []
        for replica, held in list(self._unsettled.items()):
            # Also those that an installation has brought, which are in no flight.
            for first in list(takewhile(vector.get(replica, 0).__ge__, held)):
                settled += held.pop(first)
            if not held:
                del self._unsettled[replica]
        if any(
            self.host.take_through(replica) < next(reversed(held))
            for replica, held in self._unsettled.items()
        ):
            # An accepted batch was fenced or cut off since, and batches may depend on it.
            settled += self._release_all_unsettled()
        for session, size in settled:
            session.return_credit(size)
        touched = dict.fromkeys(session for session, _ in settled if not session.closed)
        return [effect for session in touched for effect in self._granted(session)]

    def _release_all_unsettled(self) -> list[tuple[PeerSession, int]]:
        """Stop tracking all batches that await publication; return the session and size of each.

        The caller returns their flow control credit. ``arriving`` is reset to the published vector.
        """
        self.arriving = self.host.state.vector.copy()
        settled = [
            part for held in self._unsettled.values() for parts in held.values() for part in parts
        ]
        self._unsettled.clear()
        return settled

    def pause(self) -> None:
        """Drop the batches that wait here, and take none while ``is_paused``.

        They are requested again, since the vectors of the peers cover them.
        """
        self.is_paused = self.withholds_credit = True
        self.host.drop_waiting()
        self.requests.clear()
        for session, size in self._release_all_unsettled():
            session.return_credit(size)


def _forked_peer(replica: int, sequence: int) -> ForkDetected:
    """Return the error for a peer whose own id has another history here."""
    return ForkDetected(
        f"replica {replica:016x} has another history here at sequence {sequence}",
        hint="its store is an old copy; it needs a new replica id",
        reason=FORKED,
    )
