"""Measures what an agent waits for and stores, beside what its author would take instead.

- ``saver``: a LangGraph chat in a file, beside LangGraph's SqliteSaver.
- ``regions``: the bytes that this chat sends to a second node, beside SqliteSaver's file.
- ``postgres``: the chat through a node, beside LangGraph's PostgresSaver; both on Unix sockets.
- ``instances``: the same with the store on that server, in its host and in a guest.
- ``turn``: what ``AgentMemory`` adds to a turn of a user with 500 earlier turns, through a node.
- ``mem0``: adding and searching one user's facts with ``attach_sync``, beside mem0 on a local
  PostgreSQL with pgvector. Both use crdtmem's default embeddings, and no language model. mem0 runs
  with and without an HNSW index, and the faster of the two counts.

The sides take turns in one run, on one disk. Savers use a ``Shared``, and all options are the
defaults, so a turn ends when its checkpoints are durable. Times are medians. A part whose peer is
not installed is left out, and the caption names what it needs.

``--only`` selects parts. To install all peers::

    pip install langgraph langgraph-checkpoint-sqlite langgraph-checkpoint-postgres orjson mem0ai
    pip install 'psycopg[binary,pool]'

A turn has messages of 50 and 150 words. It should be as fast as with
the peer, and late in the chat 1.3 times as fast as with SqliteSaver. Traffic between regions is all
that two nodes send each other over TCP, on a link too fast for compression to be used.
"""

from __future__ import annotations

import asyncio
import os
import random
import sqlite3
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from statistics import median, quantiles
from typing import Any, Final

from crdtmem import AgentMemory, Shared, attach_sync
from tests.bench import mem0_peer
from tests.bench.clocks import timed
from tests.bench.postgres_peer import PeerPostgres
from tests.bench.report import Row, show_progress
from tests.support.learner_sign import with_absent_learner
from tests.support.linked import linked_nodes
from tests.support.processes import NodeProcess

_NOUNS: Final = (
    "ticket", "harbour", "receipt", "cousin", "balcony", "autumn", "bicycle", "dentist",
    "luggage", "library", "violin", "meadow", "supper", "meeting", "tariff", "blanket",
)  # fmt: skip
_THREAD: Final = {"configurable": {"thread_id": "chat"}}


@dataclass(frozen=True)
class Plan:
    """The turns of the chat; the users, their facts and the searches; the parts to run."""

    turns: int = 100
    users: int = 30
    facts: int = 50
    searches: int = 100
    only: str = ""
    directory: str = ""

    @classmethod
    def quick(cls) -> Plan:
        """Return a small plan that ends in seconds; its chat is too short for the targets."""
        return cls(turns=10, users=3, facts=10, searches=10)


def _words(draw: random.Random, count: int) -> str:
    return " ".join([f"{draw.choice(_NOUNS)}{draw.randrange(40)}" for _ in range(count)])


def _by_turns(calls: Sequence[Callable[[], object]], times_ms: Sequence[list[float]]) -> None:
    """Time one call of each side. The side that goes first changes each time."""
    sides = [*zip(calls, times_ms, strict=True)]
    for call, times in sides[:: -1 if len(times_ms[0]) % 2 else 1]:
        with timed() as timing:
            call()
        times.append(timing.wall_s * 1_000)


def _chat(savers: Sequence[Any], turns: int) -> list[list[float]]:
    """Hold the same chat with each saver; return the milliseconds of each turn, by saver."""
    from langgraph.graph import START, MessagesState, StateGraph

    draw, said = random.Random(1), list[str]()
    builder = StateGraph(MessagesState).add_node(
        "model", lambda _: {"messages": [("ai", said[-1])]}
    )
    builder.add_edge(START, "model")
    graphs = [builder.compile(saver) for saver in savers]
    times_ms: list[list[float]] = [[] for _ in savers]
    for _ in range(turns):
        said += _words(draw, 50), _words(draw, 150)
        asked = {"messages": [("user", said[-2])]}
        _by_turns([partial(one.invoke, asked, _THREAD) for one in graphs], times_ms)
    for graph in graphs:
        if [one.content for one in graph.get_state(_THREAD).values["messages"]] != said:
            raise AssertionError(f"{type(graph.checkpointer).__name__} returns another chat")
    return times_ms


def _turn_rows(where: str, peer: str, times_ms: list[list[float]], late: float) -> list[Row]:
    """Return the rows for the first and the last fifth of a chat; ``late`` is a target."""
    (ours, theirs), count = times_ms, len(times_ms[0]) // 5
    parts = ("early", slice(count), 1.0), ("late", slice(-count, None), late)
    return [
        Row(
            f"a turn {name} in a chat, {where}",
            median(ours[part]),
            "ms",
            peer,
            median(theirs[part]),
            target,
        )
        for name, part, target in parts
    ]


def megabytes(file: Path) -> float:
    """Return the size of a closed store with the files beside it."""
    beside = [*file.parent.glob(f"{file.name}*"), *file.parent.glob(f"{file.name}*/**/*")]
    return sum(one.stat().st_size for one in beside if one.is_file()) / 1e6


def _beside_sqlite(folder: Path, savers: Sequence[Any], turns: int) -> tuple[list[Any], float]:
    """Hold the chat with SqliteSaver as the last side; return the times, and its megabytes."""
    from langgraph.checkpoint.sqlite import SqliteSaver

    with closing(sqlite3.connect(folder / "peer.db", check_same_thread=False)) as connection:
        times_ms = _chat([*savers, SqliteSaver(connection)], turns)
    return times_ms, megabytes(folder / "peer.db")


def _saver(folder: Path, plan: Plan) -> list[Row]:
    from crdtmem.integrations.langgraph import CrdtSaver

    with Shared(f"sqlite:///{folder}/once.db") as memory:
        times_ms, theirs = _beside_sqlite(folder, [CrdtSaver(memory)], plan.turns)
    with Shared(f"sqlite:///{folder}/whole.db") as memory:
        _chat([CrdtSaver(memory, store_once=False)], plan.turns)
    return [
        *_turn_rows("in a file", "SqliteSaver", times_ms, 1.3),
        Row("that chat on disk", megabytes(folder / "once.db"), "MB", "SqliteSaver", theirs, 15),
        Row("the same without store_once", megabytes(folder / "whole.db"), "MB"),
    ]


async def _sent_megabytes(folder: Path, turns: int, *, store_once: bool) -> float:
    """Return what two nodes send each other over TCP, from their start until both have the chat."""
    from crdtmem.integrations.langgraph import CrdtSaver

    async with linked_nodes(folder, ("eu", "us")) as pair:
        with Shared(pair.a.url) as here, Shared(pair.b.url) as there:
            saver = CrdtSaver(here, store_once=store_once)
            await asyncio.to_thread(_chat, [saver], turns)
            arrived = await CrdtSaver(there).aget_tuple(await saver.ahandover(_THREAD))
            if len(arrived.checkpoint["channel_values"]["messages"]) != 2 * turns:
                raise AssertionError("the second region lacks messages")
    return pair.carried_bytes / 1e6


def _regions(folder: Path, plan: Plan) -> list[Row]:
    _, theirs = _beside_sqlite(folder, [], plan.turns)
    for name in ("once", "whole"):
        (folder / name).mkdir()
    once = asyncio.run(_sent_megabytes(folder / "once", plan.turns, store_once=True))
    whole = asyncio.run(_sent_megabytes(folder / "whole", plan.turns, store_once=False))
    return [
        Row("that chat between two regions", once, "MB", "SqliteSaver's file", theirs, 15),
        Row("the same without store_once", whole, "MB"),
    ]


def _postgres(folder: Path, plan: Plan) -> list[Row]:
    from langgraph.checkpoint.postgres import PostgresSaver

    from crdtmem.integrations.langgraph import CrdtSaver

    with (
        PeerPostgres() as server,
        PostgresSaver.from_conn_string(server.url) as theirs,
        NodeProcess(folder) as node,
        Shared(node.url) as memory,
    ):
        theirs.setup()
        times_ms = _chat([CrdtSaver(memory), theirs], plan.turns)
    return _turn_rows("through a node", "PostgresSaver", times_ms, 1.0)


def _instances(_: Path, plan: Plan) -> list[Row]:
    from langgraph.checkpoint.postgres import PostgresSaver

    from crdtmem.integrations.langgraph import CrdtSaver
    from tests.hosting.postgres.instance import Instance

    with (
        PeerPostgres() as server,
        PostgresSaver.from_conn_string(server.url) as theirs,
        Shared(f"{server.url}&schema=own") as host,
        Instance(server.url, "host"),
        Shared(server.url) as guest,
    ):
        theirs.setup()
        host_ms, guest_ms, theirs_ms = _chat(
            [CrdtSaver(host), CrdtSaver(guest), theirs], plan.turns
        )
    return [
        *_turn_rows("on PostgreSQL as the host", "PostgresSaver", [host_ms, theirs_ms], 1.0),
        *_turn_rows("on PostgreSQL as a guest", "PostgresSaver", [guest_ms, theirs_ms], 1.0),
    ]


def _turn(folder: Path, plan: Plan) -> list[Row]:
    """Time ``before`` and ``after`` together; each stores a turn durably, and the first recalls."""
    draw, times_ms = random.Random(1), []
    with NodeProcess(folder) as node, with_absent_learner(AgentMemory(node.url)) as memory:
        for number in range(plan.turns * 5):
            chat = memory.of("u", f"{number // 10}")
            # Frameworks give each message an id.
            asked = {"role": "user", "content": _words(draw, 20), "id": f"q{number}"}
            answer = {"role": "assistant", "content": _words(draw, 60), "id": f"a{number}"}
            with timed() as timing:
                chat.after(answer, chat.before([asked]))
            times_ms.append(timing.wall_s * 1_000)
    later = times_ms[len(times_ms) // 2 :]
    return [
        Row("AgentMemory in a turn, median", median(later), "ms"),
        Row("the same at p99", quantiles(later, n=100)[-1], "ms", "limit", 10),
    ]


def _mem0(folder: Path, plan: Plan) -> list[Row]:
    draw, adds, searches = random.Random(1), ([], [], []), ([], [], [])
    with PeerPostgres() as server, ExitStack() as stack:
        memory = stack.enter_context(attach_sync(f"sqlite:///{folder}/ours.db"))
        peers = [
            stack.enter_context(mem0_peer.mem0_on(server.url, folder, index))
            for index in mem0_peer.INDEXES
        ]
        facts = {
            f"u{number}": memory.space("app").facts.of(user=f"u{number}")
            for number in range(plan.users)
        }
        for user in [*facts] * plan.facts:
            said = _words(draw, 10)
            theirs = [partial(peer.add, said, user_id=user, infer=False) for peer in peers]
            _by_turns([partial(facts[user].add, said), *theirs], adds)
        for user in draw.choices([*facts], k=plan.searches):
            asked = _words(draw, 5)
            theirs = [partial(peer.search, asked, filters={"user_id": user}) for peer in peers]
            _by_turns([partial(facts[user].recall, asked), *theirs], searches)
        if not (facts[user].recall(asked) and all(one()["results"] for one in theirs)):
            raise AssertionError("a search finds nothing")
    searched = f"search one user's facts among {plan.users * plan.facts:,}"
    return [
        Row(name, median(times[0]), "ms", "mem0", min(map(median, times[1:])))
        for name, times in (("add a fact", adds), (searched, searches))
    ]


_PARTS: Final[dict[str, tuple[Callable[[Path, Plan], list[Row]], tuple[str, ...]]]] = {
    "saver": (_saver, ("langgraph", "langgraph-checkpoint-sqlite")),
    "regions": (_regions, ("langgraph", "langgraph-checkpoint-sqlite")),
    "postgres": (_postgres, ("langgraph", "langgraph-checkpoint-postgres")),
    "instances": (_instances, ("langgraph", "langgraph-checkpoint-postgres")),
    "turn": (_turn, ()),
    "mem0": (_mem0, mem0_peer.PACKAGES),
}
"""Each part with the packages that it needs."""


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    chosen = plan.only.split(",") if plan.only else [*_PARTS]
    if unknown := sorted({*chosen} - _PARTS.keys()):
        raise SystemExit(f"the suite agent has no part {unknown[0]}; it has {', '.join(_PARTS)}")
    rows: list[Row] = []
    about: dict[str, Any] = {"turns": plan.turns, "cores": os.cpu_count()}
    for name in chosen:
        measure, packages = _PARTS[name]
        try:
            about |= {package: version(package) for package in packages}
        except PackageNotFoundError:
            about[f"without {name}"] = f"it needs {' and '.join(packages)}"
            continue
        show_progress(f"agent: {name}")
        with tempfile.TemporaryDirectory(dir=plan.directory or None) as folder:
            rows += measure(Path(folder), plan)
    return rows, about
