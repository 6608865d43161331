"""Receives snapshots and differences: stages them, checks them, and installs them as a whole.

``snapshot_send`` describes the protocol. One transfer is received at a time, into a state of its
own. Nothing of it is visible until its end has arrived, its digest is right, and the host has
installed it. While it is checked or installed, no other transfer begins.

That state shares the shelf and the allowance of the replica's own. So most chunks of a large one
are checked and then kept packed, and a table that a batch unpacks is packed again.

A difference has to keep the batches that are written meanwhile, so it is given up beyond
``capture_bytes`` of them. Under steady load the next one would end the same way. The receiver then
requests a whole snapshot, which joins batches as they come.

While memory is short, a transfer that adds more keys than it removes is given up. The next one
waits longer each time, until the node has caught up.

A transfer whose connection breaks is kept, and goes on if the same peer returns. Another peer is
asked only once the wait has cost as much time as the transfer had.

Staged data returns its credit at once. Sorting our own dots and checking a digest take a second
each for a million entries, so both are done in steps, with other work in between.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from crdtmem.crdt.batch import Batch
from crdtmem.crdt.differences import gather_dots
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.pack_tables import load_packed
from crdtmem.crdt.packing import estimated_bytes
from crdtmem.crdt.snapshot import SnapshotHeader, decode_header
from crdtmem.crdt.table import Overlay, State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame
from crdtmem.replica.count_records import CountRecord, rows_in
from crdtmem.replica.effects import Alarm, Effect
from crdtmem.replica.install_snapshot import Installation, Kind
from crdtmem.replica.packer import Packer
from crdtmem.replication.messages import (
    ComparisonAnswer,
    ReconcileFetch,
    SnapshotBatches,
    SnapshotChunk,
    SnapshotEnd,
    SnapshotOffer,
    SnapshotProgress,
    SnapshotRefuse,
    SnapshotRequest,
)
from crdtmem.replication.session import PeerSession, SyncConfig, SyncHost
from crdtmem.replication.snapshot_send import TOO_FAST, keys_held

# numpy takes longer to import than a node takes to start, so only a comparison imports it.
if TYPE_CHECKING:
    from crdtmem.replication.requester import Requester

_CHUNK_LIMIT_BYTES: Final = 1 << 28
_PAUSE_US: Final = 1_000_000
_MEMORY_WAIT_US: Final = 30_000_000
_LONGEST_MEMORY_WAIT_US: Final = 300_000_000
_WRONG_DIGEST: Final = "a snapshot whose digest does not match its entries"
SLICE_ENTRIES: Final = 20_000
"""How many entries one step checks."""


@dataclass(slots=True, eq=False)
class _IncomingTransfer:
    """The transfer that is being received."""

    session: PeerSession
    transfer: int
    base: VersionVector
    moved_us: int
    # What has arrived, as far as it is joined already.
    staged: State
    packer: Packer
    # Set from the request until a whole snapshot is offered, or the comparison is done.
    requester: Requester | None = None
    # Set once the comparison is done: the transfer is a difference.
    difference: Installation | None = None
    pieces: list[bytes] = field(default_factory=list)
    size: int = 0
    kept_bytes: int = 0
    # So many more keys may arrive before they could exceed those that the transfer removes.
    spare_keys: int = 0
    # After the end has arrived: the check in progress, and the received header.
    checking: Iterator[None] | None = None
    header: SnapshotHeader | None = None
    installing: VersionVector | None = None
    # Whether memory was short when it was requested.
    began_short_of_memory: bool = False
    began_us: int = 0
    # What has arrived: the messages that ``SnapshotProgress`` counts, and their bytes.
    messages: int = 0
    received_bytes: int = 0
    # After its connection broke: until when no other peer is asked; 0 once that has passed.
    awaited_until_us: int = 0

    @property
    def is_broken(self) -> bool:
        """Whether its connection has ended before the transfer."""
        return self.session.closed and self.header is None

    def note(self, size: int, now_us: int) -> None:
        """Count a message that has arrived."""
        self.messages, self.moved_us = self.messages + 1, now_us
        self.received_bytes += size

    def progress(self, *, resumes: bool = False) -> list[Effect]:
        """Return the message that tells the sender what has arrived."""
        told = SnapshotProgress(self.transfer, self.messages, resumes)
        return [self.session.send(told)]


class SnapshotReceiver:
    """Requests one transfer at a time, and stages, checks and installs it."""

    def __init__(self, host: SyncHost, config: SyncConfig, numbers: Iterator[int]) -> None:
        """``numbers`` yields a new number for each transfer."""
        self._host = host
        self._config = config
        self._numbers = numbers
        self._incoming: _IncomingTransfer | None = None
        self._wait_until_us = 0
        self._memory_wait_us = _MEMORY_WAIT_US
        self.is_memory_short = False
        # Whether the last transfer ran out of memory although there was enough at its start.
        # Retrying at once would end the same way.
        self.lacked_memory = False
        # Whether writes have outrun a difference since the node last caught up.
        self._is_outrun = False
        self.next_us: int | None = None

    @property
    def is_installing(self) -> bool:
        """Whether a transfer has arrived whole, and is being checked or installed."""
        return self._incoming is not None and self._incoming.header is not None

    @property
    def active(self) -> bool:
        """Whether a transfer is being received or installed."""
        return self._incoming is not None

    @property
    def source(self) -> int:
        """The replica id of the peer whose state is being received or installed, 0 for none."""
        return 0 if self._incoming is None else self._incoming.session.replica

    @property
    def is_arriving(self) -> bool:
        """Whether a transfer is under way: from its request until it is installed or breaks."""
        return self._incoming is not None and not self._incoming.is_broken

    @property
    def received_bytes(self) -> int:
        """The bytes of the present transfer that have arrived."""
        return 0 if self._incoming is None else self._incoming.received_bytes

    def awaited(self) -> int:
        """Return the replica whose broken transfer is still worth waiting for, or 0."""
        incoming = self._incoming
        return incoming.session.replica if incoming and incoming.awaited_until_us else 0

    def receives_from(self, session: PeerSession) -> bool:
        """Return whether a transfer from this session has not ended yet."""
        incoming = self._incoming
        return incoming is not None and incoming.session is session and incoming.header is None

    def caught_up(self) -> None:
        """Reset the wait between transfers: the node lacks nothing, or has installed a transfer."""
        self._memory_wait_us = _MEMORY_WAIT_US
        self.lacked_memory = self._is_outrun = False
        if self._incoming is not None and self._incoming.is_broken:
            self._incoming = None

    def memory_returned(self, now_us: int) -> None:
        """Note that memory is available again, so that the next transfer may begin at once.

        The wait stays if it was the last transfer itself that used up the memory.
        """
        if not self.lacked_memory:
            self._wait_until_us = now_us

    def may_request(self, now_us: int) -> bool:
        """Return whether no transfer is in progress, and the last one did not just fail."""
        if self._incoming is not None and self._incoming.is_broken and not self.awaited():
            return True
        if self._incoming is None and now_us < self._wait_until_us:
            self.next_us = self._wait_until_us
        return self._incoming is None and now_us >= self._wait_until_us

    def want(self, session: PeerSession, now_us: int) -> list[Effect]:
        """Request a peer's state, if that may be done now."""
        if not self.may_request(now_us):
            return []
        if self.is_memory_short:
            self._wait_until_us = now_us + self._memory_wait_us
        state = self._host.state
        transfer = next(self._numbers)
        # A peer sends its whole state to a replica that names no entries. That takes memory.
        entries = 0 if self._is_outrun and not self.is_memory_short else keys_held(state)
        base, staged = state.vector.copy(), state.beside()
        incoming = _IncomingTransfer(session, transfer, base, now_us, staged, Packer(staged))
        incoming.began_short_of_memory = self.is_memory_short
        incoming.began_us = now_us
        self._incoming, self.next_us = incoming, now_us + self._config.keep_alive_us
        request = session.send(SnapshotRequest(transfer, entries, base))
        if not self._config.is_worth_comparing(entries):
            return [request]
        from crdtmem.replication.requester import Requester

        # Created now, so that its dots belong to the vector that the request names.
        incoming.requester = Requester(self._host, self._config, session, transfer, both=False)
        self.next_us = now_us + 1
        return [*incoming.requester.opening(), request]

    def _expected(self, session: PeerSession, transfer: int) -> _IncomingTransfer | None:
        """Return the transfer that a message belongs to, ``None`` for an abandoned one."""
        incoming = self._incoming
        if incoming is None or incoming.session is not session or incoming.transfer != transfer:
            return None
        return None if incoming.header is not None else incoming

    def offered(self, session: PeerSession, message: SnapshotOffer, now_us: int) -> list[Effect]:
        """Reset the stage: a whole snapshot begins, or begins again."""
        incoming = self._expected(session, message.transfer)
        if incoming is not None:
            incoming.note(0, now_us)
            incoming.staged = self._host.state.beside()
            incoming.staged.packing.expected_bytes = estimated_bytes(message.entries, 0)
            incoming.packer = Packer(incoming.staged)
            incoming.pieces.clear()
            incoming.size = incoming.spare_keys = 0
            incoming.requester = incoming.difference = None
        return []

    def chunk(self, session: PeerSession, message: SnapshotChunk, now_us: int) -> list[Effect]:
        """Stage a piece of a chunk; raises ``MalformedFrame``."""
        size = len(message.data)
        session.take_credit(size)
        session.return_credit(size)
        incoming = self._expected(session, message.transfer)
        if incoming is not None:
            incoming.note(size, now_us)
            incoming.size += size
            if incoming.size > _CHUNK_LIMIT_BYTES:
                raise MalformedFrame(f"a chunk of over {_CHUNK_LIMIT_BYTES} bytes")
            incoming.pieces.append(message.data)
            if message.last:
                incoming.spare_keys -= load_packed(incoming.staged, b"".join(incoming.pieces))
                incoming.packer.catch_up()
                incoming.pieces.clear()
                incoming.size = 0
                if self._exceeds_memory(incoming):
                    return self.abandon_for_memory(now_us)
        return _granted(session, incoming)

    def batches(self, session: PeerSession, message: SnapshotBatches, now_us: int) -> list[Effect]:
        """Stage batches that the peer published during the capture; raises ``MalformedFrame``."""
        size = sum(map(len, message.batches))
        session.take_credit(size)
        session.return_credit(size)
        incoming = self._expected(session, message.transfer)
        if incoming is not None:
            incoming.moved_us = now_us
            if message.batches:
                incoming.note(size, now_us)
            for data in message.batches:
                batch = self._host.decode(data)
                if incoming.difference is None:
                    _join(incoming, batch)
                    continue
                incoming.difference.batches.append(batch)
                incoming.kept_bytes += len(data)
                if incoming.kept_bytes > self._config.capture_bytes:
                    refusal = SnapshotRefuse(incoming.transfer, TOO_FAST)
                    self.refused(session, refusal, now_us)
                    return [session.send(refusal), *session.granted()]
        return _granted(session, incoming)

    def compare(self, session: PeerSession, message: ComparisonAnswer, now_us: int) -> list[Effect]:
        """Continue the comparison with a message of the peer; raises ``MalformedFrame``."""
        incoming = self._expected(session, message.transfer)
        if incoming is None or incoming.requester is None:
            return []
        return self._compared(incoming, incoming.requester.take(message, now_us), now_us)

    def _compared(
        self, incoming: _IncomingTransfer, effects: list[Effect], now_us: int
    ) -> list[Effect]:
        """Note a step of the comparison and its effects; after the last, request the entries."""
        requester = incoming.requester
        assert requester is not None
        incoming.moved_us = now_us
        self.next_us = now_us + (1 if requester.is_sorting else self._config.keep_alive_us)
        if requester.result is None:
            return effects
        incoming.requester = None
        incoming.difference = Installation(
            Kind.DIFFERENCE,
            SnapshotHeader(requester.compared),
            incoming.staged,
            incoming.base,
            requester.compared,
            dropped=requester.result.surplus,
            dropped_from=requester.spaces,
        )
        return [*effects, incoming.session.send(ReconcileFetch(incoming.transfer))]

    def ended(self, session: PeerSession, message: SnapshotEnd, now_us: int) -> list[Effect]:
        """Begin to check a complete transfer, which is then installed.

        Raises ``MalformedFrame`` for a wrong digest. A transfer with more deltas of this replica
        than it has itself shows that this store is a copy.
        """
        incoming = self._expected(session, message.transfer)
        if incoming is None:
            return []
        header = decode_header(message.header)
        for row in rows_in(header):
            CountRecord.decode(row)
        own = self._host.replica_id
        known = header.vector.get(own, 0)
        if known > self._host.state.vector.get(own, 0):
            self.abandon(now_us)
            reason = "more of ours than we have"
            return self._host.identity_questioned(session.replica, known, reason)
        incoming.note(0, now_us)
        incoming.header = header
        incoming.staged.vector = header.vector.copy()
        incoming.requester = None
        if incoming.difference is None:
            incoming.checking = incoming.staged.derive_in_slices(SLICE_ENTRIES)
        else:
            incoming.difference.header = header
            incoming.difference.wanted = wanted = DotBitmap()
            incoming.checking = gather_dots(incoming.staged, wanted, SLICE_ENTRIES)
        effects = self._check(incoming, now_us)
        if effects is None:
            raise MalformedFrame(_WRONG_DIGEST)
        return [*incoming.progress(), *effects]

    def _check(self, incoming: _IncomingTransfer, now_us: int) -> list[Effect] | None:
        """Check the next slice; install after the last. Returns ``None`` for a wrong digest."""
        header, staged = incoming.header, incoming.staged
        assert incoming.checking is not None
        assert header is not None
        if next(incoming.checking, self) is None:
            self.next_us = now_us + 1
            return []
        incoming.checking = None
        if incoming.difference is None and header.digest not in (None, staged.digest()):
            self.abandon(now_us)
            return None
        incoming.installing = header.vector
        installation = incoming.difference or Installation(Kind.WHOLE, header, staged)
        installation.sender = incoming.session.replica
        return self._host.install(installation, now_us)

    def refused(self, session: PeerSession, message: SnapshotRefuse, now_us: int) -> None:
        """Abandon a transfer that was refused; a later one may go to another peer."""
        if self._expected(session, message.transfer) is not None:
            self._is_outrun |= message.reason == TOO_FAST
            session.failures += 1
            self.abandon(now_us)

    def rejected(self, now_us: int) -> None:
        """Abandon a transfer that the host did not install; a later one may go to another peer."""
        incoming = self._incoming
        if incoming is not None and incoming.installing is not None:
            incoming.session.failures += 1
            self.abandon(now_us)

    def abandon(self, now_us: int) -> None:
        """Forget the current transfer, and request none for a second."""
        self._incoming = None
        self._wait_until_us = self.next_us = now_us + _PAUSE_US

    def _exceeds_memory(self, incoming: _IncomingTransfer) -> bool:
        """Whether memory is short, and a transfer adds more keys than it removes."""
        if not self.is_memory_short or incoming.spare_keys >= 0:
            # Counting takes a step for each table, which is too much for each chunk.
            return False
        difference = incoming.difference
        removed = keys_held(self._host.state) if difference is None else len(difference.dropped)
        incoming.spare_keys = removed - keys_held(incoming.staged)
        return incoming.spare_keys < 0

    def abandon_for_memory(self, now_us: int) -> list[Effect]:
        """Abandon a transfer for lack of memory, and let the next one wait.

        An installation that has begun is completed. Without a transfer, a wait that has begun is
        not extended: memory may go up and down around a limit.
        """
        incoming, wait_us = self._incoming, self._memory_wait_us
        effects: list[Effect] = []
        if incoming is None and now_us < self._wait_until_us:
            return effects
        if incoming is not None and incoming.installing is None:
            self.abandon(now_us)
            self.lacked_memory |= not incoming.began_short_of_memory
            self._memory_wait_us = min(2 * wait_us, _LONGEST_MEMORY_WAIT_US)
            refusal = SnapshotRefuse(incoming.transfer, "no memory for it")
            effects += [] if incoming.session.closed else [incoming.session.send(refusal)]
        self._wait_until_us = self.next_us = now_us + wait_us
        return effects

    def published(self, vector: Mapping[int, int]) -> None:
        """End the transfer once the published ``vector`` covers it."""
        incoming = self._incoming
        if incoming is not None and incoming.installing is not None:
            if VersionVector(vector).dominates(incoming.installing):
                self._incoming = None
                self.caught_up()

    def closed(self, session: PeerSession, now_us: int, *, is_faulty: bool = False) -> None:
        """Keep the incomplete transfer of a closed connection if it can go on, else abandon it."""
        incoming = self._incoming
        if incoming is None or incoming.session is not session or incoming.header is not None:
            return
        if is_faulty or not incoming.messages:
            self.abandon(now_us)
            return
        spent_us = min(now_us - incoming.began_us, self._config.resume_us // 2)
        incoming.moved_us = now_us
        self.next_us = incoming.awaited_until_us = now_us + max(spent_us, 1)

    def greeted(self, session: PeerSession, now_us: int, *, is_accepted: bool) -> list[Effect]:
        """Resume a broken transfer if its sender has returned, and ``is_accepted`` as a source."""
        incoming = self._incoming
        if (
            incoming is None
            or not incoming.is_broken
            or incoming.session.replica != session.replica
        ):
            return []
        before, hello = incoming.session.hello, session.hello
        assert before is not None
        assert hello is not None
        if not is_accepted or before.boot != hello.boot:
            self._incoming = None
            return []
        incoming.session, incoming.moved_us, incoming.awaited_until_us = session, now_us, 0
        self.next_us = now_us + self._config.keep_alive_us
        return incoming.progress(resumes=True)

    def handle_timeout(self, now_us: int) -> list[Effect]:
        """Continue sorting or checking, and give up a transfer without progress."""
        if self.next_us is None or now_us < self.next_us:
            return []
        self.next_us = None
        incoming = self._incoming
        if incoming is None or incoming.installing is not None:
            return []
        if incoming.requester is not None and incoming.requester.is_sorting:
            return self._compared(incoming, incoming.requester.sort(now_us), now_us)
        if incoming.checking is not None:
            effects = self._check(incoming, now_us)
            if effects is None:
                incoming.session.failures += 1
                effects = [Alarm("snapshot refused", _WRONG_DIGEST, {})]
            return effects
        config, session, transfer = self._config, incoming.session, incoming.transfer
        if incoming.is_broken:
            incoming.awaited_until_us, self.next_us = 0, incoming.moved_us + config.resume_us
            if now_us >= self.next_us:
                self.abandon(now_us)
            return []
        due_us = session.patient(incoming.moved_us + config.transfer_us, config.transfer_us)
        if now_us < due_us:
            self.next_us = min(due_us, now_us + config.keep_alive_us)
            return [*incoming.progress(), *session.granted(at_once=True)]
        session.failures += 1
        self.abandon(now_us)
        return [session.send(SnapshotRefuse(transfer, "no progress"))]


def _granted(session: PeerSession, incoming: _IncomingTransfer | None) -> list[Effect]:
    """Return the credit that is due; with it the sender learns which messages it need not keep."""
    effects = session.granted()
    return [*incoming.progress(), *effects] if effects and incoming is not None else effects


def _join(incoming: _IncomingTransfer, batch: Batch) -> None:
    """Join a batch into a whole snapshot that is arriving, and keep that within the allowance."""
    staged, count = incoming.staged, batch.header.count
    overlay = Overlay(staged)
    for segment in batch.segments:
        overlay.join(segment)
    # The digest is computed once, at the end.
    overlay.publish(digests=False)
    delta_bytes = estimated_bytes(1, len(batch.data) // (count or 1))
    for segment in batch.segments:
        table = staged.table(segment.space, segment.datatype)
        staged.packing.grow(table, delta_bytes * segment.count)
    incoming.spare_keys -= count
    incoming.packer.catch_up()
