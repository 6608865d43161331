"""Takes back what one agent wrote into a team's topic, in any order with other undos.

Findings stand side by side, and a settlement replaces many at once. So a topic is replayed by its
*originals*: an undo's copy stands for the claim that it repeats. An original belongs in the topic
unless it is undone, or a write that is not undone has replaced it, also by way of undone claims.

- Earlier undos count, unless they are undone in turn. An undo that has no claim to change writes a
  decision, so that a later undo does not bring the agent's settled findings back.
- A rule's settlement is undone with any finding that the rule got, and the rule then decides anew.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any, Final

from crdtmem.api.undo.claims import ClaimHistory
from crdtmem.api.undo.places import UndoContext
from crdtmem.api.undo.writes import AuthorWrites, origin_of, same_value, writes_undone_by
from crdtmem.api.versions import Version
from crdtmem.crdt.facts.findings import FINDING, SETTLED, finder_in, ids_in, mark_in

_MOST_REPLACED: Final = 10_000
"""How many of the claims that other agents have written and replaced are kept for the replay."""


class TopicHistory(ClaimHistory):
    """The claims of a fact in a team's space. Call ``conclude`` after the last version."""

    def __init__(self, writes: AuthorWrites) -> None:
        super().__init__(writes)
        self._originals: dict[str, Version] = {}
        self._copied: dict[str, str] = {}
        self._enders: dict[str, list[Version]] = {}
        self._deletions: set[str] = set()
        self._undos: dict[str, tuple[Version, AuthorWrites]] = {}
        self._replaced = deque[str]()
        self._is_topic = self._is_touched = False
        self._difference: tuple[list[Version], list[Version]] | None = None
        self.needs_note = False
        """Whether the undo takes back replaced findings, of which no earlier undo tells."""

    def note_undo(self, version: Version) -> None:
        """Note a version of any field, if an undo has written it."""
        if (mark := writes_undone_by(version)) is not None:
            self._undos[version.dot] = version, mark

    def add(self, version: Version, missing: Iterable[Sequence[int]]) -> None:
        """Add the next version of the claims, after ``note_undo``."""
        super().add(version, missing)
        is_own, is_undo = self._writes.include(version), version.dot in self._undos
        self._is_topic |= FINDING in version.metadata
        self._is_touched |= is_own
        for dot in version.superseded or ():
            # An undo that removes a copy may only take back the undo that made it.
            if (name := dot if is_undo else self._copied.get(dot, dot)) in self._originals:
                self._enders.setdefault(name, []).append(version)
                if not (is_own or self._writes.include(self._originals[name])):
                    self._replaced.append(name)
        if not version.removed:
            same = (
                [one for one in self._originals.values() if _repeats(version, one)]
                if is_undo
                else []
            )
            if same:
                self._copied[version.dot] = same[0].dot
            else:
                self._originals[version.dot] = version
        elif not self.live:
            self._deletions.add(version.dot)
        while len(self._replaced) > _MOST_REPLACED:
            if (name := self._replaced.popleft()) not in self._copied.values():
                self._originals.pop(name, None)
                self._enders.pop(name, None)

    def conclude(self, by: UndoContext) -> None:
        """Find the claims to remove and to restore. A fact without findings is undone as usual."""
        if not self._is_topic:
            return
        if not self._is_touched:
            self._difference = [], []
            return
        marks, void = self._marks_in_force()
        own = self._with_rulings({*filter(self._is_own, self._originals)}, by)
        earlier = {
            name
            for name, one in self._originals.items()
            if any(mark.include(one) for mark in marks)
            or any(e.dot in self._undos and e.dot not in void for e in self._enders.get(name, ()))
        }
        undone = own | self._with_rulings(earlier, by)
        gone = undone | self._ended(undone, [self._writes, *marks])
        names = {dot: self._copied.get(dot, dot) for dot in self.live}
        removed = {d for d, name in names.items() if name in own or (d in void and name in gone)}
        staying = [one for dot, one in self.live.items() if dot not in removed]
        absent = self._enders.keys() - gone - {*names.values()}
        back = [one for name, one in self._originals.items() if name in absent]
        beside = [self._originals.get(names[one.dot], one) for one in staying] + back
        self.needs_note = bool(staying and own - earlier)
        self._difference = (
            [one for dot, one in self.live.items() if dot in removed],
            [one for one in back if self._may_return(one, beside, by.now_us)],
        )

    def written(self) -> list[Version]:
        """Return the claims to remove."""
        return super().written() if self._difference is None else self._difference[0]

    def to_restore(self, now_us: int) -> list[Version]:
        """Return the claims to write again."""
        return super().to_restore(now_us) if self._difference is None else self._difference[1]

    def _is_own(self, name: str) -> bool:
        return self._writes.include(self._originals[name])

    def _marks_in_force(self) -> tuple[list[AuthorWrites], set[str]]:
        """Return the earlier undos that hold, and the dots of the undos' writes that are undone."""
        marks, void = list[AuthorWrites](), set[str]()
        for version, mark in reversed(self._undos.values()):
            later = [one.author for one in (self._writes, *marks) if one.include(version)]
            if later:
                void.add(version.dot)
            # An author's undo of its own writes outlasts a further undo of that author.
            if {*later} <= {mark.author} and mark not in marks:
                marks.append(mark)
        return marks, void

    def _with_rulings(self, names: set[str], by: UndoContext) -> set[str]:
        """Return some originals, and the settlements that a rule has made of any of them."""
        found, ids = set[str](), set[bytes]()
        for name, one in self._originals.items():
            mark = mark_in(one.metadata)
            if name in names or (one.trust <= by.trust and ids & ids_in(mark.votes)):
                found.add(name)
                ids.add(mark.id)
        return found

    def _ended(self, undone: set[str], marks: Sequence[AuthorWrites]) -> set[str]:
        """Return the originals that would be replaced or removed without the undone writes too."""
        ended, covered = set[str](), set[str]()
        for name, one in reversed(self._originals.items()):
            for ender in self._enders.get(name, ()):
                has_expired = (one.expires_at_us or ender.physical_us + 1) <= ender.physical_us
                if has_expired or ender.dot in self._undos:
                    continue
                is_undone = ender.dot in undone or any(mark.include(ender) for mark in marks)
                if not is_undone or ender.dot in covered:
                    ended.add(name)
                    # The removal of one claim among several says nothing of its predecessors.
                    if not ender.removed or ender.dot in self._deletions:
                        covered.add(name)
        return ended

    def _may_return(self, claim: Version, beside: Sequence[Version], now_us: int) -> bool:
        """Return whether a claim has not expired, and was neither corrected nor settled since."""
        ended = self._enders[claim.dot][-1].order
        for other in beside:
            is_finding = FINDING in other.metadata and other.value.get("source") != SETTLED
            corrects = other.order > claim.order and _voice_of(other) == _voice_of(claim)
            if corrects if is_finding else other.order > ended:
                self.changed_by = other.author
                return False
        return claim.expires_at_us is None or claim.expires_at_us > now_us


def _repeats(copy: Version, original: Version) -> bool:
    return origin_of(copy) == origin_of(original) and same_value(copy, original)


def _voice_of(finding: Version) -> tuple[Any, ...]:
    """Return the agent and the conversation of a finding, or the region in place of the latter."""
    run = mark_in(finding.metadata).run or finding.region
    return finding.author, finder_in(finding.metadata), finding.trust, run
