"""Routes that find what is held of a person, erase it, and report the progress."""

from __future__ import annotations

from typing import Any, Final

from aiohttp import web
from pydantic import Field

from crdtmem.api.shards.tenants import concerning
from crdtmem.crdt.entries import parse_dot
from crdtmem.errors import InvalidValue
from crdtmem.node.http.backend import RequestBackend
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.models.requests import Body
from crdtmem.node.http.models.responses import AnswerModel, DotText, Open
from crdtmem.node.http.routes.values import READ_HEADERS, READING
from crdtmem.node.http.routing import Route
from crdtmem.replica.subjects.mentions import Mention

_ADMIN_REFUSALS: Final = frozenset({404, 409, 412, 429, 507})


class ErasedPlace(Body):
    """An entry that holds data of the person but is not marked as being about that person.

    Copy the fields from a mention in the answer of `/v1/mentions`.
    """

    space: list[str] = Field(min_length=1)
    datatype: str
    key: str
    dot: str


class FindMentions(Body):
    """The conditions of a search; an entry must meet all that are given."""

    about: str = Field("", description="Only entries that are about this person.")
    author: str = ""
    words: str = Field(
        "", description="Only entries with this text in their key, field, value or author."
    )
    since_us: int = Field(
        0,
        ge=0,
        description="Only entries written at or after this time, in microseconds since 1970.",
    )
    space: list[str] | None = Field(None, description="The space to search; null for all spaces.")
    based_on: list[ErasedPlace] = Field(
        [],
        strict=False,
        max_length=10_000,
        description="Only entries that name one of these earlier mentions as their evidence.",
    )


class MentionAnswer(AnswerModel):
    """One entry."""

    space: list[str]
    datatype: str
    key: str
    field: Any = Field(description="The element of a set, or the path of a map's member.")
    text: str = Field(description="The beginning of the value.")
    author: str
    region: str
    time_us: int
    dot: DotText
    about: list[str]
    matched: list[str] = Field(
        description="The parts of the entry that matched, such as `key` or `value`."
    )


class Mentions(AnswerModel):
    """The entries, sorted by space and key."""

    mentions: list[MentionAnswer]


class EraseSubject(Body):
    """A person, and why its data is erased."""

    subject: str
    reason: str
    requested_by: str = ""
    places: list[ErasedPlace] = Field([], max_length=10_000)
    derived: bool = Field(
        False, description="Also erase the facts that were derived from the erased data."
    )
    replace: list[str] = Field(
        [],
        max_length=100,
        description="Names that are replaced by pseudonyms in the data that is not erased.",
    )
    keep_doubtful: bool = Field(
        False, description="The unmarked store items that may be the person's are not, and stay."
    )


class ReceiptOf(Body):
    """The erasure whose receipt is requested."""

    id: str
    subject: str = Field(
        "", description="If given, the request fails unless the erasure is of this person."
    )


class ErasureId(AnswerModel):
    """The id of the erasure."""

    id: str


class ErasureMember(AnswerModel):
    """One member's progress in an erasure."""

    replica: str
    node: str
    joined: bool = Field(
        description="Whether the member has received the erasure, so that its reads hide the data."
    )
    erased_us: int | None = Field(
        description="When the member finished erasing the bytes from its store; null until then."
    )
    waits: str = Field(
        description="Why the member has not erased the bytes yet; empty once it has."
    )


class ErasureAnswer(AnswerModel):
    """One erasure; it does not name the person."""

    id: str
    reason: str
    requested_by: str
    time_us: int
    found: str = Field(
        description="What the node that took the erasure held: `marks` of the person, only the "
        "given `places`, or `nothing`."
    )
    members: list[ErasureMember]
    in_archive: bool = Field(description="Whether archived events may still hold the data.")
    archive_waits: str = Field(
        description="Why the archive is not erased yet; empty unless `in_archive`."
    )
    copies_wait: str = Field(
        description="Why unmarked copies that the erasure missed may still exist."
    )
    unmarked: str = Field(
        description="If the erasure may have missed unmarked copies: what to search for."
    )
    complete: bool = Field(description="Whether all members of all shards have erased the bytes.")
    lacking_shards: list[int] = Field([], description="The shards that have not got the erasure.")
    unchecked_shards: list[int] = Field(
        [], description="In the answer of a single shard: the others, which were not asked."
    )
    complete_in_shard: bool | None = Field(
        None, description="Beside `unchecked_shards`: whether the answering shard has finished."
    )


class Erasures(AnswerModel):
    """All erasures, the newest first."""

    erasures: list[ErasureAnswer]


async def _find(exchange: HttpExchange, body: FindMentions) -> web.StreamResponse:
    """Return the entries that match."""
    with concerning([tuple(body.space)] if body.space else ()):
        await exchange.join_context()
    found = await RequestBackend(exchange).mentions(
        body.words,
        about=body.about,
        author=body.author,
        since=body.since_us,
        based_on=[_mention(place) for place in body.based_on],
        space=body.space,
    )
    return exchange.reply({"mentions": [mention.as_value() for mention in found]})


async def _erase(exchange: HttpExchange, body: EraseSubject) -> web.StreamResponse:
    """Erase the data of a person."""
    places = [_mention(place) for place in body.places]
    # The erasure keeps the key itself. A record of the request would confirm a guess of the name.
    if (key := exchange.call_key) is not None:
        key.is_recorded, exchange.call_key = True, None
    identity = await RequestBackend(exchange).erase(
        body.subject,
        reason=body.reason,
        requested_by=body.requested_by,
        places=places,
        derived=body.derived,
        replace=body.replace,
        keep_doubtful=body.keep_doubtful,
        operation_id=None if key is None else key.identity,
    )
    return exchange.reply({"id": identity})


def _mention(place: ErasedPlace) -> Mention:
    if parse_dot(place.dot) is None:
        raise InvalidValue(
            f"expected a dot, got {place.dot!r:.60}", hint="pass a mention as it was listed"
        )
    named = tuple(place.space), place.datatype, place.key, None
    return Mention(*named, "", "", "", 0, place.dot, (), ())


async def _receipt(exchange: HttpExchange, body: ReceiptOf) -> web.StreamResponse:
    """Return the receipt of an erasure."""
    await exchange.join_context()
    return exchange.reply(await RequestBackend(exchange).receipt(body.id, subject=body.subject))


async def _list(exchange: HttpExchange) -> web.StreamResponse:
    """Return the erasures and their progress."""
    await exchange.join_context()
    return exchange.reply({"erasures": await RequestBackend(exchange).erasures()})


ROUTES: Final = (
    Route(
        "POST", "/v1/mentions", "find_mentions", "Find entries by person, author or text.", _find,
        tag="many", answer=Mentions, body=FindMentions, body_required=True, **READING,
    ),
    Route(
        "POST", "/v1/admin/erase", "erase", "Erase the data of a person.", _erase,
        description="Erases all that was written about the person, and the entries in `places`. "
        "Members that are unreachable erase their copy when they return.",
        tag="admin", answer=ErasureId, body=EraseSubject, body_required=True,
        headers=("Idempotency-Key",),
        refusals=_ADMIN_REFUSALS,
    ),
    Route(
        "POST", "/v1/admin/receipt", "receipt", "Return the signed receipt of an erasure.",
        _receipt, description="`crdtmem receipt` checks it.", tag="admin", answer=Open,
        body=ReceiptOf, body_required=True, headers=READ_HEADERS, refusals=_ADMIN_REFUSALS,
    ),
    Route(
        "GET", "/v1/admin/erasures", "erasures", "List erasures, and their progress.", _list,
        tag="node", answer=Erasures, **READING,
    ),
)  # fmt: skip
