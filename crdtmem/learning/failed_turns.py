"""Records and lists the turns that a learner has set aside.

Each has a register beside the tasks, which outlasts the turn's task. The reason stays in the task
alone, since a provider's message may quote the turn. A record counts only while its turn exists
and is not learned.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from crdtmem.api.facts import Fact
from crdtmem.api.places import page_size
from crdtmem.api.session import Session
from crdtmem.api.tasks.tasks import Task
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.turns import LEARNED, LEARNING
from crdtmem.crdt.own_records import FAILED_TURN
from crdtmem.crdt.text.counted import counted
from crdtmem.learning.authors import derived_from
from crdtmem.learning.backlog import QueuedTurn, tasks_in

_PAGE: Final = 100


@dataclass(frozen=True, slots=True)
class FailedTurn:
    """A turn that was set aside without facts. It is still recalled."""

    turn: Fact
    """The turn, with its ``id``, ``text``, ``user`` and ``session``."""
    error: str
    """The reason; empty once the turn's task has expired, by default after a week."""


async def _unlearned(session: Session, space: SpaceName, value: Any) -> Fact | None:
    """Return the turn that a task's value or a record names, unless it is learned or gone."""
    named = QueuedTurn.of(value)
    turn = await session.space(space)._facts().of(**named.owner).get(named.id) if named.id else None
    return None if turn is None or (LEARNED in turn.metadata and not named.is_again) else turn


async def set_aside(session: Session, space: SpaceName, task: Task) -> None:
    """Record that the turn of a task could not be learned."""
    if (turn := await _unlearned(session, space, task.value)) is not None:
        queue = derived_from(session, turn).space(*space, LEARNING)
        await queue.put(FAILED_TURN + turn.id, {**task.value, "task": task.id})


async def has_failed(session: Session, space: SpaceName, ended: Task) -> bool:
    """Return whether a task has ended without learning its turn, and nothing has mended that."""
    if ended.state == "done":
        if not (isinstance(ended.result, dict) and "error" in ended.result):
            return False
        key = FAILED_TURN + QueuedTurn.of(ended.value).id
        if not (await session.space(*space, LEARNING).register(key).read()).exists:
            return False
    return await _unlearned(session, space, ended.value) is not None


async def failed_in(session: Session, space: SpaceName) -> AsyncIterator[FailedTurn]:
    """Yield the turns of a space that were set aside, or whose task has used up its claims."""
    queue, after = session.space(*space, LEARNING), FAILED_TURN
    while keys := await queue.keys(prefix=FAILED_TURN, after=after, limit=_PAGE):
        for key in keys:
            for record in (await queue.register(key).read()).siblings[:1]:
                if turn := await _unlearned(session, space, record.value):
                    ended = await queue.tasks.get(record.value.get("task", ""))
                    result = ended.result if ended and isinstance(ended.result, dict) else {}
                    yield FailedTurn(turn, result.get("error", ""))
        after = keys[-1]
    async for task in tasks_in(queue.tasks, "failed"):
        if turn := await _unlearned(session, space, task.value):
            yield FailedTurn(turn, task.error)


async def failed_turns(
    session: Session, spaces: Sequence[SpaceName], limit: int
) -> list[FailedTurn]:
    """Return at most ``limit`` failed turns of some spaces."""
    page_size(limit, "turns")
    found: list[FailedTurn] = []
    for space in spaces:
        async for failed in failed_in(session, space):
            found.append(failed)
            if len(found) >= limit:
                return found
    return found


async def failed_summary(session: Session, spaces: Sequence[SpaceName]) -> str:
    """Return a sentence with the number of failed turns; it is empty if there are none."""
    count = len(await failed_turns(session, spaces, _PAGE))
    bound = "at least " if count == _PAGE else ""
    return f"{bound}{counted(count, 'turn')} could not be learned" if count else ""
