"""Tests that any node's HTTP port answers for the whole memory, with the caller's own rights."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import wraps
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
import pytest

from crdtmem import Context, Forbidden, Observed, Overloaded
from crdtmem.crdt.entries import shard_of_replica
from crdtmem.crdt.facts.user_groups import group_of
from crdtmem.crdt.placement import Placement
from crdtmem.crdt.shard_map import ShardMap, Site
from crdtmem.errors import Unauthenticated, Unreachable
from crdtmem.node.access.tokens import draw_token, write_key_file
from crdtmem.node.shards import forwarding
from crdtmem.node.shards.forwarding import Caller, Forwarding
from crdtmem.teams.findings import Findings
from tests.node.http.http_memory import path_of
from tests.support.certificates import write_certificate
from tests.support.inside import run, settings_of, started
from tests.support.owner import owner_session
from tests.support.scripted_model import ScriptedModel
from tests.support.serving import events_of
from tests.support.shard_fleet import Fleet, fleet_of
from tests.support.waiting import PATIENCE_S, eventually_answered

THREE = {"": [0], "app": [0, 1, 2]}
TWO = {"": [0], "app": [0, 1]}
_SET = {"operation": "set", "value": 1}
HTTP = {"http__listen": "127.0.0.1:0"}


def played(test: Any) -> Any:
    """Run a test on an event loop of its own."""
    return wraps(test)(lambda *args, **named: run(lambda: test(*args, **named)))


class Port:
    """Sends requests to the nodes of a fleet, or to one node."""

    def __init__(self, session: aiohttp.ClientSession, nodes: Any) -> None:
        self.session, self.nodes = session, nodes
        self.headers: Any = {}

    def url(self, shard: int, path: str) -> str:
        node = next(one for (number, _), one in self.nodes.items() if number == shard)
        return node.readiness()["http"] + path

    async def ask(self, shard, method, path, body=None, *, key="", **headers):
        """Return the status and the body; ``headers`` keeps those of the answer."""
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        named |= {"Authorization": f"Bearer {key}"} if key else {}
        sent = {"data": body} if isinstance(body, bytes) else {"json": body}
        async with self.session.request(
            method, self.url(shard, path), headers=named, **sent
        ) as got:
            text, self.headers = await got.text(), got.headers
            if got.content_type == "application/x-ndjson":
                return got.status, [json.loads(line) for line in text.splitlines()]
            return got.status, json.loads(text) if "json" in got.content_type and text else text

    async def good(self, *request: Any, **more: Any) -> Any:
        status, body = await self.ask(*request, **more)
        assert status < 300, (request, body)
        return body


@asynccontextmanager
async def served(place: Any = THREE, **settings: Any) -> AsyncIterator[tuple[Fleet, Port]]:
    async with fleet_of(place, **HTTP, **settings) as fleet, owner_session() as session:
        yield fleet, Port(session, fleet.nodes)


async def make_key(port: Port, role: str, *spaces: Any, **more: Any) -> str:
    wanted = {"name": role, "author": "ada", "role": role, "spaces": spaces, **more}
    return (await port.good(0, "POST", "/v1/admin/keys", wanted))["key"]


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the wait for a shard that is away."""
    monkeypatch.setattr("crdtmem.client.failover.CallBackoff.after", _give_up)


async def _give_up(_: Any, error: Exception) -> None:
    raise error


# ------------------------------------------------------------------ as one node

_OF_ONE_RUN = {
    "context", "dot", "dots", "first", "observed", "order", "cursor", "id", "replica", "home",
    "position", "sequence", "results", "claim", "offset", "created_at", "updated_at", "time",
}  # fmt: skip


def comparable(value: Any) -> Any:
    """Return an answer without the ids and times, which differ between two memories."""
    if isinstance(value, dict):
        kept = [
            name for name in value if name not in _OF_ONE_RUN and not name.endswith(("_us", "_ms"))
        ]
        return {name: comparable(value[name]) for name in kept}
    return [*map(comparable, value)] if isinstance(value, list) else value


def _requests(space: tuple[str, ...]) -> list[tuple[Any, ...]]:
    at, name = path_of(space), ",".join(space)
    increment = {"operation": "increment", "amount": 2}
    as_json, by_eve = {"Content_Type": "application/json"}, {"X_Author": "eve"}
    return [
        ("PUT", f"{at}/register/city", {"value": name}, {"X_About": "kim", "X_Author": "bob"}),
        ("GET", f"{at}/register/city"),
        ("POST", f"{at}/counter/n", increment, {"Idempotency_Key": name}),
        ("POST", f"{at}/counter/n", increment, {"Idempotency_Key": name}),
        ("GET", f"{at}/counter/n"),
        ("GET", f"{at}/register/city/history"),
        ("POST", f"{at}/map/trip", {"operation": "update", "values": {"days": [*range(3_000)]}}),
        ("POST", f"{at}/log/steps", {"operation": "append", "value": [*range(3_000)]}),
        ("PUT", f"{at}/register/city", {"value": 1, "expect": str(Observed(()))}),
        ("POST", f"{at}/facts?user=kim", {"text": f"Kim works for {name}."}),
        ("GET", f"{at}/facts?user=kim"),
        ("GET", f"{at}/facts/count?user=kim"),
        ("GET", f"/mem0/{name}/v1/entities/"),
        ("POST", f"{at}/tasks", {"value": name, "kind": "mail"}),
        ("GET", f"{at}/tasks/counts"),
        ("PUT", f"{at}/blob/scan", name.encode()),
        ("GET", f"{at}/blob/scan"),
        ("PUT", f"/streams/{name}/log", b'["a"]', as_json),
        ("POST", f"/streams/{name}/log", b'["b"]', as_json),
        ("GET", f"/streams/{name}/log"),
        ("GET", f"/streams/{name}/none"),
        ("PUT", f"{at}/files/a%2Fb", {"content": name}, {"Idempotency_Key": f"file {name}"}),
        ("PUT", f"{at}/files/a%2Fb", {"content": name}, {"Idempotency_Key": f"file {name}"}),
        ("GET", f"{at}/files"),
        ("GET", f"{at}/files/a%2Fb?as_of=now"),
        ("GET", f"{at}/files/a%2Fb/history"),
        ("POST", f"{at}/stream/calls", {"operation": "publish", "value": 1, "key": "run"}, by_eve),
        ("POST", f"{at}/stream/calls/view", {"view": "latest_per_key"}),
        ("GET", f"{at}/stream/calls/summary"),
        ("GET", f"{at}/audit/run"),
        ("POST", f"{at}/counter/n", increment, by_eve),
        ("GET", f"{at}/keys?limit=2"),
        ("GET", f"{at}/usage"),
        ("GET", f"/v1/conflicts?space={name}"),
    ]


def _requests_of_all(spaces: list[tuple[str, ...]]) -> list[tuple[Any, ...]]:
    reads = [{"space": space, "datatype": "register", "key": "city"} for space in spaces]
    return [
        ("PUT", "/v1/spaces/app/policy", {"quota_keys": 50}),
        *[("GET", path_of(space, "usage")) for space in spaces],
        ("GET", "/v1/spaces"),
        ("GET", "/v1/spaces?prefix=app"),
        ("POST", "/v1/reads", {"reads": reads}),
        ("POST", "/v1/items/select", {"prefix": ["app"], "datatype": "counter", "limit": 2}),
        ("POST", "/v1/items/count", {"prefix": ["app"], "datatype": "counter"}),
        ("POST", "/v1/mentions", {"about": "kim"}),
    ]


@pytest.mark.slow
@played
async def test_any_node_of_three_shards_answers_as_one_node(tmp_path: Path) -> None:
    settings, rng = settings_of(tmp_path, "eu-0", region="eu", **HTTP), Random(1)
    async with served() as (fleet, port), started(settings) as alone:
        one = Port(port.session, {(0, "eu"): alone})
        spaces = [fleet.tenant_on(shard) for shard in (0, 1, 2)]
        of_each = [request for space in spaces for request in _requests(space)]
        refused = []
        for method, path, *rest in [*of_each, *_requests_of_all(spaces)]:
            body, headers = (*rest, None)[0], rest[1] if len(rest) > 1 else {}
            expected = await one.ask(0, method, path, body, **headers)
            for shard in (0, 1, 2) if method == "GET" else [rng.randrange(3)]:
                status, found = await port.ask(shard, method, path, body, **headers)
                assert status == expected[0], (path, found)
                assert status >= 400 or comparable(found) == comparable(expected[1]), path
            refused += [status] * (status >= 400)
        assert refused == [409, 404] * 3
        exports = [await each.good(0, "GET", "/v1/export?about=kim") for each in (one, port)]
        in_order = [
            sorted((one["space"], one["type"], one["key"]) for one in some) for some in exports
        ]
        assert in_order[0] == in_order[1]
        assert len(in_order[0]) >= 6


@pytest.mark.slow
@played
async def test_retry_at_a_node_of_another_shard_leaves_newer_data() -> None:
    async with served(TWO) as (fleet, port):
        space, about = fleet.tenant_on(1), {"X_About": "kim", "X_Author": "eve"}
        facts = f"{path_of(space)}/facts?user=kim"
        removals = [
            ("DELETE", facts, None),
            ("POST", "/v1/undo", {"author": "eve", "since": 0}),
            ("POST", "/v1/admin/erase", {"subject": "kim", "reason": "asked"}),
        ]
        for method, path, body in removals:
            for shard, left in (0, 0), (1, 1):
                await port.good(shard, "POST", facts, {"text": f"{path} {shard}"}, **about)
                await port.good(shard, method, path, body, Idempotency_Key=method + path[:20])
                assert len((await port.good(0, "GET", facts))["facts"]) == left, path
        other = await port.ask(0, "DELETE", f"{facts}x", Idempotency_Key="DELETE" + facts[:20])
        assert other[0] == 422


@played
async def test_pages_of_conflicts_cover_all_shards_once() -> None:
    async with served() as (fleet, port):
        client, unseen = await fleet.client(), Observed(())
        places = sorted((("app", f"t{at}"), key) for at in range(5) for key in "ab")
        for space, key in places:
            for value in (1, 2):
                await client.space(*space).register(key).set(value, observed=unseen)
        for limit in (1, 3, 100):
            found, cursor = [], ""
            while cursor is not None:
                query = f"limit={limit}" + f"&cursor={cursor}" * bool(cursor)
                page = await port.good(1, "GET", f"/v1/conflicts?{query}")
                assert 0 < len(page["conflicts"]) <= limit
                found += [(tuple(one["space"]), one["key"]) for one in page["conflicts"]]
                cursor = page["cursor"]
            assert found == places


@pytest.mark.slow
@played
async def test_feed_has_the_changes_of_all_shards_and_outlasts_a_split() -> None:
    async with served(TWO) as (fleet, port):
        client = await fleet.client()
        split = await fleet.begin_split(0, 2, ("app",))
        leaving = fleet.tenant_on(2, split.after.placement)
        urls = [port.url(0, f"/v1/changes{query}") for query in ("", f"?space=app,{leaving[1]}")]
        async with port.session.get(urls[0]) as whole, port.session.get(urls[1]) as own:
            await client.space(*fleet.tenant_on(1)).put("far", 1)
            await fleet.finish_split(split)
            await port.good(0, "PUT", path_of(leaving, "register", "moved"), {"value": 1})
            for answer, wanted in ((whole, {"far", "moved"}), (own, {"moved"})):
                async with asyncio.timeout(PATIENCE_S):
                    async for event in events_of(answer.content):
                        assert event["event"] != "error", event
                        wanted -= {one["key"] for one in event["data"].get("changes", ())}
                        if not wanted:
                            break
                assert not wanted
        # Shard 1 has not been told of the split.
        assert (await port.good(1, "GET", path_of(leaving, "register", "moved")))["value"] == 1


@played
async def test_console_shows_the_queues_of_all_shards_and_erases_on_all() -> None:
    async with served(TWO) as (fleet, port):
        client, spaces = await fleet.client(), [fleet.tenant_on(0), fleet.tenant_on(1)]
        for space in spaces:
            await client.session(about="kim").space(*space).tasks.add("call", kind="mail")

        async def lists_both(path: str) -> bool:
            text = await port.good(0, "GET", path)
            return all(",".join(space) in text for space in spaces)

        for path in ("/", "/work", "/persons?name=kim", "/persons/erase?name=kim"):
            await eventually_answered(lambda path=path: lists_both(path), f"both shards in {path}")
        status, _ = await port.ask(0, "GET", "/shard/0/persons/erase?name=kim")
        assert status == 409


@pytest.mark.slow
@played
async def test_console_of_each_shard_shows_a_team_and_a_fork() -> None:
    async with served(TWO) as (fleet, port):
        client = await fleet.client()
        pending = client.space("checkpoints", "threads", "t", "-").map("1")
        for name in ("ada", "bob"):
            await Findings(client.session(author=name), "scouts").share(name, topic="port")
            for index in range(12):
                await pending.set(["task", str(index)], ["", name, None], observed=Observed())
        for shard in (0, 1):
            assert "This holds" in await port.good(shard, "GET", "/spaces/teams,scouts")
            assert "Accept the fork" in await port.good(shard, "GET", "/threads/checkpoints/t")
            assert (await port.good(shard, "GET", "/conflicts")).count("fork of thread t") == 1


@played
async def test_consumer_takes_and_commits_at_a_node_of_another_shard() -> None:
    async with served(TWO) as (fleet, port):
        far = fleet.tenant_on(1)
        stream = (await fleet.client()).space(*far).stream("orders")
        await stream.publish("first")
        path = path_of(far, "stream", "orders", "groups", "packers", "consumers", "ann")
        taken = await port.good(0, "POST", f"{path}/take", {"wait_ms": int(PATIENCE_S * 1_000)})
        assert [one["value"] for one in taken["events"]] == ["first"]
        await port.good(0, "POST", f"{path}/commit", {"batch": taken["batch"]})
        assert await stream.lag(await stream.group("packers")) == 0
        assert await port.good(0, "DELETE", path) == {"left": True}


# ------------------------------------------------------------------ shards that are away


@played
async def test_timeout_of_a_request_ends_the_wait_for_a_shard(monkeypatch: Any) -> None:
    monkeypatch.setattr(forwarding, "_LEAST_CONNECT_S", 0.0)
    async with served(TWO) as (fleet, port):
        await fleet.stop(1)
        path = path_of(fleet.tenant_on(1), "register", "a")
        status, problem = await port.ask(0, "GET", path, X_Timeout_Ms="50")
        assert (status, problem["shards"], "X-Timeout-Ms" in problem["detail"]) == (503, [1], True)


@pytest.mark.slow
@pytest.mark.usefixtures("impatient")
@played
async def test_request_needs_only_its_shards_and_passes_over_none() -> None:
    async with served() as (fleet, port):
        spaces = [fleet.tenant_on(shard) for shard in (0, 1, 2)]
        for space in spaces:
            await port.good(0, "PUT", path_of(space, "register", "a"), {"value": 1}, X_About="kim")
        await fleet.stop(2)
        name = ",".join(spaces[1])
        pages = [f"/spaces/{','.join(space)}" for space in spaces[:2]]
        for path in (
            *pages,
            path_of(spaces[1], "keys"),
            f"/v1/export?space={name}",
            "/cluster",
            "/",
        ):
            await port.good(0, "GET", path)
        await port.good(0, "POST", "/v1/items/select", {"prefix": spaces[1]})
        erasure = {"subject": "kim", "reason": "asked"}
        for request in (
            ("GET", "/v1/export?about=kim"),
            ("GET", "/v1/spaces"),
            ("PUT", "/v1/spaces/app/policy", {"quota_keys": 1}),
            ("POST", "/v1/admin/erase", erasure),
        ):
            status, problem = await port.ask(0, *request)
            assert (status, problem["shards"]) == (503, [2]), problem
        await fleet.start_all(2)
        await port.good(1, "POST", "/v1/admin/erase", erasure)
        assert await port.good(0, "GET", "/v1/export?about=kim") == []


@played
async def test_context_keeps_what_the_client_has_seen_at_other_shards() -> None:
    async with served(TWO) as (fleet, port):
        await port.good(0, "PUT", path_of(fleet.tenant_on(1), "register", "a"), {"value": 1})
        far = port.headers["X-Context"]
        await port.good(0, "GET", path_of(fleet.tenant_on(0), "keys"), X_Context=far)
        both = Context.parse(port.headers["X-Context"])
        assert Context.parse(far) <= both
        assert set(map(shard_of_replica, both.vector)) == {0, 1}


@played
async def test_request_for_one_shard_is_not_forwarded() -> None:
    async with served(TWO) as (fleet, port):
        spaces = [fleet.tenant_on(0), fleet.tenant_on(1)]
        for space in spaces:
            await port.good(0, "PUT", path_of(space, "register", "a"), {"value": 1})
        own = {"spaces": [list(spaces[1])]}
        assert await port.good(1, "GET", "/shard/1/v1/spaces") == own
        assert await port.good(1, "GET", "/v1/spaces", X_Shard="1") == own
        paths = "/shard/0/v1/spaces", "/shard/1" + path_of(spaces[0], "keys"), "/shard/7/v1/spaces"
        assert [(await port.ask(1, "GET", path))[0] for path in paths] == [421, 421, 404]


# ------------------------------------------------------------------ rights


@played
async def test_forwarded_request_has_the_rights_and_the_author_of_its_key() -> None:
    async with served(TWO) as (fleet, port):
        far = fleet.tenant_on(1)
        path, stranger = path_of(far, "register", "a"), path_of(fleet.tenant_on(0), "keys")
        writer, reader = await make_key(port, "write", far), await make_key(port, "read", far)
        await port.good(0, "PUT", path, {"value": 1}, key=writer)
        read = await port.good(0, "GET", f"{path}?siblings=true", key=reader)
        assert [one["author"] for one in read["siblings"]] == ["ada"]
        step = {"space": fleet.tenant_on(0), "datatype": "register", "key": "a"}
        refused = [
            await port.ask(0, "PUT", path, {"value": 2}, key=reader),
            await port.ask(0, "PUT", path, {"value": 2}, key=writer, X_Author="bob"),
            await port.ask(1, "GET", stranger, key=reader),
            await port.ask(0, "GET", "/v1/admin/erasures", key=writer),
            await port.ask(
                1, "POST", "/v1/transactions", {"operations": [{**step, "do": _SET}]}, key=writer
            ),
        ]
        assert [status for status, _ in refused] == [403] * 5, refused
        audited = await port.good(0, "GET", "/shard/0/v1/admin/audit?action=read")
        assert far[1] not in str([one["details"] for one in audited["records"]])


@played
async def test_forwarded_request_counts_once_against_the_rate_of_its_key() -> None:
    async with served(TWO) as (fleet, port):
        far = fleet.tenant_on(1)
        await port.good(0, "PUT", path_of(far, "register", "a"), {"value": 1})
        key = await make_key(port, "read", far, rate=1)
        await port.good(0, "GET", path_of(far, "keys"), key=key)
        assert not fleet.nodes[1, "eu"].service.errors["overloaded"]
        asked = [port.ask(0, "GET", path_of(far, "keys"), key=key) for _ in range(20)]
        assert 429 in [status for status, _ in await asyncio.gather(*asked)]


@played
async def test_node_refuses_a_shard_that_is_closed_to_its_region() -> None:
    async with fleet_of(None, **HTTP) as fleet, owner_session() as session:
        sites = {0: fleet.site(0, ["us"]), 1: fleet.site(1, ["eu"], ())}
        fleet.write_file({"": [0], "europe": 1}, sites)
        await fleet.start_all()
        port, path = Port(session, fleet.nodes), path_of(("europe",), "register", "a")
        await port.good(1, "PUT", path, {"value": 1})
        for request in (("GET", path), ("PUT", path, {"value": 2}), ("GET", "/v1/export")):
            status, problem = await port.ask(0, *request)
            assert (status, problem["code"]) == (403, "forbidden")
        assert await port.good(0, "GET", "/v1/spaces") == {"spaces": []}


@played
async def test_client_with_a_certificate_is_forwarded_with_its_rights(tmp_path: Path) -> None:
    (tmp_path / "client").mkdir()
    server = write_certificate(tmp_path, "node")
    certificate = write_certificate(tmp_path / "client", "billing")
    write_key_file(tmp_path / "admin.key", admin := draw_token())
    tls = {"certificate": server[0], "key": server[1], "clients": certificate[0]}
    settings = {f"http__tls__{name}": str(path) for name, path in tls.items()}
    settings |= {"http__admin_key_file": str(tmp_path / "admin.key"), "client__ca": str(server[0])}
    context = ssl.create_default_context(cafile=server[0])
    context.load_cert_chain(*certificate)
    async with (
        fleet_of(TWO, **HTTP, **settings, http__require_key=True) as fleet,
        owner_session(connector=aiohttp.TCPConnector(ssl=context)) as session,
    ):
        port, far = Port(session, fleet.nodes), fleet.tenant_on(1)
        fleet.write_file(TWO, {at: Site({"eu": (port.url(at, ""),)}) for at in (0, 1)})
        for node in fleet.nodes.values():
            node.shards.read_file()
        # At the socket, the authority counts for the other shard.
        operator = await fleet.client(key=admin, ca=server[0])
        wanted = {"name": "b", "author": "billing", "role": "write", "certificate": "billing"}
        await operator.call("create_api_key", (wanted | {"spaces": (far,)},))
        await port.good(0, "PUT", path_of(far, "register", "a"), {"value": 1})
        (written,) = (await operator.space(*far).register("a").read()).siblings
        assert written.author == "billing"
        step = {"space": fleet.tenant_on(0), "datatype": "register", "key": "a"}
        body = {"operations": [{**step, "do": _SET}]}
        assert (await port.ask(1, "POST", "/v1/transactions", body))[0] == 403
        limited = await operator.call("create_api_key", (wanted | {"certificate": ""},))
        with pytest.raises(Forbidden, match="only an operator"):
            await (await fleet.client(key=limited["key"])).call("act_as", ("billing",))


@pytest.mark.slow
@played
async def test_limited_key_sees_no_rule_of_another_tenant() -> None:
    async with served({"": [0], "customers/rival": 1, "customers/acme/eu": 2}) as (fleet, port):
        key = await make_key(port, "admin", ("customers", "acme"))
        client = await fleet.client(1, key=key)
        shown = await client.call("shards", (0,))
        assert "rival" not in f"{shown} {await port.good(0, 'GET', '/v1/status', key=key)}"
        known = ShardMap.from_value(shown)
        assert known.sites.keys() == {0, 1, 2}
        await client.space("customers", "acme", "eu").put("a", 1)
        assert await client.spaces() == [("customers", "acme", "eu")]


@pytest.mark.parametrize("covered", [("a",), ("a", "b"), ("a", "b", "c"), ("d", "e"), ("f",)])
def test_rules_for_some_spaces_place_them_as_all_rules_do(covered: Any) -> None:
    whole = Placement.from_value({"": [0, 1], "a": [1, 2], "a/b/c": 3, "d": 4, "g/h": [5, 6]})
    part = whole.for_spaces([covered])
    for space in (covered, *[(*covered, *more) for more in ("b", "bc", "c", "x", "xy")]):
        assert part.place(space) == whole.place(space)
    assert part.owners_below(()) == whole.owners_below(())
    assert ("g", "h") not in part.rules


# ------------------------------------------------------------------ bounds


@played
async def test_forwarding_refuses_beyond_its_bounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("MOST_CALLERS", 2), ("MOST_OPEN", 1), ("MOST_OPEN_BYTES", 10)):
        monkeypatch.setattr(forwarding, name, value)
    pool = Forwarding(settings_of(tmp_path, "node"), f"unix://{tmp_path}/sock")
    first, second, third = (Caller(draw_token()) for _ in range(3))

    def refusal(*request: Any) -> str:
        with pytest.raises(Overloaded) as refused, pool.client_of(*request):
            pytest.fail("the request was admitted")
        return refused.value.message

    with pool.client_of(first, 0, 1, 8) as kept:
        assert "requests of this caller" in refusal(first, 0, 1)
        assert "8 bytes" in refusal(first, 0, 2, 3)
        with pool.client_of(first, 0, 2), pool.client_of(second, 0, 1) as dropped:
            assert "2 API keys" in refusal(third, 0, 1)
        with pool.client_of(third, 0, 1), pool.client_of(first, 0, 2) as again:
            assert again is kept
    await pool.close()
    assert dropped.nodes.closed
    assert kept.nodes.closed


@pytest.mark.slow
@played
async def test_spread_mem0_waits_for_the_sent_context_at_the_shard_of_the_user() -> None:
    async with served(TWO) as (fleet, port):
        owner, at = fleet.map.placement.owner, "/mem0-spread/app"
        users = {owner(group_of(("app",), f"u{number}")): f"u{number}" for number in range(20)}
        for lagging in (0, 1):
            unwritten = Context({fleet.nodes[lagging, "eu"].memory.replica_id: 1 << 30})
            for shard, user in users.items():
                said = {"messages": [{"role": "user", "content": "Tea."}], "user_id": user}
                (row,) = (await port.good(0, "POST", f"{at}/v3/memories/add/", said))["results"]
                for request in (
                    ("GET", f"{at}/v1/memories/{row['id']}/"),
                    ("GET", f"{at}/v1/memories/{row['id']}/history/"),
                    ("POST", f"{at}/v3/memories/", {"filters": {"user_id": user}}),
                    ("POST", f"{at}/v3/memories/add/", said),
                    ("DELETE", f"{at}/v2/entities/user/{user}/"),
                ):
                    status, _ = await port.ask(0, *request, X_Context=unwritten, X_Timeout_Ms="0")
                    assert status == (412 if shard == lagging else 200), (lagging, shard, request)


@pytest.mark.slow
@played
async def test_undo_reaches_the_shards_and_spaces_that_its_key_covers() -> None:
    async with served(TWO) as (fleet, port):
        client, spaces = await fleet.client(), [fleet.tenant_on(0), fleet.tenant_on(1), ("other",)]
        for space in spaces:
            await client.session(author="eve").space(*space).counter("n").increment(2)
        asked = {"author": "eve", "since": "1h"}

        async def undone(path: str, key: str = "", **more: Any) -> list[tuple[str, ...]]:
            answer = await port.good(0, "POST", path, {**asked, **more}, key=key)
            return [tuple(one["space"]) for one in answer["keys"]]

        far, both = [await make_key(port, "write", one) for one in (spaces[1], ["app"])]
        assert await undone("/v1/undo/preview") == sorted(spaces)
        assert await undone("/v1/undo/preview", far) == [spaces[1]]
        assert await undone("/v1/undo/preview", space=spaces[1]) == [spaces[1]]
        assert await undone("/v1/undo", both) == sorted(spaces[:2])
        assert [await client.space(*one).counter("n").get() for one in spaces] == [0, 0, 2]


@played
async def test_undo_lists_all_that_it_did_in_two_tenants_of_another_shard() -> None:
    async with served(TWO) as (fleet, port):
        client, owner = await fleet.client(), fleet.map.placement.owner
        one, other, *_ = [name for at in range(20) if owner(name := ("app", f"t{at}")) == 1]
        # It returns with its own trust, and so in a transaction before the removals.
        await client.space(*one).put("city", "Rome")
        for space, key in ((one, "city"), (one, "street"), (other, "street")):
            await client.session(author="eve").space(*space).put(key, "planted")
        done = await port.good(0, "POST", "/v1/undo", {"author": "eve", "since": 0}, X_Trust="5")
        assert sorted(one["key"] for one in done["keys"]) == ["city", "street", "street"]


@played
async def test_read_is_refused_if_its_shard_tells_no_context_but_a_write_is_answered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    forward = forwarding.ForwardingClient.forward

    async def without_context(client: Any, verb: str, *rest: Any) -> Any:
        if verb == "context":
            raise Unreachable("the shard has gone away")
        return await forward(client, verb, *rest)

    async with served(TWO) as (fleet, port):
        monkeypatch.setattr(forwarding.ForwardingClient, "forward", without_context)
        tasks = path_of(fleet.tenant_on(1), "tasks")
        assert (await port.ask(0, "POST", tasks, {"value": 1}))[0] == 201
        assert (
            fleet.nodes[1, "eu"].memory.replica_id
            in Context.parse(port.headers["X-Context"]).vector
        )
        status, refusal = await port.ask(0, "GET", tasks)
        assert (status, refusal["code"]) == (503, "unreachable")
        assert "X-Context" not in port.headers
        assert len((await port.good(1, "GET", tasks))["tasks"]) == 1


@pytest.mark.slow
@played
async def test_spread_users_of_mem0_learn_on_all_shards_and_need_only_their_own(
    impatient: None,
) -> None:
    with ScriptedModel() as model:
        learn = {"url": model.url, "model": "scripted", "spaces": "app", "spread": True}
        async with served(**{f"learn__{name}": one for name, one in learn.items()}) as (
            fleet,
            port,
        ):
            owner, key = fleet.map.placement.owner, await make_key(port, "write", ["app"])
            users = {owner(group_of(("app",), f"u{at}")): f"u{at}" for at in range(20)}
            assert users.keys() == {0, 1, 2}

            def ask(method: str, path: str, body: Any = None) -> Any:
                path = f"/mem0-spread/app{path}"
                return port.ask(1, method, path, body, key=key, X_Timeout_Ms="50000")

            ids = {}
            for shard, user in users.items():
                said = {"messages": [{"role": "user", "content": "I have a cat."}], "user_id": user}
                (row,) = (await ask("POST", "/v3/memories/add/", said))[1]["results"]
                assert row["memory"] == "The user has a cat."
                assert await fleet.nodes[shard, "eu"].memory.count("app", datatype="fact") == 2
                ids[shard] = row["id"]
            everybody = {"query": "cat", "filters": {"user_id": "*"}}
            _, found = await ask("POST", "/v3/memories/search/", everybody)
            assert {row["id"] for row in found["results"]} == set(ids.values())
            assert (await ask("GET", "/v1/entities/"))[1]["count"] == 3

            await fleet.stop(0)  # It has the space ``app`` itself.
            own = {"query": "cat", "filters": {"user_id": users[2]}}
            _, found = await ask("POST", "/v3/memories/search/", own)
            assert [row["id"] for row in found["results"]] == [ids[2]]
            assert (await ask("DELETE", f"/v1/memories/{ids[2]}/"))[0] == 200
            assert (await ask("POST", "/v3/memories/search/", everybody))[0] == 503


@pytest.mark.slow
@played
async def test_append_that_a_producer_repeats_at_another_shard_is_stored_once() -> None:
    async with served() as (fleet, port):
        path = f"/streams/{','.join(fleet.tenant_on(1))}/log"
        headers = {"Content_Type": "application/json", "Producer_Id": "p", "Producer_Epoch": "0"}
        for _ in ("first stream", "stream of the same name"):
            await port.good(0, "PUT", path, b"", Content_Type="application/json")
            for number in range(5):
                sent = path, b"[%d]" % number
                named = {**headers, "Producer_Seq": str(number)}
                await asyncio.gather(*[port.good(at, "POST", *sent, **named) for at in (0, 1, 2)])
            assert await port.good(2, "GET", path) == [*range(5)]
            await port.good(2, "DELETE", path)


@played
async def test_client_of_a_caller_is_renewed_after_the_admin_key_was_refused(
    tmp_path: Path,
) -> None:
    key_file = tmp_path / "admin.key"
    write_key_file(key_file, draw_token())
    settings = settings_of(tmp_path, "eu-0", region="eu", http__admin_key_file=str(key_file))
    clients = Forwarding(settings, f"unix://{tmp_path}/node.sock")
    caller = Caller("billing", is_acted=True)
    with pytest.raises(Unauthenticated), clients.client_of(caller, 0, 1) as refused:
        raise Unauthenticated("the API key is not valid")
    with clients.client_of(caller, 0, 1) as renewed:
        assert renewed is not refused
    await clients.close()
