"""A request for every verb, the data that it reads, and the fields of its answer to compare."""

from __future__ import annotations

import json
from dataclasses import fields
from pathlib import Path
from typing import Any, Final

from crdtmem.api.backend import NO_ERASURES
from crdtmem.api.facts.search_query import RecallQuery
from crdtmem.api.transfer.export import from_json
from crdtmem.api.versions import Version
from crdtmem.api.wire.queries import encode_fact_query, encode_page, encode_recall_query
from crdtmem.api.wire.selections import encode_query
from crdtmem.api.wire.values import (
    encode_context,
    encode_log_page,
    encode_reading,
    encode_transaction,
    encode_write_options,
)
from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.codec import freeze, thaw
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.streams.event import decode_event
from crdtmem.crdt.version_vector import Context, Observed
from crdtmem.replica.facts.index import FactQuery
from crdtmem.replica.read_results import Conflict
from crdtmem.replica.select.selection import Query
from crdtmem.replica.tasks import new_task
from crdtmem.replica.transaction import Operation, Options, Transaction, WriteOptions
from crdtmem.teams.findings import Findings
from tests.node.http.http_memory import HttpMemory, RegisterTaskReads, path_of
from tests.node.http.verb_asking import Answer, Asked, Case
from tests.support.serving import Served

_REGISTER: Final = DATATYPES["register"].code
_COUNTER: Final = DATATYPES["counter"].code
_MAP: Final = DATATYPES["map"].code
_BUDGET: Final = DATATYPES["bounded_counter"].code
_TEAM: Final = ("team", "notes")
_TASKS: Final = ("team", "tasks")
_SCOUTS: Final = ("teams", "scouts")
_NEVER: Final = Context({77: 1_000})
_STRANGER: Final = 0xFF
_KEY: Final = b"k" * 32
_DOT_AT: Final = [field.name for field in fields(Version)].index("dot")
_ALL_BUCKETS: Final = "", "arrival", tuple(range(32))

_TWO_SHARDS: Final = {
    "version": 2,
    "place": {"": [0, 1]},
    "shard": {number: {"nodes": {"local": f"https://shard-{number}:1"}} for number in "01"},
}


def asks(method: str, path: str, body: Any = None, part: str | None = None, **more: Any) -> Asked:
    """Return a request whose answer is a result, or the named parts."""

    async def ask(http: HttpMemory) -> Answer:
        said = await http.ask(method, path, body, **more)
        return ([], said) if part is None else ([said[part]], len(said[part]))

    return ask


def accepts(path: str, body: Any = None) -> Asked:
    async def ask(http: HttpMemory) -> Answer:
        return [], (await http.ask("POST", path, body))["accepted"]

    return ask


def _commit(*operations: Operation, after: Context | None = None) -> Any:
    transaction = Transaction(author="ada", trust=2)
    transaction.steps += operations
    options = WriteOptions(after=after, timeout_ms=20)
    return encode_write_options(options), encode_transaction(transaction)


_WRITTEN_BY: Final = {"X-Author": "ada", "X-Trust": "2", "X-Timeout-Ms": "20"}


def _writes(datatype: str, key: str, body: Any, **headers: str) -> Asked:
    path = path_of(_TEAM, datatype, key)
    named = {**_WRITTEN_BY, **{name.replace("_", "-"): value for name, value in headers.items()}}

    async def ask(http: HttpMemory) -> Answer:
        said = await http.ask("POST", path, body, headers=named)
        return [], [
            said["context"],
            said["results"],
            said["first"],
            said["count"],
            said["repeated"],
        ]

    return ask


def _reads(datatype: str, key: str, as_of: str = "", **headers: str) -> Asked:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    query = {"as_of": as_of} if as_of else None

    async def ask(http: HttpMemory) -> Answer:
        said = await http.ask("GET", path_of(_TEAM, datatype, key), headers=named, query=query)
        names = ("value", "exists", "contested", "resolver", "also", "unknown_resolver")
        return [], [said[name] for name in names]

    return ask


def _reads_member(key: str, datatype: int, member: Any) -> Asked:
    async def ask(http: HttpMemory) -> Answer:
        return [], encode_reading(await http.read_member(_TEAM, datatype, key, member))

    return ask


def _reads_updates(key: str) -> Asked:
    async def ask(http: HttpMemory) -> Answer:
        return [], encode_reading(await http.read_updates(_TEAM, key))

    return ask


def _reads_end(key: str, **query: Any) -> Asked:
    async def ask(http: HttpMemory) -> Answer:
        return [], encode_log_page(await http.read_log(_TEAM, key, **query))

    return ask


async def _gets(http: HttpMemory) -> Answer:
    reads = [{"space": _TEAM, "key": key} for key in ("city", "nothing")]
    said = await http.ask("POST", "/v1/reads", {"reads": reads})
    return [], [reading["value"] for reading in said["readings"]]


def _selects(query: Query) -> Asked:
    async def ask(http: HttpMemory) -> Answer:
        page = await http._select(query)
        return [], [[(item.space, item.key, [item.value]) for item in page], page.after, None]

    return ask


def _selected(answer: Answer) -> Any:
    """Return the places and values of a page, and its cursor."""
    rows, after, _ = answer[1]
    return [(tuple(space), key, reading[0]) for space, key, reading, *_ in rows], after


def _counts(path: str) -> Asked:
    async def ask(http: HttpMemory) -> Answer:
        return [], [(await http.ask("POST", path, {}))["count"]]

    return ask


def _tells_context(path: str, **query: Any) -> Asked:
    async def ask(http: HttpMemory) -> Answer:
        said = await http.ask("GET", path, query=query)
        return [], Context.parse(said["context"]).vector.flat()

    return ask


def _tells_versions(key: str, **query: Any) -> Asked:
    async def ask(http: HttpMemory) -> Answer:
        said = await http.ask("GET", path_of(_TEAM, "register", key, "history"), query=query)
        return [], [[row["dot"] for row in said["versions"]], said["cursor"], said["missing"]]

    return ask


async def _reads_events(http: HttpMemory) -> Answer:
    said = await http.ask("GET", path_of(_TEAM, "stream", "calls") + "/events", query={"limit": 1})
    events = [[event["value"], event["kind"], event["dot"]] for event in said["events"]]
    return [], [events, Context.parse(said["cursor"]).vector.flat(), said["ended"], said["lacking"]]


def _events(answer: Answer) -> Any:
    """Return the compared fields of a page of events."""
    rows, cursor, ended, _ = answer[1]
    events = [decode_event(*row) for row in rows if type(row[0]) is int]
    return [(one.value, one.kind, one.dot) for one in events] or rows, cursor, ended


async def _begins_a_feed(http: HttpMemory) -> Answer:
    feed = await http.changes(_TEAM)
    await feed.close()
    return [[feed.cursor.vector.flat(), []]], None


async def _finds_keys_of_ann(http: HttpMemory) -> Answer:
    async with await http.changes(_TEAM, after=Context()) as feed:
        keys: dict[Any, None] = {}
        async for one in feed:
            if one.author == "ann":
                keys[one.space, one.key, DATATYPES[one.datatype].code] = None
            if len(keys) == 2:
                break
    return [list(keys)], None


async def _finds_streams_of_run(http: HttpMemory) -> Answer:
    page = await http.ask("GET", path_of(_TEAM, "stream", "calls", "events"))
    return [], ["calls"] if any(event["key"] == "run" for event in page["events"]) else []


async def _names_only_member(http: HttpMemory) -> Answer:
    await http.ask("GET", path_of(_TEAM, "stream", "calls", "events"))
    return [], [http.replica_id]


async def _misses_no_member(http: HttpMemory) -> Answer:
    await http.ask("GET", path_of(_TEAM, "stream", "calls", "events"))
    return [], [[]]


def _is_empty_thread(answer: Answer) -> bool:
    return not any(answer[1][0][3:])


async def _tells_upgrade(http: HttpMemory) -> Answer:
    await http.joined()
    return [], True


async def _tells_time(http: HttpMemory) -> Answer:
    await http.joined()
    return [], [now_us(), now_us()]


def _is_present(answer: Answer) -> Any:
    return [abs(time_us - now_us()) < 60_000_000 for time_us in answer[1]]


async def _tells_founding(http: HttpMemory) -> Answer:
    await http.joined()
    return [], [http.replica_id, 1, now_us()]


def _is_founded(answer: Answer) -> Any:
    _, at_us, date_us = answer[1]
    return 0 < at_us <= date_us


async def _tells_no_erasure(http: HttpMemory) -> Answer:
    await http.joined()
    return [], NO_ERASURES


async def _begins_a_watch(http: HttpMemory) -> Answer:
    async with http.stream("/v1/members/changes") as events:
        kind, data, _ = await anext(events)
        assert kind == "members"
        return [data], None


async def _exports(http: HttpMemory) -> Answer:
    lines = await http.lines("/v1/export?space=team,notes")
    records = [from_json(json.loads(line)) for line in lines]
    return [records], len(records)


def _finds_facts(query: FactQuery) -> Asked:
    async def ask(http: HttpMemory) -> Answer:
        page = await http.find_facts(_TEAM, query)
        return [page.facts], page.after

    return ask


def _facts(answer: Answer) -> Any:
    """Return the compared fields of facts; HTTP omits those that are not set."""
    rows, after = _joined(answer)
    named = ("text", "author", "trust", "dot", "contested", "metadata")
    shown = [(identity, [fact.get(name) for name in named]) for identity, fact in rows]
    return shown, after is None


def _recalls(query: RecallQuery) -> Asked:
    async def ask(http: HttpMemory) -> Answer:
        page = await http.recall(_TEAM, query)
        hits, end = encode_page(page)
        return [hits], end

    return ask


def _hits(answer: Answer) -> Any:
    """Return the compared fields of hits; HTTP omits score parts of zero."""
    rows, (context, behind, model, *_) = _joined(answer)
    found = []
    for identity, dot, score, parts, fact in rows:
        assert sum(parts.values()) == score
        told = {name: part for name, part in parts.items() if part}
        found.append((identity, dot, score, told, fact["text"], fact["authors"]))
    assert found
    return found, context, behind, model


def _joined(answer: Answer) -> Answer:
    """Return an answer with its parts as one list: how it is cut is the face's business."""
    parts, result = answer
    return [item for part in parts for item in part], result


def _lists(answer: Answer) -> list[Any]:
    """Return the items of an answer, whether they came in parts or as the result."""
    items, result = _joined(answer)
    return items or (list(result) if isinstance(result, list | tuple) else [])


def _count(answer: Answer) -> Any:
    """Return the compared field of a commit; context and dots always differ."""
    _, (_, results, first, count, repeated) = answer
    assert first
    return len(results), count, repeated


def _result(answer: Answer) -> Any:
    return answer[1]


def _only(answer: Answer) -> Any:
    """Return the only report of an answer, without its progress."""
    result = answer[1]
    (report,) = result if isinstance(result, list | tuple) else [result]
    assert report["documents"] == 2
    assert report["sound"]
    return report


def _seen(answer: Answer) -> Any:
    """Return the compared fields of a reading; its entries differ in form."""
    return answer[1][:6]


def _seen_end(answer: Answer) -> Any:
    """Return the values of the end of a log, and the cursor of older entries."""
    reading, before = answer[1]
    return reading[0], before


def _versions(answer: Answer) -> Any:
    """Return the dots of a page of versions, and how it ends."""
    rows, cursor, missing = answer[1]
    return [row if isinstance(row, str) else row[_DOT_AT] for row in rows], cursor, missing


def _names(answer: Answer) -> Any:
    return sorted(answer[1])


def _with_parts(answer: Answer) -> Any:
    """Return conflicts as clients decode them: a frame omits a part that is the whole value."""
    rows = [row.values() if isinstance(row, dict) else row for row in _lists(answer)]
    return [Conflict(*[thaw(freeze(field)) for field in row]).as_value() for row in rows]


def _conflicts(answer: Answer) -> Any:
    return [list(row.values()) if isinstance(row, dict) else row for row in _lists(answer)]


def _cases_of_values() -> list[Case]:
    increment = Operation(_TEAM, _COUNTER, "visits", "increment", (3,))
    never = {"X_Context": str(_NEVER), "X_Timeout_Ms": "20"}
    flat = encode_context(_NEVER)
    unmet = Options(observed=Observed().dots, conditional=True)
    at_will = _TEAM, _REGISTER, "city"
    return [
        Case("commit", _commit(increment),
             _writes("counter", "visits", {"operation": "increment", "amount": 3}),
             _count),
        Case("commit", _commit(Operation(_TEAM, _BUDGET, "budget", "consume", (9,))),
             _writes("bounded_counter", "budget", {"operation": "consume", "amount": 9}),
             refused="insufficient_rights"),
        Case("commit", _commit(Operation(*at_will, "set", ("Oslo",), unmet)),
             _writes("register", "city", {
                 "operation": "set", "value": "Oslo", "expect": str(Observed())}),
             refused="condition_failed"),
        Case("commit", _commit(Operation(_TEAM, _REGISTER, "k" * 2_000, "set", (1,))),
             _writes("register", "k" * 2_000, {"operation": "set", "value": 1}),
             refused="limit_exceeded"),
        Case("commit", _commit(Operation(*at_will, "set", (1,)), after=_NEVER),
             _writes("register", "city", {"operation": "set", "value": 1}, **never),
             refused="not_covered"),
        Case("read", (*at_will, None, 0), _reads("register", "city"), _seen),
        Case("read", (_TEAM, _COUNTER, "none", None, 0), _reads("counter", "none"), _seen),
        Case("read", (*at_will, flat, 20), _reads("register", "city", **never), _seen,
             refused="not_covered"),
        Case("read", (*at_will, None, 0, encode_context(Context())),
             _reads("register", "city", as_of=str(Context())), _seen),
        Case("member", (_TEAM, _MAP, "plan", ("city", "name"), None, None, 0),
             _reads_member("plan", _MAP, ("city", "name")), _seen),
        Case("member", (_TEAM, _MAP, "plan", "absent", None, None, 0),
             _reads_member("plan", _MAP, "absent"), _seen),
        Case("updates", (_TEAM, "draft", None, None, 0), _reads_updates("draft"), _seen),
        Case("log", (_TEAM, "journal", 1, None, None, None, 0), _reads_end("journal", last=1),
             _seen_end),
        Case("log", (_TEAM, "journal", 1, "nowhere", None, None, 0),
             _reads_end("journal", last=1, before="nowhere"), refused="invalid_token"),
        Case("events", (_TEAM, "calls", None, None, 1, 0), _reads_events, _events),
        Case("bucket_events", (_TEAM, "calls", None, 1, 0, *_ALL_BUCKETS), _reads_events, _events),
        Case("history", (*at_will, None, 5), _tells_versions("city", limit=5), _versions),
        Case("history", (*at_will, "nowhere", 5), _tells_versions("city", cursor="nowhere"),
             refused="invalid_token"),
        Case("moment", (1 << 62, None, None), _tells_context("/v1/moments", at_us=1 << 62),
             _result),
        Case("moment", (None, None, "nothing"), _tells_context("/v1/moments", dot="nothing"),
             refused="invalid_value"),
        Case("moment", (1, "nowhere", None),
             _tells_context("/v1/moments", at_us=1, region="nowhere"), refused="unknown_name"),
        Case("get", (_TEAM, ("city", "nothing")), _gets, _result),
        Case("keys", (_TEAM, _REGISTER),
             asks("GET", path_of(_TEAM, "register"), part="keys"), _joined),
        Case("select", encode_query(Query(_TEAM, limit=1)), _selects(Query(_TEAM, limit=1)),
             _selected),
        Case("select", encode_query(Query(after="s1.x")), _selects(Query(after="s1.x")),
             refused="invalid_token"),
        Case("count", encode_query(Query()), _counts("/v1/items/count"), lambda said: said[1][0]),
        Case("spaces", (), asks("GET", "/v1/spaces", part="spaces"), _lists),
        Case("usage", (_TEAM,), asks("GET", path_of(_TEAM, "usage")), _result),
        Case("conflicts", (None,), asks("GET", "/v1/conflicts", part="conflicts"), _with_parts),
        Case("context", (), _tells_context("/v1/context"), _result),
        Case("wait", (encode_context(Context()), 10),
             _tells_context("/v1/context", at_least=str(Context())), _result),
        Case("wait", (flat, 20),
             _tells_context("/v1/context", at_least=str(_NEVER), timeout_ms=20),
             refused="not_covered"),
        Case("subscribe", (_TEAM, 100, None), _begins_a_feed),
        Case("member_changes", (), _begins_a_watch),
        Case("export", (_TEAM,), _exports, _joined),
    ]  # fmt: skip


def _cases_of_facts() -> list[Case]:
    everybody = FactQuery(None, {"metadata.raw": b"\x00"}, limit=1)
    unheard = FactQuery({"user": "ada"}, {"unheard": 1})
    asked = RecallQuery("Who was here?", None, weights={"trust": 100})
    misfit = RecallQuery("Who was here?", None, {"unheard": 1})
    return [
        Case("facts", encode_fact_query(_TEAM, everybody), _finds_facts(everybody), _facts),
        Case("facts", encode_fact_query(_TEAM, unheard), _finds_facts(unheard), _facts,
             refused="invalid_value"),
        Case("count_facts", encode_fact_query(_TEAM, FactQuery(None)),
             asks("GET", path_of(_TEAM, "facts", "count"), query={"everybody": True}),
             lambda said: said[1]["count"] if type(said[1]) is dict else said[1]),
        Case("recall", encode_recall_query(_TEAM, asked, 1_000), _recalls(asked), _hits),
        Case("recall", encode_recall_query(_TEAM, misfit, 1_000), _recalls(misfit),
             refused="invalid_value"),
        Case("index", (None, "status"), asks("GET", "/v1/index", part="indexes"), _lists),
        Case("index", (_TEAM, "status"), asks("GET", path_of(_TEAM, "index"), part="indexes"),
             _lists),
        Case("index", (_TEAM, "verify"), asks("POST", path_of(_TEAM, "index", "verify")), _only),
        Case("index", (_TEAM, "repair"),
             asks("POST", path_of(_TEAM, "index", "verify"), {"repair": True}), _only),
        Case("index", (_TEAM, "rebuild"), asks("POST", path_of(_TEAM, "index", "rebuild")), _only),
    ]  # fmt: skip


def _cases_of_nodes(folder: Path) -> list[Case]:
    return [
        Case("status", (), asks("GET", "/v1/status"), _names),
        Case("status", (True,), asks("GET", "/v1/status?brief=true"), _names),
        Case("health", (), asks("GET", "/v1/health"), _names),
        Case("members", (), asks("GET", "/v1/members", part="members"), _lists),
        Case("links", (), asks("GET", "/v1/links", part="links"), _lists),
        Case("peers", (), asks("GET", "/v1/peers", part="peers"), _lists),
        Case("keyring", (), asks("GET", "/v1/admin/keyring"), _result),
        Case("rotate", ("install", _KEY, 10_000),
             asks("POST", "/v1/admin/keyring/install", {"key": _KEY}), _result),
        Case("rotate", ("use", 7, 10_000),
             asks("POST", "/v1/admin/keyring/use", {"key": "00000007"}),
             refused="condition_failed"),
        Case("rotate", ("remove", 7, 10_000),
             asks("POST", "/v1/admin/keyring/remove", {"key": "00000007"}),
             refused="condition_failed"),
        Case("rotate", ("revoke", 7, 10_000),
             asks("POST", "/v1/admin/keyring/revoke", {"key": "00000007"}),
             refused="condition_failed"),
        Case("exclude", (_STRANGER, 10_000),
             asks("POST", "/v1/admin/exclude", {"replica": "ff".zfill(16)}),
             refused="unknown_name"),
        Case("checkpoint", (), asks("POST", "/v1/admin/checkpoint"), _names),
        Case("verify", (True,), asks("POST", "/v1/admin/verify", {"deep": True}), _result),
        Case("backup", ("copy.db",), asks("POST", "/v1/admin/backup", {"path": "copy.db"}),
             refused="invalid_value"),
        Case("backup", (str(folder),), asks("POST", "/v1/admin/backup", {"path": str(folder)}),
             refused="invalid_value"),
        Case("rescue_list", (), asks("GET", "/v1/admin/rescue", part="writes"), _lists),
        Case("rescue", (None,), asks("POST", "/v1/admin/rescue"), _result),
        Case("rescue", (("0000000000000001:1",),),
             asks("POST", "/v1/admin/rescue", {"dots": ["0000000000000001:1"]}), _result,
             refused="invalid_value"),
        Case("move_facts", (_TEAM, True),
             asks("POST", "/v1/admin/move-facts", {"space": list(_TEAM), "dry_run": True}),
             _result),
        Case("regions", ("",), asks("GET", "/v1/admin/regions"), _result),
        Case("stranded", (), asks("GET", "/v1/admin/stranded"), _result),
        Case("reclaim", (0, ("shop",), "tokens", _STRANGER, 100),
             asks("POST", "/v1/admin/reclaim",
                   {"spent": 0, "space": ["shop"], "key": "tokens", "replica": "ff".zfill(16)}),
             _result),
        Case("reclaim", (None, None, "", None, 100),
             asks("POST", "/v1/admin/reclaim", {"spent": None}), _result),
        Case("evict", (_STRANGER, False),
             accepts("/v1/admin/evict", {"replica": "ff".zfill(16)}),
             refused="unknown_name"),
        Case("api_keys", (), asks("GET", "/v1/admin/keys", part="keys"), _lists),
        Case("create_api_key", ({"name": "bot", "author": "bot"},),
             asks("POST", "/v1/admin/keys", {"name": "bot", "author": "bot"}), _names),
        Case("revoke_api_key", ("unheard",),
             asks("POST", "/v1/admin/keys/revoke", {"id": "unheard"}), refused="unknown_name"),
        Case("audit", (1,), asks("GET", "/v1/admin/audit?limit=1", part="records"),
             # A record gets its ``result`` after the request was answered.
             lambda answer: [sorted({*record} - {"result"}) for record in _lists(answer)]),
        Case("invite", (("home.example.org:7420",), 60_000),
             asks("POST", "/v1/admin/invite",
                   {"addresses": ["home.example.org:7420"], "valid_ms": 60_000}), _names),
        Case("rejoin", (), accepts("/v1/admin/rejoin"),
             refused="condition_failed"),
        Case("retire", (False, 10), asks("POST", "/v1/admin/retire", {"timeout_ms": 10}),
             refused="condition_failed"),
        Case("leave", (False, 10), asks("POST", "/v1/admin/leave", {"timeout_ms": 10}),
             refused="condition_failed"),
    ]  # fmt: skip


def _cases_of_subjects() -> list[Case]:
    return [
        Case("mentions", (None, "", "", "oslo", 0, ()),
             asks("POST", "/v1/mentions", {"words": "oslo"}, part="mentions"), _conflicts),
        Case("mentions", (None, "", "", "", 0, ()), asks("POST", "/v1/mentions", {}),
             refused="invalid_value"),
        Case("written_keys", (_TEAM, "ann", 0, (), 10), _finds_keys_of_ann, _lists),
        Case("streams_with_key", (_TEAM, "run"), _finds_streams_of_run, _result),
        Case("member_ids", (_TEAM,), _names_only_member, _result),
        Case("catch_up", (_TEAM, 1_000), _misses_no_member, lambda answer: [*answer[1][0]]),
        Case("is_upgraded", (_TEAM,), _tells_upgrade, _result),
        Case("founding", (_TEAM,), _tells_founding, _is_founded),
        Case("time", (_TEAM,), _tells_time, _is_present),
        Case("erasures_digest", (), _tells_no_erasure, _result),
        Case("shards", (0,), None),
        Case("hand_over", (_TWO_SHARDS, 1, "heir"), None, refused="not_covered"),
        Case("shard_records", (1, (0,) * 64), None, refused="not_covered"),
        Case("release", (2,), None, refused="not_covered"),
        Case("check_erasure", ("nobody",), None),
        Case("erasure_sources", ("nobody", (), ()), None),
        Case("erasures", (), asks("GET", "/v1/admin/erasures", part="erasures"), _lists),
        Case("receipt", ("none", ""), asks("POST", "/v1/admin/receipt", {"id": "none"}),
             refused="unknown_name"),
        Case("erase", ("", "asked", "", (), False, ()),
             asks("POST", "/v1/admin/erase", {"subject": "", "reason": "asked"}),
             refused="invalid_value"),
    ]  # fmt: skip


def _by_registers(read: str, *given: Any) -> Asked:
    """Return a read of tasks that is computed from plain registers."""

    async def ask(http: HttpMemory) -> Answer:
        return [], [await getattr(RegisterTaskReads(http), read)(_TASKS, *given)]

    return ask


async def _tells_its_replica(http: HttpMemory) -> Answer:
    """Read the tasks, which needs the same rights, and name the only member as their home."""
    await RegisterTaskReads(http).counts(_TASKS)
    return [], [http.replica_id]


def _without_context(answer: Answer) -> Any:
    return answer[1][0]


def _cases_of_tasks() -> list[Case]:
    return [
        Case("tasks", (_TASKS, "done", "", 5), _by_registers("page", "done", "", 5),
             _without_context),
        Case("task_counts", (_TASKS,), _by_registers("counts"), _without_context),
        Case("turn", (_TEAM, ({"user": b"alice"}, None, False, (), ("k",), ()), None), None,
             _without_context),
        Case("thread", (("team", "threads", "t", "-"), ""), None, _is_empty_thread),
        Case("briefing", (_TEAM, ({"user": b"alice"}, "k", (), "")), None, _without_context),
        Case("review", (_TEAM, ({"user": b"alice"}, "alice", (), ("k",), ("k",))), None,
             _without_context),
        Case("task_home", (_TASKS,), _tells_its_replica, _without_context),
        Case("await_task", (_TASKS, "task/1", 10), _by_registers("settled", "task/1", 10),
             _without_context),
    ]  # fmt: skip


def _cases_of_teams() -> list[Case]:
    def topics(answer: Answer) -> list[str]:
        said = answer[1]
        return [*said["topics"]] if type(said) is dict else [row[0] for row in said[0][2]]

    def records(answer: Answer) -> list[tuple[str, int]]:
        if type(answer[1]) is dict:
            return [(one["author"], one["agreed"]) for one in answer[1]["records"]]
        return [(row[0], row[2]) for part in answer[0] for row in part]

    return [
        Case(
            "team_survey",
            (_SCOUTS, ""),
            asks("GET", path_of(_SCOUTS, "findings", "prompt")),
            topics,
        ),
        Case(
            "team_records",
            (_SCOUTS, ()),
            asks("GET", path_of(_SCOUTS, "findings", "records")),
            records,
        ),
    ]


def _cases_of_console() -> list[Case]:
    return [
        Case("contents", (_TEAM,), None),
        Case("fact_scopes", (_TEAM, 100), None),
        Case("stream_attributes", (_TEAM, "run", ("content",), True), None),
        Case("queues", (_TEAM,), None),
        Case("activity", (_TEAM, 0, 0), None, lambda answer: sorted(answer[1])),
        Case("load", (), None, lambda answer: {len(sample) for sample in answer[1]} <= {5}),
        Case("record", ("settle", "space team", "done"), None),
    ]


def all_cases(folder: Path) -> list[Case]:
    """Return a case of every verb but ``stop``, most of them for the space ``TEAM``."""
    return [
        *_cases_of_values(),
        *_cases_of_facts(),
        *_cases_of_nodes(folder),
        *_cases_of_subjects(),
        *_cases_of_tasks(),
        *_cases_of_teams(),
        *_cases_of_console(),
    ]


async def prepare(served: Served) -> None:
    """Write the data that the cases read."""
    memory = served.node.memory
    await memory.space(*_TEAM).put("city", "Rome")
    await memory.space(*_TASKS).put("task/1", new_task("mow", 1) | {"state": "done"})
    await memory.space(*_TEAM).log("journal").extend(["a", "b"])
    for number in range(2):
        await memory.space(*_TEAM).stream("calls").publish({"n": number}, kind="call", key="run")
    await memory.space(*_TEAM).document("draft").update(b"\x00\x00")
    await memory.space(*_TEAM).map("plan").set(["city", "name"], "Rome")
    for author in ("ann", "bob"):
        await Findings(memory, "scouts", author).share(author, topic="guide")
        named = memory.session(author=author).space(*_TEAM).register("contested")
        await named.set({"by": author.encode()}, observed=Observed())
        facts = memory.session(author=author, trust=2).space(*_TEAM).facts
        await facts.add(f"{author} was here", metadata={"raw": b"\x00"})
