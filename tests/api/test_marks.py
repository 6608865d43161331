"""What crdtmem writes because of an entry is about that entry's persons, and goes with them."""

from __future__ import annotations

import ast
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote_plus

import pytest

import crdtmem
from crdtmem import InvalidValue, Memory, SyncMemory, latest_per_key
from crdtmem.api.streams import subscription as subscriptions
from crdtmem.api.transfer.copy_memory import copy_memory
from crdtmem.crdt.subjects import MANY_SUBJECTS, with_persons
from crdtmem.integrations.bridge.sink import AS, Sink
from crdtmem.integrations.bridge.source import SourceItem, SourcePage
from crdtmem.integrations.bridge.taker import Taker
from crdtmem.replica.transaction import Operation, Options, Transaction
from tests.support.memories import fresh_url, opened, with_memory


@pytest.fixture
def memory() -> Iterator[SyncMemory]:
    with SyncMemory.open(fresh_url(), tune_gc=False) as held:
        yield held


def space_of(memory: Any, about: Any = (), author: str = "bot") -> Any:
    return memory.session(author=author, about=about).space("desk")


def joined_text(former: str | None, events: list[Any]) -> str:
    return " ".join([*([former] if former else []), *[event.value for event in events]])


@pytest.mark.slow
def test_marks_are_written_only_where_callers_name_persons_and_by_with_persons() -> None:
    root, writers = Path(crdtmem.__file__).parent, set()
    for path in root.rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        for node in ast.walk(ast.parse(text)) if "SUBJECTS" in text else ():
            is_set = isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store)
            names = node.keys if isinstance(node, ast.Dict) else [node.slice] if is_set else []
            if any(getattr(name, "id", "") == "SUBJECTS" for name in names):
                writers.add(path.relative_to(root).as_posix())
    assert writers == {"api/facts/claim_input.py", "crdt/subjects.py", "replica/transaction.py"}


def test_summary_goes_with_each_of_its_persons_and_begins_anew(memory: SyncMemory) -> None:
    chat = space_of(memory).stream("chat")
    for person in ("mira", "tom"):
        space_of(memory, person).stream("chat").publish(f"{person}-words")
        chat.summary(joined_text)
    memory.erase("mira", reason="asked")
    assert not memory.mentions("mira-words")
    assert chat.summary(joined_text).value == "tom-words"


def test_summary_is_not_kept_if_its_person_is_erased_while_it_is_made(memory: SyncMemory) -> None:
    for person in ("mira", "tom"):
        space_of(memory, person).stream("chat").publish(f"{person}-words")

    def slow(former: str | None, events: list[Any]) -> str:
        if not memory.erasures():
            memory.erase("mira", reason="asked")
        return joined_text(former, events)

    assert space_of(memory).stream("chat").summary(slow).value == "tom-words"
    versions = space_of(memory).register("summary/chat/1").history().versions
    assert [version.value["summary"] for version in versions] == ["tom-words"]


def test_entry_of_too_many_or_unknown_persons_goes_with_any_erasure(memory: SyncMemory) -> None:
    assert with_persons({}, [f"person {number}" for number in range(1_001)]) == {
        "s": (MANY_SUBJECTS,)
    }
    chat = space_of(memory).stream("chat")
    covers = str(chat.publish("old").context)
    space_of(memory).put("summary/chat/1", {"summary": "mira-words", "covers": covers, "events": 1})
    # A stored summary may lack its marks.
    unmarked = {"summary": "mira-words" * 9_000, "covers": covers, "events": 1}
    space_of(memory).register("summary/chat/2").set(unmarked)
    chat.publish("new")
    assert chat.summary(joined_text).value == "mira-words new"
    memory.erase("mira", reason="asked")
    assert not memory.mentions("mira-words")


def test_view_and_subscription_drop_erased_events_that_they_have_read(
    memory: SyncMemory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscriptions, "_ERASURE_CHECK_US", 0)
    runs = space_of(memory).stream("runs")
    for person in ("ann", "mira", "tom"):
        space_of(memory, person).stream("runs").publish(person, key=person)
    reader = runs.subscribe()
    assert [event.value for event in reader.take(1)] == ["ann"]
    assert [*runs.view(latest_per_key)] == ["ann", "mira", "tom"]
    memory.erase("mira", reason="asked")
    assert [*runs.view(latest_per_key)] == ["ann", "tom"]
    assert [event.value for event in reader.take(5)] == ["tom"]


def test_undo_event_and_returned_text_keep_their_persons(memory: SyncMemory) -> None:
    space_of(memory, "mira").files.write("notes.md", "mira-words\n")
    space_of(memory, "mira", "wild").stream("mail").publish("hello", key="mira-address")
    space_of(memory, author="wild").files.delete("notes.md")
    memory.undo(author="wild", since=0)
    assert space_of(memory).files.read("notes.md") == "mira-words\n"
    memory.erase("mira", reason="asked")
    assert not memory.mentions("mira-")


def test_removal_and_prolongation_keep_the_persons_of_their_entry(memory: SyncMemory) -> None:
    hers, others = space_of(memory, "mira"), space_of(memory, "tom")
    hers.handle("set_remove_wins", "guests").add("mira-name")
    others.handle("set_remove_wins", "guests").remove("mira-name")
    hers.register("mira-key").set(1, ttl_ms=60_000)
    space_of(memory).register("mira-key").prolong(ttl_ms=120_000)
    found = {(one.key, one.about) for one in memory.mentions("mira-")}
    assert found == {("guests", ("mira", "tom")), ("mira-key", ("mira",))}
    memory.erase("mira", reason="asked")
    assert not memory.mentions("mira-")


def test_step_of_transaction_names_persons_of_session_space_and_fact(memory: SyncMemory) -> None:
    with memory.session(about="ann").transaction() as draft:
        draft.space("desk").facts.add("likes tea", user="mira")
        draft.space("desk", about="tom").put_many({"one": 1})
        draft.space("desk").put("other", 2)
    found = {one.text: one.about for one in memory.mentions(about="ann")}
    assert found == {"likes tea": ("ann", "mira"), "1": ("ann", "tom"), "2": ("ann",)}


@pytest.mark.parametrize(
    ("about", "item", "persons"),
    [
        ("", SourceItem("7", {"customer": "mira"}), []),
        ("customer", SourceItem("7", {"customer": 42}), ["42"]),
        ("customer", SourceItem("7", {"customer": ["mira", "tom"]}), ["mira", "tom"]),
        ("customer", SourceItem("7", {"customer": None}), []),
        ("customer", SourceItem("7", "text", headers={"customer": "mira"}), ["mira"]),
        ("customer", SourceItem("7", None), []),
        ("key", SourceItem("mira", None), ["mira"]),
    ],
)
def test_bridge_finds_the_persons_of_an_item(
    about: str, item: SourceItem, persons: list[str]
) -> None:
    assert Sink(("desk",), about=about).persons_of(item) == persons


class OnePage:
    """A source with one page of two customers' rows."""

    def __init__(self) -> None:
        rows = [{"customer": name, "text": f"{name}-words"} for name in ("mira", "tom")]
        self._pages = [SourcePage([SourceItem(str(at), row) for at, row in enumerate(rows)], "end")]

    async def next(self, *, wait: bool) -> SourcePage | None:
        return self._pages.pop() if self._pages else None

    async def _nothing(self, *_: Any) -> str:
        return ""

    begin = open = taken = close = _nothing


@pytest.mark.parametrize("become", AS)
def test_rows_that_a_bridge_takes_are_erased_with_their_person(become: str) -> None:
    async def body(memory: Memory) -> None:
        sink = Sink(("desk",), become, about="customer")
        await Taker(memory, OnePage(), sink, "shop").run(once=True)
        await memory.erase("mira", reason="asked")
        assert not await memory.mentions("mira")
        assert [one.about for one in await memory.mentions("tom-words")] == [("tom",)]

    with_memory(fresh_url(), body)


def test_bridge_refuses_item_without_the_field_of_its_person() -> None:
    with pytest.raises(InvalidValue, match="no field or header 'custmer'"):
        Sink(("desk",), about="custmer").persons_of(SourceItem("7", {"customer": "mira"}))


def test_copied_stream_keeps_persons_times_answers_groups_and_summary() -> None:
    async def body(source: Memory) -> None:
        runs = space_of(source, "mira").stream("runs")
        call = await runs.publish("call", kind="call")
        await runs.publish("result", kind="result", answers=call.dot)
        await space_of(source, author="wild").stream("runs").publish("planted")
        await source.undo(author="wild", since=0)
        await runs.summary(joined_text)
        reader = await runs.subscribe("auditors")
        await reader.take(1)
        await reader.commit()
        before = (await runs.read()).events
        async with await opened(fresh_url()) as target:
            copy = space_of(target).stream("runs")
            await copy.publish("of the cluster")
            for _ in range(2):
                await copy_memory(source, target, "former.db")
            _, *events = (await copy.read()).events
            kept = [(one.value, one.about, one.at_us, one.author) for one in events]
            assert kept == [(one.value, one.about, one.at_us, one.author) for one in before]
            assert [one.answers for one in events] == ["", events[0].dot, "", events[2].dot]
            assert events[3].headers == {"undoes": events[2].dot}
            unread = await (await copy.subscribe("auditors")).take(1)
            assert [one.value for one in unread] == ["result"]
            await copy.publish("later")
            assert (await copy.summary(joined_text)).value == "call result later"
            await target.erase("mira", reason="asked")
            assert not await target.mentions("result")

    with_memory(fresh_url(), body)


NAME = "Jörg 𠮷 Müller"


@pytest.mark.parametrize(
    "written",
    [
        json.dumps({"customer": NAME}),
        json.dumps(json.dumps(json.dumps(NAME))),
        json.dumps(NAME.replace(" ", "\n")),
        ascii(NAME).replace("\\U00020bb7", "𠮷"),
        NAME.replace(" ", "\r\n   "),
        NAME.replace(" ", "\N{NO-BREAK SPACE}").replace("ll", "l\N{SOFT HYPHEN}l"),
        "J&ouml;rg&nbsp;&#134071; M&#xFC;ller &#" + "9" * 5_000,
        "/search?name=" + quote_plus(NAME),
    ],
    ids=["json", "nested", "break", "python", "lines", "spaces", "html", "address"],
)
def test_search_finds_a_name_as_it_is_written(memory: SyncMemory, written: str) -> None:
    space_of(memory).put("one", written)
    space_of(memory).put("other", written.replace("rg", "rn"))
    space_of(memory).stream("runs").publish(written.encode())
    assert sorted(one.key for one in memory.mentions(NAME.upper())) == ["one", "runs"]


def test_search_finds_a_name_across_two_parts_of_a_blob(memory: SyncMemory) -> None:
    # The end of the first part falls into the two bytes of a letter.
    space_of(memory).blob("scan").write(b"." * (512 * 1024 - 2) + NAME.encode() + b"." * 100)
    memory.erase("joerg", reason="asked", places=memory.mentions(NAME))
    assert space_of(memory).blob("scan").read() is None


@pytest.mark.parametrize("size", [1, 2, 7])
def test_search_finds_a_name_that_is_spread_over_events(memory: SyncMemory, size: int) -> None:
    answer, data = space_of(memory).stream("answer"), f"Good morning {NAME}, how are you?".encode()
    for at in range(0, len(data), size):
        answer.publish(data[at : at + size])
    memory.erase("joerg", reason="asked", places=memory.mentions(NAME))
    left = b"".join(event.value for event in answer.read().events)
    assert left.startswith(b"Good mo")
    assert left.endswith(b"are you?")
    assert not set(left) & set("Jö𠮷Mül".encode())


def test_copies_go_with_an_entry_that_words_have_found(memory: SyncMemory) -> None:
    desk = space_of(memory)
    said = desk.stream("chat").publish("Mira Kern has diabetes")
    desk.stream("chat").summary(lambda *_: "the caller has diabetes")
    desk.stream("fork").publish("has diabetes", headers={"part_of": said.dot})
    for value, result in (("call Mira Kern", "she has diabetes"), ("call Tom", "he is well")):
        desk.tasks.add(value)
        desk.tasks.done(desk.tasks.claim(), result)
    keys = memory.keys(("desk", "tasks"), "register")
    memory.erase("mira", reason="asked", places=memory.mentions("Mira Kern"))
    assert not memory.mentions("diabetes")
    assert "diabetes" not in repr(
        [memory.history(("desk", "tasks"), "register", key) for key in keys]
    )
    assert [task.result for task in desk.tasks.list()] == ["he is well"]


@pytest.mark.parametrize("value", [3, True])
def test_metadata_named_like_that_of_erasures_hides_no_write(
    memory: SyncMemory, value: Any
) -> None:
    memory.erase("somebody", reason="asked")
    memory.space("desk").register("iban").set("right", metadata={"x": value})
    space_of(memory, author="wild").register("iban").set("planted", metadata={"x": value})
    iban = memory.space("desk").register("iban")
    assert [version.value for version in iban.history().versions] == ["right", "planted"]
    memory.undo(author="wild", since=0)
    (entry,) = iban.read().siblings
    assert (entry.value, entry.metadata["x"]) == ("right", value)


def test_metadata_of_prolongations_is_refused_since_history_leaves_these_out() -> None:
    async def body(memory: Memory) -> None:
        transaction = Transaction(author="wild")
        hidden = Options(metadata={"$e": []})
        transaction.add(Operation(("desk",), 1, "iban", "set", ("planted",), hidden))
        with pytest.raises(InvalidValue, match=r"metadata cannot hold \$e"):
            await memory.commit(transaction, memory.options)

    with_memory(fresh_url(), body)
