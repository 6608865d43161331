"""Sends snapshots, and differences to them, to peers that need more than the log holds.

The state changes while it is sent. So the sender captures it chunk by chunk, as credit allows, and
sends the batches that it publishes meanwhile in order with the chunks, as live migration does
(pre-copy, Clark et al. 2005). The receiver joins both in that order, and at the end holds exactly
the sender's state at the vector of the end (see ``crdt.snapshot``).

If both sides hold many entries, they first compare their live dots (``requester``). The
receiver finds which of its entries the sender knows to be superseded, and the sender transfers only
the entries beyond the receiver's vector.

The chunks of a packed table are copied as they are, so sending unpacks nothing.

The sender keeps the messages that the receiver has not confirmed, at most its credit. After a
connection broke, the transfer goes on with them if the receiver returns within ``resume_us``.

The number of outgoing transfers is limited, and so is the lag of each. An abandoned transfer leaves
nothing behind.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from crdtmem.crdt.batch import Batch
from crdtmem.crdt.codec import pack
from crdtmem.crdt.differences import encode_beyond
from crdtmem.crdt.snapshot import EncodedOperations, encode_chunks, encode_header
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame
from crdtmem.replica.count_records import COUNTS, last_rows, rows_in
from crdtmem.replica.effects import Effect
from crdtmem.replica.install_snapshot import Kind
from crdtmem.replication.differing_spaces import ALL_SPACES, DifferingSpaces, differing_spaces
from crdtmem.replication.messages import (
    Message,
    ReconcileBuckets,
    ReconcileExpand,
    ReconcileFetch,
    ReconcileOffer,
    ReconcileOnly,
    ReconcileRanges,
    SnapshotBatches,
    SnapshotChunk,
    SnapshotEnd,
    SnapshotOffer,
    SnapshotProgress,
    SnapshotRefuse,
    SnapshotRequest,
)
from crdtmem.replication.session import PeerSession, SyncConfig, SyncHost

# numpy takes longer to import than a node takes to start, so only a comparison imports it.
if TYPE_CHECKING:
    from crdtmem.replication.dot_set import DotSet, PinnedDots

_PIECE_BYTES: Final = 64 * 1_024
_TURN_STRETCHES: Final = 8
_RANGES_AT_ONCE: Final = 512
TOO_FAST: Final = "the state changes too fast"
"""The reason for ending a transfer that lags too far; all versions send these words."""


def keys_held(state: State) -> int:
    """Return how many keys a state holds, a quick estimate of its entries."""
    return sum(table.size for table in state.tables.values())


# ------------------------------------------------------------------ sending


@dataclass(slots=True, eq=False)
class _Capture:
    """One outgoing transfer."""

    session: PeerSession
    transfer: int
    base: VersionVector
    vector: VersionVector
    moved_us: int
    kind: Kind = Kind.WHOLE
    compared: VersionVector = field(default_factory=VersionVector)
    chunks: Iterator[bytes] | None = None
    # The live dots to compare: ``pinned`` until they are sorted and summed, then ``dots``.
    pinned: PinnedDots | None = None
    dots: DotSet | None = None
    spaces: DifferingSpaces = ALL_SPACES
    kept_alive_us: int = 0
    pieces: deque[SnapshotChunk] = field(default_factory=deque)
    since: deque[bytes] = field(default_factory=deque)
    since_bytes: int = 0
    restarts: int = 0
    # The messages after the first ``confirmed``, each with the credit that it takes: those that
    # were sent, and those that are to be sent again on a new connection.
    confirmed: int = 0
    unconfirmed: deque[tuple[Message, int]] = field(default_factory=deque)
    repeated: deque[tuple[Message, int]] = field(default_factory=deque)
    has_ended: bool = False

    def send(self, message: Message, size: int = 0) -> Effect:
        """Return the effect that sends a message which ``SnapshotProgress`` counts."""
        self.session.credit_out -= size
        self.unconfirmed.append((message, size))
        return self.session.send(message)

    @property
    def is_running(self) -> bool:
        """Whether it takes one of the places among the transfers."""
        return not (self.has_ended or self.session.closed)


class SnapshotSender:
    """Serves snapshots, differences and comparisons to peers."""

    def __init__(self, host: SyncHost, config: SyncConfig) -> None:
        self._host = host
        self._config = config
        self._captures: dict[PeerSession, _Capture] = {}
        # The latest sums of each peer, until the comparison that they are for begins.
        self._buckets: dict[PeerSession, ReconcileBuckets] = {}
        self.next_us: int | None = None

    def __len__(self) -> int:
        return sum(capture.is_running for capture in self._captures.values())

    def _forget(self, session: PeerSession) -> None:
        if self._captures.pop(session, None) is not None:
            session.is_sent_state = False

    def _forget_earlier(self, session: PeerSession) -> None:
        """Forget the transfer to a replica that begins another, and broken ones beyond a limit."""
        broken = [one for one in self._captures if one.closed]
        surplus = broken[: -self._config.transfers]
        for one in (session, *surplus, *[old for old in broken if old.replica == session.replica]):
            self._forget(one)

    def buckets(self, session: PeerSession, message: ReconcileBuckets, _: int) -> list[Effect]:
        """Keep the sums of a peer's buckets for the request that follows."""
        self._buckets[session] = message
        return []

    def spaces(self, session: PeerSession) -> DifferingSpaces:
        """Return the spaces of the comparison that has just begun with a peer."""
        return self._captures[session].spaces

    def request(self, session: PeerSession, message: SnapshotRequest, now_us: int) -> list[Effect]:
        """Begin a transfer to a peer, in place of an earlier one to the same peer."""
        self._forget_earlier(session)
        if len(self) >= self._config.transfers:
            return [session.send(SnapshotRefuse(message.transfer, "busy with other transfers"))]
        state = self._host.state
        capture = _Capture(session, message.transfer, message.vector, state.vector.copy(), now_us)
        self._captures[session], session.is_sent_state = capture, True
        self.next_us = now_us + self._config.transfer_us if self.next_us is None else self.next_us
        is_worth = self._config.is_worth_comparing
        if is_worth(message.entries) and is_worth(keys_held(state)):
            capture.kind = Kind.DIFFERENCE
            return self._pin(capture, now_us)
        return [self._begin(capture), *self.pump(session, now_us)]

    def compare(self, session: PeerSession, transfer: int, now_us: int) -> list[Effect]:
        """Prepare a comparison at the published vector for a repair, which transfers no entries."""
        self._forget(session)
        vector = self._host.state.vector.copy()
        capture = _Capture(session, transfer, vector, vector.copy(), now_us, Kind.CORRECTION)
        self._captures[session] = capture
        return self._pin(capture, now_us)

    def _begin(self, capture: _Capture) -> Effect:
        """Start to capture the whole state, from the beginning."""
        state = self._host.state
        capture.vector = state.vector.copy()
        capture.chunks = encode_chunks(state, entries_per_chunk=self._config.chunk_entries)
        capture.pieces.clear()
        capture.since.clear()
        capture.since_bytes = 0
        return capture.send(SnapshotOffer(capture.transfer, keys_held(state)))

    def _pin(self, capture: _Capture, now_us: int) -> list[Effect]:
        """Pin the live dots; ``_compare`` offers the comparison once they are sorted."""
        from crdtmem.replication.dot_set import PinnedDots

        capture.pinned = PinnedDots(self._host.state)
        capture.compared = capture.vector.copy()
        capture.kept_alive_us, self.next_us = now_us, now_us + 1
        theirs = self._buckets.get(capture.session)
        if theirs is None or theirs.transfer != capture.transfer:
            return []
        del self._buckets[capture.session]
        capture.spaces = differing_spaces(self._host.state, theirs.sums)
        return [capture.session.send(ReconcileOnly(capture.transfer, capture.spaces.flags))]

    def _compare(self, capture: _Capture, now_us: int) -> list[Effect]:
        """Do the next step of sorting the pinned dots; after the last, offer the comparison."""
        assert capture.pinned is not None
        capture.moved_us, self.next_us = now_us, now_us + 1
        capture.dots = capture.pinned.step(capture.spaces)
        if capture.dots is None:
            if now_us < capture.kept_alive_us + self._config.keep_alive_us:
                return []
            capture.kept_alive_us = now_us
            return [capture.session.send(SnapshotBatches(capture.transfer, ()))]
        capture.pinned = None
        tops = capture.dots.tops(capture.compared.meet(capture.base))
        return [capture.session.send(ReconcileOffer(capture.transfer, capture.compared, tops))]

    def expand(self, session: PeerSession, message: ReconcileExpand, now_us: int) -> list[Effect]:
        """Answer the ranges that a peer requests; raises ``MalformedFrame`` for too many."""
        from crdtmem.replication.set_reconciliation import encode_answer

        capture = self._captures.get(session)
        if capture is None or capture.transfer != message.transfer or capture.dots is None:
            return [session.send(SnapshotRefuse(message.transfer, "no such comparison"))]
        if len(message.ranges) > _RANGES_AT_ONCE:
            raise MalformedFrame(f"{len(message.ranges)} ranges to expand at once")
        capture.moved_us = now_us
        answers = tuple(encode_answer(capture.dots, dots) for dots in message.ranges)
        return [session.send(ReconcileRanges(message.transfer, answers))]

    def fetch(self, session: PeerSession, message: ReconcileFetch, now_us: int) -> list[Effect]:
        """Send the entries beyond the peer's vector, after the comparison."""
        capture = self._captures.get(session)
        if (
            capture is None
            or capture.transfer != message.transfer
            or capture.dots is None
            or capture.kind is not Kind.DIFFERENCE
        ):
            return [session.send(SnapshotRefuse(message.transfer, "no such comparison"))]
        capture.dots = None
        capture.moved_us = now_us
        capture.chunks = encode_beyond(
            self._host.state,
            capture.base,
            capture.compared,
            entries_per_chunk=self._config.chunk_entries,
        )
        return self.pump(session, now_us)

    def published(self, batches: Sequence[Batch], now_us: int) -> list[Effect]:
        """Add published batches to every outgoing transfer."""
        effects: list[Effect] = []
        for capture in list(self._captures.values()):
            if capture.kind is Kind.CORRECTION or capture.has_ended:
                continue
            for batch in batches:
                capture.since.append(batch.data)
                capture.since_bytes += len(batch.data)
                capture.vector[batch.header.replica] = batch.header.last
            installed = capture.vector != self._host.state.vector
            if installed or capture.since_bytes > self._config.capture_bytes:
                effects += self._restart(capture, now_us)
            elif capture.chunks is not None:
                effects += self.pump(capture.session, now_us)
        return effects

    def _restart(self, capture: _Capture, now_us: int) -> list[Effect]:
        """Restart a transfer that lags too far, or whose state an installation has changed.

        Ends it instead after three restarts, or if it is a difference.
        """
        session = capture.session
        capture.restarts += 1
        if capture.kind is not Kind.WHOLE or capture.restarts > 3 or session.closed:
            return self._give_up(capture, TOO_FAST)
        capture.repeated.clear()
        return [self._begin(capture), *self.pump(session, now_us)]

    def _give_up(self, capture: _Capture, reason: str) -> list[Effect]:
        session = capture.session
        self._forget(session)
        return [] if session.closed else [session.send(SnapshotRefuse(capture.transfer, reason))]

    def progress(
        self, session: PeerSession, message: SnapshotProgress, now_us: int
    ) -> list[Effect]:
        """Drop the messages that have arrived; resume a broken transfer with the others."""
        capture = self._broken(session) if message.resumes else self._captures.get(session)
        arrived = -1 if capture is None else message.messages - capture.confirmed
        if (
            capture is None
            or capture.transfer != message.transfer
            or not 0 <= arrived <= len(capture.unconfirmed)
        ):
            refusal = SnapshotRefuse(message.transfer, "no such transfer")
            return [session.send(refusal)] if message.resumes else []
        capture.confirmed, capture.moved_us = message.messages, now_us
        for _ in range(arrived):
            capture.unconfirmed.popleft()
        if message.resumes:
            self._forget(capture.session)
            capture.repeated.extendleft(reversed(capture.unconfirmed))
            capture.unconfirmed.clear()
            capture.session, self._captures[session], session.is_sent_state = session, capture, True
            return self.pump(session, now_us)
        if capture.has_ended and not (capture.unconfirmed or capture.repeated):
            self._forget(session)
        return []

    def _broken(self, session: PeerSession) -> _Capture | None:
        """Return the transfer of an earlier connection to the same process."""
        boot = session.hello and session.hello.boot
        for old, capture in self._captures.items():
            if old.closed and (old.replica, old.hello and old.hello.boot) == (
                session.replica,
                boot,
            ):
                return capture
        return None

    def pump(self, session: PeerSession, now_us: int) -> list[Effect]:
        """Send what the credit allows, at most ``turn_bytes`` before other work gets a turn."""
        capture = self._captures.get(session)
        if capture is None or capture.chunks is None or not session.is_sent_state:
            return []
        effects: list[Effect] = []
        sent = stretches = 0
        while sent < self._config.turn_bytes and stretches < _TURN_STRETCHES:
            message, size = self._next(capture)
            if message is None and size:
                break
            if message is None:
                stretches += 1
                continue
            effects.append(capture.send(message, size))
            sent += size
            capture.moved_us = now_us
            if isinstance(message, SnapshotEnd):
                self._end(capture)
                return effects
        else:
            # The timer continues the transfer after other work.
            self.next_us = now_us + 1
        return effects

    def _end(self, capture: _Capture) -> None:
        """Let the log serve the peer again, from the vector at the end of its transfer on."""
        session, own = capture.session, self._host.replica_id
        capture.has_ended, session.is_sent_state = True, False
        session.own_sent = max(session.own_sent, capture.vector.get(own, 0))
        session.serving.clear()

    def _next(self, capture: _Capture) -> tuple[Message | None, int]:
        """Return the next message and the credit that it takes.

        Without enough credit, the message is ``None``. If both are empty, call again.
        """
        credit = capture.session.credit_out
        if capture.repeated:
            size = capture.repeated[0][1]
            return capture.repeated.popleft() if size <= credit else (None, size)
        if not capture.pieces and not capture.since:
            assert capture.chunks is not None
            chunk = next(capture.chunks, None)
            if chunk is None:
                header = self._host.snapshot_header()
                # The header is one frame, of which an eighth is left to its other parts.
                room_bytes = self._host.limits.frame_bytes * 7 // 8
                room_bytes = max(0, room_bytes - len(pack([*header.starts.items()])))
                operations = EncodedOperations.of(header.operations).newest(room_bytes)
                exact = replace(header, digest=self._host.state.digest(), operations=operations)
                if rows := rows_in(header):
                    room_bytes -= sum(map(len, operations.rows))
                    exact.extra = {**header.extra, COUNTS: last_rows(rows, room_bytes)}
                return SnapshotEnd(capture.transfer, encode_header(exact)), 0
            for start in range(0, len(chunk), _PIECE_BYTES):
                piece = chunk[start : start + _PIECE_BYTES]
                last = start + _PIECE_BYTES >= len(chunk)
                capture.pieces.append(SnapshotChunk(capture.transfer, last, piece))
        if capture.pieces:
            size = len(capture.pieces[0].data)
            return (capture.pieces.popleft(), size) if size <= credit else (None, size)
        if not capture.since:
            return None, 0
        size = len(capture.since[0])
        if size > credit:
            return None, size
        capture.since_bytes -= size
        return SnapshotBatches(capture.transfer, (capture.since.popleft(),)), size

    def refused(self, session: PeerSession, transfer: int) -> None:
        """Forget a transfer that the peer gave up."""
        capture = self._captures.get(session)
        if capture is not None and capture.transfer == transfer:
            self._forget(session)

    def closed(self, session: PeerSession, now_us: int) -> None:
        """Keep the transfer of a closed connection if it can go on, else forget it."""
        self._buckets.pop(session, None)
        capture = self._captures.get(session)
        session.is_sent_state = False
        if capture is None or capture.chunks is None:
            self._forget(session)
        else:
            capture.moved_us = now_us

    def handle_timeout(self, now_us: int) -> list[Effect]:
        """Continue transfers, and give up those without progress for ``transfer_us``."""
        if self.next_us is None or now_us < self.next_us:
            return []
        self.next_us = None
        effects: list[Effect] = []
        for session, capture in list(self._captures.items()):
            limit_us = self._config.resume_us if session.closed else self._config.transfer_us
            if now_us >= capture.moved_us + limit_us:
                effects += self._give_up(capture, "no progress")
            elif capture.pinned is not None:
                effects += self._compare(capture, now_us)
            else:
                effects += self.pump(session, now_us)
        if self._captures and self.next_us is None:
            self.next_us = now_us + self._config.transfer_us
        return effects
