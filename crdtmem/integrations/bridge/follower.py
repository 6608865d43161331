"""Follows a memory, and writes what it holds to another system.

The follower first copies everything, page by page. Then it follows the change feed: for each
changed key it writes the value that the key has now, and for each stream the new events. Writing a
change twice therefore does no harm, and a value that was overwritten meanwhile is never sent.

The target stores the *position* with the data, in the same transaction if it has transactions.
After any crash the follower continues from that position, so each event is delivered exactly once.
The next part is read only after the last one was written: a slow target slows the follower, never
the memory.

Any number of followers may run. A target gives its lease to one at a time, and refuses the writes
of a follower whose lease has ended (``LeaseLost``); that follower then waits for the lease again.

A follower refuses the copy of another memory or selection, unless it is told to replace it: see
``ownership``. That, or a gap in the change feed, makes the follower copy everything again. Copies
are numbered as *rounds*; at the end of one, the target deletes what the round has not written. An
erasure also removes events that the change feed does not name, so after an erasure the follower
compares every stream with the target. Nor does the feed name the keys that read differently under a
new policy: the follower writes the values of such spaces again (see ``policy_watch``).

Changes that other programs make in the target are found by a verification: see ``target_check``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import reduce
from typing import Final

from crdtmem.api.backend import NO_ERASURES, ChangeFeed
from crdtmem.api.lost_writes import goes_on
from crdtmem.api.session import MemoryProtocol
from crdtmem.api.shards.tenants import concerning
from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.version_vector import Context, VersionVector, complete_text
from crdtmem.errors import HistoryGap, NotCovered, Unreachable
from crdtmem.integrations.bridge import ownership
from crdtmem.integrations.bridge.dated import set_clock
from crdtmem.integrations.bridge.event_copies import HiddenCopies
from crdtmem.integrations.bridge.memory_pages import (
    event_pages,
    events_covered_by,
    key_pages,
    value_pages,
)
from crdtmem.integrations.bridge.policy_watch import PolicyWatch
from crdtmem.integrations.bridge.rejected import publish_refusals
from crdtmem.integrations.bridge.running import (
    RENEWED_S,
    VERIFY_EVERY_S,
    Progress,
    VerificationSchedule,
    keep_working,
    run_with_lease,
    unsupported_error,
)
from crdtmem.integrations.bridge.target import (
    ALL,
    PAGE,
    STREAM,
    CheckedTarget,
    KeyReading,
    Refusal,
    Selection,
    StreamPart,
    Target,
    TargetPart,
    TargetPosition,
    TypedKey,
)
from crdtmem.integrations.bridge.target_check import TargetCheck
from crdtmem.integrations.bridge.target_writer import TargetWriter
from crdtmem.replica.changes import Part as FeedPart
from crdtmem.replica.read_results import Reading

_CAUGHT_UP_S: Final = 0.05
"""After this long without a change, the target counts as caught up."""

_LATE_US: Final = 20_000
"""A change that is this old when it is read shows that the follower has a backlog."""

_UNSEEN_MS: Final = 10_000
"""How long a verification waits for writes that the target has and the node lacks."""

_EVERYTHING: Final = Selection()
_MOST_STREAM_STARTS: Final = 10_000
_MOST_EXPIRIES: Final = 100_000
"""The most expiring keys whose time of expiry the follower remembers."""

_logger = logging.getLogger(__name__)


class Follower:
    """Copies a memory to a target, then keeps the target up to date from the change feed."""

    def __init__(
        self,
        memory: MemoryProtocol,
        target: Target,
        selection: Selection = _EVERYTHING,
        notify: Callable[[Progress], None] = lambda _: None,
        *,
        verify_every_s: float = VERIFY_EVERY_S,
        replaces: bool = False,
    ) -> None:
        """``verify_every_s`` is the time between two verifications; 0 for none.

        With ``replaces``, the copy of another memory or selection is replaced, and not refused.
        """
        self._memory, self._selection, self._replaces = memory, selection, replaces
        self._notify = notify
        set_clock(target, memory.now_us)
        self.progress = Progress(now_us=memory.now_us)
        self._writer = TargetWriter(target, self._after_write)
        self.schedule = VerificationSchedule(
            verify_every_s if isinstance(target, CheckedTarget) else 0
        )
        self._check: TargetCheck | None = None
        self._target = target
        self._policies = PolicyWatch(memory, selection, self._keep_lease)
        self._renewed_s = 0.0
        # What the node had joined when the follower noticed a backlog.
        self._backlog_end: Context | None = None
        # For the streams that changed lately, the vector up to which each was cut.
        self._stream_starts: dict[SpaceKey, VersionVector] = {}
        # For streams with removals, the digest of erasures at which each was last compared.
        self._compared_at: dict[SpaceKey, int] = {}
        # When keys expire next. The follower deletes them from the target on time, because their
        # removal may come late from a region that is cut off.
        self._expiries: dict[TypedKey, int] = {}

    @goes_on
    async def run(
        self, *, once: bool = False, give_up_s: float | None = None, verify: bool = False
    ) -> None:
        """Follow the memory for ever, or with ``once`` until the target has caught up.

        ``verify`` is ``once`` with a verification at its end, whose result is ``progress.report``.
        Transient failures are retried: see ``keep_working``.
        """
        with concerning(self._selection.spaces, below=True):
            goal = await self._memory.joined() if once or verify else None
            try:
                await keep_working(
                    lambda: self._follow(goal, verify=verify),
                    self.progress, self._notify, give_up_s=give_up_s,
                )  # fmt: skip
            finally:
                await self._target.close()

    async def remove(self) -> Sequence[str]:
        """Delete all that this bridge has created in the target; return a line for each thing.

        Raises ``ConfigError`` for the copy of another memory, or if another selection is given.
        """
        target = self._target
        if not isinstance(target, CheckedTarget):
            raise unsupported_error(target, "removed")

        async def remove(position: TargetPosition | None) -> Sequence[str]:
            if position is not None and not self._replaces:
                refusal = await ownership.memory_refusal(self._memory, target, position)
                if refusal is None and self._selection != _EVERYTHING:
                    refusal = ownership.selection_refusal(self._selection, position)
                if refusal is not None:
                    raise refusal
            return await target.remove()

        with concerning(self._selection.spaces, below=True):
            return await run_with_lease(target, remove, self.progress, self._notify)

    async def _claim(self, stored: TargetPosition | None) -> tuple[TargetPosition, bool]:
        """Return the position to begin at, and whether its data is of another store of the memory.

        Raises ``ConfigError`` for a copy that is not this follower's.
        """
        memory, position = self._memory, stored or TargetPosition("", is_copying=True)
        foreign = await ownership.memory_refusal(memory, self._target, position)
        changed = ownership.selection_refusal(self._selection, position)
        if (refusal := foreign or changed) is not None:
            if not self._replaces:
                raise refusal
            _logger.warning("the copy is replaced: %s", refusal.message)
        if stored is None or refusal is not None or position.traces.tables:
            await ownership.check_neighbours(self._target, self._selection)
        if foreign is not None and not await ownership.shares_replica(memory, position):
            position = TargetPosition("", position.round + 1, is_copying=True)
        is_other = foreign is not None or not await ownership.knows_founder(memory, position)
        founding = await ownership.founding_of(memory, self._selection)
        if founding is not None:
            position = replace(position, founder=(founding.founder, founding.now_us))
        return position, is_other and bool(position.context)

    async def _note_founder(self) -> None:
        """Note that the memory is alive. Raises ``Unreachable`` if it has another founder now."""
        founding = await ownership.founding_of(self._memory, self._selection)
        if founding is not None:
            if (held := self._writer.position.founder) and held[0] != founding.founder:
                raise Unreachable("the node has another store now", hint="the bridge begins again")
            self._writer.move(founder=(founding.founder, founding.now_us))

    async def _follow(self, goal: Context | None, *, verify: bool) -> None:
        self._check = None
        stored = await self._target.begin()
        self.progress.works = True
        position, is_of_other_store = await self._claim(stored)
        self._stream_starts.clear()
        self._compared_at.clear()
        wanted = self._selection.as_value()
        while True:
            # A copy for another selection is completed first: the next needs to know what it wrote.
            if (is_of_other_store or position.selection != wanted) and not position.is_copying:
                position, is_of_other_store = position.for_new_copy(), False
            is_new = not position.context
            if is_new:
                # What is written during the copy is written again from the feed.
                erasures = await self._erasures_digest()
                position = replace(
                    position,
                    context=complete_text(await self._memory.joined()),
                    selection=wanted,
                    erasures=erasures,
                )
            self._writer.begin(position)
            await self._policies.begin(None if is_new else position.policies)
            self._writer.move(policies=self._policies.as_stored())
            self._expiries |= position.expiries
            if position.is_copying:
                await self._copy()
                position = self._writer.position
                continue
            try:
                await self._write_changes(goal)
                while goal is None:
                    await self._verify()
                    await self._write_changes(None)
                if verify:
                    await self._verify()
            except HistoryGap:
                position = self._writer.position.for_new_copy()
            else:
                return

    async def _verify(self) -> None:
        """Compare the target with the memory, and mend it."""
        if not isinstance(self._target, CheckedTarget):
            raise unsupported_error(self._target, "verified")

        async def catch_up() -> None:
            await self._write_changes(await self._memory.joined())

        await self._rewind_position_if_ahead()
        self._check = TargetCheck(self._memory, self._target, self._writer)
        try:
            with self.schedule.verifying():
                self._report_progress(0)
                self.progress.record_verification(await self._check.run(catch_up))
        finally:
            self._check = None
        self._report_progress(0)

    async def _rewind_position_if_ahead(self) -> None:
        """Rewind the position if the target has writes that this node has not received.

        The target got those writes from another node, which may have lost them with its disk. The
        follower first waits a while for them. If they do not arrive, it rewinds the position, and
        the verification deletes them from the target. Should they arrive later, the change feed
        delivers them again.
        """
        writer = self._writer
        ahead = {place: Context.parse(one) for place, one in writer.position.streams.items()}
        context = Context.parse(writer.position.context)
        await self._keep_lease()
        try:
            await self._memory.wait_for(
                reduce(Context.merge, ahead.values(), context), timeout_ms=_UNSEEN_MS
            )
        except NotCovered:
            _logger.warning("the other side has writes that this node lacks: they leave it")
            joined = (await self._memory.joined()).vector
            writer.move(
                context=complete_text(Context(context.vector.meet(joined))),
                streams={
                    at: complete_text(Context(one.vector.meet(joined))) for at, one in ahead.items()
                },
            )

    async def _after_write(self, part: TargetPart, refused: Sequence[Refusal]) -> None:
        if self._check is not None:
            self._check.clear_suspects(part)
        self.progress.rejected += len(refused)
        await publish_refusals(self._memory, part, refused)
        self._report_progress(len(part) - len(refused))

    def _report_progress(self, count: int) -> None:
        progress = self.progress
        progress.state = "copies" if self._writer.position.is_copying else "follows"
        if self._check is not None:
            progress.state = "verifies"
        progress.written += count
        progress.reason = ""
        self._notify(progress)

    # ------------------------------------------------------------------ the copy

    async def _copy(self) -> None:
        """Write all that the memory holds, from where an earlier copy has ended."""
        writer, progress = self._writer, self.progress
        progress.pending_us = progress.pending_us or progress.now_us()
        selection = Selection.of(writer.position.selection or ALL)
        async for page in key_pages(self._memory, selection, writer.position.copied):
            for held in page:
                place = held.space, held.datatype, held.key
                if held.reading is None:
                    await self._write_keys([place])
                    continue
                self._note_expiry(place, held.reading)
                await self._add(held)
                writer.move(copied=place)
        await writer.flush(even_if_empty=False)
        # The target deletes streams that are no longer selected.
        streams = {
            place: cursor
            for place, cursor in writer.position.streams.items()
            if selection.has(place[0], STREAM)
        }
        position = replace(
            writer.position,
            copied=None, is_copying=False, streams=streams, known="", known_of=None,
        )  # fmt: skip
        await self._target.finish_copy(position)
        writer.begin(position)

    async def _write_keys(self, places: Iterable[TypedKey]) -> None:
        """Write the present values of keys, and for streams the events that the target lacks."""
        writer, waiting = self._writer, list(places)
        is_copying = writer.position.is_copying
        while waiting:
            if waiting[0][1] == STREAM:
                space, _, stream = copied = waiting.pop(0)
                if is_copying:
                    await self._delete_vanished_events(space, stream)
                await self._write_events(space, stream)
                if is_copying:
                    joined = Context.parse(writer.position.context)
                    writer.move_and_drop_cursors(joined, (space, stream), copied=copied)
                continue
            some = [place for place in waiting[: writer.keys_per_read] if place[1] != STREAM]
            del waiting[: len(some)]
            for held in await asyncio.gather(*[self._read_key(*place) for place in some]):
                await self._add(held)

    async def _add(self, held: KeyReading) -> None:
        if await self._policies.note(held):
            self._writer.move(policies=self._policies.as_stored())
        await self._writer.add(held)

    async def _write_spaces_with_new_policy(self, *, at_once: bool) -> None:
        """Write the values of the spaces again that read differently since they were written."""
        writer, policies = self._writer, self._policies
        spaces = await policies.outdated_spaces(at_once=at_once)
        if spaces is None:
            return
        writer.move(policies=policies.as_stored())
        for space in spaces:
            async for page in value_pages(self._memory, self._selection, space):
                for held in page:
                    if held.reading is not None:
                        self._note_expiry((space, held.datatype, held.key), held.reading)
                    await self._add(held)
            if not self._seconds_until_renewal():
                self._renewed_s = asyncio.get_running_loop().time()
                await self._keep_lease()
        policies.note_written()
        writer.move(policies=policies.as_stored())

    async def _read_key(self, space: SpaceName, datatype: str, key: str) -> KeyReading:
        reading = await self._memory.read(space, datatype, key)
        self._note_expiry((space, datatype, key), reading)
        return KeyReading(space, datatype, key, reading if reading.exists else None)

    def _note_expiry(self, place: TypedKey, reading: Reading) -> None:
        ends = [stamp.expires_at_us for _, _, stamp in reading.entries if stamp.expires_at_us]
        self._expiries.pop(place, None)
        if ends and len(self._expiries) < _MOST_EXPIRIES:
            self._expiries[place] = min(ends)

    # ------------------------------------------------------------------ the changes

    async def _write_changes(self, goal: Context | None) -> None:
        """Write the changes after the position as they arrive.

        Returns once the position covers ``goal``, or without a goal when a verification is due.
        """
        writer, progress = self._writer, self.progress
        joined = Context.parse(writer.position.context)
        async with await self._memory.changes(after=joined, prolonged=True) as feed:
            changed: dict[TypedKey, bool] = {}
            self._backlog_end = None
            while goal is None or not joined.vector.dominates(goal.vector):
                found = await self._next(feed, may_end=goal is None and not changed)
                if found is None:
                    break
                for change in found.changes:
                    if self._selection.has(change.space, change.datatype):
                        place = change.space, change.datatype, change.key
                        changed[place] = changed.get(place, False) or change.removed
                        progress.pending_us = progress.pending_us or change.time_us
                        progress.latest_us = max(progress.latest_us, change.time_us)
                if found.cursor is None or await self._should_batch_with_next_part(
                    found, len(changed)
                ):
                    continue
                for (space, datatype, stream), removed in changed.items():
                    if datatype == STREAM:
                        await self._delete_cut_events(space, stream, has_removal=removed)
                # Streams last: each is read to its end.
                await self._write_keys(sorted(changed, key=lambda place: place[1] == STREAM))
                joined = found.cursor
                writer.move_and_drop_cursors(joined, context=complete_text(joined))
                changed = {}
                await writer.flush(even_if_empty=False)
                if not self._seconds_until_renewal():
                    await self._renew_and_clean_up()
            self.progress.pending_us = 0
            await self._renew_and_clean_up(is_last=True)

    async def _should_batch_with_next_part(self, found: FeedPart, count: int) -> bool:
        """Return whether to defer a part of the change feed and write it together with the next.

        A live feed has one part for each commit. If each were written separately, a follower that
        has fallen behind a busy memory would never catch up. ``count`` is the number of changed
        keys collected so far.
        """
        assert found.cursor is not None
        is_late = (
            bool(found.changes) and found.changes[-1].time_us < self._memory.now_us() - _LATE_US
        )
        if is_late and self._backlog_end is None:
            self._backlog_end = await self._memory.joined()
        if self._backlog_end is not None and found.cursor.vector.dominates(
            self._backlog_end.vector
        ):
            self._backlog_end = None
        return self._backlog_end is not None and count < PAGE and self._seconds_until_renewal() > 0

    async def _next(self, feed: ChangeFeed, *, may_end: bool) -> FeedPart | None:
        """Return the next part of the feed; renew the lease while there is none.

        With ``may_end`` it returns ``None`` once a verification is due.
        """
        while not (may_end and self.schedule.is_due):
            waiting = asyncio.ensure_future(feed.next())
            try:
                done, _ = await asyncio.wait([waiting], timeout=_CAUGHT_UP_S)
                while not done:
                    if may_end and self.schedule.is_due:
                        return None
                    self.progress.pending_us = 0
                    if self.progress.state != "follows":
                        self._report_progress(0)
                    done, _ = await asyncio.wait([waiting], timeout=self._seconds_until_renewal())
                    if not done:
                        await self._renew_and_clean_up()
                found = waiting.result()
            finally:
                if not waiting.done():
                    waiting.cancel()
                    await asyncio.wait([waiting])
            if isinstance(found, FeedPart):
                return found
        return None

    def _seconds_until_renewal(self) -> float:
        """Return the seconds until the lease has to be renewed."""
        return max(0.0, self._renewed_s + RENEWED_S - asyncio.get_running_loop().time())

    async def _renew_and_clean_up(self, *, is_last: bool = False) -> None:
        """Renew the lease, and write what the feed does not name: expiries, policies and erasures.

        With ``is_last``, nothing of that is postponed.
        """
        self._renewed_s = asyncio.get_running_loop().time()
        await self._note_founder()
        due_us = self._memory.now_us()
        await self._write_keys([place for place, end in self._expiries.items() if end <= due_us])
        await self._write_spaces_with_new_policy(at_once=is_last)
        erasures = await self._erasures_digest()
        if erasures != self._writer.position.erasures:
            streams = replace(self._selection, datatypes=frozenset([STREAM]))
            async for page in key_pages(self._memory, streams):
                for stream in page:
                    await self._delete_vanished_events(stream.space, stream.key)
            self._writer.move(erasures=erasures)
        await self._writer.flush(even_if_empty=True)

    async def _erasures_digest(self) -> str:
        """Return a text that changes with each erasure; empty without any, or without streams."""
        if self._selection.datatypes and STREAM not in self._selection.datatypes:
            return ""
        digest = await self._memory.erasures_digest()
        return "" if digest == NO_ERASURES else f"{digest:x}"

    # ------------------------------------------------------------------ streams

    async def _write_events(self, space: SpaceName, stream: str) -> None:
        """Write the events of a stream that the target lacks."""
        position = self._writer.position
        after = position.cursor(space, stream)
        may_have_some = after is None and position.is_copying and position.round > 1
        copies = HiddenCopies(self._memory, (space, stream), self._keep_lease)
        async for part, _ in event_pages(self._memory, (space, stream), after, self._keep_lease):
            if part.events and may_have_some:
                await copies.note(part)
                await self._writer.add_events(replace(part, copies=dict(copies.of)))
            elif part.events:
                await self._writer.add_events(part)

    async def _delete_vanished_events(self, space: SpaceName, stream: str) -> None:
        """Resend a stream so that the target deletes the events that the memory no longer has."""
        known = self._writer.position.cursor(space, stream)
        if known is None:
            return
        copies = HiddenCopies(self._memory, (space, stream), self._keep_lease)
        async for part, is_last in event_pages(
            self._memory, (space, stream), None, self._keep_lease
        ):
            through = known if is_last else Context(part.through.vector.meet(known.vector))
            events = await events_covered_by(self._memory, part, known)
            await copies.note(part)
            for some in copies.around(replace(part, events=events, through=through, again=True)):
                await self._writer.add_events(some)

    async def _delete_erased_events(self, space: SpaceName, stream: str) -> bool:
        """Compare a whole stream if a removal in it may be an erasure's; return whether it may.

        Most removals are not: a consumer that leaves its group removes its lease, for example.
        """
        digest = await self._memory.erasures_digest()
        if digest == self._compared_at.get((space, stream), NO_ERASURES):
            return False
        await self._delete_vanished_events(space, stream)
        if len(self._compared_at) >= _MOST_STREAM_STARTS:
            self._compared_at.clear()
        if digest:
            self._compared_at[space, stream] = digest
        return True

    async def _delete_cut_events(self, space: SpaceName, stream: str, *, has_removal: bool) -> None:
        """Make the target delete the events that were cut from a stream, or erased in it."""
        if has_removal and await self._delete_erased_events(space, stream):
            return
        begin = VersionVector()
        try:
            await self._memory.read_events(space, stream, after=Context(), limit=1)
        except HistoryGap as gap:
            begin = Context.parse(gap.details["resume"]).vector
        known = self._writer.position.cursor(space, stream)
        if known is not None and begin != self._stream_starts.get((space, stream), VersionVector()):
            through = Context(begin.meet(known.vector))
            await self._writer.add_events(StreamPart(space, stream, [], None, through, again=True))
        if len(self._stream_starts) >= _MOST_STREAM_STARTS:
            self._stream_starts.clear()
        self._stream_starts[space, stream] = begin

    async def _keep_lease(self) -> None:
        await self._writer.flush(even_if_empty=True)
