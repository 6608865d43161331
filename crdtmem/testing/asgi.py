"""Serves an ASGI application, such as one of FastAPI, within a program as a server does.

A server sends the response, and the application goes on with its background tasks. httpx's own
transport returns only after those, so no kill could fall between "202 Accepted" and the write.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager
from copy import copy
from functools import partial
from typing import Any, Final

from crdtmem.errors import ConfigError, InvalidValue
from crdtmem.testing.own_mappings import OwnMapping
from crdtmem.testing.process import calling_program
from crdtmem.testing.replacements import replace
from crdtmem.testing.unhandled import NODE_IS_DOWN

__tracebackhide__ = True  # pytest shows only the frames of the application.

type _Message = dict[str, Any]
type _App = Callable[..., Awaitable[None]]

_SERVER_ERROR: Final = 500
_log = logging.getLogger("crdtmem.testing")


@asynccontextmanager
async def asgi_client(app: _App, **options: Any) -> AsyncIterator[Any]:
    """Run the lifespan of an ASGI application, and yield an ``httpx.AsyncClient`` for it.

    Return it from ``start``; ``options`` go to the client. In a program, a request returns with its
    response, before its background tasks. Each program has its own ``app.state``.
    """
    if not callable(app):
        raise InvalidValue(
            f"asgi_client takes an ASGI application, not {app!r:.60}",
            hint='write asgi_client(load("shop").app)',
        )
    try:
        import httpx
    except ImportError as error:
        raise ConfigError(
            "asgi_client needs the package httpx", hint="pip install 'crdtmem[testing]'"
        ) from error
    held = getattr(getattr(app, "state", None), "__dict__", {})
    if type(held.get("_state")) is dict:
        held["_state"] = OwnMapping(held["_state"])
    async with _lifespan(app) as state:

        def with_state(scope: _Message, *channels: Any) -> Awaitable[None]:
            return app({**scope, "state": state.copy()}, *channels)

        transport = httpx.ASGITransport(partial(_answer_early, with_state))
        options = {"base_url": "http://testserver", "trust_env": False, **options}
        async with httpx.AsyncClient(transport=transport, **options) as client:
            yield client


@asynccontextmanager
async def _lifespan(app: _App) -> AsyncIterator[_Message]:
    """Start an application, and yield its state. One that takes no lifespan is served without."""
    state: _Message = {}
    events, answers = asyncio.Queue[_Message](), asyncio.Queue[_Message]()
    scope = {"type": "lifespan", "asgi": {"version": "3.0"}, "state": state}
    living = asyncio.ensure_future(app(scope, events.get, answers.put))

    async def announce(event: str) -> None:
        events.put_nowait({"type": f"lifespan.{event}"})
        answer = asyncio.ensure_future(answers.get())
        await asyncio.wait([living, answer], return_when=asyncio.FIRST_COMPLETED)
        answer.cancel()
        if living.done() and not events.empty():
            _log.debug("the application takes no lifespan: %r", living.exception())
        elif living.done():
            living.result()
        elif answer.result()["type"].endswith(".failed"):
            raise RuntimeError(
                f"the application's {event} failed: {answer.result().get('message')}"
            )

    try:
        await announce("startup")
        yield state
        await announce("shutdown")
    finally:
        living.cancel()


async def _answer_early(app: _App, scope: _Message, receive: Any, send: Any) -> None:
    """Call an application, and return once its response is complete."""
    if calling_program() is None or scope.get("answers_early"):
        await app(scope, receive, send)
        return
    answered, status = asyncio.get_running_loop().create_future(), 0

    async def pass_on(message: _Message) -> None:
        nonlocal status
        await send(message)
        status = message.get("status", status)
        is_last = message["type"] == "http.response.body" and not message.get("more_body")
        # The error behind a status of 500 follows it, and belongs to the request.
        if is_last and status != _SERVER_ERROR and not answered.done():
            answered.set_result(None)

    async def serve() -> None:
        try:
            await app({**scope, "answers_early": True}, receive, pass_on)
        except* NODE_IS_DOWN as errors:
            if not answered.done():
                raise
            _log.debug("a background task has not reached its node: %r", errors.exceptions[0])

    serving = asyncio.create_task(serve())
    await asyncio.wait([serving, answered], return_when=asyncio.FIRST_COMPLETED)
    if not answered.done():
        serving.result()


def answer_early_through_httpx(undo: ExitStack) -> None:
    """Let a program's own ``ASGITransport`` return with the response too, until ``undo`` closes."""
    for httpx in filter(None, map(sys.modules.get, ("httpx", "httpx2"))):
        real = httpx.ASGITransport.handle_async_request

        def handle(transport: Any, request: Any, real: Any = real) -> Any:
            early = copy(transport)
            early.app = partial(_answer_early, transport.app)
            return real(early, request)

        replace(undo, httpx.ASGITransport, "handle_async_request", handle)
