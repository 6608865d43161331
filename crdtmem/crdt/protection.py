"""Decides which entries outlast a write of lower trust.

Facts always do, and unless ``trust_ordered`` is false, so do all of a program's data. The records
that crdtmem keeps for itself do only if it is true: a worker, a judge, a consumer or a graph takes
over from a more trusted one by writing over its task, lease, position or checkpoint.
"""

from __future__ import annotations

from typing import Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.codes import SET
from crdtmem.crdt.entries import Slot, as_siblings
from crdtmem.crdt.own_records import NOTES_KEY, own_records
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.streams.fields import OFFSETS, STREAM
from crdtmem.crdt.streams.lifetime import USED
from crdtmem.crdt.streams.summary import is_summary, stream_of
from crdtmem.crdt.streams.topic import COMPACTED, GONE, HOLDS

_OF_CONSUMERS: Final = frozenset({"commit", "commit_from", "share", "forget"})
_OWN_ATTRIBUTES: Final = COMPACTED, GONE, HOLDS, USED


def orders_by_trust(
    policy: Policy,
    space: SpaceName,
    datatype: int,
    key: str,
    held: Slot | None = None,
    call: tuple[str, tuple[Any, ...]] = ("", ()),
) -> bool:
    """Return whether a write of a key leaves its entries of higher trust in place.

    ``held`` is the slot of a register, by which the summary of a stream is recognised. ``call`` is
    the name and the arguments of the operation, which tell a stream's data from its records.
    """
    if policy.trust_ordered or DATATYPES_BY_CODE[datatype].trust_ordered:
        return True
    if policy.trust_ordered is False or own_records(space).may_lie_under(key):
        return False
    if datatype == STREAM:
        return not _writes_record_of_stream(*call)
    if datatype == SET:
        return NOTES_KEY.fullmatch(key) is None
    is_of_stream = "/" in key and stream_of(key)
    return not (is_of_stream and any(is_summary(entry[1]) for entry in as_siblings(held)))


def _writes_record_of_stream(name: str, arguments: tuple[Any, ...]) -> bool:
    if name != "set" or not arguments:
        return name in _OF_CONSUMERS
    return arguments[0] in _OWN_ATTRIBUTES or str(arguments[0]).startswith(OFFSETS)
