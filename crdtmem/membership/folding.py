"""Reads the records of folds, and decides when this member writes another: see ``crdt.folds``.

The oldest member writes them, since it changes least often. Two members that both believe to be
the oldest do no harm: each extends its own folds, and every member can unfold both.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from crdtmem.crdt.entries import as_siblings
from crdtmem.crdt.features import FOLDED_TOKENS
from crdtmem.crdt.folds import FIRST_CUTS, Fold
from crdtmem.crdt.placement import shard_of_replica
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.membership.members import REGISTER, Epoch, replica_text
from crdtmem.replica.transaction import Operation

FOLD_PREFIX: Final = "fold:"
"""The key prefix, before the number of cuts and the writer. So a fold sorts after its base."""

_LEAST_CUTS: Final = 4
_MOST_CUTS: Final = 1_000
"""The cuts that one record adds."""


class Folding:
    """Keeps ``State.folds`` up to date."""

    def __init__(self, epoch: Epoch) -> None:
        self._epoch = epoch
        self._written_size = 0

    def react(self, state: State, *, may_write: bool) -> list[Operation]:
        """Read new folds after a change of the system space; return the record that is due."""
        epoch, folds = self._epoch, state.folds
        table = state.find(SYSTEM_SPACE, REGISTER)
        if table is None or len(state.vector) < FIRST_CUTS:
            return []
        folds.is_shared = self._is_shared
        folds.is_enabled = not epoch.lacking([FOLDED_TOKENS])
        keys = sorted([key for key in table.slots if key.startswith(FOLD_PREFIX)])
        entries = [entry for key in keys for entry in as_siblings(table.slots[key])]
        new = [Fold.from_value(dot, value) for dot, value, _ in entries if dot not in folds]
        folds.add(filter(None, new))
        ages = [(epoch.records[one].order, one) for one in epoch.members - epoch.leaving]
        is_oldest = bool(ages) and min(ages)[1] == epoch.own
        return self._next_fold(state) if may_write and is_oldest and folds.is_enabled else []

    def _is_shared(self, dot: int) -> bool:
        epoch = self._epoch
        return all(epoch.acknowledged(one).covers(dot) for one in epoch.members - {epoch.own})

    def _next_fold(self, state: State) -> list[Operation]:
        own = self._epoch.own
        base = state.folds.base_for(own)
        folded = state.folds.cuts_of(base)
        unfolded = (
            (replica, cut)
            for replica, cut in self._epoch.settled.items()
            if replica not in folded
            and state.vector.get(replica) == cut
            and shard_of_replica(replica) == shard_of_replica(own)
        )
        cuts = VersionVector(islice(unfolded, _MOST_CUTS))
        size = len(folded) + len(cuts)
        # The last record may not be published yet, and must not be overwritten.
        if size < max(FIRST_CUTS, max(len(folded), self._written_size) + _LEAST_CUTS):
            return []
        self._written_size = size
        key = f"{FOLD_PREFIX}{size:08x}:{replica_text(own)}"
        return [Operation(SYSTEM_SPACE, REGISTER, key, "set", (Fold(0, base, cuts).as_value(),))]
