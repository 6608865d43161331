"""Facts over HTTP: paths, headers and bodies."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import Any

import pytest

from crdtmem.api.facts import Claim, Fact, Said
from crdtmem.node.http.models.facts import ClaimAnswer, FactAnswer, SaidBody
from tests.support.serving import Served, run, segment

_FACTS = "/v1/spaces/team/facts"
_OF_ADA = f"{_FACTS}?user=ada"


def test_fact_models_have_every_field_of_facts() -> None:
    assert set(SaidBody.model_fields) == set(Said.__annotations__)
    assert set(ClaimAnswer.model_fields) == {item.name for item in dataclasses.fields(Claim)}
    told = {item.name for item in dataclasses.fields(Fact)} | {"observed", "kind"}
    assert set(FactAnswer.model_fields) == told


def test_repeated_fact_is_recognised(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        body = {"text": "Alice lives in Rome.", "user": "ada", "confidence": 0.5, "tags": ["home"]}
        made = await served.ask("POST", _FACTS, body, {"X-Author": "ada", "X-Trust": "2"})
        assert (made.status, made.value["action"]) == (201, "add")
        assert made.headers["x-context"] == made.value["context"]
        again = await served.ask("POST", _FACTS, body, {"X-Author": "bob"})
        assert (again.status, again.value["action"], again.value["id"]) == (
            200,
            "noop",
            made.value["id"],
        )
        fact = await served.good(
            "GET", f"{_FACTS}/{made.value['id']}", X_Context=again.value["context"]
        )
        assert (fact["authors"], fact["tags"], fact["contested"]) == (
            ["ada", "bob"],
            ["home"],
            False,
        )
        assert {claim["author"]: claim["trust"] for claim in fact["claims"]} == {"ada": 2, "bob": 0}

    run(tmp_path, scene)


def test_fact_with_a_key_is_read_counted_and_deleted(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        body = {"text": "Alice lives in Rome.", "user": "ada", "key": "home/1"}
        made = await served.good("POST", _FACTS, body)
        keyed = f"{_FACTS}/by-key/{segment('home/1')}"
        assert (await served.good("GET", f"{keyed}?user=ada"))["id"] == made["id"]
        assert (await served.ask("GET", keyed)).status == 404
        where = segment('{"text": {"contains": "Rome"}}')
        assert (await served.good("GET", f"{_FACTS}/count?user=ada&where={where}"))["count"] == 1
        assert (await served.ask("GET", f"{_FACTS}/count")).status == 400
        again = {"Idempotency-Key": "1"}
        for _ in range(2):
            gone = await served.ask("DELETE", f"{keyed}?user=ada", None, again)
            assert (gone.status, gone.value["id"]) == (200, made["id"])
        assert (await served.good("GET", f"{_FACTS}/count?everybody=true"))["count"] == 0

    run(tmp_path, scene)


def test_single_value_is_replaced_and_deleted(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        stated = {"subject": "alice", "predicate": "lives_in", "only": True}
        home = await served.good("POST", _FACTS, {**stated, "object": "Rome"})
        moved = await served.good("POST", _FACTS, {**stated, "object": {"$bytes": "AP8="}})
        assert (moved["action"], moved["id"]) == ("update", home["id"])
        assert (await served.good("GET", f"{_FACTS}/{home['id']}"))["object"] == b"\x00\xff"
        assert (await served.good("POST", _FACTS, stated))["action"] == "delete"
        answer = await served.ask("GET", f"{_FACTS}/{home['id']}")
        assert (answer.status, answer.code) == (404, "unknown_name")
        answer = await served.ask("POST", _FACTS, {"predicate": "lives_in", "only": True})
        assert (answer.status, answer.code) == (400, "invalid_value")

    run(tmp_path, scene)


def test_update_keeps_omitted_fields_and_removes_null_ones(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        said = {
            "text": "one",
            "key": "k",
            "source": "chat",
            "confidence": 0.5,
            "metadata": {"a": 1},
        }
        path = f"{_FACTS}/{(await served.good('POST', _FACTS, said))['id']}"
        await served.good("PATCH", path, {"source": None, "metadata": {"b": 2}})
        fact = await served.good("GET", path)
        assert "source" not in fact
        assert (fact["text"], fact["confidence"], fact["metadata"]) == (
            "one",
            0.5,
            {"a": 1, "b": 2},
        )
        await served.good("PATCH", path, {"text": "two", "expect": fact["observed"]})
        stale = await served.ask("PATCH", path, {"text": "three", "expect": fact["observed"]})
        assert (stale.status, stale.code) == (409, "condition_failed")
        assert [claim["text"] for claim in stale.value["siblings"]] == ["two"]
        kept = await served.ask("DELETE", f"{path}?expect={fact['observed']}")
        assert kept.status == 409
        await served.good("DELETE", f"{path}?expect={stale.value['observed']}")
        assert (await served.ask("GET", path)).status == 404

    run(tmp_path, scene)


def test_facts_are_found_by_scope_words_and_filter_in_pages(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        for number in range(7):
            user = "ada" if number < 5 else "bob"
            body = {"text": f"Fact {number}", "user": user, "metadata": {"number": number}}
            await served.good("POST", _FACTS, body)
        unsaid = await served.ask("GET", _FACTS)
        assert (unsaid.status, unsaid.code) == (400, "invalid_value")
        assert len((await served.good("GET", f"{_FACTS}?everybody=true"))["facts"]) == 7
        seen: list[str] = []
        cursor: str | None = ""
        while cursor is not None:
            page = await served.good("GET", f"{_OF_ADA}&limit=2{cursor}")
            seen += [fact["text"] for fact in page["facts"]]
            cursor = None if page["cursor"] is None else f"&cursor={page['cursor']}"
        assert seen == [f"Fact {number}" for number in reversed(range(5))]
        where = {"metadata.number": {"gte": 3}}
        found = await served.good("POST", f"{_FACTS}/search", {"user": "ada", "where": where})
        assert [fact["text"] for fact in found["facts"]] == ["Fact 4", "Fact 3"]
        assert found == await served.good("GET", f"{_OF_ADA}&where={segment(json.dumps(where))}")
        found = await served.good("GET", f"{_FACTS}?everybody=true&query=fact%206")
        assert [fact["user"] for fact in found["facts"]] == ["bob"]

    run(tmp_path, scene)


def test_facts_of_other_users_are_not_found(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        made = await served.good("POST", _OF_ADA, {"text": "mine"})
        path = f"{_FACTS}/{made['id']}"
        assert (await served.good("GET", f"{path}?user=ada"))["user"] == "ada"
        for method, more in (("GET", None), ("PATCH", {"text": "yours"}), ("DELETE", None)):
            answer = await served.ask(method, f"{path}?user=bob", more)
            assert (answer.status, answer.code) == (404, "unknown_name")
        foreign = await served.ask("POST", _OF_ADA, {"text": "his", "user": "bob"})
        assert (foreign.status, foreign.code) == (400, "invalid_value")

    run(tmp_path, scene)


async def _contested(served: Served) -> str:
    """Write two concurrent claims of one fact; return its path."""
    stated = {"subject": "alice", "predicate": "lives_in", "only": True}
    home = await served.good("POST", _FACTS, {**stated, "object": "Rome"}, X_Author="ada")
    claim = {"subject": "alice", "predicate": "lives_in", "object": "Oslo"}
    other = {"operation": "write", "changes": {"claim": claim}, "observed": "o1.kA"}
    await served.good("POST", f"/v1/spaces/team/fact/{home['id']}", other, X_Author="bob")
    return f"{_FACTS}/{home['id']}"


def test_conflict_is_listed_with_its_claims_and_settled(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = await _contested(served)
        (fact,) = (await served.good("GET", f"{_FACTS}/conflicts?everybody=true"))["facts"]
        claims = {claim["object"]: claim for claim in fact["claims"]}
        assert {name: claim["author"] for name, claim in claims.items()} == {
            "Rome": "ada",
            "Oslo": "bob",
        }
        nobody = await served.ask("POST", f"{path}/resolve", {"dot": "0" * 16 + ":7"})
        assert (nobody.status, nobody.code) == (404, "unknown_name")
        chosen = {"dot": claims["Rome"]["dot"], "observed": fact["observed"]}
        settled = await served.good("POST", f"{path}/resolve", chosen, X_Author="eve")
        assert settled["reason"] == "settled"
        fact = await served.good("GET", path)
        assert (fact["object"], fact["author"], fact["contested"]) == ("Rome", "eve", False)
        assert (await served.good("GET", f"{_FACTS}/conflicts?everybody=true"))["facts"] == []

    run(tmp_path, scene)


def test_repeated_write_counts_once_and_is_answered_as_repeated(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        body = {"text": "one", "key": "k"}
        made = await served.good("POST", _FACTS, body, Idempotency_Key="1")
        path = f"{_FACTS}/{made['id']}"
        seen = (await served.good("GET", path))["observed"]
        changes: dict[str, Any] = {"text": "two", "expect": seen}
        first = await served.good("PATCH", path, changes, Idempotency_Key="2")
        await served.good("PATCH", path, {"text": "three"})
        again = await served.good("PATCH", path, changes, Idempotency_Key="2")
        assert (first["repeated"], again["repeated"], again["dot"]) == (False, True, first["dot"])
        again = await served.good("POST", _FACTS, body, Idempotency_Key="1")
        assert again["repeated"]
        assert (await served.good("GET", path))["text"] == "three"
        await served.good("DELETE", path, Idempotency_Key="3")
        assert (await served.good("DELETE", path, Idempotency_Key="3"))["repeated"]
        assert (await served.ask("DELETE", path, headers={"Idempotency-Key": "4"})).status == 404
        assert (await served.ask("DELETE", path)).status == 404

    run(tmp_path, scene)


def test_instructions_have_versions_and_facts_drift(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/instructions"
        assert (await served.ask("GET", f"{path}/support")).status == 404
        first = await served.good("PUT", f"{path}/support", {"text": "Be kind."})
        reference = [first["name"], first["version"]]
        old = await served.good("POST", _OF_ADA, {"text": "derived", "instruction": reference})
        assert (await served.good("GET", f"{_FACTS}/drift?user=ada"))["facts"] == []
        second = await served.good("PUT", f"{path}/support", {"text": "Be quick."})
        assert await served.good("GET", f"{path}/support") == second
        for _ in range(2):
            third = {"text": "Be brief."}
            written = await served.good("PUT", f"{path}/brief", third, Idempotency_Key="b")
            assert written["number"] == 1
            await served.good("PUT", f"{path}/brief", {"text": "Be long."}, Idempotency_Key="l")
        assert (await served.good("GET", f"{path}/support/versions"))["versions"] == [first, second]
        assert (await served.good("GET", path))["names"] == ["brief", "support"]
        other = {"Idempotency-Key": "b"}
        refused = await served.ask("PUT", f"{path}/new", {"text": "Be new."}, other)
        assert (refused.status, refused.code) == (422, "idempotency_key_reused")
        (drifted,) = (await served.good("GET", f"{_FACTS}/drift?user=ada"))["facts"]
        assert drifted["id"] == old["id"]

    run(tmp_path, scene)


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "code"),
    [
        ("POST", _FACTS, {}, 400, "invalid_value"),
        ("POST", _FACTS, {"text": "a", "unheard": 1}, 400, "invalid_value"),
        ("POST", _FACTS, {"text": "a", "confidence": 2}, 400, "invalid_value"),
        ("POST", _FACTS, {"text": "a", "valid_at": "yesterday"}, 400, "invalid_value"),
        ("POST", _FACTS, {"text": "a", "evidence": ["fact:nowhere"]}, 400, "invalid_value"),
        ("POST", _FACTS, {"text": "a", "tags": "one"}, 400, "invalid_value"),
        ("PATCH", f"{_FACTS}/nobody", {"text": "a"}, 404, "unknown_name"),
        ("PATCH", f"{_FACTS}/nobody", {}, 400, "invalid_value"),
        ("POST", f"{_FACTS}/nobody/resolve", {"text": "a"}, 404, "unknown_name"),
        ("GET", f"{_FACTS}?user=", None, 400, "invalid_value"),
        ("GET", f"{_OF_ADA}&where=7", None, 400, "invalid_value"),
        ("GET", f"{_OF_ADA}&where=%7B", None, 400, "invalid_value"),
        ("GET", f"{_OF_ADA}&where=%7B%22nothing%22%3A1%7D", None, 400, "invalid_value"),
        ("GET", f"{_OF_ADA}&cursor=kQE", None, 400, "invalid_token"),
        ("GET", f"{_OF_ADA}&limit=1001", None, 400, "invalid_value"),
        ("POST", f"{_FACTS}/search", {"everybody": True, "query": " "}, 400, "invalid_value"),
        ("PUT", "/v1/spaces/team/instructions/a", {"text": ""}, 400, "invalid_value"),
    ],
)  # fmt: skip
def test_invalid_request_is_refused_with_hint(
    method: str, path: str, body: Any, status: int, code: str, tmp_path: Path
) -> None:
    async def scene(served: Served) -> None:
        answer = await served.ask(method, path, body)
        assert (answer.status, answer.code) == (status, code)
        assert answer.value["hint"]

    run(tmp_path, scene)


def test_facts_of_user_are_deleted_in_several_requests(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        for number in range(3):
            await served.good("POST", _FACTS, {"text": f"fact {number}", "user": "ada"})
        await served.good("POST", _FACTS, {"text": "Bob likes tea.", "user": "bob"})
        refused = await served.ask("DELETE", _FACTS)
        assert refused.status == 400
        part = await served.good("DELETE", f"{_OF_ADA}&limit=2")
        assert (part["deleted"], part["kept"]) == (2, 0)
        rest = await served.good("DELETE", f"{_OF_ADA}&cursor={part['cursor']}")
        assert rest == {"deleted": 1, "kept": 0, "cursor": None}
        left = await served.good("GET", f"{_FACTS}?everybody=true")
        assert [fact["text"] for fact in left["facts"]] == ["Bob likes tea."]

    run(tmp_path, scene)
