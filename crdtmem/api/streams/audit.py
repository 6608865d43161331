"""Collects what happened under one key: what was known, decided, approved and undone."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any, Protocol, runtime_checkable

from crdtmem.api.backend import Backend
from crdtmem.api.facts.instructions import Instructions
from crdtmem.api.facts.reader import FactsRead
from crdtmem.api.listing import keys_of
from crdtmem.api.streams.views import order_key
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.streams.event import Event
from crdtmem.errors import CrdtmemError, HistoryGap, NotCaughtUp, UnknownName


@runtime_checkable
class _KeyIndex(Protocol):
    """A backend that finds the streams with a key, as ``Memory`` and ``Client`` do."""

    async def streams_with_key(self, space: SpaceName, key: str) -> list[str]: ...


async def audit(
    backend: Backend, space: SpaceName, correlation: str, last: int | None = None
) -> list[dict[str, Any]]:
    """Return the events with a key, and answers that have none: see ``Space.audit``.

    With ``last`` only so many of the latest are read and returned.
    """
    found: list[tuple[str, Event]] = []
    for stream in await _streams_to_read(backend, space, correlation):
        # An answer without a key is found by the event that it answers.
        keys = [correlation]
        for key in keys:
            after, ended = None, False
            while not ended:
                page = await backend.read_events(space, stream, key=key, after=after, last=last)
                if page.lacking:
                    raise NotCaughtUp("this node still fetches older events", hint="retry later")
                after, ended = page.cursor, page.ended or last is not None
                keys += [event.dot for event in page.events]
                found += [(stream, event) for event in page.events]
    told: dict[str, dict[str, Any]] = {}
    for stream, event in sorted(found, key=lambda one: order_key(one[1]))[-(last or 0) :]:
        value = event.value
        text = value if type(value) is str else json.dumps(value, default=str, ensure_ascii=False)
        said = f"{event.kind or 'event'} by {event.author or 'nobody'}@{event.region}: {text:.400}"
        # Any client may have written the header.
        basis: Any = event.headers.get("basis")
        known = [
            await _fact(backend, space, fact, str(basis.get("context")))
            for fact in _listed(basis, "facts")
        ]
        known += [
            told[dot]["said"] if dot in told else f"the event {dot}"
            for dot in _listed(basis, "events")
        ]
        links: dict[str, Any] = {"known": known, "answered_by": [], "undone_by": []}
        told[event.dot] = {"stream": stream, "said": said, **links, **event.as_value()}
        # An event that undoes another also answers it, by default.
        by = {event.answers: "answered_by", str(event.headers.get("undoes")): "undone_by"}
        for dot in by.keys() & told.keys():
            told[dot][by[dot]].append(said)
    return list(told.values())


def _listed(basis: Any, name: str) -> list[str]:
    """Return a list of the header ``basis``; it is empty if the header has another form."""
    found = basis.get(name) if type(basis) is dict else None
    return [str(one) for one in found] if type(found) is list else []


async def _streams_to_read(backend: Backend, space: SpaceName, key: str) -> list[str]:
    """Return the streams that may have events with a key."""
    if key and isinstance(backend, _KeyIndex):
        # A node of an earlier version has no such request.
        with suppress(UnknownName):
            return await backend.streams_with_key(space, key)
    return await keys_of(backend, space, "stream")


async def _fact(backend: Backend, space: SpaceName, fact: str, context: str) -> str:
    """Return a fact as it was at a context, with its verdicts, from the space or one above it."""
    try:
        found = await FactsRead(backend, space, Instructions(None), {}).get(fact, as_of=context)
    except HistoryGap as gap:
        return f"{fact}: {gap}"
    except CrdtmemError as error:
        return f"{fact}: {error.message}"
    if found is not None:
        return found.describe()
    return await _fact(backend, space[:-1], fact, context) if space[1:] else f"{fact}: not here"
