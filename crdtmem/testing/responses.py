"""Lets httpx's ``ASGITransport`` answer a program as a server does: each part when it is sent.

That transport returns only after the background tasks, so no kill could fall between "202 Accepted"
and the write. It also collects a streamed body, which may never end.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from copy import copy
from functools import cache, partial
from http import HTTPStatus
from importlib import import_module
from importlib.util import find_spec
from sys import modules
from typing import Any, Final, NamedTuple

from crdtmem.testing.failures import ProgramFailed
from crdtmem.testing.process import Process, calling_program
from crdtmem.testing.replacements import wrap
from crdtmem.testing.unhandled import NODE_IS_DOWN

__tracebackhide__ = True  # pytest shows only the frames of the application.

type _Message = dict[str, Any]

_UNREAD_CHUNKS: Final = 64
_MISSING_FIELD: Final = b'"type":"missing"'
"""FastAPI names a parameter or a field of the body so, if a request lacks it."""

_log = logging.getLogger("crdtmem.testing")


class Response(NamedTuple):
    """A response that has begun, with the task that may go on after it."""

    text: str
    refusal: ProgramFailed | None
    """Set if the framework has answered, because the request cannot reach its endpoint."""
    serving: asyncio.Task[None]


class _Exchange:
    """One request. httpx gets the first part of the body, and ``rest`` yields the others."""

    def __init__(self, app: Any, program: Process) -> None:
        self._app, self._program = app, program
        self._answered: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._chunks = asyncio.Queue[bytes](_UNREAD_CHUNKS)
        self._ended = asyncio.Event()
        self._status, self._is_complete = 0, False
        self._lacks_field = False
        self._error: Exception | None = None

    async def answer(self, scope: _Message, receive: Any, send: Any) -> None:
        """Call the application in a task, and return once the response has begun."""
        self._real_receive, self._real_send = receive, send
        serving = asyncio.create_task(self._serve(scope))
        self._program.background[serving] = None
        serving.add_done_callback(self._program.background.pop)
        await asyncio.wait([serving, self._answered], return_when=asyncio.FIRST_COMPLETED)
        if not self._answered.done():
            serving.result()
        # A mounted application is the endpoint until one of its own routes matches.
        endpoint, asked = scope.get("endpoint"), f"{scope['method']} {scope['path']}"
        is_unrouted = "router" in scope and (endpoint is None or hasattr(endpoint, "routes"))
        is_missing = is_unrouted and self._status == HTTPStatus.NOT_FOUND
        if is_missing or ("router" in scope and self._is_of_other_method(scope)):
            raise ProgramFailed(
                f"no endpoint ran for {asked}, since the application has no such route, and has "
                f"answered {self._status}"
            )
        is_redirected = is_unrouted and self._status == HTTPStatus.TEMPORARY_REDIRECT
        refusal = None
        if is_redirected or self._lacks_field:
            refusal = ProgramFailed(f"{asked} was answered with {self._status} before any endpoint")
        self._program.on_response(Response(f"{asked} with {self._status}", refusal, serving))

    def _is_of_other_method(self, scope: _Message) -> bool:
        methods = getattr(scope.get("route"), "methods", None) or [scope["method"]]
        return self._status == HTTPStatus.METHOD_NOT_ALLOWED and scope["method"] not in methods

    async def _serve(self, scope: _Message) -> None:
        try:
            await self._app(scope, self._receive, self._send)
        except Exception as error:
            if not self._answered.done():
                raise
            if not (self._is_complete or self._ended.is_set()):
                self._error = error
            elif ExceptionGroup("", [error]).split(NODE_IS_DOWN)[1] is None:
                _log.debug("a background task has not reached its node: %r", error)
            else:
                raise
        finally:
            self.end()

    async def _receive(self) -> _Message:
        message: _Message = await self._real_receive()
        if message["type"] == "http.disconnect":
            await self._ended.wait()
        return message

    async def _send(self, message: _Message) -> None:
        self._status = message.get("status", self._status)
        # The error behind a status of 500 follows the body, and belongs to the request.
        is_failure = self._status == HTTPStatus.INTERNAL_SERVER_ERROR
        if message["type"] != "http.response.body" or is_failure:
            await self._real_send(message)
            return
        if not self._answered.done():
            is_invalid = self._status == HTTPStatus.UNPROCESSABLE_CONTENT
            self._lacks_field = is_invalid and _MISSING_FIELD in message.get("body", b"")
            await self._real_send({**message, "more_body": False})
            self._answered.set_result(None)
        else:
            with suppress(asyncio.QueueShutDown):  # The client has gone.
                await self._chunks.put(message.get("body", b""))
        if not message.get("more_body"):
            self._is_complete = True
            self.end()

    def end(self) -> None:
        """Take no further chunks, and let the application see that the client has gone."""
        self._chunks.shutdown()
        self._ended.set()

    async def rest(self, first: Any) -> AsyncIterator[bytes]:
        """Yield the body, and raise the error that has cut it short."""
        async for chunk in first:
            yield chunk
        with suppress(asyncio.QueueShutDown):
            while True:
                yield await self._chunks.get()
        if self._error is not None:
            raise self._error


@cache
def _body_class(base: Any) -> Any:
    class Body(base):  # type: ignore[misc]
        def __init__(self, exchange: _Exchange, first: Any) -> None:
            self._exchange, self._first = exchange, first

        def __aiter__(self) -> AsyncIterator[bytes]:
            return self._exchange.rest(self._first)

        async def aclose(self) -> None:
            self._exchange.end()

    return Body


async def _respond(httpx: Any, real: Any, transport: Any, request: Any) -> Any:
    if (program := calling_program()) is None:
        return await real(transport, request)
    exchange, early = _Exchange(transport.app, program), copy(transport)
    early.app = exchange.answer
    response = await real(early, request)
    response.stream = _body_class(httpx.AsyncByteStream)(exchange, response.stream)
    return response


def answer_as_a_server(undo: ExitStack) -> None:
    """Replace the method of the transport, also in the fork ``httpx2``, until ``undo`` closes."""
    for name in ["httpx"] * bool(find_spec("httpx")) + ["httpx2"] * ("httpx2" in modules):
        httpx = import_module(name)
        wrap(undo, httpx.ASGITransport, "handle_async_request", partial(_respond, httpx))
