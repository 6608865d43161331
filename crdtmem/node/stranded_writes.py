"""Finds out whether a node that could not retire takes writes with it.

A node with ``retire_on_stop`` is expected to lose its store after the stop, as a pod does. A failed
retirement does no harm if the lasting members hold its writes anyway, so only the log can tell: the
attempt itself writes notices and audit records that nobody has acknowledged.

The check runs after the last commit, and before the store is closed. It relies on acknowledgements,
so a write may have arrived although the check reports it, but never the other way round.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from crdtmem.crdt.batch import REMOVED, Segment, decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.table_index import REQUEST_PREFIX
from crdtmem.engine import Engine
from crdtmem.errors import MalformedFrame, NotCovered, StoreError
from crdtmem.membership.rescue import is_data
from crdtmem.replica.tasks import SPACE_LABEL
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.rescue_writes import lost_writes
from crdtmem.store import Store

_READ_BYTES: Final = 1 << 20
_RESTART: Final = "keep its store, and start the node on it again"


async def stranded_writes_error(runtime: Runtime) -> NotCovered | None:
    """Return the error with which a stopping node ends, or ``None`` if its store may be deleted."""
    engine = runtime.engine
    if engine.departure.has_proposed:
        # The proposal follows the heir's acknowledgement, whether or not anyone has confirmed it.
        return None
    try:
        if await runtime.in_store(partial(_has_data, runtime.store, _unacknowledged(engine))):
            return _error(
                "writes that no lasting member is known to hold",
                f"{_RESTART} while a lasting member is reachable; then retire it",
            )
        if any(write.state == "lost" for write in await lost_writes(runtime)):
            return _error("quarantined writes", f"{_RESTART}; then run `crdtmem rescue`")
    except (MalformedFrame, StoreError) as error:
        return _error(f"writes that it could not check ({error.message})", _RESTART)
    return None


def _error(writes: str, hint: str) -> NotCovered:
    return NotCovered(
        f"this node has stopped without retiring, and its store has {writes}: they are lost if the "
        "store is deleted",
        hint=hint,
    )


def _unacknowledged(engine: Engine) -> dict[int, range]:
    """Return the sequences that this node answers for and no lasting member has acknowledged.

    Each node answers for what was written on its store. A lasting one also answers for the writes
    of former and short-lived members, whose heir it may be.
    """
    epoch, vector = engine.epoch, engine.state.vector
    own = {epoch.own, *engine.membership.former_ids()}
    lasting = epoch.members - epoch.short_lived
    holders = lasting - epoch.leaving - own
    origins = vector.keys() - holders if epoch.own in lasting else vector.keys() & own
    held = {
        origin: max((epoch.acknowledged(one).get(origin, 0) for one in holders), default=0)
        for origin in sorted(origins)
    }
    return {origin: range(last + 1, vector[origin] + 1) for origin, last in held.items()}


def _has_data(store: Store, sequences: dict[int, range]) -> bool:
    """Return whether some writes of the log are more than the nodes' own records."""
    for origin, wanted in sequences.items():
        first = wanted.start
        while first in wanted:
            records = store.read_held(origin, first, wanted[-1], limit_bytes=_READ_BYTES)
            if not records:
                # They came with a snapshot, or have left the log: nothing says what they were.
                return True
            for record in records:
                batch = decode_batch(record.data, known_fields=NESTED, from_log=True)
                if batch.header.first > first or any(map(_is_data, batch.segments)):
                    return True
                first = batch.header.last + 1
    return False


def _is_data(segment: Segment) -> bool:
    if segment.space[-1:] == (SPACE_LABEL,):
        return not all(_is_about_waiting(key, value) for _, key, _, value, _ in segment.deltas())
    # Nothing says what a redacted segment was.
    return not segment.space or any(is_data(segment.space, key) for key in segment.written_keys)


def _is_about_waiting(key: str, value: Any) -> bool:
    """Return whether a write of a queue is an idle worker's claim, or the expiry of a request."""
    is_claim = type(value) is dict and value.get("do") == "claim"
    return key.startswith(REQUEST_PREFIX) and (is_claim or value is REMOVED)
