"""Decides which entries outlast a write of lower trust.

Facts always do. In a ``trust_ordered`` space everything does. Where nobody has chosen, a program's
registers and maps do, but not those in which crdtmem keeps its own records: a worker, a judge or a
graph takes over from a more trusted one by writing over its task, lease or checkpoint.
"""

from __future__ import annotations

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.codes import MAP, REGISTER
from crdtmem.crdt.entries import Slot, as_siblings
from crdtmem.crdt.file_keys import file_of
from crdtmem.crdt.own_records import (
    own_records,
)
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.streams.summary import is_summary, stream_of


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
    if own_records(space).may_lie_under(key):
        return False
    if "/" not in key:
        return True
    if stream_of(key) and any(is_summary(entry[1]) for entry in as_siblings(held)):
        return False
    return "//" not in key or file_of(key) is None
