"""Takes the entries of one stream of Redis, and reports entries that were deleted before that.

Redis counts the entries that were ever added to a stream. The position counts those that were taken
or reported as lost. Whenever the number of waiting entries is known, which is so before the first
entry and at the end of the stream, the remainder must have been lost.

The position also names the stream's first entry. That tells a stream that was deleted and created
again, which is taken from its beginning, from one that has only come back with older data.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from crdtmem.api.transfer.export import from_json
from crdtmem.errors import ConfigError, InvalidValue
from crdtmem.integrations.bridge.comparing import Difference, VerificationReport
from crdtmem.integrations.bridge.dated import Dated
from crdtmem.integrations.bridge.payloads import as_text
from crdtmem.integrations.bridge.redis.client import (
    STREAM_INFO,
    EntryId,
    PositionRecord,
    format_id,
    parse_id,
    translated_errors,
)
from crdtmem.integrations.bridge.redis.streams import LAST_ID, READ_ENTRIES
from crdtmem.integrations.bridge.redis.values import FIELDS
from crdtmem.integrations.bridge.running import RENEWED_S
from crdtmem.integrations.bridge.source import SourceItem, SourcePage

_VERSION: Final = 3
"""The version of the record and of the positions; in version 1 a position is an id alone."""

_START: Final = (0, 0)
_UNKNOWN: Final = -1
_EVENT_FIELDS: Final = frozenset(FIELDS) - {"key", "kind"}

_EARLIEST_US: Final = 10**15
_AHEAD_US: Final = 86_400 * 10**6
"""An id before the year 2001, or more than a day ahead, is a program's own number and no time."""

_READ: Final = f"""{STREAM_INFO}{READ_ENTRIES}
local facts, first = about(KEYS[1])
local mark = first and redis.sha1hex(table.concat(first[2], '\\0')):sub(1, 8) or ''
local page, is_all = {{}}, true
if first and ARGV[1] ~= '' then
    page = entries(KEYS[1], ARGV[1], ARGV[2])
    local newest = redis.call('XREVRANGE', KEYS[1], '+', '-', 'COUNT', 1)[1]
    is_all = #page == 0 or page[#page][1] == newest[1]
end
return {{facts, first and first[1] or '0-0', mark, page, is_all}}
"""

_logger = logging.getLogger(__name__)


class _Position(NamedTuple):
    """How far a Redis stream has been read.

    ``last`` is the id of the last entry taken, and ``counted`` the number of entries taken or
    reported as lost. ``first`` and ``mark`` are the id and checksum of the stream's first entry at
    that time, if it had one. ``life`` counts how often the stream was deleted and recreated.
    """

    last: EntryId = _START
    counted: int = _UNKNOWN
    first: EntryId = _START
    mark: str = ""
    life: int = 0

    @classmethod
    def parse(cls, text: str) -> _Position:
        last, *more = text.split(" ")
        if not more:
            return cls(parse_id(last))
        return cls(parse_id(last), int(more[0]), parse_id(more[1]), more[2], int(more[3]))

    def __str__(self) -> str:
        return (
            f"{format_id(self.last)} {self.counted} {format_id(self.first)} {self.mark} {self.life}"
        )


class _StreamState(NamedTuple):
    """A snapshot of a Redis stream's metadata, with one page of its entries.

    ``added`` counts all entries ever added. ``first`` and ``mark`` are the id and checksum of the
    first entry. ``is_all`` is true if the page reaches the end of the stream.
    """

    exists: bool
    latest: EntryId
    length: int
    added: int
    first: EntryId
    mark: str
    entries: list[Any]
    is_all: bool

    def was_recreated_since(self, at: _Position) -> bool:
        """Return whether the stream was deleted and created again since a position."""
        if self.latest == _START or at.last == _START:
            return False
        if self.mark and at.mark and self.first <= at.first:
            return (self.first, self.mark) != (at.first, at.mark)
        if self.added == _UNKNOWN or at.counted == _UNKNOWN:
            return self.latest < at.last
        # The former first entry is gone, so the same stream has had more than it has.
        return self.added == self.length or self.added - (self.waiting(at) or 0) < at.counted

    def waiting(self, at: _Position) -> int | None:
        """Return how many entries follow a position, if that shows without reading them all."""
        if self.first > at.last:
            return self.length
        return len(self.entries) if self.is_all else None


class RedisSource(Dated):
    """A source that reads the entries of one Redis stream.

    ``name`` distinguishes bridges that read the same stream. An entry that was written by a bridge
    is decoded into the original event. For any other entry, the fields ``key`` and ``kind`` become
    the item's key and kind, and the remaining fields become its value, as a dict.
    """

    def __init__(self, url: str, stream: str, *, name: str = "memory") -> None:
        self._stream = stream
        self._record = PositionRecord(url, f"{stream}::taken:{name}", _VERSION)
        given = self._record.client.connection_pool.connection_kwargs
        server = given.get("path") or f"{given.get('host')}:{given.get('port', 6379)}"
        self.address = f"{server}/{given.get('db', 0)}"
        self._read = self._record.client.register_script(_READ)
        # The record has the page that was read last, maybe by another bridge: the positions around
        # it, the id that it follows, the number of its entries, and what was lost before it.
        self._stored: dict[str, Any] = {}
        self._position = ""
        self._at = _Position()
        self._went_back = self._has_waited = False
        self._warned: set[str] = set()

    async def begin(self) -> str:
        """Take the lease, and return the latest context: see ``Source``."""
        self._stored = await self._record.begin(self._stream) or {"context": "", "page": ["", ""]}
        await self._record.warn_of_eviction(("allkeys",), "the stream with all that is not taken")
        return str(self._stored["context"])

    async def context_of(self, name: str) -> str:
        """Return the context of another bridge that takes this stream: see ``LocatedSource``."""
        with translated_errors():
            stored = await self._record.client.hget(f"{self._stream}::taken:{name}", "position")
        return str(json.loads(stored)["context"]) if stored else ""

    async def open(self, position: str | None) -> None:
        """Continue behind a position: see ``Source``."""
        self._position = position or "0-0"
        self._at = _Position.parse(self._position)
        # The record goes back with the stream, as after a failover to a replica that lagged.
        page = self._stored["page"]
        self._went_back = bool(position and page[0]) and position not in page
        if self._went_back:
            # Unless it is the memory that has gone back: then the stream repeats the entries.
            noted = _Position.parse(page[0])
            self._went_back = (self._at.life, self._at.last) >= (noted.life, noted.last)

    async def next(self, *, wait: bool) -> SourcePage | None:
        """Return the next entries: see ``Source``."""
        if self._stored["page"][0] == self._position:
            return await self._repeat_stored_page()
        self._has_waited = self._has_waited or wait
        while True:
            look = await self._read_state(self._at.last)
            if not look.exists:
                self._handle_missing_stream()
            elif (page := await self._next_page(look)) is not None:
                return page
            await self._record.renew()
            if not wait:
                return None
            with translated_errors():
                after = {self._stream: format_id(self._at.last)}
                await self._record.client.xread(after, 1, int(RENEWED_S * 1_000))

    async def note_backlog(self) -> Callable[[], Awaitable[bool]]:
        """Note the id of the latest entry: see ``BusySource``."""
        look = await self._read_state(self._at.last)
        # The ids of a stream that was made anew are comparable only in its next life.
        life = self._at.life + look.was_recreated_since(self._at)

        async def is_taken() -> bool:
            return self._at.life == life and self._at.last >= look.latest

        return is_taken

    async def taken(self, position: str, context: str) -> None:
        """Store the context in which the memory committed the latest page: see ``Source``."""
        self._stored["context"] = context
        await self._record.write(self._stored)

    async def verify(self, report: VerificationReport) -> None:
        """Compare the stream's count of entries with the position's: see ``CheckedSource``.

        An entry never changes, so counts suffice. What is lost comes with the next page.
        """
        look, at = await self._read_state(None), self._at
        await self._record.renew()
        if not look.exists:
            detail = "there is no such stream; entries that were not taken are lost with it"
            report.add(Difference("lost", self._stream, "left", detail))
        elif look.added == _UNKNOWN:
            report.checked.append(f"the latest id of {self._stream}: Redis 6 counts no entries")
        else:
            report.checked.append(f"the entries ever added to {self._stream}, by their number")
            report.compared += max(0, at.counted)

    async def again(self, origin: str) -> SourceItem | None:
        """Return a rejected entry once more, if the stream still has it."""
        number, *life = origin.removeprefix(f"{self._stream}/").split("/")
        if (
            not origin.startswith(f"{self._stream}/")
            or int(life[0] if life else 0) != self._at.life
        ):
            return None
        at_ms, sequence = parse_id(number)
        before = (at_ms, sequence - 1) if sequence else (at_ms - 1, LAST_ID[1])
        look = await self._read_state(before, number)
        if not look.entries or look.was_recreated_since(self._at._replace(counted=_UNKNOWN)):
            return None
        return self._item(*look.entries[0])

    async def remove(self) -> Sequence[str]:
        """Delete the record, which is all that this bridge has made: see ``CheckedSource``."""
        return [await self._record.remove()]

    async def close(self) -> None:
        """Give the lease back. Idempotent."""
        await self._record.close()

    async def _read_state(self, after: EntryId | None, last: str = "+") -> _StreamState:
        """Return the state of the stream, with the entries ``after`` an id."""
        bounds = ["" if after is None or after == LAST_ID else format_id(after), last]
        with translated_errors():
            facts, first, mark, page, is_all = await self._read(keys=[self._stream], args=bounds)
        kind, latest, length, added = facts
        if kind not in (b"none", b"stream"):
            raise ConfigError(
                f"{self._stream!r:.100} is a {kind.decode()}, not a stream",
                hint="--take names a stream",
            )
        exists, ids = kind == b"stream", (parse_id(latest), parse_id(first))
        return _StreamState(
            exists, ids[0], length, added, ids[1], mark.decode(), page, bool(is_all)
        )

    def _handle_missing_stream(self) -> None:
        """React to a missing stream, keeping the position in case the stream comes back.

        Raises ``ConfigError`` unless the bridge has begun to wait for new entries. Otherwise logs a
        warning if entries had already been taken.
        """
        if not self._has_waited:
            raise ConfigError(
                f"there is no stream {self._stream!r:.100}", hint="check name and database"
            )
        if self._at.last == _START:
            self._at = self._at._replace(counted=0)
        else:
            self._warn_once("was deleted or evicted; the bridge waits for a new one")

    def _warn_once(self, what: str) -> None:
        if what not in self._warned:
            self._warned.add(what)
            _logger.warning("the stream %.200r %s", self._stream, what)

    async def _next_page(self, look: _StreamState) -> SourcePage | None:
        """Build the next page from the snapshot ``look``, and store its bounds in the record.

        Returns ``None`` if there are no new entries, no losses and no change of position.
        """
        at, lost = self._at, []
        if look.latest == _START and at.last != _START:
            self._warn_once("was deleted or evicted; the bridge waits for a new one")
            return None
        if self._went_back:
            self._warn_once("has come back with older data; what was taken is not taken again")
            at = at._replace(counted=_UNKNOWN)
        elif look.was_recreated_since(at):
            detail = "the stream was deleted and made anew; any entries not taken before are lost"
            lost.append(Difference("lost", self._stream, "left", detail))
            at, look = _Position(counted=0, life=at.life + 1), await self._read_state(_START)
        counted, waiting = at.counted, look.waiting(at)
        if counted == _UNKNOWN and _START < at.last < (look.first if look.length else look.latest):
            self._warn_once(
                "is trimmed beyond the position; it does not show how many entries are lost"
            )
        if look.added == _UNKNOWN:
            counted = _UNKNOWN
        elif waiting is not None:
            if counted != _UNKNOWN and (gone := look.added - waiting - counted) > 0:
                lost.append(self._lost_entries_difference(gone, at.last))
            counted = look.added - waiting
        if not (look.entries or lost or self._went_back or counted != at.counted):
            return None
        last = parse_id(look.entries[-1][0]) if look.entries else at.last
        counted += 0 if counted == _UNKNOWN else len(look.entries)
        behind = str(_Position(last, counted, look.first, look.mark, at.life))
        self._went_back = False
        if behind == self._position:
            return None
        self._stored |= {"page": [self._position, behind], "after": format_id(at.last)}
        self._stored |= {"entries": len(look.entries), "lost": lost}
        await self._record.write(self._stored)
        return self._page(look.entries, behind, lost)

    async def _repeat_stored_page(self) -> SourcePage:
        """Return the page that the record describes again, because the memory has not stored it.

        Entries that were deleted in the meantime are reported as lost.
        """
        noted, behind = self._stored, self._stored["page"][1]
        at, after = _Position.parse(behind), parse_id(noted.get("after", noted["page"][0]))
        entries: list[Any] = []
        # A stored page may be larger than one read.
        while (reached := parse_id(entries[-1][0]) if entries else after) < at.last:
            look = await self._read_state(reached, format_id(at.last))
            if not look.entries or look.was_recreated_since(at._replace(counted=_UNKNOWN)):
                break
            entries += look.entries
        lost = [Difference(*one) for one in noted.get("lost", ())]
        if (gone := noted.get("entries", 0) - len(entries)) > 0:
            lost.append(self._lost_entries_difference(gone, after))
        await self._record.renew()
        return self._page(entries, behind, lost)

    def _lost_entries_difference(self, number: int, after: EntryId) -> Difference:
        detail = (
            f"trimmed or deleted in Redis before they were taken, noticed at {format_id(after)}"
        )
        return Difference("lost", self._stream, "left", detail, number)

    def _page(self, entries: list[Any], behind: str, lost: list[Difference]) -> SourcePage:
        self._position, self._at = behind, _Position.parse(behind)
        return SourcePage([self._item(*entry) for entry in entries], behind, lost)

    def _item(self, entry_id: bytes, fields: list[bytes]) -> SourceItem:
        """Return an entry's item: the event of a bridge, or one with the entry's id as its key."""
        number, life = entry_id.decode(), self._at.life
        origin = f"{self._stream}/{number}/{life}" if life else f"{self._stream}/{number}"
        values: dict[str, list[bytes]] = {}
        for name, data in zip(fields[::2], fields[1::2], strict=True):
            values.setdefault(_name(name), []).append(data)
        key, kind = (_name(values.pop(name, [b""])[-1]) for name in ("key", "kind"))
        if values.keys() == _EVENT_FIELDS:
            with suppress(ValueError, RecursionError, InvalidValue):
                value, headers = (from_json(json.loads(values[n][0])) for n in ("value", "headers"))
                if isinstance(headers, dict):
                    return SourceItem(
                        key, value, kind, headers, self._time(int(values["at_us"][0])), origin
                    )
        texts = {
            name: as_text(some[0]) if len(some) == 1 else [*map(as_text, some)]
            for name, some in values.items()
        }
        return SourceItem(
            key or number, texts, kind, {}, self._time(parse_id(number)[0] * 1_000), origin
        )

    def _time(self, at_us: int) -> int:
        return at_us if _EARLIEST_US <= at_us <= self.now_us() + _AHEAD_US else 0


def _name(data: bytes) -> str:
    """Return a key or the name of a field as text; one that is no UTF-8 in hexadecimal."""
    text = as_text(data)
    return text if isinstance(text, str) else f"\ufffd{data.hex()}"
