"""Defines the *marker* that a deletion leaves for the writes which it could not see.

A marker is a note under the id of the deleted memory, and shares the deletion's transaction. So
replication, snapshots, rescues, exports, undo and erasure need no code for it. It counts only while
its memory is absent. An id is a digest by which a guess of the text can be confirmed, so the node's
sweeper gives the marker an expiry once every member's concurrent writes have arrived.

A purge, an undo and a program of 0.7.0 leave none: ``orphans`` reads the history for these.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.linked import SPARED, SPARED_REPLIES
from crdtmem.api.facts.notes import Notes
from crdtmem.api.facts.reader import FactsRead
from crdtmem.crdt.datatypes.fact import SCOPES
from crdtmem.crdt.facts.turns import MARKER, SPEAKERS, listed_in
from crdtmem.replica.transaction import Operation

_SPARED_LETTERS: Final = 10
"""So much of an id tells apart the few memories that name one turn."""


class Marker(NamedTuple):
    """The record of one deletion."""

    at_us: int = 0
    reasons: str = ""
    """The names of the deletion's record (see ``linked``), with spaces between them."""
    spared: str = ""
    """The beginnings of the ids of the facts and replies that stay."""
    owner: str = ""
    """The scopes of the deleted memory, as JSON."""

    @classmethod
    def of(cls, record: Mapping[str, Any], scopes: Mapping[str, str], at_us: int) -> Marker:
        """Return the marker for the record of a deletion."""
        spared = [*listed_in(record, SPARED), *listed_in(record, SPARED_REPLIES)]
        beginnings = " ".join([one[:_SPARED_LETTERS] for one in spared])
        return cls(at_us, " ".join(sorted(record)), beginnings, json.dumps(scopes, sort_keys=True))

    def has(self, reason: str) -> bool:
        """Return whether the deletion's record has a name, such as ``WITHDRAWN``."""
        return reason in self.reasons.split()

    def spares(self, memory_id: str) -> bool:
        """Return whether the deletion has seen a linked memory, and left it."""
        return memory_id[:_SPARED_LETTERS] in self.spared.split()

    @property
    def scopes(self) -> dict[str, str]:
        """The scopes of the deleted memory; empty if a client has written anything else."""
        try:
            named = json.loads(self.owner)
        except ValueError, RecursionError:
            return {}
        pairs = named.items() if isinstance(named, dict) else ()
        return {name: one for name, one in pairs if name in SCOPES and one and isinstance(one, str)}


def marker_notes(facts: FactsRead, memory_id: str, about: Collection[str] = ()) -> Notes[Marker]:
    """Return the markers of a memory. Regions that delete it concurrently leave one each."""
    return Notes(facts, MARKER + memory_id, about, Marker)


async def markers_of(facts: FactsRead, memory_id: str) -> list[Marker]:
    """Return the markers of a memory of these facts' scopes, by one read."""
    return [one for one in await marker_notes(facts, memory_id).read() if facts._covers(one.scopes)]


def marking(facts: FactsRead, fact: Fact, record: Mapping[str, Any]) -> list[Operation]:
    """Return the write of a memory's marker; none if no answer or learned fact can name it."""
    if not (fact.user or fact.source in SPEAKERS):
        return []
    marker = Marker.of(record, fact.scopes, facts._backend.now_us())
    about = {*fact.about, *filter(None, [fact.user])}
    return marker_notes(facts, fact.id, about).adding([marker])
