"""Copies an event that has used up its attempts to the stream of rejected events.

The copy is made from the stored event, not from the one that the consumer holds, and names the
original as its origin. So an event that was erased meanwhile is never written again, and the copy
of any other has its subjects, by which a later erasure finds it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

from crdtmem.api.lost_writes import wait_unless_lost
from crdtmem.api.shards.tenants import concerning
from crdtmem.api.streams.groups import StreamPlace
from crdtmem.crdt.entries import ORIGIN, unpack_dot
from crdtmem.crdt.streams.consumer import Taken
from crdtmem.crdt.streams.event import REJECTED_KIND, Event
from crdtmem.crdt.streams.fields import STREAM
from crdtmem.crdt.streams.groups import joined
from crdtmem.crdt.subjects import with_persons
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import ConditionFailed, HistoryGap, LimitExceeded, NotCaughtUp
from crdtmem.replica.transaction import Operation, Options

REJECTED_SUFFIX: Final = ".rejected"
"""Follows the name of a stream in the name of its stream of rejected events."""

_ERROR_CHARACTERS: Final = 2_000


async def reject(
    place: StreamPlace,
    taken: Taken,
    write: Callable[..., Awaitable[None]],
    *,
    group: str,
    error: str | BaseException,
    attempts: int,
) -> bool:
    """Call ``write`` with the publication of an event's copy; return false if no read shows it.

    Then the event was erased or cut, or this replica shows another copy of its publication.
    If the copy is too large, it is written without the value and the headers of the original.
    """
    event = await _stored_event(place, taken)
    if event is None:
        return False
    text = error if isinstance(error, str) else f"{type(error).__name__}: {error}"
    # The text of an error may hold surrogates, as of a file name, which cannot be stored.
    text = text[:_ERROR_CHARACTERS].encode(errors="replace").decode()
    origin = {"stream": place.name, "group": group, "dot": event.dot, "answers": event.answers}
    headers = {**origin, "error": text, "attempts": attempts}
    options = Options(metadata=with_persons({ORIGIN: event.dot}, event.about))

    def copy(value: Any, **more: Any) -> Operation:
        arguments = value, REJECTED_KIND, event.key, {**headers, **more}
        name = place.name + REJECTED_SUFFIX
        return Operation(place.space, STREAM, name, "publish", arguments, options)

    try:
        try:
            await write(copy(event.value, kind=event.kind, headers=event.headers))
        except LimitExceeded:
            await write(copy(None, omitted=True))
    except ConditionFailed as refusal:
        if "erasure" not in refusal.details:
            raise
        await write()
    return True


async def _stored_event(place: StreamPlace, taken: Taken) -> Event | None:
    """Return an event as the replica has it now; ``None`` if no read shows it."""
    dot = unpack_dot(taken.dot)
    after = joined(taken.before, {dot.replica: dot.sequence - 1})
    # After a failover the event may still be on its way.
    with concerning([place.space]):
        await wait_unless_lost(place.backend, Context({dot.replica: dot.sequence}))
    while not after.covers(taken.dot):
        selected: dict[str, Any] = {"after": Context(after), "buckets": [taken.bucket], "limit": 20}
        try:
            page = await place.backend.read_events(place.space, place.name, **selected)
        except HistoryGap as gap:
            after = Context.of(gap.details["resume"]).vector
            continue
        for event in page.events:
            if event.dot == str(dot):
                return event
        if page.lacking:
            raise NotCaughtUp("this node still fetches the rejected event", hint="retry later")
        if page.ended:
            break
        after = page.cursor.vector
    return None
