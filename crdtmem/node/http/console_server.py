"""The server of ``crdtmem console``: the pages of a node, over the client of a store.

The store's file permissions keep other users of the machine out, but a port on loopback does not.
So the address that is printed holds a random secret, which the browser then sends as a cookie.

A browser sends a host's cookies to all its ports. So its cookie is limited to a random path, which
no other server knows, and all pages lie below that path. Only a request with the secret learns the
path: refusals do not name it, and pages send no ``Referer`` to another port.
"""

from __future__ import annotations

import hmac
import logging
import re
import secrets
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, cast

from aiohttp import web

from crdtmem.errors import ConfigError, CrdtmemError, Forbidden
from crdtmem.node.http.exchange import ExchangeServer, HttpExchange
from crdtmem.node.http.origins import Origins
from crdtmem.node.http.pages.slow_reads import SlowReads
from crdtmem.node.http.pages.table import PAGE_ROUTES
from crdtmem.node.http.pages.visit import ClientExchange, redirect
from crdtmem.node.http.problems import Refusal, problem_of
from crdtmem.node.http.routes import bulk
from crdtmem.node.http.routing import Router
from crdtmem.node.http.server import LINE_BYTES, problem_answer

if TYPE_CHECKING:
    from crdtmem.client.client import Client

_HOST: Final = "127.0.0.1"
_log = logging.getLogger("crdtmem.console")


class _ConsoleServer:
    """Answers requests; it has the parts of an ``ExchangeServer`` that pages use."""

    receive_s = 30.0

    def __init__(self, client: Client) -> None:
        self.origins = Origins(())
        self.body_bytes = client.limits.frame_bytes
        self.slow_reads = SlowReads()
        self.secret = secrets.token_urlsafe(24)
        self._client = client
        # A cookie jar does not tell ports apart, so each console needs a name of its own.
        self._cookie = f"crdtmem-{secrets.token_hex(4)}"
        self._base = f"/{secrets.token_hex(16)}"
        # Stored text cannot match, since templates escape its quotes.
        self._links = re.compile(
            rf'( (?:href|action|formaction|data-next)=")(?!{self._base}/)(?=/)'.encode()
        )
        exports = [route for route in bulk.ROUTES if route.path == "/v1/export"]
        shown = [route for route in PAGE_ROUTES if route.path != "/cluster"]
        self._router = Router([*shown, *exports])

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer one request."""
        try:
            self.origins.check(request.method, request.headers)
            if self._is_secret(request.raw_path.removeprefix("/?secret=")):
                return self._admit(request)
            if not self._is_secret(request.cookies.get(self._cookie, "")):
                raise Forbidden(
                    "this browser has not opened the console",
                    hint="open the address that `crdtmem console` has printed",
                )
        except (Refusal, CrdtmemError) as error:
            return await problem_answer(request, *problem_of(error))
        is_below_base = request.raw_path.startswith(f"{self._base}/")
        try:
            answer = await self._dispatch(request, request.raw_path.removeprefix(self._base))
        except (Refusal, CrdtmemError) as error:
            answer = await problem_answer(request, *problem_of(error))
        if is_below_base and isinstance(answer, web.Response):
            self._move_links(answer)
        return answer

    def _is_secret(self, text: str) -> bool:
        return hmac.compare_digest(text.encode(errors="replace"), self.secret.encode())

    def _admit(self, request: web.BaseRequest) -> web.Response:
        """Hand out the cookie. A program, such as curl, may use it with the plain paths too."""
        is_browser = "text/html" in request.headers.get("Accept", "")
        path = f"{self._base}/" if is_browser or "Sec-Fetch-Dest" in request.headers else "/"
        answer = redirect(path)
        answer.set_cookie(self._cookie, self.secret, path=path, httponly=True, samesite="Lax")
        return answer

    def _move_links(self, answer: web.Response) -> None:
        """Let the links, forms or redirection of an answer lead to paths below the random one."""
        if "Location" in answer.headers:
            path = answer.headers["Location"].removeprefix(self._base)
            answer.headers["Location"] = self._base + path
        elif answer.content_type == "text/html" and isinstance(answer.body, bytes):
            answer.body = self._links.sub(rb"\g<1>" + self._base.encode(), answer.body)

    async def _dispatch(self, request: web.BaseRequest, target: str) -> web.StreamResponse:
        found = self._router.find(request.method, target)
        exchange = ClientExchange(cast("ExchangeServer", self), request, found)
        exchange.client = self._client
        exchange.refuse_unexpected_query()
        return await found.route.handler(exchange)

    async def stream(
        self, exchange: HttpExchange, work: Coroutine[Any, Any, None], answer: web.StreamResponse
    ) -> None:
        """Run ``work``; after its first part an error aborts the connection, as at a node."""
        try:
            await work
        except CrdtmemError as error:
            if not answer.prepared or exchange.request.transport is None:
                raise
            _log.warning("an export was cut off: %s", error)
            exchange.request.transport.abort()


@asynccontextmanager
async def serving_console(client: Client, port: int) -> AsyncIterator[str]:
    """Serve the pages on loopback, and yield their address. Raises ``ConfigError``."""
    server = _ConsoleServer(client)
    handler = web.Server(
        server.handle, access_log=None, max_line_size=LINE_BYTES, handler_cancellation=True
    )
    runner = web.ServerRunner(handler, shutdown_timeout=0.2)
    await runner.setup()
    try:
        try:
            await web.TCPSite(runner, _HOST, port).start()
        except OSError as error:
            raise ConfigError(
                f"cannot listen on port {port}: {error.strerror or error}",
                hint="leave out --port, to take any that is free",
            ) from error
        yield f"http://{_HOST}:{runner.addresses[0][1]}/?secret={server.secret}"
    finally:
        await runner.cleanup()
        server.slow_reads.clear()
