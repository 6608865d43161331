"""``ReadAhead``: the reads with which a run begins, made in one request: see the verb ``thread``.

``Threads`` takes each of them once, in place of its own request. It asks for whatever is missing,
such as other branches and large values, and also whenever it reads a place again.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from crdtmem.api.wire.values import checked, decode_context, decode_reading
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.version_vector import Context
from crdtmem.replica.read_results import Reading

_Namespace = tuple[str, str]
_Key = tuple[_Namespace, str]


@dataclass(slots=True)
class ReadAhead:
    """Reads of one thread, all made after ``context`` and ``erasures_digest``."""

    context: Context | None = None
    erasures_digest: int | None = None
    leaves: dict[_Namespace, Reading] = field(default_factory=dict)
    greatest: dict[_Namespace, list[str]] = field(default_factory=dict)
    records: dict[_Key, tuple[Any, frozenset[str]]] = field(default_factory=dict)
    """The records of checkpoints, with their persons."""
    pending: dict[_Key, Any] = field(default_factory=dict)
    pieces: dict[_Namespace, dict[str, bytes | None]] = field(default_factory=dict)


@checked
def decode_read_ahead(body: Any) -> ReadAhead:
    """Rebuild the reads in an answer to ``thread``, which is given behind its namespace."""
    namespace, context, digest, leaves, of_graph, greatest, checkpoint = body
    ahead = ReadAhead(decode_context(context), int(digest))
    ahead.leaves[namespace], ahead.greatest[namespace] = decode_reading(leaves), [*greatest]
    if of_graph is not None:
        ahead.leaves[namespace[0], ""] = decode_reading(of_graph)
    if checkpoint is not None:
        key, record, persons, pending, pieces = checkpoint
        ahead.records[namespace, key] = thaw(record), frozenset(persons)
        ahead.pieces[namespace] = dict(pieces)
        if pending is not None:
            ahead.pending[namespace, key] = pending
    return ahead
