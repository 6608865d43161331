"""Facts: claims, labels, decisions and their index, under concurrent changes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from crdtmem import Policy
from crdtmem.api.facts import Decision, Fact, Facts, Proposal
from crdtmem.crdt.entries import as_siblings
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.errors import ConditionFailed, InvalidValue
from crdtmem.memory.memory import Memory
from crdtmem.recall import indexer
from crdtmem.replica.facts import index as fact_index
from crdtmem.replica.facts.index import FactQuery
from crdtmem.replica.transaction import Transaction
from tests.api.facts.kernel_memory import KernelMemory, finish
from tests.support.kernel_node import SPACE, operation
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import Regions, in_regions
from tests.support.stepped_cluster import Cluster, Node, act
from tests.support.waiting import eventually, eventually_answered, set_clock_ahead


def facts_of(memory: Memory, author: str = "ada") -> Facts:
    """Return one user's facts, as this author reads and writes them."""
    return memory.session(author=author).space("team").facts.of(user="u1")


async def existing(facts: Facts, fact_id: str) -> Fact:
    """Return a fact that has to exist."""
    fact = await facts.get(fact_id)
    assert fact is not None
    return fact


# ------------------------------------------------------------------------------------- searching


def test_fact_changed_during_search_is_matched_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """A long search returned facts that had ceased to match meanwhile."""
    monkeypatch.setattr(fact_index, "_SLICE", 100)
    memory = KernelMemory(1, "eu")
    claims = {f"k{number:04}": {"text": "old"} for number in range(150)}
    writes = [operation("fact", key, "write", {"claim": claim}) for key, claim in claims.items()]
    memory.node.commit(*writes)
    query = FactQuery(None, {"text": "old"}, limit=1_000)
    search = memory.node.replica.find_facts(SPACE, query, memory.now_us)
    for _ in range(2):
        # It has caught up with all, and looked at the first of them.
        next(search)
    newest = [key for key, _ in finish(memory.find_facts(SPACE, query)).facts]
    changed = min(newest)
    finish(memory.facts("ada").update(changed, text="new"))
    found: list[str] = []
    try:
        while True:
            next(search)
    except StopIteration as done:
        found = [key for key, _ in done.value.facts]
    assert len(found) == 149
    assert changed not in found


FACTS = 120


@pytest.fixture
def _small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let an index take several turns to catch up."""
    monkeypatch.setattr(indexer, "_SLICE", 50)


async def remember(memory: Memory) -> None:
    async with memory.transaction() as transaction:
        facts = transaction.space("team").facts.of(user="alice")
        for number in range(FACTS):
            await facts.add(f"Parcel {number} went to Oslo")


@pytest.mark.usefixtures("_small_slices")
def test_concurrent_recalls_finish_while_index_catches_up() -> None:
    """Two readers that each caught up a part of the index waited for each other forever."""

    async def body(memory: Memory) -> None:
        await remember(memory)
        questions = [f"Where did parcel {number} go?" for number in range(4)]
        asked = [memory.space("team").facts.of(user="alice").recall(text) for text in questions]
        found = await asyncio.gather(*asked)
        assert [len(each.hits) for each in found] == [10] * 4
        assert {each.behind for each in found} == {0}

    with_memory(fresh_url(), body)


@pytest.mark.usefixtures("_small_slices")
def test_cancelled_reader_leaves_index_complete() -> None:
    async def body(memory: Memory) -> None:
        await remember(memory)
        index = await memory.recall_indexer._open(("team",))
        gives_up, stays = (
            asyncio.create_task(memory.recall_indexer.ready(("team",), whole=True))
            for _ in range(2)
        )
        await eventually(lambda: index.facts_read, "the first part")
        gives_up.cancel()
        await stays
        assert len(index.keeper.index) == FACTS

    with_memory(fresh_url(), body)


# ---------------------------------------------------------------------------------------- labels


FACT = 13
_HOUR_MS = 3_600_000


def test_labels_stay_when_fact_expiry_is_extended(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tags and metadata expired with the former lifetime of their fact."""

    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        made = await facts.add("soon over", tags=["kept"], metadata={"kept": 1}, ttl_ms=_HOUR_MS)
        other = await facts.add("a clock", ttl_ms=_HOUR_MS)
        await facts.update(made.id, ttl_ms=2 * _HOUR_MS)
        await _end_of(facts, other.id, monkeypatch)
        fact = await existing(facts, made.id)
        assert (fact.tags, fact.metadata) == (("kept",), {"kept": 1})

    with_memory(fresh_url(), body)


def test_fact_added_after_expiry_has_no_old_labels(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tags and metadata of an expired fact appeared on the next one under its key."""

    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        made = await facts.add("again and again", ttl_ms=_HOUR_MS)
        await facts.update(made.id, tags=["old"], metadata={"old": 1})
        await _end_of(facts, made.id, monkeypatch)
        assert (await facts.add("again and again")).action == "add"
        fact = await existing(facts, made.id)
        assert (fact.tags, fact.metadata) == ((), {})
        # Nor does it say how the one before was taken back.
        await facts.set("alice", "lives_in", "Rome")
        await facts.set("alice", "lives_in", None)
        home = await facts.set("alice", "lives_in", "Rome")
        assert (await existing(facts, home.id)).decision is None

    with_memory(fresh_url(), body)


async def _end_of(facts: Facts, fact_id: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Set the clock an hour ahead, and wait until a fact has expired."""
    set_clock_ahead(monkeypatch, _HOUR_MS)

    async def is_over() -> bool:
        return await facts.get(fact_id) is None

    await eventually_answered(is_over, "end of a fact")


def _write(node: Node, trust: int, name: str, *arguments: Any) -> None:
    transaction = Transaction(author=f"of trust {trust}", trust=trust)
    transaction.add(act("fact", "f", name, *arguments))
    node.commit(transaction.finalize(DEFAULT_LIMITS))


def _held(node: Node) -> list[int]:
    table = node.replica.state.find(SPACE, FACT)
    place = {} if table is None else table.slots.get("f", {})
    return [entry[0] for slot in place.values() for entry in as_siblings(slot)]


def test_labels_of_deleted_fact_are_collected() -> None:
    """Labels of higher trust than the deletion stayed in every replica forever."""
    cluster = Cluster("ab")
    a, b = cluster["a"], cluster["b"]
    _write(b, 0, "write", {"claim": {"text": "said by a bot"}})
    _write(b, 5, "write", {"tags": {"checked": True}})
    cluster.sync()
    # Everybody has them, and nothing is to be collected: they are not looked at again for that.
    a.collect()
    cluster.sync()
    _write(b, 0, "delete")
    assert len(_held(b)) == 1
    cluster.sync()
    assert a.collect() == 1
    cluster.sync()
    assert (_held(a), _held(b)) == ([], [])
    assert a.collect() == 0
    assert len(a.collector) == 0


# ------------------------------------------------------------------------- changing and deciding


def test_repeated_claim_keeps_contradicting_claims() -> None:
    async def body(regions: Regions) -> None:
        ada, bob = facts_of(regions[0]), facts_of(regions[1], "bob")
        home = await ada.set("alice", "lives_in", "Rome")
        await bob.set("alice", "lives_in", "Oslo")
        await regions.exchange()
        for author in ("ada", "eve"):
            again = await facts_of(regions[0], author).set("alice", "lives_in", "Rome")
            assert again.action == "noop"
        claims = (await existing(ada, home.id)).claims
        said = sorted((claim.author, claim.object) for claim in claims)
        assert said == [("ada", "Rome"), ("bob", "Oslo"), ("eve", "Rome")]

    in_regions(body)


def test_noop_decision_writes_nothing() -> None:
    class KnowsAll:
        name, version = "knows_all", 1

        async def decide(self, proposal: Proposal, held: Sequence[Fact]) -> Decision:
            return Decision("noop", proposal.id, "it means the same")

    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        made = await facts.add("Alice lives in Rome", key="home")
        policy = facts.decided_by(KnowsAll())
        assert (await policy.add("Alice resides in Rome", key="home")).committed is None
        assert (await existing(facts, made.id)).text == "Alice lives in Rome"

    with_memory(fresh_url(), body)


def test_fact_update_cannot_change_its_scope() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        made = await facts.add("of one user")
        with pytest.raises(InvalidValue):
            await facts.update(made.id, agent="helper")
        with pytest.raises(InvalidValue):
            await facts.resolve(made.id, text="settled", agent="helper")
        assert (await existing(facts, made.id)).scopes == {"user": "u1"}

    with_memory(fresh_url(), body)


def test_fact_update_requires_existing_evidence() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        made = await facts.add("doubtful")
        for evidence in ("fact:nowhere", "00000000000000aa:7"):
            with pytest.raises(InvalidValue):
                await facts.update(made.id, evidence=[evidence])
            with pytest.raises(InvalidValue):
                await facts.resolve(made.id, text="sure", evidence=[evidence])
        await facts.update(
            made.id, evidence=[f"fact:{made.id}", (await existing(facts, made.id)).dot]
        )
        assert (await existing(facts, made.id)).text == "doubtful"

    with_memory(fresh_url(), body)


def test_removing_absent_labels_is_a_noop() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        made = await facts.add("plain")
        assert (await facts.update(made.id, tags=[])).action == "noop"
        assert (await facts.update(made.id, metadata={})).action == "noop"

    with_memory(fresh_url(), body)


def test_fact_without_scope_is_listed_for_everybody() -> None:
    async def body(memory: Memory) -> None:
        facts = memory.space("team").facts
        made = await facts.add("It rains.")
        assert [fact.id for fact in (await facts.get_all(everybody=True)).facts] == [made.id]

    with_memory(fresh_url(), body)


def test_concurrent_updates_in_one_region_leave_no_conflict() -> None:
    async def body(memory: Memory) -> None:
        agents = [facts_of(memory, f"agent{number}") for number in range(20)]
        home = await agents[0].set("alice", "lives_in", "Rome")
        changes = [agent.update(home.id, object=f"city {n}") for n, agent in enumerate(agents)]
        await asyncio.gather(*changes)
        assert not (await existing(agents[0], home.id)).contested
        said = [agent.set("alice", "lives_in", f"town {n}") for n, agent in enumerate(agents)]
        await asyncio.gather(*said)
        fact = await existing(agents[0], home.id)
        assert (fact.contested, len(fact.authors)) == (False, 1)

    with_memory(fresh_url(), body)


def test_refused_conditional_update_reports_current_claim() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        made = await facts.add("seen", key="k")
        seen = (await existing(facts, made.id)).observed
        tries = [facts.update(made.id, expect=seen, text=f"try {n}") for n in range(5)]
        outcomes = await asyncio.gather(*tries, return_exceptions=True)
        refused = [outcome for outcome in outcomes if isinstance(outcome, ConditionFailed)]
        assert len(refused) == 4
        held = await existing(facts, made.id)
        for error in refused:
            assert [claim["text"] for claim in error.details["siblings"]] == [held.text]

    with_memory(fresh_url(), body)


def test_contested_sentence_has_a_text_under_the_resolver_keep_all() -> None:
    async def body(memory: Memory) -> None:
        await memory.space("s").set_policy(Policy(resolver="keep_all"))
        facts = memory.space("s").facts.of(user="ann")
        await facts.add("Ann rows.", key="hobby")
        await facts.add("Ann swims.", key="hobby", valid_at="2019-05-01T12:00:00Z")
        (fact,) = await facts.get_all()
        assert str(fact) == "Ann rows. / Ann swims."
        assert (await facts.recall("Ann swims")).hits[0].fact.id == fact.id
        assert "Ann rows." in (await facts.prompt("Does Ann row?")).text

    with_memory(fresh_url(), body)
