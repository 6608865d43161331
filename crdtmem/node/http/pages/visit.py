"""One request for a page, and the routes of pages and forms.

A page reads and writes only through verbs, so it has the rights and limits of its visitor's API
key, and ``crdtmem console`` can serve it over a client. Forms are the one kind of write that a
foreign web page can make a browser send: see ``HttpExchange.form``.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Hashable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl

from aiohttp import web
from pydantic import BaseModel, Field

from crdtmem.api.recall_notes import language_notes
from crdtmem.api.session import Session
from crdtmem.api.shards.one_store import one_shard_note
from crdtmem.api.space import Space
from crdtmem.api.wire.verbs import VERBS
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import (
    ConditionFailed,
    ConfigError,
    CrdtmemError,
    Forbidden,
    NotCaughtUp,
)
from crdtmem.node.access.grant import Role
from crdtmem.node.http.backend import RequestBackend
from crdtmem.node.http.exchange import HEADERS, HttpExchange
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.parts import Viewer, page_headers, path_to, render
from crdtmem.node.http.pages.slow_reads import Unfinished
from crdtmem.node.http.routing import Route, space_of
from crdtmem.replica.transaction import WriteOptions

if TYPE_CHECKING:
    from crdtmem.client.client import Client


ROWS: Final = 25
"""The rows of a list, so that a page has a few screens."""

_REFRESH: Final = {"Refresh": "1"}
_READ_REFUSALS: Final = frozenset({404, 409, 410, 413, 429, 503, 504})
_WRITE_REFUSALS: Final = _READ_REFUSALS | {412, 422, 507}


class OfSpaceQuery(QueryModel):
    """The query of a page that shows one space, or all."""

    space: str = Field("", description="A space, as in paths; empty for all spaces.")

    def labels(self) -> SpaceName | None:
        """Return the labels of the space."""
        return space_of(self.space) if self.space else None


class ClientExchange(HttpExchange):
    """A request to ``crdtmem console``, whose verbs go to a ``client``."""

    __slots__ = ("client",)
    client: Client

    def date_us(self) -> int:
        """Return the date of the client's node."""
        return self.client.now_us()

    async def ask(
        self, verb: str, body: Any, on_part: Callable[[Any], Awaitable[None]] | None = None
    ) -> Any:
        """Call a verb, and return its answer as plain values; only an export has parts."""
        if on_part is None:
            return await self.client.call(verb, body)
        # Imported here, so that a node without shards does not load the client.
        from crdtmem.node.shards.forwarding import send_export

        return await send_export(self.client, VERBS[verb].unpack(body), on_part)

    def release_admission(self) -> None:
        """Do nothing: this server has no admission."""


@dataclass
class Outcome:
    """The result of a change that was not refused, as the audit log has it."""

    result: str = "done"


class Visit:
    """One request for a page, or one sent form. ``memory`` has the rights of the visitor."""

    def __init__(self, exchange: HttpExchange) -> None:
        self.exchange = exchange
        self.query, self.form = exchange.query, exchange.form
        self.memory = (
            exchange.client if isinstance(exchange, ClientExchange) else RequestBackend(exchange)
        )
        self.has_node = not isinstance(exchange, ClientExchange)

    @property
    def space(self) -> SpaceName:
        """The space in the path."""
        return self.exchange.space

    @property
    def key(self) -> str:
        """The key or id in the path."""
        return self.exchange.key

    @property
    def identity(self) -> Hashable:
        """The visitor's API key with its rights; ``None`` without a key."""
        grant = self.exchange.grant
        return None if grant is None else (grant.key_id, grant.role, grant.spaces)

    def has_ended(self) -> bool:
        """Return whether the visitor's API key was revoked, or has expired."""
        return self.exchange.grant is not None and self.exchange.grant.has_ended()

    async def erasure_state(self) -> object:
        """Return a value that changes whenever an erasure may have removed entries.

        The digest of the erasures is not enough: entries leave the state some time after it has
        changed. No verb tells that to every key, so a node is asked directly.
        """
        if not self.has_node:
            listed = await self.memory.erasures()
            return [(one["id"], [row["erased_us"] for row in one["members"]]) for one in listed]
        memory = self.exchange.face.node.memory
        erased, swept = memory.engine.replica.erased, len(memory.engine.eraser.swept)
        # A member that lags behind an erasure sends removals all the time, and no read would end.
        late = erased.late_arrivals - erased.late_removals
        return erased.digest, late, swept, erased.has_unreported(memory.replica_id)

    @property
    def is_forwarded(self) -> bool:
        """Whether answers may come from shards of which ``erasure_state`` knows nothing."""
        return self.exchange.of_this_shard() is not self.exchange

    async def slow_read[T](
        self, request: Hashable, work: Callable[[], Coroutine[Any, Any, T]]
    ) -> T | Unfinished:
        """Return the result of a read that may go on after this request: see ``slow_reads``."""
        return await self.exchange.face.slow_reads.result(self, request, work)

    def opened(self, options: WriteOptions | None = None) -> Space[Any]:
        """Return the space in the path; by default it is written as the author of the API key."""
        options = options or WriteOptions(self.exchange.author)
        return Session(self.memory, options).space(self.space)

    async def call(self, verb: str, *body: Any) -> Any:
        """Call a verb whose answer is plain values."""
        return await self.exchange.ask(verb, body)

    async def items(self, verb: str, *values: Any) -> tuple[list[Any], Any]:
        """Call a verb that answers in parts; return their items, and the result at the end."""
        return await self.memory._items(verb, *values)

    async def if_allowed(self, verb: str, *body: Any) -> Any:
        """Call a verb; return ``None`` if the visitor may not, or if it needs a missing node."""
        try:
            return await self.call(verb, *body)
        except Forbidden, ConfigError:
            return None

    async def language_notes(self, space: SpaceName | None) -> list[str]:
        """Return a note if the model does not know the language of a space, or of some of all."""
        try:
            reports = await self.if_allowed("index", space, "languages")
        except NotCaughtUp:
            return []  # The node has no facts yet.
        return language_notes(reports or (), has_node=self.has_node)

    async def moment(self, text: str) -> Context | None:
        """Return the context of a moment that a visitor has typed, ``None`` for an empty text."""
        return await self.exchange.moment(text.strip())

    @property
    def is_partial(self) -> bool:
        """Whether the request has asked a node for its own shard alone."""
        exchange = self.exchange
        is_of_shard = self.has_node and exchange.face.node.shards.shard is not None
        return is_of_shard and not self.is_forwarded

    def require_write(self) -> None:
        """Raise ``Forbidden`` unless the visitor may change the space in the path."""
        self.exchange.require("keys", (self.space,))
        self.exchange.require_writer()

    def capped(self, trust: int) -> int:
        """Return the trust that counts: an API key lowers it to its own."""
        grant = self.exchange.grant
        return trust if grant is None else min(trust, grant.trust)

    def require_whole_memory(self) -> None:
        """Raise ``ConditionFailed`` unless a change would reach all shards."""
        if self.is_partial:
            raise ConditionFailed(
                "this page is of one shard, and the other shards would not be changed",
                hint="open it without /shard/N in its address",
            )

    @asynccontextmanager
    async def recorded(self, action: str, details: str = "") -> AsyncIterator[Outcome]:
        """Note a change of the space in the audit log. No key is named: it may name a person."""
        details = ", ".join(filter(None, (f"space {space_text(self.space)}", details)))
        end, result = None, "cancelled"
        if self.has_node:
            audit = self.exchange.face.node.audit
            end = audit.note_from_console(action, details, self.exchange.grant)
        try:
            yield (outcome := Outcome())
            result = outcome.result
        except CrdtmemError as error:
            result = error.code
            raise
        finally:
            if end is not None:
                end(result)
            else:
                # A store without a node has no audit log.
                with suppress(ConfigError):
                    await self.call("record", action, details, result)

    def path_with(self, **changes: Any) -> str:
        """Return the address of this page, with some fields of its query changed."""
        path = self.exchange.request.rel_url.raw_path
        return path + path_to("", **dict(parse_qsl(self.exchange.target.query)) | changes)[1:]

    async def reply(self, template: str, *, script: str = "", **values: Any) -> web.Response:
        """Render a page on a thread, so that other requests are served meanwhile.

        A page with the value ``unfinished`` reloads itself.
        """
        grant = self.exchange.grant
        role = Role.ADMIN if grant is None else grant.role
        is_operator = grant is None or grant.is_operator
        rights = role >= Role.WRITE, role is Role.ADMIN, is_operator
        trust = None if grant is None else grant.trust
        values["viewer"] = Viewer(*rights, self.has_node, self.exchange.author, trust)
        exchange = self.exchange
        values["now_us"] = exchange.date_us()
        if isinstance(exchange, ClientExchange) and (host := exchange.client.nodes.current):
            values["one_shard_note"] = one_shard_note("This store", host.greeting)
        if "{space}" in self.exchange.route.path:
            values = {"space": self.space, "section": "spaces", **values}
        body = await asyncio.to_thread(render, template, script=script, **values)
        refresh = {} if values.get("unfinished") is None else _REFRESH
        return web.Response(body=body, headers={**HEADERS, **page_headers(script), **refresh})

    async def reply_unfinished(
        self, read: Unfinished, title: str, doing: str, back: str, note: str = "", **values: Any
    ) -> web.Response:
        """Return the page that stands for another until its read has ended."""
        return await self.reply(
            "unfinished", unfinished=read, title=title, doing=doing, back=back, note=note, **values
        )


PageHandler = Callable[[Visit], Awaitable[web.StreamResponse]]


def redirect(path: str) -> web.Response:
    """Return the answer to a form, after which the browser opens another page."""
    return web.Response(status=303, headers={**HEADERS, "Location": path})


def page(
    path: str, name: str, shown: str, handler: PageHandler, query: type[BaseModel] | None = None
) -> Route:
    """Return the route of a page."""
    return Route(
        "GET", path, name, f"{shown}, as a page.", lambda exchange: handler(Visit(exchange)),
        tag="pages", media="text/html", query=query, refusals=_READ_REFUSALS,
    )  # fmt: skip


def form(
    path: str,
    name: str,
    change: str,
    handler: PageHandler,
    body: type[BaseModel],
    query: type[BaseModel] | None = None,
) -> Route:
    """Return the route to which a page sends its form."""
    return Route(
        "POST", path, name, f"{change} by a page's form.", lambda sent: handler(Visit(sent)),
        tag="pages", media="text/html", body=body, is_form=True, status=303, query=query,
        description="Accepted only from pages of this node: programs use the operations of `/v1`.",
        refusals=_WRITE_REFUSALS,
    )  # fmt: skip
