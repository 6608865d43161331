"""Carries a client's payloads over a WebSocket to a node's HTTP port.

A module of its own, since importing aiohttp takes longer than a read: only a client that connects
to an HTTP port imports it.

The write queue is bounded by ``_HIGH_BYTES`` and one more write, because the connection is then
paused. The socket is shut down within ``_CLOSE_S`` of ``abort``, even if the node hangs.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket as sockets
import ssl
from collections import deque
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, cast
from urllib.parse import urlsplit

import aiohttp

from crdtmem.api.wire.framing import ANSWER_BYTES
from crdtmem.client.api_key import hint_for_key
from crdtmem.client.connection import NodeConnection, unreachable
from crdtmem.client.owner_token import (
    CHALLENGE_HEADER,
    PROOF_PREFIX,
    challenger,
    find_token,
    is_owner_token,
    proof_of,
)
from crdtmem.client.tcp_counts import TcpCounts, tcp_counts
from crdtmem.client.tls import untrusted_error
from crdtmem.errors import CrdtmemError, MalformedFrame, Overloaded, Unauthenticated, Unreachable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from crdtmem.client.address import Address
    from crdtmem.client.tls import ClientTls

    _Socket = aiohttp.ClientWebSocketResponse[bool]

_HIGH_BYTES: Final = 1024 * 1024
_LOW_BYTES: Final = 256 * 1024
_CLOSE_S: Final = 1.0
_PAUSE_DIGITS: Final = 5
_GATEWAY_STATUSES: Final = (502, 503, 504)
_PROXY_HINTS: Final = {
    400: "a proxy in front of the node has to forward the headers Upgrade and Connection",
    403: "use https://, through a proxy that the node lists in http.trusted_proxies",
    421: "use 127.0.0.1 or localhost; behind a proxy, set http.trusted_proxies at the node",
}
"""The way out for each status of a node's refusal, whose body aiohttp discards."""
_ENDS: Final = frozenset({
    aiohttp.WSMsgType.CLOSE, aiohttp.WSMsgType.CLOSING, aiohttp.WSMsgType.CLOSED,
})  # fmt: skip


async def connect_websocket(
    address: Address,
    connection: NodeConnection,
    key: str | None = None,
    tls: ClientTls | None = None,
) -> None:
    """Connect a connection to a node's HTTP port; cancelling is clean.

    Raises ``Unreachable``, ``Unauthenticated``, ``Overloaded`` and ``ConfigError``.
    """
    context = True if tls is None else tls.context()

    async def tap(
        request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        response = await send(request)
        transport = response.connection and response.connection.transport
        if transport and response.status == HTTPStatus.SWITCHING_PROTOCOLS:
            transport.set_protocol(_Tap(transport.get_protocol(), connection))
        return response

    # No time-out of the library, because the caller has a deadline.
    unlimited = aiohttp.ClientTimeout(total=None, connect=None)
    session = aiohttp.ClientSession(timeout=unlimited, middlewares=(tap,))

    async def dial(url: str, secret: str | None) -> _Socket:
        return await session.ws_connect(
            url,
            ssl=context,
            headers=None if secret is None else {"Authorization": f"Bearer {secret}"},
            autoclose=False,
            max_msg_size=ANSWER_BYTES + 1024,
            timeout=aiohttp.ClientWSTimeout(ws_close=_CLOSE_S),
        )

    token = ""
    if key is not None and is_owner_token(key):
        token, key = key, None
    is_certified = tls is not None and tls.certificate and address.socket_url.startswith("wss:")
    try:
        if key is None and address.is_loopback and not is_certified:
            socket = await _dial_as_owner(dial, address, token)
        else:
            socket = await dial(address.socket_url, key)
    except BaseException as error:
        await session.close()
        _raise_explained(error, address, key, tls)
        raise
    raw_socket = socket.get_extra_info("socket")
    if raw_socket is None:
        await session.close()
        raise unreachable(str(address), None)
    _WebSocketCarrier(session, socket, sockets.dup(raw_socket.fileno()), connection)


def _raise_explained(
    error: BaseException, address: Address, key: str | None, tls: ClientTls | None
) -> None:
    """Raise the ``CrdtmemError`` for an error of aiohttp; return for any other."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        raise untrusted_error(address, error.certificate_error) from error
    if isinstance(error, aiohttp.ClientConnectorSSLError) and _is_plain_text(error.os_error):
        raise Unreachable(
            f"the server at {address} does not speak TLS",
            hint="write http://, or name the port of a node with http.tls.certificate",
        ) from error
    if isinstance(error, aiohttp.ClientConnectorError):
        raise unreachable(str(address), error.os_error) from error
    if isinstance(error, aiohttp.WSServerHandshakeError):
        raise _refused(address, key, tls, error) from None
    if isinstance(error, aiohttp.ServerDisconnectedError):
        port = "name the port of the node's HTTP (--http); that of listen is for other nodes"
        is_sealed = address.socket_url.startswith("wss:")
        raise Unreachable(
            f"the server at {address} ended the connection without an answer",
            hint=port if is_sealed else f"write https:// if the node has a certificate; {port}",
        ) from error
    if isinstance(error, aiohttp.ClientError):
        raise unreachable(str(address), error) from error


async def _dial_as_owner(
    dial: Callable[[str, str], Awaitable[_Socket]], address: Address, token: str
) -> _Socket:
    """Ask for a challenge, and answer it with ``token``, or else with this user's token."""
    url = urlsplit(address.socket_url)
    try:
        return await dial(address.socket_url, PROOF_PREFIX)
    except aiohttp.WSServerHandshakeError as refusal:
        challenge, token = _challenge_in(refusal), token or find_token()
        host, port = challenger(challenge) or ("", 0)
        own_port = url.port or (443 if url.scheme == "wss" else 80)
        if not token or port != own_port or url.hostname not in (host, "localhost"):
            raise
    if url.scheme == "ws":
        # localhost has two addresses, and another user may listen at the other one.
        url = url._replace(netloc=f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
    try:
        return await dial(url.geturl(), proof_of(token, challenge))
    except aiohttp.WSServerHandshakeError as refusal:
        if _challenge_in(refusal) not in ("", challenge):
            raise Unreachable(f"the node at {address} has just restarted", hint="retry") from None
        raise


def _challenge_in(refusal: aiohttp.WSServerHandshakeError) -> str:
    return cast("Mapping[str, str]", refusal.headers or {}).get(CHALLENGE_HEADER, "")


def _refused(
    address: Address,
    key: str | None,
    tls: ClientTls | None,
    refusal: aiohttp.WSServerHandshakeError,
) -> CrdtmemError:
    """Return the error for a server that does not open the WebSocket."""
    if refusal.status == 401 and _challenge_in(refusal):
        return Unauthenticated(
            f"{address} needs an API key, or the token of the user that runs the node",
            hint="make a key with `crdtmem keys create`; without one, connect to the node's own "
            "port, as its user and with its HOME and XDG_STATE_HOME",
        )
    if refusal.status == 401:
        return _unauthenticated(address, key, tls)
    headers = cast("Mapping[str, str]", refusal.headers or {})
    is_node = headers.get("Content-Type") == "application/problem+json"
    pause = headers.get("Retry-After", "")
    pause_ms = int(pause) * 1_000 if pause.isdecimal() and len(pause) <= _PAUSE_DIGITS else None
    if refusal.status in _GATEWAY_STATUSES and not is_node:
        words = f"a proxy at {address} answered with status {refusal.status} in place of the node"
        hint = "retry if the node is starting; else check that it runs, and the proxy's target"
        if pause_ms is None:
            return Unreachable(words, hint=hint)
        return Overloaded(words, hint=hint, retry_after_ms=pause_ms)
    if pause_ms is not None:
        return Overloaded(
            f"the node at {address} takes no client now: it is joining its cluster, or has too "
            "many clients",
            hint="retry after a pause",
            retry_after_ms=pause_ms,
        )
    if is_node and refusal.status in _PROXY_HINTS:
        return Unreachable(
            f"the node at {address} refused the WebSocket with status {refusal.status}",
            hint=_PROXY_HINTS[refusal.status],
        )
    return Unreachable(
        f"the server at {address} answered with status {refusal.status}: it is not a crdtmem node",
        hint="start the node with --http HOST:PORT, and name that port",
    )


def _unauthenticated(address: Address, key: str | None, tls: ClientTls | None) -> Unauthenticated:
    """Return the error for a node that accepts neither the key nor the certificate."""
    if key is not None:
        words = f"this API key is not valid at {address}: unknown there, revoked or expired"
    elif tls is not None and tls.certificate:
        return Unauthenticated(
            f"{address} has no valid API key for the name of this client certificate",
            hint="make one with `crdtmem keys create --certificate-name`, and set http.tls.clients "
            "at the node",
        )
    else:
        words = f"{address} needs an API key"
    return Unauthenticated(words, hint=hint_for_key(key, "make one with `crdtmem keys create`"))


def _is_plain_text(error: OSError) -> bool:
    """Return whether a handshake failed because the server answered without TLS."""
    return isinstance(error, ssl.SSLError) and error.reason == "WRONG_VERSION_NUMBER"


class _Tap(asyncio.Protocol):
    """Tells a connection of all bytes that arrive: aiohttp shows only complete messages."""

    def __init__(self, tapped: asyncio.BaseProtocol, connection: NodeConnection) -> None:
        self._tapped = cast("asyncio.Protocol", tapped)
        self._connection = connection

    def data_received(self, data: bytes) -> None:
        self._connection.stirred()
        self._tapped.data_received(data)

    def eof_received(self) -> bool | None:
        return self._tapped.eof_received()

    def connection_lost(self, error: Exception | None) -> None:
        self._tapped.connection_lost(error)

    def pause_writing(self) -> None:
        self._tapped.pause_writing()

    def resume_writing(self) -> None:
        self._tapped.resume_writing()


class _WebSocketCarrier:
    """Carries payloads over a WebSocket: see ``client.connection.Carrier``."""

    def __init__(
        self,
        session: aiohttp.ClientSession,
        socket: aiohttp.ClientWebSocketResponse[Any],
        descriptor: int,
        connection: NodeConnection,
    ) -> None:
        self._session = session
        self._socket = socket
        self._connection = connection
        self._out: deque[bytes] = deque()
        self._out_bytes = 0
        self._paused = False
        self._queued = asyncio.Event()
        self._readable = asyncio.Event()
        self._readable.set()
        # A duplicate, because aiohttp drops its transport before the kernel has sent everything.
        self._duplicate = sockets.socket(fileno=descriptor)
        connection.made(self)
        loop = asyncio.get_running_loop()
        self._tasks = (loop.create_task(self._read_all()), loop.create_task(self._write_all()))
        self._supervisor = loop.create_task(self._supervise())

    # ------------------------------------------------------------------ called by the connection

    def write(self, payload: bytes) -> None:
        """Queue a payload."""
        self._out.append(payload)
        self._out_bytes += len(payload)
        self._queued.set()
        if self._out_bytes > _HIGH_BYTES and not self._paused:
            self._paused = True
            self._connection.pause_writing()

    def tcp_counts(self) -> TcpCounts:
        """Return how far the written bytes have come."""
        return tcp_counts(self._duplicate)

    def pause_reading(self) -> None:
        """Stop reading from the node."""
        self._readable.clear()

    def resume_reading(self) -> None:
        """Continue to read from the node."""
        self._readable.set()

    def abort(self) -> None:
        """Close the socket; the connection is notified in a later turn of the event loop."""
        for task in self._tasks:
            task.cancel()

    # ------------------------------------------------------------------ tasks

    async def _supervise(self) -> None:
        """Wait until reading or writing has ended, then close the connection."""
        error: BaseException | None = None
        try:
            await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
            self.abort()
            outcomes = await asyncio.gather(*self._tasks, return_exceptions=True)
            error = next((one for one in outcomes if isinstance(one, Exception)), None)
            with contextlib.suppress(TimeoutError, aiohttp.ClientError, OSError):
                async with asyncio.timeout(_CLOSE_S):
                    await self._socket.close()
        finally:
            self.abort()
            with self._duplicate as ended, contextlib.suppress(OSError):
                ended.shutdown(sockets.SHUT_RDWR)
            try:
                await self._session.close()
            finally:
                self._connection.ended(error if isinstance(error, Exception) else None)

    async def _read_all(self) -> None:
        """Pass each payload to the connection until the node closes the socket."""
        while True:
            await self._readable.wait()
            message = await self._socket.receive()
            if message.type is aiohttp.WSMsgType.BINARY:
                self._connection.received(message.data)
            elif message.type is aiohttp.WSMsgType.ERROR:
                raise message.data
            elif message.type in _ENDS:
                return
            else:
                raise MalformedFrame("a message that is not binary", hint="is it a node?")

    async def _write_all(self) -> None:
        """Send the queued payloads, and resume the connection once the queue is short."""
        while True:
            await self._queued.wait()
            while self._out:
                payload = self._out.popleft()
                await self._socket.send_bytes(payload)
                self._out_bytes -= len(payload)
                if self._paused and self._out_bytes < _LOW_BYTES:
                    self._paused = False
                    self._connection.resume_writing()
            self._queued.clear()
