"""Collects what happened under one key: what was known, decided, approved and undone."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from crdtmem.api.backend import InternalBackend
from crdtmem.api.facts.instructions import Instructions
from crdtmem.api.facts.reader import FactsRead
from crdtmem.api.facts.verdicts import StoredFacts
from crdtmem.api.listing import keys_of
from crdtmem.api.streams.views import order_key
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import parse_dot, unpack_dot
from crdtmem.crdt.facts.fact_ids import cited_facts
from crdtmem.crdt.facts.turns import ANSWER, SPEAKERS
from crdtmem.crdt.fold_index import marks_in
from crdtmem.crdt.folds import awaited
from crdtmem.crdt.streams.event import Event
from crdtmem.crdt.version_vector import AnyContext, Context, VersionVector
from crdtmem.errors import CrdtmemError, HistoryGap, InvalidValue, LimitExceeded, NotCaughtUp

_FACTS_AT_ONCE: Final = 128
_READS_AT_ONCE: Final = 32


class PastFacts(FactsRead):
    """The facts of a space at one past moment. Those that verdicts name are read only once."""

    def __init__(self, backend: InternalBackend, space: SpaceName) -> None:
        super().__init__(backend, space, Instructions(None), {})
        self._named: StoredFacts | None = None

    def _stored(
        self, at_least: Context | None = None, as_of: AnyContext | None = None
    ) -> StoredFacts:
        self._named = self._named or super()._stored(at_least, as_of)
        return self._named

    def above(self) -> PastFacts | None:
        """Return the facts of the space above, if there is one."""
        return PastFacts(self._backend, self._space[:-1]) if self._space[1:] else None


async def audit(
    backend: InternalBackend, space: SpaceName, correlation: str, last: int | None = None
) -> list[dict[str, Any]]:
    """Return the events with a key, and answers that have none: see ``Space.audit``.

    With ``last`` only so many of the latest are read and returned.
    """
    found: list[tuple[str, Event]] = []
    streams = await _streams_to_read(backend, space, correlation)
    for stream in streams:
        # An answer without a key is found by the event that it answers.
        keys = [correlation]
        while keys:
            pages = await _each(partial(_events_with_key, backend, space, stream, last), keys)
            found += [(stream, event) for page in pages for event in page]
            keys = [event.dot for page in pages for event in page]
    told: dict[str, dict[str, Any]] = {}
    latest = sorted(found, key=lambda one: order_key(one[1]))[-(last or 0) :]
    facts = await _facts_of_bases(backend, space, [event for _, event in latest])
    places = {event.dot: at for at, (_, event) in enumerate(latest)}

    async def read_texts(event: Event) -> tuple[str, dict[str, str]]:
        """Return an event as a line, and the events of its basis that are not told before it."""
        at, texts = places[event.dot], dict[str, str]()
        dots = listed_in(event.headers.get("basis"), "events")
        untold = {dot for dot in dots if places.get(dot, at) >= at}
        for name in streams:
            texts |= await _events(backend, space, name, untold - texts.keys(), event)
        return _said(await _with_text_of_turn(backend, space, event)), texts

    read = await _each(read_texts, [event for _, event in latest])
    for (stream, event), known, (said, earlier) in zip(latest, facts, read, strict=True):
        dots = listed_in(event.headers.get("basis"), "events")
        texts = earlier | {dot: told[dot]["said"] for dot in dots if dot in told}
        known += [texts.get(dot, f"the event {dot}") for dot in dots]
        links: dict[str, Any] = {"known": known, "answered_by": [], "undone_by": []}
        told[event.dot] = {"stream": stream, "said": said, **links, **event.as_value()}
        # An event that undoes another also answers it, by default.
        by = {event.answers: "answered_by", str(event.headers.get("undoes")): "undone_by"}
        for dot in by.keys() & told.keys():
            told[dot][by[dot]].append(said)
    return list(told.values())


async def _each[T, R](read: Callable[[T], Awaitable[R]], items: Sequence[T]) -> list[R]:
    """Return the result of a read for each item. A busy store is slow, so many run at once."""
    results: list[R] = []
    for start in range(0, len(items), _READS_AT_ONCE):
        results += await asyncio.gather(*map(read, items[start : start + _READS_AT_ONCE]))
    return results


async def _events_with_key(
    backend: InternalBackend, space: SpaceName, stream: str, last: int | None, key: str
) -> list[Event]:
    """Return the events of a stream that have a key, or the ``last`` so many of them."""
    events, after, ended = list[Event](), None, False
    while not ended:
        page = await backend.read_events(space, stream, key=key, after=after, last=last)
        if page.lacking:
            raise NotCaughtUp("this node still fetches older events", hint="retry later")
        after, ended = page.cursor, page.ended or last is not None
        events += page.events
    return events


async def _facts_of_bases(
    backend: InternalBackend, space: SpaceName, events: list[Event]
) -> list[list[str]]:
    """Return for each event the facts of its basis, as they were then.

    A read of the past waits several times for the store and for a thread, which takes long at a
    busy node. So many facts are read at once.
    """
    # Any client may have written the header.
    bases: list[Any] = [event.headers.get("basis") for event in events]
    facts = [listed_in(basis, "facts") for basis in bases]
    waiting = (
        (known, at, past, str(basis.get("context")))
        for basis, known in zip(bases, facts, strict=True)
        for past in [PastFacts(backend, space)]
        for at in range(len(known))
    )

    async def read() -> None:
        for known, at, past, context in waiting:
            known[at] = await _fact(past, known[at], context)

    await asyncio.gather(*[read() for _ in range(min(_FACTS_AT_ONCE, sum(map(len, facts))))])
    return facts


async def _with_text_of_turn(backend: InternalBackend, space: SpaceName, event: Event) -> Event:
    """Return an agent's answer with the text of the turn that it names, while that is stored."""
    match event.kind, event.value:
        case kind, {"turn": str(turn_id)} if kind == ANSWER and turn_id:
            with suppress(InvalidValue, LimitExceeded):  # Any client may have written the id.
                turn = await FactsRead(backend, space, Instructions(None), {}).get(turn_id)
                if turn is not None and turn.source in SPEAKERS:
                    return replace(event, value=str(turn))
    return event


def _said(event: Event) -> str:
    """Return one line with an event's kind, origin and value."""
    value = event.value
    text = value if type(value) is str else json.dumps(value, default=str, ensure_ascii=False)
    return f"{event.kind or 'event'} by {event.author or 'nobody'}@{event.region}: {text:.400}"


async def _events(
    backend: InternalBackend, space: SpaceName, stream: str, dots: set[str], based: Event
) -> dict[str, str]:
    """Return by their dots a line for those events of a basis that one page of a stream has."""
    if not dots:
        return {}
    try:
        context = based.headers["basis"].get("context")
        found = await events_at(backend, space, stream, dots, context)
    except CrdtmemError as error:
        return dict.fromkeys(dots, f"an event that cannot be read: {error.message}")
    return {event.dot: _said(event) for event in found if event.dot in dots}


async def events_at(
    backend: InternalBackend,
    space: SpaceName,
    stream: str,
    dots: set[str],
    context: Any,
    limit: int = 500,
) -> list[Event]:
    """Return the page of a stream that begins just before the first of some dots.

    Of the other events that ``context`` covers, it has only later ones of the same writers.
    """
    parsed = [unpack_dot(dot) for dot in map(parse_dot, dots) if dot is not None]
    if not parsed:
        return []
    vector = Context.of(context).vector.copy()
    if marks_in(vector):
        # A mark cannot be lowered, so begin from a context that includes its cuts.
        vector = VersionVector(awaited((await backend.wait_for(Context(vector))).vector))
    for replica, sequence in parsed:
        vector[replica] = min(vector.get(replica, 0), sequence - 1)
    after = Context(VersionVector({one: last for one, last in vector.items() if last > 0}))
    return list((await backend.read_events(space, stream, after=after, limit=limit)).events)


def listed_in(basis: Any, name: str) -> list[str]:
    """Return a list of the header ``basis``; it is empty if the header has another form."""
    found = basis.get(name) if type(basis) is dict else None
    return [str(one) for one in found] if type(found) is list else []


async def _streams_to_read(backend: InternalBackend, space: SpaceName, key: str) -> list[str]:
    """Return the streams that may have events with a key."""
    return await (
        backend.streams_with_key(space, key) if key else keys_of(backend, space, "stream")
    )


async def _fact(facts: PastFacts, fact: str, context: str) -> str:
    """Return a fact as it was at a context, with its verdicts, from the space or one above it."""
    try:
        found = await facts.get(fact, as_of=context)
        named = cited_facts(found.evidence if found else ())
        sources = [await facts.get(one, as_of=context) for one in named]
    except HistoryGap as gap:
        return f"{fact}: {gap}"
    except CrdtmemError as error:
        return f"{fact}: {error.message}"
    if found is not None:
        turns = [one.describe() for one in sources if one and one.source in SPEAKERS]
        return "; learned from: ".join([found.describe(), *turns])
    above = facts.above()
    return await _fact(above, fact, context) if above else f"{fact}: not in this space or above it"
