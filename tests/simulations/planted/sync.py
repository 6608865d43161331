"""Mutations of replication: acknowledgements, requests and transfers. See ``vocabulary``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from crdtmem.crdt import chunks, merge_states
from crdtmem.crdt.batch import Batch
from crdtmem.crdt.entries import Slot, as_siblings, as_slot
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.node.peers.sealed_connection import SealedConnection
from crdtmem.replica import install_snapshot, replica
from crdtmem.replica.causal_delivery import Inbox, OfferResult
from crdtmem.replica.effects import Effect
from crdtmem.replication import framing, snapshot_send
from crdtmem.replication.anti_entropy import Repair
from crdtmem.replication.broadcast_tree import BroadcastTree
from crdtmem.replication.lanes import BrokenFrames
from crdtmem.replication.messages import Acknowledge, Gap
from crdtmem.replication.receive import BatchReceiver
from crdtmem.replication.requests import Requests
from crdtmem.replication.send import BatchSender
from crdtmem.replication.session import PeerSession
from crdtmem.replication.synchronizer import Sync
from gossip.wire.sealed_streams import _Checked
from tests.simulations.planted.vocabulary import Patches

# ------------------------------------------------------------------ acknowledgements


def acknowledges_what_is_not_durable(patches: Patches) -> None:
    """Batches in the inbox are acknowledged before they are durable."""
    take = BatchReceiver._take

    def hasty(self: BatchReceiver, session: PeerSession, data: bytes, now_us: int) -> list[Effect]:
        effects = take(self, session, data, now_us)
        published = self.host.state.vector
        news = {r: last for r, last in self.arriving.items() if last > published.get(r, 0)}
        return [*effects, session.send(Acknowledge(VersionVector(news)))]

    patches.replace(BatchReceiver, "_take", hasty)


def sent_counts_as_acknowledged(patches: Patches) -> None:
    """Batches sent to a peer count as durable there."""
    pump = BatchSender.pump

    def trusting(self: BatchSender, session: PeerSession) -> list[Effect]:
        effects = pump(self, session)
        told = {self.host.replica_id: session.own_sent}
        if session.replica and session.own_sent:
            self.host.acknowledge(session.replica, told, session.received_us)
        return effects

    patches.replace(BatchSender, "pump", trusting)


# ------------------------------------------------------------------ asking


def requests_are_never_repeated(patches: Patches) -> None:
    """A request stays outstanding after its stream has broken."""
    patches.replace(Requests, "cancel", lambda self, session, origin=None: None)
    update = Requests._update

    def patient(self: Requests, gap: Any, received: int, now_us: int) -> None:
        gap.deadline_us = 1 << 62
        update(self, gap, received, now_us)

    patches.replace(Requests, "_update", patient)


def later_batches_put_off_requests(patches: Patches) -> None:
    """A gap is requested only after a pause of its origin."""
    notice = Requests.notice

    def put_off(self: Requests, vector: Any, have: Any, now_us: int) -> None:
        notice(self, vector, have, now_us)
        for gap in map(self._gaps.get, vector):
            if gap is not None:
                gap.moved_us = now_us

    patches.replace(Requests, "notice", put_off)
    patches.replace(Requests, "lost", put_off)


def forwards_nothing(patches: Patches) -> None:
    """Deltas are not forwarded, and missing ranges are requested only from their origin."""
    ask = Requests._request_range

    def of_the_origin(
        self: Requests, plan: Any, sessions: list[PeerSession], origin: int, *rest: Any
    ) -> None:
        ask(self, plan, [s for s in sessions if s.replica == origin], origin, *rest)

    patches.replace(Requests, "_request_range", of_the_origin)
    patches.replace(BroadcastTree, "batches_to_forward", lambda self, batches: {})


def never_requests_dropped_batches_again(patches: Patches) -> None:
    """A batch that the inbox had no room for is never requested again."""
    take = BatchReceiver._take

    def marked(self: BatchReceiver, session: PeerSession, data: bytes, now_us: int) -> list[Effect]:
        header = self.host.decode(data).header
        effects = take(self, session, data, now_us)
        self.arriving.join({header.replica: header.last})
        return effects

    patches.replace(BatchReceiver, "_take", marked)


def gaps_are_ignored(patches: Patches) -> None:
    """A peer whose log begins later is asked for the same range again."""

    def deaf(self: Sync, session: PeerSession, message: Gap, now_us: int) -> list[Effect]:
        return []

    patches.replace(Sync, "_gap", deaf)


# ------------------------------------------------------------------ bounds


def credit_is_never_returned(patches: Patches) -> None:
    """A peer gets no new credit for the bytes that it has sent."""
    patches.replace(PeerSession, "grant", lambda self, at_once=False: 0)


def batches_are_joined_without_memory(patches: Patches) -> None:
    """A node whose memory is short goes on to take batches."""
    patches.replace(BatchReceiver, "pause", lambda self: None)


def inbox_has_no_bound(patches: Patches) -> None:
    """The inbox keeps any number of early batches."""
    offer = Inbox.offer

    def greedy(self: Inbox, *arguments: Any, **expected: bool) -> OfferResult:
        self._limit = self._limit_bytes = 1 << 60
        return offer(self, *arguments, **expected)

    patches.replace(Inbox, "offer", greedy)


def queue_has_no_bound(patches: Patches) -> None:
    """The queue accepts any number of transactions."""
    patches.replace(replica, "is_full", lambda queue, waiting, transaction, limits: False)


class _Fits(int):
    """A checksum that equals every other one."""

    def __ne__(self, other: object) -> bool:
        return False

    __hash__ = int.__hash__


def takes_frames_unchecked(patches: Patches) -> None:
    """Records and frames are accepted with a wrong checksum."""

    def fitting(payload: bytes) -> int:
        return _Fits(crc32(payload))

    crc32 = patches.replace(framing, "crc32", fitting)
    patches.replace(_Checked, "open", lambda self, number, closed, _: closed[: -self.overhead])


# ------------------------------------------------------------------ forks


def hash_chain_is_not_checked(patches: Patches) -> None:
    """A batch is joined although it does not continue the joined history."""
    offer, following = Inbox.offer, Inbox._next

    def chained(batch: Batch, tips: Any) -> Batch:
        tip = tips.get(batch.header.replica)
        if tip is None or tip[0] != batch.header.first - 1:
            return batch
        return replace(batch, header=replace(batch.header, previous_hash=tip[1]))

    def trusting(
        self: Inbox, batch: Batch, vector: Any, tips: Any, *, expected: bool
    ) -> OfferResult:
        if batch.header.first <= vector.get(batch.header.replica, 0):
            return OfferResult.DUPLICATE
        return offer(self, chained(batch, tips), vector, tips, expected=expected)

    def next_one(self: Inbox, origin: int, vector: VersionVector, tips: Any) -> Batch | None:
        waiting = self._waiting.get(origin, {})
        for first, batch in waiting.items():
            waiting[first] = chained(batch, tips)
        return following(self, origin, vector, tips)

    patches.replace(Inbox, "offer", trusting)
    patches.replace(Inbox, "_next", next_one)


# ------------------------------------------------------------------ transfers


def snapshot_brings_back_what_was_removed(patches: Patches) -> None:
    """Joining a snapshot adds its entries even if they were removed here."""

    def union(
        mine: Slot | None, theirs: Slot | None, _: Any, __: Any, added: list[int], removed: Any
    ) -> Slot | None:
        held = {entry[0] for entry in as_siblings(mine)}
        fresh = [entry for entry in as_siblings(theirs) if entry[0] not in held]
        added += [entry[0] for entry in fresh]
        return as_slot([*as_siblings(mine), *fresh]) if fresh else None

    patches.replace(merge_states, "_join_slots", union)


def snapshot_replaces_what_was_written_since(patches: Patches) -> None:
    """Joining a snapshot drops entries that its sender had not joined."""
    join_slots = merge_states._join_slots

    def overwrite(mine: Any, theirs: Any, my_vector: Any, _: Any, *rest: Any) -> Slot | None:
        return join_slots(mine, theirs, my_vector, _KnowsAll(), *rest)

    patches.replace(merge_states, "_join_slots", overwrite)


class _KnowsAll(VersionVector):
    def covers(self, dot: int) -> bool:
        return True


def snapshot_claims_more_than_it_holds(patches: Patches) -> None:
    """A snapshot lacks its last chunk, but names the whole vector."""

    def short(state: Any, **options: Any) -> Iterator[bytes]:
        chunks = list(encode_chunks(state, **options))
        yield from chunks[:-1]

    encode_chunks = patches.replace(snapshot_send, "encode_chunks", short)
    changed = patches.replace(
        snapshot_send, "replace", lambda header, digest=None, **rest: changed(header, **rest)
    )


def snapshot_lacks_the_writers_region(patches: Patches) -> None:
    """The entries of a snapshot lack the region of their writer."""

    def nowhere(replica: int, order: int, physical_us: int, author: str, _: str, *rest: Any) -> Any:
        return stamp(replica, order, physical_us, author, "", *rest)

    stamp = patches.replace(chunks, "Stamp", nowhere)


def difference_ignores_what_came_since(patches: Patches) -> None:
    """A difference does not account for entries that arrived here since the comparison."""
    patches.replace(install_snapshot, "late_dots", lambda local, bounds, late: iter(()))


# ------------------------------------------------------------------ repair


def takes_absence_for_evidence(patches: Patches) -> None:
    """A repair drops entries that the peer lacks, without the batch that superseded them."""
    found = Repair.found

    def credulous(self: Repair, session: PeerSession, message: Any, now_us: int) -> list[Effect]:
        led = self._led
        absent = set() if led is None else led.surplus
        with Patches().undoing() as once:
            once.replace(Repair, "_superseded", lambda repair, evidence, vector: absent)
            return found(self, session, message, now_us)

    patches.replace(Repair, "found", credulous)


# ------------------------------------------------------------------ thin links


def only_whole_frames_end_a_silence(patches: Patches) -> None:
    """A frame is one sealed record, and its bytes count only when the last one has arrived."""
    receive = SealedConnection.receive
    patches.replace(SealedConnection, "send", lambda self, send, _: self.seal.seal(send.frame))
    patches.replace(SealedConnection, "receive", lambda self, data: (receive(self, data)[0], 0))


def requests_ignore_arriving_bytes(patches: Patches) -> None:
    """A gap is requested from another peer while its batches are crossing the link."""
    patches.replace(PeerSession, "patient", lambda self, deadline_us, silence_us: deadline_us)


def broken_frames_begin_again(patches: Patches) -> None:
    """The beginning of a large frame is dropped with its connection."""
    patches.replace(BrokenFrames, "named", lambda self: ())
