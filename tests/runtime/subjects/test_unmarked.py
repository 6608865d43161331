"""A fact's user is a mark, and an erasure finds a person's entries that lack the mark."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory, Policy
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.entries import SUBJECTS
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.replica.transaction import Operation, Options, Transaction
from crdtmem.runtime.subjects.receipts import faults_of
from tests.api.erasures import is_erasure_complete, words_left
from tests.compatibility.released_node import unpacked
from tests.support.away import send_batches, two_memories
from tests.support.capabilities import needs
from tests.support.inside import run
from tests.support.waiting import eventually_answered


async def _claim(memory: Memory, key: str, text: str, user: str, *about: str) -> None:
    """Write a claim as a client does that does not mark it with its user."""
    options = Options(metadata={SUBJECTS: about} if about else {})
    transaction, claim = Transaction(), {"text": text, "user": user}
    transaction.add(Operation(("memories",), FACT, key, "write", ({"claim": claim},), options))
    await memory.commit(transaction)


@contextmanager
def _earlier_release(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let replicas store facts without their user's mark, and know afterwards that some have."""
    monkeypatch.setattr("crdtmem.runtime.subjects.old_forms._MARKED_USERS", "no member has this")
    with monkeypatch.context() as patch:
        patch.setattr("crdtmem.crdt.datatypes.fact.user_of", lambda _: ())
        yield


async def _exported(memory: Memory, user: str) -> str:
    return str([record async for record in memory.export(about=user, history=True)])


def test_every_entry_of_a_fact_is_marked_with_its_user() -> None:
    async def scene() -> None:
        async with Memory.open("memory:") as memory:
            ada = memory.space("memories").facts.of(user="ada")
            told = await ada.add("My sister is ill.", about=["beth"])
            unmarked = await ada.add("I like tea.", about=[])
            await ada.update(told.id, tags=["family"], metadata={"mood": "sad"})
            await ada.update(unmarked.id, text="I like green tea.", about=["carl"])
            await _claim(memory, "raw", "I swim.", "ada")
            entries = await memory.mentions(about="ada")
            stored = [one[3] for one in memory.engine.state.entries() if one[0].datatype == FACT]
            assert all("ada" in stamp.metadata[SUBJECTS] for _, _, stamp in stored)
            assert len(entries) == len(stored)
            assert {one.key for one in await memory.mentions(about="beth")} == {told.id}

    run(scene)


@pytest.mark.parametrize("is_per_user", [False, True])
def test_erasure_takes_the_facts_that_an_earlier_release_marked_with_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_per_user: bool
) -> None:
    async def scene() -> None:
        async with Memory.open(f"sqlite:///{tmp_path}/store.db") as memory:
            await memory.space("memories").set_policy(Policy(facts_per_user=is_per_user))
            with _earlier_release(monkeypatch):
                await _claim(memory, "a", "KIDNEY", "ada", "beth")
                await _claim(memory, "b", "OVERWRITTEN", "ada")
                await _claim(memory, "c", "DELETED", "ada", "beth")
                await _claim(memory, "d", "CYCLING with ada", "bob", "beth")
                await memory.space("memories").facts.of(user="ada").delete("c")
            await _claim(memory, "b", "PRESENT", "ada")
            assert {one.key for one in await memory.mentions(about="ada")} >= {"a", "b"}
            words = {"KIDNEY", "OVERWRITTEN", "DELETED", "PRESENT", "CYCLING"}
            exported = await _exported(memory, "ada")
            assert {word for word in words if word not in exported} == {"CYCLING"}
            await memory.erase("ada", reason="asked")
            assert await memory.mentions(about="ada") == []
        assert words_left(tmp_path, *words) == {"CYCLING"}

    run(scene)


_OLD_PROGRAM = """
import sys
from crdtmem import SyncMemory
with SyncMemory.open(sys.argv[1]) as memory:
    ada = memory.space("memories").facts.of(user="ada")
    kept = ada.add("KIDNEY", about=["beth"])
    ada.update(kept.id, tags=["TAGGED"])
    ada.delete(ada.add("DELETED", about=[]).id)
    for number in range(300):
        memory.space("memories").facts.of(user="bob").add(f"CYCLING {number}", about=["beth"])
"""


@pytest.mark.slow
def test_erasure_takes_such_facts_from_a_store_of_0_7_0(tmp_path: Path) -> None:
    needs("releases")
    (home := tmp_path / "home").mkdir()
    url, environment = f"sqlite:///{home}/a.db", unpacked("0.7.0", tmp_path / "program")
    subprocess.run([sys.executable, "-P", "-c", _OLD_PROGRAM, url], env=environment, check=True)

    async def scene() -> None:
        async with Memory.open(url) as memory:
            assert pack_table(memory.engine.state.table(("memories",), FACT))
            assert "KIDNEY" in [one.text for one in await memory.mentions(about="ada")]
            await memory.erase("ada", reason="asked")
            assert await memory.space("memories").facts.of(user="bob").count() == 300
        assert words_left(home, "KIDNEY", "TAGGED", "DELETED", "CYCLING") == {"CYCLING"}

    run(scene)


def test_erasure_takes_the_evident_items_of_a_store_with_their_history(tmp_path: Path) -> None:
    async def scene() -> None:
        async with Memory.open(f"sqlite:///{tmp_path}/store.db") as memory:
            own = memory.space("store", "users", "ada")
            for key, text in [("a", "OVERWRITTEN"), ("a", "PRESENT"), ("b", "DELETED")]:
                await own.put(key, {"text": text})
            await own.delete("b")
            await own.put("large", {"text": {"$large": {"id": "1", "parts": 1, "size": 4}}})
            await own.map("large").set("part", "PART")
            await memory.session(about="bob").space(*own.name).put("c", {"text": "MARKED"})
            await memory.space("store", "users", "ada-2").put("a", {"text": "NEIGHBOUR"})
            assert {one.key for one in await memory.mentions(about="ada")} == {"a", "large"}
            words = {"OVERWRITTEN", "PRESENT", "DELETED", "PART", "MARKED", "NEIGHBOUR"}
            exported = await _exported(memory, "ada")
            assert {word for word in words if word not in exported} == {"MARKED", "NEIGHBOUR"}
            await memory.erase("ada", reason="asked")
            await own.put("a", {"text": "RETURNED"})
            await eventually_answered(
                lambda: is_erasure_complete(memory), "the erasure is complete"
            )
            assert await own.get("a") == {"text": "RETURNED"}
        assert words_left(tmp_path, *words) == {"MARKED", "NEIGHBOUR"}

    run(scene)


@pytest.mark.slow
def test_erasure_that_leaves_doubtful_items_is_complete_only_after_a_decision() -> None:
    async def scene() -> None:
        async with Memory.open("memory:") as memory:

            async def erase(**options: Any) -> str:
                identity = await memory.erase("42", reason="asked", **options)
                await eventually_answered(is_signed, "the bytes are gone")
                return identity

            async def is_signed() -> bool:
                return all(one["members"][0]["erased_us"] for one in await memory.erasures())

            await memory.space("store", "products").put("42", {"name": "kettle"})
            await memory.space("store", "notes", "42").put("diet", {"text": "vegan"})
            first = await erase()
            (listed,) = await memory.erasures()
            assert not listed["complete"]
            assert listed["copies_wait"].startswith("2 unmarked store items")
            assert "--keep-doubtful" in faults_of(await memory.receipt(first))[0]
            assert {one.key for one in await memory.mentions("items:42")} == {"42", "diet"}

            await erase(places=await memory.mentions("items:42 in store/notes"))
            assert not any(one["complete"] for one in await memory.erasures())
            await erase(keep_doubtful=True)
            assert await is_erasure_complete(memory)
            assert faults_of(await memory.receipt(first)) == []
            assert await memory.space("store", "products").get("42") == {"name": "kettle"}
            assert await memory.space("store", "notes", "42").get("diet") is None

    run(scene)


def test_unmarked_entries_that_arrive_after_the_erasure_are_removed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scene() -> None:
        async with two_memories() as (here, away):
            await here.erase("ada", reason="asked")
            for user in "ada", "bob":
                with _earlier_release(monkeypatch):
                    await _claim(away, user, f"word of {user}", user, "beth")
                await away.space("store", "users", user).put("note", {"text": f"word of {user}"})
            await away.space("store", "orgs", "ada").put("note", {"text": "word of a firm"})
            await send_batches(away, here)

            async def has_only_words_of_others() -> bool:
                texts = sorted(one.text for one in await here.mentions("word of"))
                return texts == ["word of a firm", "word of bob", "word of bob"]

            await eventually_answered(has_only_words_of_others, "the late entries are removed")

    run(scene)


def test_erasure_takes_past_versions_of_a_doubtful_item_once_it_is_decided(tmp_path: Path) -> None:
    async def scene() -> None:
        async with Memory.open(f"sqlite:///{tmp_path}/store.db") as memory:
            prefs, products = (
                memory.space("store", "prefs", "42"),
                memory.space("store", "products"),
            )
            await prefs.put_many({"a": {"text": "OVERWRITTEN"}, "b": {"text": "DELETED"}})
            await memory.session(about="42").space(*prefs.name).put("a", {"text": "MARKED"})
            await prefs.delete("b")
            await prefs.put("c", {"text": "UNDECIDED"})
            await products.put("42", {"name": "KETTLE"})
            await products.delete("42")
            await memory.erase("42", reason="asked")
        words = "OVERWRITTEN", "DELETED", "MARKED", "UNDECIDED", "KETTLE"
        assert words_left(tmp_path, *words) == {"UNDECIDED", "KETTLE"}

    run(scene)


@pytest.mark.parametrize(("user", "left"), [("ada", ["bob"]), ("17", ["17", "bob"])])
def test_erasure_takes_the_session_and_old_events_that_are_named_after_the_person(
    monkeypatch: pytest.MonkeyPatch, user: str, left: list[str]
) -> None:
    async def scene() -> None:
        async with Memory.open("memory:") as memory:
            for name in user, "bob":
                await memory.space("sessions").log(name).append({"content": f"said by {name}"})
                await memory.space("runs").stream("events").publish(f"said to {name}", key=name)
            await memory.erase(user, reason="asked")
            found = [one.text.split()[-1] for one in await memory.mentions("said")]
            assert sorted(found) == sorted(left * 2)

    monkeypatch.setattr("crdtmem.runtime.subjects.unmarked.may_have_unmarked_users", lambda _: True)
    run(scene)
