"""Indexes the topics of one team: their order in time, and the standing rules.

A read model like ``FactIndex``: the first use reads all topics, and later uses only those that were
written or have expired since.

Invariant: after ``catch_up`` the index equals one that is built from the present state.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from crdtmem.crdt.datatypes.fact import CLAIM, KIND, metadata_of
from crdtmem.crdt.entries import Entry, FieldSlots
from crdtmem.crdt.facts.findings import found_us
from crdtmem.crdt.facts.moves import first_position
from crdtmem.crdt.scopes import is_within
from crdtmem.replica.facts.views import is_judged
from crdtmem.replica.read_results import SpaceReader

_CLAIMS_PER_SLICE: Final = 200


class TopicRow(NamedTuple):
    """What the index keeps of one topic. A topic with verdicts has no ``version``."""

    newest: Entry
    trust: int
    claims: int
    version: int | None
    ends_us: int | None

    @property
    def position(self) -> tuple[int, int, int]:
        """Sorts topics by their latest findings."""
        return _position(self.newest)


def _position(claim: Entry) -> tuple[int, int, int]:
    return found_us(claim[2]), *first_position(claim)


class TopicIndex:
    """The topics of a team. Its owner adds the ids of written facts to ``stale``."""

    def __init__(
        self, team: str, ids: Iterable[str], version: Callable[[list[Entry]], int]
    ) -> None:
        self._scopes = {"agent": team}
        self._version = version
        self._by_time: list[tuple[tuple[int, int, int], str]] = []
        self._ends: list[tuple[int, str]] = []
        self.stale = set(ids)
        self.rows: dict[str, TopicRow] = {}
        self.kinds: dict[str, str] = {}
        """The kinds of the facts that have one."""
        self.claims = 0

    def newest(self, count: int) -> list[str]:
        """Return the ids of the topics with the latest claims, the newest first."""
        return [key for _, key in self._by_time[: -count - 1 : -1]]

    def catch_up(self, places: Mapping[str, FieldSlots], reader: SpaceReader) -> bool:
        """Read one slice of the changed topics; return whether none is left."""
        if not self.stale:
            ended = self._ends[: bisect_left(self._ends, (reader.now_us + 1, ""))]
            self.stale.update([key for _, key in ended])
        read = 0
        while self.stale and read < _CLAIMS_PER_SLICE:
            key = self.stale.pop()
            self._remove(key)
            read += 1 + self._add(key, places.get(key) or {}, reader)
        return not (self.stale or (self._ends and self._ends[0][0] <= reader.now_us))

    def _add(self, key: str, place: FieldSlots, reader: SpaceReader) -> int:
        claims = [one for one in reader.live(place.get(CLAIM)) if is_within(self._scopes, one[1])]
        if not claims:
            return 0
        entries = [entry for slot in place.values() for entry in reader.live(slot)]
        ends_us = [end for _, _, stamp in entries if (end := stamp.expires_at_us)]
        row = self.rows[key] = TopicRow(
            max(claims, key=_position),
            max(stamp.trust for _, _, stamp in claims),
            len(claims),
            None if is_judged(place) else self._version(entries),
            min([end for end in ends_us if end > reader.now_us], default=None),
        )
        insort(self._by_time, (row.position, key))
        if row.ends_us is not None:
            insort(self._ends, (row.ends_us, key))
        if kind := metadata_of(place, KIND, reader):
            self.kinds[key] = kind
        self.claims += row.claims
        return len(claims)

    def _remove(self, key: str) -> None:
        if (row := self.rows.pop(key, None)) is None:
            return
        del self._by_time[bisect_left(self._by_time, (row.position, key))]
        if row.ends_us is not None:
            del self._ends[bisect_left(self._ends, (row.ends_us, key))]
        self.kinds.pop(key, None)
        self.claims -= row.claims
