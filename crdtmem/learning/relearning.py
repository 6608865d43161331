"""Lets turns be learned again: those that failed, or all of them for a better model.

A turn is left alone if it was replaced, or if one of its facts was deleted, undone, corrected or
replaced, since the model would state that fact again, perhaps in other words. ``old_turns`` reads
the other turns, after all new turns.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.fact import by_beginning
from crdtmem.api.session import Session
from crdtmem.api.tasks.tasks import Task
from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.facts.turns import LEARNED, LEARNING, USER_TURN
from crdtmem.crdt.own_records import FAILED_TURN
from crdtmem.crdt.subjects import is_refused_as_erased
from crdtmem.errors import CrdtmemError
from crdtmem.learning.backlog import (
    AGAIN,
    ALL_TURNS,
    FAILED_TURNS,
    RELEARN,
    QueuedTurn,
    open_tasks,
    tasks_in,
)
from crdtmem.learning.corrections import intact_facts
from crdtmem.learning.failed_turns import failed_in
from crdtmem.learning.own_turns import TURN_ATTEMPTS

_LOW_PRIORITY: Final = -1
"""The priority of an old turn's task, so that a claim gets new turns first."""


async def relearn(
    session: Session,
    spaces: Sequence[SpaceName],
    *,
    user: str | None,
    all_turns: bool,
    note_task: Callable[[SpaceKey], object] = lambda _: None,
) -> int:
    """Queue the failed turns or all turns, of a user or of everybody; return their number."""
    count, asked = 0, ALL_TURNS if all_turns else FAILED_TURNS
    for space in spaces:
        tasks = session.space(*space, LEARNING).tasks
        async for task in tasks_in(tasks, "failed"):
            if user in (None, QueuedTurn.of(task.value).scopes.get("user")):
                await tasks.retry(task)
                note_task((space, task.id))
                count += 1
        queued = {QueuedTurn.of(task.value).id async for task in open_tasks(tasks)}
        if all_turns:
            turns = await _turns_of(session.space(space)._facts(), user)
        else:
            turns = [failed.turn async for failed in failed_in(session, space)]
        # An import writes turns in the order of their ids, so the time of writing comes second.
        for turn in sorted(turns, key=by_beginning):
            is_wanted = turn.id not in queued and user in (None, turn.user)
            if is_wanted and (added := await _queue(session, space, turn, asked)):
                note_task((space, added.id))
                count += 1
    return count


async def queue_turn(session: Session, space: SpaceName, turn_id: str) -> Task | None:
    """Give a task to a turn that was stored without one, unless it has gone or is learned."""
    turn = await session.space(space)._facts().get(turn_id)
    if turn is None or LEARNED in turn.metadata:
        return None
    return await _queue(session, space, turn, FAILED_TURNS)


async def _turns_of(facts: Facts, user: str | None) -> list[Fact]:
    facts = facts if user is None else facts.of(user=user)
    return [turn async for turn in facts.every(where={"source": USER_TURN}, everybody=user is None)]


async def _queue(session: Session, space: SpaceName, listed: Fact, asked: str) -> Task | None:
    """Replace the record of a turn's failure by a new task, unless the turn is left alone."""
    # A verdict shows only in a scope with both facts, which may be of two conversations.
    owner = QueuedTurn(listed.id, listed.scopes).owner
    facts, task = session.space(space)._facts().of(**owner), None
    if (turn := await facts.get(listed.id)) is None:
        return None
    is_intact = await intact_facts(facts, turn) is not None
    value = {
        "turn": turn.id,
        "scopes": turn.scopes,
        AGAIN: LEARNED in turn.metadata,
        RELEARN: asked,
    }
    writer = session if turn.context is None else session.made_from(turn.context)
    try:
        async with writer.transaction() as together:
            queue = together.space(*space, LEARNING, about=turn.about)
            queue.register(FAILED_TURN + turn.id).delete()
            if is_intact:
                task = await queue.tasks.add(value, priority=_LOW_PRIORITY, **TURN_ATTEMPTS)
    except CrdtmemError as error:
        if not is_refused_as_erased(error):
            raise
        return None
    return task
