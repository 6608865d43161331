"""What each role may do, by route and verb: ``python -m tests.node.access.rights_table`` prints it.

The rows are the node's own tables of routes and verbs. Every route is requested with a key of each
role: in the space of the key, in a foreign space, and with a key for all spaces. Bodies are made
from the route's own models. Verbs that would end or change the node are replaced by one that only
refuses, after the check of the key.
"""

from __future__ import annotations

import asyncio
import io
import json
import re
import sys
import tempfile
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from pydantic import TypeAdapter
from yarl import URL

from crdtmem.client.client import Client, connect
from crdtmem.crdt.facts.user_groups import group_of
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import ConditionFailed, CrdtmemError, Forbidden
from crdtmem.node.access.grant import Role
from crdtmem.node.http.routing import Route
from tests.node.http.verb_asking import Case, by_client
from tests.node.http.verb_cases import all_cases, prepare
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, serving

COLUMNS: Final = ("own space", "foreign space", "key for all spaces")

DURABLE: Final = "answers/7"
"""The durable stream that requests name."""

_UNCLEAR: Final = (400, 401, 405, 415, 500)
"""Statuses of a request that was refused before its key was checked, or that failed."""

_STUBBED: Final = (
    "backup", "checkpoint", "evict", "exclude", "leave", "rejoin", "rescue", "rotate", "stop",
    "retire",
    "verify",
)  # fmt: skip
_PLACE: Final = {"space": ["{space}"], "key": "k"}
_PUT: Final = {**_PLACE, "datatype": "register", "do": {"operation": "set", "value": 1}}
_UNDO: Final = {"author": "eve", "since": 0, "space": ["{space}"]}
_EVERYBODY: Final = {"everybody": True}
_BODIES: Final[dict[str, Any]] = {
    "transact": {"operations": [_PUT]},
    "read_many": {"reads": [_PLACE]},
    "mem0_add": {"messages": [{"content": "The office is closed"}], "user_id": "ada"},
    "mem0_find": {"user_id": "ada"},
    "mem0_search": {"query": "office", "user_id": "ada"},
    "mem0_update": {"text": "The office is open"},
    "mem0_update_many": {"memories": [{"memory_id": "{id}", "text": "The office is open"}]},
    "mem0_feedback": {"memory_id": "{id}", "feedback": "POSITIVE"},
    "mem0_delete_many": {"memories": [{"memory_id": "{id}"}]},
    "select_items": {"prefix": ["{space}"]},
    "count_items": {"prefix": ["{space}"]},
    "facts_add": {"text": "The office is closed"},
    "facts_update": {"text": "The office is open"},
    "facts_resolve": {"text": "The office is open"},
    "settle_conflict": {"key": "k", "dots": [f"{'0' * 16}:1"], "side": "eve"},
    "facts_search": _EVERYBODY,
    "facts_recall": {"question": "office", **_EVERYBODY},
    "files_write": {"content": "The office is closed"},
    "undo": _UNDO,
    "preview_undo": _UNDO,
    "find_mentions": {"about": "alice"},
    "facts_prompt": {"messages": "office", "user": "ann"},
    "facts_assemble": {"question": "office", "budget_tokens": 100, **_EVERYBODY},
    "change_document": {"operation": "update", "update": {"$bytes": "AAA="}},
    "change_fact": {"operation": "write", "changes": {"tags": {"office": True}}},
    "groups_fail": {"batch": "0", "dot": f"{'0' * 16}:1", "error": "failed"},
    "evict": {"replica": "0" * 16},
    "exclude": {"replica": "0" * 16},
    "erase_on_page": {"name": "alice", "repeated": "alice", "previewed": "0", "reason": "asked"},
    "settle_on_page": {"text": "The office is open", "observed": str(Observed()), "once": "1"},
    "correct_on_page": {"text": "The office is open", "observed": str(Observed()), "once": "1"},
    "accept_fork_on_page": {"observed": str(Observed()), "once": "1"},
    "settle_value_on_page": {"written": "1", "observed": str(Observed()), "once": "1"},
}
"""Bodies that a small value of each field does not make; the others are made from the models."""

_QUERIES: Final = {
    **dict.fromkeys(
        ("facts_list", "facts_conflicts", "facts_drift", "facts_count", "facts_delete_all",
         "facts_disagreements"),
        "everybody=true",
    ),
    "findings_topic": "topic=k",
    "facts_verdict": "other=" + "1" * 26,
    **dict.fromkeys(("page_of_reclaim", "reclaim_on_page"), "key=k"),
    **dict.fromkeys(("page_of_erasure", "page_of_a_user"), "name=alice"),
    "page_of_revocation": "id=0",
    "find_moment": "at_us=1",
    "mem0_delete_all": "user_id=ada",
}  # fmt: skip


class Row(NamedTuple):
    """A route or verb, and per column the initials of the roles that may use it."""

    name: str
    cells: tuple[str, str, str]


def _sample(schema: dict[str, Any], definitions: dict[str, Any]) -> Any:
    """Return a small value that fits a JSON schema of pydantic."""
    if "$ref" in schema:
        return _sample(definitions[schema["$ref"].rpartition("/")[2]], definitions)
    for choice in ("oneOf", "anyOf"):
        if choice in schema:
            return _sample(schema[choice][0], definitions)
    if "const" in schema:
        return schema["const"]
    if "enum" in schema:
        return schema["enum"][0]
    kind = schema.get("type")
    if kind == "object":
        fields = schema.get("properties", {})
        return {name: _sample(fields[name], definitions) for name in schema.get("required", ())}
    if kind == "array":
        return [_sample(schema["items"], definitions)] * schema.get("minItems", 0)
    plain = {"string": "0" * max(8, schema.get("minLength", 0)), "boolean": True, "null": None}
    return plain.get(kind or "", schema.get("minimum", 1))


@cache
def _body_of(name: str, reader: TypeAdapter[Any]) -> Any:
    if name in _BODIES:
        return _BODIES[name]
    schema = reader.json_schema()
    return _sample(schema, schema.get("$defs", {}))


def _named(value: Any, names: dict[str, str]) -> Any:
    """Return a body with names in place of ``{space}`` and ``{id}``."""
    if isinstance(value, dict):
        return {name: _named(part, names) for name, part in value.items()}
    if isinstance(value, list):
        return [_named(part, names) for part in value]
    return names.get(value, value) if isinstance(value, str) else value


class Sample(NamedTuple):
    """A request that a route accepts; the target is as it goes over the wire."""

    method: str
    target: str
    headers: dict[str, str]
    data: bytes | None

    def send(self, served: Served, headers: dict[str, str]) -> Any:
        """Send the request with further headers; use ``async with``."""
        url = URL(served.base + self.target, encoded=True)
        data = None if self.data is None else io.BytesIO(self.data)
        return served.session.request(
            self.method, url, data=data, headers=self.headers | headers, allow_redirects=False
        )


def sample_of(served: Served, route: Route, space: str, fact: str = "0" * 26) -> Sample:
    """Return a request of a route, made from its declaration."""
    names = {"{space}": space, "{id}": fact, "{type}": "user", "{path...}": DURABLE}
    path = re.sub(r"\{.*?\}", lambda found: names.get(found[0], "k"), route.path)
    headers, data = {"Accept": "application/json"}, None
    if route.takes_bytes:
        headers["Content-Type"], data = "application/json", "[1]"
    if route.reader is not None:
        body = _body_of(route.name, route.reader)
        if route.is_form:
            headers["Origin"] = served.base
            data, kind = urlencode(body), "application/x-www-form-urlencoded"
        else:
            data, kind = json.dumps(_named(body, names)), "application/json"
        headers["Content-Type"] = kind
    target = f"{path}?{_QUERIES.get(route.name, '')}".rstrip("?")
    return Sample(route.method, target, headers, None if data is None else data.encode())


async def _status(served: Served, sample: Sample, made: Any) -> tuple[int, str]:
    """Send a request with a key; return the status, and the text of a refusal."""
    async with sample.send(served, bearer(made)) as answer:
        return answer.status, await answer.text() if answer.status >= 400 else ""


async def _keys(served: Served, *spaces: str) -> dict[str, Any]:
    """Return a new key of each role, by the initial of the role."""
    async with await connect(served.node.readiness()["control"]) as owner:
        return {role.label[0]: await make_key(owner, role.label, *spaces) for role in Role}


async def provide(served: Served, route: Route, space: str) -> str:
    """Write what the request of a route names; return the id of its fact."""
    home = served.node.memory.space(space if "{space}" in route.path else "mem0")
    if route.tag == "blob":
        await home.blob("k").write(b"The office is closed")
    elif route.tag == "durable streams":
        await served.ask("PUT", f"/streams/{space}/{DURABLE}", [])
    elif route.path.startswith("/mem0-spread"):
        group = group_of(home.name, "ada")
        facts = served.node.memory.space(*group).facts.of(user="ada")
        return f"{group[-1]}.{(await facts.add('The office is closed', key='k')).id}"
    elif route.tag in ("facts", "mem0", "pages"):
        facts = home.facts.of(user="ada") if route.tag == "mem0" else home.facts
        return (await facts.add("The office is closed", key="k")).id
    return "0" * 26


async def rows_of_routes(served: Served) -> tuple[list[Row], list[str]]:
    """Return a row per route, and the requests that did not get as far as the check of the key."""
    node = served.node

    def refuse(*_: Any) -> None:
        raise ConditionFailed("this node only checks keys")

    stubbed = dict.fromkeys(_STUBBED, refuse)
    node.gate.serve({**node.service.handlers, **stubbed}, node.service.quick)
    for space in ("own", "foreign"):
        await node.memory.space(space).put("k", "0")
    own, everywhere = await _keys(served, "own"), await _keys(served)
    rows: list[Row] = []
    unclear: dict[str, None] = {}
    for route in served.face.router.routes:
        if route.name == "socket":
            # It carries verbs, which have a table of their own.
            continue
        cells = []
        for space, keys in (("own", own), ("foreign", own), ("own", everywhere)):
            allowed = ""
            # The row before may have deleted it, and what does not exist is refused to no role.
            sample = sample_of(served, route, space, await provide(served, route, space))
            for role, made in keys.items():
                status, said = await _status(served, sample, made)
                allowed += "-" if status == 403 else role
                if status in _UNCLEAR:
                    unclear[f"{route.name}: {status} {said}"] = None
            cells.append(allowed)
        rows.append(Row(f"{route.method} {route.path}", (cells[0], cells[1], cells[2])))
    return rows, list(unclear)


async def _is_allowed(client: Client, case: Case) -> bool:
    try:
        await by_client(client, case)
    except Forbidden:
        return False
    except CrdtmemError:
        # Refused for another reason, after the check of the key.
        return True
    return True


async def rows_of_verbs(served: Served, folder: Path) -> list[Row]:
    """Return a row per verb; verbs whose rights depend on the request have several."""
    await prepare(served)
    owners = [await _keys(served, *spaces) for spaces in (("team",), ("elsewhere",), ())]
    allowed: dict[tuple[str, int], list[str]] = {}
    cases = all_cases(folder)
    for keys in owners:
        by_case = [""] * len(cases)
        for initial, made in keys.items():
            async with await connect(served.base, key=made["key"]) as client:
                for number, case in enumerate(cases):
                    by_case[number] += initial if await _is_allowed(client, case) else "-"
        for number, cell in enumerate(by_case):
            allowed.setdefault((cases[number].verb, number), []).append(cell)
    rows = {
        Row(verb, (own, foreign, every)) for (verb, _), (own, foreign, every) in allowed.items()
    }
    order = {case.verb: number for number, case in enumerate(cases)}
    return sorted(rows, key=lambda row: (order[row.name], row))


def _print(rows: list[Row], what: str) -> None:
    width = max(len(row.name) for row in rows)
    lines = [f"{what:<{width}}  {'  '.join(COLUMNS)}"]
    for row in rows:
        cells = [f"{cell:<{len(column)}}" for cell, column in zip(row.cells, COLUMNS, strict=True)]
        lines.append(f"{row.name:<{width}}  {'  '.join(cells)}")
    sys.stdout.write("\n".join(lines) + "\n\n")


async def main() -> None:
    """Print both tables: ``r``, ``w`` and ``a`` are the roles read, write and admin."""
    for what in ("route", "verb"):
        with tempfile.TemporaryDirectory() as folder:
            settings = {"store": f"sqlite:///{folder}/store.db", "mesh__plain_text": False}
            async with serving(Path(folder), **settings) as served:
                if what == "verb":
                    rows = await rows_of_verbs(served, Path(folder))
                else:
                    rows, _ = await rows_of_routes(served)
                _print(rows, what)


if __name__ == "__main__":
    asyncio.run(main())
