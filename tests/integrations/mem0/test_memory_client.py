"""mem0's own clients work with a node: each of their methods does what the page says of it."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from mem0 import AsyncMemoryClient, MemoryClient
from mem0.client.project import AsyncProject, Project
from mem0.exceptions import AuthenticationError, MemoryNotFoundError, ValidationError
from mem0.exceptions import MemoryError as Mem0Error

from crdtmem import connect_sync
from crdtmem.client.owner_token import load_or_create_token
from tests.support.capabilities import ROOT
from tests.support.processes import NodeProcess
from tests.support.readme import run_page


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with NodeProcess(tmp_path_factory.mktemp("node"), "--http=127.0.0.1:0") as running:
        yield running


class Awaited:
    """Calls the methods of an asynchronous client, and waits for each."""

    def __init__(self, client: Any, loop: asyncio.AbstractEventLoop) -> None:
        self._client = client
        self._loop = loop

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._client, name)
        if isinstance(found, AsyncProject):
            return Awaited(found, self._loop)
        if not inspect.iscoroutinefunction(found):
            return found
        return lambda *args, **named: self._loop.run_until_complete(found(*args, **named))


class Clients:
    """Opens clients of one node, and closes them."""

    def __init__(self, node: NodeProcess, kind: type) -> None:
        self.node = node
        self.kind = kind
        self._loop = asyncio.new_event_loop()
        self._open: list[Any] = []

    def __call__(self, space: str, key: str = "") -> Any:
        """Return a client of a space; by default with the owner's token."""
        host = f"{self.node.ready['http']}/mem0{space and f'/{self.kind.__name__},{space}'}"
        if self.kind is MemoryClient:
            self._open.append(httpx.Client(timeout=60))
            return MemoryClient(
                api_key=key or load_or_create_token(), host=host, client=self._open[-1]
            )
        self._open.append(httpx.AsyncClient(timeout=60))
        client = AsyncMemoryClient(
            api_key=key or load_or_create_token(), host=host, client=self._open[-1]
        )
        return Awaited(client, self._loop)

    def close(self) -> None:
        for client in self._open:
            if isinstance(client, httpx.Client):
                client.close()
            else:
                self._loop.run_until_complete(client.aclose())
        self._loop.close()


@pytest.fixture(params=[MemoryClient, AsyncMemoryClient])
def client_of(node: NodeProcess, request: pytest.FixtureRequest) -> Iterator[Clients]:
    clients = Clients(node, request.param)
    yield clients
    clients.close()


def texts(answer: Any) -> set[str]:
    return {memory["memory"] for memory in answer["results"]}


@pytest.mark.smoke
def test_memory_is_added_read_changed_and_deleted(client_of: Clients) -> None:
    client = client_of("life")
    said = [{"role": "system", "content": "Be kind"}, {"role": "user", "content": "I like tea"}]
    (added,) = client.add(said, user_id="alice", metadata={"topic": "taste"})["results"]
    assert (added["memory"], added["event"]) == ("I like tea", "ADD")
    shown = client.get(added["id"])
    assert (shown["user_id"], shown["metadata"]) == ("alice", {"topic": "taste"})
    changed = client.update(added["id"], text="I like green tea")
    assert (changed["memory"], changed["metadata"]) == ("I like green tea", {"topic": "taste"})
    assert changed["created_at"] == shown["created_at"]
    client.delete(added["id"])
    with pytest.raises(MemoryNotFoundError, match="no fact"):
        client.get(added["id"])
    events = [(row["event"], row["new_memory"]) for row in client.history(added["id"])]
    assert events == [("ADD", "I like tea"), ("UPDATE", "I like green tea"), ("DELETE", None)]


def test_host_without_its_path_is_explained(node: NodeProcess) -> None:
    with httpx.Client() as http, pytest.raises(ValueError, match="the path /mem0 in its host"):
        MemoryClient(api_key=load_or_create_token(), host=node.ready["http"], client=http)


@pytest.mark.smoke
def test_search_returns_as_many_as_asked_for(client_of: Clients) -> None:
    client = client_of("counts")
    client.add([{"role": "user", "content": f"I like book {one}"} for one in "abc"], user_id="ada")
    for name in ("top_k", "limit"):
        found = client.search("book", filters={"user_id": "ada"}, **{name: 2})
        assert len(found["results"]) == 2


def test_query_without_a_scope_is_refused(client_of: Clients) -> None:
    client = client_of("scopes")
    client.add("Alice likes tea", user_id="alice")
    client.add("Bob likes coffee", user_id="bob")
    unscoped: list[dict[str, Any]] = [
        {}, {"topic": "taste"}, {"OR": [{"user_id": "alice"}, {"topic": "taste"}]},
        {"NOT": [{"user_id": "alice"}]}, {"user_id": {"ne": "alice"}},
    ]  # fmt: skip
    for filters in unscoped:
        with pytest.raises(ValidationError, match="names no user"):
            client.get_all(filters=filters)
        with pytest.raises(ValidationError, match="names no user"):
            client.search("tea", filters=filters)
    with pytest.raises(ValidationError, match="names no user"):
        client.delete_all()
    with pytest.raises(ValidationError, match=r'names no user.*user_id="alice" for add'):
        client.add("Nobody likes rain")
    assert texts(client.get_all(filters={"user_id": "alice"})) == {"Alice likes tea"}
    assert len(texts(client.get_all(filters={"user_id": "*"}))) == 2


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("wanted", "found"),
    [
        ({"topic": "taste"}, {"tea", "coffee"}),
        ({"metadata": {"cups": 3}}, {"coffee"}),
        ({"cups": {"gte": 2}}, {"tea", "coffee"}),
        ({"cups": {"in": [2, 9]}}, {"tea"}),
        ({"AND": [{"topic": "taste"}, {"cups": {"lt": 3}}]}, {"tea"}),
        ({"OR": [{"cups": 3}, {"topic": "travel"}]}, {"coffee", "trains"}),
        ({"NOT": [{"topic": "taste"}]}, {"trains"}),
        ({"keywords": {"icontains": "TRAINS"}}, {"trains"}),
        ({"categories": {"contains": "journeys"}}, {"trains"}),
        ({"created_at": {"lt": "2021-01-01"}}, {"trains"}),
        ({"timestamp": {"lt": "2021-01-01"}}, {"trains"}),
        ({"agent_id": {"ne": "guide"}}, {"tea", "coffee", "trains"}),
        ({"cups": "*"}, {"tea", "coffee"}),
        ({"agent_id": "guide"}, set()),
    ],
)
def test_filters_match_as_in_mem0(client_of: Clients, wanted: Any, found: set[str]) -> None:
    client = client_of("filters")
    client.add("tea", user_id="alice", metadata={"topic": "taste", "cups": 2})
    client.add("coffee", user_id="alice", metadata={"topic": "taste", "cups": 3})
    client.add(
        "trains", user_id="alice", metadata={"topic": "travel"}, categories=["journeys"],
        timestamp=1_600_000_000,
    )  # fmt: skip
    client.add("tea and coffee", user_id="bob", metadata={"topic": "taste", "cups": 2})
    assert texts(client.get_all(filters={"user_id": "alice", **wanted})) == found
    assert texts(client.get_all(filters={"AND": [{"user_id": "alice"}, wanted]})) == found


def test_filter_names_memories_by_their_ids(client_of: Clients) -> None:
    client = client_of("ids")
    said = [{"role": "user", "content": text} for text in ("one", "two", "three")]
    ids = [row["id"] for row in client.add(said, user_id="alice")["results"]]
    wanted = {"AND": [{"user_id": "alice"}, {"memory_ids": ids[:2]}]}
    assert texts(client.get_all(filters=wanted)) == {"one", "two"}
    assert "three" not in texts(client.search("three", filters=wanted))
    assert texts(client.get_all(filters={"user_id": "alice", "NOT": [wanted]})) == {"three"}


def test_expired_memory_is_hidden_until_its_date_is_taken_away(client_of: Clients) -> None:
    client = client_of("expired")
    ada = {"user_id": "ada"}
    (added,) = client.add("I am on trial", **ada, expiration_date="2020-01-31")["results"]
    assert client.get_all(filters=ada)["results"] == []
    (shown,) = client.get_all(filters=ada, show_expired=True)["results"]
    assert shown == client.get(added["id"])
    assert shown["expiration_date"] == "2020-01-31"
    client.update(added["id"], expiration_date=None)
    assert texts(client.search("Who is on trial?", filters=ada)) == {"I am on trial"}


def test_pages_count_all_memories(client_of: Clients) -> None:
    client = client_of("pages")
    client.add([{"role": "user", "content": f"Fact {number}"} for number in range(7)], run_id="r")
    pages = [client.get_all(filters={"run_id": "r"}, page=page, page_size=3) for page in (1, 2, 3)]
    assert [page["count"] for page in pages] == [7, 7, 7]
    assert [len(page["results"]) for page in pages] == [3, 3, 1]
    assert [bool(page["next"]) for page in pages] == [True, True, False]
    assert [bool(page["previous"]) for page in pages] == [False, True, True]
    assert set().union(*map(texts, pages)) == {f"Fact {number}" for number in range(7)}


def test_search_returns_the_best_answers_of_one_user(client_of: Clients) -> None:
    client = client_of("search")
    client.add("My sister lives in Oslo", user_id="alice")
    client.add("My cat is called Mia", user_id="alice")
    client.add("My sister lives in Rome", user_id="bob")
    answer = client.search("Where does my sister live?", filters={"user_id": "alice"}, top_k=1)
    (best,) = answer["results"]
    assert (best["memory"], best["score"] > 0) == ("My sister lives in Oslo", True)


def test_several_memories_are_changed_and_deleted_at_once(client_of: Clients) -> None:
    client = client_of("batches")
    said = [{"role": "user", "content": text} for text in ("one", "two", "three")]
    ids = [row["id"] for row in client.add(said, agent_id="guide")["results"]]
    client.batch_update(
        [{"memory_id": ids[0], "text": "first"}, {"memory_id": ids[1], "text": "2"}]
    )
    assert texts(client.get_all(filters={"agent_id": "guide"})) == {"first", "2", "three"}
    client.batch_delete([{"memory_id": ids[0]}])
    client.delete_all(agent_id="guide")
    assert client.get_all(filters={"agent_id": "guide"})["count"] == 0


def test_access_key_limits_what_the_client_can_do(client_of: Clients) -> None:
    with connect_sync(client_of.node.url) as owner:
        wanted = {
            "name": "bot",
            "author": "bot",
            "role": "read",
            "spaces": ((client_of.kind.__name__, "own"),),
        }
        key = owner._call("call", "create_api_key", (wanted,))["key"]
    client_of("own").add("The door code is 17", user_id="alice")
    reader = client_of("own", key)
    assert texts(reader.get_all(filters={"user_id": "alice"})) == {"The door code is 17"}
    with pytest.raises(Exception, match="role read"):
        reader.add("The door code is 18", user_id="alice")
    with pytest.raises(Exception, match="does not reach that space"):
        client_of("other", key).get_all(filters={"user_id": "alice"})
    assert reader.users()["count"] == 1
    with pytest.raises(AuthenticationError, match="role admin"):
        reader.delete_users(user_id="alice")
    with pytest.raises(ValueError, match="not valid"):
        client_of("own", key[:-1] + ("0" if key[-1] != "0" else "1"))


def test_users_are_listed_and_deleted_with_their_memories(client_of: Clients) -> None:
    client = client_of("users")
    client.add("Alice likes tea", user_id="alice", agent_id="guide")
    client.add("Alice likes rain", user_id="alice")
    client.add("Bob likes coffee", user_id="bob/é", run_id="r1")
    client.add("The app is new", app_id="web")
    listed = client.users()
    held = {(one["type"], one["name"]): one["total_memories"] for one in listed["results"]}
    assert held == {
        ("user", "alice"): 2, ("agent", "guide"): 1, ("user", "bob/é"): 1, ("run", "r1"): 1,
        ("app", "web"): 1,
    }  # fmt: skip
    assert listed["count"] == 5
    client.delete_users(user_id="bob/é")
    assert texts(client.get_all(filters={"user_id": "*"})) == {
        "Alice likes tea",
        "Alice likes rain",
    }
    client_of("others").add("Carol likes milk", user_id="carol")
    client.reset()
    assert client.users()["results"] == []
    assert client_of("others").users()["count"] == 1


def test_feedback_is_kept_and_taken_back(client_of: Clients) -> None:
    client = client_of("feedback")
    (added,) = client.add("I like tea", user_id="alice", metadata={"topic": "taste"})["results"]
    client.feedback(added["id"], "negative", "I never said so")
    disliked = {"user_id": "alice", "feedback": "NEGATIVE"}
    (found,) = client.get_all(filters=disliked)["results"]
    assert found["metadata"] == {
        "topic": "taste", "feedback": "NEGATIVE", "feedback_reason": "I never said so"
    }  # fmt: skip
    client.feedback(added["id"])
    assert client.get(added["id"])["metadata"] == {"topic": "taste"}
    with pytest.raises(MemoryNotFoundError, match="no fact"):
        client.feedback("unknown", "POSITIVE")


def test_project_is_the_space_of_the_host(client_of: Clients) -> None:
    for space in ("plans", "50%25 %2F off", ""):
        project = client_of(space).project
        shown = project.get()
        assert (shown["org_id"], shown["project_id"]) == (project.org_id, project.project_id)
    assert client_of("plans").project.get()["name"] == f"{client_of.kind.__name__}/plans"
    fields = ["name", "custom_instructions"]
    assert client_of("").project.get(fields) == {"name": "mem0", "custom_instructions": None}
    assert client_of("").get_project(["name"]) == {"name": "mem0"}


UNSERVED: dict[str, tuple[tuple[Any, ...], str]] = {
    "create_memory_export": (("{}",), "crdtmem export"),
    "get_memory_export": ((), "crdtmem export"),
    "get_summary": ((), "your model"),
    "get_profile": (("alice",), "your model"),
    "generate_profile": (("alice",), "your model"),
    "sample_profiles": ((3,), "your model"),
    "get_profile_job": (("17",), "your model"),
    "get_profile_settings": ((), "your model"),
    "update_profile_settings": ((True,), "your model"),
    "update_project": ((None, "Be brief"), "categories"),
    "get_webhooks": (("mem0",), "/v1/changes"),
    "create_webhook": (("http://127.0.0.1:1", "hook", "mem0", ["add"]), "/v1/changes"),
    "update_webhook": ((17, "hook"), "/v1/changes"),
    "delete_webhook": ((17,), "/v1/changes"),
    "project.create": (("plans",), "host"),
    "project.update": (("Be brief",), "categories"),
    "project.delete": ((), "reset"),
    "project.get_members": ((), "crdtmem keys create"),
    "project.add_member": (("bob@example.com",), "crdtmem keys create"),
    "project.update_member": (("bob@example.com", "OWNER"), "crdtmem keys create"),
    "project.remove_member": (("bob@example.com",), "crdtmem keys create"),
}
"""The methods that a node has no counterpart for: arguments, and what the error names instead."""


@pytest.mark.sampled
@pytest.mark.parametrize("space", ["", "plans"])
def test_method_without_counterpart_names_the_way_out(client_of: Clients, space: str) -> None:
    client = client_of(space)
    for name, (arguments, way_out) in UNSERVED.items():
        owner, _, method = name.rpartition(".")
        with pytest.raises(Mem0Error, match=way_out) as refused:
            getattr(getattr(client, owner) if owner else client, method)(*arguments)
        assert refused.value.error_code == "HTTP_501", name


def test_page_names_every_method() -> None:
    def methods(kind: type, prefix: str = "") -> set[str]:
        public = {name for name in vars(kind) if not name.startswith("_")}
        return {prefix + name for name in public if inspect.isfunction(getattr(kind, name))}

    page = (ROOT / "docs" / "mem0.md").read_text()
    cells = re.findall(r"^\| (`.*?) \|", page, re.MULTILINE)
    named = {name for cell in cells for name in re.findall(r"`([\w.]+)`", cell)}
    assert named == methods(MemoryClient) | methods(Project, "project.")
    assert named == methods(AsyncMemoryClient) | methods(AsyncProject, "project.")
    refused = page.partition("| instead |")[2].partition("\n\n")[0]
    assert set(re.findall(r"`([\w.]+)`", refused)) >= UNSERVED.keys()


@pytest.mark.slow
@pytest.mark.smoke
def test_page_runs(tmp_path: Path) -> None:
    assert run_page((ROOT / "docs" / "mem0.md").read_text(), tmp_path) > 1
