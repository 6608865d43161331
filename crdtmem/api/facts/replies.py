"""Finds the assistant's replies to users' turns, without reading the rest of a long conversation.

Listings run from the newest write backwards, and an update, import or undo moves a turn in them.
So the turns that follow a turn are read in windows of their time of creation.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.reader import FactsRead
from crdtmem.crdt.turns import ASSISTANT_TURN, MESSAGE, TURNS

_PAGE: Final = 32
_FIRST_WINDOW_US: Final = 50_000
_GROWTH: Final = 16


def place_of(turn: Fact) -> tuple[int, ...]:
    """Return a turn's place in its conversation; an import, undo or update changes ``order``."""
    return turn.created_at_us or turn.recorded_at_us, *turn.order


def in_scopes_of(facts: FactsRead, fact: Fact) -> FactsRead:
    """Return a reader of a fact's own scopes, whose listings visit no other user."""
    return FactsRead(facts._backend, facts._space, facts.instructions, fact.scopes)


class _Stretch:
    """The turns of a conversation from one turn on, read as far as they are asked for."""

    def __init__(self, facts: FactsRead, first: Fact) -> None:
        self._facts = in_scopes_of(facts, first)
        self._turns: list[Fact] = []
        self._unread_us: int | None = place_of(first)[0]
        # Most conversations are short, so the first window has no end.
        self._window_us: int | None = None

    def has(self, turn: Fact) -> bool:
        """Return whether the stretch has been read up to a turn that follows its first one."""
        return self._unread_us is None or place_of(turn)[0] < self._unread_us

    async def after(self, turn: Fact) -> Fact | None:
        """Return the next turn, or ``None`` at the end of the conversation."""
        while (at := bisect_right(self._turns, place_of(turn), key=place_of)) == len(self._turns):
            if self._unread_us is None:
                return None
            await self._read_window(self._unread_us)
        return self._turns[at]

    async def _read_window(self, first_us: int) -> None:
        """Read the next window and widen it; if it exceeds a page, only narrow it."""
        width_us = self._window_us
        end = {} if width_us is None else {"lt": first_us + width_us}
        where = {**TURNS, "created_at_us": {"gte": first_us, **end}}
        page = await self._facts.get_all(where=where, limit=_PAGE, everybody=True)
        listed = page.facts
        if page.after is not None:
            if width_us != 1:
                # The end of the window moves halfway to the turns that did not fit.
                half_us = (min([place_of(one)[0] for one in page], default=0) - first_us) // 2
                self._window_us = max(min(half_us, width_us or self._first_width_us(first_us)), 1)
                return
            listed = [one async for one in self._facts.every(where=where, everybody=True)]
        own = [one for one in listed if one.scopes == self._facts.scopes]
        self._turns += sorted(own, key=place_of)
        self._unread_us = end.get("lt")
        is_past = first_us + (width_us or 0) < self._facts._backend.now_us()
        self._window_us = width_us * _GROWTH if width_us and is_past else None

    def _first_width_us(self, first_us: int) -> int:
        # Turns of a region whose clock is ahead lie in the future, however far.
        return max(_FIRST_WINDOW_US, first_us - self._facts._backend.now_us())


async def replies_to(facts: FactsRead, turns: Iterable[Fact]) -> list[Fact]:
    """Return the assistant's turns that answer some turns of users.

    In a session or run, one answer serves all questions in a row. Without these, the next question
    may begin another conversation, so the answer has to follow directly.
    """
    stretches: dict[str, _Stretch] = {}
    replies: dict[str, Fact] = {}
    passed: set[str] = set()
    for turn in sorted(turns, key=place_of):
        if turn.id in passed:
            continue
        if (stretch := stretches.get(repr(turn.scopes))) is None or not stretch.has(turn):
            stretch = stretches[repr(turn.scopes)] = _Stretch(facts, turn)
        last, marks = turn, [None, turn.metadata.get(MESSAGE)]
        while later := await stretch.after(last):
            is_same_message = later.recorded_at_us == turn.recorded_at_us
            if later.source == ASSISTANT_TURN:
                if later.metadata.get(MESSAGE) not in marks:
                    break  # It answers a message that has been deleted or filtered.
                replies[later.id] = later
            elif last.id in replies or not (turn.session or turn.run or is_same_message):
                break
            marks.append(later.metadata.get(MESSAGE))
            passed.add((last := later).id)
    return [*replies.values()]
