"""Mutations of store, recovery and replica ids. See ``vocabulary``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from crdtmem.replication import handshake
from crdtmem.runtime import checkpoints, maintenance, recovery
from crdtmem.runtime.executor import Executor
from crdtmem.store import memory
from crdtmem.store.base import KIND_BATCH, LogRecord
from crdtmem.store.engine import StoreEngine
from crdtmem.store.identity_check import FRESH, BootState, IdentityVerdict
from crdtmem.store.memory import MemoryStore
from tests.simulations.planted.vocabulary import Patches

# ------------------------------------------------------------------ durability


def every_other_fsync_is_skipped(patches: Patches) -> None:
    """Every other commit returns without writing; the next one writes both."""
    sync = MemoryStore.sync
    turns: dict[int, int] = {}

    def lazy(self: MemoryStore) -> None:
        self._require_writable()
        inode = self.disk.inode
        turns[inode] = turns.get(inode, 0) + 1
        if turns[inode] % 2 or turns[inode] < 10:
            sync(self)

    patches.replace(MemoryStore, "sync", lazy)


def recovers_without_the_last_batch(patches: Patches) -> None:
    """Recovery leaves out the last record of the log."""
    replay = MemoryStore.replay

    def short(self: MemoryStore, *, after_ordinal: int) -> Iterator[LogRecord]:
        records = list(replay(self, after_ordinal=after_ordinal))
        if records and records[-1].kind == KIND_BATCH:
            del records[-1]
        yield from records

    patches.replace(MemoryStore, "replay", short)


def recovers_without_the_checkpoint(patches: Patches) -> None:
    """Recovery leaves out the checkpoint's last chunk."""
    held: list[Any] = []

    def late(replica: Any, chunk: bytes, *more: Any) -> tuple[int, int]:
        # Each chunk is loaded when the next one arrives, so the last one never is.
        sizes = 0, 0
        if held and held[0] is replica:
            sizes = load(replica, held[1], b"", more[-1])
        held[:] = [replica, chunk]
        return sizes

    load = patches.replace(recovery, "load_summarized", late)


def checkpoint_beside_a_flight(patches: Patches) -> None:
    """A checkpoint begins during a commit that lies below its position, but is not in it."""
    grant = Executor._grant

    def at_once(self: Executor) -> None:
        flying, self._flying = self._flying, False
        try:
            grant(self)
        finally:
            self._flying = flying

    patches.replace(Executor, "_grant", at_once)


def checkpoint_position_noted_at_the_end(patches: Patches) -> None:
    """A checkpoint claims to contain records that were written after its start."""
    patches.replace(checkpoints, "_carry", lambda store, writer, after, through: through)


def cuts_the_log_above_the_checkpoint(patches: Patches) -> None:
    """Cutting the sync log deletes batches that no checkpoint contains."""

    def cut(self: MemoryStore, replica: int, below_sequence: int, **_: bool) -> int:
        disk = self.disk
        floors = disk.floors.get(replica, (0, 0))
        disk.floors[replica] = (max(below_sequence, floors[0]), floors[1])
        disk.delete_batches(replica, below_sequence)
        return below_sequence

    patches.replace(StoreEngine, "cut_sync_log", cut)


# ------------------------------------------------------------------ identity


def continues_its_id_after_a_restore(patches: Patches) -> None:
    """A replaced or restored store continues under its old replica id."""

    def trusting(state: BootState, *rest: Any) -> IdentityVerdict:
        verdict: IdentityVerdict = judge(state, *rest)
        return verdict if verdict.reason == FRESH else IdentityVerdict()

    judge = patches.replace(memory, "judge", trusting)


def continues_its_id_after_a_torn_tail(patches: Patches) -> None:
    """A store whose log had to be cut continues under its replica id."""
    boot = MemoryStore._boot

    def trusting(self: MemoryStore, here: Any, reason: str) -> None:
        boot(self, here, "" if "checksums" in reason else reason)
        if "checksums" in reason:
            self.boot = replace(self.boot, continuous=True, reason="")

    patches.replace(MemoryStore, "_boot", trusting)


def ignores_another_history_of_its_id(patches: Patches) -> None:
    """Two peers with different histories of one replica id do not detect the fork."""
    patches.replace(handshake, "_forked", lambda host, hello: (None, []))
    patches.replace(handshake, "_is_lesser_copy", lambda mine, theirs: False)


def ignores_the_quarantine(patches: Patches) -> None:
    """When an id is retired, deltas beyond the cuts stay in the log and are joined again."""
    patches.replace(recovery, "set_aside", lambda store, retirement: None)


def forgets_the_verdict(patches: Patches) -> None:
    """A retired replica id is used again after the next start."""
    patches.replace(maintenance, "_note_verdict", lambda *what, **named: None)
