"""The HTTP server of a node: listens, dispatches requests to routes, and answers.

aiohttp's low-level server parses requests; one function passes each to the handler of its route,
without middleware. Handlers call *verbs*, as the other protocols do
(``crdtmem.node.handlers.memory``), which define permissions, limits and meaning.

Before its route is looked up, a request is refused if it may come from a foreign web page: one of
another origin (see ``origins``), or one whose host name merely resolves to this machine. Otherwise
such a page could act with the rights of a browser on this machine. Then the request has to show an
API key, or that it comes from the node's owner (``access.owner``).

Invariants: every failed request is answered with a problem (see ``problems``), as an HTML page if a
browser asks for one; an unexpected exception is logged and answered with 500, without internals;
stopping answers the requests in progress, and ends streamed answers; a request ends with its API
key.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hmac
import logging
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

from aiohttp import HttpVersion11, web

from crdtmem.client.owner_token import CHALLENGE_HEADER, OWNER_PREFIX, PROOF_PREFIX
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import (
    Closed,
    ConfigError,
    CrdtmemError,
    InvalidToken,
    LimitExceeded,
    NotCovered,
    Overloaded,
    Unauthenticated,
)
from crdtmem.memory.lone_store import explained
from crdtmem.node.access.gate import LOOK_S, Credential, Gate, no_key_yet
from crdtmem.node.access.owner import OwnerCheck, no_owner_error
from crdtmem.node.access.tokens import KEY_PREFIX
from crdtmem.node.handlers.request import Handler
from crdtmem.node.http.browser_session import BrowserSession
from crdtmem.node.http.connection import HttpConnection, HttpConnections
from crdtmem.node.http.consumers import HttpConsumers
from crdtmem.node.http.exchange import (
    CONTEXT,
    HEADERS,
    PARTLY_WRITTEN,
    HttpExchange,
)
from crdtmem.node.http.keyed_requests import run_keyed
from crdtmem.node.http.negotiation import encode
from crdtmem.node.http.origins import Origins
from crdtmem.node.http.pages.parts import page_headers, render
from crdtmem.node.http.pages.slow_reads import SlowReads
from crdtmem.node.http.pages.visit import redirect
from crdtmem.node.http.problems import MEDIA_TYPE, Refusal, problem_of
from crdtmem.node.http.proxies import TrustedProxies
from crdtmem.node.http.route_table import ROUTES
from crdtmem.node.http.routes.blobs import BLOB_HELD_BYTES, is_blob_path
from crdtmem.node.http.routes.durable_streams import DURABLE_ROUTES
from crdtmem.node.http.routes.mem0 import MEM0_ROUTES
from crdtmem.node.http.routing import RouteHandler, RouteMatch, Router
from crdtmem.node.http.shard_paths import named_shard
from crdtmem.node.http.tls import Certificate, TlsServer, name_of_client
from crdtmem.node.settings import Settings, is_loopback, parse_address
from crdtmem.runtime.admission import SMALL_BYTES
from gossip.transport.tcp import stop_accepting

if TYPE_CHECKING:
    from crdtmem.node.parts import NodeParts
    from crdtmem.node.shards.forwarding import Forwarding
    from crdtmem.replica.shard import Shard

LINE_BYTES: Final = 64 * 1024
"""Longest request line: eight labels and a key of 1 KiB each, every byte percent-encoded."""

FIELD_BYTES: Final = 64 * 1024
"""Longest header: the context of a thousand members."""

HEADERS_MOST: Final = 64
"""Most headers of a request."""

_ALWAYS_ADMITTED: Final = (
    "/v1/status", "/v1/members", "/v1/admin/", "/v1/socket", "/cluster", "/openapi", "/docs",
)  # fmt: skip
"""Paths whose small requests bypass admission: those that operators need under load, and the
WebSocket, which has a share of its own."""

_CHALLENGES: Final = {
    "text/html": 'Basic realm="crdtmem", charset="UTF-8"',
    "": 'Bearer realm="crdtmem"',
}
"""``WWW-Authenticate`` of a 401: for browsers, and for all other clients."""

_LINK: Final = "/?token="
_LINGER_S: Final = 1.0
_HOSTS_KEPT: Final = 64
_log = logging.getLogger("crdtmem.server")


class HttpFace:
    """The HTTP server of one node: see ``crdtmem.node.parts.Face``."""

    name = "http"

    def __init__(self, node: NodeParts) -> None:
        settings = node.settings.http
        self.node = node
        self.handlers: Mapping[str, Handler] = node.service.handlers
        self.router = Router((*ROUTES, *MEM0_ROUTES, *DURABLE_ROUTES))
        self.body_bytes = node.settings.limits.frame_bytes
        self.receive_s = settings.receive_ms / 1_000
        self.settings = settings
        self.scheme = "https" if settings.tls.certificate else "http"
        self.origins = Origins(settings.origins, self.scheme)
        self.proxies = TrustedProxies(settings.trusted_proxies, self.scheme)
        self.latest_context: tuple[Mapping[int, int] | None, str] = (None, str(Context()))
        # A lock per place, for requests that check a place and then write to it.
        self.write_locks: WeakValueDictionary[Any, asyncio.Lock] = WeakValueDictionary()
        self.consumers = HttpConsumers(node.gate)
        self.slow_reads = SlowReads()
        self.closing = asyncio.Event()
        self.streams: set[asyncio.Task[Any]] = set()
        # For metrics: requests by route name, and errors by code.
        self.requests: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.certificate = Certificate(settings.tls) if settings.tls.certificate else None
        self._asks_for_keys = node.settings.needs_key(settings)
        self._owner = None if self._asks_for_keys or settings.allow_keyless else OwnerCheck()
        self._forwarding: Forwarding | None = None
        self._hosts: set[str] = set()
        self._connections: HttpConnections | None = None
        self._server: asyncio.Server | TlsServer | None = None
        self._address = ("", 0)

    # ------------------------------------------------------------------ start and stop

    @property
    def url(self) -> str:
        """The URL at which the server listens."""
        host, port = self._address
        return f"{self.scheme}://{f'[{host}]' if ':' in host else host}:{port}"

    async def start(self) -> None:
        """Bind and listen. Raises ``ConfigError`` if the settings or the system do not allow it."""
        host, port = parse_address(self.settings.listen, lowest_port=0)
        if not port and host == "localhost":
            # localhost binds IPv4 and IPv6, which would get two different free ports.
            host = "127.0.0.1"
        settings = self.settings
        self._require_api_key()
        self._connections = HttpConnections(
            self.handle,
            admission=self.node.admission,
            most_connections=settings.connections,
            receive_s=self.receive_s,
            stalled_s=settings.stalled_ms / 1_000,
            keepalive_timeout=settings.idle_ms / 1_000,
            lingering_time=_LINGER_S,
            access_log=None,
            auto_decompress=False,
            max_line_size=LINE_BYTES,
            max_field_size=FIELD_BYTES,
            max_headers=HEADERS_MOST,
        )
        try:
            self._server = await self._listen(self._connections, host, port)
        except OSError as error:
            raise ConfigError(
                f"cannot listen on {settings.listen} for HTTP: {error.strerror or error}",
                hint="choose another http.listen, or port 0 for any that is free",
            ) from error
        self._address = self._server.sockets[0].getsockname()[:2]
        self._connections.sweep()
        # The first page lists spaces, and need not wait until they are sorted.
        memory = self.node.memory
        ordering = memory.engine.replica.facts.users.order_spaces()
        memory.runtime.spawn(memory.slicer.run_when_free(ordering))
        if self.certificate is not None:
            self._load_certificate()
            self.node.gate.watch_files(self._load_certificate)

    async def _listen(
        self, connections: HttpConnections, host: str, port: int
    ) -> asyncio.Server | TlsServer:
        """Listen, with TLS if there is a certificate; raises ``OSError``."""
        if self.certificate is None:
            loop = asyncio.get_running_loop()
            return await loop.create_server(connections, host, port, backlog=1_024)
        server = TlsServer(
            self.certificate.context,
            connections,
            most=self.settings.connections,
            timeout_s=self.receive_s,
            on_abort=lambda: self.node.admission.connections_refused.update(["http.connections"]),
        )
        await server.start(host, port)
        return server

    def _require_api_key(self) -> None:
        """Raise ``ConfigError`` if every client needs an API key, and none exists.

        A node that joins a cluster receives the cluster's keys later.
        """
        node = self.node
        if self._asks_for_keys and not node.settings.join and not node.gate.has_valid_key:
            raise no_key_yet(self.settings.listen)

    def reload(self) -> None:
        """Load a renewed certificate."""
        self._load_certificate(force=True)

    def _load_certificate(self, *, force: bool = False) -> None:
        if self.certificate is not None:
            self.certificate.reload(force=force)
            self.node.health.certificate = self.certificate.lifetime

    def stop_accepting(self) -> None:
        """Accept no more connections; open ones stay."""
        self.closing.set()
        if self._owner is not None:
            self._owner.end_proofs()
        if isinstance(self._server, TlsServer):
            self._server.close()
        elif self._server is not None:
            stop_accepting(self._server)

    def end_connections(self) -> None:
        """End the streamed answers: their readers reconnect, and get the new replica id."""
        self.slow_reads.clear()
        for task in list(self.streams):
            task.cancel()

    async def close(self, *, timeout_s: float = 2.0) -> None:
        """Answer the requests in progress, and close every connection. Idempotent."""
        self.stop_accepting()
        self.end_connections()
        # First, since that ends the requests which wait for events.
        await self.consumers.close()
        await self.close_forwarding()
        if self._connections is not None:
            connections, self._connections = self._connections, None
            connections.stop_sweep()
            # Close idle connections at once; only busy ones are worth the timeout.
            connections.pre_shutdown()
            await connections.shutdown(timeout_s)
            await self.consumers.close()
            self.slow_reads.clear()
            await self.close_forwarding()
        if self._server is not None:
            await self._server.wait_closed()
            self._server = None

    async def close_forwarding(self) -> None:
        """Close the connections to other shards; the next request opens its own."""
        if self._forwarding is not None:
            await self._forwarding.close()

    # ------------------------------------------------------------------ requests

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer one request."""
        session = self._session_of(request)
        answer = await self._answer_or_problem(request, session)
        if not answer.prepared:
            if session is not None:
                session.move_links(request, answer)
            if shared := self.origins.sharing(request.headers):
                answer.headers.update(shared)
        return answer

    async def _refused(
        self, request: web.BaseRequest, error: CrdtmemError | Refusal
    ) -> web.Response:
        """Return an error as the answer, and count it."""
        if isinstance(error, NotCovered) and (sent := request.headers.get(CONTEXT)):
            with suppress(InvalidToken):  # A route that takes no context has not read it.
                error = explained(error, self.node.memory.engine, Context.parse(sent))
        status, problem, headers = problem_of(error)
        self.errors[problem["code"]] += 1
        return await problem_answer(request, status, problem, headers)

    async def _answer_or_problem(
        self, request: web.BaseRequest, session: BrowserSession | None
    ) -> web.StreamResponse:
        target = request.raw_path.removeprefix("" if session is None else session.base)
        connection = request.protocol
        assert isinstance(connection, HttpConnection)
        connection.begin()
        try:
            size_bytes = _held_body_bytes(request, self.body_bytes)
            if size_bytes > SMALL_BYTES or not target.startswith(_ALWAYS_ADMITTED):
                connection.admit_request(size_bytes)
            return await self._dispatch(request, target, has_cookie=session is not None)
        except (Refusal, CrdtmemError) as error:
            return await self._refused(request, error)
        except web.HTTPException as error:
            # Refused by aiohttp itself, such as an invalid upgrade to a WebSocket.
            said = Refusal("malformed_request", error.text or error.reason, status=error.status)
            return await self._refused(request, said)
        except ConnectionError as error:
            # The client has disconnected: aiohttp needs an answer, but cannot send it.
            return await self._refused(request, Closed(f"the connection was lost: {error}"))
        except RecursionError:
            too_deep = LimitExceeded("a value is nested too deep", hint="flatten it")
            return await self._refused(request, too_deep)
        except Exception as error:  # noqa: BLE001 - a defect fails one request, not the node
            _log.error("a request failed unexpectedly", exc_info=error)
            failed = CrdtmemError("the node failed to answer", hint="see the node's log")
            return await self._refused(request, failed)
        finally:
            connection.finish()

    async def _dispatch(
        self, request: web.BaseRequest, target: str, *, has_cookie: bool
    ) -> web.StreamResponse:
        self._refuse_foreign_page(request, self.proxies.scheme_of(request))
        permission = self.origins.permission(request.method, request.headers)
        if permission is not None:
            return web.Response(status=204, headers={**HEADERS, **permission})
        if (greeting := self._greet_owner(request)) is not None:
            return greeting
        if not target.startswith("/"):
            # The absolute form, which clients send to proxies; its host overrides ``Host``.
            scheme, is_absolute, _ = target.partition("://")
            if is_absolute and scheme.lower() not in ("http", "https"):
                raise Refusal("malformed_request", f"{scheme:.20}: is not HTTP", hint="send a path")
            if is_absolute and not self._asks_for_keys and not _is_local(target):
                raise _misdirected(target)
            target = request.rel_url.raw_path_qs
        certificate_name = ""
        # A proxy's certificate must not give its rights to all callers of the proxy.
        is_certified = self.settings.tls.clients and not self.proxies.has_forwarded(request)
        if is_certified and request.transport is not None:
            certificate_name = name_of_client(request.transport.get_extra_info("peercert"))
        credential = self._credential_of(request, certificate_name)
        if credential is None and not has_cookie:
            self._require_owner(request)
        shard, is_named = self.node.shards.shard, False
        if shard is not None:
            target, is_named = named_shard(target, request.headers, shard)
        found = self.router.find(request.method, target)
        self.requests[found.route.name] += 1
        # A WebSocket counts each of its messages, and ends with its key as a control socket does.
        key = None if found.route.name == "socket" else credential
        given = self, request, found, credential if key is None else key.for_request()
        if shard is None or is_named:
            exchange = HttpExchange(*given)
        else:
            exchange = self._sharded_exchange(shard, *given)
        if found.query and found.route.query is None:
            exchange.refuse_unexpected_query()
        exchange.refuse_unexpected_body()
        try:
            if key is None:
                answer = await exchange.answer_by(_handler_of(exchange))
            else:
                answer = await self._run_while_key_is_valid(key, exchange)
        except (Refusal, CrdtmemError) as error:
            answer = await self._refused(request, error)
        if not answer.prepared and (CONTEXT in request.headers or CONTEXT not in answer.headers):
            try:
                await exchange.add_context(answer)
            except CrdtmemError as error:
                return await self._refused(request, error)
        return answer

    def _sharded_exchange(
        self, shard: Shard, *given: *tuple[HttpFace, web.BaseRequest, RouteMatch, Credential | None]
    ) -> HttpExchange:
        """Return the exchange of a request that may concern other shards."""
        # Imported here, so that a node without shards does not load the client.
        from crdtmem.node.http.sharded_exchange import ShardedExchange
        from crdtmem.node.shards.forwarding import Forwarding

        if self._forwarding is None:
            self._forwarding = Forwarding(self.node.settings, self.node.readiness()["control"])
        _, request, _, credential = given
        key = _token_of(request.headers.get("Authorization", ""))
        caller = self._forwarding.caller_of(credential, key, shard.map)
        return ShardedExchange(self._forwarding, caller, *given)

    async def _run_while_key_is_valid(
        self, credential: Credential, exchange: HttpExchange
    ) -> web.StreamResponse:
        """Run the handler of a request, and cancel it once its API key has ended.

        Each request may run for at least ``LOOK_S``, so that a short write that has committed is
        answered with its success, not with an error.
        """
        gate, earliest_s = self.node.gate, asyncio.get_running_loop().time() + LOOK_S
        try:
            async with asyncio.timeout(None) as deadline:
                gate.watch_key(exchange, credential, partial(deadline.reschedule, earliest_s))
                return await exchange.answer_by(_handler_of(exchange))
        except TimeoutError:
            if not deadline.expired():
                raise
        finally:
            gate.unwatch_key(exchange)
        ended = Unauthenticated(
            "the API key of this request was revoked, or has expired", hint="use another key"
        )
        if exchange.route.method != "GET":
            ended.state_left = PARTLY_WRITTEN
        raise ended

    def _credential_of(self, request: web.BaseRequest, certificate_name: str) -> Credential | None:
        """Return the credential of a request; see ``credential_of``.

        Most requests send the same key as the previous one on their connection, so the connection
        caches the credential, which saves computing the digest.
        """
        gate, connection = self.node.gate, request.protocol
        sent = request.headers.get("Authorization", "").encode(errors="surrogateescape")
        if not (sent or certificate_name or self._asks_for_keys):
            return None
        if isinstance(connection, HttpConnection) and connection.last_credential is not None:
            known, credential = connection.last_credential
            if hmac.compare_digest(known, sent) and gate.is_still_valid(credential):
                return credential
        found = credential_of(
            gate, request.headers, certificate_name, is_required=self._asks_for_keys
        )
        if found is not None and isinstance(connection, HttpConnection):
            connection.share.belong_to(found.grant.key_id)
            connection.last_credential = (sent, found) if sent and not certificate_name else None
        return found

    def _session_of(self, request: web.BaseRequest) -> BrowserSession | None:
        """Return the session of a browser that has opened the owner's link."""
        if self._owner is None or "Cookie" not in request.headers or not self._owner.token:
            return None
        session = BrowserSession(self._owner.token, self._address[1])
        return session if session.has_admitted(request) else None

    def _greet_owner(self, request: web.BaseRequest) -> web.Response | None:
        """Answer the owner's link with a cookie, and the wish for a challenge with one."""
        owner = self._owner
        if owner is None:
            # This port has no use for the token, which should leave the address bar all the same.
            return redirect("/") if request.raw_path.startswith(_LINK) else None
        if request.raw_path.startswith(_LINK):
            if not owner.accepts(request.raw_path.removeprefix(_LINK)):
                raise no_owner_error()
            return BrowserSession(owner.token, self._address[1]).admit(request)
        sent = request.headers.get("Authorization", "")
        if PROOF_PREFIX not in sent or self._is_owner(owner, request):
            return None
        if self.closing.is_set():
            raise Overloaded("the node is stopping", hint="reconnect", retry_after_ms=1_000)
        headers = {**HEADERS, "WWW-Authenticate": _CHALLENGES[""]}
        challenge = owner.challenge(request.get_extra_info("sockname", self._address))
        return web.Response(status=401, headers={**headers, CHALLENGE_HEADER: challenge})

    def _require_owner(self, request: web.BaseRequest) -> None:
        """Raise ``Unauthenticated`` unless a request without an API key may act as the owner."""
        if self._owner is not None and not self._is_owner(self._owner, request):
            raise no_owner_error()

    @staticmethod
    def _is_owner(owner: OwnerCheck, request: web.BaseRequest) -> bool:
        sent = _token_of(request.headers.get("Authorization", ""))
        return owner.accepts(sent, request.get_extra_info("sockname"))

    def _refuse_foreign_page(self, request: web.BaseRequest, scheme: str) -> None:
        """Raise ``Refusal`` for a cross-origin or DNS rebinding request from another web site."""
        host = request.headers.get("Host", "")
        if not host and request.version < (1, 0):
            # HTTP/0.9, a request line with only a path: most likely another protocol.
            raise Refusal(
                "malformed_request", "the request names no HTTP version", hint="use HTTP/1.1"
            )
        if host not in self._hosts:
            # Where keys are required, DNS rebinding gains nothing: the browser sends no key.
            if host and not self._asks_for_keys and not _is_local(f"//{host}"):
                raise _misdirected(host)
            if len(self._hosts) < _HOSTS_KEPT:
                self._hosts.add(host)
        self.origins.check(request.method, request.headers, scheme)

    async def stream(
        self, exchange: HttpExchange, work: Coroutine[Any, Any, None], answer: web.StreamResponse
    ) -> None:
        """Run ``work``, which writes ``answer`` in parts.

        An error before the first part is raised. After that, and if the node stops or takes a new
        id, the connection is aborted, so that a partial answer cannot pass for a whole one.
        """
        connection = exchange.request.protocol
        assert isinstance(connection, HttpConnection)
        try:
            if exchange.request.version < HttpVersion11:
                raise Refusal(
                    "old_protocol",
                    "before HTTP/1.1 a client cannot detect that a stream was cut off",
                    hint="use a client of HTTP/1.1",
                )
            connection.begin_stream()
        except Refusal, Overloaded:
            work.close()
            raise
        task = asyncio.ensure_future(work)
        self.streams.add(task)
        task.add_done_callback(self.streams.discard)
        try:
            if self.closing.is_set():
                task.cancel()
            await asyncio.wait({task})
        except asyncio.CancelledError:
            # The client or its key is gone: do not wait for the work, but log if it fails.
            task.add_done_callback(_log_defect)
            task.cancel()
            if answer.prepared:
                _cut_off(exchange.request)
            raise
        finally:
            connection.end_stream()
        error: BaseException | None = None
        if task.cancelled():
            error = Closed("the node is stopping or has taken a new id", hint="reconnect")
        elif (error := task.exception()) is None:
            return
        if not answer.prepared:
            raise error
        _log_defect(task)
        _cut_off(exchange.request)


def _cut_off(request: web.BaseRequest) -> None:
    """Abort the connection of a request."""
    if request.transport is not None:
        request.transport.abort()


def credential_of(
    gate: Gate, headers: Mapping[str, str], certificate_name: str, *, is_required: bool
) -> Credential | None:
    """Return the credential of a request; ``None`` if it shows no API key.

    ``certificate_name`` is the common name in the client's certificate, which stands for the key
    that was created for that name. Where no key is required, credentials of other kinds are
    ignored: they may be meant for a proxy.

    Raises ``Unauthenticated`` for an invalid key, and for a missing one if ``is_required``.
    """
    token = _token_of(headers.get("Authorization", ""))
    if token.startswith(KEY_PREFIX) and not token.startswith(OWNER_PREFIX):
        return gate.credential_of(token)
    if certificate_name:
        return gate.credential_of_certificate(certificate_name)
    if is_required:
        raise Unauthenticated(
            "this node requires an API key, also of its owner",
            hint="send `Authorization: Bearer KEY`; `crdtmem keys create` makes one",
        )
    return None


def _token_of(sent: str) -> str:
    """Return the key in an ``Authorization`` header: mem0's client sends ``Token KEY``.

    Browsers ask for a name and a password: the password is the key, the name is ignored.
    """
    scheme, _, rest = sent.partition(" ")
    rest = rest.strip()
    if scheme.lower() in ("bearer", "token"):
        return rest
    if scheme.lower() != "basic":
        return ""
    try:
        return base64.b64decode(rest, validate=True).decode().partition(":")[2]
    except binascii.Error, ValueError:
        return ""


def _log_defect(task: asyncio.Future[None]) -> None:
    """Log the error of a streamed answer, unless client, node or request caused it."""
    error = None if task.cancelled() else task.exception()
    if error is not None and not isinstance(error, CrdtmemError | ConnectionError):
        _log.error("a stream failed unexpectedly", exc_info=error)


def _handler_of(exchange: HttpExchange) -> RouteHandler:
    is_keyed = "Idempotency-Key" in exchange.request.headers and exchange.route.takes_key
    return run_keyed if is_keyed else exchange.route.handler


def _held_body_bytes(request: web.BaseRequest, most_bytes: int) -> int:
    """Return the maximum number of bytes of a request's body that are in memory at once."""
    if not request.can_read_body:
        return 0
    length = request.content_length
    size_bytes = most_bytes if length is None else min(length, most_bytes)
    if size_bytes > BLOB_HELD_BYTES and is_blob_path(request.raw_path):
        return BLOB_HELD_BYTES
    return size_bytes


def _misdirected(host: str) -> Refusal:
    return Refusal(
        "misdirected_request",
        f"no host {host!r:.100} is served here",
        hint="use 127.0.0.1, [::1] or localhost",
    )


def _is_local(url: str) -> bool:
    try:
        name = urlsplit(url).hostname
    except ValueError:
        return False
    return name is not None and is_loopback(name)


async def problem_answer(
    request: web.BaseRequest, status: int, problem: dict[str, Any], headers: dict[str, str]
) -> web.Response:
    """Return the answer to a failed request: a page for a browser, or else a problem document."""
    # Only browsers ask for HTML.
    if is_page := "text/html" in request.headers.get("Accept", ""):
        # On a thread: the first page imports Jinja2, and compiles its templates.
        body, media = await asyncio.to_thread(render, "problem", problem=problem), page_headers()
    else:
        body, media = encode(problem), {"Content-Type": MEDIA_TYPE}
    if status == 401:
        headers = {**headers, "WWW-Authenticate": _CHALLENGES["text/html" if is_page else ""]}
    headers = {"X-Content-Type-Options": "nosniff", **headers}
    answer = web.Response(body=body, status=status, headers={**HEADERS, **media, **headers})
    if headers.get("Connection") == "close":
        answer.force_close()
    return answer


def faces_of(settings: Settings) -> list[Callable[[NodeParts], HttpFace]]:
    """Return the HTTP servers that the settings enable, for ``Node.start``."""
    return [HttpFace] if settings.http.listen else []
