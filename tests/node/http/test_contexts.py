"""Every answer of the API has a context that covers what it shows, at any node of any shard."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, Final

import aiohttp
import pytest

from crdtmem import Context
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.node.http.pages.table import PAGE_ROUTES
from crdtmem.node.http.route_table import ROUTES
from crdtmem.node.http.routes.durable_streams import DURABLE_ROUTES
from crdtmem.node.http.routes.mem0 import MEM0_ROUTES
from crdtmem.node.http.routing import Route
from crdtmem.node.http.server_sent_events import EVENT_STREAM
from tests.support import inside
from tests.support.owner import owner_session
from tests.support.serving import Served, run
from tests.support.shard_fleet import fleet_of
from tests.support.waiting import PATIENCE_S, eventually

_NOBODY: Final = "0" * 15 + "7"
_ELSEWHERE: Final = Context({7: 1})
"""A context that no node of these tests ever joins."""

_API: Final = [
    route
    for route in (*ROUTES, *MEM0_ROUTES, *DURABLE_ROUTES)
    # Pages and descriptions are for people, feeds have cursors, and a socket has messages.
    if route not in PAGE_ROUTES
    and route.tag != "about"
    and route.media != EVENT_STREAM
    and route.name not in ("socket", "mem0_not_served")
    and (route.tag != "mem0" or route.path.startswith("/mem0/{space}"))
]
_ENDING: Final = ("leave", "stop")
_UNDOING: Final = ("undo", "preview_undo")
_PATIENT: Final = str(int(PATIENCE_S * 1_000))


def _requests(space: list[str], folder: Path) -> dict[str, tuple[str, Any]]:
    """Return by route the query and the body of a request, where it needs any."""
    place, user = {"space": space, "key": "k"}, "?user=ann"
    asked, filters = {"question": "Tea?", "user": "ann"}, {"filters": {"user_id": "ann"}}
    memories = {"memories": [{"memory_id": "none", "text": "Tea."}]}
    step = {**place, "datatype": "flag", "do": {"operation": "enable"}}
    of_user = "list conflicts drift count delete_all get_by_key delete_by_key"
    bodies = {
        **{f"change_{datatype}": {"operation": "delete"} for datatype in DATATYPES},
        **{key: {"value": 1} for key in ("put_register", "put_multi_value", "tasks_add")},
        **{
            key: {"text": "Tea."} for key in ("facts_update", "facts_resolve", "instructions_write")
        },
        **{key: {"prefix": space} for key in ("select_items", "count_items")},
        **{key: {"replica": _NOBODY} for key in ("evict", "exclude")},
        **{key: {"key": "0" * 8} for key in ("use_key", "remove_key", "revoke_key")},
        **dict.fromkeys(("mem0_update_many", "mem0_delete_many"), memories),
        **{key: [1] for key in ("write_blob", "durable_stream_create", "durable_stream_append")},
        "facts_add": {"text": "Tea.", "user": "ann"},
        "facts_search": {"user": "ann"},
        "facts_relate": {"relation": "same", "other": "other"},
        **{
            key: {"text": "Tea.", "topic": "drink"} for key in ("findings_share", "findings_settle")
        },
        "facts_recall": asked,
        "facts_prompt": {"messages": "Tea?", "user": "ann"},
        "facts_assemble": {**asked, "budget_tokens": 50},
        "groups_commit": {"batch": "none"},
        "groups_fail": {"batch": "none", "dot": f"{_NOBODY}:1", "error": "late"},
        "tasks_claim": {},
        "files_write": {"content": "Tea."},
        "files_change": {"operation": "insert", "line": 0, "text": "Milk."},
        "read_view": {"view": "count_events"},
        **{key: {"author": "eve", "since": "1h", "space": space} for key in _UNDOING},
        "tasks_change": {"do": "cancel"},
        "find_mentions": {"about": "ann"},
        "erase": {"subject": "bob", "reason": "asked"},
        "receipt": {"id": "none"},
        "settle_conflict": {"key": "k", "dots": [f"{_NOBODY}:1"], "side": "eve"},
        "put_policy": {},
        "transact": {"operations": [step]},
        "read_many": {"reads": [place]},
        "backup": {"path": str(folder / "copy.db")},
        "move_facts": {"space": space, "dry_run": True},
        "reclaim": {"spent": None},
        "leave": {"forced": True},
        "create_api_key": {"name": "a", "author": "a"},
        "revoke_api_key": {"id": "none"},
        "mem0_add": {"messages": [{"role": "user", "content": "Tea."}], "user_id": "ann"},
        "mem0_search": {"query": "Tea?", **filters},
        "mem0_find": filters,
        "mem0_update": {"text": "Tea."},
        "mem0_feedback": {"memory_id": "none", "feedback": "POSITIVE"},
    }
    queries = {
        **{f"facts_{name}": user for name in of_user.split()},
        "facts_verdict": "?other=other",
        "findings_topic": "?topic=drink",
        "find_moment": "?at=0s",
        "mem0_delete_all": "?user_id=ann",
    }
    return {name: (queries.get(name, ""), bodies.get(name)) for name in {*bodies, *queries}}


class _Asker:
    """Sends a fitting request to each route of a node."""

    def __init__(self, session: aiohttp.ClientSession, base: str, space: Any, folder: Path) -> None:
        self._session, self._base = session, base
        self._requests = _requests([*space], folder)
        self._variables = {"space": ",".join(space), "type": "user", "path": "log"}

    async def ask(self, route: Route, **headers: str) -> tuple[int, Context | None]:
        """Return the status and the context of the answer."""
        query, body = self._requests.get(route.name, ("", None))
        # A blob is kept in the register of its key.
        other = "scan" if route.tag == "blob" else "k"
        steps = [
            self._variables.get(step.strip("{.}"), other) if step.startswith("{") else step
            for step in route.path.split("/")
        ]
        url = self._base + "/".join(steps) + query
        async with self._session.request(route.method, url, json=body, headers=headers) as answer:
            await answer.read()
            token = answer.headers.get("X-Context")
            return answer.status, None if token is None else Context.parse(token)

    async def lacking(self, routes: list[Route], memory: Any) -> list[tuple[str, int]]:
        """Return the routes whose answer does not cover the write that ``memory`` made before."""
        found = []
        for route in routes:
            written = await memory.space(*self._variables["space"].split(",")).put("last", 1)
            headers = {"X-Timeout-Ms": _PATIENT}
            if route.name in ("facts_recall", "facts_assemble"):
                # Their context is that of the index, which follows the writes.
                headers["X-Context"] = str(written.context)
            status, context = await self.ask(route, **headers)
            own = Context({memory.replica_id: written.context.vector[memory.replica_id]})
            if context is None or not own <= context:
                found.append((route.name, status))
        return found


def _in_order(routes: list[Route]) -> list[Route]:
    """Return the routes that add before those that read or claim, and deletions last."""
    adding = ("tasks_add", "durable_stream_create", "write_blob", "files_write")
    return sorted(routes, key=lambda one: (one.name not in adding, one.method == "DELETE"))


@pytest.mark.slow
def test_every_answer_has_a_context_that_covers_the_state(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        asker = _Asker(served.session, served.base, ["team"], tmp_path)
        routes = _in_order([route for route in _API if route.name not in _ENDING])
        (stop,) = [route for route in _API if route.name == "stop"]
        assert await asker.lacking([*routes, stop], served.node.memory) == []

    run(tmp_path, scene, store=f"sqlite:///{tmp_path}/store.db", mesh__plain_text=False)


@pytest.mark.slow
def test_every_route_waits_for_the_sent_context_or_keeps_it(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        asker = _Asker(served.session, served.base, ["team"], tmp_path)
        headers, wrong = {"X-Context": str(_ELSEWHERE), "X-Timeout-Ms": "0"}, []
        for route in [one for one in _API if one.tag != "admin"]:
            status, context = await asker.ask(route, **headers)
            waits = "X-Context" in route.headers or route.tag in ("mem0", "durable streams")
            is_kept = context is not None and context >= _ELSEWHERE
            # A batch that the node does not know is refused before any wait.
            if not (status == 412 if waits and route.name != "groups_commit" else is_kept):
                wrong.append((route.name, status))
        assert wrong == []

    run(tmp_path, scene)


@pytest.mark.slow
def test_every_answer_about_a_space_of_another_shard_covers_that_shard(tmp_path: Path) -> None:
    async def scene() -> None:
        async with (
            fleet_of({"": [0], "app": [0, 1]}, http__listen="127.0.0.1:0") as fleet,
            owner_session() as session,
        ):
            nodes = {number: node for (number, _), node in fleet.nodes.items()}
            asker = _Asker(session, nodes[0].readiness()["http"], fleet.tenant_on(1), tmp_path)
            of_all = (
                "transact",
                "read_many",
                "find_mentions",
                "list_spaces",
                "count_items",
                *_UNDOING,
            )
            reading = [route for route in _API if route.name not in ("mem0_ping", "mem0_project")]
            routes = [route for route in reading if "{space}" in route.path or route.name in of_all]
            assert await asker.lacking(_in_order(routes), nodes[1].memory) == []

    inside.run(scene)


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("GET", f"events?wait_ms={_PATIENT}", None),
        ("POST", "groups/billing/consumers/ann/take", {"wait_ms": int(_PATIENT)}),
    ],
)
def test_context_covers_an_event_for_which_the_request_has_waited(
    method: str, path: str, body: Any, tmp_path: Path
) -> None:
    async def scene(served: Served) -> None:
        asked = served.ask(method, f"/v1/spaces/shop/stream/orders/{path}", body)
        waiting = asyncio.create_task(asked)
        await eventually(lambda: served.face.requests.total() == 1, "the request")
        published = await served.node.memory.space("shop").stream("orders").publish(30)
        answer = await waiting
        assert [event["value"] for event in answer.value["events"]] == [30]
        assert published.context <= Context.parse(answer.headers["x-context"])

    run(tmp_path, scene)


def test_read_of_the_past_does_not_set_the_context_of_a_client_back(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/register/city"
        first, last = [await served.good("PUT", path, {"value": city}) for city in ("Rome", "Oslo")]
        sent = {"X-Context": last["context"]}
        past = await served.ask("GET", f"{path}?as_of={first['context']}", None, sent)
        assert (past.value["value"], past.headers["x-context"]) == ("Rome", last["context"])

    run(tmp_path, scene)


def test_refusal_that_shows_no_state_has_no_context(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        unknown = {"Authorization": "Bearer crdtmem_0"}
        refused = await served.ask("GET", "/v1/spaces/team/tasks", None, unknown)
        invalid = await served.ask("POST", "/v1/spaces/team/tasks", {"colour": "red"})
        assert (refused.status, invalid.status) == (401, 400)
        assert "x-context" not in refused.headers | invalid.headers

    run(tmp_path, scene)
