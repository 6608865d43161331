"""``crdtmem recall`` and ``crdtmem index`` against real nodes: answers, reasons, and upkeep."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem.api.facts.search_query import PARTS_EXPLAINED
from crdtmem.recall.scoring import PARTS
from tests.cli.conftest import Run
from tests.support.processes import NodeProcess
from tests.support.serving import serving
from tests.support.waiting import Scenario

_TEXTS = ("Alice has a dog called Bruno", "Bruno is afraid of [red] thunder", "The sky is blue")
_ASKED = ("Who is Bruno?", "--user", "alice")


def _remember(run: Run, node_url: str, space: str) -> None:
    for text in _TEXTS:
        said = (space, text, "--user", "alice", "--author", "ada", "--confidence", "0.5")
        assert run("facts", "add", "--node", node_url, *said).code == 0


def test_every_part_of_a_score_is_explained() -> None:
    assert tuple(PARTS_EXPLAINED) == (*PARTS, "verdict")


@pytest.mark.slow
def test_prompt_prints_memories_of_one_user(run: Run, ask: Run, node: NodeProcess) -> None:
    run("facts", "add", "prompted", "Eve cannot eat nuts.", "--user", "eve", "--node", node.url)
    asked = ("prompt", "prompted", "Order a meal.", "Yes, please.", "--user")
    assert ask(*asked, "eve").out.splitlines()[1].startswith("- Eve cannot eat nuts. (")
    assert ask(*asked, "bob", "--json").json["text"] == ""


def test_recall_prints_hits_and_explains_their_scores(
    run: Run, ask: Run, node: NodeProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "160")
    _remember(run, node.url, "asked")
    found = ask("recall", "asked", *_ASKED, "--json").json
    assert {hit["fact"]["text"] for hit in found["hits"][:2]} == set(_TEXTS[:2])
    for hit in found["hits"]:
        assert sum(hit["parts"].values()) == pytest.approx(hit["score"])
    best = found["hits"][0]
    plain = ask("recall", "asked", *_ASKED, "--limit", "1").out
    assert best["fact"]["text"] in plain
    assert f"{best['score']:.3f}" in plain
    assert "lexical" not in plain
    weighed = ("--weight", "confidence=2", "--min-score", "1")
    best = ask("recall", "asked", *_ASKED, *weighed, "--json").json["hits"][0]
    explained = ask("recall", "asked", *_ASKED, *weighed, "--explain").out
    for shown in (f"{best['score']:.3f}", "1.000", "confidence: how sure", found["context"]):
        assert shown in explained
    assert "Bruno is afraid of [red] thunder" in explained
    assert "recency" not in explained


def test_recall_with_a_reranker_explains_its_part(
    run: Run, ask: Run, node: NodeProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def logits(model: str, question: str, texts: list[str]) -> list[int]:
        assert (model, question) == ("some/model", _ASKED[0])
        return [-9, 9, 0]

    monkeypatch.setattr("crdtmem.api.facts.reranking.cross_encoder_logits", logits)
    _remember(run, node.url, "reranked")
    asked = ("recall", "reranked", *_ASKED, "--weight=update=0", "--json")
    plain, found = ask(*asked).json["hits"], ask(*asked, "--rerank=some/model").json["hits"]
    assert found[0]["fact"]["id"] == plain[1]["fact"]["id"]
    assert "rerank: the reranker" in ask(*asked[:-1], "--rerank=some/model", "--explain").out


def test_recall_with_a_budget_prints_the_prompt_and_explains_what_it_lacks(
    run: Run, ask: Run, node: NodeProcess
) -> None:
    _remember(run, node.url, "prompted")
    asked = ("recall", "prompted", *_ASKED, "--budget", "16")
    printed, prompt = ask(*asked), ask(*asked, "--json").json["prompt"]
    assert printed.out == f"{prompt['text']}\n"
    assert "2 left out" in printed.err
    assert [one["reason"] for one in prompt["left_out"]] == ["budget"] * 2
    explained = ask(*asked, "--explain").out
    assert (explained.count("has a line"), explained.count("left out: it does")) == (1, 2)


def test_weak_answers_are_announced_and_left_out_on_demand(
    run: Run, ask: Run, node: NodeProcess
) -> None:
    text = "I am allergic to nuts."
    assert run("facts", "add", "--node", node.url, "weak", text, "--user", "alice").code == 0
    asked = ("recall", "weak", "What can I cook?", "--user", "alice")
    (hit,) = ask(*asked, "--json").json["hits"]
    assert (hit["fact"]["text"], hit["weak"]) == (text, True)
    shown = ask(*asked)
    assert text in shown.out
    assert "these are the nearest" in shown.err
    assert ask(*asked, "--min-score", "0", "--json").json["hits"] == []


def test_recall_with_as_of_finds_past_facts(run: Run, ask: Run, node: NodeProcess) -> None:
    _remember(run, node.url, "past")
    found = ask("recall", "past", *_ASKED, "--json").json
    for hit in found["hits"]:
        run("facts", "delete", "--node", node.url, "past", hit["fact"]["id"])
    assert ask("recall", "past", *_ASKED, "--json").json["hits"] == []
    assert "nothing that is remembered" in ask("recall", "past", *_ASKED).err
    then = ask("recall", "past", *_ASKED, "--as-of", found["context"], "--json").json
    order = [[hit["fact"]["id"] for hit in answer["hits"]] for answer in (found, then)]
    assert order[0] == order[1]


def test_recall_needs_a_scope_or_everybody(ask: Run) -> None:
    refused = ask("recall", "asked", "Who?", "--json", code=4).json["error"]
    assert (refused["code"], bool(refused["hint"])) == ("invalid_value", True)
    ask("recall", "asked", " ", "--everybody", code=4)
    for wrong in ("luck=1", "trust=-1"):
        ask("recall", "asked", *_ASKED, "--weight", wrong, code=4)
    for wrong in ("trust", "trust=much", "trust=inf", "trust=nan"):
        ask("recall", "asked", *_ASKED, "--weight", wrong, code=2)


def test_verify_finds_and_repairs_an_incomplete_index(run: Run, tmp_path: Path) -> None:
    """The node is in this process, so that its index can be harmed behind its back."""

    def command(*arguments: str, code: int = 0) -> str:
        outcome = run(
            "index", *arguments[:1], "--node", str(tmp_path / "node.sock"), *arguments[1:]
        )
        assert outcome.code == code, outcome
        return outcome.out + outcome.err

    async def scene() -> None:
        async with asyncio.timeout(Scenario.limit_s), serving(tmp_path) as served:
            assert "no index yet" in await asyncio.to_thread(command, "status")
            facts = served.node.memory.space("team").facts
            for text in _TEXTS:
                await facts.add(text)
            await facts.recall("Who is Bruno?", everybody=True)
            assert "team" in await asyncio.to_thread(command, "status", "team")
            index = served.node.memory.recall_indexer._indexes["team",].keeper.index
            index.remove([next(iter(index.catalogue))])
            assert "not sound" in await asyncio.to_thread(command, "verify", "team", code=6)
            mended = await asyncio.to_thread(command, "verify", "team", "--repair")
            assert "that is mended" in mended
            assert "sound" in await asyncio.to_thread(command, "verify", "team")
            made = await asyncio.to_thread(command, "rebuild", "team", "--json")
            assert '"documents": 3' in made

    asyncio.run(scene())
