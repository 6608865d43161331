"""The route that settles a conflict of a value or a file."""

from __future__ import annotations

from typing import Annotated, Final

from aiohttp import web
from pydantic import Field

from crdtmem.api.choices import Choice, conflicts_to_settle, select_conflict, settle_by_choice
from crdtmem.crdt.edits import ABSENT
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.long_requests import SeveralCommits
from crdtmem.node.http.models.requests import Body, DotText, Value
from crdtmem.node.http.models.responses import ContextAnswer
from crdtmem.node.http.routes.values import WRITING
from crdtmem.node.http.routing import Route


class DecidedPart(Body):
    """The value of one contested part; without ``value``, the part is removed."""

    path: Annotated[list[str | int], Field(strict=False, max_length=33)] = Field(
        description="A path that the conflict's siblings list."
    )
    value: Value = None


class SettleConflict(Body):
    """A listed conflict, and its answer: a side, some parts, or both."""

    key: str = Field(min_length=1)
    dots: Annotated[list[DotText], Field(strict=False, min_length=1)] = Field(
        description="The dots of all siblings, as they were listed."
    )
    side: str | None = Field(
        None,
        description="The dot of the sibling that decides the parts which `parts` does not name. "
        "Without it, they stay as they are read.",
    )
    parts: Annotated[list[DecidedPart], Field(strict=False)] = Field([])


async def _settle(exchange: HttpExchange, body: SettleConflict) -> web.StreamResponse:
    """Settle a conflict by a side, or part by part."""
    parts = {
        tuple(part.path): exchange.plain(part.value) if "value" in part.model_fields_set else ABSENT
        for part in body.parts
    }
    exchange.require_writer()
    await exchange.join_context()
    # A long file takes several commits.
    async with SeveralCommits(exchange).session() as session:
        space = session.space(exchange.space)
        conflict = select_conflict(await conflicts_to_settle(space), body.key, dots=body.dots)
        committed = await settle_by_choice(space, conflict, Choice(body.side, parts))
    return _reply(exchange, str(committed.context))


async def _repeat(exchange: HttpExchange) -> web.StreamResponse:
    """Answer a retry, whose first attempt has ended the conflict."""
    return _reply(exchange, await exchange.wait_for_context())


def _reply(exchange: HttpExchange, context: str) -> web.StreamResponse:
    return exchange.reply({"context": context}, context=context, safe=True)


ROUTES: Final = (
    Route(
        "POST", "/v1/spaces/{space}/conflicts/settle", "settle_conflict",
        "Settle a conflict of a value or a file.", _settle,
        description="All edits that have merged stay. The answer is 409 if the siblings have "
        "changed since they were listed.",
        tag="many", answer=ContextAnswer, body=SettleConflict, **WRITING, in_steps=True,
        repeat=_repeat,
    ),
)  # fmt: skip
