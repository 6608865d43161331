"""``Conversation``: recalls before a model's call, and stores the turns of one user.

Invariants: the user is an argument of the program, never of a tool. Only what the user and the
assistant say is stored: no system prompt, no output of a tool, and so no recalled memory. No call
of the agent waits for the extractor. A turn that began before its user's erasure stores nothing
after it. The findings of a team are the work of ``team_member``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from itertools import takewhile
from typing import Any, Final, Protocol, TypeVar

from crdtmem.agent import memory_tools
from crdtmem.agent.layout import Layout
from crdtmem.agent.memories import HEADING, SYSTEM_ROLES, Memories, Place, without_memories
from crdtmem.agent.memory_tools import FILTERED, TOOLS, UNREACHED, ToolSpec, user_tool_specs
from crdtmem.agent.open_turns import (
    OpenTurn,
    OpenTurns,
    earliest,
    enclosing_turn,
    mark_of,
    part_of_turn,
)
from crdtmem.agent.team_member import TeamMember
from crdtmem.agent.team_state import TeamState, no_team
from crdtmem.agent.team_tools import TEAM_TOOLS
from crdtmem.api.facts import Assembled, Fact, Facts
from crdtmem.api.facts.messages import ASSISTANT, USER, Message, message_of
from crdtmem.api.facts.prompts.dialogue import as_question
from crdtmem.api.facts.reranking import Reranker
from crdtmem.api.facts.turn_step import PromptRequest, Step
from crdtmem.api.session import Session
from crdtmem.api.shards.tenants import concerning
from crdtmem.client.client import Client
from crdtmem.common.html_tables import Results
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.subjects import is_refused_as_erased
from crdtmem.crdt.turns import MESSAGE, SPEAKERS, USER_TURN
from crdtmem.crdt.user_groups import group_of
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import (
    ConditionFailed,
    InvalidValue,
)
from crdtmem.learning.authors import PreferredAuthor
from crdtmem.learning.dated_writes import unless_erased
from crdtmem.learning.edits import Edits, identified, may_return
from crdtmem.learning.forget_requests import ForgetRequests, is_request
from crdtmem.learning.forgetting import Forgotten, forget
from crdtmem.learning.matters import Matter, without_request
from crdtmem.learning.message_steps import MessageSteps
from crdtmem.learning.remembering import remember
from crdtmem.learning.steps import prompt_unless_kept, statements_of
from crdtmem.learning.turns import check_length, parts_of, store_turns
from crdtmem.synchronous.reach import sync_method
from crdtmem.teams.handover import without_tokens

T = TypeVar("T")


_FACT: Final = "fact"
"""The role with which ``store_filter`` gets the text of ``remember``."""

_NO_USER: Final = "this conversation has no user"

TURN_GOES_ON: Final = Message("tool", "")
"""Ends the messages of an adapter that repeats the user's question for a later call of a turn."""


class _Owner(Protocol):
    """The options and the state that an ``AgentMemory`` shares with its conversations."""

    _space: SpaceName
    _groups: list[SpaceName]
    _author: PreferredAuthor
    _default_agent: str
    _team: TeamState | None
    _learns: bool
    _layout: Layout
    _budget_tokens: int
    _rerank: Reranker | None
    _place: Place | None
    _store_filter: Callable[[str, str], str | None] | None
    _turns: OpenTurns
    _tasks: deque[tuple[SpaceName, str]]

    async def _ask(self, call: Callable[[Session], Awaitable[T]], instead: T, user: str) -> T: ...

    def _warn_of_left_out(self, count: int) -> None: ...


class Conversation:
    """One conversation of a user: see ``AgentMemory.of``.

    Each method blocks, and has a twin for event loops whose name begins with ``a``. A message is a
    text, a pair of role and content, or a dict or object with ``role``, ``content`` and perhaps
    ``id``. A message with an id is stored once, however often it is passed. If it was deleted, then
    ``before`` and ``store`` leave it deleted, as long as the history has it. A message with
    ``created_at`` or ``timestamp`` keeps that time, and is not stored if its user was erased since.

    In a named conversation, a user's message with a known id and another text deletes the earlier
    text with its facts and answers, if it is evidently an edit: see the manual. Otherwise the
    earlier text only leaves prompts. A message is stored whole or not at all; above 1,000,000
    characters it raises ``LimitExceeded``.
    """

    def __init__(self, memory: _Owner, scopes: dict[str, str], author: str = "") -> None:
        self._memory = memory
        self._space = group_of(memory._space, scopes["user"]) if memory._groups else memory._space
        self._scopes = scopes
        self._name = scopes.get("session", "")
        self._user = scopes["user"]
        self._author = PreferredAuthor(author) if author else memory._author
        self._spaces = [self._space] if self._user else []
        self._member: TeamMember | None = None
        if memory._team is not None:
            self._spaces.append(memory._team.team.space)
            self._member = TeamMember(memory._team, self, author or memory._default_agent)

    async def _ask(self, call: Callable[[Session], Awaitable[T]], instead: T) -> T:
        return await self._memory._ask(call, instead, self._scopes["user"])

    def _facts(self, session: Session) -> Facts:
        return session.space(*self._space).facts.of(
            user=self._scopes["user"], agent=self._scopes.get("agent")
        )

    def _own_facts(self, session: Session) -> Facts:
        return session.space(*self._space).facts.of(**self._scopes)

    def _filtered(self, role: str, text: str) -> str:
        """Return a text as the program's ``store_filter`` leaves it; empty to store nothing."""
        keep = self._memory._store_filter
        kept = keep(role, text) if keep and text else text
        if keep and not isinstance(kept, str | None):
            raise InvalidValue(
                f"store_filter has returned a {type(kept).__name__}",
                hint="pass a plain function that returns the text to store, or None",
            )
        return kept or ""

    def _as_stored(self, said: Iterable[Message]) -> list[Message]:
        if self._member is not None:
            said = [one._replace(text=without_tokens(one.text)) for one in said]
        return [one._replace(text=self._filtered(one.role, one.text)) for one in said]

    def _storable(self, said: Iterable[Message]) -> list[Message]:
        kept = self._as_stored(said) if self._user else []
        for message in kept:
            check_length(message)
        return kept

    def _searchable(self, said: Sequence[Message]) -> list[Message]:
        """Return the messages that a node may get: only the question bypasses ``store_filter``."""
        if self._member is not None:
            said = [one._replace(text=without_tokens(one.text)) for one in said]
        sent = [*said]
        if self._memory._store_filter is None:
            return sent
        asked = [at for at, one in enumerate(said) if one.role == USER and one.text.strip()]
        for at, one in enumerate(said):
            text = self._filtered(one.role, one.text) if one.role in (USER, ASSISTANT) else ""
            if text != one.text:
                sent[at] = one._replace(text=as_question(one.text) if at in asked[-1:] else text)
        return sent

    async def abefore(self, messages: Iterable[Any] | str, *, store: bool = True) -> Memories:
        """Return the memories for a model's call, and store the user's messages that end the list.

        Call it before each call of the model: after the result of a tool it stores nothing. The
        question is the user's last message. Turns that are among the messages are not recalled.

        After the result of a tool the memories are those of the turn's first call, unless one of
        them has been deleted or rewritten since. If the list ends with the conversation's last
        message, by its id, the stored answer is being regenerated: it is deleted, but may be stored
        again. ``withdrawn`` of the result names all that was deleted.

        Each process caches the memories of its 256 most recent turns. A turn that continues in
        another process gets a new selection.
        """
        return await self._before(_said(messages), is_users=store, store=store)

    async def _recall_for_run(self, messages: Iterable[Any], *, is_users: bool) -> Memories:
        """Do as ``abefore``, for an adapter that leaves the storing to ``_store_outcome``."""
        return await self._before(_said(messages), is_users=is_users, store=False)

    async def _before(self, said: list[Message], *, is_users: bool, store: bool) -> Memories:
        asked = self._storable(unanswered(said)) if is_users else []
        new, ids = asked if store else [], {one.id for one in identified(said)}
        sent, turns, going_on = self._searchable(said), self._memory._turns, [*said, TURN_GOES_ON]
        latest, earlier = turns.latest(self._scopes), turns.continued(self._scopes, going_on)
        known = Context() if latest is None else latest.began

        async def recall_and_store(session: Session) -> Memories:
            nonlocal known
            if not self._user:
                return Memories(place=self._memory._place)
            if isinstance(session._backend, Client):
                known = session._backend.seen
            resent = [one for one in asked if one.id in ids]
            return await self._recall_and_store(session, said, sent, resent, new)

        call: Callable[[Session], Awaitable[Memories]] = recall_and_store
        unreached = Memories()
        if self._member is not None:
            call = partial(self._member.beside, said=said, sent=sent, recall=recall_and_store)
            has_token = any(one.text != without_tokens(one.text) for one in said)
            unreached = Memories(lacks_handover=has_token)
        try:
            memories = await self._ask(call, unreached)
        finally:
            turn = turns.continued(self._scopes, going_on)
            if self._user and turn is earlier and turns.continued(self._scopes, said) is None:
                # The memory has not answered. An older context lets no erasure of the turn pass.
                turn = turns.begin(self._scopes, said, known)
        if memories is unreached and turn is not None:
            return replace(memories, began=turn.began, _mark=turn.mark, _number=turn.number)
        return memories

    async def _recall_and_store(
        self,
        session: Session,
        said: list[Message],
        sent: list[Message],
        resent: list[Message],
        new: list[Message],
    ) -> Memories:
        """Do the work of ``before``: in one step, unless a message replaces or repeats a turn."""
        memory = self._memory
        turn = memory._turns.continued(self._scopes, said)
        # A step knows neither the context of the team's shard nor that of an enclosing turn.
        if turn is None and (self._member or enclosing_turn()[1] is not None or len(new) > 1):
            turn = await self._begin_turn(session, said)
        is_answered = bool(said) and said[-1].role == ASSISTANT
        kept = None if turn is None or is_answered else memory._turns.prompt_of(turn)
        wanted = self._prompt_request(sent, kept)
        writer = session if turn is None else self._made_from(session, turn.began)
        withdrawn: list[str] = []
        if len(new) > 1:
            withdrawn += await self._resend(session, said, resent)
            await self._store(writer, new[:-1])
            resent = []
        step = Step(self._scopes, None if memory._rerank else wanted, turn is None, resent or ())
        steps = MessageSteps(self._space, step)
        try:
            if new:
                await self._store_message(writer, new[-1], mark_of(new), steps)
            outcome = steps.outcome or await steps.take(session)
        finally:
            if steps.began is not None:
                turn = memory._turns.begin(self._scopes, said, steps.began)
        assert turn is not None
        if not outcome.is_new:
            withdrawn += await self._resend(session, said, resent)
            await self._store(self._made_from(session, turn.began), new[-1:])
        prompt = outcome.prompt
        if prompt is None and not outcome.is_kept:
            facts = session.space(*self._space).facts
            prompt = await prompt_unless_kept(facts, wanted, memory._rerank)
        memories = await self._memories(session, turn, prompt, kept)
        return replace(memories, withdrawn=tuple(withdrawn)) if withdrawn else memories

    def _prompt_request(self, said: Sequence[Message], kept: Assembled | None) -> PromptRequest:
        budget = self._memory._budget_tokens
        if (team := self._memory._team) is not None:
            budget -= team.shared_tokens
        scopes = {name: value for name, value in self._scopes.items() if name != "session"}
        shown = None if kept is None else statements_of([*kept.facts, *kept.quoted])
        return PromptRequest(scopes, said, self._name, budget, shown)

    async def _edit(
        self, session: Session, said: Sequence[Message], apply: Callable[[Edits], Awaitable[None]]
    ) -> Edits:
        async def write(writer: Session) -> Edits:
            await apply(edits := Edits(self._own_facts(writer), said))
            return edits

        return await self._memory._author.write(session, write)

    async def _resend(
        self, session: Session, said: Sequence[Message], resent: Sequence[Message]
    ) -> list[str]:
        """Make room for messages with known ids; return the ids of the deleted memories."""
        if not resent:
            return []
        spoken = self._as_stored([one for one in said if one.role in (USER, ASSISTANT)])
        edits = await self._edit(session, spoken, lambda edits: edits.resend(resent))
        for message in edits.edited:
            if message.text:
                self._memory._turns.note_edit(self._scopes, message)
        return [one.id for one in edits.deleted]

    async def _withdraw_messages(self, ids: Iterable[str]) -> None:
        """Delete some messages of the user with their facts and answers, for adapters."""
        if self._user and (emptied := [Message(USER, "", name) for name in ids]):
            rewind = partial(Edits.rewind, questions=emptied)
            await self._ask(partial(self._edit, said=(), apply=rewind), None)

    async def _begin_turn(self, session: Session, said: Sequence[Message]) -> OpenTurn:
        with concerning(self._spaces):
            context = await session._backend.joined()
        return self._memory._turns.begin(self._scopes, said, context)

    def _made_from(self, session: Session, began: Context) -> Session:
        return session.made_from(earliest(self._scopes["user"], began))

    def _during(self, turn: Memories | Iterable[Any] | None) -> AbstractContextManager[None]:
        """Return a block that is part of the turn of some memories or messages, for adapters."""
        found: Memories | OpenTurn | None
        if isinstance(turn, Memories | None):
            found = turn
        else:
            found = self._memory._turns.continued(self._scopes, [*_said(turn), TURN_GOES_ON])
        return part_of_turn(self._scopes["user"], None if found is None else found.began)

    def _in_turn(self, session: Session, memories: Memories | None = None) -> Session:
        """Return the session for the turn of some memories, or else for the latest turn."""
        turn = memories or self._memory._turns.latest(self._scopes)
        return (
            session if turn is None or turn.began is None else self._made_from(session, turn.began)
        )

    async def _memories(
        self, session: Session, turn: OpenTurn, built: Assembled | None, kept: Assembled | None
    ) -> Memories:
        """Return the memories with a prompt that was just built, or else with the kept one."""
        memory, prompt = self._memory, kept
        if built is not None:
            prompt = replace(built, context=built.context or turn.began)
            memory._warn_of_left_out(prompt.standing_left_out)
            if not prompt.text:
                await memory._layout.check_empty_prompt(self._facts(session))
        assert prompt is not None
        memory._turns.keep_prompt(turn, prompt)
        text = prompt.text and f"{HEADING}\n{prompt.text}"
        return Memories(text, prompt, turn.began, memory._place, turn.mark, _number=turn.number)

    async def _store(
        self,
        session: Session,
        said: Iterable[Message],
        basis: Any = None,
        mark: str = "",
        question: Message | None = None,
    ) -> None:
        """Store messages. An answer gets the ``basis``, and the ``mark`` of its ``question``."""
        for message in said:
            is_users = message.role == USER
            if not is_users and mark and self._memory._turns.is_deleted(self._scopes, mark):
                continue  # The answer to a deleted message would bring its matter back.
            store = partial(
                self._store_message, session, message, mark_of([message]) if is_users else mark,
                basis=None if is_users else basis,
            )  # fmt: skip
            steps = MessageSteps(self._space, Step(self._scopes))
            await store(steps)
            if steps.outcome is not None and not steps.outcome.is_new:
                if is_users:
                    again = self._memory._turns.take_edit(self._scopes, message)
                    is_gone = not (again or await self._is_held(session, message))
                    self._memory._turns.note_deleted(self._scopes, mark_of([message]), is_gone)
                else:
                    again = await may_return(self._own_facts(session), message, question)
                await store(None, again=again)

    async def _store_message(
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
        if not (parts := [*parts_of(message, session._backend.draw_number())]):
            return
        if mark and self._name:
            options["metadata"] = {MESSAGE: mark}
        memory = self._memory
        write = partial(store_turns, space=self._space, scopes=self._scopes)
        store = partial(
            steps.store if steps else write, parts=parts, learn=memory._learns, **options
        )
        # Undoing an agent must leave the user's own words.
        author = memory._author if message.role == USER else self._author
        stored = await unless_erased(
            session, message.at_us, lambda writer: author.write(writer, store)
        )
        if stored and message.role == USER:
            memory._turns.take_edit(self._scopes, message)
            memory._turns.note_deleted(self._scopes, mark, False)
        for task in [one.task for one in stored or () if one.task is not None]:
            memory._tasks.append((self._space, task.id))

    async def aafter(self, answer: Any, memories: Memories | None = None) -> None:
        """Store the model's answer, a text or a message, with the ``memories`` that it was given.

        ``crdtmem audit CONVERSATION`` then shows what the agent knew. An answer without text, such
        as the call of a tool, is not stored. Nor is it if the user was erased during the turn, or
        if it confirms a request to forget.
        """
        await self._store_outcome((), answer, memories)

    async def _store_outcome(
        self, questions: Iterable[Message], answer: Any, memories: Memories | None
    ) -> None:
        """Store the messages that have passed a run's guards, as part of the memories' turn."""
        said = self._storable([*questions, message_of(answer)._replace(role=ASSISTANT)])
        turns = self._memory._turns
        number = turns.latest_number(self._scopes) if memories is None else memories._number

        async def store(session: Session) -> None:
            if memories is None:
                latest = self._memory._turns.latest(self._scopes)
                basis, mark = None, latest.mark if latest else ""
            else:
                basis, mark = memories.prompt, memories._mark
            writer, kept = self._in_turn(session, memories), said
            if turns.forgetting(self._scopes, number).matters:
                kept = await self._without_requests(writer, said, number, range(len(said)))
            await self._store(writer, kept, basis, mark)
            if said[-1].text.strip():
                turns.note_answer(number)

        if any(one.text.strip() for one in said):
            await self._ask(store, None)
        if self._member is not None and (text := message_of(answer).text).strip():
            kept = "" if self._user else self._filtered(ASSISTANT, text)
            await self._member.note_answer(kept, memories)

    async def astore(self, messages: Iterable[Any]) -> None:
        """Store all messages of the user and of the assistant, such as those of an earlier talk.

        If the messages have ids, a whole conversation can be passed after each turn.

        A message's time is read from ``created_at``, ``timestamp``, ``createdAt``, ``create_time``
        or ``created``, in the message or in its ``metadata``, ``additional_kwargs`` or
        ``response_metadata``. It is a ``datetime`` (local time if naive), ISO 8601 text (UTC
        without a zone), or Unix time in seconds, milliseconds, microseconds or nanoseconds. Other
        values, and times before March 1973 or in the future, are replaced by the current time.

        An edit leaves later turns, turns that have not reached this region, and facts from
        ``remember`` in place. Passing the old text again does not revert the edit. Memories that
        ``added_to`` put into a message are not stored.

        A message over 4,000 characters is split into several turns and stored atomically. More than
        1,000,000 characters, after filtering, raise ``LimitExceeded``.
        """
        said = [one for one in _said(messages) if one.role in (USER, ASSISTANT)]
        turn = self._memory._turns.latest(self._scopes)
        own, number = (range(0), -1) if turn is None else (turn.span_in(said), turn.number)
        running = range(0) if self._memory._turns.is_answered(number) else own
        said = self._storable(said)

        async def prepare(session: Session) -> list[Message]:
            kept = await self._without_requests(self._in_turn(session), said, number, running)
            if identified(kept):
                await self._edit(session, kept, Edits.apply_transcript)
            return kept

        async def store(index: int, session: Session) -> None:
            nonlocal turn
            if turn is None or index == own.stop:
                turn = await self._begin_turn(session, ())
            if await self._is_held(session, said[index]):
                self._memory._turns.note_deleted(self._scopes, mark_of([said[index]]), False)
            else:
                writer = self._made_from(session, turn.began)
                asked = next((one for one in said[index::-1] if one.role == USER and one.id), None)
                await self._store(writer, [said[index]], None, mark_of(said[:index]), asked)

        said = await self._ask(prepare, said) if said else said
        for index in range(len(said)):
            await self._ask(partial(store, index), None)
        if any(one.role == ASSISTANT for one in said[own.start : own.stop]):
            self._memory._turns.note_answer(number)

    async def _without_requests(
        self, session: Session, said: Sequence[Message], number: int, own: range
    ) -> list[Message]:
        """Return messages without requests to forget; ``own`` are those of the turn ``number``."""
        matters, _, asked_in = self._memory._turns.forgetting(self._scopes, number)
        asked = [said[at].text for at in own if said[at].role == USER] if matters else []
        if any(is_request(text, matters, has_begun_turn=True) for text in asked):
            self._memory._turns.note_request(self._scopes, number)
        return await self._memory._author.write(
            session,
            lambda writer: ForgetRequests(writer, self._space, self._scopes).screened(
                said, matters, own, follows_request=asked_in == number and 0 in own
            ),
        )

    async def _is_held(self, session: Session, message: Message) -> bool:
        """Return whether a message is stored, which a read shows sooner than the history."""
        first = next(parts_of(message, 0), None)
        return bool(message.id and first and await self._own_facts(session).get(key=first[0]))

    async def afind(self, question: str) -> list[Fact]:
        """Return the facts and turns that the tool ``recall`` would list, the best first."""
        if not (self._user and question.strip()):
            return []
        found: list[Fact] = await self._ask(lambda session: self._find(session, question), [])
        return Results(found)

    async def aremember(self, text: str, *, kind: str | None = None) -> None:
        """Store a fact, as the tool ``remember`` does. Raises ``InvalidValue`` without a text.

        ``kind="always"`` marks it for every prompt, ``"wish"`` as a preference, and ``""`` unmarks
        it. If the user has a fact with this text, also a learned one, that fact gets the mark too.
        Raises ``ConditionFailed`` if that fact or its mark has higher trust.

        A new fact belongs to this conversation, and is deleted with it. If a second conversation
        remembers the same sentence, one fact of the user, with another id, takes its place.
        """
        if not self._user:
            raise InvalidValue(_NO_USER, hint="name a user, or share a finding with the team")
        kept = self._filtered(_FACT, text)
        if text and not kept:
            return
        write = partial(remember, text=kept, kind=kind, conversation=self._name)
        await self._ask(lambda session: self._write(session, write), "")

    def _in_team(self) -> TeamMember:
        if self._member is None:
            raise no_team()
        return self._member

    async def ashare(
        self, text: str, *, topic: str = "", evidence: Iterable[str] = (), ttl_ms: int | None = None
    ) -> str | None:
        """Share a finding with the team; return its fact's id, or ``None`` if it was not stored.

        It replaces this agent's earlier finding on the ``topic`` in this region, and contests any
        other text there. Raises ``InvalidValue`` in a user's turn, unless ``from_users`` is set.
        """
        return await self._in_team().share(text, topic, evidence, ttl_ms) or None

    async def anote_tool_result(self, tool: str, arguments: object, result: object) -> None:
        """Share a tool's result as a finding of low trust, if the team's ``learn_from`` has it."""
        if self._member is not None:
            await self._member.note_result(tool, arguments, result)

    async def asettle(self, text: str, *, topic: str) -> bool:
        """Let a text replace the contested findings of a topic; return whether all now agree.

        A finding that has arrived since this agent's prompt stays. Raises ``InvalidValue`` unless
        the agent is among the ``settlers``, and ``ConditionFailed`` if the topic is not contested.
        """
        return bool(await self._in_team().settle(topic, text))

    async def ahandover(self) -> str:
        """Return a token for a message or task: ``before`` waits for all that is known here."""
        return await self._in_team().handover()

    async def acall_tool(self, name: str, argument: object) -> str:
        """Carry out a tool with its first argument or a dict of all; return text for the model."""
        if self._member is not None and name in TEAM_TOOLS:
            return await self._member.call_tool(name, argument)
        if name not in TOOLS:
            raise InvalidValue(
                f"there is no tool {name!r:.40}", hint=f"use {', '.join(self.tool_specs)}"
            )
        if not self._user:
            return f"That failed: {_NO_USER}."
        if isinstance(argument, Mapping):
            argument = argument.get(TOOLS[name][0])
        if not (isinstance(argument, str) and argument.strip()):
            return f"That failed: pass a text as {TOOLS[name][0]}."
        text = self._filtered(_FACT, argument) if name == "remember" else argument
        if not text:
            return FILTERED
        tool = {"remember": self._remember, "recall": self._search, "forget": self._forget}[name]
        try:
            return await self._ask(lambda session: tool(session, text), UNREACHED)
        except InvalidValue as error:
            return f"That failed: {error}"

    async def _write(self, session: Session, write: Callable[[Facts], Awaitable[T]]) -> T:
        """Call a function with the user's facts, which it changes as the agent's author."""
        return await self._author.write(session, lambda writer: write(self._facts(writer)))

    async def _remember(self, session: Session, text: str) -> str:
        write = partial(memory_tools.call_remember, argument=text, conversation=self._name)
        try:
            return await self._write(self._in_turn(session), write)
        except ConditionFailed as error:
            if not is_refused_as_erased(error):
                return f"That failed: {error.message}."
            return "That was not stored: the user's data has been erased during this turn."

    async def _find(self, session: Session, question: str) -> list[Fact]:
        return await memory_tools.find(self._facts(session), question, self._memory._rerank)

    async def _search(self, session: Session, question: str) -> str:
        found = await self._find(session, question)
        return memory_tools.recall_answer(found, self._memory._budget_tokens)

    async def _forget(self, session: Session, memory_id: str) -> str:
        last = await ForgetRequests(session, self._space, self._scopes).last_question()
        take = partial(self._take_request, self._in_turn(session), last)
        return await self._write(
            session,
            lambda own: memory_tools.call_forget(own, memory_id, take, learns=self._memory._learns),
        )

    async def _take_request(
        self, session: Session, last: Fact | None, done: Forgotten
    ) -> list[Fact]:
        """Note a forgotten matter, and delete the turns, such as the ``last``, that asked so."""
        turns, scopes = self._memory._turns, self._scopes
        told = {str(one) for one in done.gone if one.source not in SPEAKERS} or {str(done.named)}
        matters, turn = [*map(Matter.of, sorted(told))], turns.latest(scopes)
        text = str(last or "")
        is_running = bool(turn and turn.is_begun_by(text) and not turns.is_answered(turn.number))
        turns.note_forgetting(scopes, matters)
        # The agent may have asked "Are you sure?" after the request.
        earlier = [one for one in done.mentions if (one.source, one.scopes) == (USER_TURN, scopes)]
        asking = {
            one.id: one for one in earlier if is_request(str(one), matters, has_begun_turn=False)
        }
        if last is not None and is_request(text, matters, has_begun_turn=is_running):
            asking[last.id] = last
        if not asking:
            return []
        turns.note_request(scopes, turns.latest_number(scopes))
        for request in [one for one in asking.values() if one.id != done.named.id]:
            rest = without_request(str(request), matters)
            await self._store(session, [Message(USER, rest, "", request.valid_at_us)])

        async def delete(writer: Session) -> list[Fact]:
            requests = ForgetRequests(writer, self._space, scopes)
            return [gone for one in asking.values() for gone in await requests.delete(one, matters)]

        return await self._author.write(session, delete)

    async def _delete_memory(self, memory_id: object) -> None:
        """Forget a memory for an adapter that cannot be asked which fact of a message is meant."""

        async def delete(facts: Facts) -> None:
            fact = await facts.get(str(memory_id).strip())
            if fact is not None and (await forget(facts, fact)).choices:
                await facts.delete(fact.id)

        if self._user and isinstance(memory_id, str) and memory_id.strip():
            await self._ask(lambda session: self._write(session, delete), None)

    before = sync_method(abefore)
    """Do the same as ``abefore``, and block."""
    after = sync_method(aafter)
    """Do the same as ``aafter``, and block."""
    store = sync_method(astore)
    """Do the same as ``astore``, and block."""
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
        own = user_tool_specs() if self._user else {}
        return own if self._member is None else own | self._member.tool_specs

    @property
    def tools(self) -> list[dict[str, Any]]:
        """The tools in the form of OpenAI's chat completions; ``call_tool`` runs them."""
        functions = [{"name": name, **spec._asdict()} for name, spec in self.tool_specs.items()]
        return [{"type": "function", "function": function} for function in functions]


def _said(messages: Iterable[Any] | str) -> list[Message]:
    said = map(message_of, [messages] if isinstance(messages, str) else messages)
    spoken = [one for one in said if one.role not in SYSTEM_ROLES]
    return [one._replace(text=without_memories(one.text)) for one in spoken]


def unanswered(messages: Iterable[Any] | str) -> list[Message]:
    """Return the user's messages that end a list."""
    return [*takewhile(lambda one: one.role == USER, reversed(_said(messages)))][::-1]


def ending_with(messages: Iterable[Any], questions: Sequence[Message]) -> list[Message]:
    """Return the messages with the user's questions moved to the end, or added there."""
    said = [one for one in _said(messages) if one.text]
    for question in questions:
        same = [at for at, one in enumerate(said) if (one.role, one.text) == (USER, question.text)]
        if same:
            del said[same[-1]]
    return [*said, *questions]
