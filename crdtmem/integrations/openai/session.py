"""``CrdtSession``: the SDK's protocol ``Session``.

The runner calls it from the event loop of the run, which with ``Runner.run_sync`` is another one
each time; a ``Shared`` allows that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from agents.memory import (
    SessionSettings,
    await_session_mutation,
    coerce_session_settings,
    resolve_session_limit,
)

from crdtmem.api.facts.messages import USER, text_of_content
from crdtmem.api.session import MemoryProtocol, Session
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import Forbidden
from crdtmem.integrations.openai.users import running
from crdtmem.integrations.transcripts import Transcript, adapter_memory
from crdtmem.synchronous import Shared
from crdtmem.synchronous.reach import call_for


class CrdtSession:
    """A conversation of the OpenAI Agents SDK, which any process or region can continue.

    - ``session_id`` names the conversation, and is the key of its log.
    - ``memory`` is a ``Shared``, an open asynchronous memory, or a session of one, whose author the
      items then have. ``Runner.run_sync`` needs a ``Shared``. Use one memory for all conversations,
      and close that; a ``CrdtSession`` needs no closing.
    - ``space`` is the labels of the space that holds the conversations.
    - ``session_settings`` are those of the SDK's own sessions, such as the ``limit`` of items to
      read.
    - ``about`` names further persons whose data the conversation is.

    The items of a run are marked as its user's data, so that an erasure removes them: see
    ``CrdtMemory.for_run``. Items without a user keep the marks of the conversation.

    ```python
    memory = Shared("sqlite:///agents.db")
    session = CrdtSession("ticket-17", memory)
    result = await Runner.run(agent, "Where is it?", session=session, context={"user_id": "alice"})
    ```

    The items of one ``add_items`` stay together, also beside concurrent runs. After a failover,
    only a conversation whose last items exist on the lost node alone raises ``NotCovered``.
    """

    def __init__(
        self,
        session_id: str,
        memory: Shared | MemoryProtocol | Session,
        *,
        space: Sequence[str] = ("sessions",),
        session_settings: SessionSettings | dict[str, Any] | None = None,
        about: str | Sequence[str] = (),
    ) -> None:
        self.session_id = session_id
        self.session_settings = coerce_session_settings(session_settings or {})
        self._memory = adapter_memory(memory, space, about)
        self._space = tuple(space)
        self._read: tuple[Context, set[int]] | None = None
        self._began: Context | None = None
        self._held = frozenset[str]()
        """The marks at the last read or write. An erasure takes them, but not a run's copy."""

    async def _ask[T](self, call: Callable[[Transcript], Awaitable[T]]) -> T:
        writer, place = self._memory.writer, (self._space, self.session_id)
        return await self._memory.ask_for(
            self.session_id,
            self._space,
            lambda memory: call(Transcript(memory, writer(memory), *place)),
        )

    async def get_items(self, limit: int | None = None) -> list[Any]:
        """Return the last ``limit`` items, oldest first; by default as the settings say, or all."""
        count, users = resolve_session_limit(limit, self.session_settings), _users()

        async def read(transcript: Transcript) -> list[Any]:
            items, end = await transcript.read(count)
            self._held = users or end.persons
            self._read = end.context, {*map(_question_hash, filter(_is_question, items))}
            return items

        return await self._ask(read)

    async def add_items(self, items: list[Any]) -> None:
        """Append items to the conversation. They stay together and in order in every region.

        If the person is erased during a turn, the remaining items of that turn are left out.
        """
        await await_session_mutation(self._ask(partial(self._add, list(items), _users())))

    async def _add(self, items: list[Any], users: frozenset[str], transcript: Transcript) -> None:
        """Append items as made from the history that was read for the user's latest message."""
        (read, earlier), self._read = self._read or (None, set[int]()), None
        questions = [*filter(_is_question, items)]
        held = users or self._held
        if not held:
            end = await transcript.end()
            read, held = read or end.context, end.persons
        if questions or self._began is None:
            self._began = read or await transcript.joined()
            if not questions and any(map(_is_result, items)) and not await transcript.last(1):
                # A run goes on after an approval, and its call is gone: any erasure may be later.
                self._began = Context()
        self._held, transcript = held, transcript.about(held)
        if await transcript.extend_unless_erased(items, self._began) is not None:
            await transcript.extend(one for one in questions if _question_hash(one) not in earlier)

    async def _persons(self, memory: MemoryProtocol) -> frozenset[str]:
        """Return the marks that the items of a run without a user get."""

        def read(one: MemoryProtocol) -> Awaitable[frozenset[str]]:
            return Transcript(one, one.session(), self._space, self.session_id).inherited_persons()

        try:
            return self._held or await call_for(memory, self.session_id, self._space, read)
        except Forbidden:  # The API key of the events may cover only their space.
            return await self._memory.ask_for(self.session_id, self._space, read)

    async def pop_item(self) -> Any:
        """Remove and return the last item, ``None`` if there is none."""
        return await await_session_mutation(self._ask(lambda transcript: transcript.pop()))

    async def clear_session(self) -> None:
        """Delete the conversation."""
        await await_session_mutation(self._ask(lambda transcript: transcript.delete()))


def _users() -> frozenset[str]:
    run = running()
    return frozenset() if run is None else run.users


def _is_question(item: Any) -> bool:
    return isinstance(item, dict) and item.get("role") == USER


def _is_result(item: Any) -> bool:
    return isinstance(item, dict) and str(item.get("type")).endswith("_call_output")


def _question_hash(item: Any) -> int:
    return hash(text_of_content(item.get("content")))
