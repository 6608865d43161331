"""``Turn``: a user's message, and the calls of models and tools that answer it.

Invariants: all writes of a turn are made from its own first context, so a turn that began before
its user's erasure stores nothing after it, whatever other turns of the conversation do. A pending
message is stored, or its loss is logged.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, Self

from crdtmem.agent.memories import Memories
from crdtmem.agent.memory_tools import READ_ONLY, TOOLS, ToolSpec, user_tool_specs
from crdtmem.agent.message_lists import TURN_GOES_ON, said_in, unanswered
from crdtmem.agent.message_store import MessageStore
from crdtmem.agent.open_turns import OpenTurn, in_tool_of
from crdtmem.agent.participant import Participant
from crdtmem.agent.recalling import Recall
from crdtmem.agent.team_member import TeamMember
from crdtmem.agent.team_tools import TEAM_TOOLS
from crdtmem.agent.user_tools import UserTools
from crdtmem.api.facts import Assembled
from crdtmem.api.facts.messages import ASSISTANT, USER, Message, message_of
from crdtmem.api.session import Session
from crdtmem.crdt.text.counted import counted
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue
from crdtmem.synchronous.reach import sync_method

_log = logging.getLogger("crdtmem.agent")

_NEVER_ENDED: Final = "its run has ended without an answer"


@dataclass(slots=True)
class Course:
    """The state of a turn, which all of its agents share."""

    said: list[Message]
    opened: OpenTurn | None
    """The first context; ``None`` before the first recall, and without a user."""
    is_users: bool = True
    is_accepted: bool = False
    """Whether the first recall stores the pending messages."""
    pending: list[Message] = field(default_factory=list)
    prompt: Assembled | None = None
    """The user's part of the latest memories."""
    memories: dict[str, Memories] = field(default_factory=dict)
    """The latest memories of each agent, in the order of their recalls."""
    withdrawn: tuple[str, ...] = ()
    """The memories that the first recall has deleted, for an edit or a regeneration."""
    state: Literal["open", "finished", "rejected", "abandoned"] = "open"

    def drop_pending(self, level: int, reason: str) -> None:
        """Give the pending messages up, and log that."""
        dropped, self.pending = [one for one in self.pending if one.text.strip()], []
        if dropped and self.withdrawn:
            level, reason = logging.WARNING, f"{reason}; it has already replaced an earlier message"
        if dropped:
            _log.log(level, "a turn drops %s: %s", counted(len(dropped), "message"), reason)

    def __del__(self) -> None:
        # Some frameworks have no hook for a run that fails. Only a model has read a recalled turn.
        if self.memories:
            self.drop_pending(logging.WARNING, _NEVER_ENDED)


class Turn:
    """A user's message and its answer, with their memories and tools: see ``Conversation.turn``.

    ```python
    with AgentMemory("memory:") as memory:
        messages = [{"role": "user", "content": "I moved to Oslo."}]
        with memory.of("alice", "monday").turn(messages) as turn:
            request = turn.memories.added_to(messages)  # send this to your model
            turn.finish("Welcome to Oslo!")
    ```

    ``with`` and ``async with`` recall at the beginning, and abandon a turn that is still open at
    the end. With a framework that has separate hooks, keep the turn and call ``recall`` yourself.
    Each method that reaches the memory blocks, and has a twin whose name begins with ``a``.

    The user's new messages are ``pending`` until ``accept`` or ``finish`` stores them. A turn ends
    by ``finish``, ``reject`` or ``abandon``. If the user is erased after its first recall or write,
    it stores nothing more. With an API key that may only read, it logs that and stores nothing.
    """

    def __init__(self, speaker: Participant, course: Course) -> None:
        self._speaker = speaker
        self._course = course

    @property
    def user(self) -> str:
        """The user; empty for the work of a team."""
        return self._speaker.user

    @property
    def state(self) -> str:
        """``"open"``, ``"finished"``, ``"rejected"`` or ``"abandoned"``."""
        return self._course.state

    @property
    def began(self) -> Context | None:
        """The first context, for ``made_from``; ``None`` until a user's turn has recalled."""
        return None if self._course.opened is None else self._course.opened.began

    @property
    def memories(self) -> Memories:
        """The result of the latest ``recall``; empty before the first."""
        recalled = self._course.memories
        return recalled.get(self._speaker.agent) or next(reversed(recalled.values()), Memories())

    @property
    def pending(self) -> Sequence[Message]:
        """The user's messages that are not stored yet. Assign them as a guard has redacted them."""
        return tuple(self._course.pending)

    @pending.setter
    def pending(self, messages: Iterable[Any]) -> None:
        if self._course.is_users and self.user and self.state in ("open", "finished"):
            kept = [one for one in said_in(messages) if one.role == USER]
            if len(kept) < len(self._course.pending):
                _log.info("a turn gives up a pending message, such as one that a guard removed")
            self._course.pending = kept

    def for_agent(self, author: str) -> Turn:
        """Return the same turn for another agent, such as after a handoff."""
        return Turn(Participant(self._speaker.parts, self._speaker.scopes, author), self._course)

    async def arecall(
        self, messages: Iterable[Any] | str | None = None, *, thinking: int | None = None
    ) -> Memories:
        """Return the memories for a call of the model, whose ``messages`` default to the first.

        Later calls get the same memories of the user, unless one of them has been deleted or
        rewritten since, or the messages end with an answer or with another question.
        """
        course, speaker = self._course, self._speaker
        said, is_first = course.said if messages is None else said_in(messages), not course.memories
        kept, last = course.prompt, said[-1] if said else TURN_GOES_ON
        is_other = course.opened and last.role == USER and not course.opened.is_begun_by(last.text)
        if last.role == ASSISTANT or is_other:
            kept = None
        elif last.role == USER and not is_first:
            said = [*said, TURN_GOES_ON]
        recall = Recall(speaker, said, course.opened, kept)
        asked = unanswered(said) if is_first and course.is_users else []
        try:
            memories = await recall.run(asked, store=course.is_accepted)
        finally:
            course.opened = recall.turn
        if is_first and course.is_accepted:
            course.pending = []
        earlier = course.memories.get(speaker.agent)
        memories = replace(memories, keeps_thinking=earlier is not None and earlier == memories)
        course.withdrawn += memories.withdrawn
        if self.user:
            course.prompt = memories.prompt or kept
        course.memories.pop(speaker.agent, None)
        course.memories[speaker.agent] = memories
        return memories

    async def aaccept(self) -> None:
        """Store the pending messages, once they have passed all guards. The turn stays open."""
        await self._store(Message(ASSISTANT, ""))

    async def afinish(self, answer: Any) -> None:
        """Store the pending messages and the answer, a text or a message, with its memories.

        An answer without text is not stored, nor is the confirmation of a request to forget. If
        several agents answer, each of them finishes the turn.
        """
        answer, speaker = message_of(answer)._replace(role=ASSISTANT), self._speaker
        is_spoken = self._course.is_users
        await self._store(answer if is_spoken else Message(ASSISTANT, ""))
        if speaker.parts.team is not None and (answer.text.strip() or not is_spoken):
            text = speaker.filtered(ASSISTANT, answer.text) if is_spoken and not self.user else ""
            with speaker.parts.link.unless_read_only():
                await TeamMember(speaker, self.began).note_answer(text, self.memories.findings)
        self._course.state = "finished"

    def reject(self) -> None:
        """End an open turn without storing its pending messages, because a guard has blocked it.

        Its tools write nothing more. If the messages stay in the history before a later message,
        this process does not store them then either.
        """
        if self.state == "open":
            self._course.state = "rejected"
            self._speaker.parts.turns.note_rejected(
                self._speaker.scopes, unanswered(self._course.said)
            )
            self._course.drop_pending(logging.INFO, "a guard has rejected it")

    def abandon(self, reason: str = _NEVER_ENDED) -> None:
        """End an open turn that has failed. Its pending messages are dropped with a warning."""
        if self.state == "open":
            self._course.state = "abandoned"
            self._course.drop_pending(logging.WARNING, reason)

    async def areject(self) -> None:
        """Do the same as ``reject`` on an event loop."""
        self.reject()

    async def aabandon(self, reason: str = _NEVER_ENDED) -> None:
        """Do the same as ``abandon`` on an event loop."""
        self.abandon(reason)

    async def apause(self) -> None:
        """Note that the turn waits, such as for an approval."""

    async def _store(self, answer: Message) -> None:
        course, speaker = self._course, self._speaker
        if course.state in ("rejected", "abandoned"):
            raise InvalidValue(f"this turn was {course.state}", hint="begin another turn")
        said = speaker.storable([*course.pending, answer])
        turns = speaker.parts.turns
        messages = MessageStore(speaker, turns.asked(speaker.scopes, course.opened))

        async def store(session: Session) -> None:
            if course.opened is None and course.said:
                course.opened = await messages.begin_turn(session, course.said)
            number, mark = (course.opened.number, course.opened.mark) if course.opened else (-1, "")
            if course.opened and course.pending:
                turns.note_wording(speaker.scopes, course.pending[-1], course.opened)
            writer, kept = speaker.fenced(session, self.began), said
            if turns.forgetting(speaker.scopes, number).matters:
                kept = await messages.without_requests(writer, said, number, range(len(said)))
            await messages.store(writer, kept, self.memories.prompt, mark)
            if course.opened:
                turns.note_asked(speaker.scopes, course.opened, messages.asked or "")
            if said[-1].text.strip():
                turns.note_answer(number)

        if any(one.text.strip() for one in said):
            with speaker.parts.link.unless_read_only():
                await speaker.ask(store, None)
        course.pending = []

    @property
    def tool_specs(self) -> dict[str, ToolSpec]:
        """The description and JSON Schema of each tool that works in this turn, by name."""
        own = user_tool_specs() if self.user else {}
        if self._speaker.parts.team is None:
            return own
        return own | TeamMember(self._speaker, self.began).tool_specs

    @property
    def tools(self) -> list[dict[str, Any]]:
        """The tools in the form of OpenAI's chat completions; ``call_tool`` runs them."""
        functions = [{"name": name, **spec._asdict()} for name, spec in self.tool_specs.items()]
        return [{"type": "function", "function": function} for function in functions]

    async def acall_tool(self, name: str, argument: object) -> str:
        """Carry out a tool with its first argument or a dict of all; return text for the model."""
        speaker = self._speaker
        if self.state == "rejected":
            return "That failed: a guard has rejected this turn."
        with speaker.parts.link.unless_read_only():
            if speaker.parts.team is not None and name in TEAM_TOOLS:
                return await TeamMember(speaker, self.began).call_tool(name, argument)
            if name in TOOLS:
                return await UserTools(speaker, self._course.opened).call(name, argument)
            raise InvalidValue(
                f"there is no tool {name!r:.40}", hint=f"use {', '.join(self.tool_specs)}"
            )
        return READ_ONLY

    async def anote_tool_result(self, tool: str, arguments: object, result: object) -> None:
        """Share a tool's result as a finding of low trust, if the team's ``learn_from`` has it."""
        if self._speaker.parts.team is not None and self.state != "rejected":
            with self._speaker.parts.link.unless_read_only():
                await TeamMember(self._speaker, self.began).note_result(tool, arguments, result)

    @contextmanager
    def running_tool(self) -> Iterator[None]:
        """Mark a block as a tool of this turn, such as one that asks a sub-agent.

        Within the block, nothing brings the user's data back after an erasure, and no agent shares
        findings unless the team has ``from_users``. A turn that begins there stores no message,
        since a model has written its request.
        """
        with in_tool_of(self._speaker.parts.turns, self._speaker.scopes, self._course.opened):
            yield

    recall = sync_method(arecall)
    """Do the same as ``arecall``, and block."""
    accept = sync_method(aaccept)
    """Do the same as ``aaccept``, and block."""
    finish = sync_method(afinish)
    """Do the same as ``afinish``, and block."""
    call_tool = sync_method(acall_tool)
    """Do the same as ``acall_tool``, and block."""
    note_tool_result = sync_method(anote_tool_result)
    """Do the same as ``anote_tool_result``, and block."""

    def __enter__(self) -> Self:
        self.recall()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.abandon(f"it has ended by {kind.__name__}" if kind else _NEVER_ENDED)

    async def __aenter__(self) -> Self:
        await self.arecall()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.__exit__(kind)
