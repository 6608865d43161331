"""Decides which users' turns may go to the model now: by pauses, and by shares of the budget.

A lone user may use the whole budget, and one of several users about half. Old turns use half of the
calls that new turns have left, and count for no user's share.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from typing import Final

from crdtmem.api.facts.model_calls import HOUR_S, CallBudget
from crdtmem.learning.backlog import Lane

_OWN_PER_LEFT: Final = 9
"""One of several users has at most so many times the calls that are left, which keeps some free."""


class Pacing:
    """The calls of the last hour by lane, and the pauses after failures."""

    def __init__(self, budget: CallBudget) -> None:
        self._budget = budget
        self._calls: deque[tuple[float, Lane]] = deque()
        self._calls_by_lane = Counter[Lane]()
        self._old_calls = 0
        self._served_s: dict[Lane, float] = {}
        self._paused_until_s: dict[Lane | None, float] = {}

    def note_call(self, lane: Lane) -> None:
        """Count a call for a lane."""
        self._served_s[lane] = _now_s()
        self._calls.append((_now_s(), lane))
        self._calls_by_lane[lane] += 1
        self._old_calls += lane.is_old

    def rank(self, lane: Lane) -> tuple[bool, float]:
        """Return a key that sorts lanes: new turns first, and then by the time of the last call."""
        return lane.is_old, self._served_s.get(lane, float("-inf"))

    def pause(self, lane: Lane | None, pause_s: float) -> None:
        """Pause a lane, or all lanes with ``None``."""
        now_s = _now_s()
        running = {one: end_s for one, end_s in self._paused_until_s.items() if end_s > now_s}
        self._paused_until_s = running | {lane: max(now_s + pause_s, running.get(lane, now_s))}

    def is_paused(self, lane: Lane | None) -> bool:
        """Return whether a lane waits after a failure; with ``None``, whether all lanes do."""
        ends_s, ahead = self._paused_until_s, lane and Lane(lane.user)
        return any(ends_s[one] > _now_s() for one in (None, lane, ahead) if one in ends_s)

    def lacks_calls(self, lane: Lane) -> bool:
        """Return whether the budget, or the lane's share of it, is used up."""
        while self._calls and self._calls[0][0] + HOUR_S <= _now_s():
            _, caller = self._calls.popleft()
            self._calls_by_lane[caller] -= 1
            self._old_calls -= caller.is_old
            if not self._calls_by_lane[caller]:
                del self._calls_by_lane[caller], self._served_s[caller]
        own, allowed = self._calls_by_lane[Lane(lane.user)], self._budget.calls_per_hour
        left = allowed - len(self._calls)
        if self._budget.wait_s() or (lane.is_old and self._old_calls >= left):
            return True
        is_alone = own + self._old_calls == len(self._calls)
        return not is_alone and own > min(allowed / 2, _OWN_PER_LEFT * left)

    def allows(self, lane: Lane) -> bool:
        """Return whether a lane may be served now; old turns wait whenever new turns would."""
        return not (self.is_paused(lane) or self.lacks_calls(lane))


def _now_s() -> float:
    return asyncio.get_running_loop().time()
