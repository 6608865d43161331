"""A repeated statement writes nothing; that of another author adds a claim."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from crdtmem import Decision, SyncMemory
from tests.support.depth import interfaces
from tests.support.faces import open_face
from tests.support.processes import NodeProcess


@pytest.fixture(scope="module", params=interfaces("sync_embedded", "sync_client", "http"))
def memory(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SyncMemory]:
    folder = tmp_path_factory.mktemp("node")
    with NodeProcess(folder, "--http=127.0.0.1:0") as node, open_face(request.param, node) as face:
        yield face


def facts_of(memory: SyncMemory, author: str, space: str) -> Any:
    return memory.session(author=author).space(space).facts.of(user="alice")


def test_equal_statement_again_writes_nothing(memory: SyncMemory) -> None:
    ada = facts_of(memory, "ada", "repeated")
    home = ada.set("alice", "lives_in", "Rome", confidence=0.9)
    again = [ada.set("alice", "lives_in", "Rome"), ada.update(home.id, object="Rome")]
    assert [(done.action, done.committed.count) for done in again] == [("noop", 0)] * 2
    assert len(ada.history(home.id).versions) == 1
    assert ada.get(home.id).confidence == 0.9


@pytest.mark.parametrize("said", [{"confidence": 0.4}, {"tags": ["home"]}, {"ttl_ms": 3_600_000}])
def test_equal_statement_with_more_fields_is_written(memory: SyncMemory, said: Any) -> None:
    ada = facts_of(memory, "ada", f"more {said}")
    home = ada.set("alice", "lives_in", "Rome")
    assert ada.set("alice", "lives_in", "Rome", **said).committed.count > 0
    fact = ada.get(home.id)
    assert (fact.confidence, fact.tags, fact.expires_at_us) == (
        said.get("confidence"),
        tuple(said.get("tags", ())),
        None,
    )


def test_fact_that_is_deleted_and_added_in_one_transaction_stays(memory: SyncMemory) -> None:
    known = facts_of(memory, "ada", "anew").add("Alice likes tea.")
    with memory.session(author="ada").transaction() as opened:
        alice = opened.space("anew").facts.of(user="alice")
        alice.delete(known.id)
        alice.add("Alice likes tea.")
    assert facts_of(memory, "ada", "anew").get(known.id) is not None


def test_claim_starts_without_the_confidence_of_another_author(memory: SyncMemory) -> None:
    ada, bob = (facts_of(memory, name, "confident") for name in ("ada", "bob"))
    home = ada.set("alice", "lives_in", "Rome", confidence=0.9)
    bob.update(home.id, object="Oslo")
    fact = bob.get(home.id)
    assert (fact.object, fact.author, fact.confidence) == ("Oslo", "bob", None)
    bob.update(home.id, confidence=0.5)
    bob.update(home.id, object="Bergen")
    assert bob.get(home.id).confidence == 0.5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("looks", "weak_hits", "count"),
    [(True, True, 2), (False, False, 2), (False, True, 1), (False, None, 2)],
)
def test_policy_gets_weak_hits_only_on_request(looks, weak_hits, count):
    class UpdatesBest:
        name, version, similar = "best", 1, 3

        async def decide(self, proposal, held):
            if held and not (looks and held[0].id in proposal.weak):
                return Decision("update", held[0].id)
            return Decision("add", proposal.id)

    if weak_hits is not None:
        UpdatesBest.weak_hits = weak_hits
    with SyncMemory.open("memory:") as memory:
        facts = memory.space("team").facts.of(user="alice").decided_by(UpdatesBest())
        for text in ("Drinks green tea.", "Drinks black tea.", "Owns a grey cat."):
            facts.add(text)
        assert facts.count() == count
