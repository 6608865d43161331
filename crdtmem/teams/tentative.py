"""``TentativeClaims``: a finding or a settlement of a turn that a guard may still reject.

Colleagues read it at once, but it only overrules the findings that it corrects. They are removed
when the turn is confirmed. So a rejection deletes one claim and restores none, and no restored
finding can outlive another region's deletion. After a crash the correction holds, and the agent's
next one removes what it has overruled.
"""

from __future__ import annotations

from collections.abc import Sequence

from crdtmem.api.facts import Fact
from crdtmem.crdt.facts.findings import ids_in
from crdtmem.crdt.facts.verdicts import REPLACED_BY
from crdtmem.crdt.facts.votes import Vote
from crdtmem.teams.topic import Claimed, Topic


class TentativeClaims:
    """What one call writes. It is noted before the commit, whose outcome may stay unknown."""

    def __init__(self) -> None:
        self.ids: set[bytes] = set()
        """The ids of its claims, one for each attempt."""
        self.fact_ids: list[str] = []
        """The fact of its topic; after a settlement also its rivals. Empty once it is ended."""
        self.loser: Fact | None = None
        """The fact of a finding, if that had lost against another, which is to be contested."""
        self.is_being_taken_back = False
        """Whether a rejection has begun, whose retry must go on although the claims are gone."""
        self._replaced: set[bytes] = set()

    def note_finding(self, fact_id: str, before: Claimed | None, replaced: Sequence[Vote]) -> None:
        """Note the topic of a finding, and the findings that stay stored until its confirmation."""
        self.fact_ids, self._replaced = [fact_id], {one.id for one in replaced}
        if before and any(one.relation == REPLACED_BY for one in before.fact.verdicts):
            self.loser = before.fact

    def note_settlement(self, topic: Topic) -> None:
        """Note the topic of a settlement, which has nothing left to do at its confirmation."""
        self.fact_ids = [one.fact.id for one in topic.claimed]

    @property
    def has_work_left(self) -> bool:
        """Whether the confirmation has anything to write."""
        return bool(self._replaced or self.loser)

    def own_in(self, topic: Claimed) -> list[Vote]:
        """Return the call's claims that a topic has."""
        return [one for one in _stored_in(topic) if one.id in self.ids]

    def with_rulings_in(self, topic: Claimed) -> list[Vote]:
        """Return these claims, and the settlements that the team's rule has made with them."""
        rulings = [one for one in _stored_in(topic) if self.ids & ids_in(one.mark.votes)]
        return [*self.own_in(topic), *rulings]

    def replaced_in(self, topic: Claimed) -> list[Vote]:
        """Return the findings that go at the confirmation."""
        return [one for one in _stored_in(topic) if one.id in self._replaced]


def _stored_in(topic: Claimed) -> list[Vote]:
    return [*topic.votes, *topic.overruled]
