"""Takes the messages of a topic as items, and reports messages that were lost before that.

The position has an offset for each partition, and a *mark* of the last message taken from it: its
offset, time and size. A topic that was recreated, restored or truncated has other messages at the
same offsets, and only the marks reveal that.
"""

from __future__ import annotations

import asyncio
import heapq
import json
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Any, Final, NamedTuple

from aiokafka import errors

from crdtmem.errors import ConfigError, Unreachable
from crdtmem.integrations.bridge.comparing import Difference, VerificationReport
from crdtmem.integrations.bridge.dated import Dated, set_clock
from crdtmem.integrations.bridge.kafka.client import HEADER_PREFIX, KafkaCluster, topic_of
from crdtmem.integrations.bridge.kafka.reader import (
    DECODING_ERRORS,
    TopicReader,
    UndecodableMessage,
    reading,
)
from crdtmem.integrations.bridge.kafka.record import PositionRecord
from crdtmem.integrations.bridge.kafka.schemas import is_schema_error, of_json
from crdtmem.integrations.bridge.payloads import as_json, as_text
from crdtmem.integrations.bridge.source import SourceItem, SourcePage

_VERSION: Final = 2
"""The version of a taker's record."""

_PAGE: Final = 500
_PAGE_BYTES: Final = 1 << 20
"""A page ends with the message by which it reaches this size."""

_POLL_MS: Final = 200
_LOOK_S: Final = 10.0
"""How often the brokers are asked for added partitions, and whether the topic is still there."""

_BINARY: Final = re.compile(r'\{"\$bytes": "[A-Za-z0-9+/=]*"\}')

Offsets = dict[int, int]


class _MessageMark(NamedTuple):
    """Identifies the last message taken from a partition, to detect a replaced topic."""

    offset: int
    time_ms: int
    size: int


class _PageOfMessages:
    """The messages of one page by partition; ``behind`` has the next offsets to read."""

    def __init__(self, behind: Offsets) -> None:
        self.behind = dict(behind)
        self.partitions: dict[int, list[Any]] = {}
        self._count = self._bytes = 0

    def add(self, message: Any) -> None:
        self.partitions.setdefault(message.partition, []).append(message)
        self.behind[message.partition] = message.offset + 1
        self._count += 1
        self._bytes += _size_of(message)

    @property
    def is_full(self) -> bool:
        return self._count >= _PAGE or self._bytes >= _PAGE_BYTES


class KafkaSource(Dated):
    """A source that reads the messages of one Kafka topic.

    ``name`` distinguishes bridges that read the same topic. A value is decoded by its schema if it
    has one, otherwise as JSON, otherwise as text; failing that it stays bytes. Within a page, the
    messages of different partitions are merged by timestamp.
    """

    def __init__(self, url: str, topic: str, *, name: str = "memory") -> None:
        self._cluster, self._topic = KafkaCluster(url), topic
        self._record = PositionRecord(
            self._cluster, topic_of("crdtmem-taken", topic, name), _VERSION
        )
        set_clock(self._record, self.now_us)
        self.address = ",".join(sorted(self._cluster.options["bootstrap_servers"]))
        self._stack = AsyncExitStack()
        self._reader: TopicReader
        self._context = ""
        # The offsets before and behind the page that was read last, maybe by another bridge.
        self._page: Sequence[Any] = None, None
        # The offsets behind that page, if it has to be read again.
        self._repeat_until: Offsets | None = None
        self._offsets: Offsets = {}
        self._marks: dict[int, _MessageMark] = {}
        self._lost: list[Difference] = []
        # The offsets after the last page that was returned, and those at which the reader stands.
        self._delivered: Offsets = {}
        self._reader_offsets: Offsets | None = None
        self._refreshed_s = 0.0

    async def begin(self) -> str:
        """Take the lease, and return the latest context: see ``Source``."""
        await self._stack.aclose()
        self._cluster.clear_cache()
        noted = await self._record.begin() or {"context": "", "page": [None, None]}
        self._context, self._page = str(noted["context"]), noted["page"]
        return self._context

    async def context_of(self, name: str) -> str:
        """Return the context of another bridge that takes this topic: see ``LocatedSource``."""
        topic, noted = topic_of("crdtmem-taken", self._topic, name), None
        with self._cluster.translated_errors():
            async with reading(self._cluster) as reader:
                if topic in await reader.topics():
                    noted = await self._record.position_in(reader, topic)
        return "" if noted is None else str(noted["context"])

    async def open(self, position: str | None) -> None:
        """Continue behind the offsets of a position: see ``Source``."""
        held = {} if position is None else json.loads(position)
        self._marks = {
            int(name): _MessageMark(*mark) for name, mark in held.pop("marks", {}).items()
        }
        self._delivered = _with_int_keys(held)
        self._offsets, self._lost, self._reader_offsets = dict(self._delivered), [], None
        with self._cluster.translated_errors():
            self._reader = await self._stack.enter_async_context(reading(self._cluster, _POLL_MS))
            extent = await self._refresh_offsets(at_marks=True)
        before, behind = map(_with_int_keys, self._page)
        # A partition that the memory's position lacks was read from its beginning.
        follows = self._delivered.keys() <= before.keys() <= extent.keys() and all(
            at == self._delivered.get(number, min(at, extent[number].start))
            and behind[number] <= extent[number].stop
            for number, at in before.items()
        )
        is_same = all(one.kind != "changed" for one in self._lost)
        self._repeat_until = behind if behind and follows and is_same else None

    # ------------------------------------------------------------------ the partitions

    async def _refresh_offsets(self, *, at_marks: bool = False) -> dict[int, range]:
        """Update the read offsets after partitions were added, trimmed or recreated.

        Returns the range of available offsets for each partition. Messages that were lost are
        reported with the next page. ``at_marks`` forces the check of ``_replaced_partitions``.
        """
        topic = self._topic
        if topic not in await self._reader.topics():
            if not self._offsets:
                raise ConfigError(
                    f"there is no topic {topic!r:.100}", hint="check its name, and your rights"
                )
            raise Unreachable(
                f"the topic {topic} is gone", hint="it is taken on once it is back", answered=True
            )
        extent = await self._reader.offset_ranges(topic)
        offsets, lost = dict(self._offsets), []
        replaced = {one for one, at in offsets.items() if at > extent.get(one, range(0)).stop}
        if at_marks or replaced:
            replaced |= await self._replaced_partitions(extent)
        for number in sorted(replaced):
            offsets[number], found = await self._resume(number, extent.get(number))
            lost += found
        for number, there in extent.items():
            at = offsets.get(number, 0 if self._offsets else there.start)
            if at < there.start:
                detail = f"offsets {at} to {there.start - 1} were deleted before they were taken"
                name = f"{topic}/{number}"
                lost.append(Difference("lost", name, "left", detail, there.start - at))
            offsets[number] = max(at, there.start)
        self._offsets = {number: offsets[number] for number in extent}
        self._marks = {one: mark for one, mark in self._marks.items() if one not in replaced}
        self._lost += lost
        self._repeat_until = None if replaced else self._repeat_until
        self._refreshed_s = asyncio.get_running_loop().time()
        return extent

    async def _replaced_partitions(self, extent: Mapping[int, range]) -> set[int]:
        """Return the partitions that were recreated or truncated since they were last read.

        They are recognised by the last message taken: the message now at its offset has a different
        timestamp or size.
        """
        found = set()
        async with reading(self._cluster) as reader:
            for number, mark in self._marks.items():
                message = await self._message_at(reader, extent, number, mark.offset)
                if message is not None and _mark_of(message) not in (None, mark):
                    found.add(number)
                await self._record.renew()
        return found

    async def _resume(self, number: int, there: range | None) -> tuple[int, list[Difference]]:
        """Return the offset at which a replaced partition continues, and differences to report."""
        name = f"{self._topic}/{number}"
        if there is None:
            return 0, [Difference("changed", name, "mended", "the partition is gone")]
        if not self._marks:
            raise ConfigError(
                f"{name} ends at {there.stop}, but {self._offsets[number]} was taken already",
                hint="if the topic was created anew, take it under another --name",
            )
        mark = self._marks.get(number) or max(self._marks.values(), key=lambda one: one.time_ms)
        later = await self._reader.first_offset_after(self._topic, number, mark.time_ms)
        at = there.stop if later is None else later
        detail = f"it was created anew or truncated, and is taken on from offset {at}"
        found = [Difference("changed", name, "mended", detail)]
        if at > there.start:
            detail = (
                f"offsets {there.start} to {at - 1} are no later than what was taken, and are "
                "passed over; another --name takes them all"
            )
            found.append(Difference("missing", name, "left", detail, at - there.start))
        return at, found

    async def _message_at(
        self, reader: TopicReader, extent: Mapping[int, range], number: int, at: int
    ) -> Any:
        """Return the message at an offset of a partition; ``None`` if there is none."""
        if at not in extent.get(number, ()):
            return None
        found = [one async for one in reader.between(self._topic, number, range(at, at + 1))]
        return found[0] if found else None

    # ------------------------------------------------------------------ pages

    async def next(self, *, wait: bool) -> SourcePage | None:
        """Return the next messages: see ``Source``."""
        with self._cluster.translated_errors():
            if self._repeat_until is None:
                page = await self._next_messages(wait=wait)
            else:
                page = await self._between(self._repeat_until, is_bounded=False)
        if page is None:
            return None
        partitions = [page.partitions[number] for number in sorted(page.partitions)]
        # Those of one partition stay in their order.
        messages = heapq.merge(*partitions, key=lambda message: message.timestamp or 0)
        items = []
        for message in messages:
            await self._record.renew()
            items.append(await self._item(message))
        await self._record.renew()
        if items and self._repeat_until is None:
            self._page = _with_text_keys(self._offsets), _with_text_keys(page.behind)
            await self._store_record()
        for number, some in page.partitions.items():
            if (mark := _mark_of(some[-1])) is not None:
                self._marks[number] = mark
        self._offsets, self._delivered, self._repeat_until = page.behind, page.behind, None
        lost, self._lost = self._lost, []
        position = {**_with_text_keys(page.behind), "marks": _with_text_keys(self._marks)}
        return SourcePage(items, json.dumps(position, sort_keys=True), lost)

    async def note_backlog(self) -> Callable[[], Awaitable[bool]]:
        """Note the end of each partition: see ``BusySource``."""
        with self._cluster.translated_errors():
            extent = await self._refresh_offsets()

        async def is_taken() -> bool:
            # A partition that has disappeared since has no offset, and holds nothing up.
            return not self._lost and all(
                at >= extent[number].stop
                for number, at in self._offsets.items()
                if number in extent
            )

        return is_taken

    async def _next_messages(self, *, wait: bool) -> _PageOfMessages | None:
        """Return the next page of messages, renewing the lease while waiting for it.

        Without ``wait``, returns ``None`` at the end of the topic. An empty page is returned when
        the offsets advance without a message. Otherwise a transaction marker would be counted as a
        lost message once retention has deleted it.
        """
        loop = asyncio.get_running_loop()
        while self._offsets == self._delivered and not self._lost:
            if loop.time() - self._refreshed_s >= _LOOK_S:
                await self._refresh_offsets()
                continue
            await self._record.renew()
            try:
                page = await self._poll()
            except errors.OffsetOutOfRangeError:
                await self._refresh_offsets()
                continue
            except DECODING_ERRORS:
                ends = {
                    number: there.stop for number, there in (await self._refresh_offsets()).items()
                }
                page = await self._between(ends, is_bounded=True)
            if page.behind != self._delivered:
                return page
            if not wait:
                extent = await self._refresh_offsets()
                is_at_end = all(self._offsets[one] >= extent[one].stop for one in extent)
                if is_at_end and self._offsets == self._delivered and not self._lost:
                    return None
        return _PageOfMessages(self._offsets)

    async def _poll(self) -> _PageOfMessages:
        """Return the messages that have arrived, or the first ones that arrive soon."""
        if self._reader_offsets != self._offsets:
            self._reader.move(self._topic, self._offsets)
        self._reader_offsets, page = None, _PageOfMessages(self._offsets)
        while not page.is_full:
            message = await self._reader.next(0 if page.partitions else _POLL_MS)
            if message is None:
                break
            page.add(message)
        page.behind = self._reader_offsets = await self._reader.offsets()
        return page

    async def _between(self, ends: Offsets, *, is_bounded: bool) -> _PageOfMessages:
        """Return the messages up to some offsets, also those that the client cannot decode."""
        page = _PageOfMessages(self._offsets)
        async with reading(self._cluster) as reader:
            for number, at in self._offsets.items():
                offsets = range(at, max(at, ends.get(number, at)))
                async for message in reader.between(self._topic, number, offsets):
                    page.add(message)
                    if is_bounded and page.is_full:
                        return page
                page.behind[number] = offsets.stop
                await self._record.renew()
        return page

    async def _store_record(self) -> None:
        await self._record.write({"context": self._context, "page": list(self._page)})

    async def taken(self, position: str, context: str) -> None:
        """Store the context in which the memory committed the latest page: see ``Source``."""
        self._context = context
        await self._store_record()

    # ------------------------------------------------------------------ items

    async def _item(self, message: Any) -> SourceItem:
        """Return the item of a message, whose key and value may name a schema."""
        origin = f"{self._topic}/{message.partition}/{message.offset}"
        if isinstance(message, UndecodableMessage):
            refusal = "its batch is damaged, or has a header whose name is not UTF-8"
            return SourceItem("", None, origin=origin, refusal=refusal)
        values: dict[str, list[Any]] = {}
        for name, data in message.headers:
            values.setdefault(name, []).append(None if data is None else as_text(data))
        kind = str(values.get(f"{HEADER_PREFIX}kind", [""])[-1] or "")
        headers = {
            name: some[0] if len(some) == 1 else some
            for name, some in values.items()
            if not name.startswith(HEADER_PREFIX)
        }
        key = await self._key(message.key or b"")
        data = message.value
        value, refusal = (None, "") if data is None else await self._read(data, of_json)
        time_us = max(0, message.timestamp or 0) * 1_000
        return SourceItem(key, value, kind, headers, time_us, origin, refusal)

    async def _key(self, data: bytes) -> str:
        """Return a message's key as text. Distinct keys without a schema give distinct texts."""
        key, refusal = await self._read(data, _decode_schemaless_key)
        if refusal:
            # Many numbers begin as if they named a schema, so a key that does not fit is no fault.
            key = _decode_schemaless_key(data)
        return key if isinstance(key, str) else as_json(key).decode()

    async def _read(self, data: bytes, read_plain: Callable[[bytes], Any]) -> tuple[Any, str]:
        """Return the decoded data and ``""``, or ``None`` and why it does not fit its schema."""
        registry = self._cluster.registry
        try:
            if registry is None or (schema := await registry.schema_of(data)) is None:
                return read_plain(data), ""
            return registry.read(data, schema), ""
        except ConfigError as error:
            if not is_schema_error(error):
                raise
            return None, str(error)

    # ------------------------------------------------------------------ verifying

    async def verify(self, report: VerificationReport) -> None:
        """Compare offsets and marks with the topic; what differs comes with the next page."""
        self._cluster.clear_cache()
        with self._cluster.translated_errors():
            extent = await self._refresh_offsets(at_marks=True)
        report.compared += len(extent)
        report.checked.append(
            f"the offsets of each partition of {self._topic}, and the time and size of its latest "
            "message if it is still there, with those that were taken"
        )

    async def again(self, origin: str) -> SourceItem | None:
        """Return the message at ``TOPIC/PARTITION/OFFSET`` once more: see ``CheckedSource``."""
        place = re.fullmatch(rf"{re.escape(self._topic)}/(\d+)/(\d+)", origin)
        if place is None:
            return None
        await self._record.renew()
        with self._cluster.translated_errors():
            async with reading(self._cluster) as reader:
                await reader.topics()
                extent = await reader.offset_ranges(self._topic)
                message = await self._message_at(reader, extent, int(place[1]), int(place[2]))
        return None if message is None else await self._item(message)

    async def remove(self) -> Sequence[str]:
        """Delete the record; the topic that was taken has nothing of this bridge."""
        return [await self._record.remove()]

    async def close(self) -> None:
        """Give the lease back. Idempotent."""
        await self._stack.aclose()
        await self._cluster.close()
        await self._record.close()


def _decode_schemaless_key(data: bytes) -> str | bytes:
    """Decode a message key that has no schema: as text if possible, otherwise as bytes.

    Text of the form ``{"$bytes": "..."}`` also stays bytes, because it would collide with the JSON
    encoding of a binary key.
    """
    key = as_text(data)
    return data if isinstance(key, str) and _BINARY.fullmatch(key) else key


def _size_of(message: Any) -> int:
    headers = sum(len(name) + len(value or b"") for name, value in message.headers)
    return len(message.key or b"") + len(message.value or b"") + headers


def _mark_of(message: Any) -> _MessageMark | None:
    if isinstance(message, UndecodableMessage):
        return None
    return _MessageMark(message.offset, max(0, message.timestamp or 0), _size_of(message))


def _with_int_keys(offsets: Mapping[str, int] | None) -> Offsets:
    return {int(name): at for name, at in (offsets or {}).items()}


def _with_text_keys(numbered: Mapping[int, Any]) -> dict[str, Any]:
    return {str(number): one for number, one in numbered.items()}
