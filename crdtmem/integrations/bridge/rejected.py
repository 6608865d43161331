"""The stream ``rejected`` of the space ``SPACE/bridges``: what a bridge could not carry over.

An event says where the item is and why it failed, but never has its value: that may be too large,
and has passed no rule that masks fields. It is marked with the item's persons as far as they are
known. A later event *answers* it once the item was taken, or is gone from its source. Cutting the
stream dismisses the rest.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Sequence
from itertools import groupby
from typing import Any, Final

from crdtmem.api.session import MemoryProtocol
from crdtmem.api.shards.tenants import tenant_of
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.own_records import BRIDGES
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.streams.event import Event
from crdtmem.crdt.subjects import persons_of
from crdtmem.errors import Forbidden, InvalidValue, LimitExceeded
from crdtmem.integrations.bridge.target import Refusal, TargetPart
from crdtmem.replica.transaction import Operation, with_added_subjects

REJECTED: Final = "rejected"
"""The name of the stream, and the kind of its events about unfit items."""

LOST: Final = "lost"
"""The kind of the events about items that their source deleted before they were taken."""

_logger = logging.getLogger(__name__)


async def unanswered(stream: Any, name: str) -> AsyncIterator[Event]:
    """Yield a taker's rejections and losses that no later event answers.

    The dots of all answered events are held in memory meanwhile.
    """
    answered = {parse_dot(one.answers) async for one in _events(stream, name) if one.answers}
    async for event in _events(stream, name):
        if event.kind in (REJECTED, LOST) and parse_dot(event.dot) not in answered:
            yield event


async def _events(stream: Any, name: str) -> AsyncIterator[Event]:
    page = await stream.read(key=name)
    while page.events:
        for event in page.events:
            yield event
        page = await stream.read(key=name, after=page.cursor)


async def publish_refusals(
    memory: MemoryProtocol, part: TargetPart, refused: Sequence[Refusal]
) -> None:
    """Publish an event in the stream ``rejected`` for each key or event that a target refused.

    If the API key may not write to that stream, the refusals are only logged.
    """
    # Refusals of this stream's own events are not published: each would cause another.
    refused = [one for one in refused if (*one.place[0][-1:], one.place[2]) != (BRIDGES, REJECTED)]
    if not refused:
        return
    persons = {
        ((held.space, held.datatype, held.key), ""): persons_of(held.reading.entries)
        for held in part.keys
        if held.reading is not None
    }
    where = space_text((*refused[0].place[0], BRIDGES))
    _logger.warning(
        "the other system refuses %d keys or events: %s; see crdtmem stream replay %s %s",
        len(refused), refused[0].reason, where, REJECTED,
    )  # fmt: skip
    try:
        for _, of_tenant in groupby(refused, lambda one: tenant_of(memory, one.place[0])):
            async with memory.transaction() as transaction:
                for (space, datatype, key), dot, reason in of_tenant:
                    value = {"reason": reason, "type": datatype, "key": key, "dot": dot}
                    place = (*space, BRIDGES), StreamType.code, REJECTED
                    operation = Operation(*place, "publish", (value, "refused"))
                    marks = persons.get(((space, datatype, key), dot), ())
                    transaction.transaction.add(with_added_subjects(operation, marks))
    except (Forbidden, InvalidValue, LimitExceeded) as error:
        _logger.warning("they are not listed there: %s", error)
