"""``ModelCalls``: keeps the memories of a turn fixed across its calls of the model.

Claude binds its thinking to all that precedes it, and other providers cache that prefix. So a call
that goes on with the model's thinking gets the same memories as the call before it, and so does a
call after the turn's own ``forget``. Only the user's erasure overrides that.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from crdtmem.agent.memories import Memories
from crdtmem.api.facts import Assembled, Fact, Facts
from crdtmem.api.facts.fact import distinct
from crdtmem.api.facts.linked import held
from crdtmem.api.facts.orphans import versions_of

_MOST_FOUND: Final = 200


class _Call(NamedTuple):
    memories: Memories
    thinking: int
    """The number of the turn's answers with thinking that the request had."""


class ModelCalls:
    """The latest call of each agent in one turn."""

    def __init__(self) -> None:
        self.prompt: Assembled | None = None
        """The user's part of the latest memories."""
        self._found: deque[Fact] = deque(maxlen=_MOST_FOUND)
        self._latest: dict[str, _Call] = {}

    def note_found(self, found: Iterable[Fact]) -> None:
        """Note the memories that the tool ``recall`` has shown to the model."""
        self._found.extend(found)

    def basis(self, prompt: Assembled | None = None) -> list[Fact]:
        """Return the memories that the model has had; by default with the latest prompt."""
        prompt = prompt or self.prompt
        shown = prompt._shown if prompt else []
        return distinct((*self._found, *shown))

    def memories_of(self, agent: str) -> Memories | None:
        """Return the memories of an agent's latest call."""
        return None if (call := self._latest.get(agent)) is None else call.memories

    def note(self, agent: str, memories: Memories, thinking: int | None) -> Memories:
        """Note a call; return its memories, which say whether the turn's thinking may be sent.

        ``thinking`` is ``None`` if the caller has not shown its messages. More than one further
        answer means that another process has made a call, perhaps with other memories.
        """
        last = self._latest.get(agent)
        if thinking is None:
            thinking = 0 if last is None else last.thinking + 1
        is_steady = not thinking or (
            last is not None
            and last.memories.keeps_thinking
            and last.memories.text == memories.text
            and thinking <= last.thinking + 1
        )
        memories = replace(memories, keeps_thinking=is_steady)
        self._latest[agent] = _Call(memories, thinking)
        return memories

    async def has_erased_fact(self, places: Sequence[Facts]) -> bool:
        """Return whether a fact of the user's prompt has gone together with its history."""
        ids = [one.id for one in self.prompt._shown] if self.prompt else []
        for facts in places:
            stored = {one.id for one in await held(facts, ids)}
            ids = [one for one in ids if one not in stored and not await versions_of(facts, one)]
        return bool(ids)
