"""Proves that no member has some events of a stream, so that a gap can end without them.

A member may send a snapshot and then be lost, before any peer has fetched the events that the
snapshot covers. Every member then has a gap that nobody can fill, and no reader gets past it.

A peer only says whether it lacks *some* write of a range. So the search asks for one write at a
time: the first that the gap lacks of a former member. The write is lost if all members lack it.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from dataclasses import replace

from crdtmem.crdt.streams.event import EventGap
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.effects import Effect
from crdtmem.sync.messages import EventsRequest
from crdtmem.sync.session import PeerSession


class LostEventsSearch:
    """Asks all other members, write by write, for the events of former members in one gap."""

    def __init__(self, gap: EventGap, others: Set[int], former: list[int]) -> None:
        self.rest = replace(gap, after=gap.after.copy())
        """The gap without the writes that are proven to be lost."""
        self.lost = 0
        self.question = 0
        """The number that the answers to the open question have in place of a gap's position."""
        self._others = others
        self._former = former
        self._unanswered: set[int] = set()

    def ask(self, sessions: Mapping[int, PeerSession], question: int) -> list[Effect]:
        """Ask for the next write; return nothing if the search is over."""
        gap = self.rest
        self._former = [one for one in self._former if gap.through[one] > gap.after.get(one, 0)]
        if not (self._former and self._others <= sessions.keys()):
            return []
        origin, self.question, self._unanswered = self._former[0], question, {*self._others}
        held = gap.after.get(origin, 0)
        after, through = VersionVector({origin: held} if held else {}), {origin: held + 1}
        request = EventsRequest(question, gap.space, gap.stream, after, VersionVector(through))
        return [sessions[member].send(request) for member in sorted(self._others)]

    def note_answer(self, member: int, *, lacks: bool) -> bool:
        """Note a member's answer; return whether the open question is decided."""
        if not lacks:
            del self._former[0]
            return True
        self._unanswered.discard(member)
        if not self._unanswered:
            origin, after = self._former[0], self.rest.after
            after[origin] = after.get(origin, 0) + 1
            self.lost += 1
        return not self._unanswered
