"""Routes that take back what one author wrote, or list what that would do."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any, Final

from aiohttp import web
from pydantic import Field

from crdtmem.api.covered_spaces import covered_spaces, shards_of
from crdtmem.api.moments import parse_moment
from crdtmem.api.shards.tenants import concerning
from crdtmem.crdt.batch import SpaceName
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.long_requests import SeveralCommits
from crdtmem.node.http.models.requests import Body, Labels
from crdtmem.node.http.models.responses import AnswerModel
from crdtmem.node.http.routes.values import PAST_REFUSALS, READ_HEADERS, WRITE_REFUSALS
from crdtmem.node.http.routing import Route
from crdtmem.replica.transaction import Transaction

_UNDOING: Final = (
    "New writes restore what each place held before; `X-Author` and `X-Trust` are theirs. It is "
    "not atomic. A repeated request undoes nothing twice, and lists only what was left to do. "
    "410: this node lacks a part of the period, and has undone nothing. 413: over a million keys. "
    "The response counts all affected keys and lists up to `limit` (default 1,000), starting with "
    "those that have fields `left` unchanged. To undo exactly the period of a preview, pass its "
    "`since_us` as `since`."
)
_PREVIEW_HEADERS: Final = (*READ_HEADERS, "X-Trust")


class UndoWrites(Body):
    """The writes to take back."""

    author: str = Field(min_length=1, description="The author of these writes.")
    since: Annotated[int, Field(ge=0, lt=1 << 62)] | str = Field(
        description="Their beginning: microseconds since 1970, or a time such as "
        "2026-03-01T12:30, 16:20 or 2h (ago)."
    )
    space: Labels | None = Field(
        None, description="Only in this space and its groups; by default in all of the API key."
    )
    limit: int = Field(
        1_000, ge=0, le=10_000, description="The most keys to list. All are undone in any case."
    )


class UndoneKey(AnswerModel):
    """What an undo does with one key."""

    space: list[str]
    datatype: str
    key: str
    undone: list[Any] = Field(
        description="The restored fields, such as members of a map; null for a whole value."
    )
    left: dict[str, list[Any]] = Field(description="The fields that stay as they are, by reason.")


class UndoAnswer(AnswerModel):
    """The outcome of an undo, or its preview."""

    keys: list[UndoneKey] = Field(description="Those with fields that are left come first.")
    count: int = Field(description="The number of all keys, also of those beyond `limit`.")
    count_left: int = Field(description="How many of these have fields that are `left`.")
    since_us: int = Field(description="The moment that `since` was taken for.")
    cut: list[list[str]] = Field(
        description="The spaces whose history begins later, so that what the author deleted or "
        "counted before may stay. An empty list of labels stands for all spaces."
    )


async def _undo(exchange: HttpExchange, *, dry_run: bool) -> web.StreamResponse:
    """Undo an author's writes, or with ``dry_run`` only plan that."""
    # Imported here, so that a node starts faster.
    from crdtmem.api.undo import undo

    body: UndoWrites = await exchange.body()
    space = None if body.space is None else tuple(body.space)
    since_us = _since_us(exchange, body)
    exchange.require("written_keys", (space,))
    if not dry_run:
        # Else the undo would list the refusal of its author with each key.
        exchange.require("commit", (None, Transaction(author=exchange.write_options().author)))
    with concerning(covered_spaces(space)):
        await exchange.join_context()
    backend, cut = SeveralCommits(exchange), list[SpaceName]()
    is_divided = space and len(shards_of(backend._placement, space)) > 1
    with exchange.keeping_other_shards(None if is_divided else space):
        async with backend.session() as session:
            undone = await undo(
                backend, session, author=body.author, since=since_us, space=space, dry_run=dry_run,
                on_cut=cut.append,
            )  # fmt: skip
    listed = sorted(undone, key=lambda one: not one.left)[: body.limit]
    return await exchange.reply_long({
        "keys": [one.as_value() for one in listed],
        "count": len(undone),
        "count_left": sum([bool(one.left) for one in undone]),
        "since_us": since_us,
        "cut": [list(name) for name in dict.fromkeys(cut)],
    })  # fmt: skip


def _since_us(exchange: HttpExchange, body: UndoWrites) -> int:
    since = body.since
    return max(parse_moment(since, exchange.date_us()), 0) if isinstance(since, str) else since


async def _repeat(exchange: HttpExchange) -> web.StreamResponse:
    """Answer a retry, which leaves what the author has written since the first attempt."""
    nothing = {"keys": [], "count": 0, "count_left": 0, "cut": []}
    return exchange.reply({**nothing, "since_us": _since_us(exchange, await exchange.body())})


async def _space_of_key(exchange: HttpExchange) -> SpaceName:
    """Return a space that the request may write, and that is the same at every node."""
    body: UndoWrites = await exchange.body()
    granted = () if exchange.grant is None else exchange.grant.spaces
    return tuple(body.space or min(granted, default=("undo",)))


ROUTES: Final = (
    Route(
        "POST", "/v1/undo/preview", "preview_undo", "List what an undo would do.",
        partial(_undo, dry_run=True), tag="many", answer=UndoAnswer, body=UndoWrites,
        description="It writes nothing. Send the `X-Trust` that the undo will have.",
        headers=_PREVIEW_HEADERS, refusals=PAST_REFUSALS | {404},
    ),
    Route(
        "POST", "/v1/undo", "undo", "Take back what one author wrote.",
        partial(_undo, dry_run=False), description=_UNDOING, tag="many", answer=UndoAnswer,
        body=UndoWrites, headers=(*_PREVIEW_HEADERS, "X-Author", "X-Durability"),
        refusals=WRITE_REFUSALS | {410}, repeat=_repeat, in_steps=True, space_of=_space_of_key,
    ),
)  # fmt: skip
