"""The knowledge graph of MCP servers in several regions: concurrent operations lose nothing."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from crdtmem import LimitExceeded, Memory, Policy, UnknownName
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.integrations.mcp.graph import Entity, KnowledgeGraph
from crdtmem.replica.facts.views import FactViews
from crdtmem.replica.read_results import SpaceReader
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import Regions, in_regions


def graph_of(memory: Memory, author: str = "ada", **scopes: str) -> KnowledgeGraph:
    session = memory.session(author=author)
    return KnowledgeGraph(session, [("memory",)], scopes, asyncio.Lock())


def entity(name: str, *observations: str, kind: str = "person") -> Entity:
    return {"name": name, "entityType": kind, "observations": [*observations]}


def seen(name: str, *contents: str) -> dict[str, Any]:
    return {"entityName": name, "contents": [*contents]}


def test_observation_outlives_a_concurrent_deletion_of_its_entity() -> None:
    async def body(regions: Regions) -> None:
        here, there = graph_of(regions[0]), graph_of(regions[1])
        await here.create_entities([entity("Alice", "likes tea")])
        await here.create_relations([{"from": "Alice", "to": "Bob", "relationType": "knows"}])
        await regions.exchange()
        await asyncio.gather(
            here.delete_entities(["Alice"]), there.add_observations([seen("Alice", "is tall")])
        )
        await regions.exchange()
        expected = {"entities": [entity("Alice", "is tall", kind="unknown")], "relations": []}
        assert [await here.read_graph(), await there.read_graph()] == [expected] * 2
        # The entity is new to both, and keeps the observation.
        assert await there.create_entities([entity("Alice", "likes books")]) != []
        (alice,) = (await there.open_nodes(["Alice"]))["entities"]
        assert alice == entity("Alice", "is tall", "likes books")

    in_regions(body, "eu", "us")


def test_entity_that_two_regions_create_has_the_observations_of_both() -> None:
    async def body(regions: Regions) -> None:
        graphs = [graph_of(regions[index], author=f"agent {index}") for index in range(2)]
        await graphs[0].create_entities([entity("Alice", "likes tea", "is tall")])
        await graphs[1].create_entities([entity("Alice", "likes tea", "is kind", kind="friend")])
        await regions.exchange()
        one, other = [await graph.read_graph() for graph in graphs]
        assert one == other
        assert set(one["entities"][0]["observations"]) == {"likes tea", "is tall", "is kind"}
        (contested,) = await regions[0].space("memory").facts.conflicts(everybody=True)
        assert {claim.object for claim in contested.claims} == {"person", "friend"}

    in_regions(body, "eu", "us")


def test_graph_of_the_reference_server_is_imported_and_goes_on(tmp_path: Path) -> None:
    file = tmp_path / "memory.json"
    relation = {"from": "Alice", "to": "Acme", "relationType": "works at"}
    entities = [entity("Alice", "likes tea", "is tall"), entity("Acme", kind="firm")]
    lines = [*[{"type": "entity", **one} for one in entities], {"type": "relation", **relation}]
    file.write_text("\n".join(map(json.dumps, lines)))

    async def body(memory: Memory) -> None:
        await import_events(memory, read_events(file), ("memory",))
        graph = graph_of(memory)
        assert await graph.read_graph() == {"entities": entities, "relations": [relation]}
        (added,) = await graph.add_observations([seen("Alice", "likes tea", "is kind")])
        assert added["addedObservations"] == ["is kind"]
        assert await graph.create_relations([relation]) == []
        await graph.delete_entities(["Alice"])
        assert (await graph.read_graph()) == {"entities": entities[1:], "relations": []}

    with_memory(fresh_url(), body)


def test_refused_call_adds_nothing() -> None:
    async def body(memory: Memory) -> None:
        graph = graph_of(memory)
        await graph.create_entities([entity("Alice")])
        with pytest.raises(UnknownName, match="Entity with name Bob not found"):
            await graph.add_observations([seen("Alice", "is tall"), seen("Bob", "is kind")])
        with pytest.raises(LimitExceeded, match="6,000"):
            await graph.add_observations([seen("Alice", *map(str, range(6_000)))])
        assert (await graph.read_graph())["entities"] == [entity("Alice")]

    with_memory(fresh_url(), body)


def test_updated_fact_is_deleted_by_its_present_content() -> None:
    async def body(memory: Memory) -> None:
        graph, facts = graph_of(memory), memory.space("memory").facts
        await graph.create_entities([entity("Alice", "likes tea")])
        await graph.create_relations([{"from": "Alice", "to": "Bob", "relationType": "knows"}])
        for before, now in (("likes tea", "likes coffee"), ("Bob", "Eve")):
            (fact,) = await facts.get_all(where={"object": before}, everybody=True)
            await facts.update(fact.id, object=now)
        for observation, friend in (("likes tea", "Bob"), ("likes coffee", "Eve")):
            shown = await graph.read_graph()
            assert shown["entities"] == [entity("Alice", "likes coffee")]
            assert [relation["to"] for relation in shown["relations"]] == ["Eve"]
            await graph.delete_observations(
                [{"entityName": "Alice", "observations": [observation]}]
            )
            await graph.delete_relations([{"from": "Alice", "to": friend, "relationType": "knows"}])
        assert await graph.read_graph() == {"entities": [entity("Alice")], "relations": []}

    with_memory(fresh_url(), body)


def test_calls_at_once_add_each_observation_once_and_in_order() -> None:
    async def body(memory: Memory) -> None:
        graph = graph_of(memory)
        await graph.create_entities([entity("Alice")])
        texts = [f"saw {number % 10}" for number in range(30)]
        added = await asyncio.gather(
            *(graph.add_observations([seen("Alice", text)]) for text in texts)
        )
        assert [len(one[0]["addedObservations"]) for one in added] == [1] * 10 + [0] * 20
        assert (await graph.read_graph())["entities"] == [entity("Alice", *texts[:10])]

    with_memory(fresh_url(), body)


def test_graph_of_a_user_is_apart_from_others() -> None:
    async def body(memory: Memory) -> None:
        alice, bob = graph_of(memory, user="alice"), graph_of(memory, user="bob")
        await alice.create_entities([entity("Rome", kind="town")])
        assert await bob.read_graph() == {"entities": [], "relations": []}
        await bob.delete_entities(["Rome"])
        assert len((await alice.search_nodes("ROME"))["entities"]) == 1

    with_memory(fresh_url(), body)


def test_entity_with_observations_above_transaction_limit_is_deleted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("crdtmem.integrations.mcp.graph._WRITTEN_AT_MOST", 4)

    async def body(memory: Memory) -> None:
        graph = graph_of(memory)
        await graph.create_entities([entity("Alice")])
        for first in range(0, 12, 4):
            texts = [f"saw {number}" for number in range(first, first + 4)]
            await graph.add_observations([seen("Alice", *texts)])
        await graph.delete_entities(["Alice"])
        assert await graph.read_graph() == {"entities": [], "relations": []}

    with_memory(fresh_url(), body)


@pytest.mark.sampled
@pytest.mark.parametrize("scopes", [{}, {"user": "ada"}])
@pytest.mark.parametrize("per_user", [False, True])
def test_opening_and_deleting_an_entity_read_no_other_facts(
    scopes: dict[str, str], per_user: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(memory: Memory) -> None:
        await memory.space("memory").set_policy(Policy(facts_per_user=per_user))
        await graph_of(memory, user="ben").create_entities([entity("5", "is another")])
        graph = graph_of(memory, **scopes)
        chain = [{"from": f"{at}", "to": f"{at + 1}", "relationType": "knows"} for at in range(30)]
        await graph.create_entities([entity(f"{at}", "likes tea") for at in range(30)])
        await graph.create_relations(chain)
        read, view = set[str](), FactViews.of
        monkeypatch.setattr(FactViews, "of", lambda views, key: read.add(key) or view(views, key))
        opened = await graph.open_nodes(["5"])
        assert opened == {"entities": [entity("5", "likes tea")], "relations": chain[4:6]}
        await graph.delete_entities(["5"])
        assert len(read) <= 6
        assert (await graph.open_nodes(["4", "5", "6"]))["relations"] == [chain[3], chain[6]]

    with_memory(fresh_url(), body)


def test_filter_by_object_finds_a_value_that_no_claim_has(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(regions: Regions) -> None:
        here, there = (regions[at].space("memory").facts for at in (0, 1))
        for number in range(9):
            await here.set(f"trip {number}", "goes by", "train")
        await regions.exchange()
        await asyncio.gather(
            here.set("trip 0", "goes by", "bus"), there.set("trip 0", "goes by", "car")
        )
        await regions.exchange()
        monkeypatch.setattr(SpaceReader, "resolve", lambda *_: "road")
        found = await here.get_all(where={"object": "road"}, everybody=True)
        assert [fact.subject for fact in found.facts] == ["trip 0"]

    in_regions(body, "eu", "us")
