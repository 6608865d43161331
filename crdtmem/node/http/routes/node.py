"""Routes that inspect and administer the node and its cluster.

Most are generated from the verbs that declare a route (``api.wire.verbs``).

Long operations (a backup, a verification) are answered at their end; only the control protocol
reports progress.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Any, Final

from aiohttp import web
from pydantic import Field, create_model

from crdtmem.api.wire.values import FLAG, SPACE, TEXT, TIMEOUT
from crdtmem.api.wire.verbs import (
    ADDRESSES,
    DOTS,
    LIFETIME,
    PATH,
    REPLICA,
    REPLICA_OR_NIL,
    SPACE_OR_ALL,
    SPENT,
    VERBS,
    Verb,
)
from crdtmem.crdt.wire_forms import Form
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.keyed_requests import answering, refusing
from crdtmem.node.http.models.requests import Body, DotText, Labels, QueryModel, ReplicaText
from crdtmem.node.http.models.responses import (
    Accepted,
    AnswerModel,
    Eviction,
    Health,
    Keyring,
    Links,
    LostWrites,
    Members,
    Open,
    Peers,
    Usage,
)
from crdtmem.node.http.routes.values import READING
from crdtmem.node.http.routing import Route

_ADMIN_REFUSALS: Final = frozenset({404, 409, 412, 429, 507})
_LONGEST_MS: Final = 24 * 3_600_000
_WAIT: Final = Field(10_000, ge=0, le=_LONGEST_MS, description="The longest wait for other nodes.")


class Nothing(Body):
    """An empty body, which may be omitted."""


class InstallKey(Body):
    """A key that all nodes add to their ring, to open messages."""

    key: Any = Field(
        None, description='32 bytes, in JSON {"$bytes": base64}; by default a new key.'
    )
    timeout_ms: int = _WAIT


class NamedKey(Body):
    """A key of the ring."""

    key: Annotated[str, Field(pattern=r"^[0-9a-f]{8}$", description="The key's id in the ring.")]
    timeout_ms: int = _WAIT


class RemoveKey(NamedKey):
    """A key that all nodes remove from their ring."""

    compromised: bool = Field(False, description="Stop opening messages with it at once.")


class ExchangeKeys(Body):
    """The time limit of an exchange of all keys."""

    timeout_ms: int = _WAIT


# ------------------------------------------------------------------ routes of declared verbs

_TYPES: Final[Mapping[Form, Any]] = {
    ADDRESSES: Annotated[
        list[Annotated[str, Field(max_length=261)]], Field(strict=False, max_length=8)
    ],
    DOTS: Annotated[list[DotText], Field(strict=False, max_length=100_000)] | None,
    FLAG: bool,
    LIFETIME: Annotated[int, Field(ge=1_000, le=_LONGEST_MS)],
    PATH: Annotated[str, Field(min_length=1)],
    REPLICA: ReplicaText,
    REPLICA_OR_NIL: ReplicaText | None,
    SPACE: Labels,
    SPACE_OR_ALL: Labels | None,
    SPENT: Annotated[int, Field(ge=0, lt=1 << 63)] | None,
    TEXT: str,
    TIMEOUT: Annotated[int, Field(ge=0, le=_LONGEST_MS)],
}
"""The type that JSON has for a part of a body, by the part's form."""

_ANSWERS: Final[Mapping[str, tuple[type[AnswerModel], str]]] = {
    "usage": (Usage, ""),
    "health": (Health, ""),
    "members": (Members, "members"),
    "peers": (Peers, "peers"),
    "links": (Links, "links"),
    "keyring": (Keyring, ""),
    "exclude": (Keyring, ""),
    "evict": (Eviction, "accepted"),
    "rejoin": (Accepted, "accepted"),
    "stop": (Accepted, "accepted"),
}
"""By verb, the model of the answer, and its field for an answer that is no map."""


def _body_model_for(verb: Verb) -> type[Body]:
    """Build the pydantic model of a verb's request body, with one field per argument."""
    if not verb.parts:
        return Nothing
    fields: dict[str, Any] = {
        part.name: (_TYPES[part.form], Field(part.default, description=part.about or None))
        for part in verb.parts
    }
    name = verb.name.title().replace("_", "")
    return create_model(name, __base__=Body, __doc__=verb.about, **fields)


def _query_model_for(verb: Verb) -> type[QueryModel] | None:
    """Build the model of the query of a verb that is asked by GET: its optional arguments."""
    fields: dict[str, Any] = {
        part.name: (_TYPES[part.form], Field(part.default, description=part.about))
        for part in verb.parts
        if part.default is not ...
    }
    name = f"{verb.name.title()}Query"
    return create_model(name, __base__=QueryModel, **fields) if fields else None


def _value(form: Form, value: Any) -> Any:
    """Return the value of a field as the verb takes it."""
    if form in (REPLICA, REPLICA_OR_NIL) and value is not None:
        return int(value, 16)
    return tuple(value) if isinstance(value, list) else value


def _route_for(verb: Verb) -> Route:
    """Build the HTTP route that calls a verb, from the method and path in ``verb.route``."""
    method, path = verb.route.split()
    answer, field = _ANSWERS.get(verb.name, (Open, ""))
    query = _query_model_for(verb) if method == "GET" else None
    is_of_space = "{space}" in path

    async def handle(exchange: HttpExchange) -> web.StreamResponse:
        values: list[Any] = []
        if is_of_space:
            await exchange.join_context()
            values = [exchange.space]
        if method == "POST":
            body = await exchange.body()
            values = [_value(part.form, getattr(body, part.name)) for part in verb.parts]
        elif query is not None:
            values += exchange.added_query().model_dump().values()
        more = await _loss_by_eviction(exchange, values[0]) if answer is Eviction else {}
        found = await exchange.ask(verb.name, verb.pack(*values))
        return exchange.reply({field: found, **more} if field else found)

    if method == "GET":
        route = _inspect(path, verb.name, verb.about, handle, answer)
        return replace(route, query=query, **(READING if is_of_space else {}))
    return _admin(path, verb.name, verb.about, handle, _body_model_for(verb), answer)


# ------------------------------------------------------------------ other routes


async def _loss_by_eviction(exchange: HttpExchange, replica: int) -> dict[str, Any]:
    """Return the history that only a member holds. The verb ``evict`` answers only true."""
    rows = [row for row in await exchange.ask("members", ()) if int(row["replica"], 16) == replica]
    lost = (rows[0].get("history") or {}).get("only_copy") if rows else None
    return {"history_lost": lost} if lost else {}


async def _lost_writes(exchange: HttpExchange) -> web.StreamResponse:
    """Return the quarantined writes, and whether each was rescued."""
    return exchange.reply({"writes": await exchange.gather("rescue_list", ())})


async def _install_key(exchange: HttpExchange, body: InstallKey) -> web.StreamResponse:
    """Add a key to the rings of all nodes."""
    return await _rotate(exchange, "install", exchange.plain(body.key), body.timeout_ms)


async def _use_key(exchange: HttpExchange, body: NamedKey) -> web.StreamResponse:
    """Make a key the one that all nodes seal with."""
    return await _rotate(exchange, "use", int(body.key, 16), body.timeout_ms)


async def _remove_key(exchange: HttpExchange, body: RemoveKey) -> web.StreamResponse:
    """Remove a key from the rings of all nodes."""
    action = "remove_compromised" if body.compromised else "remove"
    return await _rotate(exchange, action, int(body.key, 16), body.timeout_ms)


async def _revoke_key(exchange: HttpExchange, body: NamedKey) -> web.StreamResponse:
    """End a key at once, even a removed one: no node opens messages with it any more."""
    return await _rotate(exchange, "revoke", int(body.key, 16), body.timeout_ms)


async def _exchange_keys(exchange: HttpExchange, body: ExchangeKeys) -> web.StreamResponse:
    """Replace all keys by a new one."""
    return await _rotate(exchange, "exchange", None, body.timeout_ms)


async def _rotate(
    exchange: HttpExchange, action: str, key: Any, timeout_ms: int
) -> web.StreamResponse:
    return exchange.reply(await exchange.ask("rotate", (action, key, timeout_ms)))


async def _present_keyring(exchange: HttpExchange) -> web.StreamResponse:
    """Answer the retry of a change of the key ring."""
    return exchange.reply(await exchange.ask("keyring", ()))


_REPEATS: Final = {
    "rescue": answering({"repeated": True}),
    "reclaim": answering({"repeated": True}),
    "invite": refusing(
        "the first attempt has made this invitation, and it cannot be shown again",
        "invite again under a new Idempotency-Key; the first invitation expires by itself",
    ),
}
"""The answers to the retries of further verbs that would do more the second time."""


# ------------------------------------------------------------------ the table


def _inspect(path: str, name: str, summary: str, handler: Any, answer: Any) -> Route:
    tag = "spaces" if path.startswith("spaces/") else "node"
    return Route("GET", f"/v1/{path}", name, summary, handler, tag=tag, answer=answer)


def _admin(path: str, name: str, summary: str, handler: Any, body: Any, answer: Any) -> Route:
    required = any(field.is_required() for field in body.model_fields.values())
    repeat = _present_keyring if answer is Keyring else _REPEATS.get(name)
    return Route(
        "POST", f"/v1/{path}", name, summary, handler,
        tag="admin", answer=answer, body=body, body_required=required, refusals=_ADMIN_REFUSALS,
        repeat=repeat, in_steps=repeat is not None,
    )  # fmt: skip


ROUTES: Final = (
    *[_route_for(verb) for verb in VERBS.values() if verb.route],
    _inspect("admin/rescue", "lost_writes", "List quarantined writes.", _lost_writes, LostWrites),
    _admin("admin/keyring/install", "install_key", "Add a key to all rings.", _install_key,
           InstallKey, Keyring),
    _admin("admin/keyring/use", "use_key", "Make all nodes seal with a key.", _use_key, NamedKey,
           Keyring),
    _admin("admin/keyring/remove", "remove_key", "Remove a key from all rings.", _remove_key,
           RemoveKey, Keyring),
    _admin("admin/keyring/exchange", "exchange_keys", "Replace all keys by a new one.",
           _exchange_keys, ExchangeKeys, Keyring),
    _admin("admin/keyring/revoke", "revoke_key", "Revoke a key at once.", _revoke_key,
           NamedKey, Keyring),
)  # fmt: skip
