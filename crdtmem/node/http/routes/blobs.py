"""Routes to blobs: plain bytes beyond the limit of a value, streamed both ways.

An upload is written in parts as it arrives, and becomes visible as a whole. The node holds a few
parts of it at a time. A download sends the stored parts without a copy; it is one version of the
blob, also if that is replaced meanwhile. ``Range`` asks for a section, and ``If-Range`` with the
``ETag`` of an earlier answer makes sure that it is one of the same version.

The type of the bytes is not kept, and they are served as ``application/octet-stream``: as HTML they
could act in the name of a user of the node's pages.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Iterable, Iterator
from dataclasses import replace
from hashlib import blake2b
from typing import Final

from aiohttp import web

from crdtmem.api.blob import Blob, StoredBlob, check_size, read_stored, write_pieces
from crdtmem.api.session import Session
from crdtmem.common.wall_clock import elapsed_us
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.errors import Overloaded, UnknownName
from crdtmem.node.http.backend import RequestBackend
from crdtmem.node.http.exchange import CONTEXT, HEADERS, HttpExchange
from crdtmem.node.http.models.facts import AsOf
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.models.responses import BlobWritten
from crdtmem.node.http.problems import Refusal
from crdtmem.node.http.routes.values import PAST_REFUSALS, READ_HEADERS, WRITING
from crdtmem.node.http.routing import OCTETS, Route
from crdtmem.replica.transaction import Committed, Operation, Transaction, WriteOptions

BLOB_HELD_BYTES: Final = 4 * 1024 * 1024
"""The most bytes of an upload that are held at a time: one transaction, and what arrives."""

_PIECE_BYTES: Final = 512 * 1024
_RANGE: Final = re.compile(r"bytes=(\d{0,15})-(\d{0,15})", re.ASCII)


class BlobQuery(QueryModel):
    """The version of a blob."""

    as_of: AsOf = None


def is_blob_path(path: str) -> bool:
    """Return whether a request's path is that of a blob."""
    return path.split("/", 6)[2:5:2] == ["spaces", "blob"]


class _PacedMemory(RequestBackend):
    """Waits out an API key's rate limit, since a refusal would waste a half-finished upload."""

    async def commit(self, transaction: Transaction, options: WriteOptions) -> Committed:
        """Commit a transaction; raises ``Overloaded`` if it has to wait beyond the timeout."""
        end_us = elapsed_us() + options.timeout_ms * 1_000
        while True:
            try:
                return await super().commit(transaction, options)
            except Overloaded as error:
                pause_ms = error.details.get("retry_after_ms", 0)
                if not pause_ms or elapsed_us() + pause_ms * 1_000 > end_us:
                    raise
            await asyncio.sleep(pause_ms / 1_000)


def _blob(exchange: HttpExchange, options: WriteOptions | None = None) -> Blob:
    """Return the blob in the path. Only the commit that replaces it has the request's key."""
    backend, given = _PacedMemory(exchange), options or WriteOptions()
    keyed, plain = Session(backend, given), Session(backend, replace(given, operation_id=None))

    def commit(steps: Iterable[Operation], *, locally: bool = False) -> Awaitable[Committed]:
        return (plain if locally else keyed)._commit_steps(steps, locally=locally)

    return Blob(backend, exchange.space, exchange.key, commit)


# ------------------------------------------------------------------ reading


async def _read(exchange: HttpExchange) -> web.StreamResponse:
    """Send a blob, or a section of it."""
    query: BlobQuery = exchange.added_query()
    await exchange.join_context()
    stored = await read_stored(_blob(exchange), await exchange.moment(query.as_of))
    if stored is None:
        raise UnknownName(f"there is no blob {exchange.key!r:.60} here", hint="write it with PUT")
    context = exchange.with_sent_context(await exchange.wait_for_context())
    size, tag = sum(map(len, stored.parts)), _tag_of(stored)
    headers = {
        **HEADERS, CONTEXT: context, "Content-Type": OCTETS, "X-Content-Type-Options": "nosniff",
        "Accept-Ranges": "bytes", "ETag": tag,
    }  # fmt: skip
    wanted = _range_of(exchange, size, tag)
    first, end = wanted or (0, size)
    if wanted is not None:
        headers["Content-Range"] = f"bytes {first}-{end - 1}/{size}"
    status = 200 if wanted is None else 206
    if exchange.request.method == "HEAD":
        return web.Response(status=status, headers={**headers, "Content-Length": str(end - first)})
    sections = _sections(stored.parts, first, end)
    if end - first <= _PIECE_BYTES:
        return web.Response(body=b"".join(sections), status=status, headers=headers)
    answer = web.StreamResponse(status=status, headers={**headers, **exchange.cors_headers})
    answer.content_length = end - first

    async def send() -> None:
        await answer.prepare(exchange.request)
        for section in sections:
            await answer.write(section)

    await exchange.face.stream(exchange, send(), answer)
    return answer


def _tag_of(stored: StoredBlob) -> str:
    """Return the entity tag of a version."""
    return f'"{stored.write or blake2b(stored.parts[0], digest_size=8).hexdigest()}"'


def _range_of(exchange: HttpExchange, size: int, tag: str) -> tuple[int, int] | None:
    """Return the begin and end of the wanted section, ``None`` for the whole.

    Raises ``Refusal`` (416) for a section beyond the end. As HTTP has it, a ``Range`` of another
    form is ignored, and so is one of another version.
    """
    headers = exchange.request.headers
    found = _RANGE.fullmatch(headers.get("Range", ""))
    if found is None or not any(found.groups()) or headers.get("If-Range", tag) != tag:
        return None
    first, last = found.groups()
    if not first:
        begin, end = max(size - int(last), 0), size
    else:
        begin, end = int(first), min(int(last) + 1, size) if last else size
        if last and int(last) < begin:
            return None
    if begin >= end:
        raise Refusal(
            "range_not_satisfiable",
            f"the blob has {size} bytes",
            hint="ask for a section of it",
            Content_Range=f"bytes */{size}",
        )
    return begin, end


def _sections(parts: list[bytes], first: int, end: int) -> Iterator[bytes]:
    """Yield what the parts hold between two positions."""
    at = 0
    for part in parts:
        if at < end and at + len(part) > first:
            yield part[max(first - at, 0) : end - at]
        at += len(part)


# ------------------------------------------------------------------ writing


def _options(exchange: HttpExchange) -> WriteOptions:
    """Return the options of a write; check them and the rights before the body is read."""
    options = exchange.write_options()
    wanted = Transaction(author=options.author)
    wanted.put(exchange.space, REGISTER, exchange.key, None)
    exchange.require("commit", (None, wanted))
    return options


async def _write(exchange: HttpExchange) -> web.StreamResponse:
    """Replace a blob by the body."""
    options = _options(exchange)
    check_size(exchange.request.content_length or 0)
    size = 0

    async def counted() -> AsyncIterator[bytes]:
        nonlocal size
        async for piece in exchange.body_pieces(_PIECE_BYTES):
            size += len(piece)
            yield piece

    written = await write_pieces(_blob(exchange, options), counted())
    return _written(exchange, str(written.context), size)


async def _repeat(exchange: HttpExchange) -> web.StreamResponse:
    """Answer a retry, once its body has arrived; raises ``InvalidValue`` for other bytes."""
    size = 0
    async for piece in exchange.body_pieces(_PIECE_BYTES):
        check_size(size := size + len(piece))
    await exchange.earlier_attempt()
    return _written(exchange, await exchange.wait_for_context(), size)


async def _delete(exchange: HttpExchange) -> web.StreamResponse:
    """Delete a blob."""
    deleted = await _blob(exchange, _options(exchange)).delete()
    return _written(exchange, str(deleted.context), 0)


def _written(exchange: HttpExchange, context: str, size: int) -> web.StreamResponse:
    return exchange.reply({"context": context, "size": size}, context=context, safe=True)


# ------------------------------------------------------------------ the table

_PATH: Final = "/v1/spaces/{space}/blob/{key}"

ROUTES: Final = (
    Route(
        "GET", _PATH, "read_blob", "Read a blob.", _read, tag="blob", media=OCTETS,
        description="`Range` asks for a section of the bytes, `If-Range` for one of the version "
        "with that `ETag`.", query=BlobQuery, headers=READ_HEADERS,
        refusals=PAST_REFUSALS | {206, 416},
    ),
    Route(
        "PUT", _PATH, "write_blob", "Write a blob.", _write, tag="blob", takes_bytes=True,
        description="The body is the blob, of up to 256 MiB and any type. It becomes visible as a "
        "whole. After an error, send it again.", reads_pieces=True,
        answer=BlobWritten, **WRITING, repeat=_repeat,
    ),
    Route(
        "DELETE", _PATH, "delete_blob", "Delete a blob.", _delete, tag="blob",
        answer=BlobWritten, **WRITING, repeat=_repeat,
    ),
)  # fmt: skip
