"""``MessageStore``: writes the messages of one conversation, and applies their edits.

Invariants: only what the user and the assistant say is stored, so no system prompt, no output of a
tool and no recalled memory. A message with an id is stored once. The caller passes a session that
is fenced by its turn, so a turn that began before its user's erasure stores nothing after it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any

from crdtmem.agent.open_turns import OpenTurn, mark_of
from crdtmem.agent.participant import Participant
from crdtmem.api.facts.messages import ASSISTANT, USER, Message
from crdtmem.api.facts.turn_step import Step
from crdtmem.api.session import Session
from crdtmem.api.shards.tenants import concerning
from crdtmem.crdt.turns import ASKED, MESSAGE
from crdtmem.learning.dated_writes import unless_erased
from crdtmem.learning.edits import Edits, identified, is_held, may_return
from crdtmem.learning.forget_requests import ForgetRequests, is_request
from crdtmem.learning.message_steps import MessageSteps
from crdtmem.learning.own_turns import FreeSlot
from crdtmem.learning.turns import StoredTurn, parts_of, store_turns, turn_id


class MessageStore:
    """Stores messages as turns. All messages have passed ``Participant.storable``.

    With ``asked``, the id of a turn's message or an empty text, answers name their question.
    """

    def __init__(self, speaker: Participant, asked: str | None = None) -> None:
        self.asked = asked
        """The id of the last turn of the user that was passed."""
        self._speaker = speaker
        self._scopes = speaker.scopes
        self._turns = speaker.parts.turns

    async def begin_turn(self, session: Session, said: Sequence[Message]) -> OpenTurn:
        """Let the last message of the user begin a turn at the present context."""
        with concerning(self._speaker.spaces):
            context = await session._backend.joined()
        return self._turns.begin(self._scopes, said, context)

    async def store(
        self,
        session: Session,
        said: Iterable[Message],
        basis: Any = None,
        mark: str = "",
        question: Message | None = None,
    ) -> None:
        """Store messages. An answer gets the ``basis``, and the ``mark`` of its ``question``."""
        facts, is_erased = self._speaker.own_facts(session), False
        for message in said:
            is_users = message.role == USER
            is_deleted = is_erased or (mark and self._turns.is_deleted(self._scopes, mark))
            if is_deleted and not is_users:
                continue  # The answer to a deleted message would bring its matter back.
            store = partial(
                self.store_message, session, message, mark_of([message]) if is_users else mark,
                basis=None if is_users else basis,
            )  # fmt: skip
            steps = MessageSteps(self._speaker.space, Step(self._scopes))
            await store(steps)
            is_erased = is_users and steps.is_erased
            if steps.outcome is not None and not steps.outcome.is_new:
                if is_users:
                    again = self._turns.take_edit(self._scopes, message)
                    is_gone = not (again or await is_held(facts, message))
                    self._turns.note_deleted(self._scopes, mark_of([message]), is_gone)
                else:
                    again = await may_return(facts, message, question)
                await store(None, again=again)

    async def store_message(
        self,
        session: Session,
        message: Message,
        mark: str,
        steps: MessageSteps | None,
        **options: Any,
    ) -> None:
        """Store a message, unless its user was erased after the turn began or after its time.

        With ``steps`` only a new message is stored, by one request.
        """
        speaker, agent = self._speaker, self._speaker.parts
        message = speaker.in_zone(message, session._backend.now_us())
        if not (parts := [*parts_of(message, session._backend.draw_number())]):
            return
        metadata = {MESSAGE: mark} if mark and speaker.conversation else {}
        if message.role == USER and self.asked is not None:
            self.asked = turn_id(speaker.own_facts(session), parts[-1][0])
        elif self.asked:
            metadata[ASKED] = self.asked
        if metadata:
            options["metadata"] = metadata
        options |= {"learn": agent.options.learns, "note_turn": agent.work.note_turn}
        write = partial(store_turns, space=speaker.space, scopes=self._scopes)
        store = partial(steps.store if steps else write, parts=parts, **options)
        # Undoing an agent must leave the user's own words.
        author = agent.author if message.role == USER else speaker.author

        async def store_for(slot: FreeSlot | None) -> list[StoredTurn]:
            attempt = partial(author.write, call=partial(store, slot=slot))
            stored = await unless_erased(session, message.at_us, attempt)
            if stored is None and steps and message.role == USER and message.at_us is not None:
                steps.note_erased()
            return stored or []

        if message.role == USER and len(parts) == 1:
            stored = await agent.work.store(session, speaker.space, speaker.user, store_for)
        else:
            stored = await store_for(None)
        if stored and message.role == USER:
            self._turns.take_edit(self._scopes, message)
            self._turns.note_deleted(self._scopes, mark, False)
        for task in [one.task for one in stored if one.task is not None]:
            agent.tasks.append((speaker.space, task.id))

    async def store_transcript(self, said: list[Message], turn: OpenTurn | None) -> None:
        """Store a whole conversation, of which some messages may be those of a running ``turn``."""
        speaker = self._speaker
        own, number = (range(0), -1) if turn is None else (turn.span_in(said), turn.number)
        running = range(0) if self._turns.is_answered(number) else own
        said = speaker.storable(said)

        async def prepare(session: Session) -> list[Message]:
            writer = speaker.fenced(session, turn.began if turn else None)
            kept = await self.without_requests(writer, said, number, running)
            if identified(kept):
                await self._edit(session, kept, Edits.apply_transcript)
            return kept

        async def store(index: int, session: Session) -> None:
            nonlocal turn
            if turn is None or index == own.stop:
                turn = await self.begin_turn(session, ())
            if await is_held(speaker.own_facts(session), said[index]):
                self._turns.note_deleted(self._scopes, mark_of([said[index]]), False)
            else:
                writer = speaker.fenced(session, turn.began)
                asked = next((one for one in said[index::-1] if one.role == USER and one.id), None)
                await self.store(writer, [said[index]], None, mark_of(said[:index]), asked)

        said = await speaker.ask(prepare, said) if said else said
        for index in range(len(said)):
            await speaker.ask(partial(store, index), None)
        if any(one.role == ASSISTANT for one in said[own.start : own.stop]):
            self._turns.note_answer(number)

    async def without_requests(
        self, session: Session, said: Sequence[Message], number: int, own: range
    ) -> list[Message]:
        """Return messages without requests to forget; ``own`` are those of the turn ``number``."""
        matters, _, asked_in = self._turns.forgetting(self._scopes, number)
        asked = [said[at].text for at in own if said[at].role == USER] if matters else []
        if any(is_request(text, matters, has_begun_turn=True) for text in asked):
            self._turns.note_request(self._scopes, number)
        return await self._speaker.parts.author.write(
            session,
            lambda writer: ForgetRequests(writer, self._speaker.space, self._scopes).screened(
                said, matters, own, follows_request=asked_in == number and 0 in own
            ),
        )

    async def make_room(
        self, session: Session, said: Sequence[Message], resent: Sequence[Message]
    ) -> list[str]:
        """Make room for messages with known ids; return the ids of the deleted memories."""
        if not resent:
            return []
        spoken = self._speaker.as_stored([one for one in said if one.role in (USER, ASSISTANT)])
        edits = await self._edit(session, spoken, lambda edits: edits.resend(resent))
        for message in edits.edited:
            if message.text:
                self._turns.note_edit(self._scopes, message)
        return [one.id for one in edits.deleted]

    async def withdraw(self, session: Session, ids: Iterable[str]) -> None:
        """Delete some messages of the user with their facts and answers."""
        emptied = [Message(USER, "", name) for name in ids]
        await self._edit(session, (), partial(Edits.rewind, questions=emptied))

    async def _edit(
        self, session: Session, said: Sequence[Message], apply: Callable[[Edits], Awaitable[None]]
    ) -> Edits:
        async def write(writer: Session) -> Edits:
            await apply(edits := Edits(self._speaker.own_facts(writer), said))
            return edits

        return await self._speaker.parts.author.write(session, write)
