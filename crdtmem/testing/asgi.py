"""``asgi_client``: runs an ASGI application's lifespan within a program, as a server does."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from crdtmem.errors import ConfigError, InvalidValue
from crdtmem.testing.fakes import override_own_dependencies
from crdtmem.testing.own_mappings import OwnMapping

__tracebackhide__ = True  # pytest shows only the frames of the application.

type _Message = dict[str, Any]
type _App = Callable[..., Awaitable[None]]

_log = logging.getLogger("crdtmem.testing")


@asynccontextmanager
async def asgi_client(app: _App, **options: Any) -> AsyncIterator[Any]:
    """Run the lifespan of an ASGI application, and yield an ``httpx.AsyncClient`` for it.

    Return it from ``start``; ``options`` go to the client. In a program, a request returns with its
    response, before its background tasks. Each program has its own version of
    the attributes that it sets on ``app.state``.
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
    override_own_dependencies(app)
    async with _lifespan(app) as state:

        def with_state(scope: Any, *channels: Any) -> Awaitable[None]:
            scope["state"] = state.copy()
            return app(scope, *channels)

        transport = httpx.ASGITransport(with_state)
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
