"""The page of a thread of LangGraph, and the list of threads: see ``api.langgraph``."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import takewhile
from typing import Any, Final

from aiohttp import web
from pydantic import Field

from crdtmem.api.langgraph.leaves import is_dead
from crdtmem.api.langgraph.lineage import rank_of
from crdtmem.api.langgraph.plain_data import Unreadable
from crdtmem.api.langgraph.threads import Namespace, Threads, namespace_of
from crdtmem.api.langgraph.view import CheckpointView, shown_message, view_of
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.own_records import CHANNELS, LEAVES, THREADS
from crdtmem.crdt.space_names import LAST_CHARACTER
from crdtmem.crdt.subjects import persons_of
from crdtmem.errors import UnknownName
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.conflicts import SettlingForm
from crdtmem.node.http.pages.forks import (
    CheckpointRow,
    accept_fork,
    clashes_in,
    conflicts_of_fork,
    latest_fork,
    observed_of,
    repeated_writes,
)
from crdtmem.node.http.pages.visit import ROWS, Visit, form, page
from crdtmem.replica.transaction import WriteOptions

_CHECKPOINTS: Final = 10
_FORK_DEPTH: Final = 100
"""The checkpoints among which a page looks for a fork."""
_SPACES: Final = 200
"""The spaces among which one page looks for threads."""
_LABELS: Final = 4


class ThreadQuery(QueryModel):
    """The checkpoint of a thread to show."""

    namespace: str = Field("", description="The namespace of a subgraph; empty for the graph.")
    checkpoint: str = Field("", description="The id of a checkpoint; empty for the newest.")
    before: str = Field("", description="List the checkpoints before this one.")
    skip: int = Field(0, ge=0, le=1 << 31, description="How many latest messages to leave out.")


def thread_of(space: SpaceName) -> Namespace | None:
    """Return the thread and namespace that a space holds, if it is named as a saver does."""
    return (
        namespace_of(space) if len(space) == _LABELS and space[1] in (THREADS, CHANNELS) else None
    )


async def _spaces_after(visit: Visit, after: SpaceName, depth: int, limit: int) -> list[SpaceName]:
    """Return the spaces after a name that share its first ``depth`` labels."""
    found = map(tuple, await visit.call("spaces", after, limit))
    return [*takewhile(lambda space: space[:depth] == after[:depth], found)]


async def _checkpoints(
    visit: Visit, space: SpaceName, before: str, limit: int
) -> list[CheckpointRow]:
    """Return the checkpoints in a space, the newest first."""
    memory: Any = visit.memory
    rows = []
    ids = await memory.keys(space, "register", after=before, limit=limit, reverse=True)
    threads = Threads(memory, space[0], Session(memory, WriteOptions()))
    leaves = await threads.leaves(namespace_of(space))
    # The ids follow the clocks of the writers, so the newest checkpoints may have lower ones.
    ids = [*{*ids, *[one.id for one in leaves.living.values() if not before]}]
    readings = await asyncio.gather(*[memory.read(space, "register", one) for one in ids])
    for name, reading in zip(ids, readings, strict=True):
        record: Any = reading.value if type(reading.value) is dict else {}
        if reading.exists and not is_dead(record, leaves.generation):
            said, parent = record.get("metadata"), str(record.get("parent") or "")
            step, source = [
                str(said.get(part, "")) if type(said) is dict else "" for part in ("step", "source")
            ]
            entry, about = reading.siblings[0], sorted(persons_of(reading.entries))
            written = entry.physical_us, entry.region, about
            rows.append(CheckpointRow(rank_of(name, record), name, *written, step, source, parent))
    return sorted(rows, reverse=True)[:limit]


async def listed_threads(
    visit: Visit, prefix: str, after: str
) -> tuple[list[tuple[str, CheckpointRow]], str]:
    """Return threads of the visited root with their newest checkpoints, and the next ``after``."""
    root = visit.space[0], THREADS
    first = (*root, after, LAST_CHARACTER) if after else (*root, prefix) if prefix else root
    spaces = await _spaces_after(visit, first, len(root), _SPACES)
    fitting = [*takewhile(lambda space: space[2].startswith(prefix), spaces)]
    threads: dict[str, SpaceName] = {}
    for space in filter(thread_of, fitting):
        if space[2] not in threads or not namespace_of(space).name:
            threads[space[2]] = space
    names = [*threads][:ROWS]
    newest = await asyncio.gather(*[_checkpoints(visit, threads[one], "", 1) for one in names])
    last = names[-1] if len(threads) > ROWS else fitting[-1][2] if len(fitting) == _SPACES else ""
    return [(name, rows[0]) for name, rows in zip(names, newest, strict=True) if rows], last


async def _thread(visit: Visit) -> web.StreamResponse:
    """Return the messages and the state of a checkpoint, and a page of the thread's checkpoints."""
    query: ThreadQuery = visit.query()
    root, namespace = visit.space[0], Namespace(visit.key, query.namespace)
    space = root, THREADS, namespace.thread, namespace.label
    searched = await _checkpoints(visit, space, query.before, _FORK_DEPTH)
    rows = searched[: _CHECKPOINTS + 1]
    if len(visit.space) > 1:
        raise UnknownName("threads lie below a space of one label", hint="open Conversations")
    reader, view = Session(visit.memory, WriteOptions()), None
    read = partial(view_of, visit.memory, reader, root, namespace)
    # As the saver does, pass over checkpoints that lack a part of their content.
    for name in [query.checkpoint] if query.checkpoint else [one.id for one in rows]:
        if (view := await read(name)) is not None:
            break
    spaces = await _spaces_after(visit, space[:3], 3, ROWS)
    shown = view if isinstance(view, CheckpointView) else None
    chats = []
    for chat in shown.chats[:_CHECKPOINTS] if shown else ():
        end = max(0, len(chat.messages) - query.skip)
        first = max(0, end - ROWS)
        chats.append((chat, first, end, [*map(shown_message, chat.messages[first:end])]))
    conflicts = await conflicts_of_fork(visit)
    return await visit.reply(
        "thread", tab="conversations", thread=namespace.thread, query=query, view=shown,
        unreadable=view if isinstance(view, Unreadable) else None, chats=chats,
        fork=await latest_fork(searched, read), observed=conflicts and observed_of(conflicts),
        clashes=clashes_in(conflicts), is_repeated=any(one.key != LEAVES for one in conflicts),
        writes=await asyncio.to_thread(repeated_writes, conflicts),
        rows=rows[:_CHECKPOINTS], page_size=ROWS, path_with=visit.path_with,
        namespaces=[one.name for one in map(thread_of, spaces) if one is not None],
        more=len(rows) > _CHECKPOINTS
        and visit.path_with(before=rows[_CHECKPOINTS - 1].id, checkpoint=rows[-1].id, skip=None),
    )  # fmt: skip


ROUTES: Final = (
    page(
        "/threads/{space}/{id}", "page_of_a_thread", "A thread of LangGraph", _thread, ThreadQuery
    ),
    form(
        "/threads/{space}/{id}", "accept_fork_on_page", "Accept a fork", accept_fork, SettlingForm
    ),
)
