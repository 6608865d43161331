"""A target and sources in dicts and lists, which tests change behind a bridge's back."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Any

from crdtmem.crdt.entries import parse_dot
from crdtmem.errors import Unreachable
from crdtmem.integrations.bridge.comparing import (
    Difference,
    ItemDigest,
    VerificationReport,
    checksum_of,
)
from crdtmem.integrations.bridge.source import SourceItem, SourcePage
from crdtmem.integrations.bridge.target import Refusal, TargetPart, TargetPosition
from tests.support.waiting import eventually


class Dicts:
    """A target that holds values by name and dot, and refuses the value ``unfit``."""

    def __init__(self) -> None:
        self.held: dict[tuple[str, str], Any] = {}
        self.position: TargetPosition | None = None
        self.while_read: Callable[[], Any] | None = None

    async def begin(self) -> TargetPosition | None:
        return self.position

    def name_of(self, place) -> str:
        return "/".join([*place[0], *place[1:]])

    def _values(self, part: TargetPart) -> dict[tuple[str, str], Any]:
        values = {
            (self.name_of((one.space, one.datatype, one.key)), ""): one.reading
            and one.reading.value
            for one in part.keys
        }
        for page in part.events:
            name = self.name_of((page.space, "stream", page.stream))
            values |= {(name, event.dot): event.value for event in page.events}
        return values

    async def write(self, part: TargetPart, position: TargetPosition) -> list[Refusal]:
        for page in [one for one in part.events if one.again]:
            name = self.name_of((page.space, "stream", page.stream))
            for one in [one for one in self.held if one[0] == name]:
                dot = parse_dot(one[1])
                is_before = page.after is not None and page.after.vector.covers(dot)
                if page.through.vector.covers(dot) and not is_before:
                    del self.held[one]
        await self.mend(part, [], position)
        self.position = position
        unfit = [one for one in part.keys if one.reading and one.reading.value == "unfit"]
        return [Refusal((one.space, one.datatype, one.key), "", "it is unfit") for one in unfit]

    async def finish_copy(self, position: TargetPosition) -> None:
        self.position = position

    async def close(self) -> None:
        pass

    async def digests_of(self, part: TargetPart) -> list[ItemDigest]:
        return [
            ItemDigest(*one, checksum_of(repr(value))) for one, value in self._values(part).items()
        ]

    async def digests(self) -> AsyncIterator[ItemDigest]:
        for one, value in list(self.held.items()):
            yield ItemDigest(*one, checksum_of(repr(value)))
        if self.while_read is not None:
            await self.while_read()

    async def mend(
        self, part: TargetPart, surplus, position: TargetPosition
    ) -> dict[tuple[str, str], str]:
        values = {**dict.fromkeys(surplus), **self._values(part)}
        self.held |= values
        self.held = {one: value for one, value in self.held.items() if value not in (None, "unfit")}
        return {one: "it is unfit" for one, value in values.items() if value == "unfit"}

    async def remove(self) -> list[str]:
        self.held, self.position = {}, None
        return ["the dict"]


class Log:
    """A source with a list of items; a position is the number of items before it."""

    def __init__(self, *items: SourceItem, page: int = 500) -> None:
        self.items: list[SourceItem] = []
        self.page, self.at, self.first = page, 0, 0
        self.fails_at_begin = 0
        self._end = 0
        self.add(*items)

    def add(self, *items: SourceItem) -> None:
        for item in items:
            self.items.append(replace(item, origin=f"log/{len(self.items)}"))

    async def begin(self) -> str:
        if self.fails_at_begin:
            self.fails_at_begin -= 1
            raise Unreachable("the server is read-only", answered=True)
        return ""

    async def open(self, position: str | None) -> None:
        self.at = int(position or 0)

    async def next(self, *, wait: bool) -> SourcePage | None:
        if self.at == len(self.items) and not wait:
            return None
        await eventually(lambda: self.at < len(self.items), "next item")
        if self._end <= self.at:
            self._end = min(self.at + self.page, len(self.items))
        gone = max(0, self.first - self.at)
        lost = [Difference("lost", "log", "left", "they were trimmed", gone)] if gone else []
        return SourcePage(self.items[self.at + gone : self._end], str(self._end), lost)

    async def taken(self, position: str, context: str) -> None:
        self.at = int(position)

    async def close(self) -> None:
        pass

    async def verify(self, report: VerificationReport) -> None:
        report.checked.append("the log")

    async def again(self, origin: str) -> SourceItem | None:
        return self.items[int(origin.partition("/")[2])]

    async def remove(self) -> list[str]:
        return ["the position"]


class Rows(Log):
    """A table: the latest item of each key is its row."""

    def _rows(self) -> dict[str, SourceItem]:
        return {item.key: item for item in self.items}

    async def again(self, origin: str) -> SourceItem | None:
        return next((one for one in self._rows().values() if one.origin == origin), None)

    async def rows(self) -> AsyncIterator[SourceItem]:
        for item in self._rows().values():
            if item.value is not None:
                yield item
