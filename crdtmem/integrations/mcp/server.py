"""Serves a memory to MCP clients, such as Claude Code, Codex and Cursor: ``crdtmem mcp``.

The server answers before the memory is open: clients give up on servers that start slowly. A tool
call opens the memory, and opens it again after a failure, so that a node may be started later. Each
client writes as an author of its own name, unless the server has an author or an access key.

Subscribers to a resource are notified of what any process or region writes, in both generations of
the protocol: ``resources/subscribe``, and ``subscriptions/listen`` since 2026-07-28.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import os
import signal
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from cachetools import FIFOCache
from mcp import types
from mcp.server.lowlevel.server import Server
from mcp.server.stdio import stdio_server
from mcp.server.subscriptions import InMemorySubscriptionBus, ListenHandler, ResourceUpdated
from mcp.server.transport_security import TransportSecuritySettings
from mcp.shared.exceptions import MCPError
from pydantic import ValidationError
from starlette.datastructures import Headers
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from crdtmem.api.facts.layout import places_of_user
from crdtmem.api.facts.user_facts import with_former_place
from crdtmem.api.lost_writes import goes_on
from crdtmem.api.session import MemoryProtocol, Session
from crdtmem.api.transfer.export import to_json
from crdtmem.crdt.batch import SpaceName
from crdtmem.errors import CrdtmemError
from crdtmem.integrations.mcp.graph import KnowledgeGraph
from crdtmem.integrations.mcp.tasks import AgentTasks
from crdtmem.integrations.mcp.team import ServedTeam
from crdtmem.integrations.mcp.tools import (
    TOOLS,
    ToolContext,
    ToolSpec,
    explain_arguments,
    schema_of,
)
from crdtmem.integrations.mcp.values import ValueConflicts
from crdtmem.replica.changes import Lagging
from crdtmem.system.process import on_signal
from crdtmem.version import __version__

log = logging.getLogger(__name__)

_GRAPH: Final = "memory://knowledge-graph"
_CONFLICTS: Final = "memory://conflicts"
_RESOURCES: Final = {
    _GRAPH: ("knowledge-graph", "The full knowledge graph with all entities and relations"),
    _CONFLICTS: ("conflicts", "The memories about which agents disagree"),
}
_READERS: Final = {_GRAPH: "read_graph", _CONFLICTS: "conflicts"}
_OWN_HOSTS: Final = ("127.0.0.1", "localhost", "[::1]")
_SUBSCRIBERS_AT_MOST: Final = 1_000
_PAUSE_S: Final = 1.0
"""How long the server waits before it follows the changes again after an error."""
_CLOSING_S: Final = 5.0
"""How long closing the memory may take after a signal."""

_SLOWEST_S: Final = 5.0
"""How long a subscriber may take to accept a notification, while the others wait."""

_INSTRUCTIONS: Final = (
    "A long-term memory that all agents share, on every machine. Call recall at the start of a "
    "task and whenever earlier knowledge may help. Call remember for what is worth keeping: with "
    "replaces it corrects a memory, and forget deletes one. log_event records what happened."
)

Open = Callable[[], Awaitable[MemoryProtocol]]
"""Opens a memory, or connects to one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServedSpace:
    """What a server serves: a space, the scopes within it, and the author of its writes."""

    space: SpaceName
    scopes: Mapping[str, str] = field(default_factory=dict)
    everybody: bool = False
    """Whether a server without a user also serves the memories and tasks of all users."""
    author: str = ""
    tasks: str = "common"
    """Which tasks the agent gets: see ``AgentTasks``."""
    spread: bool = False
    """Whether a new user gets a group even if the space is not spread yet."""
    team: str = ""
    """The team whose findings the agent shares: see ``ServedTeam``."""

    async def memories(self, session: Session, *, is_past: bool = False) -> list[SpaceName]:
        """Return the spaces with the memories and events; new ones go to the first."""
        if (user := self.scopes.get("user")) is None:
            return [self.space]
        facts = session.space(self.space).facts.of(user=user)
        places = await places_of_user(facts, user, spread=self.spread)
        return await with_former_place(facts, places) if is_past else places


class MemoryServer:
    """The handlers of one server process, over a memory that is opened with the first call."""

    def __init__(self, open_memory: Open, served: ServedSpace) -> None:
        self._open = open_memory
        self._served = served
        self._team = ServedTeam(served.team, served.scopes.get("user", "")) if served.team else None
        self._memory: MemoryProtocol | None = None
        self._opening = asyncio.Lock()
        self._turns = asyncio.Lock()
        self._bus = InMemorySubscriptionBus()
        self._listen = ListenHandler(self._bus)
        self._subscribers: FIFOCache[tuple[str, int], Any] = FIFOCache(_SUBSCRIBERS_AT_MOST)
        self._watching: asyncio.Task[None] | None = None
        self.sdk: Server[Any] = Server(
            "crdtmem",
            version=__version__,
            title="crdtmem",
            instructions=_INSTRUCTIONS + (self._team.instructions if self._team else ""),
            on_list_tools=self._list_tools,
            on_call_tool=self._call_tool,
            on_list_resources=self._list_resources,
            on_read_resource=self._read_resource,
            on_subscribe_resource=self._subscribe,
            on_unsubscribe_resource=self._unsubscribe,
            on_subscriptions_listen=self._listen_to,
        )

    def end_subscriptions(self) -> None:
        """Close all ``subscriptions/listen`` responses, which otherwise stay open indefinitely."""
        self._listen.close()

    async def close(self) -> None:
        """End the notifications, and close the memory."""
        self.end_subscriptions()
        if self._watching is not None:
            self._watching.cancel()
            with suppress(asyncio.CancelledError):
                await self._watching
        async with self._opening:
            if self._memory is not None:
                await self._memory.close()
                self._memory = None

    async def _opened(self) -> MemoryProtocol:
        """Return the memory; raises the error of opening it, and tries again at the next call."""
        async with self._opening:
            if self._memory is None:
                self._memory = await self._open()
            return self._memory

    # ------------------------------------------------------------------ tools

    async def _list_tools(self, ctx: Any, params: Any) -> types.ListToolsResult:
        of_team = self._team.tools.values() if self._team else ()
        return types.ListToolsResult(tools=[*map(_described, TOOLS.values()), *of_team])

    async def _call_tool(self, ctx: Any, params: Any) -> types.CallToolResult:
        if self._team and params.name in self._team.tools:
            return await self._call_team(self._team, ctx, params)
        spec = TOOLS.get(params.name)
        if spec is None:
            return _failed(f"Unknown tool: {params.name:.200} (there are {', '.join(TOOLS)})")
        try:
            result = await self._run(ctx, spec, params.arguments or {})
        except CrdtmemError as error:
            return _failed(str(error))
        except ValidationError as error:
            return _failed(explain_arguments(spec, error))
        shown = result[spec.bare] if spec.bare else result
        return types.CallToolResult(
            content=[types.TextContent(type="text", text=_text_of(shown))],
            structured_content=result,
        )

    async def _call_team(self, team: ServedTeam, ctx: Any, params: Any) -> types.CallToolResult:
        author, arguments = self._served.author or _client_name(ctx), params.arguments or {}
        try:
            text = await team.call(await self._opened(), author, params.name, arguments)
        except CrdtmemError as error:
            return _failed(str(error))
        return types.CallToolResult(content=[types.TextContent(type="text", text=text)])

    @goes_on
    async def _run(self, ctx: Any, spec: ToolSpec, arguments: Mapping[str, Any]) -> Any:
        """Run a tool for the client that calls it; raises ``CrdtmemError``, ``ValidationError``.

        Programs store values that JSON lacks, such as bytes. They get the form of an export.
        """
        given = spec.arguments.model_validate(arguments)
        memory, served = await self._opened(), self._served
        own = memory.options.author or served.author or _client_name(ctx)
        session = memory.session(author=own, about=served.scopes.get("user", ()))
        # Names of streams outlast an erasure, so a user has a pseudonym there.
        scopes = [_pseudonym(one) if name == "user" else one for name, one in served.scopes.items()]
        reach = "all" if served.everybody else served.tasks
        tasks = AgentTasks(memory, own, served.space, served.scopes.get("user"), reach)
        places = await served.memories(session, is_past=spec.name in ("history", "as_of"))
        graph = KnowledgeGraph(
            session, places, served.scopes, self._turns, everybody=served.everybody
        )
        spaces = [*map(session.space, places)]
        streams = [space.stream("/".join(["events", *scopes])) for space in spaces]
        values = ValueConflicts(spaces, served.scopes.get("user"), served.everybody)
        caller = ToolContext(memory, graph, graph.facts(), streams, tasks, values)
        return to_json(await spec.run(caller, given))

    # ------------------------------------------------------------------ resources

    async def _list_resources(self, ctx: Any, params: Any) -> types.ListResourcesResult:
        return types.ListResourcesResult(
            resources=[
                types.Resource(
                    uri=uri, name=name, description=description, mime_type="application/json"
                )
                for uri, (name, description) in _RESOURCES.items()
            ]
        )

    async def _read_resource(self, ctx: Any, params: Any) -> types.ReadResourceResult:
        uri = str(params.uri)
        _require_resource(uri)
        try:
            result = await self._run(ctx, TOOLS[_READERS[uri]], {})
        except CrdtmemError as error:
            raise MCPError(types.INTERNAL_ERROR, str(error)) from error
        text = _text_of(result)
        content = types.TextResourceContents(uri=uri, mime_type="application/json", text=text)
        return types.ReadResourceResult(contents=[content])

    # ------------------------------------------------------------------ subscriptions

    async def _subscribe(self, ctx: Any, params: Any) -> types.EmptyResult:
        uri = str(params.uri)
        _require_resource(uri)
        self._subscribers[uri, id(ctx.session.client_params)] = ctx.session
        await self._watch()
        return types.EmptyResult()

    async def _unsubscribe(self, ctx: Any, params: Any) -> types.EmptyResult:
        self._subscribers.pop((str(params.uri), id(ctx.session.client_params)), None)
        return types.EmptyResult()

    async def _listen_to(self, ctx: Any, params: Any) -> types.SubscriptionsListenResult:
        await self._watch()
        return await self._listen(ctx, params)

    async def _watch(self) -> None:
        """Begin to follow the changes of the space, if that has not begun."""
        if self._watching is None:
            begun = asyncio.Event()
            self._watching = asyncio.create_task(self._follow(begun))
            await begun.wait()

    async def _follow(self, begun: asyncio.Event) -> None:
        """Notify subscribers of changes, until cancelled."""
        is_lost = False
        while True:
            try:
                memory = await self._opened()
                first, *others = await self._served.memories(memory.session())
                space = self._served.space if others else first
                feed = await memory.changes(space, groups=bool(others))
                try:
                    begun.set()
                    if is_lost:
                        # There may have been changes in between.
                        await self._notify()
                    is_lost = False
                    while True:
                        part = await feed.next()
                        if isinstance(part, Lagging) or any(
                            change.datatype == "fact" for change in part.changes
                        ):
                            await self._notify()
                finally:
                    await feed.close()
            except CrdtmemError as error:
                if not is_lost:
                    log.warning("cannot follow the changes: %s", str(error))
                is_lost = True
                begun.set()
                await asyncio.sleep(_PAUSE_S)

    async def _notify(self) -> None:
        """Notify all subscribers that the resources have changed."""
        for uri in _RESOURCES:
            await self._bus.publish(ResourceUpdated(uri=uri))
        for subscriber, session in list(self._subscribers.items()):
            try:
                async with asyncio.timeout(_SLOWEST_S):
                    await session.send_resource_updated(subscriber[0])
            except TimeoutError:
                log.warning("a subscriber that does not read gets no more notifications")
                self._subscribers.pop(subscriber, None)


def _described(spec: ToolSpec) -> types.Tool:
    """Return the description of a tool that clients receive."""
    return types.Tool(
        name=spec.name,
        title=spec.title,
        description=spec.description,
        input_schema=schema_of(spec.arguments),
        annotations=types.ToolAnnotations(
            read_only_hint=spec.reads,
            destructive_hint=spec.destroys,
            idempotent_hint=spec.reads or spec.destroys,
            open_world_hint=False,
        ),
    )


def _failed(text: str) -> types.CallToolResult:
    """Return a tool's result for an error, so that the model reads the text."""
    return types.CallToolResult(content=[types.TextContent(type="text", text=text)], is_error=True)


def _text_of(result: Any) -> str:
    """Return a result as text, formatted as the reference server does."""
    return result if isinstance(result, str) else json.dumps(result, indent=2, ensure_ascii=False)


def _client_name(ctx: Any) -> str:
    """Return the name that the client gives itself, or an empty text."""
    named = ctx.session.client_params
    return "" if named is None else str(named.client_info.name)


def _pseudonym(user: str) -> str:
    return hashlib.blake2b(user.encode(), digest_size=8).hexdigest()


def _require_resource(uri: str) -> None:
    if uri not in _RESOURCES:
        known = ", ".join(_RESOURCES)
        raise MCPError(types.INVALID_PARAMS, f"unknown resource {uri:.200} (there are {known})")


# ------------------------------------------------------------------ transports


async def serve_stdio(open_memory: Open, served: ServedSpace) -> None:
    """Serve one client on standard input and output, until it closes them."""
    server = MemoryServer(open_memory, served)
    ends: list[asyncio.Task[None]] = []
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        on_signal(loop, number, lambda: ends.append(loop.create_task(_exit(server))))
    try:
        async with stdio_server() as (reading, writing):
            options = server.sdk.create_initialization_options()
            await server.sdk.run(reading, writing, options)
    finally:
        await server.close()


async def _exit(server: MemoryServer) -> None:
    """Close the memory and end the process.

    A cancelled server would wait for its thread that reads standard input, and so for the client.
    """
    try:
        async with asyncio.timeout(_CLOSING_S):
            await server.close()
    finally:
        os._exit(0)


async def serve_http(
    open_memory: Open,
    served: ServedSpace,
    listener: socket.socket,
    hosts: Iterable[str],
    accepts: Callable[[str], bool] | None,
) -> None:
    """Serve many clients over streamable HTTP at ``/mcp``, until SIGTERM or SIGINT.

    ``hosts`` are names under which a proxy is reached, beside those of this machine. ``accepts``
    checks the bearer token of each request; with ``None``, no request needs one.
    """
    import uvicorn

    server = MemoryServer(open_memory, served)

    class EndingServer(uvicorn.Server):
        """Ends the subscriptions first, because it waits for the end of all answers."""

        async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
            server.end_subscriptions()
            await super().shutdown(sockets)

    try:
        app = server.sdk.streamable_http_app(transport_security=_transport_security(hosts))
        config = uvicorn.Config(
            app if accepts is None else _guarded(app, accepts),
            log_level="warning",
            timeout_graceful_shutdown=round(_CLOSING_S),
        )
        await EndingServer(config).serve([listener])
    finally:
        await server.close()


def _guarded(app: ASGIApp, accepts: Callable[[str], bool]) -> ASGIApp:
    """Return an application that answers 401 to requests without an accepted bearer token."""
    refusal = PlainTextResponse(
        "send `Authorization: Bearer TOKEN`; `crdtmem token` prints the token\n",
        status_code=401,
        headers={"WWW-Authenticate": 'Bearer realm="crdtmem"'},
    )

    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "lifespan":
            scheme, _, sent = Headers(scope=scope).get("Authorization", "").partition(" ")
            if scheme.lower() != "bearer" or not accepts(sent.strip()):
                return await refusal(scope, receive, send)
        return await app(scope, receive, send)

    return guarded


def _transport_security(hosts: Iterable[str]) -> TransportSecuritySettings:
    """Return settings that accept only the server's own names in ``Host`` and ``Origin``.

    This prevents DNS rebinding: a web page whose domain resolves to this machine is rejected.
    """
    names = [name for host in (*_OWN_HOSTS, *hosts) for name in (host, f"{host}:*")]
    origins = [f"{scheme}://{name}" for scheme in ("http", "https") for name in names]
    return TransportSecuritySettings(allowed_hosts=names, allowed_origins=origins)
