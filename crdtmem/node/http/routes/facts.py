"""Routes to facts: the methods of ``space.facts`` over HTTP.

Each route calls the node's own ``Facts``, which works over the node's verbs, and returns its
answer; no decision is made here. Generated ids have 26 letters, so the words in their place in
paths (``search``, ``conflicts``, ``count``) are never ids.

A retried write may find a changed state: the fact that it deleted no longer exists. The node
recognises the retry by its ``Idempotency-Key``, and reports success instead of that error.
"""

from __future__ import annotations

import asyncio
import json
from dataclasses import asdict
from typing import Any, Final

from aiohttp import web

from crdtmem.api.facts import Fact, Facts, Found, Remembered, containing, missing, place_of
from crdtmem.api.facts.claim_input import CheckedStatement
from crdtmem.api.facts.reader import IN_CONFLICT
from crdtmem.api.session import Session
from crdtmem.api.shards.tenants import concerning
from crdtmem.api.transfer.export import value_of_json
from crdtmem.api.wire.queries import decode_position, encode_position
from crdtmem.crdt.entries import SEQUENCE_MASK, unpack_dot
from crdtmem.crdt.version_vector import Context, Observed
from crdtmem.errors import ConditionFailed, CrdtmemError, InvalidToken, InvalidValue
from crdtmem.node.http.backend import RequestBackend
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.models.facts import (
    AddFact,
    CountFactsQuery,
    DeletedFactsAnswer,
    DeleteFactQuery,
    DeleteFactsQuery,
    DisagreementsQuery,
    FactAnswer,
    FactCountAnswer,
    FactHistoryQuery,
    FactsAnswer,
    FactsQuery,
    InstructionAnswer,
    InstructionNames,
    InstructionVersions,
    NearestQuery,
    PairQuery,
    ReadFactQuery,
    RelateFacts,
    RememberedAnswer,
    ResolveFact,
    RulingAnswer,
    ScopedPageQuery,
    ScopesQuery,
    SearchFacts,
    UpdateFact,
    WriteInstruction,
    scopes_of,
)
from crdtmem.node.http.models.responses import History
from crdtmem.node.http.routes.values import (
    PAST_REFUSALS,
    READ_HEADERS,
    READ_REFUSALS,
    WRITING,
    cursor_of,
    position_of,
)
from crdtmem.node.http.routing import Route
from crdtmem.node.http.server_sent_events import EVENT_STREAM, EventWriter, stream_events
from crdtmem.replica.facts.views import Position
from crdtmem.replica.transaction import WriteOptions

_READ_REFUSALS: Final = PAST_REFUSALS | {413}
_QUIET_S: Final = 5.0
"""How often a reader gets the new cursor while there are no disagreements."""


def facts_of(
    exchange: HttpExchange, asked: Any = None, options: WriteOptions | None = None
) -> Facts:
    """Return the facts of the space in the path, within the scopes that a query or body names."""
    session = Session(RequestBackend(exchange), options or WriteOptions())
    facts = session.space(exchange.space).facts
    scopes = {} if asked is None else scopes_of(asked)
    return facts.of(**scopes) if scopes else facts


async def joined_facts(
    exchange: HttpExchange, asked: Any, options: WriteOptions | None = None
) -> Facts:
    """Return ``facts_of``, once the shards of their user have joined ``X-Context``."""
    facts = facts_of(exchange, asked, options)
    with concerning((await facts._found())._spaces if exchange.at_least() else ()):
        await exchange.join_context()
    return facts


async def _changed_facts(exchange: HttpExchange) -> Facts:
    """Return the ``joined_facts`` of the query's scopes, with the request's options of a write."""
    return await joined_facts(exchange, exchange.query(), exchange.write_options())


async def moment_of(exchange: HttpExchange, asked: Any, text: str | None) -> Context | None:
    """Return the context of ``as_of`` at the shards of the user that a query or body names."""
    with concerning((await facts_of(exchange, asked)._found())._spaces if text else ()):
        return await exchange.moment(text)


def position_after(cursor: str | None) -> Position | None:
    """Return the position of a cursor of facts; raises ``InvalidToken``."""
    try:
        return decode_position(position_of(cursor, tuple))
    except CrdtmemError as error:
        raise InvalidToken(
            "not a cursor of a page of facts", hint="pass the cursor unchanged"
        ) from error


def cursor_after(found: Found) -> str | None:
    """Return the cursor of the next page; ``None`` on the last page."""
    return None if found.after is None else cursor_of(encode_position(found.after))


# ------------------------------------------------------------------ reading


async def _find(exchange: HttpExchange, asked: Any, where: dict[str, Any]) -> web.StreamResponse:
    """Return a page of the facts that match a filter."""
    after = position_after(asked.cursor)
    words = getattr(asked, "query", None)
    wanted = where if words is None else containing(words, where)
    moment = await moment_of(exchange, asked, getattr(asked, "as_of", None))
    ended = getattr(asked, "ended", False)
    if moment is not None:
        if ended:
            raise InvalidValue("both as_of and ended are given", hint="give one of them")
        return await _find_past(exchange, asked, wanted, moment)
    found = await (await joined_facts(exchange, asked)).get_all(
        where=wanted, after=after, limit=asked.limit, everybody=asked.everybody, ended=ended
    )
    shown = [_value_of(fact, wanted) for fact in found.facts]
    return exchange.reply({"facts": shown, "cursor": cursor_after(found)})


async def _find_past(
    exchange: HttpExchange, asked: Any, wanted: dict[str, Any], moment: Context
) -> web.StreamResponse:
    """Return a page of the facts of a moment, which are computed anew for each page."""
    after = position_after(asked.cursor)
    facts = await joined_facts(exchange, asked)
    past = await facts.as_of(moment, where=wanted, everybody=asked.everybody)
    rest = [fact for fact in past if after is None or place_of(fact) < after]
    shown = rest[: asked.limit]
    found = Found(shown, place_of(shown[-1]) if len(shown) < len(rest) else None)
    answer = {"facts": [_value_of(fact, wanted) for fact in shown], "cursor": cursor_after(found)}
    return exchange.reply(answer, context=str(moment))


async def _list(exchange: HttpExchange, query: FactsQuery) -> web.StreamResponse:
    """Return a page of facts, by the query of a URL."""
    return await _find(exchange, query, _filter_of(query.where))


def _filter_of(text: str | None) -> dict[str, Any]:
    """Return the filter of a JSON text; raises ``InvalidValue``."""
    where: Any = {}
    if text is not None:
        try:
            where = value_of_json(json.loads(text))
        except (ValueError, RecursionError) as error:
            raise InvalidValue(
                f"the filter is not JSON: {error}", hint='write {"predicate": "lives_in"}'
            ) from error
    if type(where) is not dict:
        raise InvalidValue("the filter is not an object", hint='write {"predicate": "lives_in"}')
    return where


async def _search(exchange: HttpExchange, body: SearchFacts) -> web.StreamResponse:
    """Return a page of facts, by a body."""
    return await _find(exchange, body, exchange.plain(body.where))


async def _conflicts(exchange: HttpExchange) -> web.StreamResponse:
    """Return a page of the facts that stand for conflicts."""
    return await _find(exchange, exchange.query(), IN_CONFLICT)


def _value_of(fact: Fact, where: dict[str, Any]) -> dict[str, Any]:
    """Return a fact of a page; in the list of conflicts it has the claims of its rivals too."""
    return (fact.as_conflict() if where is IN_CONFLICT else fact).as_value()


async def _nearest(exchange: HttpExchange, query: NearestQuery) -> web.StreamResponse:
    """Return the facts that the fact in the path may repeat, replace or contradict."""
    facts = await joined_facts(exchange, query)
    found = await facts.nearest(exchange.key, count=query.count)
    answer = {"facts": [fact.as_value() for fact in found], "cursor": None}
    return exchange.reply(answer)


async def _verdict(exchange: HttpExchange, query: PairQuery) -> web.StreamResponse:
    """Return the verdict that holds between the fact in the path and another one."""
    facts = await joined_facts(exchange, query)
    found = await facts.verdict(exchange.key, query.other)
    return exchange.reply({"verdict": found and found.as_value()})


async def _drift(exchange: HttpExchange, query: ScopedPageQuery) -> web.StreamResponse:
    """Return a page of the facts that were derived under older instructions."""
    await exchange.join_context()
    return await _find(exchange, query, await facts_of(exchange).drift_filter())


async def _count(exchange: HttpExchange, query: CountFactsQuery) -> web.StreamResponse:
    """Return the number of facts that match a filter."""
    facts = await joined_facts(exchange, query)
    count = await facts.count(
        where=_filter_of(query.where), everybody=query.everybody, ended=query.ended
    )
    return exchange.reply({"count": count})


async def _get(exchange: HttpExchange) -> web.StreamResponse:
    """Return the fact with the id in the path."""
    return await _read(exchange, fact_id=exchange.key)


async def _get_by_key(exchange: HttpExchange) -> web.StreamResponse:
    """Return the fact with the key in the path."""
    return await _read(exchange, key=exchange.key)


async def _read(exchange: HttpExchange, **named: str) -> web.StreamResponse:
    """Return one fact, named by ``fact_id`` or ``key``."""
    query: ReadFactQuery = exchange.query()
    fact = await facts_of(exchange, query).get(
        **named,
        at_least=exchange.at_least(),
        as_of=await moment_of(exchange, query, query.as_of),
        timeout_ms=exchange.timeout_ms(),
    )
    if fact is None:
        raise missing(exchange.key)
    return exchange.reply(fact.as_value(), context=str(fact.context))


# ------------------------------------------------------------------ writing


async def _outcome_response(exchange: HttpExchange, remembered: Remembered) -> web.StreamResponse:
    """Return the response to a write."""
    committed = remembered.committed or await exchange.earlier_attempt()
    context = await exchange.wait_for_context() if committed is None else str(committed.context)
    has_dots = committed is not None and committed.count > 0
    answer: dict[str, Any] = {
        "id": remembered.id,
        "action": remembered.action,
        "reason": remembered.reason,
        "context": context,
        "dot": str(unpack_dot(committed.first)) if committed is not None and has_dots else None,
        "repeated": committed is not None and committed.repeated,
    }
    if remembered.nearest:
        answer["nearest"] = [fact.as_value() for fact in remembered.nearest]
    if remembered.linked:
        answer["linked"] = [*remembered.linked]
    created = remembered.action == "add" and not answer["repeated"]
    return exchange.reply(answer, status=201 if created else 200, context=context, safe=True)


async def _add(exchange: HttpExchange, body: AddFact) -> web.StreamResponse:
    """Add a claim, or set the only object of a subject and predicate."""
    facts, said = await _changed_facts(exchange), body.said(exchange.plain)
    if not body.only:
        added = await facts.add(key=body.key, nearest=body.nearest, **said)
        return await _outcome_response(exchange, added)
    if body.subject is None or body.predicate is None or body.key is not None or body.nearest:
        raise InvalidValue(
            "only requires a subject and a predicate, and excludes a key and nearest",
            hint="name the subject and the predicate, or leave only out",
        )
    rest = {name: item for name, item in said.items() if name not in _POSITIONAL}
    value = exchange.plain(body.object)
    return await _outcome_response(
        exchange, await facts.set(body.subject, body.predicate, value, **rest)
    )


_MORE: Final = b"more"
_POSITIONAL: Final = ("subject", "predicate", "object")


async def _update(exchange: HttpExchange, body: UpdateFact) -> web.StreamResponse:
    """Change fields of a fact."""
    expect = None if body.expect is None else Observed.parse(body.expect)
    facts = await _changed_facts(exchange)
    work = facts.update(exchange.key, expect=expect, **body.said(exchange.plain))
    return await _outcome_response(exchange, await work)


async def _repeat_change(exchange: HttpExchange) -> web.StreamResponse:
    """Answer the retry of an update, a settlement or a verdict."""
    reason = "settled" if exchange.route.handler is _resolve else ""
    return await _outcome_response(exchange, Remembered(exchange.key, "update", reason))


async def _delete(exchange: HttpExchange) -> web.StreamResponse:
    """Delete the fact with the id in the path."""
    return await _delete_one(exchange, fact_id=exchange.key)


async def _delete_by_key(exchange: HttpExchange) -> web.StreamResponse:
    """Delete the fact with the key in the path."""
    return await _delete_one(exchange, key=exchange.key)


async def _delete_one(exchange: HttpExchange, **named: str) -> web.StreamResponse:
    """Delete one fact, named by ``fact_id`` or ``key``. That may take several commits."""
    query: DeleteFactQuery = exchange.query()
    expect = None if query.expect is None else Observed.parse(query.expect)
    facts = await joined_facts(exchange, query, exchange.write_options())
    work = facts.delete(**named, expect=expect, linked=query.linked)
    return await _outcome_response(exchange, await work)


async def _repeat_delete(exchange: HttpExchange) -> web.StreamResponse:
    """Answer the retry of the deletion of one fact."""
    identity = exchange.key
    if exchange.route.handler is _delete_by_key:
        identity = CheckedStatement({}, scopes_of(exchange.query())).identity(exchange.key)
    return await _outcome_response(exchange, Remembered(identity, "delete"))


async def _delete_all(exchange: HttpExchange, query: DeleteFactsQuery) -> web.StreamResponse:
    """Delete the facts of a scope, up to a limit per request."""
    options = exchange.write_options()
    facts = await joined_facts(exchange, query, options)
    with exchange.reporting_partial_writes():
        done = await facts.delete_all(
            where=_filter_of(query.where),
            everybody=query.everybody,
            after=position_after(query.cursor),
            limit=query.limit,
            linked=query.linked,
        )
    cursor = None if done.after is None else cursor_of(encode_position(done.after))
    if cursor is not None and exchange.call_key is not None:
        await exchange.call_key.flag(_MORE).record(exchange.commit_plainly, options)
    answer = {**done.as_value(), "cursor": cursor}
    return exchange.reply(answer, safe=True)


async def _repeat_delete_all(exchange: HttpExchange, query: DeleteFactsQuery) -> web.StreamResponse:
    """Answer a retry; with the request's own cursor if its first attempt stopped at the limit."""
    assert exchange.call_key is not None
    has_more = await exchange.call_key.flag(_MORE).earlier(exchange.commit_plainly, WriteOptions())
    cursor = (query.cursor or cursor_of((SEQUENCE_MASK,) * 3)) if has_more else None
    return exchange.reply({"deleted": 0, "kept": 0, "cursor": cursor})


async def _resolve(exchange: HttpExchange, body: ResolveFact) -> web.StreamResponse:
    """Settle the conflict of a fact."""
    observed = None if body.observed is None else Observed.parse(body.observed)
    facts = await _changed_facts(exchange)
    work = facts.resolve(exchange.key, dot=body.dot, expect=observed, **body.said(exchange.plain))
    return await _outcome_response(exchange, await work)


async def _relate(exchange: HttpExchange, body: RelateFacts) -> web.StreamResponse:
    """Store a verdict on the fact in the path and another one."""
    facts = await _changed_facts(exchange)
    work = facts.relate(
        exchange.key, body.relation, body.other, judge=body.judge, version=body.version
    )
    return await _outcome_response(exchange, await work)


# ------------------------------------------------------------------ versions and disagreements


async def _history(exchange: HttpExchange, query: FactHistoryQuery) -> web.StreamResponse:
    """Return a page of a fact's versions."""
    facts = await joined_facts(exchange, query)
    page = await facts.history(exchange.key, after=query.cursor, limit=query.limit)
    return exchange.reply(page.as_value())


async def _disagreements(exchange: HttpExchange, query: DisagreementsQuery) -> web.StreamResponse:
    """Stream disagreements, from a cursor or from now on."""
    token = exchange.request.headers.get("Last-Event-ID") or query.after
    after = None if token is None else await exchange.unfolded(token)
    facts = facts_of(exchange, query)
    feed = await facts.disagreements(after=after, everybody=query.everybody)
    events = EventWriter(exchange)

    async def send_all() -> None:
        found: list[dict[str, Any]] = []
        due_s = 0.0
        while True:
            now_s = asyncio.get_running_loop().time()
            if found or now_s >= due_s:
                cursor = str(feed.cursor)
                await events.send(
                    "disagreements", {"cursor": cursor, "disagreements": found}, cursor
                )
                due_s = now_s + _QUIET_S
            found = [one.as_value() for one in await feed.following()]

    try:
        return await stream_events(exchange, events, send_all())
    finally:
        await feed.close()


# ------------------------------------------------------------------ instructions


async def _instructions(exchange: HttpExchange) -> web.StreamResponse:
    """Return the names of a space's instructions."""
    await exchange.join_context()
    names = await facts_of(exchange).instructions.names()
    return exchange.reply({"names": names})


async def _instruction(exchange: HttpExchange) -> web.StreamResponse:
    """Return the current version of an instruction."""
    await exchange.join_context()
    current = await facts_of(exchange).instructions.require(exchange.key)
    return exchange.reply(asdict(current))


async def _versions(exchange: HttpExchange) -> web.StreamResponse:
    """Return all versions of an instruction."""
    await exchange.join_context()
    versions = await facts_of(exchange).instructions.versions(exchange.key)
    return exchange.reply({"versions": [asdict(one) for one in versions]})


async def _write_instruction(exchange: HttpExchange, body: WriteInstruction) -> web.StreamResponse:
    """Make a text the current version of an instruction."""
    options = exchange.write_options()
    await exchange.join_context()
    instructions = facts_of(exchange, None, options).instructions
    written = await instructions.write(exchange.key, body.text)
    # After a retry, a newer version may be current: return the version that this text has.
    versions = await instructions.versions(exchange.key)
    found = [one for one in versions if one.version == written.version]
    if not found:
        raise ConditionFailed(
            "nothing was written: another write had this Idempotency-Key",
            hint="use a new key for each write, and the same key only for its retries",
        )
    return exchange.reply(asdict(found[-1]))


# ------------------------------------------------------------------ the table

_PATH: Final = "/v1/spaces/{space}/facts"
_INSTRUCTIONS_PATH: Final = "/v1/spaces/{space}/instructions"
_READING: Final[dict[str, Any]] = {"headers": READ_HEADERS, "refusals": _READ_REFUSALS}
_DISAGREEMENTS: Final = """\
Server-Sent Events. `disagreements` holds `{"cursor", "disagreements": [{"kind", "id", "fact"}]}`.
The kind is `opened` for a fact that has become contested, `changed` if its claims have changed,
and `settled` if it is no longer contested. The first event has no disagreements, and its cursor is
the beginning of the feed. The `id` of an event is its cursor: send it as `Last-Event-ID`, to any
node, to continue from there. `problem` says why the feed ended."""
_PAGES: Final = (
    "Newest first. Name a scope, or set `everybody`. A page has fewer than `limit` facts if they "
    "are large. With `as_of`, each page takes as long as all of them."
)
_CHANGING: Final[dict[str, Any]] = {**WRITING, "repeat": _repeat_change}

ROUTES: Final = (
    Route(
        "GET", _PATH, "facts_list", "List facts.", _list, tag="facts", description=_PAGES,
        answer=FactsAnswer, query=FactsQuery, **_READING,
    ),
    Route(
        "POST", _PATH, "facts_add", "Add a fact.", _add, tag="facts",
        description="201 for a new fact, 200 for one that exists or was changed. The same claim by "
        "another author belongs to the same fact, which lists all its authors.",
        answer=RememberedAnswer, body=AddFact, query=ScopesQuery, creates=True, **WRITING,
    ),
    Route(
        "POST", f"{_PATH}/search", "facts_search", "Search facts.", _search, tag="facts",
        description=_PAGES, answer=FactsAnswer, body=SearchFacts, **_READING,
    ),
    Route(
        "GET", f"{_PATH}/conflicts", "facts_conflicts", "List contested facts.", _conflicts,
        tag="facts", description=_PAGES, answer=FactsAnswer, query=ScopedPageQuery, **_READING,
    ),
    Route(
        "GET", f"{_PATH}/drift", "facts_drift", "List facts that follow outdated instructions.",
        _drift, tag="facts", description=_PAGES, answer=FactsAnswer, query=ScopedPageQuery,
        **_READING,
    ),
    Route(
        "GET", f"{_PATH}/count", "facts_count", "Count facts.", _count, tag="facts",
        description="Name a scope, or set `everybody`.",
        answer=FactCountAnswer, query=CountFactsQuery, **_READING,
    ),
    Route(
        "GET", f"{_PATH}/by-key/{{key}}", "facts_get_by_key", "Read the fact with a key.",
        _get_by_key, tag="facts", description="Name the scopes that the fact was added with.",
        answer=FactAnswer, query=ReadFactQuery, **_READING,
    ),
    Route(
        "DELETE", f"{_PATH}/by-key/{{key}}", "facts_delete_by_key", "Delete the fact with a key.",
        _delete_by_key, tag="facts",
        description="Name the scopes that the fact was added with. Concurrent claims survive.",
        answer=RememberedAnswer, query=DeleteFactQuery, **WRITING, in_steps=True,
        repeat=_repeat_delete,
    ),
    Route(
        "GET", f"{_PATH}/{{id}}", "facts_get", "Read a fact.", _get, tag="facts",
        description="With its authors, and all differing claims.",
        answer=FactAnswer, query=ReadFactQuery, **_READING,
    ),
    Route(
        "PATCH", f"{_PATH}/{{id}}", "facts_update", "Change a fact.", _update,
        tag="facts", description="Fields that are not given keep their values. A contested "
        "fact is settled by the change. With `expect`, a 409 contains the newer claims.",
        answer=RememberedAnswer, body=UpdateFact, query=ScopesQuery, **_CHANGING,
    ),
    Route(
        "DELETE", f"{_PATH}/{{id}}", "facts_delete", "Delete a fact.", _delete, tag="facts",
        description="It removes the claims that this node holds; concurrent claims survive.",
        answer=RememberedAnswer, query=DeleteFactQuery, **WRITING, in_steps=True,
        repeat=_repeat_delete,
    ),
    Route(
        "DELETE", _PATH, "facts_delete_all", "Delete the facts of a scope.", _delete_all,
        tag="facts", description="Name a scope, or set `everybody`. Repeat the request with the "
        "`cursor` of the answer until that is null.",
        answer=DeletedFactsAnswer, query=DeleteFactsQuery, **WRITING, in_steps=True,
        repeat=_repeat_delete_all,
    ),
    Route(
        "POST", f"{_PATH}/{{id}}/resolve", "facts_resolve", "Settle a conflict.", _resolve,
        tag="facts", description="Concurrent claims, and concurrent settlements, are a new "
        "conflict.", answer=RememberedAnswer, body=ResolveFact, query=ScopesQuery, **_CHANGING,
    ),
    Route(
        "GET", f"{_PATH}/{{id}}/nearest", "facts_nearest", "List the facts to compare one with.",
        _nearest, tag="facts", description="Earlier facts of the same user, the nearest first.",
        answer=FactsAnswer, query=NearestQuery, **_READING,
    ),
    Route(
        "GET", f"{_PATH}/{{id}}/verdict", "facts_verdict", "Read the verdict on two facts.",
        _verdict, tag="facts", answer=RulingAnswer, query=PairQuery, **_READING,
    ),
    Route(
        "POST", f"{_PATH}/{{id}}/verdict", "facts_relate", "Store a verdict on two facts.", _relate,
        tag="facts", description="It overrules verdicts of equal and lower trust, and ends when "
        "either claim changes.", answer=RememberedAnswer, body=RelateFacts, query=ScopesQuery,
        **_CHANGING,
    ),
    Route(
        "GET", _INSTRUCTIONS_PATH, "instructions_list", "List the instructions of a space.",
        _instructions, tag="instructions", answer=InstructionNames, **_READING,
    ),
    Route(
        "GET", f"{_INSTRUCTIONS_PATH}/{{name}}", "instructions_current", "Read an instruction.",
        _instruction, tag="instructions", answer=InstructionAnswer, **_READING,
    ),
    Route(
        "PUT", f"{_INSTRUCTIONS_PATH}/{{name}}", "instructions_write", "Change an instruction.",
        _write_instruction, tag="instructions", description="The text becomes the current version. "
        "Facts that name an older version have drifted.",
        answer=InstructionAnswer, body=WriteInstruction, **WRITING,
    ),
    Route(
        "GET", f"{_INSTRUCTIONS_PATH}/{{name}}/versions", "instructions_versions",
        "List the versions of an instruction.", _versions, tag="instructions",
        answer=InstructionVersions, **_READING,
    ),
    Route(
        "GET", f"{_PATH}/disagreements", "facts_disagreements", "Stream disagreements.",
        _disagreements, tag="facts", query=DisagreementsQuery, media=EVENT_STREAM,
        headers=("Last-Event-ID",), refusals=PAST_REFUSALS, description=_DISAGREEMENTS,
    ),
    Route(
        "GET", f"{_PATH}/{{id}}/history", "facts_history", "List the versions of a fact.",
        _history, tag="facts", answer=History, query=FactHistoryQuery, headers=READ_HEADERS,
        description="Every version of each part, in the same order on all nodes, also of a deleted "
        "fact. `field` names the part: `claim`, `tag:…`, `metadata:…`, `verdict:…`, `decision`.",
        refusals=READ_REFUSALS | {413},
    ),
)  # fmt: skip
