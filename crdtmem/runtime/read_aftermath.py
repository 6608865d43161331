"""Reads the log from the cuts of a rescue on, in slices: see ``membership.aftermath``.

Most rescues hold neither an answer nor an addition that a removal can beat, and read nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import islice
from typing import Final

from crdtmem.crdt.batch import decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.membership.aftermath import Aftermath
from crdtmem.membership.reconstruct_operations import answered_by, is_beatable
from crdtmem.membership.rescue import LostTransaction
from crdtmem.runtime.executor import Executor, InStore, Procedure
from crdtmem.store import Store
from crdtmem.store.base import KIND_BATCH

_SLICE_RECORDS: Final = 200


class AftermathReader:
    """Keeps the ``aftermath`` of some origins' cuts up to date, for some lost transactions."""

    def __init__(self, cuts: Iterable[tuple[int, int]], lost: Iterable[LostTransaction]) -> None:
        self._cuts = list(cuts)
        self._after: int | None = None
        spots = {delta.spot for one in lost for delta in one.deltas() if is_beatable(delta)}
        self.aftermath = Aftermath(frozenset(spots))

    def catch_up(self, executor: Executor, lost: LostTransaction) -> Procedure[None]:
        """Read to the end of the log, if a transaction needs that. Raises ``StoreError``s."""
        if any(is_beatable(delta) or answered_by(delta) for delta in lost.deltas()):
            while (yield InStore(partial(self._step, executor.store))):
                pass

    def _step(self, store: Store) -> bool:
        """Read the next slice; return whether there may be more."""
        if self._after is None:
            self._after = min([self._ordinal_at(store, *cut) for cut in self._cuts], default=0)
        records = list(islice(store.replay(after_ordinal=self._after), _SLICE_RECORDS))
        for record in records:
            self._after = record.ordinal
            if record.kind == KIND_BATCH:
                self.aftermath.note(decode_batch(record.data, known_fields=NESTED, from_log=True))
            else:
                self.aftermath.is_complete = False
        return len(records) == _SLICE_RECORDS

    def _ordinal_at(self, store: Store, origin: int, cut: int) -> int:
        """Return the ordinal of the batch that ends at a cut; else 0, for the whole log."""
        held = store.read_held(origin, cut, cut, limit_bytes=1) if cut else []
        self.aftermath.is_complete &= bool(held)
        return held[0].ordinal if held else 0
