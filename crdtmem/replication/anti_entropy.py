"""Repairs two replicas whose version vectors are equal but whose digests differ.

The cause is damaged memory, a damaged disk or a defect. A missing entry alone does not prove a
removal, so neither side simply copies the other:

1. Both replicas derive their state from their own store again, which corrects damage in memory.
2. If they still differ, they compare their live dots. For each dot that only one side holds, the
   other side searches its log for the batch that superseded it. With that batch as proof, the
   holder drops the entry; without, the entry is restored where it is missing.

The replica with the lower id leads, one repair at a time, of a bounded number of dots. A round
belongs to one vector: a write on either side voids it, and the next comparison starts another.
Every correction is durable and raises an alarm. If a replica wrote two histories, equal vectors
do not stand for equal deltas, and the connection is closed (see ``handshake``).

Reading a large store takes longer than a round may rest. So a replica that waits for its store
sends a ``SnapshotBatches`` without batches from time to time. So does a replica that is still
receiving the peer's message.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from crdtmem.crdt.batch import Tips
from crdtmem.crdt.codec import pack
from crdtmem.crdt.differences import chosen_entries
from crdtmem.crdt.entries import unpack_dot
from crdtmem.crdt.snapshot import SnapshotHeader, encode_chunks, load_chunk
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame
from crdtmem.replica.effects import Alarm, Effect
from crdtmem.replica.install_snapshot import Installation, Kind, dots_from_flat, flat_dots
from crdtmem.replication.differing_spaces import ALL_SPACES, DifferingSpaces
from crdtmem.replication.handshake import histories_differ
from crdtmem.replication.messages import (
    ComparisonAnswer,
    ReconcileExpand,
    ReconcileOffer,
    RepairEntries,
    RepairFind,
    RepairFound,
    RepairSettle,
    RepairStart,
    SnapshotBatches,
    SnapshotRefuse,
)
from crdtmem.replication.session import PeerSession, SyncConfig, SyncHost
from crdtmem.replication.snapshot_send import SnapshotSender

# numpy takes longer to import than a node takes to start, so only a comparison imports it.
if TYPE_CHECKING:
    from crdtmem.replication.requester import Requester

_SOUND_FOR_US: Final = 600_000_000
READ_US_PER_DELTA: Final = 100
"""A round waits so long for its store, for each delta that was ever joined, before it may rest."""


def vector_hash(vector: VersionVector) -> bytes:
    """Return the 8-byte hash of a version vector."""
    return blake2b(pack(vector.flat()), digest_size=8).digest()


def published_hash(state: State) -> bytes:
    """Return the ``vector_hash`` of a published state, without visiting its folded members."""
    return blake2b(state.folds.packed(state.vector), digest_size=8).digest()


def tips_hash(tips: Tips) -> bytes:
    """Return the 8-byte hash of all tips; it differs where equal vectors have two histories."""
    return blake2b(pack([(one, tips[one]) for one in sorted(tips)]), digest_size=8).digest()


def state_hashes(state: State) -> tuple[bytes, bytes]:
    """Return the hash of a state's vector, and the digest of its live dots."""
    return vector_hash(state.vector), b"".join(lane.to_bytes(8, "big") for lane in state.digest())


def fingerprint_of(host: SyncHost) -> tuple[bytes, bytes, bytes]:
    """Return the hash of the published vector, the digest of live dots, the hash of tips."""
    return *state_hashes(host.state), tips_hash(host.tips)


@dataclass(slots=True, eq=False)
class _Round:
    """One round of repair, leading or following. ``transfer`` is 0 until the peer is asked."""

    session: PeerSession
    vector: VersionVector
    moved_us: int
    transfer: int = 0
    # While the host reads the store for this round: until when that may take.
    reads_until_us: int = 0
    requester: Requester | None = None
    # The spaces that were compared; all others are equal.
    spaces: DifferingSpaces = ALL_SPACES
    surplus: set[int] = field(default_factory=set)
    lacking: set[int] = field(default_factory=set)
    # Batches that supersede entries which only the peer holds; sent to it with ``RepairSettle``.
    shown: tuple[bytes, ...] = ()
    dropped: set[int] = field(default_factory=set)

    def begin_reading(self, now_us: int) -> None:
        """Note that the host reads the store, which may take as long as its log could be."""
        self.moved_us = now_us
        self.reads_until_us = now_us + READ_US_PER_DELTA * sum(self.vector.values())


class Repair:
    """All repairs of one replica: at most one that it leads, and those that it follows."""

    def __init__(
        self, host: SyncHost, config: SyncConfig, outbound: SnapshotSender, numbers: Iterator[int]
    ) -> None:
        self._host = host
        self._config = config
        self._outbound = outbound
        self._numbers = numbers
        self._led: _Round | None = None
        self._followed: dict[PeerSession, _Round] = {}
        self._reported: dict[PeerSession, bytes] = {}
        # Corrections being installed, with their vectors; each alarm is raised once it is visible.
        self._corrections: list[tuple[VersionVector, Alarm]] = []
        # Until then, a round may skip deriving our state again.
        self._sound_until_us = 0
        self.next_us: int | None = None

    @property
    def active(self) -> bool:
        """Whether a repair is in progress."""
        return self._led is not None or bool(self._followed)

    # ------------------------------------------------------------------ beginning

    def mismatch(
        self, session: PeerSession, digests: tuple[bytes, bytes], now_us: int
    ) -> tuple[list[Effect], bool]:
        """Raise an alarm for digests (ours, theirs) that differ, and lead if our id is lower.

        Returns the effects, and whether the peer leads and therefore needs our digest.
        """
        effects: list[Effect] = []
        if self._reported.get(session) != b"".join(digests):
            self._reported[session] = b"".join(digests)
            details = {
                "peer": session.replica,
                "ours": digests[0].hex(),
                "theirs": digests[1].hex(),
            }
            words = f"same vector as replica {session.replica:016x}, but other live entries"
            effects.append(Alarm("digest", words, details))
        if self._host.replica_id > session.replica:
            return effects, True
        if self._led is None:
            self._led = _Round(session, self._host.state.vector.copy(), now_us)
            self._wake_by(now_us + self._config.keep_alive_us)
            if now_us < self._sound_until_us:
                effects += self._start(self._led, now_us)
            else:
                self._led.begin_reading(now_us)
                effects += self._host.rederive(("lead", session.peer))
        return effects, False

    def _wake_by(self, at_us: int) -> None:
        self.next_us = at_us if self.next_us is None else min(self.next_us, at_us)

    def _start(self, led: _Round, now_us: int) -> list[Effect]:
        """Pin our live dots, and ask the peer to compare."""
        from crdtmem.replication.requester import Requester

        host = self._host
        led.vector, led.transfer = host.state.vector.copy(), next(self._numbers)
        led.requester = Requester(host, self._config, led.session, led.transfer, both=True)
        led.reads_until_us = 0
        start = RepairStart(led.transfer, vector_hash(led.vector), tips_hash(host.tips))
        return self._compared(led, [*led.requester.opening(), led.session.send(start)], now_us)

    def rederived(self, request: Any, sound: bool, now_us: int) -> list[Effect]:
        """Continue a round after the state was derived from the store again.

        ``sound`` is whether the state was right; if not, it has been replaced.
        """
        role, peer = request
        effects: list[Effect] = []
        if sound:
            self._sound_until_us = now_us + _SOUND_FOR_US
        else:
            words = "the state in memory differed from the store, and was replaced by what it holds"
            effects.append(Alarm("rederived", words, {}))
        if role == "lead":
            led = self._led
            if led is None or led.session.peer != peer:
                return effects
            if not sound:
                # The next comparison of digests shows whether anything is left to repair.
                self._led = None
                return effects
            return [*effects, *self._start(led, now_us)]
        for followed in list(self._followed.values()):
            if followed.session.peer == peer:
                return [*effects, *self._offer(followed, sound, now_us)]
        return effects

    def start(self, session: PeerSession, message: RepairStart, now_us: int) -> list[Effect]:
        """Follow a peer's repair: derive our state again, then offer our fingerprints.

        Raises ``ForkDetected`` where equal vectors have two histories.
        """
        vector = self._host.state.vector
        if message.vector_hash != vector_hash(vector):
            return [session.send(SnapshotRefuse(message.transfer, "the vector has moved on"))]
        if message.tips_hash != tips_hash(self._host.tips):
            # The batches of one history prove nothing about the other.
            raise histories_differ()
        followed = _Round(session, vector.copy(), now_us, message.transfer)
        self._followed[session] = followed
        self._wake_by(now_us + self._config.keep_alive_us)
        if now_us < self._sound_until_us:
            return self._offer(followed, True, now_us)
        followed.begin_reading(now_us)
        return self._host.rederive(("follow", session.peer))

    def _offer(self, followed: _Round, sound: bool, now_us: int) -> list[Effect]:
        """Offer the comparison, or refuse the round if the state has changed."""
        session = followed.session
        if not sound or not self._is_current(followed):
            del self._followed[session]
            return [session.send(SnapshotRefuse(followed.transfer, "re-derived; compare again"))]
        followed.moved_us, followed.reads_until_us = now_us, 0
        effects = self._outbound.compare(session, followed.transfer, now_us)
        followed.spaces = self._outbound.spaces(session)
        return effects

    def _is_current(self, round_: _Round) -> bool:
        return self._host.state.vector == round_.vector

    # ------------------------------------------------------------------ comparing

    def leads(self, session: PeerSession, transfer: int) -> bool:
        """Return whether a transfer's number is that of the repair led with this peer."""
        led = self._led
        return led is not None and led.session is session and led.transfer == transfer

    def compare(self, session: PeerSession, message: ComparisonAnswer, now_us: int) -> list[Effect]:
        """Continue the comparison with a message of the follower; raises ``MalformedFrame``."""
        led = self._led
        if led is None or led.requester is None:
            return []
        if isinstance(message, ReconcileOffer) and message.vector != led.vector:
            return self._give_up("the vector has moved on")
        return self._compared(led, led.requester.take(message, now_us), now_us)

    def _compared(self, led: _Round, effects: list[Effect], now_us: int) -> list[Effect]:
        """Note a step of the comparison; after the last, search our log for what we lack."""
        requester = led.requester
        assert requester is not None
        led.moved_us = now_us
        if requester.is_sorting:
            self._wake_by(now_us + 1)
        if (comparison := requester.result) is None:
            return effects
        limit = self._config.repair_dots
        led.surplus = set(islice(comparison.surplus, limit))
        led.lacking = set(islice(comparison.lacking, limit))
        led.requester, led.spaces = None, requester.spaces
        if not led.surplus and not led.lacking:
            return self._give_up("the entries are equal")
        led.begin_reading(now_us)
        return self._host.find_evidence(("lead", led.session.peer), led.lacking)

    # ------------------------------------------------------------------ evidence

    def evidence_found(self, request: Any, batches: Sequence[bytes], now_us: int) -> list[Effect]:
        """Continue a round with the stored batches that supersede some of the missing dots."""
        role, peer = request
        shown = tuple(_bounded(batches, self._room_bytes))
        if role == "lead":
            led = self._led
            if led is None or led.session.peer != peer:
                return []
            led.shown = shown
            led.moved_us, led.reads_until_us = now_us, 0
            return [
                led.session.send(RepairFind(led.transfer, tuple(flat_dots(sorted(led.surplus)))))
            ]
        for followed in self._followed.values():
            if followed.session.peer == peer:
                followed.moved_us, followed.reads_until_us = now_us, 0
                return [followed.session.send(RepairFound(followed.transfer, shown))]
        return []

    @property
    def _room_bytes(self) -> int:
        return self._host.limits.frame_bytes // 2 - self._host.limits.batch_bytes // 2

    def find(self, session: PeerSession, message: RepairFind, now_us: int) -> list[Effect]:
        """Search our log for what superseded dots that only the leader holds."""
        followed = self._following(session, message.transfer)
        if followed is None:
            return [session.send(SnapshotRefuse(message.transfer, "no such repair"))]
        dots = self._dots(message.dots)
        followed.begin_reading(now_us)
        self._end_comparison(followed)
        return self._host.find_evidence(("follow", session.peer), dots)

    def keep_alive(self, session: PeerSession, transfer: int, now_us: int) -> None:
        """Keep a round whose peer is still reading its store, or sorting its dots."""
        if self._led is not None and self.leads(session, transfer):
            self._led.moved_us = now_us
        elif (followed := self._following(session, transfer)) is not None:
            followed.moved_us = now_us
            self._end_comparison(followed)

    def expanded(self, session: PeerSession, transfer: int, now_us: int) -> None:
        """Keep a round whose leader still compares."""
        if (followed := self._following(session, transfer)) is not None:
            followed.moved_us = now_us

    def _end_comparison(self, followed: _Round) -> None:
        """Free the pinned dots, and their place among the transfers, once the search begins."""
        self._outbound.refused(followed.session, followed.transfer)

    def found(self, session: PeerSession, message: RepairFound, now_us: int) -> list[Effect]:
        """Decide from the follower's evidence which entries are dropped, kept or restored."""
        led = self._led
        if led is None or not self.leads(session, message.transfer):
            return []
        led.moved_us = now_us
        led.dropped = led.surplus & self._superseded(message.evidence, led.vector)
        wanted = led.lacking - self._superseded(led.shown, led.vector)
        chunks = self._chunks(led, led.surplus - led.dropped)
        flat = tuple(flat_dots(sorted(wanted)))
        led.lacking = wanted
        return [session.send(RepairSettle(led.transfer, led.shown, flat, chunks))]

    def settle(self, session: PeerSession, message: RepairSettle, now_us: int) -> list[Effect]:
        """Apply the leader's decision: drop superseded entries, restore lost ones."""
        followed = self._following(session, message.transfer)
        if followed is None or not self._is_current(followed):
            self._followed.pop(session, None)
            return [session.send(SnapshotRefuse(message.transfer, "the vector has moved on"))]
        del self._followed[session]
        chunks = self._chunks(followed, self._dots(message.wanted))
        dropped = self._superseded(message.evidence, followed.vector)
        return [
            session.send(RepairEntries(message.transfer, chunks)),
            *self._correct(followed, message.chunks, dropped, now_us),
        ]

    def entries(self, session: PeerSession, message: RepairEntries, now_us: int) -> list[Effect]:
        """Restore the entries that the follower sent, and apply our drops: the last step."""
        led = self._led
        if led is None or not self.leads(session, message.transfer):
            return []
        self._led = None
        return self._correct(led, message.chunks, led.dropped, now_us)

    def _correct(
        self, round_: _Round, chunks: Sequence[bytes], dropped: set[int], now_us: int
    ) -> list[Effect]:
        """Install the restored entries without the dropped ones, as one correction."""
        session, vector = round_.session, round_.vector
        state = State(self._host.state.shapes)
        for chunk in chunks:
            load_chunk(state, chunk)
        restored = {entry[0] for *_, entry in state.entries()}
        if not vector.covers_all(restored):
            raise MalformedFrame("an entry restored that no vector covers")
        if not restored and not dropped:
            return []
        found = chosen_entries(self._host.state, restored | dropped, round_.spaces)
        held = {entry[0] for *_, entry in found.entries()}
        fresh = sorted(str(unpack_dot(dot)) for dot in restored - held)
        gone = sorted(str(unpack_dot(dot)) for dot in dropped & held)
        details = {"peer": session.replica, "restored": fresh, "dropped": gone}
        words = (
            f"{len(fresh)} entries restored from replica {session.replica:016x}, "
            f"{len(gone)} dropped upon its evidence"
        )
        state.vector = vector.copy()
        header = SnapshotHeader(vector.copy())
        correction = Installation(Kind.CORRECTION, header, state, dropped=dropped & held)
        correction.dropped_from = round_.spaces
        self._corrections.append((vector.copy(), Alarm("repaired", words, details)))
        return self._host.install(correction, now_us)

    def published(self) -> list[Effect]:
        """Return the alarms of corrections that are visible now.

        A flight that was published before a correction voids it, and its alarm is dropped.
        """
        decided, self._corrections = self._corrections, []
        vector = self._host.state.vector
        return [alarm for decided_at, alarm in decided if decided_at == vector]

    def _following(self, session: PeerSession, transfer: int) -> _Round | None:
        followed = self._followed.get(session)
        return followed if followed is not None and followed.transfer == transfer else None

    def _dots(self, flat: Sequence[Any]) -> set[int]:
        try:
            dots = set(dots_from_flat(flat))
        except (TypeError, ValueError) as error:
            raise MalformedFrame(f"a list of dots with the wrong shape: {error}") from error
        if len(dots) > 4 * self._config.repair_dots:
            raise MalformedFrame(f"{len(dots)} dots in one round of repair")
        return dots

    def _superseded(self, evidence: Iterable[bytes], vector: VersionVector) -> set[int]:
        """Return the dots that these batches supersede; batches beyond ``vector`` are ignored."""
        gone: set[int] = set()
        for data in evidence:
            batch = self._host.decode(data)
            if batch.header.last <= vector.get(batch.header.replica, 0):
                for segment in batch.segments:
                    for delta in segment.deltas():
                        gone.update(delta[4])
        return gone

    def _chunks(self, round_: _Round, dots: set[int]) -> tuple[bytes, ...]:
        chosen = chosen_entries(self._host.state, dots, round_.spaces)
        return tuple(_bounded(encode_chunks(chosen, entries_per_chunk=16), self._room_bytes))

    # ------------------------------------------------------------------ ending

    def _give_up(self, reason: str) -> list[Effect]:
        led, self._led = self._led, None
        return [] if led is None else [led.session.send(SnapshotRefuse(led.transfer, reason))]

    def refused(self, session: PeerSession, transfer: int) -> None:
        """End a round that the peer refused or gave up."""
        if self.leads(session, transfer):
            self._led = None
        if self._following(session, transfer) is not None:
            del self._followed[session]

    def closed(self, session: PeerSession) -> None:
        """Forget the rounds of a closed connection."""
        if self._led is not None and self._led.session is session:
            self._led = None
        self._followed.pop(session, None)
        self._reported.pop(session, None)

    def handle_timeout(self, now_us: int) -> list[Effect]:
        """Continue sorting, and give up rounds without progress for ``transfer_us``."""
        if self.next_us is None or now_us < self.next_us:
            return []
        self.next_us = None
        effects: list[Effect] = []
        led = self._led
        if led is not None and led.requester is not None and led.requester.is_sorting:
            effects += self._compared(led, led.requester.sort(now_us), now_us)
        for round_ in (self._led, *self._followed.values()):
            if round_ is not None and self._is_busy(round_, now_us):
                round_.moved_us = now_us
                alive = ReconcileExpand if round_.requester else SnapshotBatches
                if round_.transfer:
                    effects.append(round_.session.send(alive(round_.transfer, ())))
        stale_us = now_us - self._config.transfer_us
        if self._led is not None and self._led.moved_us <= stale_us:
            effects += self._give_up("no progress")
        for session, followed in list(self._followed.items()):
            if followed.moved_us <= stale_us:
                del self._followed[session]
        if self.active:
            self._wake_by(now_us + self._config.keep_alive_us)
        return effects

    def _is_busy(self, round_: _Round, now_us: int) -> bool:
        """Return whether the store is read for a round, or its next message may be arriving."""
        # A write voids a round, so no endless backlog of batches keeps it.
        is_arriving = now_us < round_.session.patient(now_us, self._config.transfer_us)
        return now_us < round_.reads_until_us or (is_arriving and self._is_current(round_))


def _bounded(parts: Iterable[bytes], limit_bytes: int) -> Iterator[bytes]:
    """Yield parts up to the limit; the next round repairs the rest."""
    total = 0
    for part in parts:
        total += len(part)
        if total > limit_bytes:
            return
        yield part
