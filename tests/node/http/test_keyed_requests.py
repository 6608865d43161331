"""``Idempotency-Key`` means the same on every route that changes something."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from crdtmem import Observed
from crdtmem.api.wire.verbs import NOT_RESENT
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.keyed_requests import REPLAYED
from crdtmem.node.http.route_table import ROUTES
from crdtmem.node.http.routes.durable_streams import DURABLE_ROUTES
from crdtmem.node.http.routes.mem0 import MEM0_ROUTES
from tests.support.keyed import bearer
from tests.support.serving import Answer, Served, run
from tests.support.waiting import eventually

_WITHOUT_KEY = {
    "it changes nothing": (
        "facts_search facts_recall facts_assemble facts_prompt find_mentions receipt preview_undo "
        "read_many select_items count_items index_verify verify mem0_search mem0_find "
        "mem0_not_served read_view"
    ),
    "a repetition leads to the same state": (
        "index_rebuild backup checkpoint move_facts evict leave retire rejoin stop revoke_api_key "
        "groups_leave"
    ),
    "the consumer's node knows its open batch": "groups_take groups_commit groups_fail",
    "the form names what its page has shown": (
        "settle_on_page change_task_on_page reclaim_on_page settle_value_on_page revoke_on_page "
        "erase_on_page accept_fork_on_page correct_on_page delete_on_page"
    ),
}
_NEEDING_OTHER_MEMBERS = {"exclude", "invite"}
_CHANGING = [one for one in (*ROUTES, *MEM0_ROUTES, *DURABLE_ROUTES) if one.method != "GET"]

_S = "/v1/spaces/s"
_RING = "/v1/admin/keyring"
_TEAM = "/v1/spaces/teams,t/findings"
_FINDING = {"agent": "a", "topic": "port", "text": "The port is 80."}
_OPERATIONS: dict[str, dict[str, Any]] = {
    "register": {"operation": "set", "value": 1},
    "multi_value": {"operation": "set", "value": 1},
    "flag": {"operation": "enable"},
    "flag_disable_wins": {"operation": "enable"},
    "g_counter": {"operation": "increment"},
    "counter": {"operation": "increment"},
    "bounded_counter": {"operation": "mint", "amount": 1},
    "set": {"operation": "add", "element": 1},
    "set_remove_wins": {"operation": "add", "element": 1},
    "map": {"operation": "set", "path": "a", "value": 1},
    "log": {"operation": "pop"},
    "document": {"operation": "delete"},
    "fact": {"operation": "delete"},
    "stream": {"operation": "publish", "value": 1},
}
_BOT = {"name": "bot", "author": "bot", "role": "write", "spaces": [["s"]]}
_MESSAGES = [{"role": "user", "content": text} for text in ("I like tea.", "I live in Rome.")]

Request = tuple[str, Any]
"""The target and the body of a request."""

Prepare = Callable[[], Awaitable[Request]]
"""Writes the data that a request needs, and returns the request."""


def _plain(target: str, body: Any = None) -> Prepare:
    return AsyncMock(return_value=(target, body))


def _after(work: Callable[[], Any], target: str, body: Any = None) -> Prepare:
    async def prepare() -> Request:
        return target.format(await work()), body

    return prepare


def _batch(*ids: str) -> Any:
    return {"memories": [{"memory_id": one, "text": f"Not {one}."} for one in ids]}


class _Data:
    """Writes what the requests change."""

    def __init__(self, served: Served) -> None:
        self.served, self.space, self.made = served, served.node.memory.space("s"), count()

    def on_fact(self, target: str, body: Any = None) -> Prepare:
        async def prepare() -> Request:
            facts = self.space.facts.of(user="ann")
            ids = [(await facts.add(f"Fact {next(self.made)}.", key=key)).id for key in ("k", None)]
            return target.format(*ids), body(*ids) if callable(body) else body

        return prepare

    def on_ring(self, action: str) -> Prepare:
        async def prepare() -> Request:
            installed = await self.served.good("POST", f"{_RING}/install")
            return f"{_RING}/{action}", {"key": installed["key"]}

        return prepare

    async def task(self) -> str:
        return str((await self.space.tasks.add("mow")).id)

    def file(self) -> Any:
        return self.space.files.write("f", "one")

    def stream(self) -> Any:
        return self.served.ask("PUT", "/streams/s/d", headers={"Content-Type": "application/json"})

    def value_of_eve(self) -> Any:
        return self.served.node.memory.session(author="eve").space("s").put("e", next(self.made))

    async def clash(self) -> Request:
        register = self.space.register(f"clash-{next(self.made)}")
        for city in ("Rome", "Oslo"):
            await register.set(city, observed=Observed())
        dots = [sibling.dot for sibling in (await register.read()).siblings]
        return f"{_S}/conflicts/settle", {"key": register.key, "dots": dots, "side": dots[0]}

    async def contest(self) -> None:
        for agent in "bc":
            text = f"The port is {next(self.made)}."
            await self.served.good("POST", _TEAM, {**_FINDING, "agent": agent, "text": text})


def _requests(data: _Data) -> dict[str, Prepare]:
    """Return a request for each route."""
    on_fact = data.on_fact
    fact, memory = f"{_S}/facts/{{0}}", "/mem0/s/v1/memories/{0}/"
    setting = {"space": ["s"], "datatype": "register", "key": "t"}
    setting["do"] = _OPERATIONS["register"]
    return {
        **{f"change_{name}": _plain(f"{_S}/{name}/k", one) for name, one in _OPERATIONS.items()},
        **{f"delete_{name}": _plain(f"{_S}/{name}/absent") for name in _OPERATIONS},
        "put_register": _plain(f"{_S}/register/k", {"value": 2}),
        "put_multi_value": _plain(f"{_S}/multi_value/k", {"value": 2}),
        "put_policy": _plain(f"{_S}/policy", {"quota_keys": 1_000}),
        "transact": _plain("/v1/transactions", {"operations": [setting]}),
        "facts_add": _plain(f"{_S}/facts?user=ann", {"text": "Ann is tall."}),
        "facts_update": on_fact(fact, {"text": "Another."}),
        "facts_delete": on_fact(fact),
        "facts_delete_by_key": on_fact(f"{_S}/facts/by-key/k?user=ann"),
        "facts_delete_all": on_fact(f"{_S}/facts?user=ann"),
        "facts_resolve": on_fact(f"{fact}/resolve", {"text": "Settled."}),
        "facts_relate": on_fact(
            f"{fact}/verdict", lambda _, other: {"relation": "conflicts", "other": other}
        ),
        "instructions_write": _plain(f"{_S}/instructions/n", {"text": "Be brief."}),
        "findings_share": _plain(_TEAM, _FINDING),
        "findings_settle": _after(data.contest, f"{_TEAM}/settle", _FINDING),
        "settle_conflict": data.clash,
        "write_blob": _plain(f"{_S}/blob/b", [1]),
        "delete_blob": _plain(f"{_S}/blob/b"),
        "files_write": _plain(f"{_S}/files/f", {"content": "two"}),
        "files_change": _after(data.file, f"{_S}/files/%2F", {"operation": "purge"}),
        "files_delete": _after(data.file, f"{_S}/files/f"),
        "tasks_add": _plain(f"{_S}/tasks", {"value": 1}),
        "tasks_claim": _after(data.task, f"{_S}/tasks/claim", {}),
        "tasks_change": _after(data.task, f"{_S}/tasks/{{0}}", {"do": "cancel"}),
        "undo": _after(data.value_of_eve, "/v1/undo", {"author": "eve", "since": 0}),
        "rescue": _plain("/v1/admin/rescue", {}),
        "reclaim": _plain("/v1/admin/reclaim", {"spent": None}),
        "install_key": _plain(f"{_RING}/install", {}),
        "exchange_keys": _plain(f"{_RING}/exchange", {}),
        **{f"{action}_key": data.on_ring(action) for action in ("use", "remove", "revoke")},
        "create_api_key": _plain("/v1/admin/keys", _BOT),
        "mem0_add": _plain("/mem0/s/v3/memories/add/", {"messages": _MESSAGES, "user_id": "bo"}),
        "mem0_update": on_fact(memory, {"text": "By mem0."}),
        "mem0_delete": on_fact(memory),
        "mem0_delete_all": on_fact("/mem0/s/v1/memories/?user_id=ann"),
        "mem0_update_many": on_fact("/mem0/s/v1/batch/", _batch),
        "mem0_delete_many": on_fact("/mem0/s/v1/batch/", _batch),
        "mem0_delete_entity": on_fact("/mem0/s/v2/entities/user/ann/"),
        "mem0_feedback": on_fact(
            "/mem0/s/v1/feedback/", lambda one, _: {"memory_id": one, "feedback": "POSITIVE"}
        ),
        "durable_stream_create": _plain("/streams/s/new", [1]),
        "durable_stream_append": _after(data.stream, "/streams/s/d", [1]),
        "durable_stream_delete": _after(data.stream, "/streams/s/d"),
    }


def _note_writes(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that gets the verbs by which requests change something; the node writes too."""
    noted, ask = list[str](), HttpExchange.ask

    async def noting(exchange: HttpExchange, verb: str, *given: Any) -> Any:
        answer = await ask(exchange, verb, *given)
        if (answer.count and not answer.repeated) if verb == "commit" else verb in NOT_RESENT:
            noted.append(verb)
        return answer

    monkeypatch.setattr(HttpExchange, "ask", noting)
    return noted


def _under(key: str) -> dict[str, str]:
    return {"Idempotency-Key": key}


def test_every_route_that_is_no_get_takes_a_key_or_says_why_not() -> None:
    excused = " ".join(_WITHOUT_KEY.values()).split()
    assert {one.name for one in _CHANGING if not one.takes_key} == set(excused)


_KEYED = {one.name: one.method for one in _CHANGING if one.takes_key}
_SAMPLED = sorted(_KEYED.keys() - {"erase", *_NEEDING_OTHER_MEMBERS})


@pytest.mark.sampled
@pytest.mark.parametrize("part", range(4))
def test_retry_writes_nothing_and_another_request_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: int
) -> None:
    writes = _note_writes(monkeypatch)

    async def scene(served: Served) -> None:
        requests = _requests(_Data(served))
        assert sorted(requests) == _SAMPLED
        await served.good("PUT", f"{_S}/register/other", {"value": 1}, Idempotency_Key="taken")
        for name in _SAMPLED[part::4]:
            target, body = await requests[name]()

            async def send(
                key: str, name: str = name, sent: Request = (target, body)
            ) -> tuple[Answer, bool]:
                writes.clear()
                answer = await served.ask(_KEYED[name], *sent, _under(key))
                return answer, bool(writes)

            refused, has_written = await send("taken")
            assert (refused.status, has_written) == (422, False), (name, refused)
            first, _ = await send(name)
            assert (first.status < 300, REPLAYED.lower() in first.headers) == (True, False), first
            await requests[name]()  # What a second execution would change.
            again, has_written = await send(name)
            assert (has_written, again.headers.get(REPLAYED.lower())) == (False, "true"), name
            assert again.status < 300 or (name, again.status) == ("create_api_key", 409), again

    run(tmp_path, scene, mesh__plain_text=False)


def test_retried_erasure_leaves_newer_data_and_its_key_erases_nobody_else(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        asked, memory = {"subject": "ann", "reason": "asked"}, served.node.memory
        first = await served.good("POST", "/v1/admin/erase", asked, Idempotency_Key="e")
        for name in ("ann", "bo"):
            await memory.session(about=name).space("s").put(name, 1)
        assert await served.good("POST", "/v1/admin/erase", asked, Idempotency_Key="e") == first
        other = await served.ask("POST", "/v1/admin/erase", asked | {"subject": "bo"}, _under("e"))
        assert (other.status, other.code) == (422, "idempotency_key_reused")
        (found,) = await memory.mentions(about="bo")
        place = {"space": ["s"], "datatype": "register", "key": "bo", "dot": found.dot}
        wider = await served.ask(
            "POST", "/v1/admin/erase", asked | {"places": [place]}, _under("e")
        )
        assert (wider.status, wider.code) == (422, "idempotency_key_reused")
        assert await memory.get_many(("s",), ["ann", "bo"]) == [1, 1]

    run(tmp_path, scene)


def test_retried_page_of_a_deletion_tells_whether_more_remain(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts, target = served.node.memory.space("s").facts.of(user="ann"), f"{_S}/facts?user=ann"
        for number in range(3):
            await facts.add(f"Fact {number}.")
        for _ in range(2):
            page = await served.good("DELETE", f"{target}&limit=1", Idempotency_Key="1")
        assert await facts.count() == 2
        for deleted in (2, 0):
            rest = f"{target}&cursor={page['cursor']}"
            last = await served.good("DELETE", rest, Idempotency_Key="2")
            assert (last["deleted"], last["cursor"]) == (deleted, None)

    run(tmp_path, scene)


def test_late_attempt_stops_when_the_key_arrives_in_its_course(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("s").facts.of(user="ann")

        async def overtaken(exchange: HttpExchange) -> None:
            monkeypatch.undo()
            assert exchange.call_key is not None
            await exchange.run_key_step(exchange.call_key.record)
            exchange.call_key.is_recorded = False
            await facts.add("Stored after the other attempt.")

        monkeypatch.setattr(HttpExchange, "join_context", overtaken)
        late = await served.good("DELETE", f"{_S}/facts?user=ann", Idempotency_Key="k")
        assert (late["deleted"], await facts.count()) == (0, 1)

    run(tmp_path, scene)


def test_api_key_of_one_space_retries_requests_of_several_commits(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        key = await served.good("POST", "/v1/admin/keys", _BOT)
        headers, facts = bearer(key) | _under("k"), served.node.memory.space("s").facts
        body = {"messages": _MESSAGES, "user_id": "bo"}
        for left in (2, 0):
            answer = await served.ask("POST", "/mem0/s/v3/memories/add/", body, headers)
            assert (answer.status, await facts.of(user="bo").count()) == (200, left)
            await facts.of(user="bo").delete_all()

    run(tmp_path, scene)


@pytest.mark.parametrize("size", [3, 1_200_000])
def test_other_bytes_of_a_blob_under_a_used_key_are_refused(tmp_path: Path, size: int) -> None:
    async def scene(served: Served) -> None:
        for last, status in (b"a", 200), (b"b", 422), (b"a", 200):
            answer = await served.ask("PUT", f"{_S}/blob/b", None, _under("k"), bytes(size) + last)
            assert answer.status == status
        assert await served.node.memory.space("s").blob("b").read() == bytes(size) + b"a"

    run(tmp_path, scene)


def test_late_copy_of_a_delete_that_found_nothing_spares_newer_data(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        file, stream = f"{_S}/files/n.md", "/streams/s/n"
        for target, making in {
            file: ("PUT", file, {"content": "x"}),
            f"{_S}/facts/by-key/n": ("POST", f"{_S}/facts", {"text": "a", "key": "n"}),
            stream: ("PUT", stream),
        }.items():
            assert (await served.ask("DELETE", target, None, _under(target))).status == 404
            assert (await served.ask(*making)).status < 300
            late = await served.ask("DELETE", target, None, _under(target))
            assert (late.status, late.headers.get(REPLAYED.lower())) == (404, "true")
            assert (await served.ask("GET", target)).status == 200

    run(tmp_path, scene)


def test_erasure_leaves_the_keys_of_other_persons_requests_compared(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory, headers = served.node.memory, {"X-About": "bob"}
        requests = {
            f"{_S}/register/a": [{"operation": "set", "value": value} for value in (1, 2)],
            f"{_S}/tasks": [{"value": value} for value in (1, 2)],
            f"{_S}/facts": [{"text": text, "user": "bob"} for text in ("Is tall.", "Is old.")],
        }
        for target, (first, _) in requests.items():
            answer = await served.ask("POST", target, first, headers | {"Idempotency-Key": target})
            assert answer.status < 300, answer
        await memory.erase("zelda", reason="asked")
        await eventually(
            lambda: not memory.engine.replica.erased.has_unreported(memory.replica_id), "the pass"
        )
        for target, (_, other) in requests.items():
            answer = await served.ask("POST", target, other, headers | {"Idempotency-Key": target})
            assert answer.code == "idempotency_key_reused", target

    run(tmp_path, scene)
