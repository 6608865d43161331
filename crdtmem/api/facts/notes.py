"""``Notes``: a set of short records beside a user's facts, for the workers that serve that user.

The set lies in the facts' own space, so a node reads it within a step, and a note can share a
message's transaction. Each note is about the user, so an erasure takes it. Any client may have
written a note: a reader skips those of another shape, and checks ``trust_of`` before it acts.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from crdtmem.api.facts.reader import FactsRead
from crdtmem.crdt.datatypes.codes import SET
from crdtmem.crdt.entries import Entry
from crdtmem.crdt.facts.fact_ids import fact_id
from crdtmem.crdt.subjects import with_persons
from crdtmem.replica.transaction import Operation, Options


def options_of_notes(about: Sequence[str], lifetime_us: int | None = None) -> Options:
    """Return the options of a write of notes. Its lifetime does not prolong earlier notes."""
    ttl_ms = None if lifetime_us is None else lifetime_us // 1_000
    return Options(ttl_ms=ttl_ms, renews=False, metadata=with_persons({}, about))


class Notes[N: tuple[Any, ...]]:
    """The notes under one key, which are about some persons.

    A ``kind`` is a named tuple with defaults.
    """

    def __init__(self, facts: FactsRead, key: str, about: Iterable[str], kind: type[N]) -> None:
        self._backend = facts._backend
        self._place = facts._space, SET, key
        self._about = sorted(about)
        self._kind: Any = kind

    @classmethod
    def of(cls, facts: FactsRead, name: str, scopes: Mapping[str, str], kind: type[N]) -> Notes[N]:
        """Return the notes of one ``name`` for some scopes."""
        about = [scopes["user"]] if "user" in scopes else []
        return cls(facts, f"{name} {fact_id(scopes)}", about, kind)

    async def read(self) -> list[N]:
        """Return all notes, by one read."""
        if not (elements := (await self._backend.read(*self._place)).value):
            return []
        shape = [*map(type, self._kind())]
        rows = [one for one in elements if isinstance(one, list | tuple)]
        return [self._kind(*one) for one in rows if [*map(type, one)] == shape]

    async def entries(self, note: N) -> Sequence[Entry]:
        """Return the writes of a note; none if it has gone."""
        return (await self._backend.read_member(*self._place, [*note])).entries

    async def trust_of(self, note: N) -> int:
        """Return the highest trust with which a note was written; -1 if it has gone."""
        return max([stamp.trust for _, _, stamp in await self.entries(note)], default=-1)

    def adding(self, notes: Iterable[N], lifetime_us: int | None = None) -> list[Operation]:
        """Return the writes that add some notes."""
        options = options_of_notes(self._about, lifetime_us)
        return [Operation(*self._place, "add", ([*one],), options) for one in notes]

    def removing(self, notes: Iterable[N]) -> list[Operation]:
        """Return the writes that remove some notes."""
        options = options_of_notes(self._about)
        return [Operation(*self._place, "remove", ([*one],), options) for one in notes]
