"""``ReadAhead``: the reads with which a run begins, made in one request: see the verb ``thread``.

``Threads`` takes each of them once, in place of its own request. It asks for whatever is missing,
such as other branches and large values, and also whenever it reads a place again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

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

    @classmethod
    def of(cls, namespace: _Namespace, reads: Sequence[Any]) -> ReadAhead:
        """Return the reads that a node has made of a namespace."""
        context, digest, leaves, of_graph, greatest, checkpoint = reads
        ahead = cls(context, digest, {namespace: leaves}, {namespace: greatest})
        if of_graph is not None:
            ahead.leaves[namespace[0], ""] = of_graph
        if checkpoint is not None:
            key, record, persons, pending, ahead.pieces[namespace] = checkpoint
            ahead.records[namespace, key] = record, persons
            if pending is not None:
                ahead.pending[namespace, key] = pending
        return ahead
