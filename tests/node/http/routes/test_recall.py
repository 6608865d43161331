"""Recall over HTTP: questions, prompts, the past of facts, disagreements, and the index."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem.api.facts.search_query import WEIGHTS
from crdtmem.crdt.version_vector import Context, Observed
from crdtmem.node.http.routes.recall import RecallFacts
from crdtmem.runtime.admission import Bounds
from tests.support.serving import Served, events_of, run
from tests.support.waiting import eventually

_FACTS = "/v1/spaces/team/facts"
_RECALL = f"{_FACTS}/recall"
_ASKED = {"question": "Who is Bruno?", "everybody": True}
_TEXTS = {
    "Alice has a dog called Bruno": "alice",
    "The quarterly report is due in March": "bob",
    "Bruno is afraid of thunder": "alice",
}


async def _remember(served: Served) -> dict[str, str]:
    """Remember some texts; return their ids."""
    known = {}
    for text, user in _TEXTS.items():
        body = {"text": text, "user": user, "confidence": 0.5}
        known[text] = (await served.good("POST", _FACTS, body, X_Author="ada"))["id"]
    return known


def test_every_recall_weight_can_be_set() -> None:
    names = RecallFacts.model_json_schema()["properties"]["weights"]["propertyNames"]["enum"]
    assert tuple(names) == WEIGHTS


def test_parts_of_recall_score_add_up(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _remember(served)
        answer = await served.ask("POST", _RECALL, _ASKED)
        found = answer.value
        assert [hit["fact"]["text"] for hit in found["hits"]][:2] == [
            "Bruno is afraid of thunder",
            "Alice has a dog called Bruno",
        ]
        for hit in found["hits"]:
            assert sum(hit["parts"].values()) == pytest.approx(hit["score"])
            assert hit["dot"] == hit["fact"]["dot"]
        assert answer.headers["x-context"] == found["context"]
        weighed = {**_ASKED, "weights": {"confidence": 2_000}, "count": 1}
        (best,) = (await served.good("POST", _RECALL, weighed))["hits"]
        assert best["parts"]["confidence"] == 1.0
        high = {**_ASKED, "min_score": best["score"]}
        assert (await served.good("POST", _RECALL, high))["hits"] == []
        mine = {"question": "Bruno or the report", "user": "bob"}
        (only,) = (await served.good("POST", _RECALL, mine))["hits"]
        assert only["fact"]["user"] == "bob"
        where = {**_ASKED, "where": {"text": {"contains": "dog"}}}
        (only,) = (await served.good("POST", _RECALL, where))["hits"]
        assert only["fact"]["text"] == "Alice has a dog called Bruno"

    run(tmp_path, scene)


def test_recall_is_refused_without_memory_for_its_model(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _remember(served)
        admission = served.node.admission
        admission.bounds = Bounds(memory_bytes=admission.memory_bytes + (50 << 20))
        refused = await served.ask("POST", _RECALL, _ASKED)
        assert refused.value["code"] == "overloaded"
        admission.bounds = Bounds()
        assert (await served.good("POST", _RECALL, _ASKED))["hits"]

    run(tmp_path, scene)


def test_prompt_is_filled_up_to_its_budget(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _remember(served)
        made = await served.good("POST", f"{_FACTS}/assemble", {**_ASKED, "budget_tokens": 15})
        assert made["tokens"] <= 15
        assert made["text"].startswith("- Bruno is afraid of thunder (ada, ")
        assert [fact["text"] for fact in made["facts"]] == ["Bruno is afraid of thunder"]
        assert made["context"].startswith("c1.")

    run(tmp_path, scene)


def test_prompt_of_conversation_equals_that_of_python(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("shop").facts.of(user="eve")
        turn = await facts.add("Book it on my Visa.", source="turn:user")
        old = await facts.add("Eve pays by Visa.", evidence=[f"fact:{turn.id}"])
        new = await facts.add("Eve pays by Amex.")
        await facts.relate(new.id, "replaces", old.id)
        said = [{"role": "user", "content": [{"type": "text", "text": "Book a train."}]}]
        asked = {"messages": said, "user": "eve"}
        made = await served.good("POST", "/v1/spaces/shop/facts/prompt", asked)
        assert "outdated; now: Eve pays by Amex." in made["text"]
        assert made["text"] == (await facts.prompt(said)).text
        basis = {"context": made["context"], "facts": [turn.id], "outdated": {turn.id: [new.id]}}
        event = {"operation": "publish", "value": "Booked.", "basis": basis}
        await served.good("POST", "/v1/spaces/shop/stream/calls", event)
        (held,) = (await served.node.memory.space("shop").stream("calls").read()).events
        assert held.headers["basis"] == basis

    run(tmp_path, scene)


def test_facts_are_read_listed_searched_and_recalled_as_of_past_moment(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        known = await _remember(served)
        then = (await served.good("GET", "/v1/context"))["context"]
        dog = f"{_FACTS}/{known['Alice has a dog called Bruno']}"
        await served.good("PATCH", dog, {"text": "Alice has a cat called Bruno"})
        await served.good("DELETE", f"{_FACTS}/{known['Bruno is afraid of thunder']}")
        past = await served.good("GET", f"{dog}?as_of={then}")
        assert (past["text"], past["context"]) == ("Alice has a dog called Bruno", then)
        listed: list[str] = []
        cursor: str | None = ""
        while cursor is not None:
            query = f"everybody=true&limit=1&as_of={then}{cursor}"
            page = await served.good("GET", f"{_FACTS}?{query}")
            listed += [fact["text"] for fact in page["facts"]]
            cursor = None if page["cursor"] is None else f"&cursor={page['cursor']}"
        assert listed == [*reversed(_TEXTS)]
        body = {"query": "DOG", "everybody": True, "as_of": then}
        found = (await served.good("POST", f"{_FACTS}/search", body))["facts"]
        assert [fact["text"] for fact in found] == ["Alice has a dog called Bruno"]
        recalled = await served.good("POST", _RECALL, {**_ASKED, "as_of": then})
        assert recalled["hits"][0]["fact"]["text"] == "Bruno is afraid of thunder"
        assert recalled["context"] == then
        now = await served.good("POST", _RECALL, _ASKED)
        assert now["hits"][0]["fact"]["text"] == "Alice has a cat called Bruno"

    run(tmp_path, scene)


def test_history_of_deleted_fact_is_visible_to_its_owner_only(
    tmp_path: Path,
) -> None:
    async def scene(served: Served) -> None:
        known = await _remember(served)
        path = f"{_FACTS}/{known['Alice has a dog called Bruno']}"
        await served.good("PATCH", path, {"text": "Alice has a cat"}, X_Author="bob")
        await served.good("DELETE", path)
        page = await served.good("GET", f"{path}/history?user=alice&limit=1")
        rest = await served.good("GET", f"{path}/history?cursor={page['cursor']}")
        versions = [*page["versions"], *rest["versions"]]
        told = [(row["author"], (row["value"] or {}).get("text")) for row in versions]
        assert told[:2] == [("ada", "Alice has a dog called Bruno"), ("bob", "Alice has a cat")]
        assert versions[-1]["removed"]
        foreign = await served.ask("GET", f"{path}/history?user=bob")
        assert (foreign.status, foreign.code) == (404, "unknown_name")

    run(tmp_path, scene)


def test_feed_of_conflicts_resumes_after_last_event_id(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        url = f"{served.base}{_FACTS}/disagreements?everybody=true"
        stated = {"subject": "alice", "predicate": "lives_in", "only": True}
        home = await served.good("POST", _FACTS, {**stated, "object": "Rome"}, X_Author="ada")
        claim = {"subject": "alice", "predicate": "lives_in", "object": "Oslo"}
        async with served.session.get(url) as answer:
            events = events_of(answer.content)
            first = await anext(events)
            assert (first["event"], first["data"]["disagreements"]) == ("disagreements", [])
            fact = served.node.memory.session(author="bob").space("team").handle("fact", home["id"])
            await fact._do("write", ({"claim": claim},), observed=Observed())
            opened = await anext(events)
            (one,) = opened["data"]["disagreements"]
            assert (one["kind"], one["id"]) == ("opened", home["id"])
            assert {claim["object"] for claim in one["fact"]["claims"]} == {"Rome", "Oslo"}
        await served.good("POST", f"{_FACTS}/{home['id']}/resolve", {"object": "Oslo"})
        resumed = {"Last-Event-ID": opened["id"]}
        async with served.session.get(url, headers=resumed) as answer:
            events = events_of(answer.content)
            await anext(events)
            (one,) = (await anext(events))["data"]["disagreements"]
            assert (one["kind"], one["fact"]["object"]) == ("settled", "Oslo")

    run(tmp_path, scene)


def test_feed_reports_when_facts_are_indexed(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.good("POST", _RECALL, _ASKED)
        async with served.session.get(f"{served.base}/v1/changes?space=team") as answer:
            events = events_of(answer.content)
            await anext(events)
            written = await served.good("POST", _FACTS, {"text": "Bruno barks"})
            told = [await anext(events), await anext(events)]
            assert [event["event"] for event in told] == ["changes", "vector-ready"]
            ready = told[1]["data"]
            assert ready["space"] == ["team"]
            covered = Context.parse(ready["context"]).vector
            assert covered.dominates(Context.parse(written["context"]).vector)
        (report,) = (await served.good("GET", "/v1/index"))["indexes"]
        assert (report["documents"], report["behind"], report["without_vector"]) == (1, 0, 0)
        told_of = served.node.memory.recall_indexer.on_settled
        await eventually(lambda: len(told_of) == 1, "who is gone is told no more")

    run(tmp_path, scene)


def test_index_is_listed_verified_repaired_and_rebuilt(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        assert await served.good("GET", "/v1/index") == {"indexes": []}
        await _remember(served)
        answer = await served.good("POST", _RECALL, _ASKED)
        (report,) = (await served.good("GET", "/v1/spaces/team/index"))["indexes"]
        assert (report["space"], report["documents"], report["sound"]) == (["team"], 3, True)
        assert (report["answers"]["misses"], report["answers"]["hit_rate"]) == (1, 0.0)
        index = served.node.memory.recall_indexer._indexes["team",].keeper.index
        index.remove([next(iter(index.catalogue))])
        verify = "/v1/spaces/team/index/verify"
        assert (await served.good("POST", verify))["missing"] == 1
        assert not (await served.good("POST", verify, {"repair": True}))["sound"]
        assert (await served.good("POST", verify))["sound"]
        made = await served.good("POST", "/v1/spaces/team/index/rebuild")
        assert (made["documents"], made["sound"]) == (3, True)
        assert await served.good("POST", _RECALL, _ASKED) == answer

    run(tmp_path, scene, store=f"sqlite:///{tmp_path}/store.db")


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "code"),
    [
        ("POST", _RECALL, {"question": "Who?"}, 400, "invalid_value"),
        ("POST", _RECALL, {**_ASKED, "question": " "}, 400, "invalid_value"),
        ("POST", _RECALL, {**_ASKED, "question": "x" * 20_000}, 400, "invalid_value"),
        ("POST", _RECALL, {**_ASKED, "count": 501}, 400, "invalid_value"),
        ("POST", _RECALL, {**_ASKED, "weights": {"luck": 1}}, 400, "invalid_value"),
        ("POST", _RECALL, {**_ASKED, "where": {"nothing": 1}}, 400, "invalid_value"),
        ("POST", _RECALL, {**_ASKED, "as_of": "then"}, 400, "invalid_token"),
        ("POST", f"{_FACTS}/assemble", _ASKED, 400, "invalid_value"),
        ("POST", f"{_FACTS}/assemble", {**_ASKED, "budget_tokens": 0}, 400, "invalid_value"),
        ("GET", f"{_FACTS}/nobody/history?user=ada", None, 404, "unknown_name"),
        ("GET", f"{_FACTS}/disagreements", None, 400, "invalid_value"),
        ("GET", f"{_FACTS}/disagreements?everybody=true&after=x", None, 400, "invalid_token"),
        ("GET", f"{_FACTS}?everybody=true&as_of=x", None, 400, "invalid_token"),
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


def test_disabled_recall_is_refused_with_hint(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        served.node.memory.recall_indexer.use(None)
        await _remember(served)
        answer = await served.ask("POST", _RECALL, _ASKED)
        assert (answer.status, answer.code) == (400, "config")
        assert "recall.model" in answer.value["hint"]

    run(tmp_path, scene)
