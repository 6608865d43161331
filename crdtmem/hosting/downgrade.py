"""Hands a store back to release 0.4.0, or to a later one.

A store packs the ids in its rows unasked (``store.packed_ids``), so every downgrade unpacks them.

Two calls of 0.4.0 store a later feature without asking for it: a claim with a worker's name, and a
rule with a ``format``. A downgrade gives that data the form which the same call has in 0.4.0. It
does so by ordinary writes, which reach other members later. A feature that a program has asked for
refuses the downgrade, before anything is rewritten.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from crdtmem.coordination.decisions import entries_of
from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import Entry, as_siblings
from crdtmem.crdt.features import (
    KEY_AUTHOR,
    PACKED_IDS,
    WORKER_NAMES,
    later_than,
    used_features,
)
from crdtmem.crdt.policy import TASK_HANDOVER, TASK_RETENTION
from crdtmem.crdt.streams.fields import ATTRIBUTE, STREAM, greatest_value
from crdtmem.crdt.streams.rules import FORMATS, LENIENT, LENIENT_RULES, LIMITS, RULE
from crdtmem.crdt.table import State
from crdtmem.crdt.table_index import TASKS_LABEL
from crdtmem.errors import ConditionFailed
from crdtmem.membership.members import replica_text
from crdtmem.memory import Memory
from crdtmem.replica.subjects.derived_writes import DerivedWrite
from crdtmem.replica.tasks import TASK_PREFIX, holder_of, latest_task
from crdtmem.replica.transaction import Operation, Options, Transaction, WriteOptions
from crdtmem.store import open_store
from crdtmem.store.held_features import LAST_WITHOUT_LIST, require_readable

_REVERSIBLE: Final = frozenset({WORKER_NAMES, LENIENT_RULES, TASK_HANDOVER, TASK_RETENTION})
"""The features that 0.4.0 would misread only in live entries, and not in the log."""

_PASSES: Final = 5
"""The most passes over the tasks, since the home may end a lease or grant a claim meanwhile."""


async def downgrade(url: str | Path, release: str = LAST_WITHOUT_LIST) -> dict[str, Any]:
    """Let a release open a store that no process has open, and return a report.

    The report counts the rewritten ``tasks`` and ``rules``. Raises ``ConditionFailed`` if the
    release would misread the store, and ``StoreError``s.
    """
    # Unlike a writer, a reader creates no store at a mistyped path.
    with closing(open_store(url, read_only=True)) as store:
        cleared, where = frozenset(later_than(release, store.features & _REVERSIBLE)), store.where
        require_readable(store.features - cleared - {PACKED_IDS}, where, release)
    tasks = rules = 0
    if cleared:
        async with Memory.open(url, archive=os.environ.get("CRDTMEM_ARCHIVE", "")) as memory:
            require_readable(_requested_features(memory.engine.state), where)
            tasks, rules = await _rewrite_tasks(memory), await _rewrite_rules(memory)
    with closing(open_store(url)) as store:
        store.unpack_ids()
        if release == LAST_WITHOUT_LIST:
            store.downgrade(cleared)
    return {"store": store.url, "features": sorted(store.features), "tasks": tasks, "rules": rules}


def _requested_features(state: State) -> set[str]:
    """Return the reversible features whose live data no call of 0.4.0 has an equivalent for."""
    found = used_features(state) & {TASK_HANDOVER, TASK_RETENTION}
    if any(LIMITS in greatest_value(held)[1] for _, _, held in _rules(state)):
        found.add(LENIENT_RULES)
    return found


def _rules(state: State) -> list[tuple[SpaceKey, str, tuple[Entry, ...]]]:
    """Return the stream, the attribute and the entries of each rule."""
    return [
        ((table.space, stream), field.removeprefix(ATTRIBUTE), as_siblings(slot))
        for table in state.tables.values()
        if table.datatype == STREAM
        for stream, fields in table.view().slots.items()
        for field, slot in fields.items()
        if type(field) is str and field.startswith(ATTRIBUTE + RULE)
    ]


async def _rewrite_rules(memory: Memory) -> int:
    """Make lenient rules strict, or 0.4.0 would refuse a program that sets its rule again."""
    count = 0
    for (space, stream), name, held in _rules(memory.engine.state):
        version, terms = greatest_value(held)
        if terms.get(FORMATS) == LENIENT:
            rule = {**terms, "version": version, FORMATS: True}
            transaction = Transaction(trust=max(stamp.trust for _, _, stamp in held))
            transaction.add(Operation(space, STREAM, stream, "set", (name, rule)))
            await memory.commit(transaction, WriteOptions())
            count += 1
    return count


async def _rewrite_tasks(memory: Memory) -> int:
    """Name the API key's author as each task's worker, since 0.4.0 checks claims by that field."""
    count = 0
    for _ in range(_PASSES):
        is_done = True
        for transaction in _task_writes(memory):
            is_done = False
            # The home has changed the task meanwhile: the next pass reads it again.
            with suppress(ConditionFailed):
                await memory.commit(transaction, WriteOptions())
                count += 1
        if is_done:
            return count
    raise ConditionFailed("tasks kept changing during the downgrade", hint="run it again")


def _task_writes(memory: Memory) -> Iterator[Transaction]:
    """Yield a write for each task with a named worker. Only its home may change a task."""
    state, home = memory.engine.state, replica_text(memory.replica_id)
    for table in list(state.tables.values()):
        if table.datatype != REGISTER or table.space[-1] != TASKS_LABEL:
            continue
        for key in [key for key in table.view().slots if key.startswith(TASK_PREFIX)]:
            now_us, entries = memory.runtime.now_us(), entries_of(state, (table.space, key))
            held = [one for one in entries if (one[2].expires_at_us or now_us + 1) > now_us]
            task = latest_task(thaw(value) for _, value, _ in held)
            if task is None or KEY_AUTHOR not in task or task["home"] != home:
                continue
            task["worker"] = holder_of(task)
            del task[KEY_AUTHOR]
            write = DerivedWrite((table.space, key, entry) for entry in held)
            write.trust = max(stamp.trust for _, _, stamp in held)
            expiry_us = max(stamp.expires_at_us or 0 for _, _, stamp in held) or None
            seen = frozenset(dot for dot, _, _ in entries)
            options = Options(seen, conditional=True, expires_at_us=expiry_us)
            write.add_with_subjects(Operation(table.space, REGISTER, key, "set", (task,), options))
            yield write
