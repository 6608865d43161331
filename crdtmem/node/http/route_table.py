"""The table of all routes of the API, and the routes that return its description."""

from __future__ import annotations

import asyncio
import json
from functools import cache
from typing import Final

from aiohttp import web

from crdtmem.node.http import server_sent_events, websocket
from crdtmem.node.http.exchange import HEADERS, HttpExchange
from crdtmem.node.http.negotiation import JSON, encode
from crdtmem.node.http.pages.parts import page_headers
from crdtmem.node.http.pages.table import PAGE_ROUTES
from crdtmem.node.http.routes import (
    access,
    blobs,
    bulk,
    facts,
    files,
    groups,
    history,
    node,
    recall,
    settling,
    streams,
    subjects,
    tasks,
    teams,
    undo,
    values,
    views,
)
from crdtmem.node.http.routing import Route


@cache
def _description() -> bytes:
    """Return the OpenAPI description as JSON."""
    # Imported late: the models of OpenAPI are slow to import, and rarely needed.
    from crdtmem.node.http.openapi import describe

    # A schema names the property "$bytes", and must not be wrapped as a value with that name is.
    return encode(describe(ROUTES), safe=True)


@cache
def _description_page() -> bytes:
    """Return the description as an HTML page."""
    from crdtmem.node.http.pages.docs import page_of

    return page_of(json.loads(_description()))


async def _openapi(_: HttpExchange) -> web.StreamResponse:
    """Return the description for programs."""
    body = await asyncio.to_thread(_description)
    return web.Response(body=body, headers={**HEADERS, "Content-Type": JSON})


async def _docs(_: HttpExchange) -> web.StreamResponse:
    """Return the description for people."""
    body = await asyncio.to_thread(_description_page)
    return web.Response(body=body, headers={**HEADERS, **page_headers()})


ROUTES: Final[tuple[Route, ...]] = (
    *facts.ROUTES,
    *recall.ROUTES,
    *teams.ROUTES,
    *values.ROUTES,
    *blobs.ROUTES,
    *files.ROUTES,
    *streams.ROUTES,
    *views.ROUTES,
    *groups.ROUTES,
    *tasks.ROUTES,
    *subjects.ROUTES,
    *history.ROUTES,
    *undo.ROUTES,
    *bulk.ROUTES,
    *settling.ROUTES,
    *server_sent_events.ROUTES,
    *websocket.ROUTES,
    *node.ROUTES,
    *access.ROUTES,
    *PAGE_ROUTES,
    Route(
        "GET", "/openapi.json", "openapi", "This description, for programs.", _openapi,
        tag="about", media=JSON,
    ),
    Route(
        "GET", "/docs", "docs", "This description, for people.", _docs,
        tag="about", media="text/html",
    ),
)  # fmt: skip
