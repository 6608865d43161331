"""Compares a target with its memory, and mends it.

The target stands still at its position while it is compared, but the memory goes on. So a
difference is only a *suspect* at first. The follower then writes all changes up to the end of the
comparison; a suspect that none of them names is a true difference.

An outbound bridge compares checksums of 65,536 key ranges, and examines only the ranges that
differ.

A target may hold another copy of a retried event than this node shows (see ``event_copies``). That
copy counts as the shown one. Its content is not compared, since the node does not show it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace

from crdtmem.api.session import MemoryProtocol
from crdtmem.crdt.streams.event import Event
from crdtmem.integrations.bridge.comparing import (
    Difference,
    ItemDigest,
    Kind,
    VerificationReport,
    find_differences,
)
from crdtmem.integrations.bridge.event_copies import HiddenCopies, has_erased_author
from crdtmem.integrations.bridge.memory_pages import event_pages, events_covered_by, key_pages
from crdtmem.integrations.bridge.running import RENEWED_S
from crdtmem.integrations.bridge.target import (
    ALL,
    EXPIRED,
    PAGE,
    PART_BYTES,
    STREAM,
    CheckedTarget,
    KeyReading,
    Selection,
    StreamPart,
    TargetPart,
    TypedKey,
    weight,
)
from crdtmem.integrations.bridge.target_writer import TargetWriter


class TargetCheck:
    """One verification run, which compares a target with the memory and mends differences.

    The follower must hold the lease and have finished its full copy.
    """

    def __init__(self, memory: MemoryProtocol, target: CheckedTarget, writer: TargetWriter) -> None:
        self._memory, self._target, self._writer = memory, target, writer
        self._selection = Selection.of(writer.position.selection or ALL)
        self._renewed_s = 0.0
        self._suspects: dict[tuple[str, str], Kind] = {}
        self._names: set[str] = set()
        # The suspect streams from which the follower has deleted events since the comparison.
        self._cut: set[str] = set()
        # By name and dot of a retried event's copy: the digest that it stands for, or ``None`` if
        # the event is not compared.
        self._copies: dict[tuple[str, str], ItemDigest | None] = {}
        # The digests of answers that name another copy, each with the digest that it stands for.
        self._answers: dict[ItemDigest, ItemDigest] = {}
        self._report = VerificationReport(
            ["each key and event of the memory with the other system"]
        )

    async def run(self, catch_up: Callable[[], Awaitable[None]]) -> VerificationReport:
        """Compare and mend. ``catch_up`` must write all changes and call ``clear_suspects``."""
        async for suspects in find_differences(self._expected, self._actual_digests, self._report):
            self._suspects, self._cut = suspects, set()
            self._names = {name for name, _ in suspects}
            await catch_up()
            await self._mend()
        return self._report

    def clear_suspects(self, part: TargetPart) -> None:
        """Discard the suspected differences that a newly written part explains.

        Those keys or streams differed only because the target was lagging behind the memory.
        """
        name_of = self._target.name_of
        for held in part.keys:
            self._suspects.pop((name_of((held.space, held.datatype, held.key)), ""), None)
        cut = {name_of((one.space, STREAM, one.stream)) for one in part.events if one.again}
        self._cut |= cut & self._names

    async def _renew(self) -> None:
        """Renew the lease if that is due."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._renewed_s + RENEWED_S:
            self._renewed_s = now_s
            await self._writer.flush(even_if_empty=True)

    async def _actual_digests(self) -> AsyncIterator[ItemDigest]:
        met: set[ItemDigest] = set()
        async for digest in self._target.digests():
            await self._renew()
            if digest[:2] not in self._copies:
                yield self._answers.get(digest, digest)
            elif (shown := self._copies[digest[:2]]) is not None:
                # A second copy of one event is surplus.
                is_as_it_is = digest.dot == shown.dot or shown in met
                met.add(shown)
                yield self._answers.get(digest, digest) if is_as_it_is else shown

    async def _expected(self) -> AsyncIterator[ItemDigest]:
        self._copies, self._answers = {}, {}
        async for part in self._parts(lambda _: True, notes_copies=True):
            for digest in await self._target.digests_of(part):
                if self._copies.get(digest[:2], digest) is not None:
                    yield digest

    async def _note_copies(self, page: StreamPart, copies: HiddenCopies) -> None:
        """Note the other forms in which the target may hold the events of a page."""
        name = self._target.name_of((page.space, STREAM, page.stream))

        async def digest_of(event: Event) -> ItemDigest | None:
            await self._renew()
            # With a cursor, a target does not take it for the beginning of the stream.
            alone = replace(page, events=[event], after=page.through)
            found = await self._target.digests_of(TargetPart(events=[alone]))
            return next((one for one in found if one.dot == event.dot), None)

        for event in page.events:
            dots, answers = copies.of.get(event.dot, ()), [*copies.other_forms(event)]
            shown = await digest_of(event) if dots or answers else None
            for other in answers:
                if shown is not None and (digest := await digest_of(other)) is not None:
                    self._answers[digest] = shown
            if not dots:
                continue
            if has_erased_author(event) and shown != await digest_of(replace(event, author="")):
                # Only the shown copy can take the erased name out of the target.
                continue
            if None in [await digest_of(replace(event, dot=dot)) for dot in dots]:
                # The target may have dropped the copy that it had, as by its retention.
                shown = None
            self._copies |= {(name, dot): shown for dot in (event.dot, *dots)}

    async def _parts(
        self, is_wanted: Callable[[TypedKey], bool], *, notes_copies: bool = False
    ) -> AsyncIterator[TargetPart]:
        """Yield the wanted keys with their values, and the events that the position covers."""
        async for page in key_pages(self._memory, self._selection):
            await self._renew()
            wanted = [one for one in page if is_wanted((one.space, one.datatype, one.key))]
            are_streams = page[0].datatype == STREAM
            parts = self._events(wanted, notes_copies) if are_streams else self._keys(wanted)
            async for part in parts:
                yield part
                await self._renew()

    async def _keys(self, keys: list[KeyReading]) -> AsyncIterator[TargetPart]:
        part, size = TargetPart(), 0
        for held in keys:
            assert held.reading is not None
            part.keys.append(held)
            size += weight(held.reading.value)
            if size > PART_BYTES:
                yield part
                part, size = TargetPart(), 0
        if part:
            yield part

    async def _events(
        self, streams: list[KeyReading], notes_copies: bool
    ) -> AsyncIterator[TargetPart]:
        for space, stream in [(one.space, one.key) for one in streams]:
            known = self._writer.position.cursor(space, stream)
            assert known is not None, "the position of a finished copy covers each stream"
            copies = HiddenCopies(self._memory, (space, stream), self._renew)
            async for page, _ in event_pages(self._memory, (space, stream), None, self._renew):
                if events := await events_covered_by(self._memory, page, known):
                    if notes_copies:
                        await copies.note(page)
                        await self._note_copies(replace(page, events=events), copies)
                    yield TargetPart(events=[replace(page, events=events)])

    async def _mend(self) -> None:
        """Delete surplus data from the target, and write the other suspects again."""
        suspects, name_of = self._suspects, self._target.name_of
        surplus = [
            one for one, kind in suspects.items() if kind == "surplus" and one[0] not in self._cut
        ]
        for at in range(0, len(surplus), PAGE):
            await self._write(TargetPart(), surplus[at : at + PAGE], [])
        names = {name for (name, _), kind in suspects.items() if kind != "surplus"}
        async for part in self._parts(lambda place: name_of(place) in names):
            wanted = [(name_of((one.space, one.datatype, one.key)), "") for one in part.keys]
            for page in part.events:
                name = name_of((page.space, STREAM, page.stream))
                events = [
                    one
                    for one in page.events
                    if suspects.get((name, "")) == "missing"
                    or suspects.get((name, one.dot)) in ("missing", "changed")
                ]
                wanted += [(name, one.dot) for one in events]
                part.events = [replace(page, events=events)]
            if wanted:
                await self._write(part, [], wanted)

    async def _write(
        self, part: TargetPart, surplus: list[tuple[str, str]], wanted: list[tuple[str, str]]
    ) -> None:
        left = await self._target.mend(part, surplus, self._writer.position)
        for one in (*surplus, *wanted):
            if left.get(one) == EXPIRED:
                continue
            kind, name = (
                self._suspects.get(one, "missing" if one[1] else "changed"),
                " ".join(filter(None, one)),
            )
            reason = left.get(one)
            self._report.add(
                Difference(kind, name, "mended" if reason is None else "left", reason or "")
            )
