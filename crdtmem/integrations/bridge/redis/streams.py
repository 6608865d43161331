"""Writes the events of a memory to streams of Redis, each exactly once, and compares them.

The inventory (see ``target``) has the *marks* of each stream: its latest id, and the highest
sequence of each replica. If the inventory lacks them, they are read from the entries. An event
within the marks is not added again, so a lost position causes no duplicates, and entries that a
user has trimmed do not come back.

If Redis has lost a stream's key, new events are added at once, and the stream is marked as
*partial*. Redis adds entries only at the end, so the next verification writes the whole stream
anew.
"""

from __future__ import annotations

import logging
import re
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Collection, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from crdtmem.crdt.entries import split_dot
from crdtmem.integrations.bridge.comparing import ItemDigest
from crdtmem.integrations.bridge.redis.client import (
    STREAM_INFO,
    Command,
    EntryId,
    PositionRecord,
    Step,
    chunks,
    format_id,
    parse_id,
    translated_errors,
)
from crdtmem.integrations.bridge.redis.values import checksum_of_entry, fields_of
from crdtmem.integrations.bridge.target import PAGE, StreamPart

if TYPE_CHECKING:
    from crdtmem.crdt.streams.event import Event

PAGE_BYTES: Final = 1 << 20
"""About how much of a stream is read at once; a single entry may be larger."""

READ_ENTRIES: Final = f"""
local function entries(key, after, last)
    local found, bytes, count = {{}}, 0, 1
    while true do
        local some = redis.call('XRANGE', key, '(' .. after, last, 'COUNT', count)
        for _, entry in ipairs(some) do
            for _, text in ipairs(entry[2]) do bytes = bytes + #text + 8 end
            if #found == {PAGE} or (#found > 0 and bytes > {PAGE_BYTES}) then return found end
            found[#found + 1] = entry
        end
        if #some < count then return found end
        after, count = some[#some][1], math.min(2 * count, 32)
        if after == '18446744073709551615-18446744073709551615' then return found end
    end
end
"""
"""Lua: ``entries(key, after, last)`` returns one page of the entries between two ids."""

LAST_ID: Final = (2**64 - 1, 2**64 - 1)

_ENTRIES: Final = f"""{READ_ENTRIES}
if redis.call('TYPE', KEYS[1]).ok ~= 'stream' then return {{}} end
return entries(KEYS[1], ARGV[1], '+')
"""

_STATE: Final = f"""{STREAM_INFO}
local facts, first = about(KEYS[2])
local is_foreign = first and named(first[2]).dot == nil or false
return {{redis.call('HGET', KEYS[1], KEYS[2]), is_foreign, facts}}
"""

_DOT: Final = re.compile(rb"([0-9a-f]{1,16}):([0-9]{1,18})")
_REWRITE_HINT: Final = "delete the stream in Redis, and verify again to have it written anew"

_logger = logging.getLogger(__name__)
_Dot = tuple[int, int]


@dataclass(slots=True)
class TargetStream:
    """The state that a Redis stream will have once the commands built so far have run.

    ``marks`` has the highest sequence number written for each replica. ``is_intact`` is true if no
    entry was ever removed, which only Redis 7 and later can confirm. ``is_partial`` is true if
    older events are missing, so that the next verification must rewrite the stream.
    """

    name: str
    latest: EntryId = (0, 0)
    marks: dict[int, int] = field(default_factory=dict)
    is_lost: bool = False
    is_partial: bool = False
    is_intact: bool = True
    is_in_inventory: bool = True
    refusal: str = ""

    def was_already_added(self, event: Event, copies: Collection[str] = ()) -> bool:
        """Return whether an event or a copy was added to the stream, even if it is gone by now."""
        dots = map(split_dot, (event.dot, *copies))
        return any(sequence <= self.marks.get(replica, 0) for replica, sequence in dots)

    def add(self, event: Event) -> Command:
        """Return the command that adds an event behind the latest id."""
        at_ms, (last_ms, number) = event.at_us // 1_000, self.latest
        # A stream takes entries in the order of their ids only, also those that were delayed.
        self.latest = (at_ms, 0) if at_ms > last_ms else (last_ms, number + 1)
        replica, sequence = _dot_of(event)
        self.marks[replica] = max(sequence, self.marks.get(replica, 0))
        return ["XADD", self.name, format_id(self.latest), *fields_of(event)]

    def inventory_entry(self, number: int) -> str:
        """Serialise this state for the inventory hash; ``number`` is the round of the copy."""
        marks = [f"{replica:x}:{sequence}" for replica, sequence in self.marks.items()]
        state = "partial" if self.is_partial else "whole"
        return " ".join([str(number), state, format_id(self.latest), *marks])


class StreamWriter:
    """Builds the Redis commands that write, mend and delete the entries of a bridge's streams.

    The commands come in *steps*: lists in which a failed command skips the rest. The caller runs
    them with ``PositionRecord.write``.
    """

    def __init__(self, record: PositionRecord, inventory: str) -> None:
        self._record, self._inventory = record, inventory
        self._read_state = record.client.register_script(_STATE)
        self._page = record.client.register_script(_ENTRIES)
        self._index: _EntryIdIndex | None = None

    def clear_index(self) -> None:
        """Discard the cached index of entry ids, so that its next use reads the stream again."""
        self._index = None

    async def state_of(self, name: str) -> TargetStream:
        """Return the state of a stream."""
        with translated_errors():
            noted, is_foreign, facts = await self._read_state(keys=[self._inventory, name])
        kind, latest, length, added = facts
        stream = TargetStream(
            name, parse_id(latest), is_intact=added == length, is_in_inventory=bool(noted)
        )
        words = (noted or b"").split()
        # A note may be the round alone.
        is_ours = len(words) == 1 or len(words) > 3
        if kind not in (b"none", b"stream") or (is_foreign and not is_ours):
            what = kind.decode()
            stream.refusal = f"another program has a {what} there: rename or delete that key"
        elif words and stream.latest < (parse_id(words[2]) if len(words) > 2 else (0, 1)):
            # The key is gone, or a reader has made an empty one with its group.
            stream.is_partial = stream.is_lost = True
        elif len(words) > 2:
            stream.is_partial = words[1] == b"partial"
            stream.marks = dict(filter(None, map(_parse_dot, words[3:])))
        elif length:
            self.clear_index()
            stream.marks = (await self._load_index(name)).marks()
        return stream

    async def step_to_write(self, stream: TargetStream, part: StreamPart, number: int) -> Step:
        """Return the commands that write a part to a stream and update the inventory.

        They add the new events, and delete entries in the part's range that the part no longer has.
        ``number`` is the round of the copy.
        """
        step: Step = []
        if stream.is_partial and part.after is None and not part.again:
            step += await self._recreate_commands(stream)
        elif stream.is_lost:
            _logger.warning(
                "Redis has lost the stream %.200r: the next verification writes it anew",
                stream.name,
            )
        stream.is_lost = False
        before = {} if part.after is None else part.after.vector
        # Without its position, the follower writes all events as new ones.
        is_repeated = any(
            min(last, stream.marks.get(replica, 0)) > before.get(replica, 0)
            for replica, last in part.through.vector.items()
        )
        if is_repeated:
            if part.after is None:
                self.clear_index()
            gone = (await self._load_index(stream.name)).ids_absent_from(part)
            step += [["XDEL", stream.name, *some] for some in chunks([*gone])]
        if not part.again:
            if not is_repeated:
                self.clear_index()
            step += [
                stream.add(event)
                for event in part.events
                if not stream.was_already_added(event, part.copies.get(event.dot, ()))
            ]
        return [*step, self.inventory_command(stream, number)]

    def inventory_command(self, stream: TargetStream, number: int) -> Command:
        """Return the command that stores a stream's state in the inventory."""
        return ["HSET", self._inventory, stream.name, stream.inventory_entry(number)]

    async def step_to_mend(
        self, stream: TargetStream, part: StreamPart, number: int
    ) -> tuple[Step, dict[str, str]]:
        """Return the commands that add a part's missing events to a stream.

        Also returns, by dot, the reason for each event that cannot be mended.
        """
        step = await self._recreate_commands(stream) if stream.is_partial else []
        left = {}
        for event in part.events:
            index = await self._load_index(stream.name) if stream.was_already_added(event) else None
            if index is not None and index.has(_dot_of(event)):
                left[event.dot] = f"the entry differs, and Redis changes no entry: {_REWRITE_HINT}"
            elif index is None or stream.is_intact:
                step.append(stream.add(event))
            elif not index.is_trimmed(_dot_of(event)):
                left[event.dot] = f"the entry was deleted between others in Redis: {_REWRITE_HINT}"
        return [*step, self.inventory_command(stream, number)], left

    async def step_to_delete(self, name: str, dots: Collection[str]) -> Step:
        """Return the commands that delete the events with these dots from the stream ``name``."""
        self.clear_index()
        gone = [number async for dot, number, _ in self._entries_by_dot(name) if dot in dots]
        return [["XDEL", name, *some] for some in chunks(gone)]

    async def expected_digests(self, stream: TargetStream, part: StreamPart) -> list[ItemDigest]:
        """Return the digests of a part's events, except those that were trimmed from the stream."""
        events = part.events
        if stream.is_partial:
            # Without a dot, it asks for all events.
            return [ItemDigest(stream.name, "", b"")]
        if not (stream.is_intact or stream.refusal):
            if part.after is None:
                self.clear_index()
            index = await self._load_index(stream.name)
            events = [event for event in events if not index.is_trimmed(_dot_of(event))]
        return [
            ItemDigest(stream.name, one.dot, checksum_of_entry(fields_of(one))) for one in events
        ]

    async def digests(self, name: str) -> AsyncIterator[ItemDigest]:
        """Yield a digest for each event in a Redis stream.

        Yields nothing for a key of another program, or for a stream that is marked as partial and
        will be rewritten anyway.
        """
        stream = await self.state_of(name)
        if not (stream.is_partial or stream.refusal):
            async for dot, _, fields in self._entries_by_dot(name):
                yield ItemDigest(name, dot, checksum_of_entry(fields))

    async def _recreate_commands(self, stream: TargetStream) -> Step:
        """Return the commands that empty a stream; its consumer groups keep their positions."""
        name, step = stream.name, list[Command]()
        if stream.latest != (0, 0):
            with translated_errors():
                groups = await self._record.client.xinfo_groups(name)
            step.append(["DROP", name, "stream"])
            for group in groups:
                at = group["last-delivered-id"]
                step.append(["XGROUP", "CREATE", name, group["name"], at, "MKSTREAM"])
        stream.latest, stream.marks = (0, 0), {}
        stream.is_partial, stream.is_intact = False, True
        self.clear_index()
        return step

    async def _load_index(self, name: str) -> _EntryIdIndex:
        if self._index is None or self._index.name != name:
            index = _EntryIdIndex(name)
            async for dot, number, _ in self._entries(name):
                index.add(dot, parse_id(number))
            self._index = index
        return self._index

    async def _entries_by_dot(self, name: str) -> AsyncIterator[tuple[str, bytes, list[bytes]]]:
        """Yield ``(dot, entry id, fields)`` for each event in a Redis stream.

        If a dot occurs again, the entry id is appended to it, so that duplicates stay
        distinguishable.
        """
        seen = _EntryIdIndex(name)
        async for dot, number, fields in self._entries(name):
            text = fields[2 * fields[::2].index(b"dot") + 1].decode()
            yield f"{text} {number.decode()}" if seen.has(dot) else text, number, fields
            seen.add(dot, parse_id(number))

    async def _entries(self, name: str) -> AsyncIterator[tuple[_Dot, bytes, list[bytes]]]:
        """Yield dot, id and fields of each entry of a bridge; other programs may add their own."""
        after = b"0-0"
        while parse_id(after) != LAST_ID:
            with translated_errors():
                page: list[Any] = await self._page(keys=[name], args=[after])
            if not page:
                return
            for after, fields in page:
                text = dict(zip(fields[::2], fields[1::2], strict=True)).get(b"dot", b"")
                if dot := _parse_dot(text):
                    yield dot, after, fields
            await self._record.renew()


class _EntryIdIndex:
    """A compact map from event dots to the entry ids of one Redis stream: 24 bytes per entry."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._of_replica: dict[int, tuple[array[int], array[int], array[int]]] = {}

    def add(self, dot: _Dot, number: EntryId) -> None:
        """Add an entry; those of a replica nearly always come in order."""
        if dot[0] not in self._of_replica:
            self._of_replica[dot[0]] = array("Q"), array("Q"), array("Q")
        columns = self._of_replica[dot[0]]
        at = bisect_right(columns[0], dot[1])
        for column, value in zip(columns, (dot[1], *number), strict=True):
            column.insert(at, value)

    def marks(self) -> dict[int, int]:
        """Return the highest sequence number of each replica."""
        return {replica: columns[0][-1] for replica, columns in self._of_replica.items()}

    def has(self, dot: _Dot) -> bool:
        """Return whether an entry has a dot."""
        sequences = self._of_replica.get(dot[0], [()])[0]
        return bisect_left(sequences, dot[1]) != bisect_right(sequences, dot[1])

    def is_trimmed(self, dot: _Dot) -> bool:
        """Return whether an event appears to have been trimmed from the beginning of the stream.

        That is so if neither it nor any earlier event of its replica is left.
        """
        return dot[0] not in self._of_replica or dot[1] < self._of_replica[dot[0]][0][0]

    def ids_absent_from(self, part: StreamPart) -> Iterator[str]:
        """Yield the ids of the entries that lie in a part's range but are not among its events."""
        present = {_dot_of(event) for event in part.events}
        present |= {split_dot(dot) for copies in part.copies.values() for dot in copies}
        before = {} if part.after is None else part.after.vector
        for replica, (sequences, times, numbers) in self._of_replica.items():
            first = bisect_right(sequences, before.get(replica, 0))
            for at in range(first, bisect_right(sequences, part.through.vector.get(replica, 0))):
                if (replica, sequences[at]) not in present:
                    yield format_id((times[at], numbers[at]))


def is_unwritten_stream(noted: bytes) -> bool:
    """Return whether an inventory entry describes a stream to which no event was added."""
    return noted.split()[2:] == [b"0-0"]


def _parse_dot(text: bytes) -> _Dot | None:
    found = _DOT.fullmatch(text)
    return (int(found[1], 16), int(found[2])) if found else None


def _dot_of(event: Event) -> _Dot:
    return split_dot(event.dot)
