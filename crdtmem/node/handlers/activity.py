"""The handler of the verb ``activity``: collects what authors did in the last hour.

Writes, events and tasks come from the end of the log, of which one request reads a bounded part.
All changes of a task are written by its home, not by its worker, so a worker's claims and results
are read from its answered requests instead. Recalls are not in the log: the node keeps its latest
ones in ``SearchService.asked``.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing
from copy import copy
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import REMOVED, Segment, SpaceName, decode_batch
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE, NESTED
from crdtmem.crdt.streams.fields import CUTS, EVENT, GROUP
from crdtmem.crdt.subjects import is_by_erasure
from crdtmem.crdt.table_index import REQUEST_PREFIX, TASK_PREFIX
from crdtmem.crdt.units import HOUR_US
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.membership.members import replica_text
from crdtmem.memory.memory import Memory
from crdtmem.node.handlers.request import Handler, VerbRequest, handlers_of
from crdtmem.node.handlers.shard_guard import shown_spaces
from crdtmem.replica.changes import visible_segments
from crdtmem.replica.subjects.erased import ErasedSubjects
from crdtmem.replica.tasks import SPACE_LABEL, granted_task, latest_request, latest_task
from crdtmem.store import LogRecord
from crdtmem.store.base import KIND_BATCH

_MOST_BYTES: Final = 256 * 1024
_MOST_BATCHES: Final = 500
_PER_READ: Final = 16
_ROWS: Final = 25
_MOST_ROWS: Final = 40
"""A batch is never divided, so it may bring a page beyond ``_ROWS``, and up to here."""
_NO_BATCH: Final = -1
"""In place of an ordinal: only recalls are left."""
_NAME_LETTERS: Final = 1_024
_TASK_VERBS: Final = {
    "claim": "claimed", "done": "finished", "release": "released", "cancel": "cancelled",
    "remove": "removed", "retry": "retried",
}  # fmt: skip
_NOUNS: Final = {"fact": "fact"}


class Activity(NamedTuple):
    """What an author did in a space, such as "wrote" (``verb``) a "key" (``noun``)."""

    author: str
    region: str
    verb: str
    space: SpaceName
    noun: str
    stream: str = ""


ActivityRecord = tuple[int, Activity, Sequence[Any]]
"""A time, an activity, and the keys, tasks, events or questions that it was about."""


class _Page:
    """Merges batches and recalls, the newest first, until there are ``_ROWS`` rows."""

    def __init__(self, recalls: Iterable[ActivityRecord], until_us: int) -> None:
        self.records: list[ActivityRecord] = []
        self.until_us = until_us
        """The time of the oldest recall on this page or an earlier one."""
        self._recalls = sorted(recalls, key=itemgetter(0))
        self._rows = 0

    def add(self, batch: Sequence[ActivityRecord]) -> bool:
        """Add the recalls since a batch, and the batch; return false if it has no room."""
        if not batch:
            return True
        has_room = self.add_recalls(batch[0][0]) and self._has_room_for(batch[0])
        for record in batch if has_room else ():
            self._append(record)
        return has_room

    def add_recalls(self, since_us: int) -> bool:
        """Add the recalls since a time; return whether all had room."""
        while self._recalls and self._recalls[-1][0] >= since_us:
            if not self._has_room_for(self._recalls[-1]):
                return False
            self.until_us = self._recalls[-1][0]
            self._append(self._recalls.pop())
        return True

    def _has_room_for(self, record: ActivityRecord) -> bool:
        return self._rows < _ROWS or self.records[-1][1] == record[1]

    def _append(self, record: ActivityRecord) -> None:
        self._rows += not self.records or self.records[-1][1] != record[1]
        self.records.append(record)


def activity_verbs(memory: Memory) -> Mapping[str, Handler]:
    """Return the handler, by verb."""
    return handlers_of(_ActivityVerbs(memory))


class _ActivityVerbs:
    """The handler, over one memory."""

    def __init__(self, memory: Memory) -> None:
        self._memory = memory

    async def activity(
        self, request: VerbRequest, space: SpaceName | None, before: int, until_us: int
    ) -> dict[str, Any]:
        """Return the rows of the log up to the ordinal ``before``, and the recalls of then."""
        memory, since_us = self._memory, self._memory.now_us() - HOUR_US
        shown = shown_spaces(memory, request.grant)

        def is_wanted(record: ActivityRecord) -> bool:
            name = record[1].space
            return space in (None, name) and (shown is None or shown(name))

        page = _Page(filter(is_wanted, self._recalls(since_us, until_us)), until_us)
        older = None
        async with aclosing(self._batches(before, since_us)) as batches:
            async for ordinal, records, is_last in batches:
                if not page.add(list(filter(is_wanted, records))):
                    older = ordinal, page.until_us
                elif is_last and ordinal > 1:
                    older = ordinal - 1, page.until_us
                if older is not None:
                    break
        if older is None and not page.add_recalls(since_us):
            older = _NO_BATCH, page.until_us
        rows = await memory.runtime.compute(partial(_rows, page.records))
        gap_us = max([gap.until_us for gap in await memory.histories.gaps()], default=0)
        return {
            "rows": rows[:_MOST_ROWS],
            "omitted": max(0, len(rows) - _MOST_ROWS),
            "older": older,
            "gap_us": gap_us if gap_us >= since_us else 0,
        }

    def _recalls(self, from_us: int, until_us: int) -> Iterator[ActivityRecord]:
        # A question is free text and may name an erased subject, so all questions from before the
        # latest erasure are hidden.
        from_us, region = max(from_us, self._erased_us()), self._memory.region
        for at_us, author, space, question in self._memory.search_service.asked:
            if at_us >= from_us and not 0 < until_us <= at_us:
                yield at_us, Activity(author, region, "recalled", space, "question"), [question]

    def _erased_us(self) -> int:
        erasures = self._memory.engine.replica.erased.erasures
        return max([one.at_us for one in erasures.values()], default=0)

    async def _batches(
        self, before: int, since_us: int
    ) -> AsyncGenerator[tuple[int, list[ActivityRecord], bool]]:
        """Yield the batches of the last hour, the newest first, as far as one request may read.

        Each comes as its ordinal, its activity, and whether the limit of a request is reached.
        """
        runtime = self._memory.runtime
        engine, epoch = runtime.engine, runtime.engine.epoch
        regions = {replica_text(one): epoch.region_of(one) for one in epoch.members}
        # The log still holds erased data for some seconds, so the threads that read it need the
        # erasures to filter by. They get a copy, since the original changes on the event loop.
        erased, joined = copy(engine.replica.erased), engine.state.vector.copy()
        pending_us = self._erased_us() if erased.has_unreported(epoch.own) else 0
        latest = await runtime.in_store(runtime.store.last_ordinal)
        begin = end = min(latest, before) if before else latest
        size, count = 0, 1
        while end > 0:
            wanted = range(max(0, end - count) + 1, end + 1)
            async with runtime.aside():
                records = await runtime.in_store(partial(runtime.store.read_ordinals, wanted))
            held = [one for one in records if one.last_sequence <= joined.get(one.replica, 0)]
            work = partial(_activity_in_log, held, regions, erased, joined, pending_us)
            found = await runtime.compute(work)
            read = sum(len(record.data) for record in records)
            size += read
            for ordinal in reversed(wanted):
                recent = [one for one in found.get(ordinal, ()) if one[0] >= since_us]
                is_full = size >= _MOST_BYTES or begin - ordinal >= _MOST_BATCHES
                yield ordinal, recent, is_full and ordinal == wanted[0]
            times = [one[0] for some in found.values() for one in some]
            if times and max(times) < since_us:
                return
            # Large batches are read one by one, so that the last read passes the limit by little.
            end = await runtime.in_store(partial(runtime.store.ordinal_before, wanted[0]))
            # Ordinals without a record do not count against the limit.
            begin -= wanted[0] - 1 - end
            count = 1 if read > _MOST_BYTES // 4 else min(2 * count, _PER_READ)


def _rows(records: list[ActivityRecord]) -> list[dict[str, Any]]:
    """Return a row for each run of records of an equal activity, the latest first."""
    records.sort(key=lambda record: (record[0], record[1].stream), reverse=True)
    rows = []
    for activity, run in groupby(records, key=itemgetter(1)):
        group = list(run)
        count = len({item for _, _, items in group for item in items})
        name = str(group[0][2][-1]).removeprefix(TASK_PREFIX)[:_NAME_LETTERS]
        rows.append({**activity._asdict(), "time_us": group[0][0], "count": count, "name": name})
    return rows


def _activity_in_log(
    records: Sequence[LogRecord],
    regions: Mapping[str, str],
    erased: ErasedSubjects,
    joined: VersionVector,
    pending_us: int,
) -> dict[int, list[ActivityRecord]]:
    """Return the activity in log records by their ordinals, without erased data."""
    return {
        record.ordinal: [
            (segment.stamp.physical_us, activity, items)
            for segment in visible_segments(
                decode_batch(record.data, known_fields=NESTED, from_log=True), None
            )
            for shown in _without_erased(segment, erased, joined, pending_us)
            for activity, items in _activities_in(shown, regions)
        ][::-1]
        for record in records
        if record.kind == KIND_BATCH
    }


def _without_erased(
    segment: Segment, erased: ErasedSubjects, joined: VersionVector, pending_us: int
) -> Iterator[Segment]:
    """Yield a segment without the data of erased subjects, and with an erased author replaced.

    A removal does not say which subject it is about, but its key may reveal one. Removals up to
    ``pending_us``, the time of an erasure that has not searched this node's log yet, are therefore
    hidden.
    """
    stamp, is_removal = segment.stamp, segment.values is None
    if is_by_erasure(stamp, is_removal=is_removal) or erased.erasure_by_subject(
        segment.first, stamp, joined
    ):
        return
    if is_removal and stamp.physical_us <= pending_us:
        return
    erased.pseudonymise(segment.first, stamp)
    if not erased.has_places:
        yield segment
        return
    place = segment.space, segment.datatype
    for dot, key, field, value, _ in segment.deltas():
        if erased.erasure_by_place(*place, key, field, dot) is None:
            values = None if is_removal else (value,)
            yield Segment(*place, dot, 1, (key,), (field,), values, None, stamp)


def _activities_in(
    segment: Segment, regions: Mapping[str, str]
) -> Iterator[tuple[Activity, Sequence[Any]]]:
    """Yield what the author of a segment did, each with the keys, tasks or events concerned."""
    author, region, space = segment.stamp.author, segment.stamp.region, segment.space
    datatype = DATATYPES_BY_CODE[segment.datatype].name
    keys = segment.written_keys
    if datatype == "stream":
        for dot, stream, field, value, _ in segment.deltas():
            if field == EVENT and value is not REMOVED:
                yield Activity(author, region, "published", space, "event", stream), [dot]
            else:
                verb = _stream_verb(str(field), is_removal=value is REMOVED)
                yield Activity(author, region, verb, space, "stream"), [stream]
        return
    tasks = [key for key in keys if key.startswith((TASK_PREFIX, REQUEST_PREFIX))]
    if space[-1] != SPACE_LABEL or datatype != "register" or not tasks:
        verb = "removed" if segment.values is None else "wrote"
        yield Activity(author, region, verb, space, _NOUNS.get(datatype, "key")), keys
        return
    for key, value in zip(keys, segment.values or (), strict=False):
        task, request = latest_task([value]), latest_request([value]) or {}
        answer, verb = request.get("answer"), _TASK_VERBS.get(request.get("do", ""), "")
        if task is not None and (task["state"], task["number"]) == ("waiting", 0):
            yield Activity(author, region, "wrote", space[:-1], "task"), [key]
        elif verb and type(answer) is dict and type(answer.get("task")) is str:
            worker, origin = author or request["worker"], regions.get(request["from"], region)
            yield Activity(worker, origin, verb, space[:-1], "task"), [answer["task"]]
            if verb == "finished" and (following := granted_task(key, request)):
                yield Activity(worker, origin, "claimed", space[:-1], "task"), [following]


def _stream_verb(field: str, *, is_removal: bool) -> str:
    """Return the words that describe a change to a stream other than a new event, such as "cut"."""
    if field == EVENT:
        return "deleted"
    if field in CUTS:
        return "cut"
    if field.startswith(GROUP):
        return "removed a group from" if is_removal else "committed a position in"
    return "removed an attribute from" if is_removal else "set a rule or attribute for"
