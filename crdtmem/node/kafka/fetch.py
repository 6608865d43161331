"""Answers Fetch and ListOffsets.

A fetch reads each line's events once, for all its stripes that stand near each other. A client
that is ahead of this node, as after a failover, waits: it gets no records, and its own position as
the end. For a client that is behind, as many pages as its fetch took are read ahead.

When topics have got partitions, a consumer that waits for records is told that its leader has
changed. Nothing else makes franz-go ask for metadata: it assigns from its cache at a rebalance.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Final

from crdtmem.crdt.streams.topic import STRIPES
from crdtmem.errors import HistoryGap
from crdtmem.node.kafka.caller import FAILURES, Body, Caller
from crdtmem.node.kafka.events import StoredEvent
from crdtmem.node.kafka.lines import LAST_OFFSET, Line
from crdtmem.node.kafka.names import Place
from crdtmem.node.kafka.wire.codec import Request
from crdtmem.node.kafka.wire.codes import Code, Refusal
from crdtmem.node.kafka.wire.records import Record, write_batches
from crdtmem.node.kafka.writer_log import WriterLog

_MOST_BYTES: Final = 8 << 20
"""The most records of one answer; a first record that is larger comes all the same."""

_MOST_AWAITED_BYTES: Final = 64 << 10
_LONGEST_WAIT_MS: Final = 30_000
_PAGES_PER_TURN: Final = 4
_RECORD_BYTES: Final = 24
"""About the most bytes of a record beside its key, value and headers."""

_SEARCH_S: Final = 20.0
_LATEST, _EARLIEST, _NEWEST = -1, -2, -3


class _Partition:
    """One partition of a fetch. All its events up to the offset ``passed`` are in ``records``."""

    def __init__(self, topic: str, asked: Body, passed: tuple[int, int] | None) -> None:
        self.topic, self.index = topic, asked["partition"]
        self.offset: int = asked["fetch_offset"]
        known = passed[1] if passed is not None and passed[0] == self.offset else 0
        self.passed = min(max(self.offset - 1, known), LAST_OFFSET)
        self.room_bytes: int = asked["partition_max_bytes"]
        self.size_bytes = 0
        self.records: list[Record] = []
        self.is_full = self.has_ended = False
        self.code = Code.NONE


class _Fetch:
    """Gathers the records of one request."""

    def __init__(self, caller: Caller, room_bytes: int) -> None:
        self._caller, self._room_bytes = caller, room_bytes
        self.size_bytes = 0
        self.logs: dict[tuple[Place, Line], dict[int, _Partition]] = {}
        self.pages: Counter[tuple[Place, Line]] = Counter()
        self.has_failed = False

    async def add(self, topic: str, parts: Sequence[_Partition], *, is_outdated: bool) -> None:
        """Check the partitions of a topic, and assign them to their lines."""
        caller = self._caller
        try:
            place = await caller.existing(topic, consumes=True)
        except FAILURES as error:
            self._fail(parts, error)
            return
        for part in parts:
            try:
                log = caller.log(place, part.index)
                caller.require_leader(topic, part.index)
                if is_outdated:
                    raise Refusal(Code.NOT_LEADER_OR_FOLLOWER)
                is_own = log.line[-1].writer == caller.memory.replica_id
                if part.offset < 0 or (is_own and part.offset > log.joined + 1):
                    raise Refusal(Code.OFFSET_OUT_OF_RANGE)
            except Refusal as refusal:
                self._fail([part], refusal)
            else:
                self.logs.setdefault((place, log.line), {})[part.index % STRIPES] = part

    def _fail(self, parts: Sequence[_Partition], error: Exception) -> None:
        code, self.has_failed = self._caller.refusal(error).code, True
        for part in parts:
            part.code = code

    async def read(self) -> bool:
        """Read some pages of each line; return whether all have ended."""
        has_ended = True
        for (place, line), parts in self.logs.items():
            log = self._caller.service.logs.of(place, line)
            for part in parts.values():
                part.has_ended = False
            self._pass_gone(log, parts.values())
            unread = [part for part in parts.values() if not part.code]
            # Stripes that stand far apart get pages of their own, the lowest first.
            while unread and self.size_bytes < self._room_bytes:
                lowest = min([part.passed for part in unread])
                through = await self._read_pages(log, lowest, unread)
                unread = [one for one in unread if one.passed > through and not one.has_ended]
            has_ended &= all(part.has_ended for part in parts.values())
        return has_ended

    def _pass_gone(self, log: WriterLog, parts: Collection[_Partition]) -> None:
        """Let the partitions pass a cut that took none of their unread records."""
        starts, cut = log.starts(), log.cut
        deleted = log.deleted() if any(starts) else starts
        for part in parts:
            stripe = part.index % STRIPES
            if part.passed + 1 >= starts[stripe]:
                part.passed = max(part.passed, cut)
            elif part.passed < deleted[stripe] and not part.records:
                self._fail([part], Refusal(Code.OFFSET_OUT_OF_RANGE))

    async def _read_pages(self, log: WriterLog, after: int, parts: list[_Partition]) -> int:
        """Give the next events to their partitions; return the offset that was reached."""
        by_stripe = {part.index % STRIPES: part for part in parts}
        for _ in range(_PAGES_PER_TURN):
            try:
                page = await log.next_page(after)
            except FAILURES as error:
                is_cut = isinstance(error, HistoryGap) and after < log.cut
                self._pass_gone(log, parts)
                reason = Refusal(Code.OFFSET_OUT_OF_RANGE) if is_cut else error
                self._fail(
                    [one for one in parts if one.passed <= after and not one.records], reason
                )
                return after
            self.pages[log.place, log.line] += 1
            self._distribute(page.events, by_stripe)
            after = page.through
            for part in parts:
                if not part.is_full:
                    part.passed, part.has_ended = max(part.passed, after), page.ended
            # A further page would mostly be read in vain.
            if page.ended or any(
                2 * one.size_bytes > one.room_bytes or one.is_full for one in parts
            ):
                break
        return after

    def _distribute(self, events: list[StoredEvent], by_stripe: dict[int, _Partition]) -> None:
        """Give each event to its partition if that has room; the first of a fetch always has."""
        total_bytes, room_bytes = self.size_bytes, self._room_bytes
        for event in events:
            part = by_stripe.get(event.stripe)
            if part is None or event.offset <= part.passed or part.is_full:
                continue
            _, _, key, value, headers = record = event.plain or event.record()
            size_bytes = _RECORD_BYTES + (len(key) if key else 0) + (len(value) if value else 0)
            if headers:
                size_bytes += sum([len(name) + len(one or b"") + 4 for name, one in headers])
            part_bytes = part.size_bytes + size_bytes
            is_over = part_bytes > part.room_bytes or total_bytes + size_bytes > room_bytes
            if is_over and total_bytes:
                part.is_full, part.passed = True, event.offset - 1
                continue
            part.records.append(record)
            part.size_bytes = part_bytes
            total_bytes += size_bytes
        self.size_bytes = total_bytes

    def answers(
        self, parts: list[_Partition], log: WriterLog, last: int
    ) -> Iterator[tuple[_Partition, Body]]:
        """Yield the answers for a line's partitions; ``last`` is its last event, if needed."""
        sent = {part.index % STRIPES: part.records[-1][0] + 1 for part in parts if part.records}
        starts, ends = log.starts(), log.highest_ends(sent)
        for part in parts:
            stripe = part.index % STRIPES
            start, read = starts[stripe], sent.get(stripe, part.offset)
            # An empty batch moves a client past records that are gone. Its offset would be refused
            # later, or it would wait for ever to reach the end.
            goals = start, ends[stripe]
            position = max([read, *[one for one in goals if one <= part.passed + 1]])
            self._caller.passed[part.topic, part.index] = position, part.passed
            if part.has_ended:
                self._caller.service.logs.note_end(log.place, log.line, stripe, read, part.passed)
            end = position if part.has_ended else max(position, last + 1, ends[stripe])
            records = write_batches(part.records, through=position - 1 if position > read else None)
            told = {"high_watermark": end, "last_stable_offset": end, "log_start_offset": start}
            yield part, {**told, "records": records}


async def fetch(caller: Caller, request: Request) -> Body:
    """Answer Fetch. There are no sessions: each request names all its partitions."""
    body, service = request.body, caller.service
    if body["session_id"]:
        return {"error_code": Code.FETCH_SESSION_ID_NOT_FOUND}
    fetching = _Fetch(caller, min(max(body["max_bytes"], 1), _MOST_BYTES))
    topics: dict[str, dict[int, _Partition]] = {}
    for topic in body["topics"]:
        name = topic["topic"]
        parts = topics.setdefault(name, {})
        for asked in topic["partitions"]:
            passed = caller.passed.get((name, asked["partition"]))
            parts[asked["partition"]] = _Partition(name, asked, passed)
    is_outdated = body["max_wait_ms"] > 0 and service.directory.has_grown_for(caller)
    for name, parts in topics.items():
        await fetching.add(name, list(parts.values()), is_outdated=is_outdated)
        await caller.take_turns(len(parts))
    await _gather(caller, fetching, body)
    answers: dict[_Partition, Body] = {}
    for (place, line), parts in fetching.logs.items():
        log, sound = service.logs.of(place, line), [one for one in parts.values() if not one.code]
        if any(part.records for part in sound):
            await log.mark_as_topic()  # The client may store these offsets itself.
        is_behind = any(not part.has_ended for part in sound)
        last = await log.last() if is_behind else 0
        answers.update(fetching.answers(sound, log, last))
        if is_behind and (count := min(fetching.pages[place, line], _PAGES_PER_TURN)):
            log.read_ahead(min([part.passed for part in sound if not part.has_ended]), count)
    failed = {"high_watermark": -1, "records": b""}
    responses = [
        {
            "topic": name,
            "partitions": [
                {"partition_index": index, "error_code": part.code, **answers.get(part, failed)}
                for index, part in parts.items()
            ],
        }
        for name, parts in topics.items()
    ]
    return {"responses": responses}


async def _gather(caller: Caller, fetching: _Fetch, body: Body) -> None:
    """Read until the answer has the bytes that the client waits for, or its time is over."""
    service, signal, loop = caller.service, asyncio.Event(), asyncio.get_running_loop()
    places = {place for place, _ in fetching.logs}
    until_s = loop.time() + min(body["max_wait_ms"], _LONGEST_WAIT_MS) / 1_000
    service.watch(places, signal)
    try:
        while True:
            signal.clear()
            async with service.reading.held_by(caller.key_id):
                has_ended = await fetching.read()
            is_enough = fetching.size_bytes >= min(body["min_bytes"], _MOST_AWAITED_BYTES)
            if is_enough or fetching.has_failed or (fetching.size_bytes and not has_ended):
                return
            if has_ended:
                caller.begin_waiting()
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(until_s):
                        await signal.wait()
            if loop.time() >= until_s or (has_ended and not signal.is_set()):
                return
    finally:
        service.unwatch(places, signal)


async def list_offsets(caller: Caller, request: Request) -> Body:
    """Answer ListOffsets. The stripes of a line share one search."""
    until_s = asyncio.get_running_loop().time() + _SEARCH_S
    lasts: dict[Place, dict[int, int]] = {}
    searched: dict[tuple[Place, int, int], dict[int, StoredEvent]] = {}

    async def find(topic: str, index: int, time_ms: int) -> Body:
        place = await caller.existing(topic, consumes=True)
        log, stripe = caller.log(place, index), index % STRIPES
        caller.require_leader(topic, index)
        if time_ms == _EARLIEST:
            return {"offset": log.starts()[stripe]}
        if time_ms < _NEWEST:
            raise Refusal(Code.UNSUPPORTED_VERSION)
        if place not in lasts:
            lasts[place] = await caller.service.logs.last_sequences(place)
        last, search = log.line.offset(lasts[place]), (place, log.line.name, time_ms)
        try:
            async with asyncio.timeout_at(until_s):
                if time_ms == _LATEST:
                    return {"offset": await log.end(stripe, last)}
                if search not in searched:
                    is_newest = time_ms == _NEWEST
                    found = log.newest(last) if is_newest else log.at_time(time_ms, last)
                    searched.clear()
                    searched[search] = await found
        except TimeoutError:
            raise Refusal(Code.LEADER_NOT_AVAILABLE, "the search goes on at a retry") from None
        event = searched[search].get(stripe)
        return {} if event is None else {"offset": event.offset, "timestamp": event.time_ms}

    topics = []
    for topic in request.body["topics"]:
        partitions = []
        for asked in sorted(topic["partitions"], key=lambda one: one["partition_index"]):
            index = asked["partition_index"]
            found = await caller.outcome(find(topic["name"], index, asked["timestamp"]))
            partitions.append({"partition_index": index, **found})
        topics.append({"name": topic["name"], "partitions": partitions})
    return {"topics": topics}
