"""Decodes the reads in an answer to ``thread``: see ``api.langgraph.read_ahead``."""

from __future__ import annotations

from typing import Any

from crdtmem.api.wire.values import checked, decode_context, decode_reading
from crdtmem.crdt.codec import thaw


@checked
def decode_thread(body: Any) -> tuple[Any, ...]:
    """Rebuild the reads, in the order in which ``ReadAhead.of`` takes them."""
    context, digest, leaves, of_graph, greatest, checkpoint = body
    if checkpoint is not None:
        key, record, persons, pending, pieces = checkpoint
        checkpoint = key, thaw(record), frozenset(persons), pending, dict(pieces)
    readings = decode_reading(leaves), None if of_graph is None else decode_reading(of_graph)
    return decode_context(context), int(digest), *readings, [*greatest], checkpoint
