"""Reads a thread that has run in several places at once as one state. A read writes no checkpoint.

One branch *leads*: its checkpoint is returned, with the values of the others joined into it, and
the run's next checkpoint records that (see ``line``). A run with a new input joins all branches,
behind the newest. A branch that waits for an answer leads otherwise, and keeps its own values, so
that the answer applies to the state that was shown. The others stay leaves until a later read.

Time travel joins nothing, and replaces the leaves that it has seen.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Mapping, Sequence
from typing import Any, Final

from crdtmem.api.checkpoints.leaves import Leaf
from crdtmem.api.checkpoints.lineage import JOINED, QUOTED, Ends, Join, Lineage
from crdtmem.api.checkpoints.threads import (
    HISTORIES,
    INTERRUPT,
    TASKS,
    Namespace,
    StoredCheckpoint,
    Threads,
)
from crdtmem.crdt.edits import ABSENT
from crdtmem.crdt.own_records import CHANNELS, LEAVES
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import ConditionFailed
from crdtmem.integrations.langgraph.callers import Caller, Purpose, is_answer
from crdtmem.integrations.langgraph.line import Line
from crdtmem.integrations.langgraph.merged_values import Codec
from crdtmem.integrations.langgraph.states import DUE, Ask, Held, States

_ANSWER_BYTES: Final = 8


class Branches:
    """The branches of one namespace, as one caller reads them."""

    def __init__(
        self, ask: Ask, codec: Codec, caller: Caller, namespace: Namespace, ends: Ends
    ) -> None:
        self._ask, self._codec, self._caller, self._namespace = ask, codec, caller, namespace
        self._ends, self._leaves = ends
        self._passed = {leaf.id for leaf in self._leaves.living.values() if leaf.is_passed}

    async def read(
        self, named: StoredCheckpoint | None, parents: Mapping[str, str]
    ) -> tuple[StoredCheckpoint | None, Line]:
        """Return the state for the caller, and the line of the checkpoints that it may write.

        ``named`` is the checkpoint that it has asked for, and ``parents`` has those of the graphs
        around it. Raises ``ConditionFailed`` if an answer may be to one of several questions.
        """
        caller, ends = self._caller, self._ends
        ids = [one.id for one in ends]
        leader = named or (await self._leader(parents) if ends else None)
        line = Line.after(self._namespace, self._leaves, leader and leader.id)
        if caller.purpose in (Purpose.INPUT, Purpose.RESUME):
            line.tasks = {leader.id: {write.task for write in leader.writes}} if leader else {}
        if leader is None:
            # The checkpoints of these leaves are gone.
            line.replaced |= self._leaves.living.keys()
            return None, line
        line.follow(leader)
        line.began = self._beginning(leader) if caller.writes else None
        if leader.id not in ids:
            line.leave(self._leaves, ids)
            for end in ends:
                line.follow(end)
            return leader, line
        others = [one for one in ends if one.id != leader.id]
        if caller.purpose is Purpose.COMPARE or (
            named and others and not caller.writes and named.id != (await self._leader(parents)).id
        ):
            return leader, line
        is_whole = caller.graph is not None and (
            caller.purpose is Purpose.INPUT or not others or not self._is_unfinished(leader)
        )
        if is_whole:
            line.replaced |= self._leaves.living.keys()
        elif caller.writes:
            # A chat that consists of interrupts always waits, and would never get these messages.
            others = [one for one in others if self._questions(one)]
        if others:
            line.links[JOINED if is_whole else QUOTED] = [one.id for one in others]
            line.joined = leader = await self._join(others, leader, line, is_whole=is_whole)
        return leader, line

    def awaits(self, stored: StoredCheckpoint | None) -> bool:
        """Return whether a checkpoint asks a question that the caller answers."""
        asked = set() if stored is None else self._questions(stored)
        return bool(asked) and self._caller.named <= asked

    # ------------------------------------------------------------------ the leader

    async def _leader(self, parents: Mapping[str, str]) -> StoredCheckpoint:
        caller, ends = self._caller, self._ends
        if len(ends) == 1 or caller.purpose is Purpose.INPUT:
            return ends[-1]
        if caller.purpose is Purpose.COMPARE:
            return next((one for one in ends if one.id == caller.compared), ends[-1])
        # A subgraph goes on where the resumed step of its parent has left it.
        ends = [one for one in ends if parents and _has_parents(one, parents)] or ends
        answered = [one for one in ends if caller.named & self._questions(one)]
        open_ends = [one for one in ends if one.id not in self._passed]
        waiting = [one for one in open_ends if self._questions(one)]
        if caller.answers and len(waiting) > 1 and not caller.named:
            await self._refuse_answer(waiting)
        is_resumed = caller.purpose is Purpose.RESUME
        unfinished = [one for one in open_ends if is_resumed and self._is_unfinished(one)]
        return (answered or waiting or unfinished or ends)[-1]

    async def _refuse_answer(self, waiting: Sequence[StoredCheckpoint]) -> None:
        """Raise ``ConditionFailed``; the newest question then replaces the others."""
        older = {one.id: one.about for one in waiting[:-1]}

        async def note(threads: Threads) -> None:
            space = threads.space(CHANNELS, self._namespace).name
            for dot, leaf in self._leaves.living.items():
                if leaf.id in older:
                    writer = threads.writer.session(about=sorted(older[leaf.id]))
                    value = leaf._replace(is_passed=True).value()
                    register = writer.space(*space).register(LEAVES)
                    await register.set(value, observed=Observed([dot]), ttl_ms=threads.ttl_ms)

        await self._ask(note)
        raise ConditionFailed(
            f"the thread {self._namespace.thread!r:.80} has asked {len(waiting)} questions in "
            "concurrent runs, and this answer does not say which one it is for",
            hint="show the question of get_state again, and send the answer to that; an answer "
            "that names its interrupt, as in Command(resume={id: answer}), is never refused",
            checkpoints=[one.id for one in waiting],
        )

    def _questions(self, stored: StoredCheckpoint) -> set[str]:
        """Return the ids of a checkpoint's interrupts; its own id if it waits at a breakpoint."""
        found: set[str] = set()
        for write in stored.writes:
            if write.channel == INTERRUPT:
                asked = self._codec.load(write.data)
                listed = asked if isinstance(asked, list | tuple) else [asked]
                found |= {getattr(one, "id", stored.id) for one in listed}
        at_breakpoint = self._caller.has_breakpoints and self._has_due_tasks(stored)
        return found or ({stored.id} if at_breakpoint else set())

    def _is_unfinished(self, stored: StoredCheckpoint) -> bool:
        return self._has_due_tasks(stored) or bool(self._questions(stored))

    def _has_due_tasks(self, stored: StoredCheckpoint) -> bool:
        # The channel of sent tasks keeps an empty list.
        return any(
            name.startswith(DUE) and (name != TASKS or self._codec.load(data))
            for name, data in stored.values.items()
        )

    def _beginning(self, parent: StoredCheckpoint) -> str:
        """Return a text that two runs from one checkpoint share only if they repeat each other."""
        command = self._caller.command
        if self._caller.purpose is Purpose.RESUME and command is None:
            return ""
        if not is_answer(command):
            return secrets.token_hex(_ANSWER_BYTES)
        given = self._codec.dump([parent.id, command.resume, command.update, command.goto])
        return hashlib.blake2b(given, digest_size=_ANSWER_BYTES).hexdigest()

    # ------------------------------------------------------------------ the join

    async def _join(
        self,
        others: list[StoredCheckpoint],
        leader: StoredCheckpoint,
        line: Line,
        *,
        is_whole: bool,
    ) -> StoredCheckpoint:
        """Return the leader with the others' values, or with their messages unless ``is_whole``."""
        states = States(self._ask, self._namespace, self._codec, self._caller.graph)
        states.checkpoints = {one.id: one for one in (*others, leader)}
        ids = [*states.checkpoints]

        async def prepare(threads: Threads) -> list[Join | str]:
            lineage = Lineage(threads, self._namespace)
            plans = [await lineage.plan(ids, of_messages=one) for one in (True, not is_whole)]
            for key in lineage.planned.difference(ids):
                if (base := await threads.load(self._namespace, key)) is not None:
                    states.checkpoints[key] = base
            return plans

        of_messages, of_values = await self._ask(prepare)
        only_adds = not is_whole and self._is_unfinished(leader)
        joined: dict[str, Held] = {}
        clashes: list[Leaf] = []
        names = {name for one in (*others, leader) for name in one.record["versions"]}
        for name in filter(states.is_joined, sorted(names)):
            if await states.is_chat(name, ids):
                joined[name] = await states.messages(of_messages, name, only_adds=only_adds)
            elif is_whole:
                joined[name] = await states.value(of_values, name, clashes)
        line.new_clashes = [one._replace(generation=line.generation) for one in clashes]
        for other in others:
            line.follow(other)
        versions = leader.record["versions"]
        changed = {
            name: one
            for name, one in joined.items()
            if one.value is not ABSENT and one.version != versions.get(name)
        }
        record: dict[str, Any] = {
            **leader.record,
            "versions": versions | {name: one.version for name, one in changed.items()},
            HISTORIES: [name for name in leader.record.get(HISTORIES, ()) if name not in changed],
        }
        values = leader.values | {
            name: self._codec.dump(one.value) for name, one in changed.items()
        }
        about = leader.about.union(*[one.about for one in others])
        return leader._replace(record=record, values=values, about=about)


def _has_parents(stored: StoredCheckpoint, parents: Mapping[str, str]) -> bool:
    own: Mapping[str, str] = stored.record["metadata"].get("parents") or {}
    return bool(own) and own.items() <= parents.items()
