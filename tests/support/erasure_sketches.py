"""Builds erasures, logs and engines directly, for tests of a single rule of erasure."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from crdtmem.crdt.codec import pack
from crdtmem.crdt.features import FEATURES
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.placement import Placement
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.snapshot import encode_chunks
from crdtmem.crdt.subjects import ERASURE, SEEN, place_hash, record_value
from crdtmem.replica.subjects.erased import ErasedSubjects
from crdtmem.store.base import KIND_MARKER, LogRecord
from tests.support.kernel_node import KernelNode
from tests.support.sketches import SPACE, entry, segment

ANN = {"s": ("ann",)}
DROP = Placement({(): 0, SPACE: 1}).as_value(), 0
"""The field ``keeps`` of an erasure that gives ``SPACE`` to another shard."""
FORMS = "batches", "fetched", "chunks"


def record(*places: Any, authors: Any = (), **fields: Any) -> dict[str, Any]:
    """Return the record of ann's erasure, with places in ``SPACE``."""
    hashes = [place_hash(b"secret", SPACE, *place) for place in places]
    return record_value(b"secret", "ann", hashes, "asked", "dpo", 100, authors) | fields


def note(erased: ErasedSubjects, replica: int, sequence: int, key: str, value: Any = True) -> None:
    """Note a register of the erasures' space."""
    erased.note(segment("register", entry(replica, sequence, value), key, space=ERASURES_SPACE))


def erased_ann(*places: Any, seen_at: int = 0, **fields: Any) -> ErasedSubjects:
    """Return the erasure ``e`` at the dot 9:1, which replica 1 has seen at a sequence or never."""
    erased = ErasedSubjects(1, DEFAULT_LIMITS)
    note(erased, 9, 1, ERASURE + "e", record(*places, **fields))
    if seen_at:
        note(erased, 1, seen_at, f"{SEEN}e {1:016x}")
    return erased


def marker(*parts: Any) -> LogRecord:
    """Return a log record with a part of a snapshot."""
    return replace(LogRecord.of(0, 0, 0, pack((1, *parts))), kind=KIND_MARKER)


def records_of(node: KernelNode, form: str = "batches") -> list[LogRecord]:
    """Return a node's writes as log records, in one of ``FORMS``."""
    if form == "chunks":
        return [marker("chunk", chunk) for chunk in encode_chunks(node.replica.state)]
    if form == "fetched":
        return [marker("batch", one.data) for one in node.log]
    return [
        LogRecord.of(one.header.replica, one.header.first, one.header.last, one.data)
        for one in node.log
    ]


def store_with(*records: LogRecord) -> Any:
    """Return the reading side of a store whose log has these records."""
    log = [replace(one, ordinal=ordinal) for ordinal, one in enumerate(records, 1)]
    return SimpleNamespace(
        replay=lambda after_ordinal: log[after_ordinal:],
        read_ordinals=lambda ordinals: [log[ordinal - 1] for ordinal in ordinals],
    )


def executor_of(node: KernelNode, *members: int) -> Any:
    """Return an executor at the time 7, whose engine commits to a node at once."""

    def submit(_: None, transaction: Any, now_us: int) -> None:
        assert now_us == 7
        node.commit(transaction)

    own = node.replica.identity.replica
    epoch = SimpleNamespace(
        own=own,
        members=set(members),
        present=set(members),
        away=set(),
        is_member=True,
        records=dict.fromkeys(members, SimpleNamespace(features=FEATURES, is_short_lived=False)),
        name_of="n{}".format,
        name_or_id="n{}".format,
        lowest_live_member=lambda: min(members),
    )
    engine = SimpleNamespace(
        replica=node.replica,
        state=node.replica.state,
        epoch=epoch,
        replica_id=own,
        cluster_id=9,
        limits=DEFAULT_LIMITS,
        submit=submit,
    )
    return SimpleNamespace(
        engine=engine,
        broken=None,
        closed=False,
        steady_us=lambda: 7,
        date_us=lambda: 7,
        attempt=lambda call: call(),
    )
