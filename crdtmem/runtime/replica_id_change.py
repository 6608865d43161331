"""Retirement: quarantines the records that are no longer valid when a replica id is retired.

An evicted replica, or one whose store was an old copy, holds its own writes beyond the cut, and
batches of other replicas that depend on them. They must not be joined any more, but kept for
rescue.

First the ``Retirement`` is stored durably, as metadata. The next opening of the store finds it and
surveys the log from the first record. A batch stays if it lies within the cuts, continues its
replica's remaining batches, and all its dependencies stay. A snapshot stays if it lies within the
cuts and is no difference to a removed state. Everything else is moved to the quarantine.
Checkpoints are dropped first: they are fuzzy and may hold later writes than their vector says.

The survey of a partly cleared log gives the same result, so a crash at any step is harmless. The
metadata is removed in the transaction that stores the new id. If the log has no beginning, nothing
stays, and the state is fetched from peers.

``LOST`` records the ends of the histories that were given up, for all later ids of the store. A
peer may send such a history back. ``engine`` then refuses states that continue another history,
because a state does not show where the two diverge.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Final

from crdtmem.coordination.stranded import account_of
from crdtmem.crdt.batch import BatchHeader, Tips, decode_batch, hash_of
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.redaction import is_redacted
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame, StoreCorrupt
from crdtmem.replica.install_snapshot import Assembler, Installation, Kind
from crdtmem.store import Store
from crdtmem.store.base import KIND_BATCH, KIND_MARKER, LogRecord

RETIRED: Final = "retired"
"""The metadata with the ``Retirement``, until a new id is stored."""

LOST: Final = "lost histories"
"""The metadata with the tips of the histories that were given up."""

WHOLE: Final = "retired whole"
"""The metadata that is present with ``RETIRED`` if no other store has written under the id."""

ACCOUNT: Final = "account"
"""The metadata with what the former id wrote to bounded counters: see ``coordination.stranded``."""

_LOST_MOST: Final = 1_000


def draw_replica_id(random_bits: Callable[[int], int] = secrets.randbits) -> int:
    """Return a new replica id of 63 random bits, never 0."""
    return random_bits(63) | 1


@dataclass(slots=True, unsafe_hash=True)
class Retirement:
    """The reason to retire an id, the last valid sequence per replica, and the joined vector."""

    reason: str
    cuts: Mapping[int, int]
    vector: VersionVector

    def encode(self) -> bytes:
        """Encode the retirement as the value of the metadata ``RETIRED``."""
        return pack((self.reason, sorted(self.cuts.items()), self.vector.flat()))

    @classmethod
    def decode(cls, data: bytes) -> Retirement:
        """Decode the result of ``encode``. Raises ``StoreCorrupt``."""
        try:
            reason, cuts, vector = unpack(data)
            return cls(str(reason), dict(cuts), VersionVector.from_flat(vector))
        except (MalformedFrame, TypeError, ValueError) as error:
            raise StoreCorrupt(
                f"the verdict on this store's replica id cannot be read: {error}",
                hint="restore a backup, or start on an empty path and refetch from peers",
            ) from error

    @property
    def is_beyond(self) -> bool:
        """Whether any joined delta lies beyond the cuts."""
        return any(self.vector.get(replica, 0) > last for replica, last in self.cuts.items())


def add_lost(packed: bytes | None, cuts: Mapping[int, int], tips: Tips) -> bytes:
    """Return ``LOST`` with the tips that lie beyond the cuts added; the latest 1,000 are kept."""
    lost = dict(read_lost(packed))
    for replica in cuts.keys() & tips.keys():
        if tips[replica][0] > cuts[replica]:
            lost.pop(replica, None)
            lost[replica] = tips[replica]
    kept = islice(lost.items(), max(0, len(lost) - _LOST_MOST), None)
    return pack([(replica, *tip) for replica, tip in kept])


def read_lost(packed: bytes | None) -> Tips:
    """Decode ``LOST``: the tips of the given-up histories by replica. Raises ``StoreCorrupt``."""
    try:
        listed = () if packed is None else unpack(packed)
        return {int(replica): (int(last), bytes(hashed)) for replica, last, hashed in listed}
    except (MalformedFrame, TypeError, ValueError) as error:
        raise StoreCorrupt(
            f"the histories that this store gave up cannot be read: {error}",
            hint="restore a backup, or start on an empty path and refetch from peers",
        ) from error


def set_aside(store: Store, retirement: Retirement) -> str | None:
    """Quarantine the invalid records of a retired store; return a summary, ``None`` if all stay.

    May be repeated after a crash at any step. Raises ``StoreError``s.
    """
    if not retirement.is_beyond:
        return None
    _discard_kept(store, retirement.cuts)
    store.drop_checkpoints()
    survey = _Survey(retirement.cuts)
    survey.walk(store)
    moved = 0
    if survey.cut_from is not None:
        moved += store.quarantine_after(survey.cut_from - 1, retirement.reason)
    for replica, head in store.heads().items():
        valid = survey.vector.get(replica, 0)
        if head > valid:
            moved += store.divert(replica, valid)
    report = f"{moved} records were quarantined: 'crdtmem rescue' lists them and writes them again"
    if not survey.vector:
        report += "; no record of the log is valid, so the state is fetched again from peers"
    return report


def _discard_kept(store: Store, cuts: Mapping[int, int]) -> None:
    """Delete the kept batches within the cuts: a rescue would list each of them as unclear.

    Those beyond a cut stay, since they hold live values that no other member has.
    """
    if store.checkpoint() is None:
        # An earlier attempt has done this, and dropped the checkpoints.
        return
    sync, history = store.floors(), store.history_floors()
    for replica, cut in cuts.items():
        end = min(cut, sync.get(replica, 1) - 1, history.get(replica, 1) - 1)
        while kept := [
            record.ordinal
            for record in store.read_held(replica, 1, end, limit_bytes=1 << 20)
            if record.last_sequence <= end
        ]:
            store.discard(kept)


def encode_account(store: Store, replica: int, last: int) -> bytes:
    """Return the value of ``ACCOUNT``: a retired id's quarantined writes to bounded counters.

    ``last`` is the last sequence that the id wrote. Call it after ``set_aside``.
    """
    whole = (
        decode_batch(record.data, known_fields=NESTED, from_log=True)
        for record in store.quarantined()
        if (record.kind, record.replica) == (KIND_BATCH, replica)
        and not is_redacted(record.data)
        and hash_of(record.data) == record.digest
    )
    return account_of(replica, last, whole).encode()


class _Survey:
    """Finds the records that may stay: up to ``vector``, and before the ordinal ``cut_from``."""

    def __init__(self, cuts: Mapping[int, int]) -> None:
        self.vector = VersionVector()
        self.cut_from: int | None = None
        self._cuts = cuts
        self._assembler = Assembler(None)
        self._installing_from: int | None = None

    def walk(self, store: Store) -> None:
        """Examine all records, up to the first damaged one."""
        try:
            for record in store.replay(after_ordinal=0):
                try:
                    stays = self._examine(record)
                except MalformedFrame:
                    self.cut_from = record.ordinal
                    return
                if not stays:
                    self.cut_from = self._installing_from
                    return
        except StoreCorrupt as damage:
            self.cut_from = damage.details["ordinal"]

    def _examine(self, record: LogRecord) -> bool:
        """Add a record to the vector if it may stay; return ``False`` for an invalid snapshot."""
        if record.kind != KIND_MARKER:
            header = decode_batch(record.data, known_fields=NESTED).header
            if self._may_stay(header):
                self.vector[header.replica] = header.last
            return True
        if self._installing_from is None:
            self._installing_from = record.ordinal
        installation = self._assembler.feed(record.data)
        if self._assembler.met_redacted:
            # Redacted markers lead to a correct state only together with all later records.
            return False
        if installation is None:
            return True
        if not self._may_install(installation):
            return False
        self._installing_from = None
        self.vector = installation.vector(self.vector)
        return True

    def _may_stay(self, header: BatchHeader) -> bool:
        """Return whether a batch is within the cuts and continues the remaining ones."""
        vector, replica = self.vector, header.replica
        return (
            header.last <= self._cuts.get(replica, header.last)
            and header.first == vector.get(replica, 0) + 1
            and vector.dominates(header.dependencies)
        )

    def _may_install(self, installation: Installation) -> bool:
        """Return whether a snapshot is within the cuts and based on remaining records."""
        if installation.kind is Kind.CORRECTION:
            return True
        covered = installation.header.vector
        if any(covered.get(replica, 0) > last for replica, last in self._cuts.items()):
            return False
        return installation.kind is Kind.WHOLE or self.vector.dominates(installation.base)
