"""Stores the turns of a conversation as facts.

Invariant: the turns of a message and the tasks to learn from them are one transaction, so no crash
leaves a part of a message, or a turn that nothing will learn from.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from crdtmem.api.facts import Facts
from crdtmem.api.facts.claim_input import CheckedStatement
from crdtmem.api.facts.long_messages import PART_CHARACTERS
from crdtmem.api.facts.markers import markers_of
from crdtmem.api.facts.messages import USER, Message, dated
from crdtmem.api.session import OpenTransaction, Session
from crdtmem.api.tasks.tasks import Task, Tasks
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.turns import (
    ANSWER,
    ASSISTANT_TURN,
    LEARNING,
    OFFSET,
    ORIGINS,
    PART,
    USER_TURN,
)
from crdtmem.errors import LimitExceeded, UnknownName
from crdtmem.learning.own_turns import TURN_ATTEMPTS, FreeSlot
from crdtmem.replica.transaction import Committed, Operation, Transaction

ANSWERS: Final = "answers"
"""The stream with an event for each answer of an agent, under the key of its conversation."""

MESSAGE_CHARACTERS: Final = 1_000_000
"""The limit of a message: about 400 pages."""


class StoredTurn(NamedTuple):
    """The id of a turn's fact, and the task to learn from it."""

    id: str
    task: Task | None


class _StoredBefore(Exception):
    """Discards the transaction of a turn that was stored before."""


def check_length(message: Message) -> None:
    """Raise ``LimitExceeded`` for a message that is too long to store."""
    if len(message.text) > MESSAGE_CHARACTERS:
        raise LimitExceeded(
            f"a message has {len(message.text):,} characters; the limit is {MESSAGE_CHARACTERS:,}",
            hint="store the document as a blob, or shorten the message by a store_filter",
        )


def parts_of(message: Message, drawn: int) -> Iterator[tuple[str, Message]]:
    """Yield the turns of a message with their keys; ``drawn`` stands in for a missing id.

    The keys follow from the message's id and text. So a message that is stored again adds nothing,
    and an edited one is a new turn.
    """
    text = message.text.encode("utf-8", "replace").decode().strip()
    digest = hashlib.blake2b(f"{message.id or drawn!r} {text}".encode(), digest_size=12).hexdigest()
    start = 0
    while start < len(text):
        end = start + PART_CHARACTERS
        if end < len(text):
            breaks = (text.rfind(mark, end - PART_CHARACTERS // 2, end) for mark in "\n。. ")
            end = next((at + 1 for at in breaks if at >= 0), end)
        if part := text[start:end].strip():
            yield f"turn {digest} {start}", message._replace(text=part)
        start = end


async def store_turn(
    session: Session,
    space: SpaceName,
    scopes: Mapping[str, str],
    key: str,
    turn: Message,
    **options: Any,
) -> StoredTurn:
    """Store a message of one turn, with the ``options`` of ``store_turns``."""
    stored = await store_turns(session, space, scopes, [(key, turn)], **options)
    facts = session.space(space).facts.of(**scopes)
    return stored[0] if stored else StoredTurn(turn_id(facts, key), None)


async def store_turns(
    session: Session,
    space: SpaceName,
    scopes: Mapping[str, str],
    parts: Sequence[tuple[str, Message]],
    *,
    learn: bool,
    basis: Any = None,
    again: bool = False,
    along: Sequence[Operation] = (),
    commit_if_new: Callable[[Transaction], Awaitable[Committed | None]] | None = None,
    slot: FreeSlot | None = None,
    note_turn: Callable[[str], object] = lambda _: None,
    origins: Callable[[str], Mapping[str, Any]] = lambda _: {},
    **said: Any,
) -> list[StoredTurn]:
    """Store the ``parts_of`` a message, with tasks if it is the user's and ``learn`` is set.

    With a ``basis``, an event says what the agent knew when it gave this answer. Any other message
    with an id is left out if it was stored before, also if it has been deleted since, unless
    ``again`` is set. ``said`` are further fields of the facts; the message's own time comes before
    their ``valid_at``. The writes ``along``, such as the deletions of an edit, share the commit.

    With ``commit_if_new`` nothing is read here: that function makes the checks and the commit.
    A ``slot`` gets the claim of the task; the message must then be one turn. ``note_turn`` gets
    the id of each turn before the commit. ``origins`` returns those of a turn with some text.
    """
    about = [scopes["user"]] if "user" in scopes else []
    stored: list[StoredTurn] = []

    async def commit(transaction: Transaction) -> Committed:
        if (committed := await (commit_if_new or session.commit)(transaction)) is None:
            raise _StoredBefore
        return committed

    with suppress(_StoredBefore):
        opened = OpenTransaction(session._backend, session.options.transaction(), commit)
        async with opened as together:
            place = together.space(space, about=about)
            turns = place.facts.of(**scopes)
            if len(parts) > 1:
                said["metadata"] = {**said.get("metadata", {}), PART: turn_id(turns, parts[0][0])}
            for key, turn in parts:
                said = _fields_of(turn, said, session._backend.now_us(), origins(turn.text))
                if commit_if_new is not None:
                    name = await turns._add_absent(key, **said)
                elif turn.id and basis is None and not stored:
                    # ``add`` reads too, so both reads share one round trip.
                    facts = session.space(space).facts.of(**scopes)
                    adding = turns.add(key=key, **said)
                    added, is_old = await asyncio.gather(adding, was_stored(facts, key))
                    if (is_old and not again) or added.action != "add":
                        raise _StoredBefore
                    name = added.id
                else:
                    name = (await turns.add(key=key, **said)).id
                note_turn(name)
                task = None
                if learn and turn.role == USER:
                    queue = together.space(*space, LEARNING, about=about).tasks
                    task = await _add_task(queue, {"turn": name, "scopes": dict(scopes)}, slot)
                stored.append(StoredTurn(name, task))
            for step in along:
                await turns._apply(step)
            if basis is not None and stored:
                # The text stays in the fact alone, so that deleting the conversation removes it.
                event, talk = {"turn": stored[0].id}, scopes.get("session", "")
                place.stream(ANSWERS).publish(event, kind=ANSWER, key=talk, basis=basis)
        return stored
    return []


def _fields_of(
    turn: Message, said: Mapping[str, Any], now_us: int, origins: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the fields of a turn's fact: its own, and the others of ``said``."""
    source = USER_TURN if turn.role == USER else ASSISTANT_TURN
    fields = {**said, **dated(turn.at_us, now_us), "text": turn.text, "source": source}
    own = {OFFSET: turn.offset_minutes, ORIGINS: origins}
    labels = {name: one for name, one in said.get("metadata", {}).items() if name != ORIGINS}
    labels |= {name: one for name, one in own.items() if one}
    return fields | {"metadata": labels} if labels or "metadata" in said else fields


async def _add_task(queue: Tasks[Any], value: Any, slot: FreeSlot | None) -> Task:
    if slot is None:
        return await queue.add(value, **TURN_ATTEMPTS)
    return await slot.add_task(queue, value)


def turn_id(facts: Facts, key: str) -> str:
    """Return the id of the turn that has a key in a conversation."""
    return CheckedStatement({}, facts.scopes).identities(key)[0]


async def was_stored(facts: Facts, key: str) -> bool:
    """Return whether a marker or the history shows that a conversation has had a turn or fact."""
    name = turn_id(facts, key)
    if await markers_of(facts, name):
        return True
    if await facts._backend._surely_never_had(facts._space, facts.scopes, name):
        return False
    try:
        await facts.history(name, limit=1)
    except UnknownName:
        return False
    return True
