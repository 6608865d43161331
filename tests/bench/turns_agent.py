"""A side of the suites ``turns`` and ``regions``: an agent with crdtmem or with mem0."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from crdtmem import AgentMemory, Memory, ModelExtractor, connect
from tests.bench.mem0_peer import mem0_on
from tests.bench.turns_data import Turn, answer_extractor, answer_mem0, fact_in, turn_of
from tests.bench.turns_fill import SPACE, fill, save_cursors
from tests.bench.turns_sides import serve
from tests.support.waiting import eventually_answered

_FILLED_AT_ONCE: Final = 3
_PATIENCE_MS: Final = 120_000


def _messages(turn: Turn, number: int) -> list[dict[str, str]]:
    return [
        {"role": "user", "content": turn.asked, "id": f"q{number}"},
        {"role": "assistant", "content": turn.answer, "id": f"a{number}"},
    ]


class Agent:
    """An agent whose ``AgentMemory`` is the README's, but for its limits of calls and time."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._turns: Counter[int] = Counter()

    @cached_property
    def _memory(self) -> AgentMemory:
        extractor = ModelExtractor.using(answer_extractor, "instant")
        limits = {"calls_per_hour": 10**8, "timeout_ms": _PATIENCE_MS}
        return AgentMemory(self._url, extractor, **limits)

    async def _open(self) -> Any:
        return await (connect if self._url.startswith("unix:") else Memory.open)(self._url)

    def _next_turn(self, user: int) -> tuple[Any, dict[str, str], dict[str, str]]:
        turn = turn_of(user, number := self._turns[user])
        self._turns[user] += 1
        return self._memory.of(f"u{user}", turn.conversation), *_messages(turn, number)

    def fill(self, users: list[int], turns: int) -> None:
        """Bring each user to a number of turns, in bulk."""
        waiting = iter(users)

        async def work(memory: Any) -> None:
            for user in waiting:
                await fill(memory, user, range(self._turns[user], turns))
                self._turns[user] = max(turns, self._turns[user])

        async def work_together() -> None:
            async with await self._open() as memory:
                await asyncio.gather(*[work(memory) for _ in range(_FILLED_AT_ONCE)])
                await save_cursors(memory)

        if not self._turns:
            self.talk(users[:1])  # AgentMemory sets up its spaces in the first turn.
        self.close()  # The learner would follow all these changes.
        asyncio.run(work_together())

    def talk(self, users: list[int]) -> list[tuple[float, float]]:
        """Take a turn of each user; return the seconds until it is stored, and until learned."""
        times_s = []
        for user in users:
            chat, asked, answer = self._next_turn(user)
            began_s = time.perf_counter()
            chat.after(answer, memories := chat.before([asked]))
            stored_s = time.perf_counter() - began_s
            assert self._memory.wait_for_learning(timeout_ms=_PATIENCE_MS), "a turn is not learned"
            times_s.append((stored_s, time.perf_counter() - began_s))
            assert str(memories) or self._turns[user] < 50, "a prompt is empty"
        return times_s

    def saturate(self, users: int, seconds: float) -> tuple[int, int]:
        """Let users talk at once without a pause; return their turns, and those not yet learned."""

        async def work(user: int, end_s: float) -> None:
            while time.monotonic() < end_s:
                chat, asked, answer = self._next_turn(user)
                await chat.aafter(answer, await chat.abefore([asked]))

        async def work_together() -> int:
            async with await self._open() as memory:
                end_s = time.monotonic() + seconds
                await asyncio.gather(*[work(user, end_s) for user in range(users)])
                return await self._missing(memory)

        earlier, unlearned = self._turns.total(), asyncio.run(work_together())
        return self._turns.total() - earlier, unlearned

    async def _missing(self, memory: Any) -> int:
        return 3 * self._turns.total() - await memory.space(SPACE).facts.count(everybody=True)

    def check(self, other_node: str = "") -> None:
        """Fail unless the memory has three texts for each turn: two messages and a fact.

        Another node must have them soon.
        """

        async def count() -> int:
            async with await self._open() as memory:
                return await self._missing(memory)

        async def have_arrived() -> bool:
            async with await connect(other_node) as memory:
                return not await self._missing(memory)

        if other_node:
            asyncio.run(eventually_answered(have_arrived, f"copy of all texts at {other_node}"))
            return
        self.close()
        missing = asyncio.run(count())
        assert not missing, f"{missing} texts are missing"

    def close(self) -> None:
        """Close the ``AgentMemory``; the next turn opens another."""
        if memory := vars(self).pop("_memory", None):
            memory.close()


class Mem0Agent:
    """The loop of mem0's README, ``search`` and ``add``, with the methods of ``Agent``."""

    def __init__(self, url: str, index: str = "hnsw") -> None:
        self._url, self._stack = url, ExitStack()
        self._memory = self._stack.enter_context(mem0_on(url, Path.cwd(), index))
        self._memory.llm.generate_response = answer_mem0
        self._turns: Counter[int] = Counter()

    def fill(self, users: list[int], turns: int) -> None:
        """Store the facts of each user's turns; mem0 searches no messages."""
        for user in users:
            for number in range(self._turns[user], turns):
                fact = fact_in(turn_of(user, number).asked)["text"]
                self._memory.add(fact, user_id=f"u{user}", infer=False)
                self._turns[user] += 1

    def talk(self, users: list[int]) -> list[tuple[float, float]]:
        """Take a turn of each user; return the seconds of its search, and until it is learned."""
        times_s = []
        for user in users:
            turn = turn_of(user, number := self._turns[user])
            self._turns[user] += 1
            began_s = time.perf_counter()
            found = self._memory.search(turn.asked, filters={"user_id": f"u{user}"})
            searched_s = time.perf_counter() - began_s
            self._memory.add(_messages(turn, number), user_id=f"u{user}")
            times_s.append((searched_s, time.perf_counter() - began_s))
            assert found["results"] or number < 50, "a search finds nothing"
        return times_s

    def check(self, url: str = "") -> None:
        """Fail unless mem0's database, which another URL may reach, has a fact for each turn."""
        import psycopg

        with psycopg.connect(url or self._url) as session:
            table = self._memory.vector_store.collection_name
            (count,) = session.execute(f"SELECT count(*) FROM {table}").fetchone()
        assert count == self._turns.total(), f"{self._turns.total() - count} facts are missing"

    def close(self) -> None:
        """Close mem0's connections."""
        self._stack.close()


def _agent_at(url: str, *options: str) -> Agent | Mem0Agent:
    return Mem0Agent(url, *options) if url.startswith("postgresql:") else Agent(url)


if __name__ == "__main__":
    serve(_agent_at)
