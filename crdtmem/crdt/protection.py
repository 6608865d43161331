"""Decides which entries outlast a write of lower trust.

Facts always do. In a ``trust_ordered`` space everything does. Where nobody has chosen, a program's
registers and maps do, but not those in which crdtmem keeps its own records: a worker, a judge or a
graph takes over from a more trusted one by writing over its task, lease or checkpoint.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.codes import MAP, REGISTER
from crdtmem.crdt.entries import Slot, as_siblings
from crdtmem.crdt.file_keys import file_of
from crdtmem.crdt.own_records import BRIDGES, CHANNELS, FAILED_TURN, JUDGE_LEASE, THREADS
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.streams.summary import is_summary, stream_of
from crdtmem.crdt.table_index import JOBS_LABEL, REQUEST_PREFIX, TASK_PREFIX, TASKS_LABEL
from crdtmem.crdt.turns import FEED_LEASE, LEARNING

_ALL: Final = ("",)
_PREFIXES_BY_LABEL: Final = {
    TASKS_LABEL: (TASK_PREFIX, REQUEST_PREFIX, "idempotency/"),
    LEARNING: (FEED_LEASE, FAILED_TURN, "paused "),
    JOBS_LABEL: _ALL,
    "comparing": _ALL,
}
_THREAD_LABELS: Final = 4


def orders_by_trust(
    policy: Policy, space: SpaceName, datatype: int, key: str, held: Slot | None = None
) -> bool:
    """Return whether a write of a key leaves its entries of higher trust in place.

    ``held`` is the slot of a register, by which the summary of a stream is recognised.
    """
    if policy.trust_ordered or DATATYPES_BY_CODE[datatype].trust_ordered:
        return True
    if policy.trust_ordered is False or datatype not in (REGISTER, MAP):
        return False
    if key.startswith(_prefixes_of_records(space)):
        return False
    if "/" not in key:
        return True
    if stream_of(key) and any(is_summary(entry[1]) for entry in as_siblings(held)):
        return False
    return "//" not in key or file_of(key) is None


@lru_cache(maxsize=4_096)
def _prefixes_of_records(space: SpaceName) -> tuple[str, ...]:
    """Return the prefixes of the keys of a space under which crdtmem keeps its own records."""
    if BRIDGES in space[1:][-2:]:
        return _ALL
    if len(space) == _THREAD_LABELS and space[1] in (THREADS, CHANNELS):
        return _ALL
    below = _PREFIXES_BY_LABEL.get(space[-1], ()) if len(space) > 1 else ()
    return JUDGE_LEASE, *below
