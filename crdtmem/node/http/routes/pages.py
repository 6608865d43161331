"""Routes to the pages for people: facts, streams, the cluster, and conflicts of all datatypes.

Forms are the one kind of write that a foreign web page can make a browser send. So a form is
accepted only if the browser confirms that it was on a page of this node: see ``HttpExchange.form``.
Everything else reads facts as ``routes.facts`` does.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final, Literal

from aiohttp import web
from pydantic import Field

from crdtmem.api.export import from_json, from_text
from crdtmem.api.facts import Facts, Remembered, missing
from crdtmem.api.facts.reader import IN_CONFLICT
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.fact import SCOPES
from crdtmem.crdt.entries import Entry, parse_dot, unpack_dot
from crdtmem.crdt.subjects import persons_of
from crdtmem.crdt.verdicts import REPLACED_BY, REPLACES
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import ConditionFailed, InvalidValue, LimitExceeded, NotCaughtUp
from crdtmem.node.http.backend import RequestBackend
from crdtmem.node.http.exchange import HEADERS, HttpExchange
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.cluster import LIVE_HEADERS, cluster_page
from crdtmem.node.http.pages.parts import PAGE_HEADERS, path_to
from crdtmem.node.http.pages.spaces import (
    EVENTS_HEADERS,
    conflict_page,
    events_page,
    fact_page,
    facts_page,
    file_conflict,
    recall_page,
    spaces_page,
    streams_page,
)
from crdtmem.node.http.routes.facts import cursor_after, facts_of, position_after, remember
from crdtmem.node.http.routes.streams import EventsQuery
from crdtmem.node.http.routes.values import PAST_REFUSALS
from crdtmem.node.http.routing import Route, space_of
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import Operation, Options, WriteOptions, with_added_subjects
from crdtmem.wall_clock import now_us

if TYPE_CHECKING:
    from crdtmem.api.files import Files

CONFLICT_FIELDS: Final = ("space", "datatype", "key", "field", "resolver", "value", "siblings")
"""The fields of a conflict, in the order of the verb's answer."""

_MOST_FORMS: Final = 50
_MOST_REPLACED: Final = 64
"""The most values of a form that are read from the history, because they were replaced after its
page was shown."""

_CONFLICTS_PATH: Final = "/conflicts/{space}/{key}"
_Settled = Literal["register", "multi_value", "map"]

HTML: Final = "text/html"
_FACTS: Final = 50
_SHOWN: Final = 20
_EVENTS: Final = 100
_SPACES: Final = 500
_MOST_UNGROUPED: Final = 100
"""If more spaces than this begin with the same label, as adapters write them, one link stands for
all of them."""

_LAST_CHARACTER: Final = "\U0010ffff"


class SpacesPageQuery(QueryModel):
    """The page of spaces to show."""

    after: str = Field("", description="The last space of the previous page, as in paths.")
    below: str = Field("", description="Only spaces that begin with this one, as in paths.")


class AskingQuery(QueryModel):
    """The fields of the search form, which browsers also send if they are empty."""

    words: str = Field("", description="Words that a fact must contain, or a question.")
    user: str = Field("", description="Only facts of this user.")
    agent: str = Field("", description="Only facts of this agent.")
    session: str = Field("", description="Only facts of this session.")
    run: str = Field("", description="Only facts of this run.")
    contested: bool = Field(False, description="Only contested facts.")

    def scopes(self) -> dict[str, str]:
        """Return the scopes by name; empty for the facts of all users."""
        return {name: scope for name in SCOPES if (scope := getattr(self, name))}

    def where(self) -> dict[str, Any]:
        """Return the filter."""
        return IN_CONFLICT if self.contested else {}

    def given(self) -> dict[str, str]:
        """Return the fields that have a value, to fill the form again."""
        return {
            name: str(value) for name in AskingQuery.model_fields if (value := getattr(self, name))
        }


class FactsPageQuery(AskingQuery):
    """The search form, and the page of its results."""

    cursor: str = Field("", description="The cursor of the previous page.")


class RecallPageQuery(AskingQuery):
    """The search form with a question, optionally about the past."""

    as_of: str = Field("", description="The context of an earlier answer.")


class EventsPageQuery(EventsQuery):
    """A page of a stream's events, or of a space's streams ``after`` one."""

    stream: str = Field("", description="The stream; if empty, the page lists those of the space.")


class _Form(QueryModel):
    """The fields of all forms that settle a conflict."""

    author: str = Field("", description="The author of the settlement.")
    trust: int = Field(0, ge=-(1 << 31), lt=1 << 31, description="The trust in the author.")
    observed: str = Field(description="The observed token of the page.")
    once: str = Field(
        min_length=1,
        max_length=64,
        description="A random id of the form: sent twice, it counts once.",
    )

    def options(self, exchange: HttpExchange) -> WriteOptions:
        """Return the options of the write that settles."""
        author, once = self.author or exchange.author, self.once.encode()
        return WriteOptions(author, self.trust, operation_id=once, about=exchange.about())


class Settle(_Form):
    """The form that settles the conflict of a fact."""

    claim: str = Field("", description="The dot of the claim that holds; empty if none does.")
    text: str = Field("", description="The new text, for a fact without a predicate.")
    object: str = Field("", description="The new object, for a fact with a predicate.")
    other: str = Field("", description="The id of another fact, to overrule the verdict on both.")
    relation: str = Field("", description="What this fact is to that one, or replaced_by.")


class ConflictPageQuery(QueryModel):
    """The datatype of the contested value under the key."""

    datatype: _Settled = Field("register", description="The datatype of the contested value.")


class SettleValue(_Form):
    """The form that settles a conflict."""

    chosen: str = Field("", description="The chosen value, as JSON; empty if `written` is given.")
    written: str = Field("", description="A new value instead, as JSON or text.")
    member: str = Field("[]", description="The path of a map's member, as JSON.")
    kind: Literal["register", "multi_value"] = Field(
        "register", description="The datatype of a map's member."
    )

    def value(self) -> Any:
        """Return the chosen or written value; raises ``InvalidValue``."""
        if bool(self.chosen) == bool(self.written):
            raise InvalidValue(
                "a value was chosen, and another one written"
                if self.chosen
                else "no value was chosen, and none written",
                hint="go back, and choose a value or write one",
            )
        return from_json(_parsed_json(self.chosen)) if self.chosen else from_text(self.written)

    def operation(self, *, is_member: bool) -> tuple[str, tuple[Any, ...]]:
        """Return the operation that writes the value, and its arguments."""
        if not is_member:
            return "set", (self.value(),)
        path = _parsed_json(self.member)
        if self.kind == "register":
            return "set", (path, self.value())
        return "apply", (path, self.kind, "set", self.value())


def _reply(page: bytes, headers: Mapping[str, str] = PAGE_HEADERS) -> web.Response:
    return web.Response(body=page, headers={**HEADERS, **headers})


async def _spaces(exchange: HttpExchange) -> web.StreamResponse:
    """Return a page of spaces."""
    query: SpacesPageQuery = exchange.query()
    below = space_of(query.below) if query.below else ()
    after = space_of(query.after) if query.after else below or None
    rows: dict[SpaceName, bool] = {}
    is_end = False
    while len(rows) < _SPACES and not is_end:
        # Sorted, so those that begin with ``below`` come first.
        listed = await exchange.ask("spaces", (after, _SPACES))
        spaces = [space for space in listed if space[: len(below)] == below]
        groups = [list(group) for _, group in groupby(spaces, lambda one: one[: len(below) + 1])]
        is_end = len(spaces) < _SPACES
        if not is_end and len(groups) > 1:
            # The last group may continue in the next list, so read it again from its start.
            del groups[-1]
        for group in groups:
            after = group[-1]
            if len(group) > _MOST_UNGROUPED:
                *above, label = group[0][: len(below) + 1]
                rows[(*above, label)] = True
                after = (*above, label + _LAST_CHARACTER)
            else:
                rows.update(dict.fromkeys(group, False))
    return _reply(spaces_page(rows, below, None if is_end else after or ()))


async def _facts(exchange: HttpExchange) -> web.StreamResponse:
    """Return a page of a space's facts: those of all users, unless the form names a scope."""
    query: FactsPageQuery = exchange.query()
    page: dict[str, Any] = {
        "where": query.where(),
        "after": position_after(query.cursor or None),
        "limit": _FACTS,
        "everybody": True,
    }
    facts = _facts_in_scope(exchange, query)
    if query.words.strip():
        found = await facts.search(query.words, **page)
    else:
        found = await facts.get_all(**page)
    return _reply(facts_page(exchange.space, found.facts, query.given(), cursor_after(found)))


def _facts_in_scope(exchange: HttpExchange, query: AskingQuery) -> Facts:
    """Return the facts within the scopes of the form; without scopes, those of all users."""
    facts, scopes = facts_of(exchange), query.scopes()
    return facts.of(**scopes) if scopes else facts


async def _recall(exchange: HttpExchange) -> web.StreamResponse:
    """Return the page with the best answers to a question, and their scores."""
    query: RecallPageQuery = exchange.query()
    # Without a question no verb is called, so the client's rights are checked here.
    exchange.require("keys", (exchange.space,))
    found = None
    if query.words.strip():
        found = await _facts_in_scope(exchange, query).recall(
            query.words,
            count=_SHOWN,
            where=query.where(),
            as_of=await exchange.moment(query.as_of),
            everybody=True,
        )
    return _reply(recall_page(exchange.space, found, query.given(), past=bool(query.as_of)))


async def _fact(exchange: HttpExchange) -> web.StreamResponse:
    """Return the page of one fact."""
    fact = await facts_of(exchange).get(exchange.key)
    if fact is None:
        raise missing(exchange.key)
    return _reply(fact_page(exchange.space, fact.as_conflict(), secrets.token_hex(16)))


async def _events(exchange: HttpExchange) -> web.StreamResponse:
    """Return the page of a stream's events, or of a space's streams."""
    query, space, memory = exchange.query(), exchange.space, RequestBackend(exchange)
    if not query.stream:
        names = await memory.keys(space, "stream", after=query.after or "", limit=_SPACES)
        return _reply(streams_page(space, names, is_end=len(names) < _SPACES))
    asked = query.model_dump(exclude={"stream", "after"})
    if query.after is None:
        asked["last"] = query.last or _EVENTS
    read = await memory.read_events(space, query.stream, after=query.after or None, **asked)
    work = partial(events_page, space, query.stream, read)
    return _reply(await exchange.face.node.runtime.compute(work), EVENTS_HEADERS)


async def _settle(exchange: HttpExchange) -> web.StreamResponse:
    """Settle a conflict with the values of the form, and redirect to the fact."""
    form: Settle = await exchange.form()
    if form.other:
        return await _overrule(exchange, form)
    said = {name: value for name in ("text", "object") if (value := getattr(form, name))}
    if form.claim and said:
        raise InvalidValue(
            "a claim was chosen, and another one written",
            hint="go back, and choose “None of these” if what you wrote holds",
        )
    options = form.options(exchange)
    if "object" in said:
        said["object"] = from_text(said["object"])
    work = facts_of(exchange, None, options).resolve(
        exchange.key, dot=form.claim or None, expect=Observed.parse(form.observed), **said
    )
    await remember(exchange, work, options, Remembered(exchange.key, "update", "settled"))
    return _redirect(path_to(exchange.space, exchange.key))


async def _overrule(exchange: HttpExchange, form: Settle) -> web.StreamResponse:
    """Store the verdict of the form, unless one of its claims has changed since the page."""
    options = form.options(exchange)
    facts, seen = facts_of(exchange, None, options), Observed.parse(form.observed).dots

    async def relate() -> Remembered:
        pair = [await facts.get(name) for name in (exchange.key, form.other)]
        shown = [fact for fact in pair if fact is not None and parse_dot(fact.dot) in seen]
        if len(shown) < len(pair):
            raise ConditionFailed("one of the facts has changed", hint="go back, and reload")
        is_reversed = form.relation == REPLACED_BY
        first, second = shown[::-1] if is_reversed else shown
        return await facts.relate(first, REPLACES if is_reversed else form.relation, second)

    done = await remember(exchange, relate(), options, Remembered(exchange.key, "update"))
    if done.reason:
        raise ConditionFailed(done.reason, hint="go back, and give a higher trust")
    return _redirect(path_to(exchange.space, exchange.key))


# ------------------------------------------------------------------ the cluster, other conflicts


async def _cluster(exchange: HttpExchange) -> web.StreamResponse:
    """Return the page of the cluster as this node sees it."""
    found: list[dict[str, Any]] = []
    conflicts: list[dict[str, Any]] | None = found

    async def take(part: list[Any]) -> None:
        found.extend(dict(zip(CONFLICT_FIELDS, row, strict=True)) for row in part)

    try:
        more = await exchange.ask("conflicts", (None, None, _SHOWN), take)
    except NotCaughtUp:
        # The page shows why: operators need it most while a node joins.
        conflicts = more = None
    page = cluster_page(
        await exchange.ask("members", ()),
        await exchange.ask("health", ()),
        conflicts,
        cluster=exchange.face.node.settings.cluster,
        now_us=now_us(),
        more=more is not None,
    )
    return _reply(page, LIVE_HEADERS)


def _parsed_json(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        raise InvalidValue(f"{text!r:.60} is not JSON", hint="reload the page") from error


async def _find_file_by_key(
    exchange: HttpExchange, options: WriteOptions
) -> tuple[Files, str] | None:
    """Return the space's ``Files`` and the path of the file stored under the request's key.

    Returns ``None`` if the key does not belong to a file.
    """
    if "//" not in exchange.key:
        return None
    files = Session(RequestBackend(exchange), options).space(*exchange.space).files
    held = await files.reader.held(exchange.key)
    return None if held is None else (files, held.record.path)


async def _conflicts(exchange: HttpExchange) -> web.StreamResponse:
    """Return the page with the conflicts under a key."""
    space, key = exchange.space, exchange.key
    datatype: str = exchange.query().datatype
    rows: list[Any] = []
    found = await _find_file_by_key(exchange, WriteOptions())
    if found is not None:
        files, path = found
        versions = await files.reader.versions(key)
        conflicts = [file_conflict(versions)] if versions else []
        key = path
    elif datatype == "map":

        async def take(part: list[Any]) -> None:
            rows.extend(part)

        # The position without a field comes before all members of the map.
        begun = (space, DATATYPES[datatype].code, key, None)
        await exchange.ask("conflicts", (space, begun, _MOST_FORMS), take)
        conflicts = [dict(zip(CONFLICT_FIELDS, row, strict=True)) for row in rows]
        conflicts = [one for one in conflicts if (one["datatype"], one["key"]) == (datatype, key)]
    else:
        reading = await RequestBackend(exchange).read(space, DATATYPES[datatype].code, key)
        siblings = [sibling.as_value() for sibling in reading.siblings]
        parts = (space, datatype, key, None, reading.resolver, reading.value, siblings)
        conflicts = [dict(zip(CONFLICT_FIELDS, parts, strict=True))] if reading.contested else []
    return _reply(conflict_page(space, key, conflicts, secrets.token_hex(16)))


async def _settle_value(exchange: HttpExchange) -> web.StreamResponse:
    """Write the value of the form, and redirect to the list of open conflicts."""
    form: SettleValue = await exchange.form()
    options = form.options(exchange)
    found = await _find_file_by_key(exchange, replace(options, operation_id=None))
    if found is not None:
        await _settle_file(exchange, form, *found)
        return _redirect("/cluster#conflicts")
    datatype: str = exchange.query().datatype
    name, arguments = form.operation(is_member=datatype == "map")
    dots = Observed.parse(form.observed).dots
    shown = await _shown_entries(exchange, form, datatype, dots)
    # The new value is about the subjects of the chosen entry. A typed value may contain parts of
    # any shown entry, so it is about the subjects of all.
    chosen = [one for one in shown if form.chosen and thaw(one[1]) == arguments[-1]]
    persons = {*options.about, *persons_of(chosen or shown)}
    place = exchange.space, DATATYPES[datatype].code, exchange.key
    transaction = options.transaction(options.operation_id)
    transaction.add(with_added_subjects(Operation(*place, name, arguments, Options(dots)), persons))
    await exchange.commit(transaction, options)
    return _redirect("/cluster#conflicts")


async def _shown_entries(
    exchange: HttpExchange, form: SettleValue, datatype: str, dots: frozenset[int]
) -> list[Entry]:
    """Return the entries that the page of a form showed; from the history if they are gone."""
    memory, place = RequestBackend(exchange), (exchange.space, datatype, exchange.key)
    read: Callable[..., Awaitable[Reading]] = partial(memory.read, *place)
    if datatype == "map":
        read = partial(memory.read_member, *place, _parsed_json(form.member))
    present = await read()
    entries = {entry[0]: entry for entry in present.entries}
    gone = [dot for dot in dots - entries.keys() if present.context.vector.covers(dot)]
    if len(gone) > _MOST_REPLACED:
        raise LimitExceeded(f"{len(gone)} values of the form are gone", hint="reload the page")
    for dot in gone:
        past = await read(as_of=await exchange.moment(str(unpack_dot(dot))))
        entries.update({entry[0]: entry for entry in past.entries})
    return [entry for dot, entry in entries.items() if dot in dots]


async def _settle_file(exchange: HttpExchange, form: SettleValue, files: Files, path: str) -> None:
    """Write the chosen or written content, unless the file was changed or settled meanwhile."""
    chosen = form.value() if form.chosen or not form.written else None
    versions = await files.reader.versions(exchange.key)
    dots = [parse_dot(one.entry.dot) for one in versions]
    if Observed(dot for dot in dots if dot is not None) != Observed.parse(form.observed):
        return
    contents = {one.hash: one.content for one in versions}
    # Browsers send the line breaks of a form as CRLF.
    content = form.written.replace("\r\n", "\n") if chosen is None else contents.get(chosen)
    if content is None:
        raise InvalidValue("this content is not among those of the file", hint="reload the page")
    await files.write(path, content)


def _redirect(path: str) -> web.Response:
    """Return the answer to a form, after which the browser opens another page."""
    return web.Response(status=303, headers={**HEADERS, "Location": path})


ROUTES: Final = (
    Route(
        "GET", "/", "page_of_spaces", "The spaces, as a page.", _spaces,
        tag="pages", media=HTML, query=SpacesPageQuery, refusals=frozenset({429}),
    ),
    Route(
        "GET", "/facts/{space}", "page_of_facts", "A space's facts, as a page.", _facts,
        tag="pages", media=HTML, query=FactsPageQuery, refusals=frozenset({413, 429}),
    ),
    Route(
        "GET", "/recall/{space}", "page_of_recall", "What answers a question, as a page.", _recall,
        tag="pages", media=HTML, query=RecallPageQuery, refusals=PAST_REFUSALS | {413},
    ),
    Route(
        "GET", "/facts/{space}/{id}", "page_of_a_fact", "One fact, as a page.", _fact,
        tag="pages", media=HTML, refusals=frozenset({413, 429}),
    ),
    Route(
        "GET", "/events/{space}", "page_of_events", "A space's streams, or the events of one.",
        _events, tag="pages", media=HTML, query=EventsPageQuery, refusals=PAST_REFUSALS | {413},
    ),
    Route(
        "POST", "/facts/{space}/{id}", "settle_on_page", "Settle a conflict by a page's form.",
        _settle, tag="pages", media=HTML, body=Settle, is_form=True, status=303,
        description="Accepted only from pages of this node: programs use `facts_resolve`.",
        refusals=frozenset({409, 412, 413, 422, 429, 507}),
    ),
)  # fmt: skip

CONFLICT_ROUTES: Final = (
    Route(
        "GET", "/cluster", "page_of_cluster", "The cluster, as a page.", _cluster,
        tag="pages", media=HTML, refusals=frozenset({429}),
    ),
    Route(
        "GET", _CONFLICTS_PATH, "page_of_conflicts", "The conflicts under a key, as a page.",
        _conflicts, tag="pages", media=HTML, query=ConflictPageQuery,
        refusals=frozenset({413, 429}),
    ),
    Route(
        "POST", _CONFLICTS_PATH, "settle_value_on_page",
        "Settle conflicting values by a page's form.", _settle_value, tag="pages", media=HTML,
        body=SettleValue, is_form=True, status=303, query=ConflictPageQuery,
        description="Accepted only from pages of this node: programs write with `observed`.",
        refusals=frozenset({409, 412, 413, 422, 429, 507}),
    ),
)  # fmt: skip
