"""Answers a request for an erasure that another attempt has recorded already.

The repetition erases nothing, but ends like the first attempt: once reads no longer show the data.
It is refused if it asks for anything that the erasure leaves. A record cannot hold the words of a
search, so the entries that they found are compared.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, Callable, Generator, Iterable
from typing import Final

from crdtmem.api.places import code_of
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import DOCUMENT, FACT
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import as_siblings, dot_text, pack_dot, parse_dot
from crdtmem.crdt.streams.event import EventRow
from crdtmem.crdt.subjects import Erasure, author_token
from crdtmem.crdt.table_walks import TableViews
from crdtmem.crdt.text.counted import counted
from crdtmem.errors import InvalidValue
from crdtmem.replica.subjects.mentions import Mention
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.slices import Slicer

_POLL_S: Final = 0.01


async def answer_repetition(
    runtime: Runtime, erasure: Erasure, name: str, derived: bool, replaced: Iterable[str]
) -> None:
    """Wait until the removals of an erasure are staged.

    Raises ``InvalidValue`` if the request asks for another person, or for more than the erasure
    has done.
    """
    asks_more = (derived and erasure.derived is False) or not (
        erasure.first_us or erasure.authors.issuperset(map(author_token, replaced))
    )
    if asks_more or not erasure.names(name):
        raise _used_id_error(erasure, "was asked for another person or with other options")
    while erasure.id not in runtime.engine.eraser.swept:
        runtime.check_open()
        replica = runtime.engine.replica
        if not replica.writable or replica.halted is not None:
            break  # The caller's next write raises the reason.
        await asyncio.sleep(_POLL_S)


async def refuse_other_places(
    runtime: Runtime,
    slicer: Slicer,
    erasure: Erasure,
    name: str,
    places: Iterable[Mention],
    events_in: Callable[[set[SpaceName]], AsyncIterable[list[EventRow]]],
) -> None:
    """Raise ``InvalidValue`` if a repetition names entries that no erasure removes.

    Entries about the person do not count: those that stay were stored since. ``events_in`` yields
    the events of some spaces, and its errors pass through.
    """
    erased = runtime.engine.replica.erased
    left: set[int] = set()
    events: dict[int, SpaceName] = {}

    def work() -> Generator[None]:
        views = TableViews(runtime.engine.state)
        for one in places:
            yield
            if name in one.about or (dot := parse_dot(one.dot)) is None:
                continue
            key = one.space, code_of(one.datatype), one.key
            if erased.erasure_by_place(*key, dot, dot):
                continue
            if key[1] in (FACT, DOCUMENT) or not views.state.shapes[key[1]].nested:
                left.add(dot)  # An erasure takes such a key whole, also from the history.
                continue
            for field, slot in (views.slot(*key) or {}).items():
                is_there = any(entry[0] == dot for entry in as_siblings(slot))
                if is_there and not erased.erasure_by_place(*key, field, dot):
                    left.add(dot)
            if key[1] == StreamType.code:
                events[dot] = one.space

    await slicer.run(work())
    if events:
        async for rows in events_in({*events.values()}):
            named = [row for row in rows if pack_dot(row.replica, row.sequence) in events]
            shown = [row for row in named if row.data and not erased.is_event_erased(row)]
            left.update([pack_dot(row.replica, row.sequence) for row in shown])
    if left:
        raise _used_id_error(erasure, f"leaves {counted(len(left), 'entry')} of this request")


def _used_id_error(erasure: Erasure, difference: str) -> InvalidValue:
    return InvalidValue(
        f"this operation id belongs to the erasure {erasure.id}, which {difference}; "
        "nothing was erased",
        hint="use a new id for each erasure, and the same id only for its retries",
        erasure=erasure.id,
        first_write=dot_text(erasure.dot),
    )
