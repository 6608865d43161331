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
from enum import Enum, auto
from typing import Any, Final

from crdtmem.api.langgraph.leaves import Leaf
from crdtmem.api.langgraph.lineage import JOINED, QUOTED, Ends, Join, Lineage
from crdtmem.api.langgraph.threads import (
    HISTORIES,
    INTERRUPT,
    TASKS,
    Namespace,
    StoredCheckpoint,
    Threads,
)
from crdtmem.crdt.edits import ABSENT
from crdtmem.errors import ConditionFailed
from crdtmem.integrations.langgraph.callers import Caller, Purpose, is_answer
from crdtmem.integrations.langgraph.line import Line
from crdtmem.integrations.langgraph.merged_messages import are_messages, is_final_answer
from crdtmem.integrations.langgraph.merged_values import Codec
from crdtmem.integrations.langgraph.states import DUE, Ask, Held, States
from crdtmem.integrations.langgraph.summaries import OF_SUMMARY, SUMMARY

_ANSWER_BYTES: Final = 8


class _Depth(Enum):
    """How much of other branches a join takes."""

    WHOLE = auto()
    MESSAGES = auto()
    """The branches stay leaves, and their other values are joined later."""
    SAME_QUESTION = auto()
    """The branches end with the leader's answer. A sum that would change under it is a clash."""


class Branches:
    """The branches of one namespace, as one caller reads them."""

    def __init__(
        self, ask: Ask, codec: Codec, caller: Caller, namespace: Namespace, ends: Ends
    ) -> None:
        self._ask, self._codec, self._caller, self._namespace = ask, codec, caller, namespace
        self._ends, self._leaves = ends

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
        depth, others = self._depth(leader, others, is_named=named is not None)
        if depth is not _Depth.MESSAGES:
            # The leaves of checkpoints that are gone, or have a child, go too.
            staying = {*ids} - {leader.id, *[one.id for one in others]}
            line.replaced |= {
                dot for dot, one in self._leaves.living.items() if one.id not in staying
            }
        if others:
            line.links[QUOTED if depth is _Depth.MESSAGES else JOINED] = [one.id for one in others]
            line.joined = leader = await self._join(others, leader, line, depth)
        return leader, line

    def _depth(
        self, leader: StoredCheckpoint, others: list[StoredCheckpoint], *, is_named: bool
    ) -> tuple[_Depth, list[StoredCheckpoint]]:
        """Return how far the leader takes other branches in, and which of them."""
        caller = self._caller
        if caller.graph is None:
            return _Depth.MESSAGES, others
        if not others or caller.purpose is Purpose.INPUT or not self._is_unfinished(leader):
            return _Depth.WHOLE, others
        if not caller.writes:
            return _Depth.MESSAGES, others
        # A chat that consists of interrupts always waits, and would never get these messages.
        waiting = [one for one in others if self._questions(one)]
        is_for_all = caller.answers and not (caller.named or caller.shown or is_named)
        is_same = is_for_all and all(self._request(one) == self._request(leader) for one in waiting)
        return _Depth.SAME_QUESTION if is_same else _Depth.MESSAGES, waiting

    def awaits(self, stored: StoredCheckpoint | None) -> bool:
        """Return whether a checkpoint asks a question that the caller answers."""
        asked = set() if stored is None else self._questions(stored)
        return bool(asked) and self._caller.named <= asked

    # ------------------------------------------------------------------ the leader

    async def _leader(self, parents: Mapping[str, str]) -> StoredCheckpoint:
        caller, ends = self._caller, self._ends
        if (len(ends) == 1 and not caller.shown) or caller.purpose is Purpose.INPUT:
            return ends[-1]
        if caller.purpose is Purpose.COMPARE:
            return next((one for one in ends if one.id == caller.compared), ends[-1])
        # A subgraph goes on where the resumed step of its parent has left it.
        ends = [one for one in ends if parents and _has_parents(one, parents)] or ends
        meant = caller.named or caller.shown
        answered = [one for one in ends if meant & self._questions(one)]
        waiting = [one for one in ends if self._questions(one)]
        if caller.answers and not caller.named and not answered:
            is_ambiguous = len(waiting) > 1 and len({*map(self._request, waiting)}) > 1
            if is_ambiguous or (caller.shown and waiting):
                raise self._refusal(waiting)
        is_resumed = caller.purpose is Purpose.RESUME
        unfinished = [one for one in ends if is_resumed and self._is_unfinished(one)]
        return (answered or waiting or unfinished or ends)[-1]

    def _request(self, stored: StoredCheckpoint) -> bytes | str:
        """Return a value that two checkpoints share only if an answer means the same to both.

        That is so where a graph asks in fixed words for the user's next message: the checkpoints
        then differ only in messages, which end with the model's answer.
        """
        dump, load = self._codec
        parts = [[one.value for one in _interrupts(stored, self._codec)]]
        is_chat = False
        for name, data in sorted(stored.values.items()):
            value = None if name in stored.record.get(HISTORIES, ()) else load(data)
            if value and are_messages(value):
                is_chat = True
                if not is_final_answer(value[-1]):
                    return stored.id
            else:
                parts.append([name, data])
        return dump(parts) if is_chat and parts[0] else stored.id

    def _refusal(self, waiting: Sequence[StoredCheckpoint]) -> ConditionFailed:
        why = f"has asked {len(waiting)} questions in concurrent runs, and this answer names none"
        if self._caller.shown:
            why = "has gone on since its handover, and asks another question now"
        return ConditionFailed(
            f"the thread {self._namespace.thread!r:.80} {why}",
            hint="show a question again, and name it, as in Command(resume={question.id: answer}); "
            "a new input drops the questions",
            checkpoints=[one.id for one in waiting],
        )

    def _questions(self, stored: StoredCheckpoint) -> set[str]:
        """Return the ids of a checkpoint's interrupts; its own id if it waits at a breakpoint."""
        at_breakpoint = self._caller.has_breakpoints and self._has_due_tasks(stored)
        return interrupts_of(stored, self._codec) or ({stored.id} if at_breakpoint else set())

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
        self, others: list[StoredCheckpoint], leader: StoredCheckpoint, line: Line, depth: _Depth
    ) -> StoredCheckpoint:
        """Return the leader with what it takes from the others."""
        is_whole, has_values = depth is _Depth.WHOLE, depth is not _Depth.MESSAGES
        states = States(self._ask, self._namespace, self._codec, self._caller.graph)
        states.checkpoints = {one.id: one for one in (*others, leader)}
        ids = [*states.checkpoints]

        async def prepare(threads: Threads) -> list[Join | str]:
            lineage = Lineage(threads, self._namespace)
            plans = [await lineage.plan(ids, of_messages=one) for one in (True, not has_values)]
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
            elif has_values and name not in OF_SUMMARY:
                held, own = (
                    await states.value(of_values, name, clashes),
                    await states.held(leader.id, name),
                )
                if is_whole:
                    joined[name] = held
                elif not self._codec.is_same(held.value, own.value):
                    clashes.append(Leaf(others[-1].id, clash=name, is_lasting=True))
        if SUMMARY in names and "messages" in joined:
            joined[SUMMARY] = await states.summary(
                ids if is_whole else ids[-1:], joined["messages"]
            )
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


def interrupts_of(stored: StoredCheckpoint, codec: Codec) -> set[str]:
    """Return the ids of the interrupts that a checkpoint's tasks have raised."""
    return {one.id for one in _interrupts(stored, codec)}


def _interrupts(stored: StoredCheckpoint, codec: Codec) -> list[Any]:
    asked = [codec.load(write.data) for write in stored.writes if write.channel == INTERRUPT]
    found = [one for some in asked for one in (some if isinstance(some, list | tuple) else [some])]
    # A program that stores checkpoints itself may have written anything.
    return [one for one in found if hasattr(one, "id")]


def _has_parents(stored: StoredCheckpoint, parents: Mapping[str, str]) -> bool:
    own: Mapping[str, str] = stored.record["metadata"].get("parents") or {}
    return bool(own) and own.items() <= parents.items()
