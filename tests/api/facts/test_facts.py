"""The methods of agent memory: adding, updating, deleting and settling facts."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from crdtmem.api.facts import Decision, Fact, Facts, Proposal
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.errors import ConditionFailed, InvalidValue, UnknownName
from crdtmem.memory.memory import Memory
from tests.support.fact_samples import facts_of, required
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import Regions, in_regions

# ------------------------------------------------------------------ one region


def test_equal_statements_of_two_authors_are_one_fact() -> None:
    async def body(memory: Memory) -> None:
        ada, bob = facts_of(memory), facts_of(memory, "bob")
        first = await ada.add("Alice lives in Rome.", confidence=0.9, source="chat")
        again = await bob.add(" Alice lives in Rome ")
        assert (first.action, again.action) == ("add", "noop")
        assert first.id == again.id
        fact = required(await ada.get(first.id))
        assert fact.authors == ("ada", "bob")
        assert not fact.contested
        assert {claim.author: claim.confidence for claim in fact.claims} == {
            "ada": 0.9,
            "bob": None,
        }
        assert (await ada.add("Alice lives in Rome.", source="chat")).action == "noop"
        assert len(required(await ada.get(first.id)).claims) == 2

    with_memory(fresh_url(), body)


def test_repeated_statement_with_fewer_fields_removes_none() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        made = await facts.add("Alice lives in Rome", valid_at="2025-01-01", source="chat")
        again = await facts_of(memory, "bob").add("Alice lives in Rome")
        assert again.action == "noop"
        fact = required(await facts.get(made.id))
        assert (fact.valid_at_us, fact.contested, fact.authors) == (
            1_735_689_600_000_000,
            False,
            ("ada", "bob"),
        )

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("apostrophes", ["'\u2019", "\u2019'"])
def test_statement_with_another_apostrophe_is_the_same_fact(apostrophes: str) -> None:
    async def body(memory: Memory) -> None:
        texts = [f"Ann doesn{apostrophe}t eat nuts." for apostrophe in apostrophes]
        made = [await facts_of(memory, "ada").add(text) for text in texts]
        assert [one.action for one in made] == ["add", "update"]
        assert [fact.text for fact in await facts_of(memory).get_all()] == texts[1:]

    with_memory(fresh_url(), body)


async def _pills(facts: Facts) -> list[str]:
    return sorted(as_text(fact.valid_at_us)[:10] for fact in await facts.get_all())


def test_statement_of_two_days_is_two_facts() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        days = ["2026-07-01", "2026-07-02", "2026-07-03"]
        made = [await facts.add("Ann took her pill.", valid_at=day) for day in days]
        assert [one.action for one in made] == ["add"] * 3
        for author in ("ada", "bob"):
            again = [
                await facts_of(memory, author).add("Ann took her pill", valid_at=day)
                for day in reversed(days)
            ]
            assert [one.id for one in again] == [one.id for one in reversed(made)]
        assert await _pills(facts) == days
        await facts.delete(made[0].id)
        assert (await facts.add("Ann took her pill.", valid_at=days[2])).action == "noop"
        assert await _pills(facts) == days[1:]
        parts = {"subject": "ann", "predicate": "took", "object": "pill"}
        ids = {(await facts.add(**parts, valid_at=day)).id for day in days}
        assert len(ids) == 3
        async with memory.session(author="ada").transaction() as transaction:
            within = transaction.space("team").facts.of(user="ben")
            for day in (*days, *days):
                await within.add("Ben took his pill.", valid_at=day)
        assert await _pills(memory.space("team").facts.of(user="ben")) == days

    with_memory(fresh_url(), body)


def test_statement_gets_its_day_later_and_key_holds_last_day() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        undated = await facts.add("Ann took her pill.")
        dated = await facts.add("Ann took her pill.", valid_at="2026-07-01")
        assert (dated.id, dated.action) == (undated.id, "update")
        for day in ("2026-07-01", "2026-07-02"):
            await facts.add("Ann moved.", key="move", valid_at=day)
        assert await _pills(facts) == ["2026-07-01", "2026-07-02"]

    with_memory(fresh_url(), body)


def test_update_keeps_unnamed_fields() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        made = await facts.add(
            "Alice lives in Rome", key="home", confidence=0.9, evidence=["https://x.test/1"],
            valid_at="2025-01-01", tags=["city", "old"], metadata={"a": 1, "b": 2}, source="chat",
            ttl_ms=60_000,
        )  # fmt: skip
        before = required(await facts.get(made.id))
        await facts.update(made.id, text="Alice lives in Oslo", tags=["city", "new"],
                           metadata={"a": None, "c": 3})  # fmt: skip
        after = required(await facts.get(made.id))
        assert after.text == "Alice lives in Oslo"
        assert after.tags == ("city", "new")
        assert after.metadata == {"b": 2, "c": 3}
        kept = ("confidence", "evidence", "valid_at_us", "source", "created_at_us", "about")
        for name in (*kept, "expires_at_us", "scopes"):
            assert getattr(after, name) == getattr(before, name), name

    with_memory(fresh_url(), body)


def test_key_holds_last_statement_and_other_statements_are_separate_facts() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        home = await facts.set("alice", "lives_in", "Rome")
        moved = await facts.set("alice", "lives_in", "Oslo")
        assert (moved.id, moved.action) == (home.id, "update")
        decided = required(await facts.get(home.id)).decision
        assert decided is not None
        assert decided["inputs"][0].startswith(home.id)
        tea = await facts.add(subject="alice", predicate="likes", object="tea")
        coffee = await facts.add(subject="alice", predicate="likes", object="coffee")
        assert tea.id != coffee.id
        gone = await facts.add(key="nothing")
        assert gone.action == "noop"
        assert (await facts.set("alice", "lives_in", None)).action == "delete"
        assert await facts.get(home.id) is None
        assert len((await facts.get_all()).facts) == 2

    with_memory(fresh_url(), body)


def test_update_with_outdated_observation_fails_with_newer_claims() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        made = await facts.add("one", key="k")
        seen = required(await facts.get(made.id))
        await facts.update(made.id, text="two")
        with pytest.raises(ConditionFailed) as caught:
            await facts.update(made.id, expect=seen.observed, text="three")
        assert [claim["text"] for claim in caught.value.details["siblings"]] == ["two"]
        now = required(await facts.get(made.id))
        await facts.update(made.id, expect=now.observed, text="three")
        assert required(await facts.get(made.id)).text == "three"
        with pytest.raises(ConditionFailed):
            await facts.delete(made.id, expect=seen.observed)

    with_memory(fresh_url(), body)


@pytest.mark.slow
def test_concurrent_updates_of_one_fact_are_all_kept() -> None:
    async def body(memory: Memory) -> None:
        made = await facts_of(memory).add("shared", key="k")
        agents = [facts_of(memory, f"agent{number}") for number in range(20)]
        await asyncio.gather(
            *(agent.update(made.id, metadata={f"m{n}": n}) for n, agent in enumerate(agents)),
            *(agent.update(made.id, source=f"s{n}") for n, agent in enumerate(agents)),
        )
        fact = required(await agents[0].get(made.id))
        assert fact.metadata == {f"m{number}": number for number in range(20)}

    with_memory(fresh_url(), body)


def test_scope_hides_and_protects_facts_of_other_users() -> None:
    async def body(memory: Memory) -> None:
        everybody = memory.space("team").facts
        ada, bob = everybody.of(user="ada"), everybody.of(user="bob")
        mine = await ada.add("the same words")
        theirs = await bob.add("the same words")
        assert mine.id != theirs.id
        assert await ada.get(theirs.id) is None
        with pytest.raises(UnknownName):
            await ada.update(theirs.id, text="mine now")
        with pytest.raises(UnknownName):
            await ada.delete(theirs.id)
        assert [fact.user for fact in (await ada.get_all()).facts] == ["ada"]
        with pytest.raises(InvalidValue):
            await everybody.get_all()
        assert len((await everybody.get_all(everybody=True)).facts) == 2
        with pytest.raises(InvalidValue):
            await ada.add("for bob", user="bob")
        with pytest.raises(InvalidValue):
            ada.of(user="bob")

    with_memory(fresh_url(), body)


def test_pages_list_every_fact_once_newest_first() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        for number in range(25):
            await facts.add(f"fact {number}", metadata={"number": number})
        seen: list[str | None] = []
        after = None
        while True:
            page = await facts.get_all(after=after, limit=10, where={"metadata.number": {"lt": 22}})
            seen += [fact.text for fact in page.facts]
            if (after := page.after) is None:
                break
        assert seen == [f"fact {number}" for number in reversed(range(22))]
        assert [fact.text for fact in (await facts.search("FACT 7")).facts] == ["fact 17", "fact 7"]

    with_memory(fresh_url(), body)


def test_fact_without_scope_is_listed_with_everybody() -> None:
    async def body(memory: Memory) -> None:
        facts = memory.space("team").facts
        made = await facts.add("the sky is blue")
        assert [fact.id for fact in (await facts.get_all(everybody=True)).facts] == [made.id]
        await facts.delete(made.id)
        assert (await facts.get_all(everybody=True)).facts == []

    with_memory(fresh_url(), body)


def test_page_of_large_facts_ends_early_and_next_page_continues() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        for number in range(5):
            await facts.add(f"{number} " + "x" * 600_000)
        first = await facts.get_all()
        assert len(first.facts) == 2
        assert [str(fact)[0] async for fact in facts.every()] == ["4", "3", "2", "1", "0"]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize(
    "said",
    [
        {"unheard": 1},
        {"confidence": 1.5},
        {"confidence": "much"},
        {"valid_at": "yesterday"},
        {"tags": "one"},
        {"evidence": ["fact:nowhere"]},
        {"evidence": [""]},
        {"evidence": ["00000000000000aa:7"]},
        {"source": 3},
        {"ttl_ms": -1},
        {"instruction": ["one"]},
        {"metadata": {"": 1}},
        {"object": {1: 2}},
    ],
    ids=str,
)
def test_invalid_field_is_refused_and_writes_nothing(said: dict[str, Any]) -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        with pytest.raises(InvalidValue):
            await facts.add("text", **said)
        assert (await facts.get_all()).facts == []

    with_memory(fresh_url(), body)


def test_facts_of_transaction_are_committed_together() -> None:
    async def body(memory: Memory) -> None:
        async with memory.transaction() as transaction:
            facts = transaction.space("team").facts.of(user="u1")
            await facts.set("alice", "lives_in", "Rome")
            await facts.set("alice", "lives_in", "Oslo")
            await facts.add("a second one")
        (second, home) = (await facts_of(memory).get_all()).facts
        assert (second.text, home.object, home.contested) == ("a second one", "Oslo", False)
        abandoned = memory.transaction()
        await abandoned.space("team").facts.of(user="u1").add("never")
        await abandoned.__aexit__(RuntimeError, RuntimeError(), None)
        assert len((await facts_of(memory).get_all()).facts) == 2

    with_memory(fresh_url(), body)


def test_custom_policy_decides_again_after_concurrent_change() -> None:
    class Hesitant:
        name, version = "hesitant", 3

        def __init__(self, other: Facts) -> None:
            self.asked: list[int] = []
            self._other = other

        async def decide(self, proposal: Proposal, held: Sequence[Fact]) -> Decision:
            self.asked.append(len(held))
            if len(self.asked) == 1:
                await self._other.add("came between", key="k")
            return Decision("update" if held else "add", proposal.id, "as I see it")

    async def body(memory: Memory) -> None:
        policy = Hesitant(facts_of(memory, "bob"))
        made = await facts_of(memory).decided_by(policy).add("slowly", key="k")
        assert policy.asked == [0, 1]
        assert made.action == "update"
        fact = required(await facts_of(memory).get(made.id))
        assert (fact.text, fact.contested) == ("slowly", False)
        assert fact.decision is not None
        assert (fact.decision["policy"], fact.decision["reason"]) == ("hesitant@3", "as I see it")

    with_memory(fresh_url(), body)


def test_facts_of_older_instruction_have_drifted() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        first = await facts.instructions.write("support", "Be kind.")
        old = await facts.add("derived", instruction=first.reference)
        await facts.add("derived from nothing")
        assert await facts.drift() == []
        second = await facts.instructions.write("support", "Be kind, and quick.")
        assert second.number == 2
        assert [fact.id for fact in await facts.drift()] == [old.id]
        await facts.update(old.id, instruction=second.reference)
        assert await facts.drift() == []

    with_memory(fresh_url(), body)


# ------------------------------------------------------------------ several regions


def test_conflicting_claims_of_two_regions_are_kept_until_settled() -> None:
    async def body(regions: Regions) -> None:
        eu, us = facts_of(regions[0]), facts_of(regions[1], "bob")
        home = await eu.set("alice", "lives_in", "Rome")
        await us.set("alice", "lives_in", "Oslo")
        await regions.exchange()
        for memory in regions.memories:
            (fact,) = await facts_of(memory).conflicts()
            assert [(claim.object, claim.author, claim.region) for claim in fact.claims] == [
                (claim.object, claim.author, claim.region)
                for claim in required(await eu.get(home.id)).claims
            ]
            assert {claim.object for claim in fact.claims} == {"Rome", "Oslo"}
        chosen = next(c for c in required(await eu.get(home.id)).claims if c.object == "Rome")
        await eu.resolve(home.id, dot=chosen.dot)
        await us.resolve(home.id, object="Bergen")
        await regions.exchange()
        (fact,) = await facts_of(regions[2]).conflicts()
        assert {claim.object for claim in fact.claims} == {"Rome", "Bergen"}
        await facts_of(regions[2], "eve").resolve(home.id, object="Bergen")
        await regions.exchange()
        assert await eu.conflicts() == []
        assert required(await us.get(home.id)).object == "Bergen"

    in_regions(body)


def test_equal_facts_of_two_regions_merge_with_both_authors() -> None:
    async def body(regions: Regions) -> None:
        await facts_of(regions[0]).add("Alice lives in Rome")
        await facts_of(regions[1], "bob").add("Alice lives in Rome.")
        await regions.exchange()
        for memory in regions.memories:
            (fact,) = (await facts_of(memory).get_all()).facts
            assert (fact.authors, fact.contested) == (("ada", "bob"), False)

    in_regions(body)


def test_predicate_is_read_with_its_own_resolver_in_every_region() -> None:
    async def body(regions: Regions) -> None:
        predicates = {"mood": "manual", "age": "maximum"}
        await regions[0].space("team").set_policy(Policy(predicates=predicates))
        await regions.exchange()
        for number, memory in enumerate(regions.memories):
            await facts_of(memory).set("alice", "age", 40 - number)
            await facts_of(memory).set("alice", "mood", f"mood {number}")
        await regions.exchange()
        for memory in regions.memories:
            mood, age = (await facts_of(memory).get_all()).facts
            if mood.predicate == "age":
                mood, age = age, mood
            assert (age.object, age.contested) == (40, True)
            assert (mood.object, mood.contested, len(mood.claims)) == (None, True, 3)

    in_regions(body)


def test_untrusted_claim_never_supersedes_trusted_one() -> None:
    async def body(regions: Regions) -> None:
        doctor = facts_of(regions[0], "doctor", trust=5)
        allergy = await doctor.set("alice", "allergic_to", "penicillin")
        # At the same time, elsewhere; and then having read it.
        await facts_of(regions[1], "bot").set("alice", "allergic_to", "nothing")
        await regions.exchange()
        await facts_of(regions[2], "bot").set("alice", "allergic_to", "dust")
        await facts_of(regions[2], "bot").update(allergy.id, object="cats")
        # What it said itself it may take back, and nothing else.
        await facts_of(regions[0], "bot").delete(allergy.id)
        with pytest.raises(ConditionFailed):
            await facts_of(regions[0], "bot").delete(allergy.id)
        await regions.exchange()
        for memory in regions.memories:
            fact = required(await facts_of(memory).get(allergy.id))
            assert (fact.object, fact.author, fact.contested) == ("penicillin", "doctor", True)
        await doctor.resolve(allergy.id, object="penicillin")
        assert not required(await doctor.get(allergy.id)).contested

    in_regions(body)


def test_label_of_concurrently_deleted_fact_is_removed() -> None:
    async def body(regions: Regions) -> None:
        made = await facts_of(regions[0]).add("short-lived")
        await regions.exchange()
        await facts_of(regions[0]).delete(made.id)
        await facts_of(regions[1]).update(made.id, tags=["kept?"])
        await regions.exchange()
        for memory in regions.memories:
            assert await facts_of(memory).get(made.id) is None
            assert (await facts_of(memory).get_all()).facts == []

    in_regions(body)


def test_texts_that_differ_in_case_are_two_claims_of_one_fact() -> None:
    async def body(regions: Regions) -> None:
        ada, bob = facts_of(regions[0]), facts_of(regions[1], "bob")
        code = await ada.add("The invite code is aB3x.")
        await regions.exchange()
        newer = await bob.add("The invite code is Ab3X.")
        assert (newer.id, newer.action) == (code.id, "update")
        fact = required(await bob.get(code.id))
        assert (fact.text, fact.authors) == ("The invite code is Ab3X.", ("bob",))
        await ada.add("The invite  code is aB3x.")
        await regions.exchange()
        fact = required(await ada.get(code.id))
        assert fact.contested
        assert {claim.text for claim in fact.claims} == {
            "The invite code is Ab3X.",
            "The invite  code is aB3x.",
        }

    in_regions(body, "eu", "us")


def test_text_filter_of_tags_matches_one_tag() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        address = {"city": "Oslo", "geo": {"lat": 59.9}}
        await facts.add("Alice likes tea", tags=["taste", "home"], metadata={"address": address})
        await facts.add("Alice runs", tags=["sport"], metadata={"address.city": "Rome"})

        async def found(**where: Any) -> list[str | None]:
            return [fact.text for fact in (await facts.get_all(where=where)).facts]

        assert await found(tags="taste") == ["Alice likes tea"]
        assert await found(tags={"in": ["sport", "music"]}) == ["Alice runs"]
        assert await found(tags={"ne": "taste"}) == ["Alice runs"]
        assert await found(tags={"nin": ["sport"]}) == ["Alice likes tea"]
        assert await found(tags=["home", "taste"]) == ["Alice likes tea"]
        assert await found(about="u1") == ["Alice runs", "Alice likes tea"]
        assert await found(**{"metadata.address.city": "Oslo"}) == ["Alice likes tea"]
        assert await found(**{"metadata.address.geo.lat": {"gt": 50}}) == ["Alice likes tea"]
        assert await found(**{"metadata.address.city": "Rome"}) == ["Alice runs"]

    with_memory(fresh_url(), body)
