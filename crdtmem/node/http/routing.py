"""Defines routes, and finds the route of a request.

A ``Route`` declares everything about one operation: method, path, handler, the models of its body,
query and answer. ``Router`` finds it by walking the path's segments through a tree of dicts;
``openapi`` generates the description from the same routes, so the two cannot drift apart.

Paths are split before they are decoded, so a slash within a key (``%2F``) is part of the key, and
a dot segment is a name like any other. Invalid UTF-8 is refused. (aiohttp's own router decodes a
path first, replaces invalid UTF-8, and tries patterns one by one.)

Invariants: a search changes nothing, and visits each node of the tree once at most; if a path
exists with other methods only, the error names them.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from aiohttp import web
from pydantic import BaseModel, TypeAdapter

from crdtmem.node.http.problems import Refusal

RouteHandler = Callable[..., Awaitable[web.StreamResponse]]
"""Answers an ``HttpExchange``, which in turn knows its route. See ``HttpExchange.answer_by``."""

OCTETS: Final = "application/octet-stream"
"""The type of plain bytes."""

_VARIABLE: Final = "{}"
_REST: Final = "/rest"
"""The step of a variable such as ``{path...}``, which takes all segments that are left."""
_SLASH_HINT: Final = "write a slash within a key or the path of a file as %2F; "
_ADVICE_BY_PATH: Final = {"/v1/ping/": ": a client of mem0 needs the path /mem0 in its host"}
"""Appended to the message for some unknown paths, since mem0's clients do not show the hint."""

_LABELS_MOST: Final = 8
_ESCAPE: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")


@dataclass(slots=True, unsafe_hash=True)
class Route:
    """One operation of the API.

    - ``name``: its ``operationId``, as stable as its path.
    - ``headers``: the request headers that it reads (see ``exchange``).
    - ``refusals``: the error statuses that it may return beyond those of every operation.
    - ``media``: the type of an answer that is neither JSON nor MessagePack.
    - ``datatype``: the datatype of the values under its path.
    - ``body_required``: whether the body is mandatory.
    - ``creates``: whether it returns 201 if it created something.
    - ``is_form``: whether its body is an HTML form.
    - ``takes_bytes``: whether its body is bytes of any type.
    - ``reads_pieces``: whether the handler reads these bytes in pieces.
    - ``writes``: whether it always writes to spaces; so does each one that takes ``X-Author`` or a
      form. The role and the rate of an API key are then checked before the body is parsed.
    - ``events``: kinds of its Server-Sent Events, each with the model of its data.
    - ``sliced``: the field of the body that is a long list, validated in slices (``negotiation``).
    - ``repeat``, ``in_steps``: how it treats an ``Idempotency-Key``: see ``keyed_requests``.
    - ``space_of``: returns the space whose shard keeps that key; by default the one in the path.
    """

    method: str
    path: str
    name: str
    summary: str
    handler: RouteHandler
    tag: str
    answer: Any = None
    body: Any = None
    body_required: bool = True
    query: type[BaseModel] | None = None
    headers: tuple[str, ...] = ()
    refusals: frozenset[int] = frozenset()
    media: str = ""
    datatype: str = ""
    status: int = 200
    creates: bool = False
    is_form: bool = False
    description: str = ""
    sliced: str = ""
    takes_bytes: bool = False
    reads_pieces: bool = False
    writes: bool = False
    events: tuple[tuple[str, Any], ...] = ()
    repeat: RouteHandler | None = None
    in_steps: bool = False
    space_of: Callable[[Any], Awaitable[tuple[str, ...]]] | None = None
    reader: TypeAdapter[Any] | None = field(init=False, default=None)
    """The compiled validator of the body."""

    @property
    def streams(self) -> bool:
        """Whether its answer is written in parts, without a known length."""
        return self.media not in ("", "application/json", "text/html", OCTETS)

    @property
    def takes_key(self) -> bool:
        """Whether it reads an ``Idempotency-Key``."""
        return "Idempotency-Key" in self.headers

    def __post_init__(self) -> None:
        assert self.repeat is not None or not self.in_steps, f"{self.name} cannot answer a retry"
        if self.repeat is not None and not self.takes_key:
            object.__setattr__(self, "headers", (*self.headers, "Idempotency-Key"))
        if self.takes_key:
            object.__setattr__(self, "refusals", self.refusals | {422})
        if self.is_form or "X-Author" in self.headers:
            object.__setattr__(self, "writes", True)
        if self.body is not None:
            object.__setattr__(self, "reader", TypeAdapter(self.body))


@dataclass(slots=True)
class RouteMatch:
    """The route of a request, the encoded segments of the path's variables, and the query."""

    route: Route
    variables: tuple[str, ...]
    query: str


class Router:
    """Finds the route of a request."""

    def __init__(self, routes: Iterable[Route]) -> None:
        self._tree: dict[str, Any] = {}
        self.routes = tuple(routes)
        for route in self.routes:
            node = self._tree
            for segment in route.path.split("/")[1:]:
                variable = _REST if segment.endswith("...}") else _VARIABLE
                node = node.setdefault(variable if segment.startswith("{") else segment, {})
            # A segment cannot contain a slash, so this name is free for the methods.
            methods = node.setdefault("/", {})
            assert route.method not in methods, f"{route.method} {route.path} is defined twice"
            methods[route.method] = route

    def find(self, method: str, target: str) -> RouteMatch:
        """Return the route of a request; raises ``Refusal`` (404, 405)."""
        path, _, query = target.partition("?")
        variables: list[str] = []
        node: dict[str, Any] | None = self._tree
        for segment in path.split("/")[1:]:
            if node is None:
                break
            step = node.get(segment) if segment != _VARIABLE else None
            if step is None and segment:
                step = node.get(_VARIABLE)
                variables.append(segment)
            node = step
        methods = None if node is None else node.get("/")
        if methods is None:
            methods, variables = _search(self._tree, path.split("/")[1:])
        if methods is None or not path.startswith("/"):
            slashes = _SLASH_HINT if path.startswith("/v1/spaces/") else ""
            raise Refusal(
                "unknown_path",
                f"unknown path {path!r:.200}{_ADVICE_BY_PATH.get(path, '')}",
                hint=f"{slashes}see /docs or /openapi.json for all paths and datatypes",
            )
        route = methods.get(method)
        if route is None and method == "HEAD" and "GET" in methods and not methods["GET"].streams:
            route = methods["GET"]
        if route is None:
            allowed = ", ".join(sorted(methods))
            raise Refusal(
                "method_not_allowed",
                f"{method:.40} is not supported by this path",
                hint=f"use {allowed}",
                Allow=allowed,
            )
        return RouteMatch(route, tuple(variables), query)


def _search(
    node: dict[str, Any], segments: list[str], start: int = 0
) -> tuple[dict[str, Any] | None, list[str]]:
    """Return the methods and variables of a path that the quick walk in ``find`` has missed.

    ``find`` prefers a fixed segment to a variable and never backtracks, so it misses, for example,
    the mem0 routes of a space named ``v1``. It also misses a last variable that takes several
    segments.
    """
    if start == len(segments):
        return node.get("/"), []
    if _REST in node and any(segments[start:]):
        return node[_REST]["/"], ["/".join(segments[start:])]
    segment = segments[start]
    if segment in node and segment != _VARIABLE:
        methods, variables = _search(node[segment], segments, start + 1)
        if methods is not None:
            return methods, variables
    if not segment or _VARIABLE not in node:
        return None, []
    methods, variables = _search(node[_VARIABLE], segments, start + 1)
    return methods, [segment, *variables]


DOT_SEGMENTS: Final = {".": "%FF.", "..": "%FF.."}
"""A browser resolves these segments, even if they are percent-encoded. Links put a byte before
them that no UTF-8 text has."""


def text_of(segment: str) -> str:
    """Return the decoded text of a segment or label; raises ``Refusal`` (400)."""
    if "%" not in segment and segment.isascii():
        return segment
    if _ESCAPE.search(segment):
        raise _malformed(segment)
    if segment in DOT_SEGMENTS.values():
        return segment.removeprefix("%FF")
    try:
        return unquote_to_bytes(segment.encode("utf-8", "surrogateescape")).decode("utf-8")
    except UnicodeError as error:
        raise _malformed(segment) from error


@lru_cache(maxsize=64)
def space_of(segment: str) -> tuple[str, ...]:
    """Return the labels of the space in a segment; raises ``Refusal`` (400)."""
    labels = tuple([text_of(label) for label in segment.split(",")])
    if "" in labels or len(labels) > _LABELS_MOST:
        raise Refusal(
            "malformed_path",
            f"{segment!r:.100} is not a space",
            hint=f"join 1 to {_LABELS_MOST} labels by commas, such as team,notes",
        )
    return labels


def _malformed(segment: str) -> Refusal:
    return Refusal(
        "malformed_path",
        f"{segment!r:.100} is not percent-encoded UTF-8",
        hint="encode each label and key as UTF-8, then percent-encode it",
    )
