"""Finds the hidden copies of retried events, any one of which a target may hold.

A node shows the copy that it received first (see ``store.streams.distinct``). A bridge that has
moved to another node therefore reads other dots than it has written. Whatever compares a target
with the memory has to take all copies for one event, or the target's readers would get it again.

No read returns a hidden copy, but a cursor that covers one hides the shown event too. So the copies
are found by reading with chosen cursors, which works with every node that hides copies. A stream
with one writer costs one read. Any other is read once more, and each copy takes a binary search.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace

from crdtmem.api.session import MemoryProtocol
from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.entries import Dot, parse_dot, unpack_dot
from crdtmem.crdt.streams.event import UNDONE, Event, EventsRead
from crdtmem.crdt.subjects import PSEUDONYM
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import HistoryGap
from crdtmem.integrations.bridge.target import PAGE, StreamPart


def _dot(text: str) -> Dot:
    return unpack_dot(parse_dot(text) or 0)


def _context(vector: Mapping[int, int]) -> Context:
    return Context(VersionVector({replica: last for replica, last in vector.items() if last}))


def has_erased_author(event: Event) -> bool:
    """Return whether a target's copy of an event may still have a name that was erased."""
    return event.author.startswith(PSEUDONYM)


class HiddenCopies:
    """The copies of one stream's events. It has to ``note`` all pages, from the first on."""

    def __init__(
        self, memory: MemoryProtocol, stream: SpaceKey, renew: Callable[[], Awaitable[None]]
    ) -> None:
        self._memory, self._stream, self._renew = memory, stream, renew
        self.of: dict[str, list[str]] = {}
        """The dots of the hidden copies, by the dot of the event that is shown."""
        self._spared: list[Dot] = []
        # By the writers of event and copy: the distance between the sequences of the last pair.
        self._distances: dict[tuple[int, int], int] = {}

    async def note(self, page: StreamPart) -> None:
        """Find the copies of the events of a page, as ``event_pages`` yields it."""
        if not page.events:
            return
        ends = (await self._memory.read_events(*self._stream, last=1)).cursor.vector
        if len(ends) < 2:
            return
        dots = [_dot(event.dot) for event in page.events]
        alone = await self._without_copies(dots)
        before = {} if page.after is None else dict(page.after.vector)
        for event, dot in zip(page.events, dots, strict=True):
            if event.dot not in alone and await self._is_next(event, before):
                others = [writer for writer in sorted(ends) if writer != dot.replica]
                found = [await self._copy_by(one, ends[one], event, before) for one in others]
                if copies := [one for one in found if one is not None]:
                    self.of[event.dot] = [*map(str, copies)]
                    self._spared += [] if has_erased_author(event) else [dot, *copies]
                await self._renew()
            before[dot.replica] = dot.sequence

    async def _without_copies(self, dots: Sequence[Dot]) -> set[str]:
        """Return those events that are still shown to a reader who has had all other writers'."""
        joined, shown = (await self._memory.joined()).vector, set[str]()
        for writer in sorted({dot.replica for dot in dots}):
            sequences = [dot.sequence for dot in dots if dot.replica == writer]
            passed = sequences[0] - 1
            while passed < sequences[-1]:
                page = await self._read({**joined, writer: passed}, min(len(sequences), PAGE))
                shown.update([event.dot for event in page.events])
                if page.ended or page.cursor.vector.get(writer, 0) <= passed:
                    break
                passed = page.cursor.vector[writer]
        return shown

    async def _copy_by(
        self, writer: int, last: int, event: Event, before: Mapping[int, int]
    ) -> Dot | None:
        """Return the copy that a writer has made; ``before`` covers the events that came earlier.

        The shown event has arrived before all its copies, so ``before`` covers none of them.
        """
        if await self._is_next(event, {**before, writer: max(last, before.get(writer, 0))}):
            return None
        (own, sequence), shows, hides = _dot(event.dot), before.get(writer, 0), last
        # The events of a retried batch mostly have one distance to their copies.
        guess = sequence + self._distances.get((own, writer), 0)
        guesses = [guess, guess - 1]
        while hides - shows > 1:
            tried = guesses.pop() if guesses else (shows + hides) // 2
            if not shows < tried < hides:
                continue
            if await self._is_next(event, {**before, writer: tried}):
                shows = tried
            else:
                hides = tried
        self._distances[own, writer] = hides - sequence
        # An event that was cut or erased meanwhile is hidden from every cursor.
        return Dot(writer, hides) if await self._is_next(event, before) else None

    async def _is_next(self, event: Event, cursor: Mapping[int, int]) -> bool:
        return [one.dot for one in (await self._read(cursor, 1)).events] == [event.dot]

    async def _read(self, cursor: Mapping[int, int], limit: int) -> EventsRead:
        after = _context(cursor)
        while True:
            try:
                return await self._memory.read_events(*self._stream, after=after, limit=limit)
            except HistoryGap as gap:
                after = Context.parse(gap.details["resume"])

    def other_forms(self, event: Event) -> Iterator[Event]:
        """Yield an answer as other nodes show it: with the dots of the answered event's copies."""
        for dot in self.of.get(event.answers, ()):
            undoes = {UNDONE: dot} if event.headers.get(UNDONE) == event.answers else {}
            yield replace(event, answers=dot, headers={**event.headers, **undoes})

    def around(self, part: StreamPart) -> Iterator[StreamPart]:
        """Split a part that is written ``again``, so that no range has an event with copies.

        The target then keeps whichever copy it has, and gets no other.
        """
        after, through = {} if part.after is None else part.after.vector, part.through.vector
        events = {_dot(event.dot): event for event in part.events}
        tops, later = dict(through), []
        for dot in sorted(self._spared, reverse=True):
            events.pop(dot, None)
            writer, sequence = dot
            if not after.get(writer, 0) < sequence <= tops.get(writer, 0):
                continue
            if sequence < tops[writer]:
                within = [
                    at for at in events if at[0] == writer and dot < at <= (writer, tops[writer])
                ]
                ends = _context({writer: sequence}), _context({writer: tops[writer]})
                kept = [events.pop(at) for at in within]
                later.append(StreamPart(part.space, part.stream, kept, *ends, again=True))
            tops[writer] = sequence - 1
        yield replace(part, events=[*events.values()], through=_context(tops))
        yield from reversed(later)
