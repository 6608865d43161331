"""``AgentMemory``: puts an agent's options, connection, learner and team together.

The adapters of agent frameworks are thin layers over this, and so is a program without one. The
work of a turn is in ``turn``. Programs also import the names of ``conversation``, ``memories``,
``message_lists`` and ``memory_tools`` from here.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, Literal, Self

from crdtmem.agent.background_work import BackgroundWork
from crdtmem.agent.conversation import Conversation
from crdtmem.agent.layout import KnownLayout
from crdtmem.agent.link import MemoryLink
from crdtmem.agent.memories import Place, check_place
from crdtmem.agent.memory_tools import ToolSpec, user_tool_specs
from crdtmem.agent.open_turns import OpenTurns
from crdtmem.agent.options import AgentOptions, Zone
from crdtmem.agent.participant import AgentParts
from crdtmem.agent.team_state import TeamState, no_team
from crdtmem.agent.team_tools import SETTLE, TEAM_TOOLS
from crdtmem.agent.tool_writes import Unsettled
from crdtmem.api.facts.model_calls import CallBudget
from crdtmem.api.facts.reranking import Reranker
from crdtmem.api.places import space_name
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.space_names import parse_space, space_text
from crdtmem.crdt.text.timestamps import Moment
from crdtmem.errors import CrdtmemError, InvalidValue
from crdtmem.learning.authors import PreferredAuthor
from crdtmem.learning.counts import Learned
from crdtmem.learning.extractor import Extractor
from crdtmem.learning.failed_turns import FailedTurn, failed_turns
from crdtmem.learning.relearning import queue_turn, relearn
from crdtmem.replica.facts.index import check_scopes
from crdtmem.synchronous.reach import AdapterMemory, AnyMemory, sync_method
from crdtmem.teams.answers import UndoneAgent, undo_agent
from crdtmem.teams.team import Team, team_of

_log = logging.getLogger("crdtmem.agent")

_INTERRUPTS: Final = (KeyboardInterrupt, asyncio.CancelledError)


class AgentMemory:
    """The long-term memory of an agent, for all its users, threads and event loops.

    ```python
    with AgentMemory("memory:", place="message") as memory:
        chat = memory.of("alice", "monday")
        messages = [{"role": "user", "content": "I moved to Oslo."}]
        memories = chat.before(messages)
        request = memories.added_to(messages)  # send this to your model
        chat.after("Welcome to Oslo!", memories)
    ```

    - ``memory`` is the URL of a store or node, a ``Shared``, or an open memory or session.
    - ``extractor``, such as a ``ModelExtractor``, learns facts from the user's turns in the
      background, with at most ``calls_per_hour``. Without one, turns are stored and recalled, and
      any learner of the space learns from them: a node, ``crdtmem learn`` or another program.
    - ``space`` holds the turns and facts: labels, or a text such as ``"team/support"``.
    - ``spread=True`` makes ``space`` a spread one, as ``Space.spread_facts`` does: its new users
      are divided among spaces below it, and so among shards. Other programs find that out.
      Each new user gets a separate table, unless the space has ``Policy(facts_per_user=False)``.
    - ``author`` is that of turns, answers and the tool ``remember``, unless a session or an API key
      has one.
    - ``budget_tokens`` limits the memories in a prompt, and the answer of the tool ``recall``.
      That tool may always use 200 tokens, even if the budget is smaller.
    - ``place="message"`` puts the memories before the user's last message, so that a provider can
      cache the history. ``"system"`` puts them after the system prompt. That is the default of
      ``Memories.added_to``; an adapter chooses it only if the provider may store the conversation.
    - ``rerank`` is that of ``Facts.recall``, for prompts and for the tool ``recall``. Its time
      counts for ``timeout_ms``, but not the loading of a cross-encoder, by the first call.
    - ``if_unreachable`` says what a call does if the memory fails or takes over ``timeout_ms``:
      ``"raise"``, or ``"continue"`` with a warning and without memories. The turn may then be
      missing from the memory.
    - ``key`` is the API key for the URL of a node; the default is ``CRDTMEM_KEY``.
    - ``durability`` is that of turns and tools, such as ``"majority"``: see ``Session.session``.
      It does not apply to the learner's writes.
    - ``store_filter`` is called with the role and the text of a message. It returns the text to
      store, such as one without card numbers, or ``None`` to store nothing. The role is ``"user"``,
      ``"assistant"``, ``"fact"`` or ``"finding"``. A search's question has the role ``"user"``.
    - ``team``, a name or a ``Team``, lets agents share findings, with or without a user.
    - ``agent_authors=True`` makes each agent the author of its answers, as a team does.
    - ``timezone`` is that of the users' dates, such as "tomorrow": a name like ``"Europe/Oslo"``, a
      ``tzinfo``, or a function that returns either for a user. Without one, the zone of a message's
      ``created_at`` counts, or else UTC.

    Given a ``Shared`` with several nodes, calls fail over per user. A user whose last write exists
    only on the lost node gets ``NotCovered``: see ``docs/learning.md#outages-and-failover``. For
    the order and the limits of learning, see ``docs/learning.md#where-learning-runs``.
    """

    def __init__(
        self,
        memory: AnyMemory,
        extractor: Extractor | None = None,
        *,
        space: str | Sequence[str] = "memories",
        spread: bool = False,
        author: str = "agent",
        calls_per_hour: int = 1_000,
        budget_tokens: int = 1_000,
        if_unreachable: Literal["raise", "continue"] = "raise",
        timeout_ms: int = 10_000,
        rerank: Reranker | None = None,
        place: Place | None = None,
        key: str | None = None,
        durability: str | None = None,
        store_filter: Callable[[str, str], str | None] | None = None,
        team: Team | str | None = None,
        agent_authors: bool = False,
        timezone: Zone | Callable[[str], Zone] = None,
    ) -> None:
        if extractor is not None and not callable(getattr(extractor, "extract", None)):
            raise InvalidValue(
                "extractor must be an object with the method extract, such as a ModelExtractor, "
                f"not {type(extractor).__name__}",
                hint="pass ModelExtractor(url, model), or ModelExtractor.using(function, name)",
            )
        options = AgentOptions(
            space=parse_space(space) if isinstance(space, str) else space_name(tuple(space)),
            author=author,
            agent_authors=agent_authors or team is not None,
            budget_tokens=budget_tokens,
            if_unreachable=if_unreachable,
            timeout_ms=timeout_ms,
            rerank=rerank,
            place=place,
            durability=durability,
            store_filter=store_filter,
            timezone=timezone,
        )
        CallBudget(calls_per_hour)
        self._memory = reach = AdapterMemory(memory, key=key)
        own, learns = reach._of_process, extractor is not None
        terms = budget_tokens, timeout_ms, rerank
        in_team = None if team is None else own(partial(TeamState, team_of(team), *terms))
        layout = own(partial(KnownLayout, options.space, spread=spread, learns=learns))
        self._work = own(
            lambda: BackgroundWork(
                reach, options.space, layout.spaces, extractor, calls_per_hour, in_team,
                is_on_program_loop=isinstance(memory, Session),
            )
        )  # fmt: skip
        link = MemoryLink(reach, options, self._work)
        self.parts = AgentParts(
            options, link, own(OpenTurns), PreferredAuthor(author), in_team, self._work, layout
        )
        """The collaborators that this object's conversations share."""

    @classmethod
    def given(
        cls, memory: AnyMemory | AgentMemory, extractor: Extractor | None, **options: Any
    ) -> AgentMemory:
        """Return the ``AgentMemory`` that an adapter was given, or make one of its arguments.

        An adapter may have its own ``place``, which it sets in each ``Memories``.
        """
        if not isinstance(memory, AgentMemory):
            return cls(memory, extractor, **options)
        check_place(options.pop("place", None))
        if extractor is not None or options:
            raise InvalidValue(
                "an AgentMemory has its extractor and options already", hint="pass them to it"
            )
        return memory

    @property
    def space(self) -> SpaceName:
        """The labels of the space that holds the turns and facts."""
        return self.parts.options.space

    @property
    def team(self) -> Team | None:
        """The team whose findings the agents share."""
        return None if self.parts.team is None else self.parts.team.team

    @property
    def tool_specs(self) -> dict[str, ToolSpec]:
        """The description and JSON Schema of each tool that a conversation may offer, by name."""
        if (team := self.team) is None:
            return user_tool_specs()
        offered = {name: one for name, one in TEAM_TOOLS.items() if name != SETTLE or team.settlers}
        return user_tool_specs() | offered

    def of(
        self, user: str = "", conversation: str = "", *, agent: str = "", author: str = ""
    ) -> Conversation:
        """Return a conversation of a user, which is cheap; it recalls from all of that user's.

        With an ``agent``, it recalls only from the user's conversations with that agent. ``author``
        is the name of the agent that answers, which counts with a team or ``agent_authors``. With a
        team the user may be left out; no turns are stored then.
        """
        if not (isinstance(user, str) and (user or self.team)):
            raise InvalidValue(
                f"the user must be non-empty text, not {user!r:.40}",
                hint="pass the user's id as a text",
            )
        given = {"agent": agent, "session": conversation}
        named = {name: str(one) for name, one in given.items() if one}
        if user or named:
            check_scopes({"user": str(user), **named} if user else named)
        return Conversation(self, {"user": user, **named}, author)

    async def aundo_agent(
        self, agent: str, *, since: Moment = 0, dry_run: bool = False
    ) -> UndoneAgent:
        """Take an agent's findings back, and name the answers whose prompts had them.

        It is ``undo`` for the team's space, with its arguments and errors.

        ``since`` is a timezone-aware ``datetime``, ISO 8601 text, or microseconds since 1970; the
        default undoes all of the agent's findings. Findings that the agent had replaced or settled
        return. Prompts attribute them to their original agent as long as the history has that
        write. The name of an API key's author undoes all agents behind that key.
        """
        if (team := self.team) is None:
            raise no_team()
        return await self._memory.ask(
            lambda one: undo_agent(self._memory.writer(one), team, agent, since, dry_run=dry_run)
        )

    undo_agent = sync_method(aundo_agent)
    """Do the same as ``aundo_agent``, and block."""

    async def await_learning(self, *, timeout_ms: int = 60_000) -> bool:
        """Wait until the turns that are stored so far are learned; return whether they are.

        That includes the waiting turns of other programs. If one of those fails, or a turn that was
        stored or queued here, the result is false once; ``failed_turns`` goes on listing that turn.
        After 1,000 turns without a wait, any failed turn of the space counts for the next wait.

        The last 1,000 turns that were stored here before the space had a learner are queued now.
        While it has none, the result is false at once.
        """

        async def wait(memory: Any) -> bool:
            spaces = await self._spaces(memory)
            self._work.start(memory)
            are_queued = await self._queue_earlier_turns(self._memory.writer(memory))
            return await self._work.wait(timeout_ms, memory, spaces) and are_queued

        return await self._memory.ask(wait)

    wait_for_learning = sync_method(await_learning)
    """Do the same as ``await_learning``, and block."""

    async def _spaces(self, memory: Any) -> list[SpaceName]:
        """Return the spaces that have turns now."""
        await self.parts.layout.look(
            self._memory.writer(memory).space(self.parts.options.space).facts
        )
        self._work.learn_in(spaces := self.parts.layout.spaces)
        return spaces

    async def _queue_earlier_turns(self, session: Session) -> bool:
        """Queue the turns that were stored without a task; return false if they lack a learner."""
        turns = self._work.unqueued
        for space, name in [*turns]:
            if not await self.parts.layout.learns_in(session, space):
                _log.warning("no learner works in %s: pass an extractor", space_text(self.space))
                return False
            if task := await queue_turn(session, space, name):
                self._work.old_tasks.append((space, task.id))
            with suppress(ValueError):  # Another wait has queued it too.
                turns.remove((space, name))
        return True

    async def afailed_turns(self, *, limit: int = 1_000) -> list[FailedTurn]:
        """Return at most ``limit`` turns that any learner has set aside, with the reasons.

        ``relearn`` queues them again. See ``docs/learning.md#when-learning-fails`` for the causes.
        """

        async def find(memory: Any) -> list[FailedTurn]:
            return await failed_turns(memory, await self._spaces(memory), limit)

        return await self._memory.ask(find)

    failed_turns = sync_method(afailed_turns)
    """Do the same as ``afailed_turns``, and block."""

    async def arelearn(self, *, user: str | None = None, all_turns: bool = False) -> int:
        """Queue the failed turns of a ``user`` or of everybody again; return their number.

        With ``all_turns`` the other turns are read again too, and get the facts that an earlier
        model has missed. ``docs/learning.md#reread-old-turns`` says which turns are skipped.
        """

        async def queue(memory: Any) -> int:
            spaces = await self._spaces(memory)
            self._work.start(memory)
            session = self._memory.writer(memory)
            return await relearn(
                session,
                spaces,
                user=user,
                all_turns=all_turns,
                note_task=self._work.old_tasks.append,
            )

        return await self._memory.ask(queue)

    relearn = sync_method(arelearn)
    """Do the same as ``arelearn``, and block."""

    @property
    def learned(self) -> Learned:
        """The counts of this program's learner, with its present failure and backlog."""
        return replace(self._work.counts)

    def close(self) -> None:
        """Finish learning, and close the memory if it was opened here. Idempotent.

        The turns that were stored here get up to ten seconds to be learned, and none while the
        model fails or ``calls_per_hour`` is used up. The rest wait for the next learner. So do all
        turns if Ctrl-C or a cancellation ends a ``with`` block. On an event loop use
        ``async with``, which waits without blocking.

        Raises the memory's error if the end of a turn, such as a rejection, still cannot be stored.
        """
        try:
            if self.parts.turns.unsettled and self.parts.link.may_block:
                sync_method(Unsettled.settle)(self.parts.turns.unsettled, is_last=True)
        finally:
            with self._memory:
                self._work.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object = None, error: object = None, *_: object) -> None:
        if isinstance(error, _INTERRUPTS):
            self._work.stop()
        with _keeping(error):
            self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _kind: object = None, error: object = None, *_: object) -> None:
        async with self._memory:
            try:
                with _keeping(error):
                    await self.parts.turns.unsettled.settle(is_last=True)
            finally:
                is_interrupted = isinstance(error, _INTERRUPTS)
                await (self._work.astop() if is_interrupted else self._work.aclose())


@contextmanager
def _keeping(error: object) -> Iterator[None]:
    """Add a failure to the error that ends a ``with`` block, if there is one, and else raise it."""
    try:
        yield
    except CrdtmemError as failure:
        if not isinstance(error, BaseException):
            raise
        error.add_note(f"The end of a turn is not stored either: {failure}")
