"""The user of a run marks its checkpoints, its events, and the items that name that user."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator
from operator import add
from types import SimpleNamespace
from typing import Annotated, Any, TypedDict
from uuid import UUID

import pytest
from langgraph.config import get_store
from langgraph.graph import START, StateGraph
from langgraph.store.base import PutOp
from langgraph.types import Command, interrupt
from langgraph_sdk.auth.types import StudioUser

from crdtmem import ConditionFailed, InvalidValue, Shared
from crdtmem.integrations.langgraph import CrdtSaver, CrdtStore
from crdtmem.integrations.langgraph.events import CrdtEvents


class Chat(TypedDict):
    said: Annotated[list[str], add]


@pytest.fixture
def memory() -> Iterator[Shared]:
    with Shared("memory:") as shared:
        yield shared


def graph_of(memory: Shared, work: Callable[..., Any], store: Any = None, **options: Any) -> Any:
    """Return a graph with one node, which calls a function or awaits it."""

    async def awaiting(_: Chat) -> None:
        await work()

    node = awaiting if inspect.iscoroutinefunction(work) else lambda _: work() and None
    builder = StateGraph(Chat).add_node("work", node).add_edge(START, "work")
    return builder.compile(
        **{"checkpointer": CrdtSaver(memory), "store": store or CrdtStore(memory), **options}
    )


def config(thread: str = "t", **more: Any) -> dict[str, Any]:
    return {"configurable": {"thread_id": thread, **more}}


def marks(memory: Shared, words: str = "secret") -> dict[str, set[tuple[str, ...]]]:
    """Return the different marks of the entries with some words, by their first label."""
    found: dict[str, set[tuple[str, ...]]] = {}
    for one in memory.run(lambda held: held.mentions(words)):
        found.setdefault(one.space[0], set()).add(one.about)
    return found


def erase(memory: Shared, user: str = "ada") -> None:
    memory.run(lambda held: held.erase(user, reason="asked for it"))


def put(label: str = "ada") -> None:
    get_store().put(("users", label), "note", {"text": "secret"})


SAID = {"said": ["secret"]}
PLACES: dict[str, Callable[[Any], dict[str, Any]]] = {
    "configurable": lambda user: {"config": config(user_id=user)},
    "metadata": lambda user: {"config": config() | {"metadata": {"user_id": user}}},
    "context": lambda user: {"config": config(), "context": SimpleNamespace(user_id=user)},
    "langmem": lambda user: {"config": config(langgraph_user_id=user)},
    "server": lambda user: {"config": config(langgraph_auth_user_id=user)},
    "account": lambda user: {"config": config(langgraph_auth_user=SimpleNamespace(identity=user))},
}


@pytest.mark.sampled
@pytest.mark.parametrize("user", [0, UUID(int=7)], ids=["zero", "uuid"])
@pytest.mark.parametrize("place", PLACES)
def test_user_in_any_place_marks_all_data_of_the_run(memory: Shared, place: str, user: Any) -> None:
    given = PLACES[place](user)
    with CrdtEvents(memory) as events:
        given["config"]["callbacks"] = [events]
        [*graph_of(memory, lambda: put(str(user))).stream(SAID, **given)]
    assert marks(memory) == {root: {(str(user),)} for root in ("checkpoints", "store", "runs")}


def test_erasure_takes_the_items_that_name_the_user_and_no_others(memory: Shared) -> None:
    own = [(("memories", "ada"), "1"), (("profiles",), "ada"), (("user_ada",), "1")]
    own += [(("cache",), "user:ada"), (("bot", "filesystem"), "/users/ada/notes.md")]
    others = [(("faq",), "hours"), (("users", "adam"), "1"), (("countries",), "canada")]

    def work() -> None:
        get_store().batch([PutOp(*place, {"text": "secret"}) for place in own + others])
        get_store().put(("ada",), "large", {"text": "secret" * 300_000})

    store = CrdtStore(memory, index={"dims": 1, "embed": lambda texts: [[1.0] for _ in texts]})
    graph_of(memory, work, store).invoke(SAID, config(user_id="ada"))
    erase(memory)
    assert {(one.namespace, one.key) for one in store.search((), query="x", limit=20)} == {*others}
    assert len(memory.run(lambda held: held.mentions("secret"))) == len(others)


def test_item_outside_a_run_is_marked_with_the_user_in_its_path(memory: Shared) -> None:
    store = CrdtStore(memory)
    for namespace in [("users", "ada"), ("ada", "memories"), ("users", "user_ada"), ("orgs", "x")]:
        store.put(namespace, "note", {"text": "tea"})
    marks = {one.space[1:]: one.about for one in memory.run(lambda held: held.mentions("tea"))}
    assert marks == {
        ("users", "ada"): ("ada",), ("ada", "memories"): ("ada",),
        ("users", "user_ada"): ("user_ada",), ("orgs", "x"): (),
    }  # fmt: skip
    memory.run(lambda held: held.erase("ada", reason="asked"))
    assert store.list_namespaces() == [("orgs", "x"), ("users", "user_ada")]
    (erasure,) = memory.run(lambda held: held.erasures())
    assert erasure["copies_wait"].startswith("1 unmarked store item may")


def test_about_adds_to_the_user(memory: Shared) -> None:
    store = CrdtStore(memory, about=("families", "{user_id}"))
    graph = graph_of(memory, lambda: store.put(("families", "eve"), "ada", {"text": "secret"}))
    with CrdtEvents(memory, about="eve") as events:
        graph.invoke(SAID, config(user_id="ada") | {"callbacks": [events]})
    assert marks(memory)["store"] == marks(memory)["runs"] == {("ada", "eve")}


@pytest.mark.sampled
@pytest.mark.parametrize("size", [1, 300_000], ids=["small", "large"])
@pytest.mark.parametrize("writer", ["no run", "no user", "bob"])
def test_later_put_keeps_the_mark(memory: Shared, writer: str, size: int) -> None:
    store, place = CrdtStore(memory), (("users", "ada"), "note")
    assert store.get(*place) is None  # This read is older than the mark.
    graph_of(memory, put, store).invoke(SAID, config(user_id="ada"))

    def change() -> None:
        store.put(*place, {"more": "secret" * size})

    if writer == "no run":
        change()
    else:
        named = config("other", user_id=None if writer == "no user" else writer)
        graph_of(memory, change, store).invoke({"said": []}, named)
    erase(memory)
    assert (store.get(*place), marks(memory)) == (None, {})


def test_put_for_another_person_drops_a_mark_that_the_key_does_not_name(memory: Shared) -> None:
    async def write(held: Any) -> None:
        for user in ("ada", "bob"):
            await CrdtStore(held.session(about=user)).aput(("desk",), "last", {user: 1})
        await CrdtStore(held).aput(("desk",), "last", {"text": "secret"})

    memory.run(write)
    assert marks(memory) == {"store": {("bob",)}}


@pytest.mark.parametrize("is_async", [False, True], ids=["invoke", "ainvoke"])
@pytest.mark.parametrize("inner_config", [None, config("own")], ids=["subgraph", "own thread"])
def test_called_graph_keeps_the_user(memory: Shared, inner_config: Any, is_async: bool) -> None:
    inner = graph_of(memory, put)

    async def call() -> None:
        await inner.ainvoke(SAID, inner_config)

    with CrdtEvents(memory) as events:
        named = config(user_id="ada") | {"callbacks": [events]}
        if is_async:
            asyncio.run(graph_of(memory, call).ainvoke(SAID, named))
        else:
            graph_of(memory, lambda: inner.invoke(SAID, inner_config)).invoke(SAID, named)
    assert marks(memory) == {root: {("ada",)} for root in ("checkpoints", "store", "runs")}


def test_node_that_updates_another_thread_does_not_mark_it(memory: Shared) -> None:
    other = graph_of(memory, lambda: None)
    other.invoke({"said": ["hello"]}, config("bob's", user_id="bob"))
    graph = graph_of(memory, lambda: other.update_state(config("bob's"), {"said": ["ping"]}))
    graph.invoke(SAID, config(user_id="ada"))
    erase(memory)
    assert other.get_state(config("bob's")).values == {"said": ["hello", "ping"]}


def test_resumed_run_keeps_the_user(memory: Shared) -> None:
    def work() -> None:
        interrupt("May I?")
        put()

    graph_of(memory, work).invoke(SAID, config(), context={"user_id": "ada"})
    graph_of(memory, work).invoke(Command(resume=True), config())
    assert marks(memory)["store"] == {("ada",)}


def test_run_cannot_put_an_item_back_after_its_user_is_erased(memory: Shared) -> None:
    graph = graph_of(memory, lambda: (put(), erase(memory), put()), checkpointer=None)
    with pytest.raises(ConditionFailed, match="erased"):
        graph.invoke(SAID, config(user_id="ada"))
    assert marks(memory) == {}


@pytest.mark.parametrize("options", [{}, {"checkpointer": None}], ids=["saver", "store alone"])
@pytest.mark.parametrize("place", ["configurable", "metadata", "context"])
def test_signed_in_user_cannot_name_another(memory: Shared, place: str, options: Any) -> None:
    read: list[Any] = []
    graph = graph_of(memory, lambda: read.append(get_store().search(("users", "bob"))), **options)
    given = PLACES[place]("bob")
    given["config"]["configurable"]["langgraph_auth_user_id"] = "ada"
    with CrdtEvents(memory) as events, pytest.raises(InvalidValue, match="authenticated"):
        graph.invoke(SAID, **given | {"config": given["config"] | {"callbacks": [events]}})
    assert (read, marks(memory)) == ([], {"runs": {("ada",)}})


@pytest.mark.parametrize(
    "account",
    [
        {"langgraph_auth_user": StudioUser("backend", is_authenticated=True)},
        {"langgraph_auth_permissions": ["crdtmem:any_user"]},
    ],
    ids=["key of LangSmith", "permission"],
)
def test_backend_acts_for_the_user_that_it_names(memory: Shared, account: Any) -> None:
    named = config(user_id="ada", langgraph_auth_user_id="backend", **account)
    graph_of(memory, put).invoke(SAID, named)
    assert marks(memory) == {"checkpoints": {("ada",)}, "store": {("ada",)}}
