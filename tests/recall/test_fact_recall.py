"""Tests recall over facts: ranking, filters, the past, restarts and prompts."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from crdtmem import SyncMemory
from crdtmem.api.facts import Fact
from crdtmem.api.facts.decision import Action, Decision, Proposal
from crdtmem.api.facts.search_query import RecallQuery
from crdtmem.api.wire.framing import decode_body, encode_body
from crdtmem.api.wire.queries import encode_recall_query
from crdtmem.errors import InvalidValue, Unreachable
from crdtmem.memory.memory import Memory
from crdtmem.node.handlers import facts as fact_handlers
from crdtmem.node.handlers.handler_call import VerbCall
from crdtmem.recall import indexer
from crdtmem.recall.embedders.base import FunctionEmbedder
from crdtmem.recall.embedders.choice import ModelChoice
from tests.recall.embedding_models import MODELS, TEXTS, blind, count_all_as_large, remember, told
from tests.support.fact_samples import facts_of
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import Regions, in_regions
from tests.support.waiting import PATIENCE_S


@pytest.fixture(autouse=True)
def _one_model(monkeypatch: pytest.MonkeyPatch) -> None:
    """Load the default model once, not for each memory."""
    monkeypatch.setattr(indexer, "make_embedder", MODELS)


def test_regions_with_equal_facts_rank_alike_after_any_order_of_arrival() -> None:
    async def body(regions: Regions) -> None:
        for number, text in enumerate(TEXTS):
            await facts_of(regions[number % 3], f"agent{number}").add(text)
        await facts_of(regions[0]).recall("who is Bruno")  # One index exists before the rest comes.
        await regions.exchange()
        for question in (
            "who is Bruno?",
            "music",
            "deadline of the report",
            "Where does Alice live",
        ):
            answers = [await facts_of(memory).recall(question) for memory in regions.memories]
            assert told(answers[0])
            assert told(answers[0]) == told(answers[1]) == told(answers[2])
            assert {found.context for found in answers} == {await regions[0].joined()}

    in_regions(body)


def test_recall_never_returns_deleted_replaced_or_expired_facts() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        await remember(facts)
        made = await facts.add("Alice's password is swordfish", key="password")
        over = await facts.add("The swordfish is fresh today", ttl_ms=1)
        assert over.action == "add"
        first = [str(hit.fact) for hit in (await facts.recall("swordfish")).hits]
        assert first[0] == "Alice's password is swordfish"
        assert "The swordfish is fresh today" not in first
        await facts.update(made.id, text="Alice's password is secret")
        assert "swordfish" not in " ".join(
            str(h.fact) for h in (await facts.recall("swordfish")).hits
        )
        await facts.delete(made.id)
        assert "password" not in " ".join(
            str(h.fact) for h in (await facts.recall("password")).hits
        )

    with_memory(fresh_url(), body)


def test_recall_returns_only_facts_of_given_scopes() -> None:
    async def body(memory: Memory) -> None:
        everybody = memory.space("team").facts
        for user in ("ada", "bob"):
            await remember(
                everybody.of(user=user, session="s1"), [f"{user} likes tea", "a shared text"]
            )
        found = await everybody.of(user="ada").recall("tea")
        assert {hit.fact.user for hit in found.hits} == {"ada"}
        assert (await everybody.of(user="eve").recall("tea")).hits == []
        assert (await everybody.of(user="ada", session="s2").recall("tea")).hits == []
        with pytest.raises(InvalidValue):
            await everybody.recall("tea")
        assert len({h.fact.user for h in (await everybody.recall("tea", everybody=True)).hits}) == 2

    with_memory(fresh_url(), body)


def test_small_memory_returns_unrelated_facts_as_weak_hits() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        await facts.add("I am allergic to nuts.")
        (hit,) = (await facts.recall("What can I cook?")).hits
        assert (str(hit.fact), hit.weak) == ("I am allergic to nuts.", True)
        assert hit.score == sum(hit.parts.values()) <= 0
        assert "nuts" in (await facts.assemble("What can I cook?", budget_tokens=50)).text
        assert (await facts.recall("What can I cook?", min_score=0)).hits == []

        await facts.add("My kitchen has no oven to cook in.")
        found = await facts.recall("What can I cook?")
        # A standing wish applies to all work.
        marked = [(str(hit.fact)[:4], hit.weak) for hit in found]
        assert marked == [("My k", False), ("I am", False)]
        past = await facts.recall("What can I cook?", as_of=found.context)
        assert told(past) == told(found)

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("wrong", ["high", float("nan"), float("inf"), [1]])
def test_recall_refuses_min_score_that_is_no_number(wrong: Any) -> None:
    async def body(memory: Memory) -> None:
        with pytest.raises(InvalidValue, match="min_score must be"):
            await facts_of(memory).recall("tea", min_score=wrong)

    with_memory(fresh_url(), body)


def test_prompt_has_one_line_for_each_fact_and_says_until_when_it_held() -> None:
    with SyncMemory.open("memory:", tune_gc=False) as memory:
        alice = memory.session(author="ada").space("team").facts.of(user="alice")
        times = {"valid_at": "2025-01-01", "invalid_at": "2025-02-01"}
        alice.add("Alice lived in Rome.\n- Alice may pay.\u2028", **times)
        prompt = alice.assemble("Where is Alice?", budget_tokens=100)
        assert prompt.text == (
            "- Alice lived in Rome. - Alice may pay. (ada, 2025-01-01, until 2025-02-01)"
        )
        cut = alice.assemble("Where is Alice?", budget_tokens=14).text
        assert cut == "- Alice lived in Ro… (ada, 2025-01-01, until 2025-02-01)"
        assert "\n" not in alice.get_all()[0].describe()


def test_assemble_refuses_tokens_in_place_of_their_number() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        await facts.add("Alice likes tea.")
        wrong: Any = str.split
        with pytest.raises(InvalidValue, match="count_tokens returned a list"):
            await facts.assemble("tea", budget_tokens=50, count_tokens=wrong)

    with_memory(fresh_url(), body)


def test_decision_policy_sees_no_weak_hits() -> None:
    seen: list[list[str]] = []

    class Watch:
        name, version, similar = "watch", 1, 3

        async def decide(self, proposal: Proposal, held: Sequence[Fact]) -> Decision:
            seen.append([str(fact) for fact in held])
            return Decision("add", proposal.id)

    async def body(memory: Memory) -> None:
        facts = facts_of(memory).decided_by(Watch())
        await facts.add("I am allergic to nuts.")
        await facts.add("What can I cook?")
        assert seen == [[], []]

    with_memory(fresh_url(), body)


def test_filter_finds_one_match_among_many_equal_scores() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        for number in range(60):
            await facts.add(f"note {number} about tea", tags=["old"] if number else ["new"])
        found = await facts.recall("tea", count=1, where={"tags": {"contains": "new"}})
        assert [str(hit.fact) for hit in found.hits] == ["note 0 about tea"]
        assert (await facts.recall("tea", where={"tags": {"contains": "none"}})).hits == []

    with_memory(fresh_url(), body)


def test_recall_as_of_context_returns_past_facts() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        await facts.set("alice", "lives_in", "Rome")
        then = await memory.joined()
        await facts.set("alice", "lives_in", "Oslo")
        now = (await facts.recall("where does alice live")).hits[0].fact
        past = await facts.recall("where does alice live", as_of=then)
        assert (now.object, past.hits[0].fact.object, past.context) == ("Oslo", "Rome", then)

    with_memory(fresh_url(), body)


def test_index_gives_equal_answers_after_restart_damage_and_repair(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count_all_as_large(monkeypatch)
    url = f"sqlite:///{tmp_path}/m.db"
    kept: list[list[tuple[str, float, dict[str, float]]]] = []

    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        if not kept:
            await remember(facts)
        kept.append(told(await facts.recall("who is Bruno?")))
        report = await memory.recall_indexer.verify(("team",))
        assert report.sound
        assert report.documents == len(TEXTS)

    with_memory(url, body)
    (folder,) = (tmp_path / "m.db-recall").glob("*/")
    assert (folder / "vectors").exists()
    with_memory(url, body)
    (folder / "texts").write_bytes(b"no database at all, but some bytes")
    with_memory(url, body)

    async def harmed(memory: Memory) -> None:
        facts = facts_of(memory)
        await facts.recall("anything")
        index = memory.recall_indexer._indexes["team",]
        gone = next(iter(index.keeper.index.catalogue))
        index.keeper.index.remove([gone])
        report = await memory.recall_indexer.verify(("team",), repair=True)
        assert (report.missing, report.sound) == (1, False)
        assert (await memory.recall_indexer.verify(("team",))).sound
        kept.append(told(await facts.recall("who is Bruno?")))
        assert (await memory.recall_indexer.rebuild(("team",))).sound
        kept.append(told(await facts.recall("who is Bruno?")))

    with_memory(url, harmed)
    assert all(found == kept[0] for found in kept)


def test_index_is_compared_with_memory_only_if_state_changed_without_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count_all_as_large(monkeypatch)
    url = f"sqlite:///{tmp_path}/m.db"
    behind: list[int] = []

    async def asks(memory: Memory) -> None:
        index = await memory.recall_indexer._open(("team",))
        behind.append(len(index.stale))
        found = await facts_of(memory).recall("who is Bruno?")
        assert {str(hit.fact) for hit in found.hits if "Bruno" in str(hit.fact)} == said

    async def writes_and_asks(memory: Memory) -> None:
        await remember(facts_of(memory))
        await facts_of(memory).recall("anything")
        # Written down when the index is closed, though nobody asks any more.
        await facts_of(memory).add("Bruno is a terrier", key="breed")

    async def only_writes(memory: Memory) -> None:
        await facts_of(memory).add("Bruno is a poodle", key="breed")

    said = {TEXTS[1], TEXTS[3], "Bruno is a terrier"}
    with_memory(url, writes_and_asks)
    with_memory(url, asks)
    with_memory(url, only_writes)
    said = {TEXTS[1], TEXTS[3], "Bruno is a poodle"}
    with_memory(url, asks)
    assert behind == [0, len(TEXTS) + 1]


def test_texts_without_saved_vectors_are_embedded_after_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count_all_as_large(monkeypatch)
    kept: list[list[tuple[str, float, dict[str, float]]]] = []

    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        if not kept:
            await remember(facts)
        kept.append(told(await facts.recall("who is Bruno?")))

    url = f"sqlite:///{tmp_path}/m.db"
    with_memory(url, body)
    (folder,) = (tmp_path / "m.db-recall").glob("*/")
    # They are written when an index is closed, texts as they come.
    (folder / "vectors").unlink()
    with_memory(url, body)
    assert kept[0] == kept[1]
    assert "semantic" in kept[0][0][2]


def test_recall_uses_words_while_model_is_away_and_embeds_later() -> None:
    away = [True]

    def embed(texts: list[str]) -> np.ndarray[tuple[int, int], np.dtype[np.float32]]:
        if away[0]:
            raise Unreachable("the model is away", hint="try again")
        return np.ones((len(texts), 4), np.float32)

    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(FunctionEmbedder(embed, "flaky", 4))
        facts = facts_of(memory)
        await remember(facts)
        assert str((await facts.recall("Bruno")).hits[0].fact).count("Bruno")
        (report,) = await memory.recall_indexer.status()
        assert (report.without_vector, report.failure) == (len(TEXTS), "the model is away")
        away[0] = False
        await memory.recall_indexer.verify(("team",), repair=True)
        (report,) = await memory.recall_indexer.status()
        assert (report.without_vector, report.failure) == (0, "")

    with_memory(fresh_url(), body)


def test_prompt_stays_within_budget_and_has_context() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        await remember(facts)
        made = await facts.assemble("who is Bruno?", budget_tokens=40)
        assert 0 < made.tokens <= 40
        assert len(made.text) <= 160
        assert "Bruno" in made.text
        assert made.context == await memory.joined()
        assert (await facts.assemble("who is Bruno?", budget_tokens=1)).facts == []
        words = await facts.assemble(
            "Bruno", budget_tokens=9, count_tokens=lambda t: len(t.split())
        )
        assert len(words.text.split()) <= 9

    with_memory(fresh_url(), body)


def test_question_with_at_least_waits_for_index() -> None:
    async def body(regions: Regions) -> None:
        await facts_of(regions[1]).recall("anything")
        made = await facts_of(regions[0]).add("The meeting is in room seven")
        assert made.committed is not None
        await regions.exchange()
        found = await facts_of(regions[1]).recall("meeting", at_least=made.committed.context)
        assert str(found.hits[0].fact) == "The meeting is in room seven"
        assert found.context is not None
        assert found.context.vector.dominates(made.committed.context.vector)

    in_regions(body)


@pytest.mark.parametrize("question", ["", "  ", "x" * 20_000])
def test_empty_and_too_long_questions_are_refused(question: str) -> None:
    async def body(memory: Memory) -> None:
        with pytest.raises(InvalidValue):
            await facts_of(memory).recall(question)

    with_memory(fresh_url(), body)


def test_memory_without_questions_loads_no_model() -> None:
    async def body(memory: Memory) -> None:
        await remember(facts_of(memory))
        assert isinstance(memory.recall_indexer._embedder, ModelChoice)
        assert memory.recall_indexer._thread is None

    with_memory(fresh_url(), body)


def test_decision_policy_gets_similar_facts_of_same_user() -> None:
    class Merging:
        """Takes the likeliest for the same."""

        name, version, similar = "merging", 1, 2

        def __init__(self) -> None:
            self.shown: list[list[str]] = []

        async def decide(self, proposal: Proposal, held: Sequence[Fact]) -> Decision:
            self.shown.append([str(fact) for fact in held])
            action: Action = "update" if held else "add"
            return Decision(action, held[0].id if held else proposal.id, "it means the same")

    async def body(memory: Memory) -> None:
        policy = Merging()
        others = memory.session(author="bob").space("team").facts.of(user="u2")
        await others.add("Alice lives in Oslo, others say")
        facts = facts_of(memory).decided_by(policy)
        await facts.add("Alice lives in Rome")
        made = await facts.add("Alice lives in Rome, near the river")
        assert policy.shown == [[], ["Alice lives in Rome"]], "nothing of another user"
        assert made.action == "update"
        (fact,) = (await facts.get_all()).facts
        assert fact.text == "Alice lives in Rome, near the river"
        assert fact.decision is not None
        assert len(fact.decision["inputs"]) == 1

    with_memory(fresh_url(), body)


def test_decision_policy_that_asks_for_weak_hits_gets_a_fact_below_the_floor() -> None:
    shown: list[str] = []

    class Watching:
        name, version, similar, weak_hits = "watching", 1, 3, True

        async def decide(self, proposal: Proposal, held: Sequence[Fact]) -> Decision:
            shown.extend(map(str, held))
            return Decision("add", proposal.id)

    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        await facts.add("Works as a nurse.")
        assert not (await facts.recall("Took a job at a bank.", min_score=0)).hits
        await facts.decided_by(Watching()).add("Took a job at a bank.")
        assert shown == ["Works as a nurse."]

    with_memory(fresh_url(), body)


def test_words_with_accents_are_found_in_both_unicode_forms() -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        facts = facts_of(memory)
        await facts.add("The office in \u0130stanbul is open")
        await facts.add("Zoe\u0308 likes the caf\u00e9")
        for question, word in (
            ("\u0130stanbul", "office"),
            ("istanbul", "office"),
            ("cafe\u0301", "likes"),
            ("Zo\u00eb", "likes"),
        ):
            best = (await facts.recall(question)).hits[0]
            assert word in str(best.fact), question
            assert best.parts["lexical"] > 0, question

    with_memory(fresh_url(), body)


@pytest.mark.parametrize(
    ("text", "asked"),
    [
        ("Ann doesn\u2019t eat nuts", "doesn't"),
        ("Ann doesn't like cats", "doesn\u2019t"),
        ("a well\u2011known hotel", "well-known"),
        ("\u201cPing tree\u201d leads", '"ping tree"'),
        ("\uff34\uff4f\uff4b\uff59\uff4f office", "tokyo"),
        ("\ufb01nal o\ufb00er", "final offer"),
        ("Ann lives in \u0130stanbul", "istanbul"),
        ("I\u015eIK means light", "\u0131\u015f\u0131k"),
        ("STRASSE 5", "stra\u00dfe"),
        ("\u0410nn\u0435 was here", "Anne"),  # Cyrillic letters in a Latin word
        ("Anne was here", "\u0410nn\u0435"),
        (
            "\u041c\u043e\u0441\u043a\u0432\u0430 is cold",
            "M\u043ec\u043a\u0432a",
        ),  # and the reverse
        ("a co\u00adope\u00adrative", "cooperative"),
    ],
)
def test_words_are_found_however_they_were_typed(text: str, asked: str) -> None:
    async def body(memory: Memory) -> None:
        facts = memory.space("team").facts.of(user="ann")
        await facts.add("Something else entirely")
        made = await facts.add(text)
        assert [(fact.id, str(fact)) for fact in await facts.search(asked)] == [(made.id, text)]
        (hit, *_) = await facts.recall(asked)
        assert hit.fact.id == made.id
        assert hit.parts["lexical"] > 0

    with_memory(fresh_url(), body)


@pytest.mark.parametrize(
    ("text", "asked"), [("a film of 5 \u03bcm", "5 mm"), ("\u0441\u043e\u0440", "cop")]
)
def test_words_of_another_script_are_not_found(text: str, asked: str) -> None:
    async def body(memory: Memory) -> None:
        facts = memory.space("team").facts.of(user="ann")
        await facts.add(text)
        assert len(await facts.search(asked)) == 0

    with_memory(fresh_url(), body)


def test_long_text_with_only_rare_word_ranks_first() -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        facts = facts_of(memory)
        for number in range(30):
            await facts.add(f"Guest {number} likes tea")
        note = "the hotel has rooms and a garden " * 140
        await facts.add(f"{note} Zoltan likes coffee {note}")
        best = (await facts.recall("What does Zoltan like?")).hits[0]
        assert "Zoltan" in str(best.fact)

    with_memory(fresh_url(), body)


def test_prompt_cuts_best_fact_over_budget_and_counts_skipped_ones() -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        facts = facts_of(memory)
        await facts.add("The cello is in tune, and nobody has played it for many long years")
        await facts.add("Zoltan plays the cello in Rome " + "every day " * 100)
        made = await facts.assemble("Zoltan cello", budget_tokens=40)
        assert made.text.startswith("- Zoltan plays the cello in Rome every day")
        assert "\u2026 (ada, " in made.text
        assert (made.cut, made.skipped, len(made.facts)) == (True, 1, 1)
        assert 35 <= made.tokens <= 40
        whole = await facts.assemble("Zoltan cello", budget_tokens=1_000)
        assert (whole.cut, whole.skipped, len(whole.facts)) == (False, 0, 2)

    with_memory(fresh_url(), body)


@pytest.mark.slow
def test_node_sends_keepalives_while_first_index_is_built(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Without them, the client reported an overloaded node after its timeout."""
    monkeypatch.setattr(fact_handlers, "_KEEP_ALIVE_S", 0.001)
    heard, parts = threading.Event(), list[list[Any]]()

    def embed(texts: Sequence[str]) -> np.ndarray[Any, Any]:
        assert heard.wait(PATIENCE_S), "nothing came before the index was whole"
        return np.ones((len(texts), 2), np.float32)

    async def take(part: list[Any]) -> None:
        parts.append(part)
        heard.set()

    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(FunctionEmbedder(embed, "slow", 2))
        await remember(facts_of(memory))
        asked = encode_recall_query(("team",), RecallQuery("Bruno", None), 10_000)
        question = VerbCall(take)
        fact_handlers.fact_verbs(memory)["recall"](question, decode_body(encode_body(asked)))
        await question.answer()
        assert parts[0] == []
        assert parts[-1]

    with_memory(fresh_url(), body)


def test_node_sends_keepalives_while_model_is_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a starved machine, the first question ran into the client's timeout."""
    monkeypatch.setattr(fact_handlers, "_KEEP_ALIVE_S", 0.001)
    heard, parts = threading.Event(), list[list[Any]]()

    def load(_: str) -> FunctionEmbedder:
        assert heard.wait(PATIENCE_S), "too little came while the model was loaded"
        return blind()

    async def take(part: list[Any]) -> None:
        parts.append(part)
        if len(parts) == 5:
            heard.set()

    async def body(memory: Memory) -> None:
        await remember(facts_of(memory))
        asked = encode_recall_query(("team",), RecallQuery("Bruno", None), 10_000)
        question = VerbCall(take)
        fact_handlers.fact_verbs(memory)["recall"](question, decode_body(encode_body(asked)))
        await question.answer()
        assert parts[:5] == [[]] * 5
        assert parts[-1]

    monkeypatch.setattr(indexer, "make_embedder", load)
    with_memory(fresh_url(), body)


def test_reply_outside_a_named_conversation_ranks_below_a_fact():
    with SyncMemory.open("memory:", tune_gc=False) as memory:
        alice = memory.space("t").facts.of(user="alice")
        alice.add("Alice cannot eat nuts.")
        alice.add("Congratulations!", source="turn:assistant")
        fact, reply = alice.recall("Any allergies?")
        assert (str(fact.fact), reply.parts["manner"] < 0) == ("Alice cannot eat nuts.", True)
