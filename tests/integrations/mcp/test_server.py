"""``crdtmem mcp`` as agents use it: errors, authors, access keys, subscriptions and HTTP."""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx2
import pytest
from mcp import Client
from mcp.client.streamable_http import streamable_http_client

from crdtmem import attach
from crdtmem.api.facts.tokens import about_tokens
from crdtmem.api.transfer.export import from_json
from crdtmem.client.client import connect
from crdtmem.crdt.version_vector import Observed
from tests.integrations.mcp.serving import connected, result_of, run, text_of
from tests.support.cluster import free_ports
from tests.support.keyed import make_key
from tests.support.owner import owner_headers, owner_session
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually_answered, every

_GRAPH = "memory://knowledge-graph"
_ALICE = {"name": "Alice", "entityType": "person", "observations": ["likes tea"]}


@pytest.mark.slow
def test_error_names_the_cause_and_a_way_out(tmp_path: Path) -> None:
    async def body() -> None:
        async with connected("--node", str(tmp_path / "node.sock")) as client:
            refused = await client.call_tool("recall", {"question": "tea?"})
            assert refused.is_error
            assert "crdtmem node" in text_of(refused)
            # The node starts later than the server, as after a reboot.
            with NodeProcess(tmp_path):
                assert (await result_of(client, "recall", question="tea?"))["memories"] == []
                contents = [{"entityName": "Bob", "contents": ["x"]}]
                missing = await client.call_tool("add_observations", {"observations": contents})
                assert text_of(missing).startswith("Entity with name Bob not found (")
                wrong = await client.call_tool("open_nodes", {"names": "Bob"})
                assert "names" in text_of(wrong)

    run(body)


@pytest.mark.slow
def test_server_without_options_keeps_memories_for_all_projects(tmp_path: Path) -> None:
    async def body() -> None:
        home = {"HOME": str(tmp_path), "XDG_DATA_HOME": ""}
        for project in ("one", "two"):
            folder = tmp_path / project
            folder.mkdir()
            async with connected(folder=folder, environment=home) as client:
                await result_of(client, "remember", text=f"Project {project} uses tabs.")
                found = await result_of(client, "recall", question="Which projects use tabs?")
            assert list(folder.iterdir()) == []
        assert len(found["memories"]) == 2
        assert (tmp_path / ".local" / "share" / "crdtmem" / "memory.db").exists()

    run(body)


@pytest.mark.smoke
def test_memories_are_shared_with_other_clients_of_the_node(tmp_path: Path) -> None:
    async def body() -> None:
        with NodeProcess(tmp_path) as node:
            async with (
                connected("--node", node.url, "--space", "team/notes", "--author", "ada") as ada,
                connected("--node", node.url, "--space", "team/notes") as bob,
                await connect(node.url) as memory,
            ):
                await result_of(ada, "create_entities", entities=[_ALICE])
                made = await result_of(bob, "remember", text="Alice lives in Rome.")
                facts = memory.space("team", "notes").facts
                found = (await facts.search("alice", everybody=True)).facts
                assert {(str(fact), fact.author) for fact in found} == {
                    ("Alice is_a person", "ada"),
                    ("Alice observed likes tea", "ada"),
                    ("Alice lives in Rome.", "mcp"),
                }
                moment = str(await memory.joined())
                await result_of(ada, "remember", text="Alice lives in Oslo.", replaces=made["id"])
                recalled = await result_of(bob, "recall", question="Where does Alice live?")
                assert recalled["memories"][0]["text"] == "Alice lives in Oslo."
                versions = (await result_of(bob, "history", id=made["id"]))["versions"]
                assert [(one["text"], one["by"]) for one in versions] == [
                    ("Alice lives in Rome.", "mcp"),
                    ("Alice lives in Oslo.", "ada"),
                ]
                past = await result_of(bob, "as_of", moment=moment, question="Where does she live?")
                assert "Alice lives in Rome." in [one["text"] for one in past["memories"]]

    run(body)


@pytest.mark.slow
def test_events_are_recorded_and_shown_to_other_agents(tmp_path: Path) -> None:
    async def body() -> None:
        with NodeProcess(tmp_path) as node:
            async with (
                connected("--node", node.url, "--author", "ada") as ada,
                connected("--node", node.url, "--author", "bob") as bob,
            ):
                asked = await result_of(ada, "log_event", text="May we deploy?", kind="request")
                answer = {"text": "Yes.", "kind": "approval", "answers": asked["id"]}
                await result_of(bob, "log_event", **answer)
                request, approval = (await result_of(ada, "events"))["events"]
                assert (request["id"], request["text"], request["by"]) == (
                    asked["id"], "May we deploy?", "ada"
                )  # fmt: skip
                assert approval.items() >= {**answer, "by": "bob"}.items()
                await result_of(ada, "log_event", text="Deployed.", about="v2", kind="result")
                for asked in ({"about": "v2"}, {"kind": "result"}, {"since": "1h", "count": 1}):
                    (found,) = (await result_of(bob, "events", **asked))["events"]
                    assert (found["text"], found["about"]) == ("Deployed.", "v2")
                wrong = await bob.call_tool("log_event", {"text": "Yes.", "answers": "v2"})
                assert (
                    wrong.content[0].text == "expected an event, got 'v2' (pass its id, the `dot`)"
                )

    run(body)


@pytest.mark.slow
def test_task_is_done_by_one_agent(tmp_path: Path) -> None:
    async def body() -> None:
        with NodeProcess(tmp_path) as node:
            async with (
                connected("--node", node.url, "--author", "ada") as ada,
                connected("--node", node.url, "--author", "bob") as bob,
            ):
                await result_of(ada, "add_task", task="Write the report.", kind="docs")
                taken = await result_of(bob, "claim_task", kinds=["docs"])
                assert taken["task"] == "Write the report."
                assert await result_of(ada, "claim_task") == {"task": None}
                failed = {"claim": taken["claim"], "error": "no data"}
                assert (await result_of(bob, "finish_task", **failed))["state"] == "released"
                # A failed task pauses before its next attempt.
                async for _ in every(0.25):
                    if (again := await result_of(ada, "claim_task"))["task"]:
                        break
                assert again["failed_before"] == "no data"
                late = await bob.call_tool("finish_task", {"claim": taken["claim"]})
                assert "claimed again since, by ada" in text_of(late)
                done = {"claim": again["claim"], "result": "see report.md"}
                assert (await result_of(ada, "finish_task", **done))["state"] == "done"
                status = await result_of(bob, "task_status", id=again["claim"], wait_seconds=1)
                assert (status["state"], status["result"]) == ("done", "see report.md")
                later = {"task": "Proofread.", "delay_minutes": 60, "priority": 1, "key": "proof"}
                added = await result_of(ada, "add_task", **later)
                assert added.pop("added") is True
                same = await result_of(bob, "add_task", **later)
                assert same.items() >= {**added, "added": False, "state": "waiting"}.items()
                assert (await result_of(bob, "task_status"))["delayed"] == 1
                await result_of(ada, "cancel_task", **added)
                assert await result_of(bob, "task_status", **added) == {"state": "cancelled"}
                await result_of(ada, "retry_task", **added)
                assert await result_of(bob, "task_status", **added) == {"state": "waiting"}

    run(body)


@pytest.mark.slow
def test_task_and_result_with_values_that_json_lacks_are_shown(tmp_path: Path) -> None:
    store = f"sqlite:///{tmp_path}/agents.db"
    value = {"picture": b"\x89PNG", "scores": [float("inf")], "text": {"$bytes": "not base64"}}

    async def body() -> None:
        async with attach(store) as memory, connected("--node", store) as agent:
            tasks = memory.space("memory").tasks
            await tasks.add(value)
            taken = await result_of(agent, "claim_task")
            assert from_json(taken["task"]) == value
            await tasks.done(taken["claim"], value)
            status = await agent.call_tool("task_status", {"id": taken["claim"]})
            assert from_json(json.loads(text_of(status))["result"]) == value

    run(body)


@pytest.mark.slow
def test_conflict_is_listed_and_settled(tmp_path: Path) -> None:
    async def body() -> None:
        with NodeProcess(tmp_path) as node:
            async with connected("--node", node.url) as client, await connect(node.url) as memory:
                ada = memory.session(author="ada").space("memory")
                made = await ada.facts.add("Alice lives in Oslo.", key="home")
                # An author who has not seen the claim, as in another region.
                claim = {"text": "Alice lives in Rome."}
                other = memory.session(author="bob").space("memory").handle("fact", made.id)
                await other.write({"claim": claim}, observed=Observed())
                (listed,) = (await result_of(client, "conflicts"))["conflicts"]
                assert listed["id"] == made.id
                assert {(one["text"], one["by"]) for one in listed["contested"]} == {
                    ("Alice lives in Oslo.", "ada"),
                    ("Alice lives in Rome.", "bob"),
                }
                await result_of(client, "remember", text="Alice left Rome.", replaces=made.id)
                assert (await result_of(client, "conflicts"))["conflicts"] == []

    run(body)


def test_server_does_no_more_than_its_key_allows(tmp_path: Path) -> None:
    async def body() -> None:
        with NodeProcess(tmp_path) as node:
            async with await connect(node.url) as operator:
                keys = {
                    role: await make_key(operator, role, "memory") for role in ("read", "write")
                }
            for role, made in keys.items():
                (tmp_path / role).write_text(made["key"])
                (tmp_path / role).chmod(0o600)
            arguments = ("--node", node.url, "--key-file")
            async with (
                connected(*arguments, str(tmp_path / "read")) as reader,
                connected(*arguments, str(tmp_path / "write"), "--author", "mallory") as writer,
                connected(*arguments, str(tmp_path / "write"), "--space", "payroll") as stranger,
            ):
                await result_of(writer, "remember", text="Alice likes tea.")
                (memory,) = (await result_of(reader, "recall", question="tea"))["memories"]
                assert memory["by"] == "ada"  # The key's author.
                refused = await reader.call_tool("remember", {"text": "Alice likes coffee."})
                assert refused.is_error
                assert "role" in text_of(refused)
                assert (await stranger.call_tool("read_graph", {})).is_error

    run(body)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:resources/:UserWarning")
def test_subscribers_are_notified_of_other_writers_in_both_protocols(tmp_path: Path) -> None:
    async def body() -> None:
        with NodeProcess(tmp_path) as node:
            heard = asyncio.Event()

            async def note(message: Any) -> None:
                if getattr(message, "method", "") == "notifications/resources/updated":
                    assert str(message.params.uri) == _GRAPH
                    heard.set()

            async with (
                connected("--node", node.url, mode="legacy", message_handler=note) as old,
                connected("--node", node.url) as new,
                connected("--node", node.url) as writer,
            ):
                await old.subscribe_resource(_GRAPH)
                async with new.listen(resource_subscriptions=[_GRAPH]) as events:
                    await result_of(writer, "create_entities", entities=[_ALICE])
                    event = await anext(aiter(events))
                    assert event.uri == _GRAPH  # type: ignore[union-attr]
                    await heard.wait()
                content = (await new.read_resource(_GRAPH)).contents[0]
                assert '"Alice"' in content.text  # type: ignore[union-attr]
                await old.unsubscribe_resource(_GRAPH)

    run(body)


@asynccontextmanager
async def _as_owner(url: str) -> AsyncIterator[Any]:
    """Yield the streams of a transport that shows the owner's token."""
    async with (
        httpx2.AsyncClient(headers=owner_headers(), timeout=None) as http,
        streamable_http_client(url, http_client=http) as streams,
    ):
        yield streams


@asynccontextmanager
async def _http_server(*arguments: str) -> AsyncIterator[str]:
    """Start a server over HTTP, and yield its address once it answers."""
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "crdtmem", "mcp", f"--listen=127.0.0.1:{port}", *arguments]
    process = await asyncio.create_subprocess_exec(*command)
    try:

        async def answers() -> bool:
            try:
                _, writer = await asyncio.open_connection("127.0.0.1", port)
            except OSError:
                return False
            writer.close()
            return True

        await eventually_answered(answers, "server over HTTP")
        yield f"http://127.0.0.1:{port}/mcp"
    finally:
        process.terminate()
        assert await process.wait() in (0, -15)


@pytest.mark.slow
def test_servers_share_a_store_and_survive_the_end_of_its_host(tmp_path: Path) -> None:
    async def body() -> None:
        store = ("--node", f"sqlite:///{tmp_path}/agents.db")
        async with connected(*store) as last:
            async with connected(*store) as first:
                # The first server that is called opens the store for both.
                await result_of(first, "remember", text="Alice likes tea.")
                await result_of(last, "remember", text="Alice likes books.")
                assert len((await result_of(first, "recall", question="Alice"))["memories"]) == 2
            await result_of(last, "remember", text="Alice likes music.")
            assert len((await result_of(last, "recall", question="Alice"))["memories"]) == 3

    run(body)


@pytest.mark.slow
def test_many_clients_share_a_server_over_http(tmp_path: Path) -> None:
    async def body() -> None:
        async with _http_server("--node", f"sqlite:///{tmp_path}/agents.db") as url:

            async def remember(number: int) -> None:
                async with Client(
                    _as_owner(url), mode="legacy" if number % 2 else "auto"
                ) as client:
                    await result_of(client, "remember", text=f"Alice likes book {number}.")

            await asyncio.gather(*map(remember, range(8)))
            async with Client(_as_owner(url)) as client:
                found = await result_of(client, "recall", question="books", count=20)
                assert len(found["memories"]) == 8

    run(body)


@pytest.mark.slow
def test_server_ends_upon_a_signal_while_a_subscriber_is_connected(tmp_path: Path) -> None:
    async def body() -> None:
        ended = asyncio.Event()

        async def subscribe(url: str) -> None:
            async with (
                Client(_as_owner(url)) as client,
                client.listen(resource_subscriptions=[_GRAPH]),
            ):
                subscribed.set()
                await ended.wait()

        subscribed = asyncio.Event()
        async with _http_server("--node", f"sqlite:///{tmp_path}/agents.db") as url:
            subscriber = asyncio.create_task(subscribe(url))
            await subscribed.wait()
        # The server has ended: it was sent SIGTERM, and waited for.
        ended.set()
        await asyncio.wait({subscriber})
        subscriber.exception()

    run(body)


@pytest.mark.slow
def test_proxy_reaches_the_server_under_an_allowed_name_alone(tmp_path: Path) -> None:
    greeting = {
        "protocolVersion": "2025-06-18",
        "capabilities": {},
        "clientInfo": {"name": "test", "version": "1"},
    }
    message = {"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": greeting}
    accepted = {"Accept": "application/json, text/event-stream"}

    async def body() -> None:
        async with (
            _http_server(
                f"--node=sqlite:///{tmp_path}/agents.db", "--allowed-host=memory.example"
            ) as url,
            owner_session(headers=accepted) as session,
        ):

            async def status(**headers: str) -> int:
                async with session.post(url, json=message, headers=headers) as answer:
                    return answer.status

            assert await status(Host="memory.example") == 200
            assert await status(Host="Memory.Example:8443") == 200
            assert await status(Host="memory.example", Origin="https://memory.example") == 200
            assert await status() == 200
            assert await status(Authorization="") == await status(Authorization="Bearer x") == 401
            assert await status(Host="other.example") == 421
            assert await status(Host="memory.example", Origin="https://other.example") == 403

    run(body)


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["https://memory.example", "memory.example:443", "*"])
def test_allowed_host_that_is_no_name_is_refused(name: str) -> None:
    command = [sys.executable, "-m", "crdtmem", "mcp", "--listen=127.0.0.1:0"]
    done = subprocess.run(
        [*command, f"--allowed-host={name}"], capture_output=True, text=True, check=False
    )
    assert (done.returncode, "expected a host name" in done.stderr) == (2, True)


@pytest.mark.slow
def test_taken_port_is_explained() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        command = [sys.executable, "-m", "crdtmem", "mcp", "--listen", address]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert "name another port" in done.stderr


def test_address_of_other_machines_is_refused() -> None:
    command = [sys.executable, "-m", "crdtmem", "mcp", "--listen", "0.0.0.0:7481"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "proxy" in done.stderr


@pytest.mark.slow
def test_subscriber_is_notified_again_after_node_restarts(tmp_path: Path) -> None:
    async def body() -> None:
        node = NodeProcess(tmp_path).start()
        try:
            async with (
                connected("--node", node.url) as client,
                client.listen(resource_subscriptions=[_GRAPH]) as events,
            ):
                node.kill()
                node.start()
                async with await connect(node.url) as memory:
                    await memory.space("memory").facts.add("The node is back.")
                event = await anext(aiter(events))
                assert event.uri == _GRAPH  # type: ignore[union-attr]
        finally:
            node.stop()

    run(body)


@pytest.mark.parametrize(("text", "home"), [("Al lives in Oslo.", None), ("al city Rome", "Rome")])
def test_text_that_replaces_a_triple_keeps_no_other_object(
    tmp_path: Path, text: str, home: str | None
) -> None:
    async def body() -> None:
        url = f"sqlite:///{tmp_path}/agents.db"
        async with await attach(url) as memory, connected("--node", url) as client:
            facts = memory.space("memory").facts
            made = await facts.set("al", "city", "Rome")
            await result_of(client, "remember", text=text, replaces=made.id)
            fact = await facts.get(made.id)
            assert fact is not None
            assert (str(fact), fact.object) == (text, home)

    run(body)


def test_memory_is_corrected_and_forgotten_by_its_id(tmp_path: Path) -> None:
    async def body() -> None:
        async with connected("--node", f"sqlite:///{tmp_path}/agents.db") as client:
            made = await result_of(client, "remember", text="Alice lives in Rome.")
            await result_of(client, "remember", text="Alice lives in Oslo.", replaces=made["id"])
            (memory,) = (await result_of(client, "recall"))["memories"]
            assert (memory["id"], memory["text"]) == (made["id"], "Alice lives in Oslo.")
            assert (await result_of(client, "forget", id=made["id"]))["action"] == "delete"
            assert (await result_of(client, "recall"))["memories"] == []
            versions = (await result_of(client, "history", id=made["id"]))["versions"]
            assert [one["text"] for one in versions] == [None]
            again = await client.call_tool("forget", {"id": made["id"]})
            assert again.is_error
            assert "recall" in text_of(again)

    run(body)


@pytest.mark.slow
def test_graph_follows_corrections_of_its_memories(tmp_path: Path) -> None:
    async def body() -> None:
        async with connected("--node", f"sqlite:///{tmp_path}/agents.db") as client:
            await result_of(client, "create_entities", entities=[_ALICE])
            relation = {"from": "Alice", "to": "Bob", "relationType": "knows"}
            await result_of(client, "create_relations", relations=[relation])
            ids = {
                one["text"]: one["id"] for one in (await result_of(client, "recall"))["memories"]
            }
            assert set(ids) == {"Alice is_a person", "Alice: likes tea", "Alice knows Bob"}

            async def replace(old: str, new: str) -> Any:
                return await client.call_tool("remember", {"text": new, "replaces": ids[old]})

            for old, new in (
                ("Alice: likes tea", "Alice: likes coffee"),
                ("Alice is_a person", "Alice is_a pilot"),
            ):
                assert not (await replace(old, new)).is_error
            (entity,) = (await result_of(client, "read_graph"))["entities"]
            assert entity == {**_ALICE, "entityType": "pilot", "observations": ["likes coffee"]}
            for old, new, way_out in (
                ("Alice is_a person", "Alice flies.", "Alice is_a TYPE"),
                ("Alice knows Bob", "Alice likes Bob", "create_relations"),
            ):
                refused = await replace(old, new)
                assert refused.is_error
                assert way_out in text_of(refused)
            refused = await client.call_tool("forget", {"id": ids["Alice is_a person"]})
            assert "delete_entities" in text_of(refused)

    run(body)


@pytest.mark.slow
def test_answer_with_long_memories_is_cut_and_says_so(tmp_path: Path) -> None:
    async def body() -> None:
        async with connected("--node", f"sqlite:///{tmp_path}/agents.db") as client:
            text = "Alice likes tea. " * 2_000
            for number in range(3):
                await result_of(client, "remember", text=f"{number} {text}")
            memories = (await result_of(client, "recall"))["memories"]
            assert [len(one["text"]) for one in memories] == [34_002, 300, 300]
            assert "34,002" in memories[1]["cut"]
            (whole,) = (await result_of(client, "history", id=memories[1]["id"]))["versions"]
            assert whole["text"] == f"1 {text}"

    run(body)


@pytest.mark.slow
def test_recall_of_costly_script_stays_within_its_tokens(tmp_path: Path) -> None:
    async def body() -> None:
        async with connected("--node", f"sqlite:///{tmp_path}/agents.db") as client:
            for number in range(12):
                await result_of(client, "remember", text=f"tea {number} {'茶' * 2_000}")
            for asked in ({}, {"question": "tea"}):
                answer = text_of(await client.call_tool("recall", {"count": 12, **asked}))
                assert 10_000 < about_tokens(answer) <= 12_000
                assert json.loads(answer)["more"]

    run(body)


@pytest.mark.slow
def test_remember_marks_and_unmarks_and_prompt_has_the_memory(tmp_path: Path) -> None:
    async def body() -> None:
        async with connected("--node", f"sqlite:///{tmp_path}/a.db", "--user", "ann") as client:
            done = await result_of(client, "remember", text="No nuts.", kind="always")
            assert (await result_of(client, "recall"))["memories"][0]["kind"] == "always"
            for text, kind, more in (
                ("No nuts.", "none", {"replaces": done["id"]}),
                ("No nuts.", "wish", {}),
                ("No nuts.", "none", {}),
                ("No eggs.", "always", {"replaces": done["id"]}),
            ):
                await result_of(client, "remember", text=text, kind=kind, **more)
                (held,) = (await result_of(client, "recall"))["memories"]
                assert (held["text"], held.get("kind", "none")) == (text, kind)
            said = [{"role": "user", "content": "Hello"}]
            assert "- No eggs. (" in (await result_of(client, "prompt", messages=said))["text"]

    run(body)


@pytest.mark.slow
def test_unknown_argument_is_refused_with_the_known_ones(tmp_path: Path) -> None:
    async def body() -> None:
        async with connected("--node", f"sqlite:///{tmp_path}/agents.db") as client:
            refused = await client.call_tool("remember", {"text": "Alice likes tea.", "user": "a"})
            assert refused.is_error
            assert "user: unknown argument (it takes text, replaces, kind)" in text_of(refused)

    run(body)


def test_users_do_not_see_memories_of_each_other(tmp_path: Path) -> None:
    async def body() -> None:
        store = ("--node", f"sqlite:///{tmp_path}/agents.db")
        async with (
            connected(*store, "--user", "alice") as alice,
            connected(*store, "--user", "bob") as bob,
            connected(*store, "--everybody") as all_users,
        ):
            made = await result_of(alice, "remember", text="Alice's code is 1234.")
            await result_of(alice, "create_entities", entities=[_ALICE])
            for tool, given in (
                ("recall", {}),
                ("recall", {"question": "Which code has Alice?"}),
                ("as_of", {"moment": "now"}),
            ):
                assert (await result_of(bob, tool, **given))["memories"] == []
            assert (await result_of(bob, "read_graph"))["entities"] == []
            for tool, given in (
                ("history", {"id": made["id"]}),
                ("forget", {"id": made["id"]}),
                ("remember", {"text": "Alice has no code.", "replaces": made["id"]}),
            ):
                assert (await bob.call_tool(tool, given)).is_error
            contents = [{"entityName": "Alice", "contents": ["likes coffee"]}]
            refused = await all_users.call_tool("add_observations", {"observations": contents})
            assert "user 'alice'" in text_of(refused)

    run(body)
