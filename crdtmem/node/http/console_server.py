"""The server of ``crdtmem console``: the pages of a node, over the client of a store.

The store's file permissions keep other users of the machine out, but a port on loopback does not.
So the address that is printed holds a random secret, for which the browser gets a cookie.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, cast

from aiohttp import web

from crdtmem.errors import ConfigError, CrdtmemError, Forbidden
from crdtmem.node.access.owner import is_same_secret
from crdtmem.node.http.browser_session import BrowserSession
from crdtmem.node.http.exchange import ExchangeServer, HttpExchange
from crdtmem.node.http.origins import Origins
from crdtmem.node.http.pages.slow_reads import SlowReads
from crdtmem.node.http.pages.table import PAGE_ROUTES
from crdtmem.node.http.pages.visit import ClientExchange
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
        exports = [route for route in bulk.ROUTES if route.path == "/v1/export"]
        shown = [route for route in PAGE_ROUTES if route.path != "/cluster"]
        self._router = Router([*shown, *exports])

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer one request."""
        port = request.get_extra_info("sockname", ("", 0))[1]
        session = BrowserSession(self.secret, port)
        try:
            self.origins.check(request.method, request.headers)
            if is_same_secret(request.raw_path.removeprefix("/?secret="), self.secret):
                return session.admit(request)
            if not session.has_admitted(request):
                raise Forbidden(
                    "this browser has not opened the console",
                    hint="open the address that `crdtmem console` has printed",
                )
        except (Refusal, CrdtmemError) as error:
            return await problem_answer(request, *problem_of(error))
        try:
            answer = await self._dispatch(request, request.raw_path.removeprefix(session.base))
        except (Refusal, CrdtmemError) as error:
            answer = await problem_answer(request, *problem_of(error))
        session.move_links(request, answer)
        return answer

    async def _dispatch(self, request: web.BaseRequest, target: str) -> web.StreamResponse:
        found = self._router.find(request.method, target)
        exchange = ClientExchange(cast("ExchangeServer", self), request, found)
        exchange.client = self._client
        exchange.refuse_unexpected_query()
        return await exchange.answer_by(found.route.handler)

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
