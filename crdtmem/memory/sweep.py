"""Carries out one visit of the node's sweeper (``memory.sweeper``): all that is due for one id.

Each write has the trust of the deletion that it completes, so a marker reaches no further than its
author could. Every node visits by itself; equal deletions and equal cuts merge.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from crdtmem.api.facts.cuts import merged_cut, united
from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.facts import Facts
from crdtmem.api.facts.lasting_marks import due_endings
from crdtmem.api.facts.linked import SPARED_REPLIES, WITHDRAWN, WITHHELD, highest_trust
from crdtmem.api.facts.markers import marker_notes, markers_of
from crdtmem.api.facts.orphans import deletions_of
from crdtmem.api.facts.replies import replies_to
from crdtmem.api.facts.rescued import judge_rescued
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.turns import CUT, USER_TURN
from crdtmem.crdt.subjects import persons_of
from crdtmem.replica.facts.sweep_targets import is_rescued, is_revenant
from crdtmem.replica.facts.users import Place

SWEEPER: Final = "sweeper"
"""The author of the sweeper's writes."""


class Sweep:
    """A visit of one memory, by a session that is made from the context at its beginning."""

    def __init__(self, session: Session, space: SpaceName, memory_id: str) -> None:
        self._session, self._space, self._id = session, space, memory_id
        self._facts = self._as(0)
        self._notes = marker_notes(self._facts, memory_id)

    def _as(self, trust: int) -> Facts:
        return self._session.session(author=SWEEPER, trust=trust).space(self._space)._facts()

    async def run(self, place_of: Callable[[], Place]) -> None:
        """Delete the orphans of an absent memory, or else settle its markers and cuts."""
        # Read first, so that the marker of a deletion during this visit is not taken for stale.
        markers = await markers_of(self._facts, self._id)
        if (fact := await self._facts._without_verdicts(self._id)) is not None:
            is_unwanted = is_revenant(place_of()) or any(one.has(WITHHELD) for one in markers)
            if not (markers and is_unwanted and await self._delete_again(fact)):
                for marker in markers:
                    writer = self._as(max(await self._notes.trust_of(marker), 0))
                    await writer._apply_all(self._notes.removing([marker]))
                await self._settle(fact, is_rescued(place_of()) and not markers)
                return
        if deletions := await deletions_of(self._facts, self._id):
            trust = max([one.trust for one in deletions])
            await self._as(trust)._deleter().delete_missed(deletions)

    async def _settle(self, fact: Fact, was_lost: bool) -> None:
        """Unite the concurrent cuts of a stored memory, and judge it if a rescue has written it."""
        deleter = self._as(highest_trust(fact))._deleter()
        goes, cut = await judge_rescued(self._facts, fact) if was_lost else (False, None)
        if goes and fact.source == USER_TURN:
            # A new marker would take the facts that the turn's deletion has spared.
            await deleter.purge([fact], None)
        elif goes:
            await deleter.delete([], [fact])
        else:
            await deleter.cut(united(filter(None, [cut, merged_cut(fact)])))

    async def _delete_again(self, turn: Fact) -> bool:
        """Delete a forgotten turn that a region has stored unawares; return whether it was one."""
        for _, marker, trust, _ in await deletions_of(self._facts, self._id):
            # The user may have sent a withdrawn message again, but a cut restores nothing.
            if highest_trust(turn) <= trust and (CUT in turn.metadata or not marker.has(WITHDRAWN)):
                takes_replies = turn.source == USER_TURN and marker.has(SPARED_REPLIES)
                replies = await replies_to(self._facts, [turn]) if takes_replies else []
                deleter = self._as(trust)._deleter()
                await deleter.delete([], [one for one in replies if not marker.spares(one.id)])
                await deleter.purge([turn], None)
                return True
        return False

    async def mark(self) -> None:
        """Let the turns that a fact outdates stay so after its expiry, and no others."""
        for turn, step in await due_endings(self._facts, self._id):
            await self._as(highest_trust(turn))._apply_all([step])

    async def lasting(self) -> list[int]:
        """Return the dots of the memory's markers that have no expiry yet."""
        entries = [
            one for note in await self._notes.read() for one in await self._notes.entries(note)
        ]
        return [dot for dot, _, stamp in entries if stamp.expires_at_us is None]

    async def let_expire(self, lifetime_us: int, is_due: Callable[[int], bool]) -> None:
        """Give an expiry to each marker whose lasting entries have dots that are due."""
        for marker in await self._notes.read():
            entries = await self._notes.entries(marker)
            lasting = [dot for dot, _, stamp in entries if stamp.expires_at_us is None]
            if lasting and all(map(is_due, lasting)):
                notes = marker_notes(self._facts, self._id, persons_of(entries))
                writer = self._as(max([stamp.trust for _, _, stamp in entries]))
                await writer._apply_all(notes.adding([marker], lifetime_us))
