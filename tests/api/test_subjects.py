"""The data of a person: found, erased from reads, events and disk, and free to return."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pycrdt
import pytest

from crdtmem import HistoryGap, InvalidValue, Memory
from tests.api.erasures import is_erasure_complete, words_left
from tests.support.exported_records import record_transaction
from tests.support.memories import opened
from tests.support.waiting import eventually_answered


def _update(text: str) -> bytes:
    document = pycrdt.Doc({"body": pycrdt.Text(text)})
    return document.get_update()


async def _write_everywhere(space: Any) -> None:
    await space.put("city", "first Alice-register")
    await space.put("city", "Alice-register")
    await space.set("friends").add("Alice-element")
    await space.map("plan").set("Alice-member", "Alice-value")
    await space.log("talk").append("Alice-entry")
    await space.document("draft").update(_update("Alice-text"))
    await space.facts.add("Alice-fact likes tea", tags=["Alice-tag"])
    for number in range(3):
        await space.stream("said").publish(f"Alice-event {number}")


_TEXTS = ("register", "element", "member", "value", "entry", "text", "fact", "tag", "event")


@pytest.mark.slow
def test_data_of_a_subject_leaves_reads_and_disk(tmp_path: Path) -> None:
    words = [f"Alice-{text}" for text in _TEXTS]

    async def scene() -> None:
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            await _write_everywhere(memory.session(author="bot", about="alice").space("notes"))
            notes = memory.space("notes")
            await notes.counter("visits").increment(3)
            await notes.put("weather", "Bob-rain")
            await notes.stream("said").publish("Bob-event")
            assert len(await notes.facts.recall("who likes tea?", everybody=True)) == 1
            await memory.space("other").put("weather", "snow")
            moment = await memory.joined()
            assert await notes.register("city").get(as_of=moment) == "Alice-register"
            await memory.erase("alice", reason="asked for it")
            erased = await memory.joined()
            assert await notes.all_keys() == {
                "said": ["stream"], "visits": ["counter"], "weather": ["register"]
            }  # fmt: skip
            assert await notes.counter("visits").get() == 3
            events = (await notes.stream("said").read()).events
            assert [event.value for event in events] == ["Bob-event"]
            assert await memory.mentions(about="alice") == []
            # The log still holds the bytes.
            assert await notes.register("city").get(as_of=moment) is None
            assert await notes.register("weather").get(as_of=moment) == "Bob-rain"
            assert await notes.log("talk").get(as_of=moment) == []
            assert not await notes.facts.recall("tea?", everybody=True, as_of=moment)
            for datatype, key in (("register", "city"), ("set", "friends"), ("document", "draft")):
                assert (await memory.history("notes", datatype, key)).versions == []
            await eventually_answered(lambda: is_erasure_complete(memory), "erased bytes")
            assert await notes.register("city").get(as_of=moment) is None
            # A follower that was away would miss the removals.
            for space in ("notes", None):
                with pytest.raises(HistoryGap, match="data of a person was erased") as gap:
                    await memory.changes(space, after=moment)
                assert "delete what it lacks from your copy" in gap.value.hint
            await notes.put("weather", "Bob-rain")
            await memory.space("other").put("weather", "sun")
            followed = [
                ("notes", erased),
                ("notes", gap.value.details["resume"]),
                ("other", moment),
            ]
            for space, cursor in followed:
                async with await memory.changes(space, after=cursor) as feed:
                    assert [one.key for one in (await feed.next()).changes] == ["weather"]
            # The indexes are open still.
            assert words_left(tmp_path, *words) == set()
            await memory.session(about="alice").space("notes").put("city", "Alice-return")
        kept = {"Bob-rain", "Bob-event", "Alice-return"}
        assert words_left(tmp_path, *words, *kept) == kept
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            assert await memory.space("notes").get("city") == "Alice-return"

    asyncio.run(scene())


def test_mentions_without_a_subject_are_found_and_erased_with_it(tmp_path: Path) -> None:
    async def scene() -> None:
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            desk = memory.session(author="desk").space("tickets")
            await desk.put("t1", {"text": "ALICE MILLER called"})
            await desk.map("t2").set("who", "Ask Alice Miller")
            await desk.put("t3", "Bob called")
            await desk.stream("calls").publish({"from": "Alice Miller"}, key="c1")
            await desk.stream("calls").publish({"from": "Bob"}, key="c2")
            found = await memory.mentions("alice miller")
            assert [(one.datatype, one.key, one.matched) for one in found] == [
                ("register", "t1", ("value",)),
                ("map", "t2", ("value",)),
                ("stream", "calls", ("value",)),
            ]
            assert await memory.mentions("miller", author="somebody else") == []
            await memory.erase("alice", reason="asked for it", places=found)
            assert await memory.mentions("miller") == []
            left = (await desk.stream("calls").read()).events
            assert [event.key for event in left] == ["c2"]
            assert await desk.keys() == ["t3"]
            await eventually_answered(lambda: is_erasure_complete(memory), "erased bytes")
        assert words_left(tmp_path, "Miller", "MILLER", "Bob called") == {"Bob called"}

    asyncio.run(scene())


@pytest.mark.parametrize(
    ("words", "text", "is_found"),
    [
        ("Ted", "Ask TED.", True),
        ("Ted", "Teds bike", True),
        ("Ted", "user_ted", True),
        ("Ted", "userTedNotes", True),
        ("Ted", "これはTedです", True),
        ("Ted", b"\xa4name\xa3ted", True),
        ("Ted", "WANTED, and tedious", False),
        ("Ash", {"hash": 1}, False),
        ("Pat", {"path": 1}, False),
        ("Stan", "assistant", False),
        ("Ян", "январь", False),
        ("4711", 14_711_000, False),
        ("4711", "no. 4711", True),
        ("李明", "我和李明去了", True),
        ("Smith", "jsmith@example.org", True),
    ],
)
def test_short_name_is_found_only_as_a_word(words: str, text: Any, is_found: bool) -> None:
    async def scene() -> None:
        async with await opened("memory:") as memory:
            await memory.space("notes").put("note", text)
            assert len(await memory.mentions(words)) == is_found

    asyncio.run(scene())


def test_short_names_do_not_match_the_structure_of_facts_files_and_tasks() -> None:
    async def scene() -> None:
        async with await opened("memory:") as memory:
            space = memory.space("notes")
            await space.facts.add("It rains.", user="bob", tags=["weather"], metadata={"n": 1})
            await space.files.write("a.txt", "It rains.")
            await space.tasks.add("It rains.")
            for name in ("Ted", "Lai", "Ash", "Pat", "Tex", "Meta", "Ate"):
                assert await memory.mentions(name) == [], name

    asyncio.run(scene())


def test_name_that_edits_have_cut_is_found_in_its_document(tmp_path: Path) -> None:
    async def scene() -> None:
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            draft = memory.space("notes").document("draft")
            for typed in ("Call Mar", "ia Lo", "pez about Oslo"):
                async with draft.edit() as document:
                    text = document.get("body", type=pycrdt.Text)
                    text += typed
            async with draft.edit() as document:
                del document.get("body", type=pycrdt.Text)[16:]
            (found,) = await memory.mentions("maria lopez")
            assert (found.key, found.text, found.matched) == (
                "draft", "Call Maria Lopez", ("value",),
            )  # fmt: skip
            assert [one.text for one in await memory.mentions("Oslo")] == ["Call Maria Lopez"]
            await memory.erase("maria", reason="asked for it", places=[found])
            assert not (await draft.read()).exists
            await eventually_answered(lambda: is_erasure_complete(memory), "erased bytes")
        assert words_left(tmp_path, "Call Mar", "pez about") == set()

    asyncio.run(scene())


@pytest.mark.slow
def test_found_part_takes_its_whole_file_or_blob_along(tmp_path: Path) -> None:
    async def scene() -> None:
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            space, long = memory.space("notes"), "Filler-words " * 200_000
            await space.files.write("edited.txt", "Maria Lopaz called")
            await space.files.write("edited.txt", "Maria Lopez called")
            await space.files.write("binary", b"\xff Maria Lopez")
            await space.files.write("long.txt", f"{long} Maria Lopez")
            await space.blob("long").write(f"{long} Maria Lopez".encode())
            await space.files.write("other.txt", "Bob called")
            await space.blob("other").write(b"Bob-blob " * 200_000)
            found = await memory.mentions("Maria Lopez")
            await memory.erase("maria", reason="asked for it", places=found)
            assert [one.path for one in await space.files.list()] == ["other.txt"]
            assert await space.blob("long").read() is None
            assert await space.blob("other").read() == b"Bob-blob " * 200_000
            await eventually_answered(lambda: is_erasure_complete(memory), "erased bytes")
            await space.files.write("edited.txt", "She is back")
            assert await space.files.read("edited.txt") == "She is back"
        assert words_left(tmp_path, "Maria", "Filler-words", "Bob called") == {"Bob called"}

    asyncio.run(scene())


def test_erasure_removes_named_group_of_a_stream_and_keeps_its_cut() -> None:
    async def scene() -> None:
        async with await opened("memory:") as memory:
            stream = memory.space("notes").stream("calls")
            await stream.cut(await stream.publish("cut"))
            await stream.publish("kept")
            for group in ("ted", "bob"):
                subscription = await stream.subscribe(group)
                await subscription.take()
                await subscription.commit()
            found = await memory.mentions("Ted")
            cut = [one for one in await memory.mentions("calls") if not one.field]
            cut = [one for one in cut if one.text != "kept"]
            assert cut
            await memory.erase("ted", reason="asked for it", places=[*found, *cut])
            assert list(await stream.groups()) == ["bob"]
            assert [event.value for event in (await stream.read()).events] == ["kept"]

    asyncio.run(scene())


def test_subject_and_query_are_checked() -> None:
    async def scene() -> None:
        async with await opened("memory:") as memory:
            with pytest.raises(InvalidValue, match="subjects of a write"):
                memory.session(about=["alice", ""])
            with pytest.raises(InvalidValue, match="subjects of a write"):
                await memory.erase("", reason="asked")
            with pytest.raises(InvalidValue, match="search for nothing"):
                await memory.mentions()

    asyncio.run(scene())


def test_derived_facts_are_found_and_erased_if_wanted() -> None:
    async def scene() -> None:
        async with await opened("memory:") as memory:
            facts = memory.space("notes").facts
            first = await facts.add("Alice moved to Oslo", user="alice")
            second = await facts.add("Oslo has a customer", evidence=[f"fact:{first.id}"])
            await facts.add("There is a customer in Norway", evidence=[f"fact:{second.id}"])
            based = await memory.mentions(based_on=await memory.mentions(about="alice"))
            assert [(one.text, one.matched) for one in based] == [
                ("Oslo has a customer", ("evidence",))
            ]
            await memory.erase("alice", reason="asked for it")
            assert len(await memory.mentions("customer")) == 2
            await facts.add("Alice moved to Bergen", user="alice", key="home")
            home = (await memory.mentions(about="alice"))[0]
            await facts.add("Bergen has a customer", evidence=[home.dot])
            await memory.erase("alice", reason="asked again", derived=True)
            left = await memory.mentions("customer")
            assert sorted(one.text for one in left) == [
                "Oslo has a customer",
                "There is a customer in Norway",
            ]

    asyncio.run(scene())


@pytest.mark.slow
def test_erased_author_gets_a_pseudonym_and_what_stays_keeps_its_place(tmp_path: Path) -> None:
    async def scene() -> None:
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            team = memory.session(author="Alice-author").space("team")
            await _write_everywhere(team)
            await memory.session(author="bob").space("team").log("talk").append("Bob-entry")
            await team.log("talk").append("Alice-entry 2")
            await team.map("roles").set("Alice-author", "Alice-value 2")
            facts = memory.space("team").facts
            assert await facts.count(where={"author": "Alice-author"}, everybody=True)
            assert await facts.recall("Who likes tea?", everybody=True)
            before = await memory.space("team").log("talk").get()
            exported = [record async for record in memory.export("team")]
            erasure = await memory.erase("alice", reason="asked", replace=["Alice-author"])
            assert await memory.mentions(author="Alice-author") == []
            held = await memory.mentions("Alice")
            (pseudonym,) = {one.author for one in held}
            assert pseudonym.startswith("erased-")
            assert await memory.space("team").log("talk").get() == before
            (first, *_) = (await memory.space("team").stream("said").read()).events
            assert (first.author, first.value) == (pseudonym, "Alice-event 0")
            assert not await facts.count(where={"author": "Alice-author"}, everybody=True)
            assert await facts.count(where={"author": pseudonym}, everybody=True)
            await eventually_answered(lambda: is_erasure_complete(memory), "erased bytes")
            history = await memory.history("team", "register", "city")
            assert {version.author for version in history.versions} == {pseudonym}
            assert (await memory.receipt(erasure, subject="alice"))["id"] == erasure
            assert await facts.recall("Who likes tea?", everybody=True)
            await memory.space("team").set("friends").delete()
            again = [record for record in exported if record["key"] == "friends"]
            await memory.commit(record_transaction(again, memory.limits))
            assert (await memory.mentions("Alice-element"))[0].author == pseudonym
        assert words_left(tmp_path, "Alice-author", "Alice-entry") == {"Alice-entry"}
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            assert await memory.mentions(author="Alice-author") == []
            await memory.session(author="Alice-author").space("team").put("city", "returned")
            (entry,) = await memory.mentions(author="Alice-author")
            assert entry.text == "returned"

    asyncio.run(scene())


def test_pseudonym_replaces_keys_fields_and_elements_in_what_stays() -> None:
    async def scene() -> None:
        async with await opened("memory:") as memory:
            desk = memory.session(author="desk").space("team")
            await desk.put("alice", "lead")
            await desk.map("roles").update({"alice": "lead", "bob": "cook"})
            await desk.map("roles").apply(["days", "alice"], "log", "append", "joined")
            await desk.map("roles").apply(["visits", "alice"], "counter", "increment", 3)
            await desk.set("members").add("alice")
            await desk.set("members").add("bob")
            await desk.put("note", "alice was here")
            await memory.session(about="alice").space("team").put("note 2", "about alice")
            await memory.erase("alice", reason="asked", replace=["alice"])
            (name,) = set(await desk.keys()) - {"note"}
            assert name.startswith("erased-")
            assert await desk.get(name) == "lead"
            assert await desk.get("alice") is None
            assert await desk.set("members").get() == ["bob", name]
            assert await desk.map("roles").get() == {
                "bob": "cook", name: "lead", "days": {name: ["joined"]}, "visits": {name: 3}
            }  # fmt: skip
            (entry,) = [one for one in await memory.mentions("lead") if one.datatype == "register"]
            assert (entry.key, entry.author) == (name, "desk")

    asyncio.run(scene())


def test_idempotency_keys_leave_the_disk_and_retries_still_count_once(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/agents.db"

    async def call(memory: Memory, identity: str) -> int:
        """Write a ticket about Alice and count it, as one operation."""
        async with memory.transaction(operation_id=identity) as both:
            both.space("tickets", about="alice").put(identity[-1], "called")
            both.space("visits").counter("calls").increment()
        return await memory.space("visits").counter("calls").get()

    async def scene() -> None:
        async with await opened(url) as memory:
            assert await call(memory, "Alice-call-1") == 1
            await memory.erase("alice", reason="asked for it")
            await eventually_answered(lambda: is_erasure_complete(memory), "erased bytes")
            assert words_left(tmp_path, "Alice-call") == set()
            assert await call(memory, "Alice-call-1") == 1
        async with await opened(url) as memory:
            assert await call(memory, "Alice-call-1") == 1
            assert await memory.space("tickets").keys() == []
            assert await call(memory, "Bob-call-2") == 2
        assert words_left(tmp_path, "Alice-call") == set()

    asyncio.run(scene())


def test_later_erasure_leaves_the_receipt_of_an_earlier_one_as_it_was() -> None:
    async def scene() -> None:
        async with await opened("memory:") as memory:
            first: list[Any] = []
            for name in ("Maria", "Carla"):
                await memory.space("desk").put(name, "called")
                identity = await memory.erase(name, reason="", places=await memory.mentions(name))
                await eventually_answered(lambda: is_erasure_complete(memory), "erased bytes")
                first = first or [identity, await memory.receipt(identity)]
            assert await memory.receipt(first[0]) == first[1]

    asyncio.run(scene())


def test_past_of_other_persons_is_read_across_an_erasure(tmp_path: Path) -> None:
    async def body() -> None:
        async with await opened(f"sqlite:///{tmp_path}/m.db") as memory:
            facts = memory.space("notes").facts
            await facts.add("likes tea", user="alice")
            await facts.add("likes coffee", user="bob")
            moment = await memory.joined()
            await facts.of(user="bob").delete_all()
            await memory.erase("alice", reason="asked for it")
            await eventually_answered(lambda: is_erasure_complete(memory), "erased bytes")
            past = await facts.as_of(moment, everybody=True)
            assert [str(fact) for fact in past] == ["likes coffee"]

    asyncio.run(body())


def test_feed_of_all_spaces_has_no_redacted_delta(tmp_path: Path) -> None:
    async def body() -> None:
        async with await opened(f"sqlite:///{tmp_path}/m.db") as memory:
            moment = await memory.joined()
            await memory.session(about="alice").space("notes").put("city", "Lima")
            await memory.space("notes").put("weather", "rain")
            await memory.erase("alice", reason="asked for it")
            await eventually_answered(lambda: is_erasure_complete(memory), "erased bytes")
            async with await memory.changes(after=moment, redacted=True) as feed:
                assert [one.key for one in (await feed.next()).changes] == ["weather"]

    asyncio.run(body())
