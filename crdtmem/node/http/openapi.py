"""Generates the OpenAPI 3.1 description of the API from the table of routes.

Paths, headers, bodies, queries and answers come from ``ROUTES``, and their schemas from the
pydantic models that validate requests, so the description cannot drift from the code.
openapi-pydantic validates the document. ``statuses_of`` gives the errors that each operation may
return.

Generators of clients read more into a description than JSON Schema says. They take a field with a
``default`` for one that is always there, and the body of every 2xx for the result. So defaults of
fields are stated in words, and the problem with the status 202 is the ``default`` response.

Invariants: every served operation is described, and no other; a test provokes every described
status, and accepts no other; no 2xx is described as a problem.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from http import HTTPStatus
from typing import Any, Final, Literal

from openapi_pydantic import OpenAPI
from pydantic import TypeAdapter

from crdtmem.membership.durability import DURABILITIES
from crdtmem.node.http.models.responses import Problem
from crdtmem.node.http.negotiation import FORM, JSON, MSGPACK
from crdtmem.node.http.problems import MEDIA_TYPE
from crdtmem.node.http.routing import OCTETS, Route
from crdtmem.node.http.server_sent_events import EVENT_STREAM
from crdtmem.version import __version__

_ABOUT: Final = """\
The API of a node: it reads and writes the memory that all nodes of a cluster share. A **space** in
a path is its labels joined by commas, each percent-encoded; a **key** is one percent-encoded
segment. Bodies and answers are JSON or MessagePack, by `Content-Type` and `Accept`. JSON has no
bytes, NaN or infinities: they are written `{"$bytes": base64}` and `{"$float": "nan"}`, and a map
that itself has such a name `{"$dict": map}`.

Every read and write of a value returns `X-Context`. Send it with the next request, to any node, and
the answer is at least as recent. Send an `Idempotency-Key` with a write, and retries under the same
key count once. Errors are problem details (RFC 9457) with a stable `code`.

Routes about the node and its indexes, and changes under `/v1/admin/`, do not wait for a context, so
operators can reach a lagging node. Under `/mem0-spread`, the mem0 API for users who are spread over
shards, a request waits only on the shards of its users.
With up to eleven members, a context stays within 300 characters per shard, because nearly all
former members share one entry. Stream cursors in Python and Durable Streams also list the writers
that were members when the stream's newest writer joined.

The API is stable: within `/v1`, fields and operations are only added."""

_ALWAYS: Final = frozenset({400, 401, 403, 421, 429, 500, 503})
_WITH_BODY: Final = frozenset({408, 413, 415})
_ACCEPTED_TEXT: Final = (
    "Status 202, only with `X-Durability`: the write is durable on this node, but not yet as "
    "widely as requested; it still spreads."
)
_REFS: Final = "#/components/schemas/{model}"

_TOKEN: Final = {"type": "string", "pattern": r"^c1\.[A-Za-z0-9_-]*$"}
_HEADERS: Final[Mapping[str, tuple[str, dict[str, Any]]]] = {
    "X-Context": ("The node joins this context before it handles the request.", _TOKEN),
    "X-Timeout-Ms": (
        "The longest wait for contexts and durability, in milliseconds.",
        {"type": "integer", "minimum": 0, "maximum": 86_400_000, "default": 10_000},
    ),
    "X-Author": ("The author of the write.", {"type": "string"}),
    "X-Trust": (
        "The trust in the author; a higher number means more trust.",
        {"type": "integer", "minimum": -(1 << 31), "maximum": (1 << 31) - 1, "default": 0},
    ),
    "X-About": (
        "The persons whose data is written, separated by commas. A comma in a name is `%2C`.",
        {"type": "string"},
    ),
    "X-Made-From": (
        "The context at which the written data was read. A later erasure of it refuses the write.",
        _TOKEN,
    ),
    "X-Durability": (
        "Where the write must be durable before the node answers.",
        {"type": "string", "enum": list(DURABILITIES), "default": "local"},
    ),
    "Idempotency-Key": (
        "The operation's id: retries under the same id count once, at any node.",
        {"type": "string", "minLength": 1, "maxLength": 64},
    ),
    "Last-Event-ID": (
        "The id of the last event that the client received; empty if none.",
        {"type": "string", "pattern": r"^(c1\.[A-Za-z0-9_-]*)?$"},
    ),
}
_STREAMED: Final[Mapping[str, dict[str, Any]]] = {
    JSON: {"type": "object", "additionalProperties": True},
    OCTETS: {},
    # For this media type, OpenAPI describes one event.
    EVENT_STREAM: {
        "type": "object",
        "properties": {
            "event": {"type": "string", "description": "The kind of event."},
            "data": {"type": "string", "description": "The content, as JSON."},
            "id": {"type": "string", "description": "The cursor: send it as Last-Event-ID."},
        },
        "required": ["event", "data"],
    },
}
_VARIABLES: Final[Mapping[str, tuple[str, dict[str, Any]]]] = {
    "space": (
        "Labels joined by commas. In a generated client: one label, or a list of labels.",
        {
            "anyOf": [
                {"type": "string", "minLength": 1, "pattern": "^[^,]+(,[^,]+){0,7}$"},
                {
                    "type": "array",
                    "items": {"type": "string", "minLength": 1},
                    "minItems": 1,
                    "maxItems": 8,
                },
            ]
        },
    ),
    "key": ("The key.", {"type": "string", "minLength": 1}),
    "path": (
        "The path of a file or a folder, as one segment: a slash is `%2F`, and so is the root.",
        {"type": "string", "minLength": 1},
    ),
    "id": ("The fact's id.", {"type": "string", "minLength": 1}),
    "name": ("The instruction's name.", {"type": "string", "minLength": 1}),
    "group": ("The name of the consumer group.", {"type": "string", "minLength": 1}),
    "consumer": ("A name that is unique in the group.", {"type": "string", "minLength": 1}),
    "claim": ("The field `claim` of the claimed task.", {"type": "string", "minLength": 1}),
}


def statuses_of(route: Route) -> list[int]:
    """Return every status that an operation may return."""
    found = _success_statuses(route) | _ALWAYS | route.refusals
    if route.body is not None or route.takes_bytes:
        found |= _WITH_BODY
    if "{" in route.path:
        found |= {404}
    return sorted(found)


def _success_statuses(route: Route) -> set[int]:
    """Return the statuses of a successful request."""
    if route.media == OCTETS:
        return {route.status, 206}
    return {route.status, 201} if route.creates else {route.status}


def describe(routes: Iterable[Route]) -> dict[str, Any]:
    """Return the OpenAPI description of routes as plain values."""
    listed = list(routes)
    schemas = _Schemas(listed)
    paths: dict[str, dict[str, Any]] = {}
    for route in listed:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, schemas)
    refused = sorted(
        {code for one in listed for code in set(statuses_of(one)) - _success_statuses(one)}
    )
    document = {
        "openapi": "3.1.1",
        "info": {"title": "crdtmem", "version": __version__, "description": _ABOUT},
        "tags": [{"name": tag} for tag in dict.fromkeys(route.tag for route in listed)],
        "paths": paths,
        # The second alternative, no key, is for nodes with ``http.allow_keyless``.
        "security": [{"key": []}, {}],
        "components": {
            "securitySchemes": {
                "key": {"type": "http", "scheme": "bearer", "description": "A key or token."}
            },
            "schemas": schemas.shared,
            "responses": {f"Problem{code}": _problem(code, schemas) for code in refused},
        },
    }
    # Only validated: the models would turn every bound into a float.
    OpenAPI.model_validate(document)
    return document


class _Schemas:
    """The schemas of all models, generated together, so that shared parts appear once."""

    def __init__(self, routes: list[Route]) -> None:
        models: dict[tuple[str, str], Any] = {("answer", "problem"): Problem}
        for route in routes:
            parts = {"body": route.body, "query": route.query, "answer": route.answer}
            models |= {(kind, route.name): model for kind, model in parts.items() if model}
            models |= {("event", f"{route.name}.{name}"): model for name, model in route.events}
        self._made, rest = TypeAdapter.json_schemas(
            [(key, _mode(key[0]), TypeAdapter(model)) for key, model in models.items()],
            ref_template=_REFS,
        )
        self._all: dict[str, Any] = rest.get("$defs", {})
        queries = {route.query.__name__ for route in routes if route.query is not None}
        self.shared = {
            name: _for_generators(one) for name, one in self._all.items() if name not in queries
        }

    def of(self, kind: str, name: str) -> dict[str, Any]:
        """Return the schema of a body, an answer or an event."""
        return self._made[(kind, name), _mode(kind)]

    def query(self, name: str) -> dict[str, Any]:
        """Return the schema of a query, which is not shared."""
        schema = self.of("query", name)
        reference = str(schema.get("$ref", ""))
        return self._all[reference.rpartition("/")[2]] if reference else schema


def _mode(kind: str) -> Literal["validation", "serialization"]:
    return "serialization" if kind in ("answer", "event") else "validation"


def _for_generators(schema: dict[str, Any]) -> dict[str, Any]:
    """Return an equivalent schema of a model, from which generators make exact types."""
    if not schema.get("properties"):
        return schema
    fields = {name: _with_default_in_words(field) for name, field in schema["properties"].items()}
    found = {**schema, "properties": fields}
    if found.get("additionalProperties") is True:
        # Further fields are allowed anyway. Said aloud, it lets a mistyped name compile.
        del found["additionalProperties"]
    return found


def _with_default_in_words(field: Mapping[str, Any]) -> dict[str, Any]:
    found = dict(field)
    if (default := found.pop("default", None)) is not None:
        words = f"{found.get('description', '')} If absent: `{json.dumps(default)}`."
        found["description"] = words.lstrip()
    return found


def _operation(route: Route, schemas: _Schemas) -> dict[str, Any]:
    parameters = [
        _parameter(name, "path", *_VARIABLES[name], required=True)
        for name in _VARIABLES
        if f"{{{name}}}" in route.path
    ]
    if route.query is not None:
        schema = schemas.query(route.name)
        required = schema.get("required", ())
        parameters += [
            _parameter(
                name,
                "query",
                field.get("description", ""),
                _without_null(field),
                required=name in required,
            )
            for name, field in schema.get("properties", {}).items()
        ]
    parameters += [
        _parameter(name, "header", *_HEADERS[name], required=False) for name in route.headers
    ]
    operation: dict[str, Any] = {
        "operationId": route.name,
        "summary": route.summary,
        "tags": [route.tag],
        "parameters": parameters,
        "responses": {
            "default" if code == 202 else str(code): _response(route, code, schemas)
            for code in statuses_of(route)
        },
    }
    if route.description:
        operation["description"] = route.description
    if route.body is not None:
        schema = schemas.of("body", route.name)
        operation["requestBody"] = {
            "content": _in_both_formats(schema)
            if not route.is_form
            else {FORM: {"schema": schema}},
            "required": route.body_required,
        }
    if route.takes_bytes:
        # A schema without a type stands for bytes.
        operation["requestBody"] = {"content": {OCTETS: {"schema": {}}}, "required": True}
    return operation


def _without_null(field: Mapping[str, Any]) -> dict[str, Any]:
    """Return the schema of a query's field without null: a query omits what is not set."""
    options = [option for option in field.get("anyOf", ()) if option.get("type") != "null"]
    rest = {
        name: item for name, item in field.items() if name not in ("anyOf", "title", "description")
    }
    if rest.get("default", 0) is None:
        del rest["default"]
    return {**rest, **options[0]} if options else rest


def _parameter(
    name: str, where: str, about: str, schema: Mapping[str, Any], *, required: bool
) -> dict[str, Any]:
    found = {"name": name, "in": where, "description": about, "schema": dict(schema)}
    return {**found, "required": True} if required else found


def _in_both_formats(schema: Mapping[str, Any]) -> dict[str, Any]:
    return {media: {"schema": schema} for media in (JSON, MSGPACK)}


def _problem(code: int, schemas: _Schemas) -> dict[str, Any]:
    about = _ACCEPTED_TEXT if code == 202 else HTTPStatus(code).phrase
    problem = {"schema": schemas.of("answer", "problem")}
    return {"description": about, "content": {MEDIA_TYPE: problem}}


def _event(route: Route, name: str, schemas: _Schemas) -> dict[str, Any]:
    """Return the schema that says what the data of one kind of event holds."""
    data = {"contentMediaType": JSON, "contentSchema": schemas.of("event", f"{route.name}.{name}")}
    return {
        "if": {"properties": {"event": {"const": name}}},
        "then": {"properties": {"data": data}},
    }


def _response(route: Route, code: int, schemas: _Schemas) -> dict[str, Any]:
    if code not in _success_statuses(route):
        return {"$ref": f"#/components/responses/Problem{code}"}
    response: dict[str, Any] = {"description": HTTPStatus(code).phrase}
    if route.answer is not None:
        response["content"] = _in_both_formats(schemas.of("answer", route.name))
    elif route.media and code in (200, 206):
        schema = _STREAMED.get(route.media, {"type": "string"})
        if route.events:
            schema = {**schema, "allOf": [_event(route, name, schemas) for name, _ in route.events]}
        response["content"] = {route.media: {"schema": schema}}
    if "X-Context" in route.headers or route.answer is not None:
        token = {"description": "The context of the answer.", "schema": _TOKEN}
        response["headers"] = {"X-Context": token}
    return response
