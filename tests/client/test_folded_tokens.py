"""Python programs get short tokens after many former members."""

from __future__ import annotations

import json
import pickle
import subprocess
import sys
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any
from urllib.request import Request

import pytest

from crdtmem import Context, SyncMemory, connect_sync
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.fold_index import KNOWN_FOLDS
from crdtmem.crdt.version_vector import complete_text, is_folded
from crdtmem.replica.transaction import Operation
from crdtmem.version import PREVIOUS_RELEASE
from tests.compatibility.released_node import ReleasedNode, folder, unpacked
from tests.support.capabilities import needs
from tests.support.depth import deep, interfaces
from tests.support.engines import SPACE, EngineNode, World
from tests.support.former_members import add_former_members, copy_to_file
from tests.support.owner import open_as_owner
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until

pytestmark = pytest.mark.deep

_FORMER = deep(1_000, usually=60)
_NODE = "--region=a", "--set=recall.model=", "--set=mesh.plain_text=true"


@pytest.fixture(scope="module")
def lasting() -> EngineNode:
    """A member whose former members have each published an event."""
    world = World(1)
    world.now_us = time.time_ns() // 1_000 - 3_600_000_000
    nodes = world.cluster("a")
    add_former_members(
        nodes, _FORMER, 1, [Operation(SPACE, StreamType.code, "s", "publish", ("x",))]
    )
    return nodes[0]


@pytest.fixture
def store(lasting: EngineNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """That member's store, whose folds this process does not know."""
    monkeypatch.setattr(KNOWN_FOLDS, "_by_writer", {})
    copy_to_file(lasting, tmp_path / "store.db")
    return tmp_path / "store.db"


@pytest.fixture
def node(store: Path) -> Iterator[NodeProcess]:
    with NodeProcess(store.parent, *_NODE, "--set=http.listen=127.0.0.1:0") as running:
        yield running


@pytest.fixture(params=interfaces("embedded", "client"))
def memory(request: pytest.FixtureRequest, store: Path) -> Iterator[Any]:
    if request.param == "client":
        opened: Any = connect_sync(request.getfixturevalue("node").url)
    else:
        opened = SyncMemory.open(store, region="a")
    with opened:
        yield opened


def _short(context: Context) -> Context:
    assert len(context) <= 300
    copies = (
        Context.parse(str(context)),
        Context(context.vector),
        pickle.loads(pickle.dumps(context)),
    )
    assert len({context, str(context), *copies}) == 1
    return context


def test_contexts_are_short_and_complete(memory: Any) -> None:
    space = memory.space(*SPACE)
    first, second = (_short(space.put("k", value).context) for value in (1, 2))
    assert len(first.vector) > _FORMER
    assert first < second <= _short(space.register("k").read().context) <= _short(memory.joined())
    assert space.register("k").read(as_of=str(first)).value == 1
    with memory.changes(SPACE, after=str(first)) as feed:
        assert [change.key for change in feed.next().changes] == ["k"]
        _short(feed.cursor)


def test_write_unfolds_no_context(memory: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    space = memory.session().space(*SPACE)
    space.put("k", 0)
    monkeypatch.setattr(KNOWN_FOLDS, "unfold", None)
    assert space.put("k", 1).context < space.counter("n").increment(1).context


def test_read_through_a_client_visits_no_former_member(node: NodeProcess) -> None:
    with connect_sync(node.url) as memory, pytest.MonkeyPatch.context() as patch:
        space = memory.space(*SPACE)
        written = space.put("k", 1).context
        patch.setattr(KNOWN_FOLDS, "fold", None)
        patch.setattr(KNOWN_FOLDS, "unfold", None)
        reading = space.register("k").read()
        assert written <= reading.context
        assert space.get_many(["k"]) == [reading.value] == [1]
        assert space.put("k", 2).context <= space.register("k").read().context
    assert len(reading.vector or ()) > _FORMER
    copy = pickle.loads(pickle.dumps(reading))
    assert (copy.context, copy.vector) == (reading.context, reading.vector)


def test_cursors_are_short_and_skip_no_event(memory: Any) -> None:
    stream, step = memory.space(*SPACE).stream("s"), _FORMER // 9
    whole = stream.read()
    dots, cursors = [event.dot for event in whole.events], [Context()]
    assert len(dots) == _FORMER
    for at in range(0, _FORMER, step):
        page = stream.read(after=str(cursors[-1]), limit=step)
        assert [event.dot for event in page.events] == dots[at : at + step]
        cursors.append(_short(page.cursor))
    assert all(one < other for one, other in pairwise(cursors))
    assert cursors[-1] == whole.cursor == stream.read(last=1).cursor
    unread = {int(dot.split(":")[0], 16) for dot in dots[20:22]}
    after = Context({one: last for one, last in whole.cursor.vector.items() if one not in unread})
    rest = stream.read(after=stream.read(after=after, limit=1).cursor)
    assert [event.dot for event in rest.events] == [dots[21]]
    for shared in (False, True):
        with stream.subscribe(f"g{shared}", shared=shared) as events:
            at = 0
            while (at := at + len(events.take(step))) < _FORMER:
                events.commit()
                for cursor in (events.cursor, stream.group(f"g{shared}").cursor):
                    assert stream.read(after=str(_short(cursor)), limit=1).events[0].dot == dots[at]


def test_offsets_of_durable_streams_are_short(node: NodeProcess) -> None:
    def ask(method: str, path: str, body: bytes | None = None, **more: str) -> tuple[str, Any]:
        headers = {"Content-Type": "application/json", **more}
        url = f"{node.ready['http']}/streams/{SPACE[0]}/{path}"
        with open_as_owner(Request(url, body, headers, method=method)) as answer:
            offset = answer.headers["Stream-Next-Offset"]
            assert len(offset) <= 300
            return offset, json.loads(answer.read() or "null")

    end, _ = ask("PUT", "s")
    assert ask("GET", "s?offset=-1")[1] == ["x"] * _FORMER
    later, _ = ask("POST", "s", b'"y"')
    assert end < later
    assert ask("GET", f"s?offset={end}") == (later, ["y"])
    ask("PUT", "fork", None, **{"Stream-Forked-From": "s", "Stream-Fork-Offset": end})
    tail, _ = ask("POST", "fork", b'"z"')
    assert ask("GET", f"fork?offset={end}") == (tail, ["z"])


_RELEASED_CLIENT = """
import sys, crdtmem
with crdtmem.connect_sync(sys.argv[1], seen=sys.argv[2]) as memory:
    space = memory.space("notes")
    print(space.put("k", 2).context, space.counter("n").increment(1).context)
    print(space.register("k").read().context, memory.joined())
    print(space.register("k").read(as_of=sys.argv[2]).value)
"""


def test_client_of_the_previous_release_gets_and_passes_folded_tokens(node: NodeProcess) -> None:
    needs("releases")
    with connect_sync(node.url) as memory:
        token = memory.space(*SPACE).put("k", 1).context
    command = [sys.executable, "-c", _RELEASED_CLIENT, node.url, token]
    environment = unpacked(PREVIOUS_RELEASE, node.folder / "program")
    printed = subprocess.check_output(command, env=environment, cwd=node.folder, timeout=60)
    *contexts, value = printed.decode().split()
    assert all(text != complete_text(text) and token < Context.parse(text) for text in contexts)
    assert value == "1"


def test_contexts_are_folded_beside_a_member_of_the_previous_release(
    tmp_path: Path,
) -> None:
    needs("releases")
    with (
        ReleasedNode(folder(tmp_path, "old"), "--region=a", version=PREVIOUS_RELEASE) as old,
        NodeProcess(folder(tmp_path, "new"), *_NODE, f"--join={old.ready['listen']}") as new,
        connect_sync(new.url) as here,
    ):

        def evict(member: Any, staying: int) -> None:
            member.stop()
            here.call("evict", (int(member.ready["replica"], 16), True))
            wait_until(lambda: len(here.call("status", ())["members"]) == staying, "an eviction")

        def visit(number: int, staying: int) -> None:
            home, join = folder(tmp_path, str(number)), f"--join={new.ready['listen']}"
            with NodeProcess(home, *_NODE, join) as pod:
                with connect_sync(pod.url) as memory:
                    memory.session(durability="all").space(*SPACE).put("k", number)
                evict(pod, staying)

        held = here.session(durability="all").space(*SPACE).put("k", "first").context
        for number in range(10):
            visit(number, 2)
        wait_until(lambda: is_folded(here.joined()), "a fold over the open connection")
        assert held < here.joined()
        assert str(Context.parse(str(held))) == str(held)
        assert here.space(*SPACE).register("k").read(as_of=str(held)).value == "first"
        with connect_sync(old.url) as there:
            assert there.space(*SPACE).register("k").read(as_of=str(here.joined())).value == 9
