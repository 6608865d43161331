"""Reads the fork of a LangGraph thread for its page: the branches, and the repeated writes.

Two runs that continue one checkpoint write two children of it. If both also repeat one of its
tasks, as after an interrupt, their pending writes are in conflict.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from aiohttp import web

from crdtmem.api.conflicts import forked_thread, leaves_in
from crdtmem.api.handles import expiry_of
from crdtmem.api.langgraph.leaves import Leaf
from crdtmem.api.langgraph.plain_data import Allowance, Unreadable
from crdtmem.api.langgraph.threads import namespace_of
from crdtmem.api.langgraph.view import (
    READ_BYTES,
    CheckpointView,
    ShownMessage,
    ShownValue,
    changes_since,
    shown_write,
)
from crdtmem.api.session import Session
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.codes import MAP, REGISTER
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.own_records import CHANNELS, LEAVES, THREADS
from crdtmem.crdt.prolonging import LIFETIME, lifetime_in
from crdtmem.crdt.subjects import persons_of
from crdtmem.crdt.version_vector import Observed
from crdtmem.node.http.pages.conflicts import STILL_OPEN, SettlingForm
from crdtmem.node.http.pages.parts import path_to
from crdtmem.node.http.pages.visit import ROWS, Visit, redirect
from crdtmem.replica.read_results import Conflict
from crdtmem.replica.transaction import Operation, Options

_BRANCHES: Final = 4
_CHANGES: Final = 5
"""The most messages, and the most values, that a branch shows."""
_CONFLICTS: Final = 200
"""The most conflicts that are read among a thread's pending writes, and among its large writes."""


class CheckpointRow(NamedTuple):
    """A checkpoint in a list; a child compares greater than its parent."""

    rank: int
    id: str
    time_us: int
    region: str
    about: list[str]
    step: str
    source: str
    parent: str


class ForkBranch(NamedTuple):
    """A branch by its first and its newest checkpoint, with its latest changes."""

    first: CheckpointRow
    newest: CheckpointRow
    is_readable: bool = False
    earlier_messages: int = 0
    messages: Sequence[ShownMessage] = ()
    values: Sequence[ShownValue] = ()


class Fork(NamedTuple):
    """The checkpoint that was continued several times, and the newest of ``total`` branches."""

    parent: str
    total: int
    branches: list[ForkBranch]


async def latest_fork(
    rows: Sequence[CheckpointRow],
    view: Callable[[str], Awaitable[CheckpointView | Unreadable | None]],
) -> Fork | None:
    """Return the latest fork among checkpoints that come newest first."""
    children: dict[str, list[ForkBranch]] = {}
    for row in rows:
        newest = max([row, *[one.newest for one in children.get(row.id, ())]])
        children.setdefault(row.parent, []).append(ForkBranch(row, newest))
    for parent, branches in children.items():
        # A program may store several checkpoints without a parent.
        if len({one.first.id if parent else one.first.region for one in branches}) < 2:
            continue
        base, shown = await view(parent) if parent else None, []
        for branch in sorted(branches, key=lambda one: one.newest, reverse=True)[:_BRANCHES]:
            if isinstance(end := await view(branch.newest.id), CheckpointView):
                changes = await asyncio.to_thread(changes_since, base, end, _CHANGES)
                branch = ForkBranch(branch.first, branch.newest, True, *changes)
            shown.append(branch)
        return Fork(parent, len(branches), shown)
    return None


async def conflicts_of_fork(visit: Visit) -> list[Conflict]:
    """Return the conflicts of the visited thread and of its subgraphs."""
    root, conflicts = visit.space[0], list[Conflict]()
    for kind in (THREADS, CHANNELS):
        prefix = root, kind, visit.key
        after = prefix, DATATYPES["map"].code, "", None
        # A page also ends at its size in bytes, which a few large writes reach.
        while after and after[0][:3] == prefix and len(conflicts) < _CONFLICTS:
            listed, after = await visit.items("conflicts", None, after, _CONFLICTS)
            conflicts += [conflict for conflict in listed if conflict.space[:3] == prefix]
    return [conflict for conflict in conflicts if forked_thread(conflict) == (root, visit.key)]


def clashes_in(conflicts: Sequence[Conflict]) -> list[tuple[str, Leaf]]:
    """Return the values that a join has left out, each with the namespace of its checkpoint."""
    held = [(one.space, leaves) for one in conflicts if (leaves := leaves_in(one)) is not None]
    return [
        (namespace_of(space).name, clash)
        for space, leaves in held
        for clash in leaves.clashes.values()
    ]


def observed_of(conflicts: Sequence[Conflict]) -> Observed:
    """Return the dots of all siblings of some conflicts."""
    dots = [parse_dot(sibling["dot"]) for one in conflicts for sibling in one.siblings]
    return Observed(filter(None, dots))


def repeated_writes(conflicts: Sequence[Conflict]) -> list[tuple[str, ShownValue]]:
    """Return the regions and decoded values of the first writes in a fork's conflicts."""
    allowance = Allowance(READ_BYTES)
    siblings = [sibling for one in conflicts if one.path for sibling in one.siblings][:ROWS]
    writes = [(one["region"], *one["value"][1:]) for one in siblings]
    return sorted({(region, shown_write(name, data, allowance)) for region, name, data in writes})


async def accept_fork(visit: Visit) -> web.StreamResponse:
    """End the conflicts that the page showed with the values that the saver reads already."""
    sent: SettlingForm = await visit.form()
    dots = Observed.parse(sent.observed).dots
    async with visit.recorded("accept fork") as outcome:
        # A listing hides the spaces of other keys, and would let the form seem to succeed.
        visit.exchange.require("keys", ((visit.space[0], THREADS, visit.key),))
        for conflict in await conflicts_of_fork(visit):
            if not observed_of([conflict]).dots <= dots:
                continue
            if conflict.key == LEAVES:
                await _keep_leaves(visit, sent, conflict)
            else:
                await _keep_value(visit, sent, conflict)
        if observed_of(await conflicts_of_fork(visit)).dots & dots:
            outcome.result = STILL_OPEN
    return redirect(path_to("threads", visit.space, visit.key))


async def _keep_leaves(visit: Visit, sent: SettlingForm, conflict: Conflict) -> None:
    """End the clashes of a thread, and keep its leaves for the next run without listing them."""
    memory, shown = visit.memory, observed_of([conflict]).dots
    writer = Session(memory, replace(sent.options(visit), operation_id=None))
    for entry in (await memory.read(conflict.space, conflict.datatype, LEAVES)).entries:
        dot, value, stamp = entry
        leaf, session = Leaf.of(value), writer.session(about=sorted(persons_of([entry])))
        register = session.space(conflict.space).register(LEAVES)
        if dot in shown and leaf.clash:
            await register.delete(observed=Observed([dot]))
        elif dot in shown and leaf.state:
            end_us = stamp.expires_at_us
            ttl_ms = end_us and max(1, (end_us - memory.now_us()) // 1000)
            kept = leaf._replace(state=0).value()
            await register.set(kept, observed=Observed([dot]), ttl_ms=ttl_ms)


async def _keep_value(visit: Visit, sent: SettlingForm, conflict: Conflict) -> None:
    """Write the value of a conflict again, about the same persons and with the same expiry."""
    memory, place = visit.memory, (conflict.space, conflict.datatype, conflict.key)
    path = conflict.path
    reading = await (memory.read_member(*place, path) if path else memory.read(*place))
    options = replace(sent.options(visit), operation_id=None)
    writer = Session(memory, options).session(about=sorted(persons_of(reading.entries)))
    lifetimes = [lifetime_in(stamp.metadata) for _, _, stamp in reading.entries]
    ttl_ms = max([one for one in lifetimes if one is not None], default=None)
    kept = Options(
        observed_of([conflict]).dots,
        conditional=True,
        expires_at_us=expiry_of(reading),
        metadata={} if ttl_ms is None else {LIFETIME: ttl_ms},
    )
    arguments = ([*path], conflict.value) if path else (conflict.value,)
    datatype = MAP if path else REGISTER
    await writer._commit_operation(
        Operation(conflict.space, datatype, conflict.key, "set", arguments, kept)
    )
