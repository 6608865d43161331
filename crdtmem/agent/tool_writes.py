"""``ToolWrites``: the writes of a turn's tools that a guard's rejection takes back.

While the user's message is pending, ``remember`` and ``forget`` make a durable write that can be
taken back, and leave the rest to the turn's end. Any end but a rejection confirms them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Literal, NamedTuple


class TentativeWrite(NamedTuple):
    """The two ways to end a tool's write. Each may be repeated after an error."""

    confirm: Callable[[], Awaitable[object]]
    take_back: Callable[[], Awaitable[object]]


class ToolWrites:
    """The tentative writes of one turn, including those of its sub-agents."""

    def __init__(self) -> None:
        self.state: Literal["final", "tentative", "rejected"] = "final"
        """Whether a tool writes for good, tentatively, or not at all."""
        self.name = ""
        """The name of the turn in its holds; empty until it has one."""
        self.outdated: tuple[str, ...] = ()
        """The memories that the turn's pending edit will withdraw."""
        self._writes: deque[TentativeWrite] = deque()

    @property
    def are_open(self) -> bool:
        """Whether a write waits for the turn's end."""
        return bool(self._writes)

    async def add(self, write: TentativeWrite) -> None:
        """Keep a write, or end it at once if the turn has ended while the tool was running."""
        self._writes.append(write)
        if self.state != "tentative":
            await self.end()

    async def end(self) -> None:
        """Take all writes back if the turn is rejected, and else confirm them, in their order."""
        if self.state == "tentative":
            self.state = "final"
        while self._writes:
            write = self._writes.popleft()
            try:
                await (write.take_back() if self.state == "rejected" else write.confirm())
            except BaseException:
                self._writes.appendleft(write)
                raise
