"""The HTTP door. Calls with a route of their own use that; the rest use ``HttpMemory``."""

from __future__ import annotations

import dataclasses
import json
from typing import Any
from urllib.parse import quote

from crdtmem.api.wire.verbs import VERBS
from crdtmem.crdt.policy import Policy
from crdtmem.errors import UnknownName
from crdtmem.node.http.models.views import VIEWS
from tests.node.http.http_memory import HttpMemory, error_of, path_of
from tests.product_model.answers import as_json
from tests.product_model.calls import Call, NotOffered, links_of
from tests.product_model.cluster import PATIENCE_MS, Cluster
from tests.product_model.doors.base import Answer, Parts, Translations, in_json, parts_of
from tests.product_model.doors.python import AsyncDoor

ROUTES = Translations()
_ONLY_IN_PYTHON = {"conflict", "call", "events", "disagreements", "work", "done_and_claim"}


class Http(AsyncDoor):
    name = "http"

    async def open(self) -> HttpMemory:
        own = self.node.memory
        identity = {"region": own.region, "replica": f"{own.replica_id:016x}"}
        return HttpMemory(self.http, key=self.key or "", status=identity)

    def __init__(self, cluster: Cluster, region: str, key: str | None) -> None:
        super().__init__(cluster, region, key)
        self.memory = cluster.run(self.open)

    def answer(self, call: Call) -> Answer:
        if (parts := parts_of(call)).name == "files.as_of().read":
            # Lists of keys leave out the records of files, so only their own route finds them.
            *_, (_, (moment,), _), (_, (path,), _) = links_of(call)
            return in_json(
                self.send(parts, "GET", f"files/{quote(path, safe='')}", as_of=str(moment))[
                    "content"
                ]
            )
        try:
            return ROUTES.answer(self, call)
        except NotOffered:
            # A client in another language has no routes for these.
            if (names := {link.name for link in links_of(call)}) & _ONLY_IN_PYTHON:
                raise
            # Python's code would write these by key, and only the routes of facts find a group.
            if self.cluster.has_groups and names & {"decided_by", "judge"}:
                raise
        return super().answer(call)

    def send(self, parts: Parts, method: str, path: str, body: Any = None, **query: Any) -> Any:
        """Send a request to a path below the space of a call, in the name of its session."""
        query = {name: _text(value) for name, value in query.items() if value is not None}
        url = f"{path_of(parts.space)}/{path}" if parts.space else f"/v1/{path}"
        headers = {**_headers(parts), "X-Timeout-Ms": str(PATIENCE_MS)}
        return self.cluster.run(
            lambda: self.memory.ask(method, url, body, headers=headers, query=query)
        )

    def send_bytes(self, parts: Parts, method: str, data: bytes | None = None) -> bytes:
        """Send a request about a blob, and return the body of its answer."""

        async def send() -> bytes:
            url = self.http + path_of(parts.space, "blob", parts.key)
            request = self.memory.http.request(method, url, data=data, headers=headers)
            async with request as answer:
                if not answer.ok:
                    raise error_of(await answer.json(content_type=None))
                return await answer.read()

        headers = {**_headers(parts), "Content-Type": "application/octet-stream"}
        return self.cluster.run(send)


def _headers(parts: Parts) -> dict[str, str]:
    given = {name: value for name, value in parts.by.items() if value != ()}
    return {f"X-{name.title()}": quote(str(value)) for name, value in given.items()}


def _text(value: Any) -> str:
    return json.dumps(value) if type(value) in (bool, dict) else str(value)


def _said(said: dict[str, Any]) -> dict[str, Any]:
    return {name: str(value) if name == "as_of" else value for name, value in said.items()}


# ------------------------------------------------------------------ facts


@ROUTES.of("facts.add")
def _add(door, parts, text, **said):
    return in_json(door.send(parts, "POST", "facts", {"text": text, **said}, **parts.scopes))


@ROUTES.of("facts.set")
def _set(door, parts, subject, predicate, value, **said):
    body = {"subject": subject, "predicate": predicate, "object": value, "only": True, **said}
    return in_json(door.send(parts, "POST", "facts", body, **parts.scopes))


@ROUTES.of("facts.update")
def _update(door, parts, fact_id, **said):
    return in_json(door.send(parts, "PATCH", f"facts/{fact_id}", said, **parts.scopes))


@ROUTES.of("facts.resolve")
def _resolve(door, parts, fact_id, **said):
    return in_json(door.send(parts, "POST", f"facts/{fact_id}/resolve", said, **parts.scopes))


@ROUTES.of("facts.relate")
def _relate(door, parts, fact_id, relation, other):
    body = {"relation": relation, "other": other}
    return in_json(door.send(parts, "POST", f"facts/{fact_id}/verdict", body, **parts.scopes))


@ROUTES.of("facts.verdict")
def _verdict(door, parts, fact_id, other):
    found = door.send(parts, "GET", f"facts/{fact_id}/verdict", other=other, **parts.scopes)
    return in_json(found["verdict"])


@ROUTES.of("facts.nearest")
def _nearest(door, parts, fact_id, count):
    found = door.send(parts, "GET", f"facts/{fact_id}/nearest", count=count, **parts.scopes)
    return in_json(found["facts"])


@ROUTES.of("facts.conflicts_page")
def _conflicts_page(door, parts):
    found = door.send(parts, "GET", "facts/conflicts", **parts.scopes)
    return in_json(found["facts"], lambda page: page.facts)


@ROUTES.of("facts.delete")
def _delete(door, parts, fact_id):
    return in_json(door.send(parts, "DELETE", f"facts/{fact_id}", **parts.scopes))


@ROUTES.of("facts.delete_all")
def _delete_all(door, parts, where=None):
    return in_json(door.send(parts, "DELETE", "facts", where=where, **parts.scopes))


@ROUTES.of("facts.get")
def _get(door, parts, fact_id, as_of=None):
    try:
        return in_json(door.send(parts, "GET", f"facts/{fact_id}", as_of=as_of, **parts.scopes))
    except UnknownName:
        return in_json(None)


@ROUTES.of("facts.get_all", "facts.search")
def _list(door, parts, query=None, *, where=None, limit=100, everybody=None):
    asked = {"query": query, "where": where, "limit": limit, "everybody": everybody}
    page = door.send(parts, "GET", "facts", **asked, **parts.scopes)
    found = page["facts"], page["cursor"] is None
    return in_json(list(found), lambda page: (page.facts, page.after is None))


@ROUTES.of("facts.as_of")
def _as_of(door, parts, moment):
    return in_json(door.send(parts, "GET", "facts", as_of=moment, **parts.scopes)["facts"])


@ROUTES.of("facts.conflicts", "facts.drift")
def _contested_or_drifted(door, parts):
    return in_json(door.send(parts, "GET", f"facts/{parts.method}", **parts.scopes)["facts"])


@ROUTES.of("facts.count")
def _count(door, parts):
    return in_json(door.send(parts, "GET", "facts/count", **parts.scopes)["count"])


@ROUTES.of("facts.history")
def _history(door, parts, fact_id):
    return in_json(door.send(parts, "GET", f"facts/{fact_id}/history", **parts.scopes))


@ROUTES.of("facts.recall", "facts.assemble")
def _recall(door, parts, question, **asked):
    if "events" in asked or "rerank" in asked:
        raise NotOffered
    body = {"question": question, **_said(asked), **parts.scopes}
    return in_json(door.send(parts, "POST", f"facts/{parts.method}", body))


@ROUTES.of("facts.prompt")
def _prompt(door, parts, messages, **asked):
    body = {"messages": messages, **asked, **parts.scopes}
    return in_json(door.send(parts, "POST", "facts/prompt", body))


@ROUTES.of("move_facts")
def _move_facts(door, parts, space, dry_run=False):
    return in_json(
        door.send(parts, "POST", "admin/move-facts", {"space": space, "dry_run": dry_run})
    )


@ROUTES.of("facts.instructions.write")
def _write_instruction(door, parts, name, text):
    return in_json(door.send(parts, "PUT", f"instructions/{name}", {"text": text}))


@ROUTES.of("facts.instructions.require")
def _instruction(door, parts, name):
    return in_json(door.send(parts, "GET", f"instructions/{name}"))


@ROUTES.of("facts.instructions.versions")
def _versions(door, parts, name):
    return in_json(door.send(parts, "GET", f"instructions/{name}/versions")["versions"])


@ROUTES.of("facts.instructions.names")
def _names(door, parts):
    return in_json(door.send(parts, "GET", "instructions")["names"])


# ------------------------------------------------------------------ budgets, events, groups


def _operation(door, parts, datatype, **body):
    said = door.send(parts, "POST", f"{datatype}/{parts.key}", {"operation": parts.method, **body})
    return in_json({**said, "dot": said["first"]})


@ROUTES.of("handle.consume")
def _consume(door, parts, amount, **waiting):
    return _operation(door, parts, "bounded_counter", amount=amount, **waiting)


@ROUTES.of("stream.publish")
def _publish(door, parts, value, basis=None, **said):
    if hasattr(basis, "hits"):
        basis = {"context": basis.context, "facts": [hit.fact.id for hit in basis.hits]}
    return _operation(door, parts, "stream", value=value, basis=basis, **said)


def _group(said):
    return {name: value for name, value in said.items() if name != "behind"}


@ROUTES.of("stream.list_groups")
def _list_groups(door, parts):
    return in_json([*map(_group, door.send(parts, "GET", f"stream/{parts.key}/groups")["groups"])])


@ROUTES.of("stream.group", "stream.lag")
def _read_group(door, parts, name):
    said = door.send(parts, "GET", f"stream/{parts.key}/groups/{name}")
    return in_json(said["behind"] if parts.method == "lag" else _group(said))


# ------------------------------------------------------------------ views, audits, undo, files


def _view_body(fold):
    name = next((name for name, one in VIEWS.items() if one in (fold, type(fold))), None)
    if name is None:
        raise NotOffered
    given = dataclasses.asdict(fold) if dataclasses.is_dataclass(fold) else {}
    given.pop("merge", None)
    return {"view": name, **given, **({"fold": _view_body(fold.fold)} if "fold" in given else {})}


def _view_answer(body, value):
    if body["view"].startswith("count_"):
        return {"count" if body["view"] == "count_events" else "counts": value}
    if "fold" not in body:
        return {"events": [*value.values()] if type(value) is dict else value}
    windows = [as_json(one) | _view_answer(body["fold"], one.value) for one in value]
    return {"windows": [{n: one[n] for n in one.keys() - {"value", "revision"}} for one in windows]}


@ROUTES.of("stream.view")
def _view(door, parts, fold):
    body = _view_body(fold)
    said = door.send(parts, "POST", f"stream/{parts.key}/view", body)
    return in_json(said, lambda value: _view_answer(body, value))


@ROUTES.of("space.audit")
def _audit(door, parts, key):
    return in_json(door.send(parts, "GET", f"audit/{key}")["events"])


@ROUTES.of("undo")
def _undo(door, parts, *, dry_run=False, **asked):
    said = door.send(parts, "POST", "undo/preview" if dry_run else "undo", asked)
    return in_json(said["keys"], lambda keys: sorted(keys, key=lambda one: not one.left))


def _file(door, parts, method, path, body=None, below=""):
    return door.send(parts, method, f"files/{quote(path, safe='')}{below}", body)


@ROUTES.of("space.all_keys")
def _all_keys(door, parts):
    listed = door.send(parts, "GET", "keys", limit=1_000)["keys"]
    return in_json({row["key"]: row["datatypes"] for row in listed})


@ROUTES.of("files.list")
def _list_files(door, parts):
    return in_json(door.send(parts, "GET", "files")["files"])


@ROUTES.of("files.read")
def _read_file(door, parts, path):
    return in_json(_file(door, parts, "GET", path)["content"])


@ROUTES.of("files.view", "files.history")
def _show_file(door, parts, path):
    said = _file(door, parts, "GET", path, below=f"/{parts.method}")
    return in_json(said["text" if parts.method == "view" else "versions"])


@ROUTES.of("files.write")
def _write_file(door, parts, path, content, base=None):
    return in_json(_file(door, parts, "PUT", path, {"content": content, "base": base})["file"])


@ROUTES.of("files.settle")
def _settle_file(door, parts, conflict, content):
    dots = [sibling["dot"] for sibling in conflict.siblings]
    side = next(sibling["dot"] for sibling in conflict.siblings if sibling["value"] == content)
    body = {"key": conflict.file, "dots": dots, "side": side}
    return in_json(door.send(parts, "POST", "conflicts/settle", body))


@ROUTES.of("files.delete")
def _delete_file(door, parts, path):
    return in_json(_file(door, parts, "DELETE", path)["file"])


_FILE_ARGUMENTS = {
    "create": ("content",), "str_replace": ("old", "new"), "insert": ("line", "text"),
    "rename": ("new",), "purge": (),
}  # fmt: skip


@ROUTES.of(*[f"files.{name}" for name in _FILE_ARGUMENTS])
def _change_file(door, parts, path="/", *given):
    body = dict(zip(_FILE_ARGUMENTS[parts.method], given, strict=True))
    said = _file(door, parts, "POST", path, {"operation": parts.method, **body})
    return in_json(said["purged" if parts.method == "purge" else "file"])


# ------------------------------------------------------------------ tasks, blobs, policies, verbs


@ROUTES.of("tasks.add")
def _add_task(door, parts, value, **options):
    return in_json(door.send(parts, "POST", "tasks", {"value": value, **options}))


@ROUTES.of("tasks.claim")
def _claim(door, parts, *, kinds, for_ms, timeout_ms):
    claimed = door.send(parts, "POST", "tasks/claim", {"kinds": kinds, "for_ms": for_ms})
    return in_json(claimed["task"])


@ROUTES.of("tasks.extend", "tasks.done", "tasks.release")
@ROUTES.of("tasks.cancel", "tasks.remove", "tasks.retry")
def _change_task(door, parts, claim, **given):
    body = {"do": parts.method, **given}
    return in_json(door.send(parts, "POST", f"tasks/{claim}", body)["until_us"])


@ROUTES.of("tasks.get", "tasks.wait", "tasks.counts")
def _show_tasks(door, parts, name="counts"):
    try:
        return in_json(
            door.send(parts, "GET", f"tasks/{name}", wait=parts.method == "wait" or None)
        )
    except UnknownName:
        return in_json(None)


@ROUTES.of("tasks.list")
def _list_tasks(door, parts, state=None):
    return in_json(door.send(parts, "GET", "tasks", state=state)["tasks"])


@ROUTES.of("blob.write", "blob.delete")
def _write_blob(door, parts, data=None):
    return in_json(json.loads(door.send_bytes(parts, "DELETE" if data is None else "PUT", data)))


@ROUTES.of("blob.read")
def _read_blob(door, parts):
    try:
        return Answer(door.send_bytes(parts, "GET"))
    except UnknownName:
        return Answer(None)


@ROUTES.of("space.set_policy")
def _set_policy(door, parts, policy):
    chosen = {name: getattr(policy, name) for name in policy.chosen}
    if policy.schema is not None:
        chosen["schema"] = policy.as_shown()["schema"]
    return in_json(door.send(parts, "PUT", "policy", chosen))


@ROUTES.of("space.policy")
def _policy(door, parts):
    return in_json(door.send(parts, "GET", "policy")["policy"], Policy.as_shown)


@ROUTES.of("call")
def _verb(door, parts, verb, body):
    method, _, path = VERBS[verb].route.partition(" ")
    if not path:
        raise NotOffered
    given = {part.name: value for part, value in zip(VERBS[verb].parts, body, strict=False)}
    if given.get("replica"):
        given["replica"] = f"{given['replica']:016x}"
    answer = door.send(parts, method, path, given if method == "POST" else None)
    # HTTP wraps only those answers that are not maps already.
    is_map = VERBS[verb].answer.startswith("a map")
    is_wrapped = not is_map and type(answer) is dict and list(answer) == [verb]
    return in_json(answer[verb] if is_wrapped else answer)
