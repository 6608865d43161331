"""Common mistakes in calls either work as intended, or raise an error with the correct call."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import pytest

from crdtmem import (
    Closed,
    Context,
    InvalidToken,
    InvalidValue,
    LocalError,
    Memory,
    NotCovered,
    Policy,
    SyncMemory,
    UnknownName,
    connect,
)
from tests.support.depth import interfaces
from tests.support.faces import open_face
from tests.support.processes import NodeProcess


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with NodeProcess(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture(scope="module", params=interfaces("sync_embedded", "sync_client"))
def memory(request: pytest.FixtureRequest, node: NodeProcess) -> Iterator[Any]:
    with open_face(request.param, node) as opened:
        opened.space("team").put("city", "Rome")
        yield opened


MISTAKES: dict[str, tuple[type[Exception], str, Callable[[Any], Any]]] = {
    "value in set()": (InvalidValue, "put", lambda m: m.space("team").set("city", "Rome")),
    "pairs for a dict": (InvalidValue, "dict", lambda m: m.space("team").put_many([("a", 1)])),
    "no key": (InvalidValue, "non-empty text", lambda m: m.space("team").get(None)),
    "dict for a policy": (InvalidValue, "Policy", lambda m: m.space("team").set_policy({})),
    "text for a list": (InvalidValue, "list of", lambda m: m.space("team").log("j").extend("hi")),
    "None for a list": (InvalidValue, "list of", lambda m: m.space("team").set("s").update(None)),
    "text for keys": (InvalidValue, "list of", lambda m: m.get_many(("team",), "city")),
    "two resolvers of a predicate": (
        InvalidValue,
        "once",
        lambda m: Policy(predicates=[("age", "latest", 1), ("age", "maximum", 1)]),
    ),
    "no resolver of a predicate": (InvalidValue, "lives_in", lambda m: Policy(predicates=["age"])),
    "unknown datatype": (UnknownName, "counter", lambda m: m.keys(("team",), "countr")),
    "unknown option": (InvalidValue, "author", lambda m: m.session(user="ada")),
    "time for a context": (
        InvalidToken,
        "moment",
        lambda m: m.space("team").register("city").get(as_of=datetime.now(UTC)),
    ),
    "seconds": (InvalidValue, "microseconds", lambda m: m.moment(at_us=1_790_000_000)),
    "subscript of a space": (TypeError, "get", lambda m: m.space("team")["city"]),
    "in a set": (TypeError, "get", lambda m: "x" in m.space("team").set("tags")),
    "iteration of a log": (TypeError, "get", lambda m: list(m.space("team").log("journal"))),
    "value in a memory": (AttributeError, r'space\("notes"\)', lambda m: m.put("city", "Rome")),
    "feed of a session": (AttributeError, "memory that", lambda m: m.session().changes()),
    "no page": (InvalidValue, "above 0", lambda m: m.space("team").keys(limit=0)),
    "text for a number": (
        InvalidValue,
        "above 0",
        lambda m: m.space("team").register("city").history(limit="5"),
    ),
    "other operation": (AttributeError, "increment", lambda m: m.space("team").counter("n").incr()),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_mistake_is_refused_with_the_right_form(memory: Any, mistake: str) -> None:
    kind, hint, call = MISTAKES[mistake]
    with pytest.raises(kind, match=hint):
        call(memory)


FACT_MISTAKES: dict[str, tuple[str, Callable[[Any], Any]]] = {
    "blank text": ("non-empty text", lambda f: f.add("  ")),
    "messages": ("extract=", lambda f: f.add([{"role": "user", "content": "Hi"}])),
    "list of metadata": ("dict", lambda f: f.add("Hi", metadata=["a"])),
    "no subject": ("subject", lambda f: f.set(None, "lives_in", "Rome")),
    "instruction without version": (
        "name and version",
        lambda f: f.add("Hi", instruction="triage"),
    ),
    "no words": ("one text", lambda f: f.search(None)),
    "text for a filter": ("dict", lambda f: f.get_all(where="tea")),
    "list of questions": ("one text", lambda f: f.recall(["tea"])),
    "list of weights": ("dict such as", lambda f: f.recall("tea", weights=["recency"])),
    "fraction for a weight": ("thousandths", lambda f: f.recall("tea", weights={"recency": 0.5})),
    "outcome for an id": ("pass its id", lambda f: f.get(f.add("Alice likes tea."))),
    "nothing left": ("delete it", lambda f: f.update(f.add("Alice likes tea.").id, text=None)),
    "user without a name": ("user, agent", lambda f: f.of(agent="")),
}


@pytest.mark.parametrize("mistake", FACT_MISTAKES)
def test_mistake_with_facts_is_refused_with_the_right_form(memory: Any, mistake: str) -> None:
    hint, call = FACT_MISTAKES[mistake]
    with pytest.raises(InvalidValue, match=hint):
        call(memory.space("team").facts.of(user="alice"))


def test_space_is_named_by_a_text_and_datatype_by_its_name(memory: SyncMemory) -> None:
    space = "team"
    assert memory.get_many(space, (key for key in ["city"])) == ["Rome"]  # type: ignore[arg-type]
    assert memory.keys(space, "register") == ["city"]
    assert [record["key"] for record in memory.export(space)][:1] == ["city"]
    memory.space("journals").log("trip").extend(["left", "arrived"])
    assert memory.read_log("journals", "trip", last=1).value == ["arrived"]  # type: ignore[arg-type]


def test_conflicts_of_all_spaces_are_listed_without_an_argument(memory: SyncMemory) -> None:
    city = memory.space("contested").register("city")
    nothing = city.read().observed
    city.set("Rome")
    city.set("Oslo", observed=nothing)
    assert [found.space for found in memory.conflicts()] == [("contested",)]
    city.set("Oslo", observed=city.read().observed)


def test_objects_show_what_they_stand_for(memory: SyncMemory) -> None:
    city = memory.space("team").register("city")
    assert "<register 'city' in team>" in repr(city)
    assert repr(city.read()) == "<Reading 'Rome'>"
    assert repr(memory.space("team").register("river").read()) == "<Reading of nothing>"
    assert f"<memory in {memory.region}>" in repr(memory)
    assert "<session of ada in <memory" in repr(memory.session(author="ada"))


def test_readings_and_histories_are_json_as_plain_dicts(memory: SyncMemory) -> None:
    space = memory.session(author="ada").space("plain")
    space.put("city", "Rome")
    space.log("journal").append("left")
    for handle in (space.register("city"), space.log("journal")):
        reading = json.loads(json.dumps(handle.read().as_value(siblings=True)))
        assert [sibling["author"] for sibling in reading["siblings"]] == ["ada"]
        versions = json.loads(json.dumps(handle.history().as_value()))["versions"]
        assert [version["dot"] for version in versions] == [reading["siblings"][0]["dot"]]


def test_selected_items_are_subscripted_like_a_list(memory: SyncMemory) -> None:
    found = memory.select("team")
    assert (found[0].value, [item.key for item in found[:1]]) == ("Rome", ["city"])


def test_memory_that_was_not_awaited_says_so() -> None:
    opening: Any = Memory.open("memory:")
    with pytest.raises(AttributeError, match="no 'space'; await it first"):
        opening.space("team")
    opening.close()


def test_tokens_are_accepted_as_text_and_in_readings(memory: SyncMemory) -> None:
    city: Any = memory.space("tokens").register("city")
    written = city.set("Rome")
    reading = city.read(at_least=written)
    city.set("Oslo", expect=str(reading.observed))
    city.set("Bergen", expect=city.read())
    assert city.get(as_of=str(written.context)) == "Rome"
    assert memory.wait_for(written).vector


def test_members_and_elements_have_the_usual_names(memory: SyncMemory) -> None:
    space = memory.space("usual")
    space.set("tags").update(name for name in ("a", "b", "c"))
    space.set("tags").discard("b")
    assert space.set("tags").get() == ["a", "c"]
    trip = space.map("trip")
    trip.set(["hotel", "name"], "Miramar")
    found = trip.get("hotel"), trip.get(["hotel", "name"]), trip.get("nights", 3)
    assert found == ({"name": "Miramar"}, "Miramar", 3)
    space.put("city", "Rome")
    space.delete("city")
    assert space.get("city") is None


def test_results_are_iterable_and_prompt_converts_to_text(memory: SyncMemory) -> None:
    alice = memory.space("results").facts.of(user="alice")
    alice.add("Alice likes tea.")
    assert [str(fact) for fact in alice.search("tea")] == ["Alice likes tea."]
    assert [str(hit.fact) for hit in alice.recall("tea")] == ["Alice likes tea."]
    assert str(alice.assemble("tea", budget_tokens=50)).startswith("- Alice likes tea.")


def test_feed_is_closed_by_its_block(memory: SyncMemory) -> None:
    with memory.changes(("team",), after=Context()) as changes:
        change = changes.poll(timeout_ms=20_000)
        assert change is not None
        assert change.key == "city"
    with pytest.raises(Closed):
        list(changes)


def test_operation_id_may_be_a_text(memory: SyncMemory) -> None:
    for _ in range(2):
        with memory.transaction(operation_id="order-17") as opened:
            opened.space("retried").counter("orders").increment()
    assert memory.space("retried").counter("orders").get() == 1


def test_memory_is_entered_with_and_without_await(node: NodeProcess) -> None:
    async def body() -> list[Any]:
        async with Memory.open("memory:") as embedded, connect(node.url) as client:
            awaited = await connect(node.url)
            made = await asyncio.create_task(connect(node.url))
            async with awaited, made:
                memories = (embedded, client, awaited, made)
                return [await memory.space("entered").get("x", 1) for memory in memories]

    assert asyncio.run(body()) == [1, 1, 1, 1]


def test_write_in_a_transaction_may_be_awaited(node: NodeProcess) -> None:
    async def body() -> Any:
        async with connect(node.url) as memory:
            async with memory.transaction() as opened:
                step: Any = opened.space("awaited").put("city", "Rome")
                await step
                step = opened.space("awaited").counter("visits").increment()
                await step
            return await memory.space("awaited").get("city")

    assert asyncio.run(body()) == "Rome"


LATE: dict[str, Callable[[Any], object]] = {
    "put": lambda opened: opened.space("late").put("k", 1),
    "counter": lambda opened: opened.space("late").counter("n").increment(),
    "fact": lambda opened: opened.space("late").facts.of(user="ann").add("Late."),
    "second block": lambda opened: opened.__enter__(),
}


@pytest.mark.parametrize("write", LATE)
def test_ended_transaction_takes_no_more_writes(memory: Any, write: str) -> None:
    """They were lost without an error, and a second block committed the first one's steps again."""
    with memory.transaction() as committed:
        committed.space("late").put("begun", 1)
    discarded = memory.transaction()
    with suppress(ZeroDivisionError), discarded:
        discarded.space("late").put("k", 1 // 0)
    for opened in (committed, discarded):
        with pytest.raises(LocalError, match="has ended"):
            LATE[write](opened)


def test_wait_for_missing_context_ends_after_given_time(memory: Any) -> None:
    space, missing = memory.space("team"), {"at_least": Context({1 << 60: 5}), "timeout_ms": 1}
    reads: list[Callable[[], object]] = [
        lambda: space.get("city", **missing),
        lambda: space.get_many(["city"], **missing),
        lambda: space.register("city").get(**missing),
        lambda: space.map("plan").get("city", **missing),
        lambda: space.map("plan").get(**missing),
        lambda: space.set("cities").contains("Rome", **missing),
        lambda: space.log("events").get(**missing),
    ]
    for read in reads:
        with pytest.raises(NotCovered):
            read()


def test_filter_of_facts_takes_datetimes(memory: Any) -> None:
    facts = memory.space("dated").facts.of(user="ann")
    for month in (3, 4):
        facts.add(f"Month {month}.", valid_at=datetime(2026, month, 1, tzinfo=UTC))
    april = {"gte": datetime(2026, 4, 1, tzinfo=UTC)}
    for where in ({"valid_at_us": april}, {"NOT": {"valid_at_us": {"lt": april["gte"]}}}):
        assert [str(fact) for fact in facts.get_all(where=where)] == ["Month 4."]


def test_conflict_names_path_of_member(memory: Any) -> None:
    plan = memory.space("contested").map("plan")
    unseen = plan.read().observed
    for city in ("Oslo", "Rome"):
        plan.set(("day 1", "city"), city, observed=unseen)
    (conflict,) = memory.conflicts(("contested",))
    assert conflict.path == ("day 1", "city")
    plan.set(conflict.path, "Rome", observed=plan.read().observed)
    assert memory.conflicts(("contested",)) == []
