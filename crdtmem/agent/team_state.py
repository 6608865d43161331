"""``TeamState``: holds what the conversations of one ``AgentMemory`` share for their team.

That is the budget, the arbiter's task, a cache of topics, and the findings that each agent has seen
last. The latter are kept to name them in a correction, a settlement or the record of an answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final
from weakref import WeakKeyDictionary

from crdtmem.api.facts import Assembled, Fact
from crdtmem.api.facts.checks import check_count
from crdtmem.api.facts.reranking import Reranker
from crdtmem.api.jobs.job import start_task
from crdtmem.common.shared_cache import SharedCache
from crdtmem.crdt.codec import plain
from crdtmem.errors import InvalidValue
from crdtmem.teams.prompts import Shown, TeamPrompt
from crdtmem.teams.team import Team
from crdtmem.teams.topic_reader import TopicCache

UNNAMED: Final = "agent"
"""The default ``author`` of an ``AgentMemory``, which stands for that of a session or API key."""

_MOST_CONVERSATIONS: Final = 1_000
_MOST_SEARCHED: Final = 400
_MOST_SHOWN: Final = 10_000
_MOST_HANDOVERS: Final = 10_000
_MOST_TOPICS: Final = 256

_Key = tuple[str, str, str]
"""A user, a conversation and an agent."""


class TeamState:
    """A team within one program, with the findings of its last 1,000 active conversations."""

    def __init__(
        self, team: Team, budget_tokens: int, timeout_ms: int, rerank: Reranker | None
    ) -> None:
        check_count("budget_tokens", plain(budget_tokens), "pass a number such as 1000")
        self.team = team
        self.rerank = rerank
        self.budget_tokens = budget_tokens
        self.shared_tokens = int(budget_tokens * team.share)
        # The prompt has to be built within the call's time-out too.
        self.handover_ms = min(team.handover_ms, timeout_ms // 2)
        self.prompts = SharedCache[_Key, Assembled](_MOST_CONVERSATIONS)
        """The findings of each agent's latest prompt."""
        self._searched = SharedCache[_Key, list[Fact]](_MOST_CONVERSATIONS)
        self._searched_sides = SharedCache[_Key, tuple[Shown, ...]](_MOST_CONVERSATIONS)
        self.awaited = SharedCache[tuple[_Key, str], bool](_MOST_HANDOVERS)
        """The digests of the hand-overs that each agent has waited for, the last 10,000 of all."""
        self._own = SharedCache[_Key, tuple[bytes, ...]](_MOST_CONVERSATIONS)
        self._own_of_unnamed = WeakKeyDictionary[object, tuple[bytes, ...]]()
        self.topics = TopicCache(_MOST_TOPICS)
        self._arbiter: asyncio.Task[None] | None = None
        self._arbiter_memory: object = None

    def note_own_findings(self, key: _Key, run: object, ids: Sequence[bytes]) -> None:
        """Note that a conversation has shared some findings of its agent, or was shown them.

        The object ``run`` stands for a conversation without a name, for as long as it exists.
        """
        if ids:
            known = tuple(dict.fromkeys([*ids, *self.own_findings(key, run)]))[:_MOST_SEARCHED]
            if key[1]:
                self._own[key] = known
            else:
                self._own_of_unnamed[run] = known

    def own_findings(self, key: _Key, run: object) -> tuple[bytes, ...]:
        """Return the ids of the agent's last 400 findings that a conversation knows."""
        return self._own.get(key, ()) if key[1] else self._own_of_unnamed.get(run, ())

    def note_search(self, key: _Key, found: TeamPrompt) -> None:
        """Keep the findings that an agent has searched for, until its next answer."""
        facts = [*found._shown, *self._searched.get(key, ())]
        self._searched[key] = facts[:_MOST_SEARCHED]
        shown = dict.fromkeys([*found.shown, *self._searched_sides.get(key, ())])
        self._searched_sides[key] = tuple(shown)[:_MOST_SHOWN]
        if key not in self.prompts:
            self.prompts[key] = found

    def seen_by(self, key: _Key) -> list[Fact]:
        """Return the findings of an agent's searches and of its latest prompt."""
        prompt = self.prompts.get(key)
        return [*self._searched.get(key, ()), *(prompt._shown if prompt else ())]

    def take_basis(self, key: _Key, given: Assembled | None) -> Assembled | None:
        """Return the given or latest prompt, with the searches since the agent's last answer."""
        prompt, searched = given or self.prompts.get(key), self._searched.pop(key, [])
        shown = self._searched_sides.pop(key, ())
        if isinstance(prompt, TeamPrompt):
            prompt = replace(prompt, shown=prompt.shown + shown)
        if prompt is None:
            return None
        facts = {(fact.id, fact.observed): fact for fact in (*prompt.facts, *searched)}
        return replace(prompt, facts=[*facts.values()])

    def start_arbiter(self, memory: object, run: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start the arbiter on the loop of a memory, and anew after a failover to another."""
        if memory is not self._arbiter_memory:
            self.stop_arbiter()
            self._arbiter_memory = memory
            self._arbiter = start_task(run())

    def stop_arbiter(self) -> None:
        """Cancel the arbiter, from any thread."""
        self._arbiter_memory = None
        if self._arbiter is not None and not self._arbiter.done():
            with suppress(RuntimeError):  # The loop is closed, and the task has gone with it.
                self._arbiter.get_loop().call_soon_threadsafe(self._arbiter.cancel)


def no_team() -> InvalidValue:
    """Return the error of a call that needs a team."""
    return InvalidValue("this memory has no team", hint='pass team="NAME" to AgentMemory')
