"""Recovers an engine from a store, and draws a new replica id if the old one is not safe to use.

Recovery loads the newest complete checkpoint and joins the log after it in arrival order, with the
code that joined it first. Joining is idempotent, so a checkpoint may be fuzzy (captured during
writes). A damaged log is quarantined from the first damaged record on; no record is skipped.

After a restore, a copy or a lost log tail, the old id must never be used again. The store's boot
report shows whether it continues without a gap. If not, or if the id was retired (see
``replica_id_change``), a new id is drawn. It is durable, together with its predecessor, before
anything is written under it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from itertools import repeat
from typing import Final

from crdtmem.crdt.batch import REGION_BYTES, BatchHeader, decode_batch
from crdtmem.crdt.codec import check_label, pack, unpack
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.limits import DEFAULT_LIMITS, Limits
from crdtmem.crdt.placement import id_in_shard
from crdtmem.crdt.redaction import is_redacted
from crdtmem.crdt.snapshot import decode_header
from crdtmem.crdt.streams.event import EventGap
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.engine import EXCLUSION, Engine
from crdtmem.errors import ConfigError, MalformedFrame, StoreCorrupt
from crdtmem.membership.durability import ACKNOWLEDGED
from crdtmem.membership.node_info import NodeInfo
from crdtmem.replica.causal_delivery import NO_TIP
from crdtmem.replica.clocks import BELIEVED_TIME
from crdtmem.replica.effects import Alarm
from crdtmem.replica.install_snapshot import Assembler
from crdtmem.replica.replica import Identity
from crdtmem.replica.subjects.eraser import LATE
from crdtmem.replication.session import DEFAULT_SYNC, SyncConfig
from crdtmem.runtime.checkpoint_parts import load_summaries, load_summarized, with_summaries
from crdtmem.runtime.checkpoints import decode_carried
from crdtmem.runtime.compaction import read_compacted
from crdtmem.runtime.deferred_chunks import DAMAGED, DeferredChunks, defer_chunks
from crdtmem.runtime.history_expiry import drop_lost_beginnings, redacted_through
from crdtmem.runtime.process_tuning import without_collections
from crdtmem.runtime.replica_id_change import (
    ACCOUNT,
    LOST,
    RETIRED,
    WHOLE,
    Retirement,
    draw_replica_id,
    encode_account,
    read_lost,
    set_aside,
)
from crdtmem.store import Checkpoint, LogRecord, Store
from crdtmem.store.base import KIND_MARKER
from crdtmem.store.identity_check import FROM_BACKUP
from crdtmem.store.streams.table import EventTable

EARLIER: Final = "earlier ids"
"""The metadata with the former ids of this same store: see ``NodeInfo.earlier_ids``."""

RESTORED: Final = "restored"
"""The metadata that is present if the store was last copied as a backup, and not as a folder."""

SHARD: Final = "shard"
"""The metadata with the shard of the store's replica ids; absent for shard 0."""

_REGION: Final = "region"
"""The metadata with the region that the store was last opened with, or else ``local``."""

_EVENTS_UNCHECKED: Final = "events unchecked"
"""The metadata that is present from a change of the id until ``_recover_events`` has run.

A state loses writes only together with its id, so other starts need not read the table of events.
"""

_EARLIER_MOST: Final = 100
_INSPECTING_BYTES: Final = 64 << 20

_HIGHEST_IDS: Final = 0xFFF << 51
"""Set in the id of a short-lived replica, which then exceeds all but one in 4,096 other ids.

The lowest ids of a region are its gateways, and other regions often cannot reach a pod. Fifty
random bits are left; an id that holds the number of a shard has none to spare.
"""


@without_collections()
def open_engine(
    store: Store,
    *,
    region: str | None = None,
    node: NodeInfo | None = None,
    limits: Limits = DEFAULT_LIMITS,
    sync: SyncConfig = DEFAULT_SYNC,
    draw_id: Callable[[], int] = draw_replica_id,
    packing: Callable[[State], None] | None = None,
    defers: bool = False,
) -> Engine:
    """Recover an engine from a store, under a new replica id if the store is not continuous.

    ``packing`` gives the empty state its allowance and shelf; without it no table is packed. With
    ``defers``, which needs a ``Runtime``, chunks may be read later: see ``deferred_chunks``.
    Without ``region``, the store keeps its last one. Raises ``InvalidValue`` for an invalid name of
    a region, and ``StoreError``s.
    """
    held = store.metadata().get(_REGION, b"local").decode()
    region = held if region is None else region
    check_label(region, "region", REGION_BYTES)
    node = node or NodeInfo()
    is_whole = False
    # Damage leads to a new id and another pass: at most twice, or once more if the log ends among
    # redacted records. A checkpoint that proves damaged takes one pass too, under the same id.
    while not is_whole:
        engine = _identified(store, region, node, limits, sync, draw_id)
        if packing is not None:
            packing(engine.state)
        is_whole = _load(engine, store, defers=defers)
    drop_lost_beginnings(store, engine.replica.state.vector)
    metadata = store.metadata()
    if region != held:
        store.put_metadata({_REGION: region.encode()})
        store.sync()
    if DAMAGED in metadata and defers:
        store.put_metadata({DAMAGED: None})
        store.sync()
    engine.replica.recovered(metadata)
    engine.replica.erased.late_arrivals = int(LATE in metadata)
    engine.membership.lost = read_lost(metadata.get(LOST))
    is_unchecked = _EVENTS_UNCHECKED in metadata
    engine.sync.events.note(_recover_events(store, engine.state.vector, is_unchecked=is_unchecked))
    # Clients may be served before the engine starts.
    engine.epoch.refresh(engine.state)
    is_joining = engine.node.joins and not engine.epoch.is_member
    has_peers = bool(engine.node.peers or is_joining or engine.epoch.members - {engine.replica_id})
    written_us = engine.replica.clock.physical_us
    engine.clocks.recover(metadata.get(BELIEVED_TIME), written_us, has_peers=has_peers)
    try:
        engine.acknowledgements.recover(metadata.get(ACKNOWLEDGED))
    except (ValueError, MalformedFrame) as error:
        words = f"the stored acknowledgements cannot be read, and members send new ones: {error}"
        engine.recovery_alarms.append(Alarm("acknowledgements", words, {}))
    return engine


def _recover_events(store: Store, joined: VersionVector, *, is_unchecked: bool) -> list[EventGap]:
    """Limit the table of events to what ``joined`` covers; return the ranges that streams lack.

    A quarantined snapshot leaves its gaps behind, and the events that were filled into them. Those
    would be read before their causes, and a cursor would pass the earlier events of their writers.
    So they are deleted, and peers send them again. Cursors are vectors, and stay valid. A store
    without peers keeps such events: it may have the only copy, and nothing arrives before them.
    """
    gaps = store.read_events(EventTable.gaps)
    if not is_unchecked and all(joined.dominates(gap.through) for gap in gaps):
        return gaps
    if store.boot.clustered:
        store.change_events(partial(EventTable.remove_beyond, joined=joined))
    store.change_events(partial(EventTable.limit_gaps, joined=joined))
    store.put_metadata({_EVENTS_UNCHECKED: None})
    store.sync()
    return store.read_events(EventTable.gaps)


def _identified(
    store: Store,
    region: str,
    node: NodeInfo,
    limits: Limits,
    sync: SyncConfig,
    draw_id: Callable[[], int],
) -> Engine:
    """Return an empty engine with the store's id, or with a new one that was stored durably."""
    metadata = store.metadata()
    former = stored_replica_id(metadata)
    retired = metadata.get(RETIRED)
    alarms: list[Alarm] = []
    shard = _number(metadata, SHARD) if former else node.shard or 0
    if node.shard not in (None, shard):
        raise ConfigError(
            f"the store belongs to shard {shard}, and shards.number is {node.shard}",
            hint="correct the setting; only `crdtmem shards split` gives data to another shard",
        )
    if former and (store.boot.continuous or node.is_reading_copy) and retired is None:
        replica = former
    else:
        replica = id_in_shard(draw_id(), shard)
        if shard and not former:
            store.put_metadata({SHARD: pack(shard)})
        if node.short_lived and not shard:
            replica |= _HIGHEST_IDS
        retirement = None if retired is None else Retirement.decode(retired)
        written = store.heads().get(former, 0)
        reason, account = store.boot.reason, None
        if retirement is not None:
            written, reason = retirement.vector.get(former, 0), retirement.reason
            summary = set_aside(store, retirement)
            if summary is not None:
                alarms.append(Alarm("set aside", summary, {"cuts": dict(retirement.cuts)}))
            if WHOLE in metadata and not store.boot.is_copy:
                kept = None if written else metadata.get(ACCOUNT)
                account = kept or encode_account(store, former, written)
        _claim(store, metadata, replica, (former, written), account)
        if former:
            words = f"replica {former:016x} continues as {replica:016x}: {reason}"
            alarms.append(Alarm("new identity", words, {"replica": replica, "former": former}))
        metadata = store.metadata()
    known = replace(
        node,
        boot=store.boot.boot,
        clustered=store.boot.clustered,
        has_original=store.boot.has_original,
        excluded=EXCLUSION in metadata,
        earlier_ids=_earlier_ids(metadata),
        account=metadata.get(ACCOUNT),
        predecessor=_number(metadata, "predecessor") or None,
        predecessor_last=_number(metadata, "predecessor_last"),
    )
    engine = Engine(Identity(replica, region), limits, known, sync)
    engine.recovery_alarms += alarms
    if replica != former and retired is None and store.boot.is_copy:
        engine.copied_from = former
    return engine


def stored_replica_id(metadata: Mapping[str, bytes]) -> int:
    """Return the replica id in a store's metadata, 0 if the store has never been opened."""
    return _number(metadata, "replica")


def _number(metadata: Mapping[str, bytes], name: str) -> int:
    """Return a number from the metadata, 0 if it is absent."""
    packed = metadata.get(name)
    return 0 if packed is None else int(unpack(packed) or 0)


def _earlier_ids(metadata: Mapping[str, bytes]) -> tuple[int, ...]:
    """Return the replica ids that this store has used before."""
    packed = metadata.get(EARLIER)
    return () if packed is None else tuple(map(int, unpack(packed)))


def _claim(
    store: Store,
    metadata: Mapping[str, bytes],
    replica: int,
    ended: tuple[int, int],
    account: bytes | None,
) -> None:
    """Store a new id and its predecessor durably, in one transaction.

    ``ended`` is the former id with its last sequence. One that wrote nothing is skipped: its own
    predecessor stays, so that the chain leads to the ids that have deltas. The ``account`` is
    kept only until a new id has written: that id may spend the rights which the account returns,
    so they must not be returned again.
    """
    former, written = ended
    # The stored acknowledgements refer to the state published under the former id.
    items: dict[str, bytes | None] = {"replica": pack(replica), ACCOUNT: account}
    items |= dict.fromkeys((RETIRED, WHOLE, ACKNOWLEDGED, EXCLUSION))
    kept = () if store.boot.is_copy else (*_earlier_ids(metadata), former)
    items[EARLIER] = pack(kept[-_EARLIER_MOST:])
    if former:
        items[_EVENTS_UNCHECKED] = b""
    if store.boot.is_copy:
        items[RESTORED] = b"" if store.boot.reason.startswith(FROM_BACKUP) else None
    if former and (written or not _number(metadata, "predecessor")):
        items |= {"predecessor": pack(former), "predecessor_last": pack(written)}
    store.put_metadata(items)
    store.claim_identity()
    store.sync()


def _load(engine: Engine, store: Store, *, defers: bool) -> bool:
    """Join the content of the store; return ``False`` if a damaged part was put aside."""
    try:
        _join(engine, store, defers=defers)
    except StoreCorrupt as damage:
        if "ordinal" not in damage.details:
            if damage.details.get("is_replaceable"):
                # The store now offers the checkpoint before, and the log since then.
                return False
            raise
        # Peers send the quarantined records again.
        store.quarantine_after(damage.details["ordinal"] - 1, str(damage))
        return False
    return True


def _join(engine: Engine, store: Store, *, summaries: bool = True, defers: bool = False) -> None:
    """Join the newest complete checkpoint and the log after it; raises ``StoreCorrupt``."""
    checkpoint = store.checkpoint()
    after = 0
    if checkpoint is not None:
        deferred = defer_chunks(store, checkpoint, engine.state) if defers else None
        _load_checkpoint(engine, checkpoint, deferred, summaries=summaries)
        after = checkpoint.after_ordinal
    replay = _Replay(engine)
    redacted = last = 0
    for record in store.replay(after_ordinal=after):
        last = record.ordinal
        engine.replayed_bytes += len(record.data)
        engine.replayed_records += 1
        try:
            replay.join(record.kind, record.data, record)
        except MalformedFrame as error:
            raise StoreCorrupt(
                f"record {record.ordinal} of the log does not decode: {error}",
                hint="a newer version may have written it; otherwise restore a backup",
                ordinal=record.ordinal,
            ) from error
        if replay.met_redacted and not redacted:
            redacted = last
    engine.replayed_transactions = replay.transactions
    if redacted and last < max(redacted_through(store), read_compacted(store).ordinal):
        raise StoreCorrupt(
            f"the log ends among redacted records, from {redacted} on",
            hint="peers send the missing records again; without peers, restore a backup",
            ordinal=redacted,
        )


def _load_checkpoint(
    engine: Engine, checkpoint: Checkpoint, deferred: DeferredChunks | None, *, summaries: bool
) -> None:
    """Load the chunks of a checkpoint, and join the log records that it carries."""
    engine.load_header(decode_header(checkpoint.header))
    replay = _Replay(engine)
    packing = engine.state.packing
    if next(checkpoint.summaries(), None) is not None:
        # Some tables were packed, so those before the first of them are not decoded either.
        packing.expected_bytes = packing.allowance_bytes or 0
    parts = with_summaries(checkpoint)
    if deferred is not None:
        parts = zip(load_summaries(engine, checkpoint, deferred), repeat(b""))
    for part, summary in parts:
        carried = decode_carried(part)
        if carried is None:
            loaded = load_summarized(engine.replica, part, summary if summaries else b"", parts)
            engine.loaded_bytes += loaded[0]
            engine.summarized_bytes += loaded[1]
            continue
        engine.loaded_bytes += len(part)
        for kind, data in carried:
            replay.join(kind, data)


class _Replay:
    """Joins log records in arrival order."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._assembler = Assembler(engine.replica.state)
        self.transactions = 0
        self._met_redacted = False
        # The last record of each replica.
        self._latest: dict[int, int] = {}

    @property
    def met_redacted(self) -> bool:
        """Whether any record was redacted: see ``redacted_through``."""
        return self._met_redacted or self._assembler.met_redacted

    def join(self, kind: int, data: bytes, record: LogRecord | None = None) -> None:
        """Join the data of a record, which may be carried by a checkpoint.

        Raises ``MalformedFrame``, and ``StoreCorrupt`` if the log has lost what comes before.
        """
        engine, replica = self._engine, self._engine.replica
        if kind == KIND_MARKER:
            installation = self._assembler.feed(data)
            if installation is not None:
                engine.retries.note_snapshot(installation, replica.state)
                replica.recover_installation(installation)
            return
        batch = decode_batch(data, known_fields=NESTED, from_log=True)
        if record is not None:
            self._require_batch_in_sequence(record, batch.header)
        self.transactions += len(batch.transactions)
        self._met_redacted |= is_redacted(data)
        engine.retries.note([batch], replica.state)
        replica.recover_batch(batch)
        engine.epoch.note_batch(batch.header)

    def _require_batch_in_sequence(self, record: LogRecord, header: BatchHeader) -> None:
        """Raise ``StoreCorrupt`` unless a batch continues the previous batch of its replica.

        It did when it was first joined, so a mismatch means that the log has changed since.
        """
        replica, ordinal = self._engine.replica, record.ordinal
        joined = replica.state.vector.get(header.replica, 0)
        last, digest = replica.tips.get(header.replica, NO_TIP)
        problem = ""
        if (record.replica, record.last_sequence) != (header.replica, header.last):
            problem = "holds another batch than it says"
        elif header.first > joined + 1:
            problem = f"follows a batch that is missing, after sequence {joined}"
        elif header.first == last + 1 and header.previous_hash != digest:
            ordinal = self._latest.get(header.replica, ordinal)
            problem = "was replaced: the next batch is not chained to it"
        if problem:
            raise StoreCorrupt(
                f"record {ordinal} of the log {problem}",
                hint="run `crdtmem verify`; peers or a backup still hold the batch",
                ordinal=ordinal,
            )
        self._latest[header.replica] = ordinal


def pack_in_memory(state: State) -> None:
    """Bound the unpacked tables of a state that is only inspected; a value for ``packing``."""
    state.packing.allowance_bytes = _INSPECTING_BYTES


def rederive(
    store: Store, packing: Callable[[State], None] | None = None, *, summaries: bool = False
) -> State:
    """Return a new state, derived from the store's checkpoint and log.

    The stored summaries were copied from memory, so they count only with ``summaries``. ``packing``
    is that of ``open_engine``. Changes neither store nor engine; raises ``StoreCorrupt`` for a
    damaged store.
    """
    return inspect_engine(store, packing, summaries=summaries).state


def inspect_engine(
    store: Store, packing: Callable[[State], None] | None = None, *, summaries: bool = False
) -> Engine:
    """Return an engine with the store's id and the state of ``rederive``, to inspect it."""
    engine = Engine(Identity(stored_replica_id(store.metadata()) or 1, ""))
    if packing is not None:
        packing(engine.state)
    _join(engine, store, summaries=summaries)
    engine.replica.recovered({})
    return engine
