"""HTTP connections, with limits on their number and on the time that each step may take.

aiohttp parses requests and writes responses; this module adds deadlines. One sweep over all
connections enforces them, instead of a timer per request: it closes connections whose client sends
a head or reads a response too slowly (``node.pace``). A connection that waits for the node is never
closed.

At the limit of connections, the one that has been idle the longest is closed for the new one:
clients keep connections open for reuse, and reconnect.

A connection carries one request at a time. The node's ``admission`` admits it, as for every other
protocol, or refuses it with a retry time. A streamed response releases its request, and takes one
of the places that ``admission.streams`` allows. A connection that became a WebSocket is metered,
and not read while there is no room for the message that arrives.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Final

from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.streams import StreamReader
from aiohttp.web_protocol import RequestHandler
from aiohttp.web_request import BaseRequest
from aiohttp.web_response import Response, StreamResponse
from aiohttp.web_server import Server

from crdtmem.client.tcp_counts import tcp_counts
from crdtmem.node.access.gate import Credential
from crdtmem.node.http.negotiation import encode
from crdtmem.node.http.problems import MEDIA_TYPE, Refusal, problem_of
from crdtmem.node.http.websocket_size import MessageMeter, MeteredParser
from crdtmem.node.pace import CHECK_S, Pace, delivered_bytes
from crdtmem.runtime.admission import AdmissionControl

_LONG_BYTES: Final = 32 * 1024
_log = logging.getLogger("crdtmem.server")


class HttpConnection(RequestHandler):
    """One client's connection."""

    __slots__ = (
        "_arriving",
        "_head",
        "_held",
        "_last_delivered",
        "_meter",
        "_moved_bytes",
        "_received_bytes",
        "_response",
        "_sent",
        "_taken_bytes",
        "begun_s",
        "busy",
        "last_credential",
        "on_message_bytes",
        "share",
    )

    def __init__(
        self, manager: HttpConnections, loop: asyncio.AbstractEventLoop, **rest: Any
    ) -> None:
        super().__init__(manager, loop=loop, **rest)
        self.begun_s = 0.0
        """When the head that is being received began to arrive; 0 between requests."""
        self.busy = False
        """Whether a request is being handled."""
        self.last_credential: tuple[bytes, Credential] | None = None
        """The last ``Authorization`` with a valid API key, and the key's credential."""
        # The deadlines of the head that is being received, and of the response that is unread.
        self._head: Pace | None = None
        self._response: Pace | None = None
        self._received_bytes = self._moved_bytes = self._last_delivered = 0
        self._sent: asyncio.Future[None] | None = None
        self.share = manager.admission.share()
        self._taken_bytes = -1
        self._meter: MessageMeter | None = None
        self._arriving: StreamReader | None = None
        self._held = False
        self.on_message_bytes: Callable[[], None] | None = None
        """Called when bytes of a WebSocket's message have arrived: see ``awaited_bytes``."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection, or refuse it if there are too many."""
        super().connection_made(transport)
        # The deadline of the first head starts here, so a client that sends nothing is closed too.
        self.begun_s = self._loop.time()
        manager = self._connections
        if manager.are_too_many() and not manager.close_idle():
            manager.admission.connections_refused["http.connections"] += 1
            self.refuse(
                Refusal(
                    "too_many_connections",
                    f"{manager.most_connections} clients are connected",
                    hint="close some of them, or raise http.connections",
                    Retry_After="1",
                )
            )

    def connection_lost(self, exc: BaseException | None) -> None:
        """Release all that the connection holds."""
        # aiohttp forgets the manager in its own method.
        manager = self._manager
        super().connection_lost(exc)
        if isinstance(manager, HttpConnections):
            manager.idle.pop(self, None)
        self._taken_bytes = -1
        self.on_message_bytes = None
        self.share.leave()

    def data_received(self, data: bytes) -> None:
        """Pass bytes to the parser, and record when a head begins."""
        if not self.begun_s:
            self.begun_s = self._loop.time()
            self._end_wait_for_sending()
        self._received_bytes += len(data)
        super().data_received(data)
        if self._messages:
            self._follow_body(*self._messages[-1])

    def _follow_body(self, message: object, body: StreamReader) -> None:
        """Note the body that is arriving, and end it at once if the parser has found it malformed.

        aiohttp only queues that error behind the request, which would wait for its time-out.
        """
        error = getattr(message, "exc", None)
        if not isinstance(error, HttpProcessingError):
            self._arriving = None if body.is_eof() else body
        elif self._arriving is not None and not self._arriving.is_eof():
            self._arriving.set_exception(_not_http(error, 400))
            self._arriving.feed_eof()
            self.close()

    # ------------------------------------------------------------------ a WebSocket

    def meter(self, most_bytes: int) -> None:
        """Measure WebSocket messages, of at most ``most_bytes`` each, once this is a WebSocket."""
        self._meter = MessageMeter(most_bytes)

    @property
    def awaited_bytes(self) -> int:
        """The greatest possible size of the message that is arriving; 0 if none is."""
        return 0 if self._meter is None else self._meter.awaited_bytes

    @property
    def arrived_bytes(self) -> int:
        """The number of bytes of that message that have arrived."""
        return 0 if self._meter is None else self._meter.arrived_bytes

    @property
    def messages(self) -> int:
        """The number of WebSocket messages that have arrived."""
        return 0 if self._meter is None else self._meter.messages

    def set_parser(self, parser: Any, data_received_cb: Callable[[], None] | None = None) -> None:
        """Replace the parser: the connection has become a WebSocket."""
        if self._meter is not None:
            parser = MeteredParser(parser, self._meter, self._notify_message_bytes)
        super().set_parser(parser, data_received_cb)

    def _notify_message_bytes(self) -> None:
        if self.on_message_bytes is not None:
            self.on_message_bytes()

    def hold_reading(self) -> None:
        """Stop reading from the socket until ``release_reading``, even if aiohttp would resume.

        Idempotent.
        """
        self._held = True
        if self.transport is not None and not self.transport.is_closing():
            self.transport.pause_reading()

    def release_reading(self) -> None:
        """Resume reading, unless the library has paused it. Idempotent."""
        if not self._held:
            return
        self._held = False
        # asyncio's TLS transport raises an ``AttributeError`` once it has been closed twice.
        if self.transport is not None and not (self._reading_paused or self.transport.is_closing()):
            self.transport.resume_reading()

    def resume_reading(self, resume_parser: bool = True) -> None:
        """Resume reading, unless ``hold_reading`` has stopped it."""
        super().resume_reading(resume_parser)
        if self._held and self.transport is not None:
            self.transport.pause_reading()

    # ------------------------------------------------------------------ requests

    def begin(self) -> None:
        """Record that a request's head is complete and the request is being handled."""
        self.busy = True
        self.begun_s, self._head = 0.0, None
        self._connections.idle.pop(self, None)

    def admit_request(self, size_bytes: int) -> None:
        """Admit the request; raises ``Overloaded`` if the node holds too many."""
        self.share.ask(size_bytes)
        self._taken_bytes = size_bytes

    def release_request(self) -> None:
        """Release the request's share of admission. Idempotent."""
        if self._taken_bytes >= 0:
            size_bytes, self._taken_bytes = self._taken_bytes, -1
            self.share.release(size_bytes)

    def begin_stream(self) -> None:
        """Exchange the request's share for that of a streamed answer; raises ``Overloaded``."""
        self.share.open_stream()
        self.release_request()

    def end_stream(self) -> None:
        """Release the place of a streamed answer."""
        if self.share.streams:
            self.share.close_stream()

    def finish(self) -> None:
        """Record that the request is complete. The deadline of a next head starts anew."""
        self.busy = False
        self.begun_s = 0.0
        self.release_request()
        if self.transport is not None:
            self._connections.idle[self] = None

    @property
    def is_idle(self) -> bool:
        """Whether the connection is idle: answered, and no byte of a next request has arrived."""
        waiter = self._waiter
        return waiter is not None and not waiter.done() and not self.begun_s

    @property
    def _connections(self) -> HttpConnections:
        assert isinstance(self._manager, HttpConnections)
        return self._manager

    def refuse(self, refusal: Refusal) -> None:
        """Answer with an error although no request is complete, and close the connection."""
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        status, problem, headers = problem_of(refusal)
        body = encode(problem)
        lines = [
            f"HTTP/1.1 {status} {problem['title']}",
            f"Content-Type: {MEDIA_TYPE}",
            f"Content-Length: {len(body)}",
            *(f"{name}: {value}" for name, value in {**headers, "Connection": "close"}.items()),
        ]
        transport.write("\r\n".join([*lines, "", ""]).encode() + body)
        self.force_close()

    def handle_error(
        self,
        request: BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> StreamResponse:
        """Return the response to bytes that are not HTTP, as problem details."""
        if isinstance(exc, HttpProcessingError):
            refusal = _not_http(exc, status)
        else:
            _log.error("a request failed unexpectedly", exc_info=exc)
            refusal = Refusal(
                "error", "the node failed to answer", hint="see the node's log", status=500
            )
        if request.writer.output_size > 0:
            raise ConnectionError("an answer was begun already")
        status, problem, headers = problem_of(refusal)
        answer = Response(
            status=status, body=encode(problem), headers={"Content-Type": MEDIA_TYPE, **headers}
        )
        answer.force_close()
        return answer

    async def finish_response(
        self, request: BaseRequest, resp: StreamResponse, start_time: float | None
    ) -> tuple[StreamResponse, bool]:
        """Write the rest of a response. With TLS, wait until a long one has left this machine.

        TLS hides how many bytes wait below it, and discards them soon after the connection is
        closed. aiohttp closes it when this returns, at once or after ``http.idle_ms``.
        """
        finished = await super().finish_response(request, resp, start_time)
        if request.writer.output_size > _LONG_BYTES and self._has_sealed_bytes_left():
            self._sent = self._loop.create_future()
            try:
                await self._sent
            finally:
                self._sent = None
        return finished

    def _has_sealed_bytes_left(self) -> bool:
        """Return whether bytes of TLS wait to be sent, and no next request has begun."""
        transport = self.transport
        if transport is None or self.begun_s or self._messages:
            return False
        is_sealed = transport.get_extra_info("sslcontext") is not None
        return is_sealed and tcp_counts(transport.get_extra_info("socket")).unsent_bytes > 0

    def _end_wait_for_sending(self) -> None:
        if self._sent is not None and not self._sent.done():
            self._sent.set_result(None)

    def check(self, now_s: float, receive_s: float, stalled_s: float) -> None:
        """Close the connection if its client sends a head, or reads a response, too slowly."""
        transport = self.transport
        if self._sent is not None and not self._has_sealed_bytes_left():
            self._end_wait_for_sending()
        if transport is None:
            return
        least = self._connections.admission.bounds.least_bytes_per_s
        if not self.busy and self.begun_s:
            self._head = self._head or Pace(receive_s, least, self.begun_s, self._received_bytes)
            if not self._head.is_kept(now_s, self._received_bytes):
                self.refuse(too_slow_error("head of the request", receive_s, least))
                return
        unsent = transport.get_write_buffer_size()
        if not unsent and self._sent is None:
            self._response = None
        elif self._response is None:
            self._response = Pace(stalled_s, least, now_s, self._delivered_bytes(transport))
        elif not self._response.is_kept(now_s, self._delivered_bytes(transport)):
            _log.info("cut off a client that read less than %d bytes a second", least)
            transport.abort()

    def _delivered_bytes(self, transport: asyncio.Transport) -> int:
        """Return a count that rises as the client reads, also while more is written."""
        delivered = delivered_bytes(transport)
        self._moved_bytes += abs(delivered - self._last_delivered)
        self._last_delivered = delivered
        return self._moved_bytes


def too_slow_error(what: str, timeout_s: float, least_bytes_per_s: int) -> Refusal:
    """Return the refusal of a request that has fallen behind its ``Pace``."""
    return Refusal(
        "request_timeout",
        f"the {what} stopped for {timeout_s:g} s, or arrived at less than {least_bytes_per_s} "
        "bytes a second",
        hint="send it without pauses; on a bad link, raise http.receive_ms",
        Connection="close",
    )


class HttpConnections(Server):
    """All connections of one HTTP server."""

    def __init__(
        self,
        handler: Any,
        *,
        admission: AdmissionControl,
        most_connections: int,
        receive_s: float,
        stalled_s: float,
        **rest: Any,
    ) -> None:
        self.admission = admission
        super().__init__(handler, handler_cancellation=True, **rest)
        self.most_connections = most_connections
        self._receive_s = receive_s
        self._stalled_s = stalled_s
        self._timer: asyncio.TimerHandle | None = None
        # In the order in which their last requests ended, so the longest idle one is first.
        self.idle: dict[HttpConnection, None] = {}

    def are_too_many(self) -> bool:
        """Return whether there are more open connections than allowed."""
        most = self.most_connections
        if len(self.connections) <= most:
            return False
        # Some of them are closed, but their tasks have not ended yet.
        return sum(one.transport is not None for one in self.connections) > most

    def close_idle(self) -> bool:
        """Close the connection that has been idle the longest; return whether there was one."""
        for connection in self.idle:
            if connection.is_idle:
                del self.idle[connection]
                connection.force_close()
                return True
        return False

    def __call__(self) -> RequestHandler:
        """Return the protocol of a new connection."""
        return HttpConnection(self, self._loop, **self._kwargs)

    def sweep(self) -> None:
        """Check every connection, and again every ``CHECK_S`` until ``stop_sweep``."""
        now_s = self._loop.time()
        for connection in self.connections:
            assert isinstance(connection, HttpConnection)
            connection.check(now_s, self._receive_s, self._stalled_s)
        self._timer = self._loop.call_later(CHECK_S, self.sweep)

    def stop_sweep(self) -> None:
        """Stop the periodic check of all connections that ``sweep`` started."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def _not_http(error: HttpProcessingError, status: int) -> Refusal:
    _log.debug("received a request that is not HTTP: %s", error)
    said = str(error.message).splitlines()
    return Refusal(
        "malformed_request",
        f"not HTTP: {said[0]:.200}" if said else "not HTTP",
        hint="use a client of HTTP/1.1; HTTPS needs http.tls.certificate",
        status=status,
    )
