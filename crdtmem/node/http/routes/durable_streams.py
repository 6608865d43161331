"""Serves streams by the Durable Streams protocol 1.0, under ``/streams/SPACE/PATH``.

A reader that lost its connection continues from its *offset*, at any node. An offset is the context
after the last event that was read. The sum of the context's sequences precedes it, so that offsets
sort as text in the order of the stream, as the protocol asks. An append to a text stream may end in
the middle of a UTF-8 character. A read then ends before that character, and its offset contains the
bytes that were held back. So every answer can be decoded alone, and any node can continue from its
offset.

An append is one transaction. In a JSON stream it publishes one event per message; in any other
stream one event with the bytes, or several if they are long. What the protocol keeps beside the
content are attributes of the stream, written in the same transaction, so a retry after a crash
counts once:

* ``content``: the type, the lifetime in seconds, and the time of expiry; absent after a deletion
* ``used``: when a stream with a lifetime was last read or written, in microseconds
* ``closed``, ``sequence``: whether the stream is closed, and its last ``Stream-Seq``
* ``producer ID``: the epoch of a producer, and its last sequence
* ``fork``: the request for a fork, and the streams that it reads before its own events, with ends
* ``fork NAME``, ``deleted``: a deleted stream keeps its events as long as a fork needs them

Requests that write to one stream are checked and carried out one after the other, at each node.
Nodes do not wait for each other, so a closed stream still gains what another node appends before it
learns of the closing. A request writes one transaction, even if it changes the sources of a fork,
so a refused request has changed nothing.

The rules of a fork hold for the events that it inherits. They are applied when these are read,
because any writer can set the attribute ``fork`` and so inherit events that were never checked
against them.

``docs/streams.md`` has the rules and limits for clients.
"""

from __future__ import annotations

import asyncio
import base64
import codecs
import hashlib
import re
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial, reduce
from typing import Annotated, Any, Final, Literal, NamedTuple

import pydantic_core
from aiohttp import web
from pydantic import AfterValidator, BaseModel, Field, ValidationError

from crdtmem.common.wall_clock import elapsed_us, now_us
from crdtmem.crdt.codec import Frozen, thaw
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.streams.event import PART_OF, Event, EventsRead
from crdtmem.crdt.streams.lifetime import ends_at_us, has_live_fork, sources_of
from crdtmem.crdt.streams.rules import check_and_mask
from crdtmem.crdt.units import SECOND_US
from crdtmem.crdt.version_vector import Context, complete_text
from crdtmem.errors import (
    CrdtmemError,
    Forbidden,
    HistoryGap,
    InvalidValue,
    LimitExceeded,
    NotCaughtUp,
    UnknownName,
)
from crdtmem.node.containers import check_json
from crdtmem.node.http.backend import RequestBackend
from crdtmem.node.http.exchange import CONTEXT, HEADERS, HttpExchange, header_text
from crdtmem.node.http.negotiation import JSON
from crdtmem.node.http.problems import Refusal
from crdtmem.node.http.routing import OCTETS, Route, text_of
from crdtmem.node.http.server_sent_events import EventWriter, stream_events
from crdtmem.replica.transaction import Committed, Operation, WriteOptions, with_added_subjects
from crdtmem.runtime.streams.short_cursors import SHORT_ENTRIES

_CLOSING: Final = "stream-closed"
"""The kind of the event that wakes the readers of a stream when it is closed. It has no content."""

_START_OFFSETS: Final = (
    "-1",
    f"{0:016}_{0:016}",
)  # the second is that of the protocol's own server
_PAGE: Final = 1_000
_PIECE_BYTES: Final = 256 * 1024
_QUICKLY_READ_BYTES: Final = 32 * 1024
_LONGEST_POLL_MS: Final = 60_000
_CURSOR_S: Final = 20
"""How long readers get the same cursor, so that a cache can answer them together."""

_LIFETIME: Final = re.compile(r"0|[1-9]\d{0,9}", re.ASCII)
_NUMBER: Final = re.compile(r"\d{1,16}", re.ASCII)
_OFFSET: Final = re.compile(r"[0-9a-f]{16}(?:\.((?:[0-9a-f]{2}){1,3}))?_(c1\.[A-Za-z0-9_-]*)")
_OTHER_CHARSET: Final = re.compile(r';\s*charset=(?!"?utf-?8)', re.IGNORECASE)
_LINE_END: Final = re.compile(r"\r\n|\r|\n")
_HEADER_VALUE: Final = r"^[^\x00-\x08\x0a-\x1f\x7f]*$"
_MOST_PRODUCER_NUMBER: Final = 2**53 - 1
_SAFE_HEADERS: Final = {
    **HEADERS,
    "X-Content-Type-Options": "nosniff",
    "Cross-Origin-Resource-Policy": "same-origin",
    # A writer chooses the type. As a page of the node, HTML could act in the name of its reader.
    "Content-Security-Policy": "sandbox; default-src 'none'",
}


Step = tuple[Any, ...]
"""The name of an operation on a stream, and its arguments."""


class DurableReadQuery(BaseModel):
    """The query of a read; as the protocol has it, unknown names are ignored."""

    offset: str | None = None
    live: Literal["long-poll", "sse"] | None = None
    cursor: str = ""


class _Attributes(BaseModel, extra="allow"):
    """The expected types of the attributes; other clients may have written any value there."""

    content: tuple[
        Annotated[str, Field(pattern=_HEADER_VALUE)],
        int | None,
        Annotated[str, AfterValidator(lambda text: text and datetime.fromisoformat(text))],
    ] = ("", None, "")
    used: int = 0
    first_used: int = 0
    closed: bool = True
    sequence: str = ""
    fork: tuple[Any, list[tuple[str, str]]] = (None, [])
    deleted: bool = True
    __pydantic_extra__: dict[str, tuple[int, int]]
    """The producers: the epoch and last sequence of each."""


_ATTRIBUTES: Final = tuple(_Attributes.model_fields)


class _Page(NamedTuple):
    """A page of a stream's events; ``after`` is the context at which the next page begins."""

    events: list[Event]
    after: Context
    ended: bool
    closed: bool = False


class _Producer(NamedTuple):
    """The ``Producer-Id``, ``Producer-Epoch`` and ``Producer-Seq`` headers of an append."""

    name: str
    epoch: int
    sequence: int

    @property
    def attribute(self) -> str:
        """The name of the stream attribute that stores this producer's last epoch and sequence."""
        return f"producer {self.name}"


class _DurableStream:
    """Access to one stream in the request's space: ``name``, or by default the one in the URL."""

    def __init__(self, exchange: HttpExchange, name: str = "") -> None:
        self.exchange = exchange
        self.memory = RequestBackend(exchange)
        names = exchange.face.node.memory.engine.replica.names
        space = names.space(exchange.space)
        self.place = space, names.key(space, StreamType.code, name or exchange.key)

    async def attributes(self, producer: _Producer | None = None) -> dict[str, Any]:
        """Return the attributes, even of an expired stream.

        Of the attributes of producers, only that of ``producer`` is read.
        """
        if self.exchange.at_least() is not None:
            await self.exchange.join_context()
        wanted = _ATTRIBUTES if producer is None else (*_ATTRIBUTES, producer.attribute)
        return await self._read_attributes(self.place[1], wanted)

    async def _read_attributes(
        self, name: str, wanted: Iterable[str] = _ATTRIBUTES
    ) -> dict[str, Any]:
        """Return attributes of a stream of this space; raises ``InvalidValue`` for wrong types."""
        body = self.place[0], name, tuple(wanted), False
        held: dict[str, Any] = thaw((await self.exchange.ask("stream_attributes", body))[0])
        try:
            _Attributes.model_validate(held)
        except ValidationError as error:
            foreign = str(error.errors()[0]["loc"][0])
            raise InvalidValue(
                f"the attribute {foreign!r:.60} of the stream {name!r:.60} has another meaning",
                hint="set it to null, or use another stream",
            ) from None
        return held

    async def has_forks(self, ignoring: Collection[str] = ()) -> bool:
        """Return whether a live fork, other than ``ignoring``, reads events of this stream."""
        _, names, _ = await self.exchange.ask("stream_attributes", (*self.place, (), True))
        forks = [await self._read_attributes(name) for name in names if name not in ignoring]
        return has_live_fork(self.place[1], forks, self.memory.now_us())

    async def rules(self) -> dict[str, list[Any]]:
        """Return the stream's validation rules, by the event kind that they apply to."""
        _, _, rules = await self.exchange.ask("stream_attributes", (*self.place, (), True))
        return dict(rules)

    async def existing(self, producer: _Producer | None = None) -> dict[str, Any]:
        """Return the attributes of a stream that must exist.

        Raises ``UnknownName`` if it is missing, expired or deleted, but ``HistoryGap`` if it was
        deleted and still has forks.
        """
        held = await self.attributes(producer)
        if self.memory.now_us() >= ends_at_us(held):
            if "deleted" in held and await self.has_forks():
                raise HistoryGap("the stream was deleted", hint="its forks can still be read")
            raise UnknownName(
                f"there is no durable stream {self.place[1]!r:.60} here", hint="create it with PUT"
            )
        return held

    async def extend_lifetime(self, held: Mapping[str, Any]) -> None:
        """Note that the stream is read, which restarts its ``Stream-TTL``."""
        lifetime_s = held["content"][1]
        if lifetime_s and self.memory.now_us() - held["used"] > lifetime_s * SECOND_US // 10:
            # A reader without the right to write, or a full disk, does not prolong it.
            with suppress(CrdtmemError):
                noted = self.operations([("set", "used", self.memory.now_us())])
                await self.write(noted, WriteOptions(author=self.exchange.author))

    def operations(self, steps: Iterable[Step], about: Collection[str] = ()) -> list[Operation]:
        """Return steps as operations on this stream, whose entries are ``about`` some subjects."""
        space, name = self.place
        return [
            with_added_subjects(
                Operation(space, StreamType.code, name, operation, tuple(arguments)), about
            )
            for operation, *arguments in steps
        ]

    async def write(self, operations: list[Operation], options: WriteOptions) -> Committed:
        """Carry out operations in one transaction.

        The transaction as a whole is about no subject; only single operations are. Otherwise
        erasing that subject would also erase a deletion, or a fork's mark in its source, and so
        change the streams of other people.
        """
        transaction = replace(options, about=()).transaction()
        for operation in operations:
            transaction.add(operation)
        return await self.memory.commit(transaction, options)

    async def tail(self) -> Context:
        """Return the context behind the last event."""
        read = await self.memory.read_events(*self.place, last=1)
        sources = sources_of(await self._read_attributes(self.place[1], ["fork"]))
        tail = reduce(Context.merge, [end for _, end in sources], read.cursor)
        if sources and len(tail.vector) > SHORT_ENTRIES:
            # A reader's cursor has these writers together, and so may pass more former members.
            read = await self.memory.read_events(*self.place, after=tail, limit=1)
            return tail if read.events else read.cursor
        return tail

    async def next_page(self, after: Context | None, wait_ms: int = 0, limit: int = _PAGE) -> _Page:
        """Return the content after a context; waits for it if there is none yet."""
        # Read first: a stream that was closed before the read has no content after the page.
        held = await self.existing()
        closed, events, passed = "closed" in held, list[Event](), Context()
        for name, end in sources_of(held):
            # Start this source at its first event: as a cursor, the end of the previous source
            # could fail on events that were cut from this one.
            cursor = None if after is None or after <= passed else after
            while after is None or not end <= after:
                read = await self.page_of(name, cursor, limit=limit)
                cursor = read.cursor
                events += await self._filter_and_mask(_inherited(read.events, end))
                reached = end if read.ended else Context(end.vector.meet(cursor.vector))
                after = reached.merge(after or passed)
                if len(events) >= limit or (events and not end <= after):
                    return _Page(events, after, ended=False)
            passed = passed.merge(end)
        cursor = None if after is None or (passed.vector and after <= passed) else after
        asked = {"limit": limit - len(events), "wait_ms": 0 if closed or events else wait_ms}
        read = await self.page_of(self.place[1], cursor, **asked)
        events += [event for event in read.events if event.kind != _CLOSING]
        closed = read.ended and (closed or _CLOSING in [event.kind for event in read.events])
        return _Page(events, read.cursor.merge(passed), read.ended, closed)

    async def _filter_and_mask(self, inherited: list[Event]) -> list[Event]:
        """Drop the inherited events that break this stream's rules, and mask fields of the rest."""
        rules = await self.rules()
        if not rules:
            return inherited

        def apply() -> Generator[None, None, list[Event]]:
            kept = []
            for event in inherited:
                with suppress(Forbidden, InvalidValue, LimitExceeded):
                    kept.append(_check_and_mask_event(rules, event, event.author))
                yield
            return kept

        return await self.exchange.face.node.memory.slicer.run(apply())

    async def page_of(self, name: str, after: Context | None, **asked: Any) -> EventsRead:
        """Return events of a stream of this space; raises ``NotCaughtUp`` if they are not here."""
        read = await self.memory.read_events(self.place[0], name, after=after, **asked)
        if read.lacking and not read.events:
            raise NotCaughtUp(
                "this node still fetches older events of the stream", hint="retry after a pause"
            )
        return read


def _inherited(events: list[Event], end: Context) -> list[Event]:
    """Return the content that a fork at ``end`` inherits, which leaves out the source's closing."""
    content = (event for event in events if event.kind != _CLOSING)
    return [event for event in content if end.vector.covers(parse_dot(event.dot) or 0)]


def _check_and_mask_event(rules: Mapping[str, Any], event: Event, author: str) -> Event:
    """Check an event against its rule as if ``author`` published it, and return it masked.

    Raises the same errors as ``publish``.
    """
    rule = rules.get(event.kind) or rules.get("*")
    if rule is None:
        return event
    return replace(event, value=check_and_mask(rule, event.kind, author, event.value))


def _offset(after: Context, held_back: bytes = b"") -> str:
    """Return the offset at a context, less the bytes that were ``held_back`` before it.

    An offset with such bytes sorts before the plain offset of the same context.
    """
    return f"{sum(after.vector.values()):016x}{'.' if held_back else ''}{held_back.hex()}_{after}"


async def _parsed_offset(exchange: HttpExchange, text: str) -> tuple[Context | None, bytes]:
    if text in _START_OFFSETS:
        return None, b""
    if found := _OFFSET.fullmatch(text):
        after, held_back = await exchange.unfolded(found[2]), bytes.fromhex(found[1] or "")
        offset = _offset(after, held_back)
        if (
            text in (offset, offset.replace(after, complete_text(after)))
            and not _split_incomplete_end(held_back, by_lines=True)[0]
        ):
            return after, held_back
    raise InvalidValue(
        f"expected an offset, got {text!r:.60}",
        hint="pass a Stream-Next-Offset unchanged, -1 or now",
    )


def _split_incomplete_end(text: bytes, *, by_lines: bool) -> tuple[bytes, bytes]:
    """Split a text into its complete characters and the bytes of an incomplete last one.

    With ``by_lines`` a final carriage return counts as incomplete too, since a line feed may follow
    it.
    """
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    decoder.decode(text[-3:])
    held_back = b"\r" if by_lines and text.endswith(b"\r") else decoder.getstate()[0]
    return text[: len(text) - len(held_back)], held_back


def _decodable_content(
    held: Mapping[str, Any], page: _Page, held_back: bytes, *, by_lines: bool = False
) -> tuple[bytes, bytes]:
    """Return the bytes of a page to send now, and the bytes to hold back for the next page.

    In a text stream a page may end within a UTF-8 character, whose first bytes are then held back.
    ``held_back`` are those of the previous page.
    """
    content, kind = _content(held, page.events), held["content"][0]
    if not _media_type(kind).startswith("text/"):
        return content, b""
    if page.closed or (_OTHER_CHARSET.search(kind) and not by_lines):
        return held_back + content, b""
    return _split_incomplete_end(held_back + content, by_lines=by_lines)


def _media_type(content_type: str) -> str:
    """Return a content type without its parameters, in lower case."""
    return content_type.partition(";")[0].strip().lower()


def _stream_headers(held: Mapping[str, Any], after: Context, *, closed: bool) -> dict[str, str]:
    """Return the headers that every answer about a stream has."""
    headers = {
        **_SAFE_HEADERS,
        "Content-Type": held["content"][0],
        "Stream-Next-Offset": _offset(after),
    }
    return {**headers, "Stream-Closed": "true"} if closed else headers


# ------------------------------------------------------------------ reading


async def _read(exchange: HttpExchange) -> web.StreamResponse:
    """Read a stream from an offset, and wait for more if asked to."""
    stream, query = _DurableStream(exchange), exchange.query()
    held = await stream.existing()
    if exchange.request.method == "HEAD":
        return await _head_response(stream, held)
    if query.live and query.offset is None:
        raise InvalidValue("a live read needs an offset", hint="pass offset=-1 for the beginning")
    await stream.extend_lifetime(held)
    after, held_back = None, b""
    if query.offset == "now":
        after = await stream.tail()
    elif query.offset is not None:
        after, held_back = await _parsed_offset(exchange, query.offset)
    if query.live == "sse":
        return await _send_events(stream, held, after, held_back, query.cursor)
    wait_ms = min(exchange.timeout_ms(), _LONGEST_POLL_MS) if query.live else 0
    page = await stream.next_page(after, wait_ms)
    content, held_back = _decodable_content(held, page, held_back)
    if query.offset is None:
        # A plain download has all bytes.
        content, held_back = content + held_back, b""
    offset = _offset(page.after, held_back)
    headers = _stream_headers(held, page.after, closed=page.closed) | {"Stream-Next-Offset": offset}
    if page.ended:
        headers["Stream-Up-To-Date"] = "true"
    if query.live:
        headers["Stream-Cursor"] = _cursor(query.cursor)
        if not _has_content(held, page, content):
            del headers["Content-Type"]
            return web.Response(status=204, headers=headers)
    if query.offset != "now":
        tag = f'"{query.offset}:{offset}{":closed" if page.closed else ""}"'
        headers |= {"ETag": tag, "Cache-Control": "private, no-cache"}
        if exchange.request.headers.get("If-None-Match") == tag:
            return web.Response(status=304, headers=headers)
    return web.Response(body=content, headers=headers)


async def _head_response(stream: _DurableStream, held: Mapping[str, Any]) -> web.Response:
    """Return the answer to ``HEAD``: the headers that describe a stream."""
    headers = _stream_headers(held, await stream.tail(), closed="closed" in held)
    _, lifetime_s, expiry = held["content"]
    if lifetime_s is not None:
        headers["Stream-TTL"] = str(lifetime_s)
    if expiry:
        headers["Stream-Expires-At"] = expiry
    return web.Response(headers=headers)


async def _send_events(
    stream: _DurableStream,
    held: Mapping[str, Any],
    after: Context | None,
    held_back: bytes,
    cursor: str,
) -> web.StreamResponse:
    """Send the content as Server-Sent Events for a minute; then the reader connects again."""
    events = EventWriter(stream.exchange)
    events.answer.headers.update({**_SAFE_HEADERS, "Cache-Control": "no-cache"})
    media = _media_type(held["content"][0])
    is_text = media == JSON or media.startswith("text/")
    if not is_text:
        events.answer.headers["Stream-SSE-Data-Encoding"] = "base64"
    end_us = elapsed_us() + _LONGEST_POLL_MS * 1_000

    async def send() -> None:
        page, rest = await stream.next_page(after), held_back
        while True:
            content, rest = _decodable_content(held, page, rest, by_lines=True)
            control: dict[str, Any] = {"streamNextOffset": _offset(page.after, rest)}
            if page.closed:
                control["streamClosed"] = True
            else:
                control["streamCursor"] = _cursor(cursor)
            if page.ended:
                control["upToDate"] = True
            lines = [b"event: control\ndata:%b\n\n" % pydantic_core.to_json(control)]
            if _has_content(held, page, content):
                lines[:0] = _data_event(content if is_text else base64.b64encode(content))
            await events.write(b"".join(lines))
            if page.closed:
                return
            reached = page.after
            while page.after == reached and not page.closed:
                if (wait_ms := (end_us - elapsed_us()) // 1_000) <= 0:
                    return
                page = await stream.next_page(reached, wait_ms)

    return await stream_events(stream.exchange, events, send())


def _has_content(held: Mapping[str, Any], page: _Page, content: bytes) -> bool:
    """Return whether a page has content for a live reader; an empty JSON array is none."""
    return bool(page.events if _media_type(held["content"][0]) == JSON else content)


def _data_event(content: bytes) -> Iterator[bytes]:
    """Yield the lines of a data event, so that no line of the content is read as a field."""
    yield b"event: data\n"
    for line in _LINE_END.split(content.decode(errors="replace")):
        # A reader drops one space after the colon.
        yield b"data:%b%b\n" % (b" " if line.startswith(" ") else b"", line.encode())
    yield b"\n"


def _cursor(given: str) -> str:
    """Return the cursor of this time, or a greater one than the reader has."""
    known = int(given) if _NUMBER.fullmatch(given) else 0
    return str(max(now_us() // (_CURSOR_S * SECOND_US), known + 1))


def _content(held: Mapping[str, Any], events: list[Event]) -> bytes:
    """Return events as the body of an answer, also those that were published in another way."""
    values = [event.value for event in events]
    if _media_type(held["content"][0]) == JSON:
        return _json(values)
    octets = [value.encode() if type(value) is str else value for value in values]
    return b"".join([value if type(value) is bytes else _json(value) for value in octets])


def _json(value: Any) -> bytes:
    return pydantic_core.to_json(value, bytes_mode="base64", inf_nan_mode="null")


# ------------------------------------------------------------------ writing


async def _create(exchange: HttpExchange) -> web.StreamResponse:
    """Create a stream or a fork, or confirm that it exists."""
    stream, given = _DurableStream(exchange), exchange.request.headers
    fork, closes = _fork_headers(exchange), _asks_to_close(given)
    data, options = await exchange.raw_body(), exchange.write_options()
    _check_type(given.get("Content-Type", ""))
    async with _write_lock(stream):
        held = await stream.attributes()
        status = 200 if stream.memory.now_us() < ends_at_us(held) else 201
        usual: Any = held.get("content") if fork else (OCTETS, None, "")
        sources, part = list[tuple[str, str]](), None
        if fork and status == 201:
            usual, sources, part = await _fork_source(exchange, *fork)
        content: list[Any] = [
            given.get("Content-Type", usual[0]),
            *_parse_expiry_headers(given, *usual[1:]),
        ]
        if fork and _media_type(content[0]) != _media_type(usual[0]):
            raise _conflict(f"the source has the type {usual[0]:.80}")
        if status == 200:
            (kind, *expiry), (known, _) = held["content"], held.get("fork", (None, ()))
            wanted = [_media_type(content[0]), content[1:], closes, fork or known]
            if wanted != [_media_type(kind), expiry, "closed" in held, known]:
                raise _conflict("the stream exists, with another type, expiry, source or end")
        else:
            operations: list[Operation] = []
            if "content" in held:
                if await stream.has_forks():
                    raise _conflict("forks still read the stream that was here")
                operations += await _delete_operations(stream)
            elif fork and (await stream.memory.read_events(*stream.place, last=1)).events:
                raise _conflict("the stream has events already")
            await _check_inherited_events(stream, sources, part, options.author or exchange.author)
            steps: list[Step] = [
                ("set", "content", content),
                ("set", "used", stream.memory.now_us()),
            ]
            # With a lifetime, ``used`` changes.
            steps += [] if content[1] is None else [("set", "first_used", stream.memory.now_us())]
            steps += [("set", "fork", [fork, sources])] if fork else []
            operations += stream.operations(steps, options.about)
            if part is not None:
                persons = {*options.about, *part.about}
                copied = "publish", part.value, "", "", {PART_OF: part.dot}
                operations += stream.operations([copied], persons)
            steps = [
                *await _publish_steps(exchange, content[0], data),
                *(_closing_steps() if closes else ()),
            ]
            operations += stream.operations(steps, options.about)
            for name, _ in sources:
                mark = ("set", f"fork {stream.place[1]}", True)
                operations += _DurableStream(exchange, name).operations([mark])
            await stream.write(operations, options)
            held = await stream.attributes()
        headers = _stream_headers(held, await stream.tail(), closed=closes)
    if status == 201:
        headers["Location"] = exchange.called_url
    return web.Response(status=status, headers=headers)


async def _fork_source(
    exchange: HttpExchange, name: str, offset: str, count: int
) -> tuple[Any, ...]:
    """Return what a new fork inherits from its source.

    That is the source's type and expiry; the streams to read, each with its end; and the first part
    of an event, if the fork begins within one.
    """
    source = _DurableStream(exchange, name)
    if "deleted" in await source.attributes():
        raise _conflict("the source was deleted")
    held, part, after = await source.existing(), None, await source.tail()
    if offset:
        tail, after = after, (await _parsed_offset(exchange, offset))[0] or Context()
        if not after <= tail:
            raise InvalidValue("the offset is beyond the end of the source")
    most = _PAGE if _media_type(held["content"][0]) == JSON else 1
    while count and part is None:
        page = await source.next_page(after if after.vector else None, limit=min(count, most))
        if not page.events:
            raise InvalidValue("Stream-Fork-Sub-Offset is beyond the end of the source")
        content = _content(held, page.events)
        size = len(content) if most == 1 else len(page.events)
        if count < size:
            part = replace(page.events[0], value=content[:count])
        else:
            count, after = count - size, page.after
    ends = [(one, Context(end.vector.meet(after.vector))) for one, end in sources_of(held)]
    sources = [(one, str(end)) for one, end in (*ends, (name, after)) if end.vector]
    return held["content"], sources, part


async def _check_inherited_events(
    fork: _DurableStream, sources: list[tuple[str, str]], part: Event | None, author: str
) -> None:
    """Raise an error if an event that a new fork would inherit breaks the fork's rules.

    Each event must be allowed both for its own author and for the ``author`` of the fork.
    """
    rules = await fork.rules()
    if not rules:
        return

    def check(events: list[Event]) -> Generator[None]:
        for event in events:
            for name in {author, event.author}:
                _check_and_mask_event(rules, event, name)
                yield

    turns = fork.exchange.face.node.memory.slicer
    await turns.run(check([] if part is None else [part]))
    for name, text in sources:
        end, cursor = Context.parse(text), None
        while cursor is None or not end <= cursor:
            read = await fork.page_of(name, cursor, limit=_PAGE)
            await turns.run(check(_inherited(read.events, end)))
            cursor = end if read.ended else read.cursor


async def _append(exchange: HttpExchange) -> web.StreamResponse:
    """Append to a stream, close it, or both."""
    stream, given = _DurableStream(exchange), exchange.request.headers
    producer, closes = _parse_producer_headers(given), _asks_to_close(given)
    data, options = await exchange.raw_body(), exchange.write_options()
    if not data and not closes:
        raise InvalidValue(
            "an append without content is not possible", hint="send the content as the body"
        )
    if data and not given.get("Content-Type"):
        raise InvalidValue(
            "an append without Content-Type is not possible", hint="send the type of the stream"
        )
    async with _write_lock(stream):
        held = await stream.existing(producer)
        if producer is not None and not options.operation_id:
            options = replace(options, operation_id=_id_of_append(stream, held, producer, data))
        kind = held["content"][0]
        if data and _media_type(given["Content-Type"]) != _media_type(kind):
            raise _conflict(f"the stream has the type {kind:.80}")
        if producer is not None and (last := _repeated_sequence(producer, held)) is not None:
            return await _append_response(stream, held, 204, producer._replace(sequence=last))
        if "closed" in held:
            if data or producer is not None:
                tail = _offset(await stream.tail())
                raise _conflict(
                    "the stream is closed", Stream_Closed="true", Stream_Next_Offset=tail
                )
            return await _append_response(stream, held, 204, None)
        steps = await _publish_steps(exchange, kind, data) if data else []
        if data and not steps:
            raise InvalidValue(
                "an append without messages is not possible", hint="send at least one"
            )
        if (sequence := given.get("Stream-Seq")) is not None:
            sequence = header_text(sequence)
            if sequence <= held.get("sequence", ""):
                raise _conflict(f"Stream-Seq {sequence!r:.60} does not follow the last one")
            steps.append(("set", "sequence", sequence))
        if producer is not None:
            steps.append(("set", producer.attribute, [producer.epoch, producer.sequence]))
        if held["content"][1] is not None:
            steps.append(("set", "used", stream.memory.now_us()))
        steps += _closing_steps() if closes else ()
        committed = await stream.write(stream.operations(steps, options.about), options)
        held = {**held, "closed": True} if closes else held
        status = 200 if data and producer is not None else 204
        return await _append_response(stream, held, status, producer, str(committed.context))


def _id_of_append(
    stream: _DurableStream, held: Mapping[str, Any], producer: _Producer, data: bytes
) -> bytes:
    """Return an operation id that an append shares with its retry at another node.

    Each node has a lock of its own, so both could pass the check of the sequence. The id covers the
    time of creation, since a stream that was deleted and created again gets the same sequences.
    """
    created_us = held.get("first_used", held.get("used"))
    named = repr((stream.place, tuple(producer), created_us)).encode()
    return hashlib.blake2b(named + data, digest_size=16).digest()


async def _append_response(
    stream: _DurableStream,
    held: Mapping[str, Any],
    status: int,
    producer: _Producer | None,
    context: str = "",
) -> web.Response:
    headers = _stream_headers(held, await stream.tail(), closed="closed" in held)
    del headers["Content-Type"]
    if producer is not None:
        headers["Producer-Epoch"] = str(producer.epoch)
        headers["Producer-Seq"] = str(producer.sequence)
    if context:
        headers[CONTEXT] = context
    return web.Response(status=status, headers=headers)


async def _delete(exchange: HttpExchange) -> web.StreamResponse:
    """Delete a stream and its content."""
    stream = _DurableStream(exchange)
    async with _write_lock(stream):
        held = await stream.existing()
        hidden = stream.operations([("set", "deleted", True)])
        operations = hidden if await stream.has_forks() else await _delete_operations(stream)
        for source in [_DurableStream(exchange, name) for name, _ in reversed(sources_of(held))]:
            if "deleted" in await source.attributes() and not await source.has_forks(
                {stream.place[1]}
            ):
                operations += await _delete_operations(source)
        committed = await stream.write(operations, exchange.write_options())
    return web.Response(status=204, headers={**_SAFE_HEADERS, CONTEXT: str(committed.context)})


async def _repeat(exchange: HttpExchange) -> web.StreamResponse:
    """Answer a retry under an ``Idempotency-Key`` with the stream as it is now."""
    stream = _DurableStream(exchange)
    held = await stream.attributes()
    if exchange.route.method == "DELETE" or "content" not in held:
        return web.Response(status=204, headers=_SAFE_HEADERS)
    if exchange.route.method == "POST":
        producer = _parse_producer_headers(exchange.request.headers)
        return await _append_response(stream, held, 204, producer)
    headers = _stream_headers(held, await stream.tail(), closed="closed" in held)
    return web.Response(status=200, headers=headers)


def _write_lock(stream: _DurableStream) -> Any:
    """Return a stream's lock; it exists only while some request refers to it."""
    return stream.exchange.face.write_locks.setdefault(stream.place, asyncio.Lock())


async def _delete_operations(stream: _DurableStream) -> list[Operation]:
    return stream.operations([("cut", str(await stream.tail())), ("delete",)])


def _closing_steps() -> list[Step]:
    return [("set", "closed", True), ("publish", None, _CLOSING)]


async def _publish_steps(exchange: HttpExchange, content_type: str, data: bytes) -> list[Step]:
    """Split a request body into ``publish`` steps: one per JSON message, or per piece of bytes.

    Raises ``InvalidValue`` and ``LimitExceeded``.
    """
    limits = exchange.face.node.memory.limits
    if _media_type(content_type) != JSON:
        most_bytes = max(limits.value_bytes - 64, 4)
        return [("publish", piece) for piece in _pieces(data, min(_PIECE_BYTES, most_bytes))]
    if len(data) <= _QUICKLY_READ_BYTES:
        return _messages(data, limits.batch_deltas)
    return await exchange.face.node.runtime.compute(partial(_messages, data, limits.batch_deltas))


def _pieces(data: bytes, most_bytes: int) -> Iterator[bytes]:
    """Yield the data in pieces, none of which ends within a character of UTF-8."""
    begin = 0
    while begin < len(data):
        end = begin + most_bytes
        for _ in range(3):
            if end < len(data) and data[end] & 0xC0 == 0x80:
                end -= 1
        yield data[begin:end]
        begin = end


def _messages(data: bytes, most: int) -> list[Step]:
    """Return the publications of a JSON body: one, or one for each item of an array."""
    if not data:
        return []
    check_json(data)
    try:
        found = pydantic_core.from_json(data, allow_inf_nan=False)
    except ValueError as error:
        raise InvalidValue(f"the body is not JSON: {error}", hint="send one JSON value") from error
    messages = found if type(found) is list else [found]
    if len(messages) > most:
        raise LimitExceeded(
            f"an append of {len(messages)} messages, the limit is {most}",
            hint="split it into several appends",
        )
    return [("publish", Frozen(message)) for message in messages]


def _check_type(content_type: str) -> None:
    """Raise ``InvalidValue`` for a type with which the stream could not be read."""
    try:
        _Attributes(content=(content_type, None, ""))
    except ValidationError:
        raise InvalidValue(
            f"a Content-Type of {content_type!r:.60} cannot be stored", hint="send printable text"
        ) from None


def _asks_to_close(given: Mapping[str, str]) -> bool:
    return given.get("Stream-Closed", "").lower() == "true"


def _fork_headers(exchange: HttpExchange) -> list[Any] | None:
    """Return a fork's source, offset and sub-offset, or ``None``; raises ``InvalidValue``."""
    names = ("Stream-Forked-From", "Stream-Fork-Offset", "Stream-Fork-Sub-Offset")
    source, offset, count = [exchange.request.headers.get(name, "") for name in names]
    if (not source and (offset or count)) or not _LIFETIME.fullmatch(count or "0"):
        raise InvalidValue("the fork's headers are incomplete", hint=f"send {names[0]}: a path")
    path = source.removeprefix(f"/streams/{exchange.target.variables[0]}").lstrip("/")
    return [text_of(path), offset, int(count or 0)] if source else None


def _parse_expiry_headers(given: Mapping[str, str], *usual: Any) -> list[Any]:
    """Return ``Stream-TTL`` in seconds and ``Stream-Expires-At``, or ``usual`` without either.

    Raises ``InvalidValue``.
    """
    lifetime, expiry = given.get("Stream-TTL"), given.get("Stream-Expires-At", "")
    if lifetime is None and not expiry:
        return [*usual]
    if lifetime is not None and (expiry or not _LIFETIME.fullmatch(lifetime)):
        raise InvalidValue(
            f"a Stream-TTL of {lifetime!r:.40} is malformed, or comes with Stream-Expires-At",
            hint="send whole seconds, without Stream-Expires-At",
        )
    if expiry:
        try:
            is_exact = datetime.fromisoformat(expiry).tzinfo is not None
        except ValueError:
            is_exact = False
        if not is_exact:
            raise InvalidValue(
                f"Stream-Expires-At must be a date and time with its zone, not {expiry!r:.40}",
                hint="write 2030-01-31T12:00:00Z",
            )
    return [None if lifetime is None else int(lifetime), expiry]


def _parse_producer_headers(given: Mapping[str, str]) -> _Producer | None:
    """Return the producer of an append, if it names one; raises ``InvalidValue``."""
    names = ("Producer-Id", "Producer-Epoch", "Producer-Seq")
    name, *numbers = [given.get(one) for one in names]
    if name is None and numbers == [None, None]:
        return None
    valid = [int(one) for one in numbers if one is not None and _NUMBER.fullmatch(one)]
    if not name or len(valid) < len(numbers) or max(valid) > _MOST_PRODUCER_NUMBER:
        raise InvalidValue(
            "the headers of the producer are incomplete or invalid",
            hint=f"send {', '.join(names)}: a name and two whole numbers",
        )
    return _Producer(header_text(name), *valid)


def _repeated_sequence(producer: _Producer, held: Mapping[str, Any]) -> int | None:
    """Return the producer's last sequence if the append is a retry, else ``None``.

    Raises ``Refusal`` for an append of an older epoch, or one that skips a sequence.
    """
    epoch, last = held.get(producer.attribute, (-1, -1))
    if producer.epoch < epoch:
        raise Refusal(
            "condition_failed",
            f"the producer is in epoch {epoch} by now",
            hint="begin a later epoch",
            status=403,
            Producer_Epoch=str(epoch),
        )
    if producer.epoch > epoch:
        if producer.sequence and epoch >= 0:
            raise InvalidValue("a new epoch begins at Producer-Seq 0")
        last = -1
    if producer.sequence > last + 1:
        raise _conflict(
            f"the producer's append {last + 1} has not arrived",
            Producer_Expected_Seq=str(last + 1),
            Producer_Received_Seq=str(producer.sequence),
        )
    return int(last) if producer.sequence <= last else None


def _conflict(message: str, **headers: str) -> Refusal:
    hint = "read the stream's headers with HEAD"
    return Refusal("condition_failed", message, hint=hint, status=409, **headers)


# ------------------------------------------------------------------ the table

_PATH: Final = "/streams/{space}/{path...}"

DURABLE_ROUTES: Final = tuple(
    Route(
        method, _PATH, f"durable_stream_{name}", handler.__doc__ or "", handler,
        tag="durable streams", query=DurableReadQuery, takes_bytes=method in ("PUT", "POST"),
        media=OCTETS, writes=method != "GET", repeat=None if method == "GET" else _repeat,
    )
    for method, name, handler in (
        ("GET", "read", _read),
        ("PUT", "create", _create),
        ("POST", "append", _append),
        ("DELETE", "delete", _delete),
    )
)  # fmt: skip
