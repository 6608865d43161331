"""Files over HTTP."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Overloaded, Policy
from crdtmem.api.transfer.export import to_json
from crdtmem.node.http.exchange import HttpExchange
from tests.node.http.description import fits_description
from tests.support.serving import Served, run

_FILES = "/v1/spaces/team/files"
_PLAN = f"{_FILES}/notes%2Fplan.md"


@pytest.mark.slow
def test_file_is_written_edited_and_read_now_and_in_the_past(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async def ask(method: str, below: str = "", body: Any = None, query: str = "") -> Any:
            answer = await served.ask(method, _PLAN + below + query, body, {"X-About": "kim"})
            fits_description(below, answer, method, "/v1/spaces/{space}/files/{path}" + below)
            return answer.value

        first = await ask("POST", body={"operation": "create", "content": "Rome\n"})
        await ask("POST", body={"operation": "insert", "line": 1, "text": "Oslo"})
        await ask("PUT", body={"content": "Bern\nRome\n", "base": "Rome\n"})
        last = await ask("GET")
        assert last["content"] == "Bern\nRome\nOslo\n"
        assert await ask("GET", "/view", query="?first=2&last=2") == {"text": "     2\tRome"}
        assert await served.good("GET", f"{_FILES}/%2F/view") == {"text": "notes/\nnotes/plan.md"}
        page = await ask("GET", "/history", query="?limit=1")
        rest = await ask("GET", "/history", query=f"?cursor={page['cursor']}")
        assert (len(rest["versions"]), rest["cursor"]) == (2, None)
        past = await ask("GET", query=f"?as_of={page['cursor']}")
        assert past == {"content": "Rome\n", "hash": first["file"]["hash"]}
        changed = await ask("DELETE", query=f"?expect={first['file']['hash']}")
        assert changed["code"] == "condition_failed"
        assert (await ask("PUT", body={"content": "a", "base": 7}))["code"] == "invalid_value"
        assert await served.node.memory.mentions("Oslo", about="kim")
        await ask("DELETE", query=f"?expect={last['hash']}")
        assert (await ask("GET"))["code"] == "unknown_name"
        assert (await served.good("POST", f"{_FILES}/notes", {"operation": "purge"}))["purged"] == 1

    run(tmp_path, scene)


@pytest.mark.parametrize("resolver", ["latest", "keep_all"])
def test_files_are_listed_in_pages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, resolver: str
) -> None:
    for module in ("http.backend", "handlers.memory"):
        monkeypatch.setattr(f"crdtmem.node.{module}.KEYS_PER_GET", 2)

    async def scene(served: Served) -> None:
        await served.node.memory.space("team").set_policy(Policy(resolver=resolver))
        for path in ("a/1", "a/2", "a/3", "b"):
            await served.node.memory.space("team").files.write(path, path)
        first = await served.good("GET", f"{_FILES}?folder=a&limit=2")
        rest = await served.good("GET", f"{_FILES}?folder=a&limit=2&cursor={first['cursor']}")
        assert [one["path"] for one in first["files"] + rest["files"]] == ["a/1", "a/2", "a/3"]
        assert rest["cursor"] is None

    run(tmp_path, scene)


@pytest.mark.slow
def test_repeated_changes_of_a_file_count_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Once a node has measured its pace, it admits only one of the two large attempts at a time.
    monkeypatch.setattr("crdtmem.runtime.admission._LEAST_BYTES", 8 << 20)

    async def scene(served: Served) -> None:
        files, moved = served.node.memory.space("team").files, f"{_FILES}/trip.md"
        changes = [
            ("POST", _PLAN, {"operation": "create", "content": "Rome\n"}),
            ("POST", _PLAN, {"operation": "insert", "line": 0, "text": "Oslo"}),
            ("POST", _PLAN, {"operation": "str_replace", "old": "Rome", "new": "Bern"}),
            ("POST", _PLAN, {"operation": "rename", "new": "trip.md"}),
            ("DELETE", moved, None),
            ("PUT", moved, {"content": to_json(bytes(1_100_000))}),
        ]
        for number, change in enumerate(changes):
            if change[0] == "DELETE":
                assert await files.read("trip.md") == "Oslo\nBern\n"
            attempts = [served.good(*change, Idempotency_Key=str(number)) for _ in range(2)]
            assert sorted(one["repeated"] for one in await asyncio.gather(*attempts)) == [0, 1]
        assert (await served.good("GET", moved))["content"] == bytes(1_100_000)
        await files.write("trip.md", "Later")
        for number, change in enumerate(changes):
            assert (await served.good(*change, Idempotency_Key=str(number)))["repeated"]
        assert [(one.path, one.size) for one in await files.list()] == [("trip.md", 5)]
        reused = await served.ask("PUT", moved, {"content": "Other"}, {"Idempotency-Key": "0"})
        assert reused.code == "idempotency_key_reused"

    run(tmp_path, scene)


def test_clashing_write_keeps_a_copy_and_counts_once(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        files, body = served.node.memory.space("team").files, {"content": "9\n", "base": "5\n"}
        await served.good("PUT", _PLAN, {"content": "2\n"})
        written = await served.good("PUT", _PLAN, body, Idempotency_Key="a")
        assert [await files.read(one.path) for one in await files.list()] == ["2\n", "9\n"]
        await files.write(written["file"]["path"], "7\n")
        assert (await served.good("PUT", _PLAN, body, Idempotency_Key="a"))["repeated"]
        assert [await files.read(one.path) for one in await files.list()] == ["2\n", "7\n"]

    run(tmp_path, scene)


def test_retry_finishes_the_delete_of_a_folder_that_was_interrupted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("api.files.files", "node.http.keyed_files"):
        monkeypatch.setattr(f"crdtmem.{module}.FILES_PER_WRITE", 2)
    commit = HttpExchange.commit

    async def only_once(exchange: HttpExchange, *given: Any) -> Any:
        if exchange.has_written:
            raise Overloaded("the node is busy")
        return await commit(exchange, *given)

    async def scene(served: Served) -> None:
        files = served.node.memory.space("team").files
        for name in "abc":
            await files.write(f"notes/{name}", name)
        monkeypatch.setattr(HttpExchange, "commit", only_once)
        request = "DELETE", f"{_FILES}/notes", None, {"Idempotency-Key": "a"}
        refused, finished, repeated = [(await served.ask(*request)).value for _ in range(3)]
        assert refused["state_left"] == "what the request has written until now stays"
        assert (finished["repeated"], repeated["repeated"], await files.list()) == (False, True, [])

    run(tmp_path, scene)


def test_retry_of_a_request_without_a_last_record_leaves_later_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("crdtmem.node.http.keyed_files.FILES_PER_WRITE", 2)

    async def scene(served: Served) -> None:
        team = served.node.memory.space("team")
        requests = [
            ("PUT", _PLAN, {"content": "a"}),
            ("POST", _PLAN, {"operation": "str_replace", "old": "a", "new": "a"}),
            ("POST", f"{_FILES}/%2F", {"operation": "purge"}),
            ("DELETE", f"{_FILES}/full", None),
        ]
        for is_retry, content in enumerate("ab"):
            for path in ("notes/plan.md", "full/1", "full/2"):
                await team.files.write(path, content)
            for number, request in enumerate(requests):
                answer = await served.good(*request, Idempotency_Key=str(number))
                assert answer["repeated"] == is_retry
        assert [await team.files.read(one.path) for one in await team.files.list()] == ["b"] * 3
        assert len(await team.files.history("notes/plan.md")) == 2
        assert (await team.files.purge(), await team.get("//")) == (2, None)

    run(tmp_path, scene)


def test_refusals_of_file_routes_name_a_way_out(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        files = served.node.memory.space("team").files
        await files.write("notes/plan.md", b"1")
        for method, path, body, status, said in [
            ("GET", f"{_FILES}/notes", None, 404, "?folder="),
            ("PUT", f"{_FILES}/notes/trip.md", {"content": ""}, 404, "%2F"),
            ("PUT", f"{_FILES}/{'a' * 1_201}", {"content": ""}, 413, "shorter path"),
            ("POST", _PLAN, {"operation": "rename", "new": "a" * 1_201}, 413, "shorter path"),
            ("PUT", _PLAN, {"content": {"$bytes": "!!"}}, 400, "base64"),
            ("PUT", _PLAN, {"content": to_json(b"3"), "base": to_json(b"2")}, 409, "base"),
        ]:
            answer = await served.ask(method, path, body)
            assert (answer.status, said in answer.value["hint"]) == (status, True), answer.value
        await served.good("PUT", _PLAN, {"content": to_json(b"2"), "base": to_json(b"1")})
        assert [await files.read(one.path) for one in await files.list()] == [b"2"]

    run(tmp_path, scene)
