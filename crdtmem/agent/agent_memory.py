"""``AgentMemory``: holds an agent's options, its connection to the memory, and its learner.

The adapters of agent frameworks are thin layers over this, and so is a program without one. The
work of a turn is in ``conversation``. Programs also import the names of that module, of
``memories`` and of ``memory_tools`` from here.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Literal, Self, TypeVar

from crdtmem.agent.background_learning import BackgroundLearning
from crdtmem.agent.conversation import TURN_GOES_ON as TURN_GOES_ON
from crdtmem.agent.conversation import Conversation as Conversation
from crdtmem.agent.conversation import unanswered as unanswered
from crdtmem.agent.layout import Layout
from crdtmem.agent.memories import Memories as Memories
from crdtmem.agent.memories import Place, check_place
from crdtmem.agent.memory_tools import TOOLS as TOOLS
from crdtmem.agent.memory_tools import ToolSpec, user_tool_specs
from crdtmem.agent.memory_tools import parameters_of as parameters_of
from crdtmem.agent.open_turns import OpenTurns, enclosing_turn, part_of_turn
from crdtmem.agent.team_state import TeamState, no_team
from crdtmem.agent.team_tools import SETTLE, TEAM_TOOLS
from crdtmem.api.facts.cross_encoder import load_cross_encoder
from crdtmem.api.facts.reranking import Reranker, check_reranker
from crdtmem.api.places import space_name
from crdtmem.api.session import Session
from crdtmem.crdt.space_names import parse_space
from crdtmem.crdt.text.timestamps import Moment
from crdtmem.crdt.user_groups import group_of
from crdtmem.errors import (
    CrdtmemError,
    InvalidValue,
    LocalError,
    Unreachable,
)
from crdtmem.learning.authors import PreferredAuthor
from crdtmem.learning.extractor import Extractor
from crdtmem.recall.embedders.static_files import download_hint
from crdtmem.synchronous.reach import (
    AnyMemory,
    UsersMemory,
    can_block,
    check_durability,
    sync_method,
)
from crdtmem.teams.answers import UndoneAgent, undo_agent
from crdtmem.teams.team import Team, team_of

T = TypeVar("T")

_log = logging.getLogger("crdtmem.agent")

_WAIT_SHARE: Final = 0.8
"""A wait for other nodes ends before the call's time-out, so that its error names the cause."""


class AgentMemory(BackgroundLearning):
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
      background, with at most ``calls_per_hour``. Without one, turns are stored and recalled; pass
      ``learn=True`` if a node or ``crdtmem learn`` has the extractor.
    - ``space`` holds the turns and facts: labels, or a text such as ``"team/support"``.
    - ``spread=True`` divides the users among spaces below ``space``, and so among shards, as
      ``Space.spread_facts`` does. All programs that share the memories have to pass it.
    - ``facts_per_user=True`` turns that policy of ``space`` on, so that idle users lie on disk.
    - ``author`` is that of turns, answers and the tool ``remember``, unless a session or an API key
      has one.
    - ``budget_tokens`` limits the memories in a prompt, and the answer of the tool ``recall``.
      That tool may always use 200 tokens, even if the budget is smaller.
    - ``place="message"`` puts the memories before the user's last message, so that a provider can
      cache the history. ``"system"`` puts them after the system prompt, which is the default
      except with Pydantic AI.
    - ``rerank`` is that of ``Facts.recall``, for prompts and for the tool ``recall``. Its time
      counts for ``timeout_ms``, but not the loading of a cross-encoder, by the first call.
    - ``if_unreachable`` says what a call does if the memory fails or takes over ``timeout_ms``:
      ``"raise"``, or ``"continue"`` with a warning and without memories. The turn may then be
      missing from the memory.
    - ``key`` is the API key for the URL of a node; at an HTTP port the default is ``CRDTMEM_KEY``.
    - ``durability`` is that of turns and tools, such as ``"majority"``: see ``Session.session``.
      It does not apply to the learner's writes.
    - ``store_filter`` is called with the role and the text of a message. It returns the text to
      store, such as one without card numbers, or ``None`` to store nothing.
    - ``team``, a name or a ``Team``, lets agents share findings, with or without a user.
    - ``agent_authors=True`` makes each agent the author of its answers, as a team does.

    The provider may count more requests than ``calls_per_hour``, because a rejected call can be
    retried with other parameters.

    Learners divide and resume their work as follows:

    - One user gets at most about half of a learner's calls, or all if no other user was served in
      the last hour. The rotation covers the 100,000 oldest waiting turns.
    - The turns that ``relearn`` has queued come last, and count for no user's share.
    - The turns that a user stored on one node are learned in order. If that node is down, they wait
      until it returns or is evicted.
    - If a learner is killed, the turns that it had claimed wait for up to 30 seconds.
    - A program that exits without ``close`` spends up to 10 seconds on its own pending turns, and
      leaves the rest to the next learner.

    Given a ``Shared`` with several nodes, ``AgentMemory`` fails over per user, and tracks the last
    writes of 10,000 users. If the next node has not caught up in time (by default 3.3 seconds with
    two nodes):

    - Users whose last turn or tool call exists only on the lost node get ``NotCovered``, or no
      memories with ``if_unreachable="continue"``, until that node returns or is evicted. Call
      ``shared.run(lambda client: client.forget_seen())`` to serve them sooner, without those
      writes.
    - Other users are served, but without the lost node's unreplicated writes, including deletions
      and erasures.
    - Calls in progress, and calls through the ``Shared`` object that bypass ``AgentMemory``, get
      ``NotCovered``.

    Writes that can never arrive, as after an eviction, a restore or a failover of PostgreSQL, fail
    no call: a warning is logged, and all users are served without them.
    """

    _memory: UsersMemory

    def __init__(
        self,
        memory: AnyMemory,
        extractor: Extractor | None = None,
        *,
        space: str | Sequence[str] = "memories",
        spread: bool = False,
        facts_per_user: bool = False,
        author: str = "agent",
        learn: bool = False,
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
    ) -> None:
        if extractor is not None and not callable(getattr(extractor, "extract", None)):
            raise InvalidValue(
                f"a {type(extractor).__name__} is no extractor",
                hint="pass ModelExtractor(url, model), or ModelExtractor.using(function, name)",
            )
        if if_unreachable not in ("raise", "continue"):
            raise InvalidValue(
                f'if_unreachable must be "raise" or "continue", not {if_unreachable!r:.40}',
                hint="leave it out to raise",
            )
        if store_filter is not None and (
            not callable(store_filter) or inspect.iscoroutinefunction(store_filter)
        ):
            raise InvalidValue(
                "store_filter must be a synchronous function",
                hint="pass one that takes role and text, and returns the text to store or None",
            )
        check_place(place)
        check_durability(durability)
        if rerank is not None:
            check_reranker(rerank)
        self._rerank = rerank
        self._team = (
            None if team is None else TeamState(team_of(team), budget_tokens, timeout_ms, rerank)
        )
        self._unloaded = "" if rerank is None or callable(rerank) else os.fspath(rerank)
        labels = parse_space(space) if isinstance(space, str) else space_name(tuple(space))
        super().__init__(
            UsersMemory(memory, key=key), labels, spread, extractor, calls_per_hour, self._team
        )
        self._author = PreferredAuthor(author)
        self._learns = learn or extractor is not None
        self._layout = Layout(labels, facts_per_user=facts_per_user, timeout_ms=timeout_ms)
        self._budget_tokens = budget_tokens
        self._place = place
        self._store_filter = store_filter
        # Not for the learner: it goes on in a partition, and facts that are lost are learned again.
        self._durability = durability
        self._wait_ms = int(timeout_ms * _WAIT_SHARE)
        self._has_warned = False
        self._continues = if_unreachable == "continue"
        self._timeout_s = timeout_ms / 1_000
        self._turns = OpenTurns()
        self._default_agent = author
        self._agent_authors = agent_authors or team is not None

    @classmethod
    def given(
        cls, memory: AnyMemory | AgentMemory, extractor: Extractor | None, **options: Any
    ) -> AgentMemory:
        """Return the ``AgentMemory`` that an adapter was given, or make one of its arguments.

        An adapter may have its own ``place``, which it applies by ``placed``.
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
    def team(self) -> Team | None:
        """The team whose findings the agents share."""
        return None if self._team is None else self._team.team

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
        if not (isinstance(user, str) and (user or self._team)):
            raise InvalidValue(
                f"the user must be non-empty text, not {user!r:.40}",
                hint="pass the user's id as a text",
            )
        given = {"agent": agent, "session": conversation}
        named = {name: str(one) for name, one in given.items() if one}
        return Conversation(self, {"user": user, **named}, author if self._agent_authors else "")

    async def aundo_agent(
        self, agent: str, *, since: Moment = 0, dry_run: bool = False
    ) -> UndoneAgent:
        """Take an agent's findings back, and name the answers whose prompts had them.

        It is ``undo`` for the team's space, with its arguments and errors.

        ``since`` is a timezone-aware ``datetime``, ISO 8601 text, or microseconds since 1970; the
        default undoes all of the agent's findings. Findings that the agent had replaced or settled
        return. Prompts attribute them to their original agent as long as the history has that
        write, unless the session or API key that undoes has an author of its own.
        """
        if (team := self.team) is None:
            raise no_team()
        return await self._memory.ask(
            lambda one: undo_agent(self._memory.writer(one), team, agent, since, dry_run=dry_run)
        )

    undo_agent = sync_method(aundo_agent)
    """Do the same as ``aundo_agent``, and block."""

    async def _ask(self, call: Callable[[Session], Awaitable[T]], instead: T, user: str = "") -> T:
        """Call a function with a session; if the user chose so, return ``instead`` on failure."""
        turn = enclosing_turn()
        space = group_of(self._space, user) if self._groups else self._space
        if self._team is not None and not user:
            space = self._team.team.space

        async def started(memory: Any) -> T:
            self._work.start(memory)
            session = self._memory.writer(memory)
            if user:
                await self._layout.prepare(session, space)
            if self._durability is not None:
                session = session.session(durability=self._durability, timeout_ms=self._wait_ms)
            with part_of_turn(*turn):
                return await call(session)

        if model := self._unloaded:
            # Before the time-out begins: PyTorch alone takes seconds to import.
            loading = load_cross_encoder(model)
            loading.result() if can_block() else await asyncio.wrap_future(loading)
            self._unloaded = ""
        try:
            return await self._memory.ask_for(user, space, started, self._timeout_s)
        except TimeoutError:
            error: CrdtmemError = Unreachable(
                f"the memory has not answered within {self._timeout_s:g} s",
                hint=download_hint() or 'check its node, or pass if_unreachable="continue"',
            )
        except CrdtmemError as failure:
            error = failure
        if not self._continues or isinstance(error, LocalError):
            raise error
        _log.warning("the agent goes on without its memory: %s", error)
        return instead

    def _warn_of_left_out(self, count: int) -> None:
        """Log the first prompt that lacks marked facts: an adapter's user sees no ``Memories``."""
        if count and not self._has_warned:
            self._has_warned = True
            _log.warning(
                'a prompt lacks %d facts marked "always": raise budget_tokens, or unmark some',
                count,
            )

    def close(self) -> None:
        """Stop learning, and close the memory if it was opened here. Idempotent.

        Turns that are not learned yet wait for the next learner.
        """
        self._work.stop()
        self._memory.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._work.astop()
        await self._memory.__aexit__()
