"""A memory over plain HTTP, as a ``Backend``: a model of a client in another language.

It shares no code with the server but the forms of values. Operations go one by one to the
path of their key, several at once as a transaction; lists are fetched in small pages;
problems are made the errors that their codes name.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, Final, NoReturn
from urllib.parse import quote, urlencode

import aiohttp
import msgpack
from yarl import URL

from crdtmem.api.backend import Backend, NodeTime, TaskReads
from crdtmem.api.facts.search_query import ANY_SCORE, RecallPage, RecallQuery
from crdtmem.api.key_watch import KeyWatch
from crdtmem.api.listing import keys_of
from crdtmem.api.select import Item, Selected
from crdtmem.api.session import MemoryBase
from crdtmem.api.transfer.export import from_json, to_json
from crdtmem.api.versions import KeyHistory
from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes import DATATYPES, DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import Dot
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.streams.event import ORIGINALS, Event, EventsRead
from crdtmem.crdt.table_index import TASK_PREFIX
from crdtmem.crdt.version_vector import Context, Observed
from crdtmem.errors import Closed, CrdtmemError, InvalidValue, error_from_code
from crdtmem.replica.changes import Change, ChangeReader, Lagging, Part
from crdtmem.replica.facts.index import FOUND_AT_MOST, FactPage, FactQuery
from crdtmem.replica.facts.views import Position
from crdtmem.replica.read_results import Conflict, Reading
from crdtmem.replica.select.selection import Query
from crdtmem.replica.subjects.mentions import Mention
from crdtmem.replica.tasks import (
    STATES,
    Awaited,
    TaskPage,
    current_record,
    granted_task,
    is_settled,
    latest_task,
)
from crdtmem.replica.transaction import Committed, Operation, Options, Transaction, WriteOptions
from tests.node.http.http_forms import (
    dot_of,
    entry_of,
    fact_of,
    headers_of,
    hit_of,
    operations_of,
    require_plain,
    results_of,
    version_of,
)
from tests.support.owner import owner_session

_FIELDS: Final[Mapping[str, tuple[str, ...]]] = {
    "register.change": ("names", "value", "base"),
    "set": ("value",),
    "add": ("element",),
    "remove": ("element",),
    "discard": ("element",),
    "append": ("value",),
    "extend": ("values",),
    "transfer": ("amount", "to_replica"),
    **dict.fromkeys(("increment", "decrement", "mint", "burn"), ("amount",)),
    **dict.fromkeys(("consume", "release"), ("amount",)),
    **dict.fromkeys(("enable", "disable", "reset", "clear", "delete"), ()),
    "log.remove": ("dots",),
    "set.update": ("elements",),
    "set_remove_wins.update": ("elements",),
    "document.update": ("update",),
    "map.set": ("path", "value"),
    "map.update": ("values", "path"),
    "map.delete": ("path",),
    "stream.publish": ("value", "kind", "key", "headers", "answers"),
    "stream.commit": ("group", "position"),
    "stream.forget": ("group",),
    "stream.cut": ("before",),
    "stream.set": ("name", "value"),
    "prolong": ("until_us",),
    "fact.write": ("changes",),
    "fact.delete": ("decision",),
}
"""What an operation's arguments are called, in their order."""

_FORM: Final = {"type", "title", "status", "detail", "code", "hint", "state_left"}
_PAGE: Final = 2_000
_KEYS_PER_READ: Final = 500
_MILLION: Final = 1_000_000
_JSON: Final = "application/json"
_MSGPACK: Final = "application/msgpack"


_answered_at: ContextVar[str] = ContextVar("answered_at")
"""The header ``X-Context`` of a task's latest answer."""


def path_of(space: SpaceName, *rest: str) -> str:
    """Return the path of a space, or of something in it."""
    labels = ",".join(quote(label, safe="") for label in space)
    return "/".join(["/v1/spaces", labels, *(quote(name, safe="") for name in rest)])


def error_of(problem: Mapping[str, Any]) -> CrdtmemError:
    """Return the error that a problem was made of."""
    details = {name: value for name, value in problem.items() if name not in _FORM}
    return error_from_code(problem["code"], problem["detail"], problem["hint"], details)


def late_updates(whole: Reading, after: Context | None) -> Reading:
    """Return a reading of a document's entries that a context does not cover.

    ``whole`` is the reading of all entries; their number becomes the value.
    """
    known = Context() if after is None else after
    return Reading(
        len(whole.entries),
        tuple([entry for entry in whole.entries if not known.vector.covers(entry[0])]),
        contested=False,
        resolver="",
        exists=whole.exists,
        vector=whole.context.vector,
    )


class RegisterTaskReads(TaskReads):
    """Reads tasks as plain registers, so a list or count reads all tasks of the space."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    async def oldest_home(self, space: SpaceName) -> int:
        raise AssertionError("no route names the oldest member")

    async def counts(self, space: SpaceName) -> dict[str, int]:
        counts, first_us = Counter[str](), None
        after: str | None = TASK_PREFIX
        while after is not None:
            rows, after = await self.page(space, "", after, _KEYS_PER_READ)
            counts.update(task["state"] for _, task in rows)
            waiting = [key for key, task in rows if task["state"] == "waiting"]
            reads = [self._backend.read(space, REGISTER, key) for key in waiting]
            times = [
                one.physical_us for read in await asyncio.gather(*reads) for one in read.siblings
            ]
            first_us = min(times if first_us is None else [first_us, *times], default=None)
        oldest_us = 0 if first_us is None else max(self._backend.now_us() - first_us, 0)
        # It takes no task for delayed.
        more = {"delayed": 0, "oldest_ms": oldest_us // 1_000}
        return {state: counts[state] for state in STATES} | more

    async def page(self, space: SpaceName, state: str, after: str, limit: int) -> TaskPage:
        keys = await keys_of(
            self._backend, space, REGISTER, prefix=TASK_PREFIX, after=after, limit=_KEYS_PER_READ
        )
        values = await self._backend.get_many(space, keys) if keys else []
        rows: list[tuple[str, Any]] = []
        for key, value in zip(keys, values, strict=True):
            # Some resolvers show a single value as a list.
            task = latest_task(value if type(value) is list else [value])
            if task is not None and state in ("", task["state"]):
                rows.append((key, task))
                if len(rows) == limit:
                    return rows, key
        return rows, keys[-1] if len(keys) == _KEYS_PER_READ else None

    async def settled(self, space: SpaceName, key: str, timeout_ms: int) -> Awaited:
        async with KeyWatch(self._backend, space, key) as watch:
            record = await self._record(space, key)
            # At the time-out the caller gets the record as it is.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_ms / 1_000):
                    while not is_settled(key, record):
                        await watch.changed()
                        record = await self._record(space, key)
        granted = granted_task(key, record)
        return record, await self._record(space, granted) if granted else None

    async def _record(self, space: SpaceName, key: str) -> dict[str, Any] | None:
        read = await self._backend.read(space, REGISTER, key)
        return current_record(key, [entry.value for entry in read.siblings])


class HttpMemory(MemoryBase):
    """A node's memory over HTTP, in JSON or in MessagePack."""

    def __init__(
        self, base: str, *, msgpack: bool = False, key: str = "", status: Any = None
    ) -> None:
        super().__init__(WriteOptions())
        self.base = base
        self.task_reads = RegisterTaskReads(self)
        shown = {"Authorization": f"Bearer {key}"} if key else {}
        self.http = owner_session(headers=shown)
        self._msgpack = msgpack
        self._status: dict[str, Any] = status or {}
        self._cursors: dict[Position, str] = {}

    @classmethod
    async def connect(cls, base: str, *, msgpack: bool = False) -> HttpMemory:
        """Return a memory of a node that answers."""
        memory = cls(base, msgpack=msgpack)
        memory._status = await memory.ask("GET", "/v1/status")
        return memory

    async def close(self) -> None:
        """Close the connections."""
        await self.http.close()

    # ------------------------------------------------------------------ requests

    async def ask(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
        query: Mapping[str, Any] | None = None,
    ) -> Any:
        """Send a request and return the value of its answer; raises what a problem tells."""
        named = {"Accept": _MSGPACK if self._msgpack else _JSON, **(headers or {})}
        data = None
        if body is not None:
            named["Content-Type"] = named["Accept"]
            data = io.BytesIO(self._encode(body if self._msgpack else to_json(body)))
        asked = "&".join(f"{name}={quote(str(value))}" for name, value in (query or {}).items())
        url = URL(f"{self.base}{path}{'?' if asked else ''}{asked}", encoded=True)
        async with self.http.request(method, url, data=data, headers=named) as answer:
            said = self._decode(answer.status, answer.content_type, await answer.read())
            _answered_at.set(answer.headers.get("X-Context", ""))
            return said

    @contextlib.asynccontextmanager
    async def stream(self, path: str) -> AsyncIterator[AsyncIterator[tuple[str, Any, str | None]]]:
        """Yield the events of a stream."""
        async with self.http.get(self.base + path, timeout=_ENDLESS) as answer:
            if answer.status != 200:
                self._decode(answer.status, answer.content_type, await answer.read())
            yield _events_of(answer)

    async def lines(self, path: str) -> list[str]:
        """Return the lines of an answer, as they came."""
        async with self.http.get(self.base + path) as answer:
            if answer.status != 200:
                self._decode(answer.status, answer.content_type, await answer.read())
            assert answer.content_type == "application/x-ndjson"
            return (await answer.text()).splitlines()

    def _encode(self, body: Any) -> bytes:
        require_plain(body)
        try:
            packed: bytes = msgpack.packb(body) if self._msgpack else json.dumps(body).encode()
        except (TypeError, ValueError, OverflowError) as error:
            raise InvalidValue(f"no form carries this: {error}") from error
        return packed

    def _decode(self, status: int, kind: str, data: bytes) -> Any:
        if kind == "application/problem+json":
            problem = json.loads(data)
            assert problem["status"] == status
            raise error_of(from_json(problem))
        assert status in (200, 201), (status, data)
        if kind == _MSGPACK:
            assert self._msgpack
            return msgpack.unpackb(data)
        assert (kind, self._msgpack) == (_JSON, False)
        return from_json(json.loads(data))

    # ------------------------------------------------------------------ Backend

    @property
    def limits(self) -> Limits:
        """The default limits: HTTP does not return those of a node."""
        return Limits()

    @property
    def region(self) -> str:
        """The node's region."""
        return str(self._status["region"])

    @property
    def replica_id(self) -> int:
        """The node's replica id."""
        return int(self._status["replica"], 16)

    def now_us(self) -> int:
        """Return this process's wall-clock time in microseconds."""
        return now_us()

    def draw_number(self) -> int:
        """Return a number of 64 random bits."""
        return secrets.randbits(64)

    async def _commit(self, transaction: Transaction, options: WriteOptions) -> Committed:
        operations = list(operations_of(transaction))
        headers = headers_of(transaction, options)
        if len(operations) == 1:
            (one,) = operations
            path = path_of(one.space, DATATYPES_BY_CODE[one.datatype].name, one.key)
            answer = await self.ask("POST", path, self._body(one), headers=headers)
        else:
            steps = [
                {
                    "space": one.space,
                    "datatype": DATATYPES_BY_CODE[one.datatype].name,
                    "key": one.key,
                    "do": self._body(one),
                }
                for one in operations
            ]
            sent = {"operations": steps}
            answer = await self.ask("POST", "/v1/transactions", sent, headers=headers)
        first = answer["first"]
        return Committed(
            Context.parse(answer["context"]),
            results_of(answer["results"]),
            0 if first is None else dot_of(first),
            answer["count"],
            answer["repeated"],
        )

    def _body(self, operation: Operation) -> dict[str, Any]:
        """Return the request body of an operation."""
        datatype, name = DATATYPES_BY_CODE[operation.datatype].name, operation.name
        arguments = list(operation.arguments)
        body: dict[str, Any] = {"operation": name}
        if (datatype, name) == ("map", "apply"):
            path, member, inner, *rest = arguments
            body |= {"path": path, "datatype": member, "name": inner, "arguments": rest}
        else:
            names = _FIELDS.get(f"{datatype}.{name}", _FIELDS.get(name, ("value", "more")))
            body |= dict(zip(names, arguments, strict=False))
        if "base" in body:
            del body["names"]
        if body.get("headers", "") is None:
            del body["headers"]
        if type(body.get("to_replica")) is int:
            body["to_replica"] = f"{body['to_replica']:016x}"
        if "dots" in body:
            body["dots"] = [dot if type(dot) is str else str(Dot(*dot)) for dot in body["dots"]]
        return {**body, **self._qualified(operation.options, is_change=name == "change")}

    def _qualified(self, options: Options | None, *, is_change: bool = False) -> dict[str, Any]:
        body: dict[str, Any] = {}
        if options is None:
            return body
        if options.observed is not None:
            body["expect" if options.conditional else "observed"] = str(Observed(options.observed))
        if options.ttl_ms is not None:
            body["ttl_ms"] = options.ttl_ms
        elif options.expires_at_us is not None and not (is_change and options.keeps_expiry):
            body["expires_at_us"] = options.expires_at_us
        if options.metadata:
            body["metadata"] = options.metadata
        return body

    async def read(
        self,
        space: SpaceName,
        datatype: int,
        key: str,
        *,
        at_least: Context | None = None,
        as_of: Context | None = None,
        timeout_ms: int = 10_000,
    ) -> Reading:
        """Read one key, as it is or as of a moment."""
        headers = {"X-Timeout-Ms": str(timeout_ms)}
        if at_least is not None:
            headers["X-Context"] = str(at_least)
        path = path_of(space, DATATYPES_BY_CODE[datatype].name, key)
        query = {"siblings": "true", **({} if as_of is None else {"as_of": str(as_of)})}
        said = await self.ask("GET", path, headers=headers, query=query)
        return await self._reading(said)

    async def _reading(self, said: dict[str, Any]) -> Reading:
        """Return an answer that shows siblings as a reading."""
        reading = Reading(
            said["value"],
            tuple([entry_of(sibling) for sibling in said["siblings"]]),
            contested=said["contested"],
            resolver=said["resolver"],
            also=tuple(said["also"]),
            exists=said["exists"],
            unknown_resolver=said["unknown_resolver"],
            vector=Context.parse(_answered_at.get()).vector,
            before=said.get("before"),
        )
        assert str(reading.observed) == said["observed"]
        return reading

    async def read_member(
        self,
        space: SpaceName,
        datatype: int,
        key: str,
        member: Any,
        *,
        at_least: Context | None = None,
        as_of: Context | None = None,
        timeout_ms: int = 10_000,
    ) -> Reading:
        """Read one member of a map or a set, or groups of a stream: HTTP shows their floors."""
        if datatype == DATATYPES["stream"].code:
            whole = await self.read(space, datatype, key, at_least=at_least, timeout_ms=timeout_ms)
            floors, (kind, name, *limit) = (whole.value or {}).get("groups", {}), member
            later = [one for one in sorted(floors) if one > name]
            names = floors.keys() & {name} if kind == "group" else later[: limit[0]]
            groups = [[one, Context.of(floors[one]).vector.flat()] for one in names]
            return Reading(groups, (), contested=False, resolver="", vector=whole.context.vector)
        headers = {"X-Timeout-Ms": str(timeout_ms)}
        if at_least is not None:
            headers["X-Context"] = str(at_least)
        path = path_of(space, DATATYPES_BY_CODE[datatype].name, key)
        query = {"siblings": "true", "member": json.dumps(to_json(member))}
        if datatype == DATATYPES["map"].code and isinstance(member, str):
            query["member"] = json.dumps([member])
        if as_of is not None:
            query["as_of"] = str(as_of)
        said = await self.ask("GET", path, headers=headers, query=query)
        return await self._reading(said)

    async def read_updates(
        self, space: SpaceName, key: str, *, after: Context | None = None, **asked: Any
    ) -> Reading:
        """Read the entries of a document."""
        whole = await self.read(space, DATATYPES["document"].code, key, **asked)
        return late_updates(whole, after)

    async def read_log(
        self,
        space: SpaceName,
        key: str,
        *,
        last: int | None = None,
        before: str | None = None,
        at_least: Context | None = None,
        as_of: Context | None = None,
        timeout_ms: int = 10_000,
    ) -> Reading:
        """Read the last entries of a log, or the last ones before a cursor."""
        headers = {"X-Timeout-Ms": str(timeout_ms)}
        if at_least is not None:
            headers["X-Context"] = str(at_least)
        given = {"last": last, "before": before, "as_of": None if as_of is None else str(as_of)}
        query = {name: value for name, value in given.items() if value is not None}
        path = path_of(space, "log", key)
        said = await self.ask("GET", path, headers=headers, query={"siblings": "true", **query})
        return await self._reading(said)

    async def read_events(
        self,
        space: SpaceName,
        stream: str,
        *,
        after: Context | None = None,
        last: int | None = None,
        key: str = "",
        order: str = "arrival",
        limit: int = 500,
        wait_ms: int = 0,
    ) -> EventsRead:
        """Read the next events of a stream."""
        given = {"after": None if after is None else str(after), "last": last, "key": key or None}
        given |= {"limit": limit, "wait_ms": wait_ms, "order": order.replace(ORIGINALS, "arrival")}
        query = {name: value for name, value in given.items() if value is not None}
        path = path_of(space, "stream", stream, "events")
        said = await self.ask("GET", path, query=query)
        rows = [{**row, "about": tuple(row["about"])} for row in said["events"]]
        events = [Event(**{k: v for k, v in row.items() if k != "time"}) for row in rows]
        return EventsRead(events, Context.parse(said["cursor"]), said["ended"], said["lacking"])

    async def history(
        self,
        space: SpaceName,
        datatype: int,
        key: str,
        *,
        after: str | None = None,
        limit: int = 100,
    ) -> KeyHistory:
        """Return a page of the versions of a key."""
        path = path_of(space, DATATYPES_BY_CODE[datatype].name, key, "history")
        query = {"limit": limit, **({} if after is None else {"cursor": after})}
        said = await self.ask("GET", path, query=query)
        missing = [[int(replica, 16), *span] for replica, *span in said["missing"]]
        return KeyHistory([version_of(row) for row in said["versions"]], said["cursor"], missing)

    async def moment(
        self, *, at_us: int | None = None, region: str | None = None, dot: str | None = None
    ) -> Context:
        """Return the context that a time, in a region, or an event stands for."""
        given = {"at_us": at_us, "region": region, "dot": dot}
        query = {name: value for name, value in given.items() if value is not None}
        return Context.parse((await self.ask("GET", "/v1/moments", query=query))["context"])

    async def _pages(self, path: str, name: str, limit: int, **query: Any) -> list[Any]:
        found: list[Any] = []
        cursor: str | None = None
        while True:
            asked = {**query, "limit": limit, **({} if cursor is None else {"cursor": cursor})}
            page = await self.ask("GET", path, query=asked)
            found += page[name]
            cursor = page["cursor"]
            if cursor is None:
                return found

    async def keys(
        self,
        space: SpaceName,
        datatype: int,
        *,
        prefix: str = "",
        after: str = "",
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[str]:
        """Return the keys of one datatype in a space, sorted."""
        name = DATATYPES_BY_CODE[datatype].name
        if reverse:
            query = {"prefix": prefix, "reverse": "true"}
            rows = await self._pages(path_of(space, "keys"), "keys", 2, **query)
            found = [row["key"] for row in rows if name in row["datatypes"]]
            return [key for key in found if not after or key < after][:limit]
        found = await self._pages(path_of(space, name), "keys", _PAGE)
        return [key for key in found if key > after and key.startswith(prefix)][:limit]

    async def _select(self, query: Query) -> Selected:
        body = {**self._selection(query), "limit": query.limit, "newest": query.newest}
        if query.near is not None:
            body |= {"near": query.near, "metric": query.metric}
        if query.after is not None:
            body["cursor"] = query.after
        if query.resolver:
            body["resolver"] = query.resolver
        said = await self.ask("POST", "/v1/items/select", {**body, "siblings": True})
        items = [
            Item(tuple(row["space"]), row["key"], await self._reading(row), row.get("score"))
            for row in said["items"]
        ]
        return Selected(items, said["cursor"])

    async def _count(self, query: Query) -> int:
        said = await self.ask("POST", "/v1/items/count", self._selection(query))
        return int(said["count"])

    def _selection(self, query: Query) -> dict[str, Any]:
        datatype = DATATYPES_BY_CODE[query.datatype].name
        return {"prefix": query.prefix, "datatype": datatype, "where": dict(query.where)}

    async def get_many(self, space: SpaceName, keys: Sequence[str], **more: Any) -> list[Any]:
        """Return the values of many registers, asked for one by one."""
        code = DATATYPES["register"].code
        return [(await self.read(space, code, key, **more)).value for key in keys]

    async def export(
        self, space: SpaceName | None = None, *, about: str = ""
    ) -> AsyncIterator[dict[str, Any]]:
        """Yield a record per live entry."""
        query = {"space": ",".join(map(quote, space or ())), "about": about}
        asked = urlencode({name: value for name, value in query.items() if value})
        for line in await self.lines(f"/v1/export?{asked}".rstrip("?")):
            yield from_json(json.loads(line))

    async def mentions(self, words: str = "", **asked: Any) -> list[Mention]:
        """Return the entries that concern a person, an author or some words."""
        body = {"words": words, **asked}
        found = (await self.ask("POST", "/v1/mentions", body))["mentions"]
        lists = ("space", "about", "matched")
        return [Mention(**{**row, **{name: tuple(row[name]) for name in lists}}) for row in found]

    async def erase(self, subject: str, *, places: Sequence[Mention] = (), **asked: Any) -> str:
        """Erase the data of a person; return the id of the erasure."""
        named = [
            {"space": list(one.space), "datatype": one.datatype, "key": one.key, "dot": one.dot}
            for one in places
        ]
        body = {"subject": subject, "places": named, **asked}
        identity: str = (await self.ask("POST", "/v1/admin/erase", body))["id"]
        return identity

    async def erasures(self) -> list[dict[str, Any]]:
        """Return the erasures with the progress of each member."""
        listed: list[dict[str, Any]] = (await self.ask("GET", "/v1/admin/erasures"))["erasures"]
        return listed

    async def receipt(self, identity: str, *, subject: str = "") -> dict[str, Any]:
        """Return the signed receipt of an erasure."""
        body = {"id": identity, "subject": subject}
        receipt: dict[str, Any] = await self.ask("POST", "/v1/admin/receipt", body)
        return receipt

    async def conflicts(
        self, space: SpaceName | None = None, *, merged: bool = False, groups: bool = True
    ) -> list[Conflict]:
        """Return the places that hold concurrent values now; HTTP lists no ``merged`` files."""
        query = {} if space is None else {"space": ",".join(quote(label) for label in space)}
        rows = await self._pages(
            "/v1/conflicts", "conflicts", 1, groups=str(groups).lower(), **query
        )
        return [Conflict(**{**row, "space": tuple(row["space"])}) for row in rows]

    async def find_facts(self, space: SpaceName, query: FactQuery) -> FactPage:
        """Return a page of a space's facts, newest first."""
        body = {"where": dict(query.where), "limit": query.limit, **(query.scopes or {})}
        if query.scopes is None:
            body["everybody"] = True
        if query.after is not None:
            body["cursor"] = self._cursors[query.after]
        said = await self.ask("POST", path_of(space, "facts", "search"), body)
        facts = [(fact["id"], fact_of(fact)) for fact in said["facts"]]
        if said["cursor"] is None:
            return FactPage(facts, None)
        # Positions are the node's business: here they only stand for the cursors that it gave.
        after = (0, len(self._cursors))
        self._cursors[after] = said["cursor"]
        return FactPage(facts, after)

    async def recall(self, space: SpaceName, query: RecallQuery) -> RecallPage:
        """Return the facts of a space that answer a question best."""
        body: dict[str, Any] = {
            "question": query.question,
            "where": dict(query.where),
            "count": query.count,
            "min_score": None if query.least == ANY_SCORE else query.least / _MILLION,
            "weights": dict(query.weights),
            "everybody": query.scopes is None,
            **(query.scopes or {}),
        }
        if query.as_of is not None:
            body["as_of"] = str(query.as_of)
        headers = {} if query.at_least is None else {"X-Context": str(query.at_least)}
        said = await self.ask("POST", path_of(space, "facts", "recall"), body, headers=headers)
        context = None if said["context"] is None else Context.parse(said["context"])
        hits = [
            replace(hit, is_trusted_answer=hit.id in said["trusted"])
            for hit in map(hit_of, said["hits"])
        ]
        return RecallPage(hits, context, said["behind"], said["model"])

    async def spaces(self, *, prefix: SpaceName = (), system: bool = False) -> list[SpaceName]:
        """Return the spaces that hold anything, sorted."""
        query = {"system": "true"} if system else {}
        if prefix:
            query["prefix"] = ",".join(quote(label, safe="") for label in prefix)
        said = await self.ask("GET", "/v1/spaces", query=query)
        return [tuple(labels) for labels in said["spaces"]]

    async def usage(self, space: SpaceName) -> dict[str, int | None]:
        """Return how many keys and entries a space holds, each with its quota."""
        usage: dict[str, int | None] = await self.ask("GET", path_of(space, "usage"))
        return usage

    async def written_keys(self, *_: Any) -> tuple[list[Any], None]:
        """Leave it to the feed: HTTP has no route for it, since an undo runs in Python."""
        return [], None

    async def count_facts(self, space: SpaceName, query: FactQuery) -> int:
        total, query = 0, replace(query, after=None, limit=FOUND_AT_MOST)
        while True:
            page = await self.find_facts(space, query)
            total += len(page.facts)
            if page.after is None:
                return total
            query = replace(query, after=page.after)

    async def streams_with_key(self, space: SpaceName, key: str) -> list[str]:
        return await self.keys(space, DATATYPES["stream"].code)

    async def _member_ids(self, space: SpaceName) -> NoReturn:
        raise AssertionError("only a saver asks, which needs a client")

    async def _catch_up(self, space: SpaceName, timeout_ms: int) -> NoReturn:
        raise AssertionError("only a saver asks, which needs a client")

    def _lacks_groups(self, space: SpaceName) -> bool:
        return True  # The routes find a user's places.

    async def _held_spaces(self, names: Sequence[SpaceName]) -> NoReturn:
        raise AssertionError("only a turn asks, which needs a client")

    async def _founding(self, space: SpaceName) -> NoReturn:
        raise AssertionError("only a bridge asks, which needs a client")

    async def _node_time(self, space: SpaceName) -> NodeTime:
        return NodeTime(self.now_us(), self.now_us())

    async def _team_survey(self, space: SpaceName, question: str) -> NoReturn:
        raise AssertionError("teams have routes of their own")

    async def _team_records(self, space: SpaceName, agents: Sequence[Any]) -> NoReturn:
        raise AssertionError("teams have routes of their own")

    async def erasures_digest(self) -> int:
        """Return 0: HTTP has no route for it, since views and subscriptions run in Python."""
        return 0

    async def joined(self) -> Context:
        """Return the node's published context."""
        return Context.parse((await self.ask("GET", "/v1/context"))["context"])

    async def wait_for(self, context: Context, *, timeout_ms: int = 10_000) -> Context:
        """Return once the node has joined ``context``."""
        query = {"at_least": str(context), "timeout_ms": timeout_ms}
        return Context.parse((await self.ask("GET", "/v1/context", query=query))["context"])

    async def changes(
        self,
        space: SpaceName | None = None,
        *,
        after: Context | None = None,
        limit_batches: int = 10_000,
        redacted: bool = False,
        groups: bool = True,
    ) -> HttpFeed:
        """Open a change feed; HTTP has none that goes on across an erasure (``redacted``)."""
        query: dict[str, Any] = {"limit_batches": limit_batches, "groups": str(groups).lower()}
        if space is not None:
            query["space"] = ",".join(quote(label) for label in space)
        headers = {} if after is None else {"Last-Event-ID": str(after)}
        answer = await self.http.get(
            f"{self.base}/v1/changes", params=query, headers=headers, timeout=_ENDLESS
        )
        if answer.status != 200:
            self._decode(answer.status, answer.content_type, await answer.read())
        feed = HttpFeed(answer)
        first = await feed.following()
        assert isinstance(first, Part)
        assert first.cursor is not None
        feed.cursor = first.cursor
        return feed


_ENDLESS: Final = aiohttp.ClientTimeout(total=None)


class HttpFeed(ChangeReader):
    """A change feed out of Server-Sent Events."""

    def __init__(self, answer: aiohttp.ClientResponse) -> None:
        super().__init__(Context())
        self._answer = answer
        self._events = _events_of(answer)

    async def following(self) -> Part | Lagging:
        """Wait for the next event."""
        kind, data, cursor = await anext(self._events)
        if kind == "problem":
            raise error_of(data)
        if kind == "lagging":
            return Lagging(data["lagging"])
        assert cursor == data["cursor"]
        changes = [
            Change(**{**change, "space": tuple(change["space"])}) for change in data["changes"]
        ]
        return Part(None if cursor is None else Context.parse(cursor), changes)

    async def close(self) -> None:
        """End the feed."""
        self._answer.close()


async def _events_of(answer: aiohttp.ClientResponse) -> AsyncIterator[tuple[str, Any, str | None]]:
    """Yield the kind, the data and the id of every event."""
    event: dict[str, str] = {}
    async for raw in answer.content:
        line = raw.decode().removesuffix("\n")
        if line and not line.startswith(":"):
            name, _, value = line.partition(": ")
            event[name] = value
        elif event and not line:
            yield event["event"], from_json(json.loads(event["data"])), event.get("id")
            event = {}
    raise Closed("the stream has ended", hint="open it again")
