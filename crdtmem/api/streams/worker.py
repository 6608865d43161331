"""The loop behind ``Stream.work``: takes a shared group's events, handles them, and commits.

It works in *rounds*. A round takes a batch, runs the handler for the events of several buckets at
once and for those of one bucket in order, and commits. A round begins no event after
``_ROUND_S``, so that commits and the hand-over of buckets do not wait for a slow batch.

Invariant: a commit covers only events whose handler has returned, or that were rejected.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from crdtmem.api.streams.shared import SharedSubscription
from crdtmem.api.working import (
    CLEAN_UP_S,
    GIVE_BACK_S,
    TRANSIENT,
    Attempt,
    StopFlag,
    Worker,
    check_range,
)
from crdtmem.crdt.streams.event import Event, bucket_of
from crdtmem.errors import ConditionFailed, CrdtmemError, LimitExceeded, QuotaExceeded

_ROUND_S: Final = 1.0
_MOST_EVENTS: Final = 500
_LONGEST_RETRY_MS: Final = 24 * 3_600_000
_MOST_DOUBLINGS: Final = 30

_HOLD_CHECK_S: Final = 1.0
"""How often a running handler's event is looked at, to notice that its bucket was lost."""

_log = logging.getLogger("crdtmem.groups")


class GroupWorker(Worker):
    """One call of ``Stream.work``, whose docstring explains the arguments."""

    # A lease and a rejected copy need room in their space, which an operator can make.
    _transient = (*TRANSIENT, QuotaExceeded)

    def __init__(
        self,
        subscribe: Callable[[], Awaitable[SharedSubscription]],
        handler: Callable[[Event], Any],
        concurrency: int,
        pauses_ms: tuple[int, int],
        grace_ms: int,
    ) -> None:
        super().__init__(handler, concurrency, grace_ms, _log)
        self._retry_ms, self._longest_retry_ms = pauses_ms
        check_range(self._retry_ms, 0, _LONGEST_RETRY_MS, "retry_ms")
        check_range(self._longest_retry_ms, 0, _LONGEST_RETRY_MS, "longest_retry_ms")
        # A commit covers all events of the subscription, so one slot runs all handlers.
        self._subscribe, self._concurrency, self._slots = subscribe, concurrency, 1
        # The events of the round whose handler has not returned, by their dots.
        self._unfinished: dict[str, Event] = {}
        self._is_uncommitted = False
        # The handlers that have outlasted their time, and could not be cancelled.
        self._overdue: dict[str, asyncio.Task[Any]] = {}

    async def _run_slot(self, stop: StopFlag) -> None:
        subscription, most = await self._while_idle(self._subscribe), self._concurrency
        try:
            while not stop.is_set():
                events = await self._while_idle(partial(subscription.take, most))
                if events:
                    # Each handler has a deadline of its own, in place of the subscription's.
                    async with subscription._call():
                        await self._handle_round(subscription, events, stop)
                    handled = len(events) - len(self._unfinished)
                    await self._retrying(partial(self._commit, subscription))
                    most = min(max(2 * handled, self._concurrency), _MOST_EVENTS)
        finally:
            for running in list(self._overdue.values()):
                running.cancel()
            await self._leave(subscription)

    async def _handle_round(
        self, subscription: SharedSubscription, events: list[Event], stop: StopFlag
    ) -> None:
        clock = asyncio.get_running_loop().time
        ends_s, by_bucket = clock() + _ROUND_S, dict[int, list[Event]]()
        self._unfinished, self._is_uncommitted = {event.dot: event for event in events}, True
        for event in events:
            by_bucket.setdefault(bucket_of(event), []).append(event)
        buckets = deque(by_bucket.values())

        async def handle_buckets() -> None:
            while buckets:
                for event in buckets.popleft():
                    if stop.is_set() or clock() > ends_s:
                        return
                    if subscription.holds(event):
                        await self._handle(subscription, event)

        count = min(len(buckets), self._concurrency)
        lanes = [asyncio.create_task(handle_buckets()) for _ in range(count)]
        try:
            await asyncio.gather(*lanes)
        finally:
            for lane in lanes:
                # A second cancellation would cut the clean-up of its handler short.
                if not lane.cancelling():
                    lane.cancel()
            await asyncio.gather(*lanes, return_exceptions=True)

    async def _handle(self, subscription: SharedSubscription, event: Event) -> None:
        """Call the handler, and count its exception as a failed attempt at the event."""
        if (error := await self._attempt(subscription, event)) is None:
            del self._unfinished[event.dot]
        elif subscription.holds(event):
            _log.warning("the event %s failed: %r", event.dot, error, exc_info=error)
            doublings = min(subscription._attempts_at(event), _MOST_DOUBLINGS)
            longest_ms = max(self._longest_retry_ms, self._retry_ms)
            pause_ms = min(self._retry_ms << doublings, longest_ms)
            try:
                await subscription.fail(event, error, retry_ms=pause_ms)
            except (ConditionFailed, LimitExceeded, *self._transient) as refusal:
                _log.warning("the attempt at the event %s is not counted: %s", event.dot, refusal)

    async def _attempt(
        self, subscription: SharedSubscription, event: Event
    ) -> BaseException | None:
        """Return the exception of the handler, or ``None`` if it has returned in time."""
        if event.dot in self._overdue:
            return TimeoutError("the handler of an earlier attempt still runs")
        attempt = Attempt(self._handler, event, f"crdtmem-event-{event.dot}")
        try:
            async with asyncio.timeout(subscription._max_handling_s):
                while not (await asyncio.wait([attempt.running], timeout=_HOLD_CHECK_S))[0]:
                    if not (subscription.holds(event) or attempt.is_interrupted):
                        _log.warning("the event %s is no longer this consumer's", event.dot)
                        attempt.interrupt()
        except (TimeoutError, asyncio.CancelledError) as error:
            attempt.interrupt()
            self._overdue[event.dot] = attempt.running
            attempt.running.add_done_callback(partial(self._note_end, attempt))
            await asyncio.wait([attempt.running], timeout=CLEAN_UP_S)
            if isinstance(error, asyncio.CancelledError):
                raise
            return TimeoutError("the handler took longer than max_handling_ms")
        return attempt.error()

    def _note_end(self, attempt: Attempt[Event], _: object) -> None:
        del self._overdue[attempt.item.dot]
        _log.debug("the overdue handler of %s has ended: %r", attempt.item.dot, attempt.error())

    async def _commit(self, subscription: SharedSubscription) -> None:
        subscription._give_back(self._unfinished.values())
        try:
            await subscription.commit()
        except ConditionFailed as error:
            if "buckets" not in error.details:
                raise
            _log.warning("some events may come again: %s", error.message)
        self._is_uncommitted = False

    async def _leave(self, subscription: SharedSubscription) -> None:
        """Commit what an interrupted round has finished, and hand the buckets over."""
        try:
            try:
                async with asyncio.timeout(GIVE_BACK_S / 2):
                    if self._is_uncommitted:
                        await self._commit(subscription)
            finally:
                async with asyncio.timeout(GIVE_BACK_S / 2):
                    await subscription.close()
        except (CrdtmemError, TimeoutError) as error:
            _log.warning("the buckets of %s wait for its lease: %r", subscription.consumer, error)
