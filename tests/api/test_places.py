"""Arguments are accepted in common forms: tokens as text, paths, host and port."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from enum import IntEnum
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from crdtmem import (
    ConditionFailed,
    ConfigError,
    Context,
    Memory,
    Policy,
    SyncMemory,
    UnknownName,
)


def test_tokens_are_accepted_as_text_or_as_objects() -> None:
    async def play() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            city = memory.space("team").register("city")
            first = str((await city.set("Rome")).context)
            seen = await city.read(at_least=first)
            assert Context.parse(seen.context) == seen.context
            await city.set("Oslo", expect=str(seen.observed))
            with pytest.raises(ConditionFailed):
                await city.set("Bonn", expect=str(seen.observed))
            assert await city.get(as_of=first) == "Rome"
            await memory.session(after=first).space("team").put("k", 1)
            feed = await memory.changes(after=first)
            assert (await anext(feed)).key == "city"
            await feed.close()
            facts = memory.space("team").facts.of(user="u")
            made = await facts.add("Likes tea.")
            fact = await facts.get(made.id)
            assert fact is not None
            await facts.update(made.id, expect=str(fact.observed), confidence=0.5)
            assert await facts.as_of(first) == []
            assert (await facts.recall("tea", as_of=first)).hits == []

    asyncio.run(play())


def test_store_is_opened_by_path(tmp_path: Path) -> None:
    path = tmp_path / "agents.db"
    with SyncMemory.open(path, tune_gc=False) as memory:
        memory.space("s").put("k", 1)
    assert path.exists()
    with SyncMemory.open(f"sqlite:///{path}", tune_gc=False) as memory:
        assert memory.space("s").get("k") == 1


def test_malformed_store_url_is_refused_with_correct_form() -> None:
    with pytest.raises(UnknownName) as bare:
        SyncMemory.open("agents.db")
    assert "sqlite:///agents.db" in bare.value.hint
    with pytest.raises(ConfigError) as private:
        SyncMemory.open("sqlite:///:memory:")
    assert private.value.hint.startswith("write memory:")


def test_results_of_facts_are_lists_that_show_one_line_each() -> None:
    with SyncMemory.open("memory:", tune_gc=False) as memory:
        space = memory.session(author="ada").space("team", "notes")
        alice = space.facts.of(user="alice")
        assert not alice.get_all()
        for number in range(30):
            alice.add(f"Alice likes tea {number}.")
        page, found = alice.get_all(), alice.recall("tea", count=2)
        assert (len(page), len(found)) == (30, 2)
        assert page[0] == next(iter(page))
        assert page[:2] == list(page)[:2]
        assert found[0].fact == found.hits[0].fact
        head, first, *_, last = repr(page).splitlines()
        assert (head, last) == ("<Found: 30", "  and 10 more>")
        assert first.strip() == page[0].describe()
        assert repr(page[0]) == f"<Fact {page[0].describe()}>"
        best = f"{found[0].score:.3f} {found[0].fact.describe()}"
        assert repr(found).splitlines()[1].strip() == best
        assert "team/notes" in repr(space)
        assert "team/notes of user alice" in repr(alice)


class Words(str):
    """A text of a framework, which shows itself in another way."""

    __slots__ = ()

    def __str__(self) -> str:
        return "words"


class Steps(IntEnum):
    """Numbers with names."""

    ONE = 1
    MANY = 100
    LONG_MS = 1_000_000


@pytest.mark.parametrize(
    ("text", "number"), [(Words, Steps), (np.str_, np.int64)], ids=["subclasses", "numpy"]
)
def test_arguments_may_be_related_to_texts_and_numbers(
    memory: Any, text: Callable[[str], str], number: Callable[[int], int]
) -> None:
    team = memory.session(author=text("ada"), trust=number(1)).space(text(f"of {text.__name__}"))
    facts = team.facts.of(user=text("alice"))
    said = "Alice likes tea."
    facts.add(text(said), tags=[text("taste")], ttl_ms=number(1_000_000))
    asked = {"count": number(1), "weights": {text("trust"): number(100)}}
    assert [str(hit.fact) for hit in facts.recall(text("tea?"), **asked)] == [said]
    prompt = facts.assemble(text("tea?"), budget_tokens=number(100), min_score=number(1) / 100)
    assert said in str(prompt)
    where = {text("text"): {text("icontains"): text("TEA")}, "trust": {"in": [number(1)]}}
    assert [fact.author for fact in facts.get_all(where=where, limit=number(1))] == ["ada"]
    team.put(text("plan"), {"days": 1}, ttl_ms=number(1_000_000))
    found = memory.select(
        text(f"of {text.__name__}"), where={text("days"): number(1)}, limit=number(1)
    )
    assert [item.key for item in found] == ["plan"]
    team.log(text("trail")).extend([1, 2])
    assert team.log("trail").get(last=number(1)) == [2]
    team.set_policy(Policy(text("majority"), history_days=number(1)))
    assert team.policy().as_value()["history_days"] == 1
    assert facts.delete_all(limit=number(1)).deleted == 1
