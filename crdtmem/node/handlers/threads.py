"""Answers ``thread``: the reads with which a LangGraph run begins (``api.langgraph.read_ahead``).

The verb is checked as a read of the space with the records. The thread's other spaces are read by
the caller's own handlers, so its API key and the audit log apply. Any client may have written a
record, so the node decodes no value, and leaves out what is large or malformed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from crdtmem.api.langgraph.chains import tips_of
from crdtmem.api.langgraph.leaves import Leaves
from crdtmem.api.wire.values import encode_folded, encode_reading, require
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.own_records import CHANNELS, LEAVES, THREADS
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.subjects import persons_of
from crdtmem.memory.memory import Memory
from crdtmem.node.handlers.handler_call import VerbCall
from crdtmem.node.handlers.request import ConnectedRequest
from crdtmem.replica.paging import weigh
from crdtmem.replica.read_results import Reading

_MOST_BYTES: Final = 2 * 1024 * 1024
"""The most bytes of the values in an answer, and of its pending writes."""
_MOST_PIECES: Final = 4_000
_MOST_PENDING: Final = 1_000
_KEYS_AT_ONCE: Final = 64
_LABELS: Final = 4
_OF_GRAPH: Final = "-"


async def answer_thread(
    memory: Memory, request: ConnectedRequest, space: SpaceName, wanted: str
) -> tuple[Any, ...]:
    """Return the answer to ``thread``, for the checkpoint ``wanted`` or else the only leaf."""
    require(len(space) == _LABELS and space[1] == THREADS, "the space of a thread's records")
    began, digest = memory.engine.replica.context, await memory.erasures_digest()
    channels = (space[0], CHANNELS, *space[2:])
    leaves, of_graph = await _leaves(request, channels), None
    if space[-1] != _OF_GRAPH:
        of_graph = encode_reading(await _leaves(request, (*channels[:-1], _OF_GRAPH)))
    greatest = await memory.keys(space, REGISTER, reverse=True, limit=1)
    ids = [wanted] if wanted else [one.id for one in Leaves.of_reading(leaves).living.values()]
    checkpoint = None
    if key := max(ids or greatest, default=""):
        reading = await memory.read(space, REGISTER, key)
        pending = await memory.read(space, MapType.code, key)
        is_small = len(pending.entries) <= _MOST_PENDING and weigh(pending.value) <= _MOST_BYTES
        checkpoint = (
            key, reading.value, sorted(persons_of(reading.entries)),
            pending.value or {} if is_small else None,
            await _pieces(request, channels, [f"/{key}", *_keys_in(reading.value)]),
        )  # fmt: skip
    reads = encode_folded(began), digest, encode_reading(leaves), of_graph, greatest, checkpoint
    return reads, encode_folded(memory.engine.replica.context)


async def _ask(request: ConnectedRequest, verb: str, *body: Any) -> Any:
    call = VerbCall(grant=request.grant)
    request.handler_of(verb)(call, body)
    return await call.answer()


async def _leaves(request: ConnectedRequest, channels: SpaceName) -> Reading:
    reading: Reading = await _ask(request, "read", channels, REGISTER, LEAVES, None, 0)
    return reading


def _keys_in(record: Any) -> list[str]:
    """Return the keys of the pieces that a record names; none if it has many, or is no record."""
    try:
        tips = tips_of(record).values()
        if sum([abs(tip.length) + 1 for tip in tips]) > _MOST_PIECES:
            return []
        is_short = all(
            len(tip.first) + len(tip.chain) < _MOST_BYTES // _MOST_PIECES for tip in tips
        )
        return [key for tip in tips for key in tip.pieces() if type(key) is str] if is_short else []
    except AttributeError, LookupError, TypeError, ValueError:
        return []


async def _pieces(
    request: ConnectedRequest, channels: SpaceName, keys: list[str]
) -> Mapping[str, bytes | None]:
    """Return the first pieces that fit an answer, without blobs."""
    found: dict[str, bytes | None] = {}
    left = _MOST_BYTES
    for part in sliced(keys, _KEYS_AT_ONCE):
        values = await _ask(request, "get", channels, tuple(part))
        for key, value in zip(part, values, strict=True):
            if value is None or type(value) is bytes:
                left -= len(value or b"")
                if left < 0:
                    return found
                found[key] = value
    return found
