"""Decides which users' turns may go to the model now: by pauses, and by shares of the budget."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from typing import Final

from crdtmem.api.facts.model_calls import HOUR_S, CallBudget

_OWN_PER_LEFT: Final = 9
"""A user's calls are at most so many times the calls that are left, which keeps a tenth free."""


class Pacing:
    """The calls of the last hour by user, and the pauses after failures."""

    def __init__(self, budget: CallBudget) -> None:
        self._budget = budget
        self._calls: deque[tuple[float, str]] = deque()
        self._calls_by_user = Counter[str]()
        self._served_s: dict[str, float] = {}
        self._paused_until_s: dict[str | None, float] = {}

    def note_call(self, user: str) -> None:
        """Count a call for a user."""
        self._served_s[user] = _now_s()
        self._calls.append((_now_s(), user))
        self._calls_by_user[user] += 1

    def served_s(self, user: str) -> float:
        """Return the time of a user's last call; the user with the earliest time comes next."""
        return self._served_s.get(user, float("-inf"))

    def pause(self, user: str | None, pause_s: float) -> None:
        """Pause a user, or all users with ``None``."""
        now_s = _now_s()
        running = {one: end_s for one, end_s in self._paused_until_s.items() if end_s > now_s}
        self._paused_until_s = running | {user: max(now_s + pause_s, running.get(user, now_s))}

    def is_paused(self, user: str | None) -> bool:
        """Return whether a user waits after a failure; with ``None``, whether all users do."""
        ends_s = self._paused_until_s
        return any(ends_s[one] > _now_s() for one in (None, user) if one in ends_s)

    def lacks_calls(self, user: str) -> bool:
        """Return whether the budget, or the user's share of it, is used up."""
        while self._calls and self._calls[0][0] + HOUR_S <= _now_s():
            _, caller = self._calls.popleft()
            self._calls_by_user[caller] -= 1
            if not self._calls_by_user[caller]:
                del self._calls_by_user[caller], self._served_s[caller]
        own, allowed = self._calls_by_user[user], self._budget.calls_per_hour
        if self._budget.wait_s() or own > _OWN_PER_LEFT * (allowed - len(self._calls)):
            return True
        return len(self._calls_by_user) > 1 and own > allowed / 2

    def allows(self, user: str) -> bool:
        """Return whether a turn of a user may be learned now."""
        return not (self.is_paused(user) or self.lacks_calls(user))


def _now_s() -> float:
    return asyncio.get_running_loop().time()
