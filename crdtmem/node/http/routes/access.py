"""Routes that manage API keys, and read the audit log."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from aiohttp import web
from pydantic import BaseModel, ConfigDict, Field

from crdtmem.api.wire.verbs import VERBS
from crdtmem.node.access.audit import MOST_LISTED
from crdtmem.node.access.grant import KINDS
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.keyed_requests import refusing
from crdtmem.node.http.models.requests import Body, Labels, QueryModel
from crdtmem.node.http.models.responses import ApiKeys, AuditLog, NewApiKey, RevokedApiKey
from crdtmem.node.http.routes.values import READING
from crdtmem.node.http.routing import Route

_REFUSALS: Final = frozenset({404, 409, 412, 413, 429, 507})


class CreateKey(Body):
    """The properties of a new API key."""

    name: str = Field(min_length=1, description="A name for people.")
    author: str = Field(min_length=1, description="The author of all that is written with it.")
    kind: Literal[KINDS] = Field("agent", description="The kind of author.")  # type: ignore[valid-type]
    role: Literal["read", "write", "admin"] = Field(
        "read", description="The rights of the key: `write` includes `read`, and `admin` both."
    )
    spaces: Annotated[list[Labels], Field(strict=False, max_length=64)] = Field(
        [], description="Prefixes of the spaces that it covers; by default all."
    )
    trust: int = Field(0, ge=-(1 << 31), lt=1 << 31, description="The highest trust it may claim.")
    expires_us: int | None = Field(
        None, ge=0, lt=1 << 63, description="When it expires, in microseconds since 1970."
    )
    certificate: str = Field(
        "", description="The common name of a client certificate that can replace the key."
    )
    rate: int = Field(
        0,
        ge=0,
        le=1_000_000_000,
        description="The most requests per second at one node; 0 for no limit.",
    )
    rate_bytes: int = Field(
        0,
        ge=0,
        le=1_000_000_000,
        description="The most written bytes per second at one node; 0 for no limit.",
    )


class RevokeKey(Body):
    """The API key to revoke."""

    id: str = Field(min_length=1, description="The key's id, as in the list of keys.")
    descendants: bool = Field(
        False,
        description="Also revoke the keys that were created with this key, and all keys created "
        "with those.",
    )


class ApiKeysQuery(QueryModel):
    """What to show of each key."""

    used: bool = Field(False, description="Also show when each key was last used.")


class AuditQuery(BaseModel):
    """The number of records to return."""

    model_config = ConfigDict(extra="forbid")

    limit: int = Field(100, ge=1, le=MOST_LISTED, description="The most records to return.")
    action: str = Field("", description="Return only records of this action, such as `evict`.")


async def _list_keys(exchange: HttpExchange) -> web.StreamResponse:
    """List the API keys."""
    query: ApiKeysQuery = exchange.added_query()
    await exchange.join_context()
    keys = await exchange.ask("api_keys", VERBS["api_keys"].pack(query.used))
    return exchange.reply({"keys": keys})


async def _create_key(exchange: HttpExchange, body: CreateKey) -> web.StreamResponse:
    """Create an API key, and return its secret, which is shown only once."""
    wanted: dict[str, Any] = {**body.model_dump(), "spaces": tuple(map(tuple, body.spaces))}
    return exchange.reply(await exchange.ask("create_api_key", (wanted,)), status=201)


async def _revoke_key(exchange: HttpExchange, body: RevokeKey) -> web.StreamResponse:
    """Revoke an API key on all nodes."""
    return exchange.reply(await exchange.ask("revoke_api_key", (body.id, body.descendants)))


async def _audit(exchange: HttpExchange, query: AuditQuery) -> web.StreamResponse:
    """Return the latest records of the audit log."""
    return exchange.reply({"records": await exchange.ask("audit", (query.limit, query.action))})


ROUTES: Final = (
    Route(
        "GET", "/v1/admin/keys", "api_keys", "List the API keys, without their secrets.",
        _list_keys, tag="access", answer=ApiKeys, query=ApiKeysQuery, **READING,
    ),
    Route(
        "POST", "/v1/admin/keys", "create_api_key", "Create an API key.", _create_key,
        description="Only this answer contains the secret. The key is valid on every node.",
        tag="access", answer=NewApiKey, body=CreateKey, status=201, refusals=_REFUSALS | {409},
        in_steps=True, repeat=refusing(
            "the first attempt has created this key, and its secret cannot be shown again",
            "revoke that key, and create another one under a new Idempotency-Key",
        ),
    ),
    Route(
        "POST", "/v1/admin/keys/revoke", "revoke_api_key", "Revoke an API key.", _revoke_key,
        description="Replicated to every node. Connections and feeds that use the key are closed "
        "within seconds. Keys that were created with it stay valid unless `descendants` is set.",
        tag="access", answer=RevokedApiKey, body=RevokeKey, refusals=_REFUSALS,
    ),
    Route(
        "GET", "/v1/admin/audit", "audit", "Read the audit log.", _audit,
        description="It records reads by key, exports, backups, and changes of cluster and keys.",
        tag="access", answer=AuditLog, query=AuditQuery,
    ),
)  # fmt: skip
