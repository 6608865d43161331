"""One HTTP request and its response, as the handlers of routes use them.

An ``HttpExchange`` reads what the route declares, and nothing else: headers, query and body. It
calls verbs and encodes their answers. Bodies are validated by compiled models, straight from the
bytes of JSON.

Request headers: ``X-Context`` (joined before the request is handled), ``X-Timeout-Ms`` (the limit
of all waiting, also for durability), ``X-Author``, ``X-Trust``, ``X-Durability``, and
``Idempotency-Key`` (a retried write counts once, at any node: see ``keyed_requests``).
Response header: ``X-Context``, which covers what the answer shows, and the request's own.

Invariants: reading a body is bounded in size and time; the body of a write is parsed only if the
API key may write now; undeclared input is refused, not ignored; values are returned as they were
stored.
"""

from __future__ import annotations

import asyncio
import codecs
import hashlib
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import (
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from copy import copy
from dataclasses import replace
from functools import cache, lru_cache, partial
from inspect import signature
from typing import TYPE_CHECKING, Any, Final, Protocol, Self
from urllib.parse import parse_qsl, unquote
from weakref import WeakValueDictionary

from aiohttp import web
from pydantic import ValidationError

from crdtmem.api.backend import ChangeFeed, InternalBackend
from crdtmem.api.call_keys import CallKey, KeyStep, Overtaken
from crdtmem.api.moments import parse_as_of
from crdtmem.api.transfer.export import value_of_json
from crdtmem.api.wire.values import decode_context, encode_context, encode_write_options
from crdtmem.common.wall_clock import elapsed_us
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import is_long
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.entries import unpack_dot
from crdtmem.crdt.fold_index import marks_in
from crdtmem.crdt.folds import awaited_context
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.slices import SLICE
from crdtmem.crdt.version_vector import AnyContext, Context
from crdtmem.errors import CrdtmemError, InvalidToken, InvalidValue, LocalError, UnknownName
from crdtmem.node.access.gate import Credential
from crdtmem.node.access.grant import Grant, forbidden_space
from crdtmem.node.access.rules import admit, salted_operation_id
from crdtmem.node.containers import check_json, check_msgpack
from crdtmem.node.handlers.handler_call import VerbCall
from crdtmem.node.handlers.request import Handler
from crdtmem.node.handlers.shard_guard import require_owned
from crdtmem.node.http.connection import HttpConnection, too_slow_error
from crdtmem.node.http.negotiation import (
    FORM,
    JSON,
    MSGPACK,
    decode_msgpack,
    encode,
    is_json_body,
    json_form,
    prefers_msgpack,
    read_in_slices,
    write_json,
)
from crdtmem.node.http.problems import Refusal
from crdtmem.node.http.routing import Route, RouteHandler, RouteMatch, space_of, text_of
from crdtmem.node.pace import paced
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import Committed, Transaction, WriteOptions

if TYPE_CHECKING:
    from collections import Counter

    from crdtmem.node.http.consumers import HttpConsumers
    from crdtmem.node.http.origins import Origins
    from crdtmem.node.http.pages.slow_reads import SlowReads
    from crdtmem.node.http.proxies import TrustedProxies
    from crdtmem.node.parts import NodeParts

CONTEXT: Final = "X-Context"
HEADERS: Final = {"Cache-Control": "no-store", "Server": "crdtmem"}
"""Headers of every answer."""

PARTLY_WRITTEN: Final = "what the request has written until now stays"
"""The ``state_left`` of a request that fails after it may have committed a transaction."""


_LONGEST_WAIT_MS: Final = 24 * 3_600_000
_USUAL_WAIT_MS: Final = 10_000
_QUERY_FIELDS: Final = 16
_FORM_FIELDS: Final = 128
"""A form that settles a conflict has two fields for each part."""

_OPERATION_ID_BYTES: Final = 64
_FAULTS_SHOWN: Final = 10
_UNKNOWN_CONDITIONS: Final = ("If-Match", "If-None-Match", "If-Unmodified-Since")
"""Refused: the API has no entity tags, and a write must not proceed without its condition."""

_API_PATHS: Final = ("/v1/", "/mem0", "/streams/")
"""The paths whose answers have a context; the others are pages and descriptions."""

_STATES_SHOWN: Final = frozenset({404, 409, 410})
"""The statuses of errors that tell something of the memory's state, and so have a context."""

_QUICKLY_READ_BYTES: Final = 32 * 1024
"""Bodies up to this size are validated in a few milliseconds, on the event loop."""

_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"


_signature: Final = cache(signature)


def _itself(value: Any) -> Any:
    return value


class ExchangeServer(Protocol):
    """The part of the HTTP server (``HttpFace``) that an ``HttpExchange`` uses."""

    node: NodeParts
    handlers: Mapping[str, Handler]
    origins: Origins
    proxies: TrustedProxies
    consumers: HttpConsumers
    slow_reads: SlowReads
    latest_context: tuple[Mapping[int, int] | None, str]
    errors: Counter[str]
    body_bytes: int
    receive_s: float
    write_locks: WeakValueDictionary[Any, asyncio.Lock]

    async def stream(
        self, exchange: HttpExchange, work: Coroutine[Any, Any, None], answer: web.StreamResponse
    ) -> None:
        """Run ``work``, which writes ``answer`` in parts."""


class HttpExchange:
    """One request and its response. ``plain`` converts a value of the body to the stored value."""

    __slots__ = (
        "_data",
        "_is_lasting",
        "_is_received",
        "call_key",
        "credential",
        "face",
        "has_written",
        "is_repeated",
        "plain",
        "request",
        "route",
        "target",
    )

    def __init__(
        self,
        face: ExchangeServer,
        request: web.BaseRequest,
        found: RouteMatch,
        credential: Credential | None = None,
    ) -> None:
        self.credential = credential
        self.face = face
        self.request = request
        self.target = found
        self.route: Route = found.route
        self.plain: Callable[[Any], Any] = value_of_json
        self.has_written = self.is_repeated = self._is_lasting = self._is_received = False
        self.call_key: CallKey | None = None
        self._data = b""

    # ------------------------------------------------------------------ path, query, body

    @property
    def space(self) -> tuple[str, ...]:
        """The labels of the space in the path."""
        return space_of(self.target.variables[0])

    @property
    def key(self) -> str:
        """The key in the path."""
        return text_of(self.target.variables[1])

    @property
    def datatype(self) -> int:
        """The code of the datatype in the path."""
        return DATATYPES[self.route.datatype].code

    def fingerprint(self) -> bytes:
        """Return a hash of the request's method, target and body."""
        asked = f"{self.request.method} {self.request.raw_path}\n".encode(
            "utf-8", "surrogateescape"
        )
        return hashlib.blake2b(asked + self._data, digest_size=16).digest()

    async def answer_by(self, handler: RouteHandler) -> web.StreamResponse:
        """Call a handler; its parameters ``query`` and ``body``, if any, get those of the request.

        A handler that has to check something before they are read calls these methods itself.
        """
        given, parameters = {}, _signature(handler).parameters
        if "query" in parameters:
            given["query"] = self.query()
        if "body" in parameters:
            given["body"] = await self.body()
        return await handler(self, **given)

    def query(self) -> Any:
        """Return the query as the route's model; raises ``Refusal`` or ``InvalidValue``."""
        given = _fields_of(self.target.query, "query")
        assert self.route.query is not None
        try:
            return self.route.query.model_validate_strings(given)
        except ValidationError as error:
            raise _validation_error("query", error) from error

    def added_query(self) -> Any:
        """Return the query of a route that took none in a release, with that release's refusal."""
        try:
            return self.query()
        except InvalidValue as error:
            raise Refusal("malformed_query", error.message, hint="see /openapi.json") from error

    def refuse_unexpected_query(self) -> None:
        """Raise ``Refusal`` if the request has a query and the route takes none."""
        if self.target.query and self.route.query is None:
            raise Refusal(
                "malformed_query", "this operation takes no query", hint="see /openapi.json"
            )

    def refuse_unexpected_body(self) -> None:
        """Raise ``Refusal`` if the request has a body and the route takes none."""
        takes_none = self.route.body is None and not self.route.takes_bytes
        if takes_none and self.request.can_read_body:
            raise Refusal(
                "malformed_request", "this operation takes no body", hint="see /openapi.json"
            )

    async def body(self) -> Any:
        """Return the body as the route's model; raises ``Refusal`` or ``InvalidValue``."""
        return await self.read(_itself)

    async def read[T](self, make: Callable[[Any], T]) -> T:
        """Return ``make(body)``, where the body is the route's model; raises as ``body`` does.

        A large body is handled on a thread, so ``make`` may not use objects of the event loop.
        """
        data = self._data = await self._received()
        if len(data) <= _QUICKLY_READ_BYTES:
            return make(self._parsed(data))
        return await self.face.node.runtime.compute(lambda: make(self._parsed(data)))

    def _parsed(self, data: bytes) -> Any:
        reader = self.route.reader
        assert reader is not None
        content_type = self.request.headers.get("Content-Type")
        if not data and not self.route.body_required:
            # Some clients send a content type without a body.
            content_type, data = JSON, b"{}"
        self._require_uncompressed()
        try:
            if is_json_body(content_type or ""):
                check_json(data)
                if self.route.sliced and len(data) > _QUICKLY_READ_BYTES:
                    sliced = read_in_slices(reader, data, self.route.sliced)
                    if sliced is not None:
                        return sliced
                return reader.validate_json(data)
            self.plain = _itself
            check_msgpack((data,))
            return reader.validate_python(decode_msgpack(data))
        except ValidationError as error:
            refusal = _validation_error("body", error)
            if data[:_QUICKLY_READ_BYTES].lstrip().startswith(b"```"):
                refusal.hint = "send the JSON without its Markdown code fence"
            raise refusal from error

    def _require_uncompressed(self) -> None:
        """Raise ``Refusal`` if the body is compressed."""
        headers = self.request.headers
        coded = headers.get("Transfer-Encoding", "chunked").lower() != "chunked"
        if coded or headers.get("Content-Encoding", "identity") != "identity":
            raise Refusal(
                "unsupported_media_type",
                "a compressed body is not accepted",
                hint="send it uncompressed, without Content-Encoding",
            )

    async def raw_body(self) -> bytes:
        """Return the whole body, whatever its type is; raises ``Refusal`` as ``body`` does."""
        self._require_uncompressed()
        self._data = await self._received()
        return self._data

    def body_pieces(self, piece_bytes: int) -> AsyncIterator[bytes]:
        """Yield the body as it arrives, in pieces of about ``piece_bytes``, whatever its type is.

        Raises ``Refusal`` if it is compressed, or arrives too slowly. The caller limits the size.
        """
        pieces = self._pieces(piece_bytes)
        return pieces if self.call_key is None else self.call_key.covering(pieces)

    async def _pieces(self, piece_bytes: int) -> AsyncIterator[bytes]:
        self._require_uncompressed()
        content = self.request.content
        await self._send_continue()
        while not content.at_eof():
            piece = bytearray()
            async with self._deadline(piece):
                while len(piece) < piece_bytes and (chunk := await content.readany()):
                    piece += chunk
            yield bytes(piece)

    async def _send_continue(self) -> None:
        """Tell a client to send the body, if it waits for that."""
        waits = self.request.headers.get("Expect", "").lower() == "100-continue"
        if waits and not self.request.content.is_eof():
            await self.request.writer.write(_CONTINUE)

    @asynccontextmanager
    async def _deadline(self, received: bytearray) -> AsyncIterator[None]:
        """Raise ``Refusal`` if ``received`` grows too slowly: see ``node.pace``."""
        connection, timeout_s = self.request.protocol, self.face.receive_s
        assert isinstance(connection, HttpConnection)
        least = self.face.node.admission.bounds.least_bytes_per_s
        try:
            async with paced(timeout_s, least, received.__len__, connection.share):
                yield
        except TimeoutError as error:
            raise too_slow_error("body", timeout_s, least) from error

    async def form(self) -> Any:
        """Return an HTML form as the route's model; raises ``Refusal`` or ``InvalidValue``.

        Requires the ``Origin`` header, which ``origins`` has checked. Without it the form may come
        from any web page, and would write with the rights of the user who views that page.
        """
        headers = self.request.headers
        if "Origin" not in headers:
            raise Refusal(
                "foreign_origin",
                "forms are accepted only from pages of this node",
                hint="open the page on this node; programs use the operations under /v1",
            )
        if headers.get("Content-Type", "").partition(";")[0].strip().lower() != FORM:
            raise Refusal("unsupported_media_type", "not a form", hint=f"send {FORM}")
        try:
            self._data = await self._received()
            text = self._data.decode("ascii")
        except UnicodeDecodeError as error:
            raise Refusal(
                "malformed_request", "the form is not ASCII", hint="percent-encode it"
            ) from error
        assert self.route.body is not None
        try:
            return self.route.body.model_validate_strings(_fields_of(text, "form"))
        except ValidationError as error:
            raise _validation_error("form", error) from error

    async def _received(self) -> bytes:
        """Return the whole body; raises if the API key may not use this route, whatever the body.

        The body is received before that check, because a client that is still sending may miss an
        answer that comes earlier.
        """
        if self._is_received:
            return self._data
        data = await self._whole_body()
        if self.credential is not None:
            self._check_key_before_parsing(self.credential)
        return data

    def _check_key_before_parsing(self, credential: Credential) -> None:
        """Refuse a request before its body is parsed, if the route shows that the key is unfit.

        Raises ``Forbidden`` for a missing right to write or a space outside the grant, and
        ``Overloaded`` if the key's write rate is exceeded. The verbs that the route calls do the
        full check.
        """
        if self.route.writes:
            self.require_writer()
        if "{space}" in self.route.path:
            # The key of a policy, in the system space, belongs to the space that it governs.
            if self.space != SYSTEM_SPACE and not credential.grant.overlaps(self.space):
                raise forbidden_space()
        if self.route.writes and credential.rate is not None:
            credential.rate.admit_write(elapsed_us())

    async def _whole_body(self) -> bytes:
        """Return the whole body; raises ``Refusal`` if it is too large or too slow."""
        request, limit = self.request, self.face.body_bytes
        content = request.content
        if content.is_eof():
            # The usual case: the body arrived together with the head.
            data: bytes = content.read_nowait(-1)
            if len(data) > limit:
                raise _too_large_error(limit)
            return data
        if (request.content_length or 0) > limit:
            raise _too_large_error(limit)
        await self._send_continue()
        body = bytearray()
        async with self._deadline(body):
            while chunk := await content.readany():
                body += chunk
                if len(body) > limit:
                    raise _too_large_error(limit)
        return bytes(body)

    # ------------------------------------------------------------------ headers

    @property
    def called_url(self) -> str:
        """The URL that the caller used, without its query; behind a proxy, that of the proxy."""
        request = self.request
        return f"{self.face.proxies.scheme_of(request)}://{request.host}{request.rel_url.raw_path}"

    @property
    def cors_headers(self) -> dict[str, str]:
        """The CORS headers of a streamed answer, if a listed origin asks."""
        return self.face.origins.sharing(self.request.headers)

    def at_least(self) -> Context | None:
        """Return the context that must be joined first; ``None`` if the client sent none."""
        token = self.request.headers.get(CONTEXT)
        return None if token is None else awaited_context(Context.parse(token))

    async def unfolded(self, token: str) -> Context:
        """Return the context of a token, once the folds of the request's shards are known here."""
        context = Context.parse(token)
        if marks := marks_in(context.vector):
            records = Context(dict(map(unpack_dot, marks.values())))
            await self.ask("wait", (encode_context(records), self.timeout_ms()))
        return context

    async def moment(self, text: str | None) -> Context | None:
        """Return the context of ``as_of``: a token, a time, TIME@REGION or a dot."""
        if not text:
            return None
        try:
            asked = parse_as_of(text, self.date_us())
        except InvalidValue as error:
            raise InvalidToken(f"{text!r:.60} is not a moment", hint=error.hint) from error
        if isinstance(asked, Context):
            return await self.unfolded(asked)
        found = await self.ask("moment", tuple(asked))
        return found if isinstance(found, Context) else decode_context(found)

    def timeout_ms(self) -> int:
        """Return the limit of all waiting in milliseconds."""
        text = self.request.headers.get("X-Timeout-Ms")
        return (
            _USUAL_WAIT_MS if text is None else _number(text, "X-Timeout-Ms", 0, _LONGEST_WAIT_MS)
        )

    def limited_ms(self, wait_ms: int) -> int:
        """Return a wait that the body asks for, at most ``X-Timeout-Ms`` if that was sent."""
        is_limited = "X-Timeout-Ms" in self.request.headers
        return min(wait_ms, self.timeout_ms()) if is_limited else wait_ms

    def about(self) -> tuple[str, ...]:
        """Return the subjects (persons) listed in the ``X-About`` header."""
        return tuple(_parse_about_header(self.request.headers.get("X-About", "")))

    def write_options(self) -> WriteOptions:
        """Return the options of a write, from its headers; raises ``InvalidValue``."""
        headers = self.request.headers
        for name in _UNKNOWN_CONDITIONS:
            if name in headers:
                raise InvalidValue(
                    f"{name} is not supported",
                    hint="read the key, and pass the observed token of the answer as expect",
                )
        trust = headers.get("X-Trust")
        options = _options_of(
            headers.get("X-Author", self.author),
            0 if trust is None else _number(trust, "X-Trust", -(1 << 31), (1 << 31) - 1),
            headers.get("X-Durability", "local"),
            self.timeout_ms(),
            headers.get("X-About", ""),
        )
        if (read := headers.get("X-Made-From")) is not None:
            options = replace(options, made_from=Context.parse(read))
        after, key = self.at_least(), self.call_key
        if after is None and key is None:
            return options
        operation_id = None if key is None or self.route.in_steps else key.identity
        return replace(options, after=after, operation_id=operation_id)

    def date_us(self) -> int:
        """Return the node's date, from which relative times count."""
        return self.face.node.memory.now_us()

    # ------------------------------------------------------------------ the idempotency key

    async def open_key(self) -> CallKey:
        """Set ``call_key`` from the header. It covers a body in pieces once that has arrived."""
        route, request = self.route, self.request
        identity = _operation_id(request.headers["Idempotency-Key"])
        if route.body is not None or (route.takes_bytes and not route.reads_pieces):
            self._data, self._is_received = await self._received(), True
        space = self.space if "{space}" in route.path else None
        if route.space_of is not None:
            space = await route.space_of(self)
        named = repr((route.method, route.path, self.target.variables, self.target.query))
        asked = named.encode() + self._data
        is_routed = self.face.node.shards.shard is not None
        self.call_key = CallKey(identity, asked, space, kind=route.name, is_routed=is_routed)
        return self.call_key

    async def earlier_attempt(self) -> Committed | None:
        """Return the outcome of an attempt that has used the request's key, if there is one."""
        return None if self.call_key is None else await self.run_key_step(self.call_key.earlier)

    async def run_key_step(self, step: KeyStep) -> Committed | None:
        """Look up or record the request's key, without another change."""
        # The routes of operators wait for no context.
        is_admin = self.route.path.startswith("/v1/admin/")
        return await step(self.commit_plainly, WriteOptions() if is_admin else self.write_options())

    def salted_key(self, key: CallKey) -> bytes:
        """Return the id as replicas hold it: API keys of different authors share no ids."""
        return key.identity if self.grant is None else salted_operation_id(self.grant, key.identity)

    async def _is_overtaken(self, key: CallKey) -> bool:
        """Return whether a key is used. Without shards, that takes none of an API key's writes."""
        if self.face.node.shards.shard is not None:
            return await key.earlier(self.commit_plainly, WriteOptions()) is not None
        operations = self.face.node.memory.engine.replica.operations
        return operations.find(self.salted_key(key)) is not None

    # ------------------------------------------------------------------ verbs and answers

    async def ask(
        self, verb: str, body: Any, on_part: Callable[[Any], Awaitable[None]] | None = None
    ) -> Any:
        """Call a verb, and return its answer; raises the error that it answers."""
        call = VerbCall(on_part, self.release_admission, self.grant)
        self.handlers[verb](call, body)
        return await call.answer()

    async def commit(self, transaction: Transaction, options: WriteOptions) -> Committed:
        """Commit a transaction, and return its outcome.

        Raises ``InvalidValue`` if another request has used its ``Idempotency-Key``, and
        ``Overtaken`` on a route ``in_steps``.
        """
        key = self.call_key
        if key is not None and options.operation_id == key.identity:
            if key.is_recorded and not self.is_repeated:
                # It follows the commit that has the key, and must not count as its retry.
                transaction.operation_id = None
            else:
                key.stamp(transaction)
        elif key is not None and self.route.in_steps and await self._is_overtaken(key):
            raise Overtaken
        return await self.commit_plainly(transaction, options)

    async def commit_plainly(self, transaction: Transaction, options: WriteOptions) -> Committed:
        """Commit a transaction with the operation id that it has."""
        key, keeping = self.call_key, transaction.id_keeping
        has_key = key is not None and transaction.operation_id == key.identity
        parent = self.request.headers.get("traceparent")
        traced = () if parent is None else (parent,)
        body = (encode_write_options(options), transaction, *traced)
        committed: Committed = await self.ask("commit", body)
        self.has_written |= committed.count > 0
        if key is not None and has_key:
            self.is_repeated |= committed.repeated and not key.is_recorded
            key.is_recorded |= committed.repeated or bool(keeping)
        return committed

    async def open_feed(
        self, space: SpaceName | None, after: AnyContext | None, **terms: Any
    ) -> ChangeFeed:
        """Open a change feed, with the checks and the audit of the verb ``subscribe``."""
        node = self.face.node
        node.memory.engine.membership.state_wait.require_caught_up()
        if self.grant is not None:
            node.gate.require_read(self.grant, "subscribe", (space,))
        require_owned(node.memory, space)
        return await node.memory.changes(space, after=after, **terms)

    def of_this_shard(self) -> HttpExchange:
        """Return the request with verbs that reach no other shard."""
        return self

    async def other_shards(self, space: SpaceName | None) -> Sequence[InternalBackend]:
        """Return a backend for each shard of a space, or of all; none if that is this node's."""
        return ()

    def keeping_other_shards(self, space: SpaceName | None) -> AbstractContextManager[object]:
        """Return a block in which the backends of ``other_shards`` are not closed as idle."""
        return nullcontext()

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The verbs, restricted to the rights of the client's API key."""
        credential = self.credential
        return self.face.handlers if credential is None else credential.handlers

    @property
    def grant(self) -> Grant | None:
        """The rights of the client's API key; ``None`` for the node's owner."""
        return None if self.credential is None else self.credential.grant

    @property
    def author(self) -> str:
        """The default author of a write: that of the client's API key."""
        return "" if self.grant is None else self.grant.author

    def require(self, verb: str, body: Any) -> None:
        """Raise ``Forbidden`` unless the client may call a verb with this body."""
        if self.grant is not None:
            admit(self.grant, verb, body)

    def require_writer(self) -> None:
        """Raise ``Forbidden`` unless the client may write at all."""
        self.require("commit", (None, Transaction()))

    @contextmanager
    def reporting_partial_writes(self) -> Iterator[None]:
        """Mark an error in the block as ``PARTLY_WRITTEN`` if the request has committed something.

        For requests that write several transactions, of which the earlier ones stay after a
        failure.
        """
        try:
            yield
        except LocalError as error:
            if self.has_written and error.state_left == LocalError.state_left:
                error.state_left = PARTLY_WRITTEN
            raise

    def start_verb(self, verb: str, body: Any) -> VerbCall:
        """Call a verb without waiting. Its answer is the state at the time of this call."""
        call = VerbCall(grant=self.grant)
        self.handlers[verb](call, body)
        return call

    def release_admission(self) -> None:
        """Stop counting the request against admission limits: it now only waits for other nodes."""
        connection = self.request.protocol
        assert isinstance(connection, HttpConnection)
        if not self._is_lasting:
            connection.release_request()

    def lasting(self) -> Self:
        """Return a copy that calls verbs with the request's rights after it has been answered.

        It releases no admission, since the connection may be serving another request by then.
        """
        twin = copy(self)
        twin._is_lasting, twin._data, twin.call_key = True, b"", None
        return twin

    async def gather(self, verb: str, body: Any) -> list[Any]:
        """Call a verb that answers in parts, and return them as one list."""
        found: list[Any] = []

        async def take(part: Any) -> None:
            found.extend(part)

        await self.ask(verb, body, take)
        return found

    async def join_context(self) -> None:
        """Wait for ``X-Context``, if it was sent."""
        # Parse both headers in any case: invalid ones are refused.
        at_least, timeout_ms = self.at_least(), self.timeout_ms()
        if at_least is not None:
            await self.ask("wait", (encode_context(at_least), timeout_ms))

    async def wait_for_context(self) -> str:
        """Wait for ``X-Context``, if it was sent; return the token of the joined context."""
        await self.join_context()
        found = await self.ask("context", ())
        return str(found if isinstance(found, Context) else decode_context(found))

    async def add_context(self, answer: web.StreamResponse) -> None:
        """Complete the ``X-Context`` of an answer whose head is not sent yet.

        If the handler has named none, it is the context after the handler's last read or write.
        """
        token = answer.headers.get(CONTEXT)
        if token is None:
            shows_state = answer.status < 400 or answer.status in _STATES_SHOWN
            if not shows_state or not self.route.path.startswith(_API_PATHS):
                return
            token = str(await self._present_context())
        answer.headers[CONTEXT] = self.with_sent_context(token)

    async def _present_context(self) -> Context:
        """Return a context that covers all that the request has read and written."""
        return self.face.node.memory.engine.replica.context

    def with_sent_context(self, token: str) -> str:
        """Return a context that also covers the request's, since a client keeps only the latest.

        That of another shard, of the past or of a route that does not wait may lack parts of it.
        """
        sent = self.request.headers.get(CONTEXT, token)
        if sent != token:
            # Only a route that does not wait for the header gets here with an invalid one.
            with suppress(InvalidToken):
                return str(Context.parse(token).merge(Context.parse(sent)))
        return token

    @property
    def msgpack(self) -> bool:
        """Whether the client prefers MessagePack."""
        accept = self.request.headers.get("Accept")
        return accept is not None and prefers_msgpack(accept)

    def reply(
        self,
        plain: Any,
        *,
        status: int = 200,
        context: str | None = None,
        safe: bool = False,
    ) -> web.Response:
        """Return a response in the client's preferred format; ``safe`` is that of ``encode``."""
        msgpack = self.msgpack
        return self._respond(encode(plain, msgpack=msgpack, safe=safe), status, context, msgpack)

    async def reply_long(self, plain: Any, *, context: str | None = None) -> web.Response:
        """Return a response that may be long; other requests are served during its encoding."""
        msgpack = self.msgpack
        return self._respond(await self.encode_long(plain, msgpack=msgpack), 200, context, msgpack)

    async def encode_long(self, plain: Any, *, msgpack: bool = True) -> bytearray:
        """Return the encoding of a long value; other requests are served in between."""
        from crdtmem.node.http.negotiation import encode_in_slices

        return await self.face.node.memory.slicer.run(encode_in_slices(plain, msgpack=msgpack))

    async def reading_as_value(self, reading: Reading, *, siblings: bool) -> dict[str, Any]:
        """Return a long reading as a plain dict; other requests are served in between."""
        return await self.face.node.memory.slicer.run(reading.as_value_in_slices(siblings=siblings))

    async def reply_reading(
        self, reading: Reading, *, siblings: bool, paged: bool = False
    ) -> web.Response:
        """Return the response to a read; ``paged`` adds the cursor of a log's page."""
        context, is_large = self.context_text(reading.vector), len(reading.entries) > SLICE
        answer = (
            await self.reading_as_value(reading, siblings=siblings)
            if is_large
            else reading.as_value(siblings=siblings)
        )
        if paged:
            answer["before"] = reading.before
        if is_large:
            return await self.reply_long(answer, context=context)
        if not siblings and not paged and not self.msgpack:
            # Only the value can hold what JSON lacks.
            value = answer["value"]
            if is_long(value):
                compute = self.face.node.runtime.compute
                answer["value"] = await compute(partial(json_form, value))
                body = await compute(partial(write_json, answer))
                return self._respond(body, 200, context, False)
            answer["value"] = json_form(value)
            return self._respond(write_json(answer), 200, context, False)
        return self.reply(answer, context=context)

    def context_text(self, vector: Mapping[int, int] | None) -> str:
        """Return the context token for a version vector, which must not be modified afterwards.

        The latest token is cached by the vector's identity, since many responses share it.
        """
        latest, text = self.face.latest_context
        if vector is not latest:
            replica = self.face.node.memory.engine.replica
            text = str(replica.context if vector is replica.state.vector else Context(vector))
            self.face.latest_context = vector, text
        return text

    def _respond(
        self, body: bytes | bytearray, status: int, context: str | None, msgpack: bool
    ) -> web.Response:
        named = {**HEADERS, "Content-Type": MSGPACK if msgpack else JSON}
        if context is not None:
            named[CONTEXT] = context
        return web.Response(body=body, status=status, headers=named)


@lru_cache(maxsize=64)
def _options_of(
    author: str, trust: int, durability: str, timeout_ms: int, about: str
) -> WriteOptions:
    """Return the options of a write. They rarely differ from one request to the next."""
    persons = _parse_about_header(about)
    return WriteOptions(header_text(author), trust, durability, timeout_ms, about=persons)


def header_text(value: str) -> str:
    """Return the text of a header's value: its bytes as UTF-8 if they are that, else as Latin-1.

    curl sends UTF-8, while ``fetch`` and Python's ``http.client`` send Latin-1. aiohttp keeps the
    bytes that are no UTF-8 as surrogates.
    """
    sent = value.encode("utf-8", "surrogateescape")
    try:
        return sent.decode()
    except UnicodeDecodeError:
        if sent.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            raise InvalidValue("a header is written in UTF-16", hint="send it in UTF-8") from None
        return sent.decode("latin-1")


def _parse_about_header(header: str) -> list[str]:
    return [unquote(name.strip()) for name in header_text(header).split(",") if name]


def _fields_of(text: str, what: str) -> dict[str, str]:
    """Return the fields of a query or a form; raises ``Refusal`` for malformed or repeated ones."""
    code = f"malformed_{'query' if what == 'query' else 'request'}"
    try:
        fields = parse_qsl(
            text,
            keep_blank_values=True,
            strict_parsing=bool(text),
            errors="strict",
            max_num_fields=_QUERY_FIELDS if what == "query" else _FORM_FIELDS,
        )
    except ValueError as error:
        raise Refusal(code, f"the {what} is malformed: {error}", hint="write NAME=VALUE") from error
    given = dict(fields)
    if len(given) < len(fields):
        raise Refusal(code, f"the {what} names a parameter twice", hint="name each once")
    return given


def _too_large_error(limit: int) -> Refusal:
    return Refusal(
        "body_too_large",
        f"the body exceeds {limit} bytes",
        hint="split it into several requests, write a large content as a blob, or raise the "
        "setting limits.frame_bytes",
        Connection="close",
    )


def _number(text: str, name: str, lowest: int, highest: int) -> int:
    digits = text.removeprefix("-")
    if not (digits.isascii() and digits.isdigit() and len(digits) <= 12):
        raise InvalidValue(f"{name} is not a number: {text!r:.40}", hint="pass a whole number")
    if not lowest <= (number := int(text)) <= highest:
        raise InvalidValue(
            f"{name} is {number}, but must be from {lowest} to {highest}",
            hint=f"pass {lowest} to {highest}",
        )
    return number


def _operation_id(key: str) -> bytes:
    # Structured header fields are quoted strings; both forms name the same key.
    if len(key) > 1 and key[0] == key[-1] == '"':
        key = key[1:-1]
    identity = key.encode("utf-8", "surrogateescape")
    if not 1 <= len(identity) <= _OPERATION_ID_BYTES:
        raise InvalidValue(
            f"the Idempotency-Key has {len(identity)} bytes",
            hint=f"use 1 to {_OPERATION_ID_BYTES} bytes, new for each write and kept for retries",
        )
    return identity


def _validation_error(what: str, error: ValidationError) -> CrdtmemError:
    """Convert a pydantic error into an API error that names the invalid fields.

    Messages are truncated, so that little of the client's input is echoed.
    """
    faults = [
        {"where": [str(part)[:100] for part in fault["loc"]], "what": fault["msg"][:300]}
        for fault in error.errors(include_url=False, include_context=False, include_input=False)
    ]
    first = faults[0]
    where = ".".join(first["where"])
    cause = error.errors(include_url=False)[0]
    if cause["type"] == "union_tag_invalid" and cause["ctx"]["discriminator"] != "'view'":
        # The same code as the verbs use for an unknown operation or datatype.
        return UnknownName(
            f"{where + ': ' if where else ''}{first['what']}",
            hint="see /openapi.json for the operations of each datatype",
        )
    return InvalidValue(
        f"the {what} is invalid: {where + ': ' if where else ''}{first['what']}",
        hint="see /openapi.json for the fields of each operation",
        faults=faults[:_FAULTS_SHOWN],
    )
