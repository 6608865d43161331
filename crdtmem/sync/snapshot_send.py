"""Sends snapshots, and differences to them, to peers that need more than the log holds.

The state changes while it is sent. So the sender captures it chunk by chunk, as credit allows, and
sends the batches that it publishes meanwhile in order with the chunks, as live migration does
(pre-copy, Clark et al. 2005). The receiver joins both in that order, and at the end holds exactly
the sender's state at the vector of the end (see ``crdt.snapshot``).

If both sides hold many entries, they first compare their live dots (``requester``). The
receiver finds which of its entries the sender knows to be superseded, and the sender transfers only
the entries beyond the receiver's vector.

The chunks of a packed table are copied as they are, so sending unpacks nothing.

The number of outgoing transfers is limited, and so is the lag of each. An abandoned transfer leaves
nothing behind.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from crdtmem.crdt.batch import Batch
from crdtmem.crdt.differences import encode_beyond
from crdtmem.crdt.snapshot import encode_chunks, encode_header
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame
from crdtmem.replica.effects import Effect
from crdtmem.replica.install_snapshot import Kind
from crdtmem.sync.differing_spaces import ALL_SPACES, DifferingSpaces, differing_spaces
from crdtmem.sync.messages import (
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
    SnapshotRefuse,
    SnapshotRequest,
)
from crdtmem.sync.session import PeerSession, SyncConfig, SyncHost

# numpy takes longer to import than a node takes to start, so only a comparison imports it.
if TYPE_CHECKING:
    from crdtmem.sync.dot_set import DotSet, PinnedDots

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
        return len(self._captures)

    def buckets(self, session: PeerSession, message: ReconcileBuckets, _: int) -> list[Effect]:
        """Keep the sums of a peer's buckets for the request that follows."""
        self._buckets[session] = message
        return []

    def spaces(self, session: PeerSession) -> DifferingSpaces:
        """Return the spaces of the comparison that has just begun with a peer."""
        return self._captures[session].spaces

    def request(self, session: PeerSession, message: SnapshotRequest, now_us: int) -> list[Effect]:
        """Begin a transfer to a peer, in place of an earlier one to the same peer."""
        self._captures.pop(session, None)
        if len(self._captures) >= self._config.transfers:
            return [session.send(SnapshotRefuse(message.transfer, "busy with other transfers"))]
        state = self._host.state
        capture = _Capture(session, message.transfer, message.vector, state.vector.copy(), now_us)
        self._captures[session] = capture
        much = self._config.reconcile_from
        self.next_us = now_us + self._config.transfer_us if self.next_us is None else self.next_us
        if message.entries >= much and keys_held(state) >= much:
            capture.kind = Kind.DIFFERENCE
            return self._pin(capture, now_us)
        return [self._begin(capture), *self.pump(session, now_us)]

    def compare(self, session: PeerSession, transfer: int, now_us: int) -> list[Effect]:
        """Prepare a comparison at the published vector for a repair, which transfers no entries."""
        self._captures.pop(session, None)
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
        return capture.session.send(SnapshotOffer(capture.transfer, keys_held(state)))

    def _pin(self, capture: _Capture, now_us: int) -> list[Effect]:
        """Pin the live dots; ``_compare`` offers the comparison once they are sorted."""
        from crdtmem.sync.dot_set import PinnedDots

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
        from crdtmem.sync.set_reconciliation import encode_answer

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
            if capture.kind is Kind.CORRECTION:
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
        if capture.kind is not Kind.WHOLE or capture.restarts > 3:
            del self._captures[session]
            return [session.send(SnapshotRefuse(capture.transfer, TOO_FAST))]
        return [self._begin(capture), *self.pump(session, now_us)]

    def pump(self, session: PeerSession, now_us: int) -> list[Effect]:
        """Send what the credit allows, at most ``turn_bytes`` before other work gets a turn."""
        capture = self._captures.get(session)
        if capture is None or capture.chunks is None:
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
            effects.append(session.send(message))
            session.credit_out -= size
            sent += size
            capture.moved_us = now_us
            if isinstance(message, SnapshotEnd):
                del self._captures[session]
                return effects
        else:
            # The timer continues the transfer after other work.
            self.next_us = now_us + 1
        return effects

    def _next(self, capture: _Capture) -> tuple[Message | None, int]:
        """Return the next message and the credit that it takes.

        Without enough credit, the message is ``None``. If both are empty, call again.
        """
        credit = capture.session.credit_out
        if not capture.pieces and not capture.since:
            assert capture.chunks is not None
            chunk = next(capture.chunks, None)
            if chunk is None:
                header = self._host.snapshot_header()
                exact = replace(header, digest=self._host.state.digest())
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
            del self._captures[session]

    def closed(self, session: PeerSession) -> None:
        """Forget the transfer of a closed connection."""
        self._buckets.pop(session, None)
        self._captures.pop(session, None)

    def handle_timeout(self, now_us: int) -> list[Effect]:
        """Continue transfers, and give up those without progress for ``transfer_us``."""
        if self.next_us is None or now_us < self.next_us:
            return []
        self.next_us = None
        effects: list[Effect] = []
        for session, capture in list(self._captures.items()):
            if now_us >= capture.moved_us + self._config.transfer_us:
                del self._captures[session]
                effects.append(session.send(SnapshotRefuse(capture.transfer, "no progress")))
            elif capture.pinned is not None:
                effects += self._compare(capture, now_us)
            else:
                effects += self.pump(session, now_us)
        if self._captures and self.next_us is None:
            self.next_us = now_us + self._config.transfer_us
        return effects
