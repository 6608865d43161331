"""``Conversation``: begins the turns of one user, and reads and writes outside a turn.

``before``, ``after`` and ``call_tool`` are a ``Turn`` whose caller keeps no object, so the
conversation has to find it again: see ``_open_turn``.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import ContextVar
from functools import partial
from typing import Any, Protocol

from crdtmem.agent.course import Course
from crdtmem.agent.layout import Look
from crdtmem.agent.memories import Memories
from crdtmem.agent.memory_tools import ToolSpec
from crdtmem.agent.message_content import as_list
from crdtmem.agent.message_lists import TURN_GOES_ON, said_in, unanswered, without_blocked
from crdtmem.agent.message_store import MessageStore
from crdtmem.agent.open_turns import OpenTurn, is_in_tool
from crdtmem.agent.participant import AgentParts, Participant
from crdtmem.agent.thinking import thinking_in_turn
from crdtmem.agent.turn import Turn
from crdtmem.agent.user_tools import FACT, NO_USER, UserTools
from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.messages import ASSISTANT, USER, Message, questions_in
from crdtmem.api.session import Session
from crdtmem.common.html_tables import Results
from crdtmem.errors import InvalidValue
from crdtmem.learning.forgetting import forget
from crdtmem.learning.remembering import places_stating, remember
from crdtmem.synchronous.reach import sync_method

_last_begun: ContextVar[tuple[object, OpenTurn | None]] = ContextVar(
    "crdtmem_last_begun", default=(None, None)
)
"""The turn of the last ``before`` in this thread or task, with the identity of its conversation."""


class HasParts(Protocol):
    """An ``AgentMemory``, as its conversations see it."""

    parts: AgentParts


class Conversation:
    """One conversation of a user: see ``AgentMemory.of``.

    Each method blocks, and has a twin for event loops whose name begins with ``a``. A message is a
    text, a pair of role and content, or a dict or object with ``role``, ``content`` and perhaps
    ``id``. A message with an id is stored once, however often it is passed. If it was deleted, then
    ``before`` and ``store`` leave it deleted, as long as the history has it. A message with
    ``created_at`` or ``timestamp`` keeps that time, and is not stored if its user was erased since.

    In a named conversation, a user's message with a known id and another text deletes the earlier
    text with its facts and answers, if it is evidently an edit. Otherwise the earlier text only
    leaves prompts: see ``docs/learning.md#edits-and-regenerations``. A message is stored whole or
    not at all; above 1,000,000 characters it raises ``LimitExceeded``.
    """

    def __init__(self, memory: HasParts, scopes: dict[str, str], author: str = "") -> None:
        self._speaker = Participant(memory.parts, scopes, author)
        self._turns = self._speaker.turns
        self._identity = object()
        self._begun: OpenTurn | None = None

    @property
    def user(self) -> str:
        """The user; empty for the work of a team."""
        return self._speaker.user

    def turn(
        self,
        messages: Iterable[Any] | str,
        *,
        is_users: bool | None = None,
        resumes: bool = False,
        replaces: Iterable[str] = (),
    ) -> Turn:
        """Return the turn that answers some messages. The user's messages at their end are pending.

        ``is_users=False`` says that a model has written the request, as for a sub-agent. That turn
        gets memories, but stores no message. It is the default within ``Turn.running_tool``.

        With ``resumes``, or if the messages end with the result of a tool, the user's last message
        is not new. The turn goes on with its first context, which another process finds if the
        message was stored or the turn was paused. Otherwise any erasure of the user applies.

        ``replaces`` has the ids of messages that the user has taken back, as by a rewind. The
        turn's prompts omit them, and it withdraws them unless it is rejected or abandoned.
        """
        is_users = not is_in_tool() if is_users is None else is_users
        course = self._course_of(messages, [TURN_GOES_ON] if resumes else [], is_users=is_users)
        course.rewound = as_list(replaces)
        turn = Turn(self._speaker, course)
        # A message that is sent again is judged again. One that only stays in the history is not.
        asked = unanswered(course.said)
        earlier = [one for one in asked[:-1] if not self._turns.is_rejected(one)]
        turn.pending = [*earlier, *asked[-1:]]
        if asked:
            course.writes.state = "tentative"  # Also without a user, for the team's tools.
        return turn

    def _course_of(
        self, messages: Iterable[Any] | str, ending: list[Message], *, is_users: bool
    ) -> Course:
        given = as_list(messages)
        said = [*said_in(given), *ending]
        opened = self._turns.continued(said, self._own_turn())
        course = Course(said, opened, is_users, calls=self._turns.calls_of(opened))
        course.thinking, course.may_be_retry = thinking_in_turn(given), self._may_be_retry(said)
        return course

    def _may_be_retry(self, said: list[Message]) -> bool:
        """Return false if the history or this process shows that the user has repeated a text."""
        asked = [one.text for one in questions_in(said)]
        if not asked or not self._speaker.conversation or asked[-2:-1] == asked[-1:]:
            return False
        last = self._turns.latest()
        return not (last and last.is_begun_by(asked[-1]) and self._turns.is_answered(last.number))

    def _own_turn(self) -> OpenTurn | None:
        """Return the turn whose tool is the caller, or the unanswered turn of our last ``before``.

        Threads and tasks that share this object each get the turn of their own ``before``.
        """
        if (running := self._turns.of_running_tool()) is not None:
            return running
        identity, begun = _last_begun.get()
        begun = begun if identity is self._identity else self._begun
        return None if begun is None or self._turns.is_answered(begun.number) else begun

    def _open_turn(self) -> OpenTurn | None:
        """Return the turn of a call that names none: our own, or the conversation's latest."""
        return self._own_turn() or self._turns.latest()

    def _current(self) -> Turn:
        return Turn(self._speaker, Course([], self._open_turn()))

    async def abefore(self, messages: Iterable[Any] | str, *, store: bool = True) -> Memories:
        """Return the memories for a model's call, and store the user's messages that end the list.

        Call it before each call of the model: after the result of a tool it stores nothing. The
        question is the user's last message. Turns that are among the messages are not recalled.

        After the result of a tool the memories are those of the turn's first call: see
        ``Turn.recall``. If the list ends with the conversation's last message, by its id, the
        stored answer is being regenerated: it is deleted, but may be stored again. ``withdrawn`` of
        the result names all that was deleted. A message without an id is taken for a retry if the
        last stored turn has its text, has no answer, and is under ten minutes old.
        """
        course = self._course_of(messages, [], is_users=store)
        course.is_accepted = store
        try:
            return await Turn(self._speaker, course).arecall()
        finally:
            self._begun = course.opened
            _last_begun.set((self._identity, course.opened))

    async def aafter(self, answer: Any, memories: Memories | None = None) -> None:
        """Store the model's answer, a text or a message, with the ``memories`` that it was given.

        ``crdtmem audit CONVERSATION`` then shows what the agent knew. An answer without text, such
        as the call of a tool, is not stored. Nor is it if the user was erased during the turn, or
        if it confirms a request to forget. A provider's response that tells of a block deletes the
        message that ``before`` has stored.
        """
        turn = self._current()
        if memories is not None:
            recalled = {self._speaker.agent: memories}
            turn = Turn(self._speaker, Course([], OpenTurn.of(memories), memories=recalled))
        await turn.afinish(answer)

    async def astore(self, messages: Iterable[Any]) -> None:
        """Store all messages of the user and of the assistant, such as those of an earlier talk.

        A whole conversation can be passed after each turn. Messages without ids are matched by
        their overlap with the stored ones; in doubt they are new.

        A message's time is read from ``created_at``, ``timestamp``, ``createdAt``, ``create_time``
        or ``created``, in the message or in its ``metadata``, ``additional_kwargs`` or
        ``response_metadata``. It is a ``datetime`` (local time if naive), ISO 8601 text (UTC
        without a zone), or Unix time in seconds, milliseconds, microseconds or nanoseconds. Other
        values, and times before March 1973 or in the future, are replaced by the current time.

        Edited messages replace their turns: see ``docs/learning.md#edits-and-regenerations``.
        Memories that ``added_to`` put into a message are not stored.

        A message over 4,000 characters is split into several turns and stored atomically. More than
        1,000,000 characters, after filtering, raise ``LimitExceeded``.
        """
        said = [one for one in said_in(without_blocked(messages)) if one.role in (USER, ASSISTANT)]
        await MessageStore(self._speaker).store_transcript(said, self._open_turn())

    async def awithdraw(self, message_ids: Iterable[str]) -> None:
        """Delete some messages of the user with their facts and answers, as after a rewind."""
        speaker = self._speaker
        if speaker.user and (ids := as_list(message_ids)):
            with speaker.parts.link.unless_read_only():
                await speaker.ask(
                    partial(MessageStore(speaker).withdraw, ids=ids), None, Look.FRESH
                )

    async def afind(self, question: str) -> list[Fact]:
        """Return the facts and turns that the tool ``recall`` would list, the best first."""
        speaker = self._speaker
        if not (speaker.user and question.strip()):
            return []
        found: list[Fact] = await speaker.ask(
            partial(UserTools(speaker, None).find, question=question), [], Look.FRESH
        )
        return Results(found)

    async def aremember(self, text: str, *, kind: str | None = None) -> None:
        """Store a fact, as the tool ``remember`` does. Raises ``InvalidValue`` without a text.

        ``kind="always"`` marks it for every prompt, ``"wish"`` as a preference, and ``""`` unmarks
        it. If the user has a fact with this text, also a learned one, that fact gets the mark too.
        Raises ``ConditionFailed`` if that fact or its mark has higher trust.

        A new fact belongs to this conversation, and is deleted with it. Each conversation that
        remembers a sentence has its own copy, and prompts show one of them.
        """
        speaker = self._speaker
        if not speaker.user:
            raise InvalidValue(NO_USER, hint="name a user, or share a finding with the team")
        kept = await speaker.filtered(FACT, text)
        if text and not kept:
            return
        write = partial(remember, text=kept, kind=kind, conversation=speaker.conversation)
        marked = "" if kind is None else kept

        async def store(session: Session) -> None:
            for facts in await places_stating(speaker.all_facts(session), marked):
                await speaker.change_facts(session, write, facts._space)

        await speaker.ask(store, None, Look.FRESH)

    async def aforget(self, memory_id: str) -> None:
        """Delete a memory of the user as the tool ``forget`` does, if there is one with this id.

        Where the tool would ask which fact of a message is meant, all of them are deleted.
        """
        speaker = self._speaker

        async def delete(facts: Facts) -> None:
            fact = await facts.get(memory_id.strip())
            if fact is not None and (await forget(facts, fact)).choices:
                await facts.delete(fact.id)

        if speaker.user and isinstance(memory_id, str) and memory_id.strip():
            await speaker.ask(
                lambda session: speaker.change_facts(session, delete, *speaker.places),
                None,
                Look.FRESH,
            )

    async def ashare(
        self, text: str, *, topic: str = "", evidence: Iterable[str] = (), ttl_ms: int | None = None
    ) -> str | None:
        """Share a finding with the team; return its fact's id, or ``None`` if it was not stored.

        It replaces this agent's findings on the ``topic`` that this conversation has shared or was
        shown, and stands beside all others. Raises ``InvalidValue`` in a user's turn, unless
        ``from_users`` is set.
        """
        return await self._current()._member.share(text, topic, evidence, ttl_ms) or None

    async def anote_tool_result(self, tool: str, arguments: object, result: object) -> None:
        """Share a tool's result as a finding of low trust, if the team's ``learn_from`` has it."""
        await self._current().anote_tool_result(tool, arguments, result)

    async def asettle(self, text: str, *, topic: str) -> bool:
        """Let a text replace the contested findings of a topic; return whether all now agree.

        A finding that has arrived since this agent's prompt stays. Raises ``InvalidValue`` unless
        the agent is among the ``settlers``, and ``ConditionFailed`` if the topic is not contested.
        """
        return bool(await self._current()._member.settle(topic, text))

    async def ahandover(self) -> str:
        """Return a token for a message or task: ``before`` waits for all that is known here."""
        return await self._current()._member.handover()

    async def acall_tool(self, name: str, argument: object) -> str:
        """Carry out a tool with its first argument or a dict of all; return text for the model.

        The call is part of the turn of this object's last ``before``, or else of the conversation's
        latest turn. So if turns may overlap, keep the object, or use ``turn``.
        """
        return await self._current().acall_tool(name, argument)

    before = sync_method(abefore)
    """Do the same as ``abefore``, and block."""
    after = sync_method(aafter)
    """Do the same as ``aafter``, and block."""
    store = sync_method(astore)
    """Do the same as ``astore``, and block."""
    withdraw = sync_method(awithdraw)
    """Do the same as ``awithdraw``, and block."""
    forget = sync_method(aforget)
    """Do the same as ``aforget``, and block."""
    find = sync_method(afind)
    """Do the same as ``afind``, and block."""
    remember = sync_method(aremember)
    """Do the same as ``aremember``, and block."""
    call_tool = sync_method(acall_tool)
    """Do the same as ``acall_tool``, and block."""
    share = sync_method(ashare)
    """Do the same as ``ashare``, and block."""
    note_tool_result = sync_method(anote_tool_result)
    """Do the same as ``anote_tool_result``, and block."""
    settle = sync_method(asettle)
    """Do the same as ``asettle``, and block."""
    handover = sync_method(ahandover)
    """Do the same as ``ahandover``, and block."""

    @property
    def tool_specs(self) -> dict[str, ToolSpec]:
        """The description and JSON Schema of each tool that works in this conversation, by name."""
        return self._current().tool_specs

    @property
    def tools(self) -> list[dict[str, Any]]:
        """The tools in the form of OpenAI's chat completions; ``call_tool`` runs them."""
        return self._current().tools
