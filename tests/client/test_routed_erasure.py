"""An erasure on shards takes derived facts on other shards, and the copies of an open split."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from crdtmem import ConditionFailed, Facts, Forbidden, UnknownName, Unreachable
from crdtmem.api.shards.tenants import backend_of
from crdtmem.client.routed_erasure import RoutedErasure
from tests.api.erasures import is_erasure_complete
from tests.support.inside import run
from tests.support.relays import hurried
from tests.support.shard_fleet import fleet_of
from tests.support.waiting import eventually_answered

pytestmark = pytest.mark.slow

THREE = {"": [0], "shop": 1, "mail": 2}


async def _chain(memory: Any, *spaces: str) -> None:
    """Add a fact about mira, and in each further space one that cites the fact before it."""
    facts = memory.space(spaces[0]).facts
    fact = await facts.get((await facts.add("Link 0 of the chain.", user="mira")).id)
    for number, space in enumerate(spaces[1:], 1):
        facts = memory.space(space).facts
        # A shard refuses the dots of others. Such evidence comes by a split or by an import.
        with patch.object(Facts, "_check_evidence", AsyncMock()):
            added = await facts.add(f"Link {number} of the chain.", evidence=[fact.dot])
        fact = await facts.get(added.id)
    await facts.add("A chain of its own.")


async def _left(memory: Any) -> list[str]:
    return [one.text for one in await memory.mentions("chain")]


def test_derived_facts_go_on_all_shards() -> None:
    async def play() -> None:
        async with fleet_of(THREE) as fleet:
            memory = await fleet.client()
            await _chain(memory, "crm", "shop", "shop", "mail", "crm", "shop")
            await memory.erase("mira", reason="asked", derived=True)
            assert await _left(memory) == ["A chain of its own."]

    run(play)


def test_similar_id_is_an_error_only_if_no_shard_has_the_given_one() -> None:
    async def play() -> None:
        async with fleet_of(THREE) as fleet:
            memory = await fleet.client()
            await memory.space("shop").facts.add("A chain of gold.", user="mira")
            with pytest.raises(UnknownName) as error:
                await memory.erase("MIRA", reason="asked", places=await memory.mentions("gold"))
            assert list(error.value.details["similar"]) == ["mira"]
            await memory.space("mail").facts.add("A chain of mails.", user="Mira")
            await memory.erase("Mira", reason="asked")
            assert [one["found"] for one in await memory.erasures()] == ["marks"]
            assert await _left(memory) == ["A chain of gold."]
            await memory.space("mail").put("k", "gold")
            exported = [one["space"] async for one in memory.export(about="x", words="gold")]
            assert sorted(exported) == [["mail"], ["shop"]]

    run(play)


def test_derived_erases_nothing_while_a_shard_is_away() -> None:
    async def play() -> None:
        async with fleet_of({"": [0], "shop": 1}) as fleet:
            memory = await fleet.client()
            await _chain(memory, "crm", "shop")
            away = await backend_of(memory, ("shop",))
            await fleet.stop(1)
            with (
                hurried(away, 100),
                pytest.raises(Unreachable, match="nothing was erased") as error,
            ):
                await memory.erase("mira", reason="asked", derived=True)
            assert error.value.details["shards"] == [1]
            await fleet.start(1)
            assert await memory.erasures() == []
            await memory.erase("mira", reason="asked", derived=True)
            assert await _left(memory) == ["A chain of its own."]

    run(play)


def test_derived_reaches_a_closed_shard_whose_entries_it_may_not_read() -> None:
    async def play() -> None:
        async with fleet_of(None) as fleet:
            sites = {0: fleet.site(0, ["us"]), 1: fleet.site(1, ["eu"], ())}
            fleet.write_file({"": [0], "europe": 1}, sites)
            await fleet.start_all()
            near, far = await fleet.client(1), await fleet.client(0, "us")
            await _chain(near, "europe", "crm", "europe")
            with pytest.raises(Forbidden):
                await _left(far)
            await far.erase("mira", reason="asked", derived=True)
            assert await _left(near) == ["A chain of its own."]

    run(play)


@pytest.mark.deep
def test_client_with_the_map_of_one_shard_erases_derived_facts_after_a_split() -> None:
    async def play() -> None:
        async with fleet_of({"": [0]}) as fleet:
            memory = await fleet.client()
            await _chain(memory, "crm", "shop", "crm")
            await fleet.split(0, 1, ("shop",), whole=True)
            await memory.erase("mira", reason="asked", derived=True)
            assert await _left(memory) == ["A chain of its own."]

    run(play)


def test_source_of_an_open_split_erases_the_places_that_have_left() -> None:
    async def play() -> None:
        async with fleet_of({"": [0], "mail": 2}) as fleet:
            memory = await fleet.client()
            shop = memory.space("shop")
            await shop.put("ticket", "Mira Quill has first-secret")
            await shop.map("card").set("note", "Mira Quill has second-secret")
            split = await fleet.begin_split(0, 1, ("shop",), whole=True)
            await fleet.start_all(1, known=split.after)
            await shop.map("card").set("note", "Mira Quill has called")
            found = await memory.mentions("Mira Quill")
            assert fleet.files_with("first-secret", "eu-0")
            identity = await memory.erase("mira", reason="asked", places=found)
            await eventually_answered(lambda: is_erasure_complete(memory), "complete erasure")
            assert not fleet.files_with("first-secret") + fleet.files_with("second-secret")
            assert not fleet.nodes[2, "eu"].memory.engine.replica.erased.erasures[identity].places

    run(play)


def test_marked_deletions_on_two_shards_lose_the_name_and_can_still_be_undone() -> None:
    async def play() -> None:
        async with fleet_of({"": [0], "shop": 1}) as fleet:
            memory = await fleet.client()
            for space in "crm", "shop":
                await memory.space(space).put("city", "Rome")
                await memory.session(author="bot", about="gone-name").space(space).delete("city")
            assert fleet.files_with("gone-name", "eu-0")
            assert fleet.files_with("gone-name", "eu-1")
            await memory.erase("gone-name", reason="asked")
            await eventually_answered(lambda: is_erasure_complete(memory), "complete erasure")
            assert not fleet.files_with("gone-name")
            await memory.undo(author="bot", since=0)
            assert [await memory.space(one).get("city") for one in ("crm", "shop")] == ["Rome"] * 2

    run(play)


def test_refusal_of_one_shard_comes_before_any_erases_or_names_those_that_have(monkeypatch) -> None:
    async def play() -> None:
        async with fleet_of(THREE) as fleet:
            memory = await fleet.client()
            await memory.session(about="mira").space("mail").put("letter", 1)
            await memory.space("shop").put("stock", 500)
            await memory.session(about=["mira", "noor"]).space("shop").put("stock", 498)
            with pytest.raises(ConditionFailed, match=r"^nothing was erased"):
                await memory.erase("mira", reason="asked")
            assert await memory.space("mail").keys() == ["letter"]
            assert await memory.erasures() == []
            # As if the value had been written between the check and the erasure.
            monkeypatch.setattr(RoutedErasure, "check", AsyncMock())
            with pytest.raises(ConditionFailed, match="; on another shard") as error:
                await memory.erase("mira", reason="asked")
            assert " is done on shards " in error.value.state_left
            assert await memory.space("mail").keys() == []
            assert await memory.space("shop").get("stock") == 498

    run(play)
