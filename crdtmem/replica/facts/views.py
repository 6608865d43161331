"""Shows single facts to a query: only the claims of its scopes, and without copying values."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from crdtmem.crdt.datatypes.fact import (
    CLAIM,
    FactType,
    claim_digest,
    jointly,
    metadata_of,
    shown_claim,
    tags_of,
)
from crdtmem.crdt.entries import CONFIDENCE, EVIDENCE, SUBJECTS, Entry, Slot, as_siblings, as_slot
from crdtmem.crdt.facts.moves import MOVING, first_dot, first_position, without_pending
from crdtmem.crdt.facts.verdicts import COMPATIBLE, HIDDEN, Rulings, may_conflict, other_of
from crdtmem.crdt.scopes import is_within
from crdtmem.replica.facts.rows import INDEXED
from crdtmem.replica.facts.users import Finder
from crdtmem.replica.read_results import SpaceReader

Lookup = Callable[[str], Any]
"""Returns the value of a record under a name, ``None`` if it has none."""

Position = tuple[int, int]
"""Where a fact stands among all, newest first: order and dot of the claim that is shown.

As a cursor, the high bits of the dot's sequence may name the moment of the first page.
"""

_FACT: Final = FactType()
CLAIMED: Final = frozenset(
    {"text", "object", "valid_at_us", "invalid_at_us", "source", "instruction", "created_at_us"}
) | frozenset(INDEXED)
STAMPED: Final[Mapping[str, Callable[[Entry], Any]]] = {
    "author": lambda entry: entry[2].author,
    "region": lambda entry: entry[2].region,
    "trust": lambda entry: entry[2].trust,
    "recorded_at_us": lambda entry: entry[2].recorded_us,
    "expires_at_us": lambda entry: entry[2].expires_at_us,
    "confidence": lambda entry: entry[2].metadata.get(CONFIDENCE),
    "about": lambda entry: entry[2].metadata.get(SUBJECTS),
    "evidence": lambda entry: entry[2].metadata.get(EVIDENCE),
}


BY_SOURCE: Final = "$by_source"
"""The name of a fact's claims, each as a ``Lookup``, if their sources differ."""

BY_FINDING: Final = "$by_finding"
"""The name of all stored claims of a team's topic, each as a ``Lookup``."""


def nested_value(look: Lookup, name: str) -> Any:
    """Return the value under a name, or under names of nested maps joined by dots."""
    held = look(name)
    parts = name.split(".")
    for count in range(len(parts) - 1, 0, -1):
        if held is not None:
            break
        outer = look(".".join(parts[:count]))
        if type(outer) is dict:
            held = nested_value(outer.get, ".".join(parts[count:]))
    return held


def position_of(claims: tuple[Entry, ...], reader: SpaceReader) -> Position:
    """Return the position of a fact with these claims."""
    if reader.team is not None:
        # The leader of a topic may change without a write to it.
        return max(map(first_position, claims))
    return first_position(shown_claim(claims, reader)[1])


def is_judged(place: Mapping[Any, Slot]) -> bool:
    """Return whether a fact stores a verdict other than ``compatible``."""
    for field, slot in place.items():
        if field != CLAIM and other_of(field):
            if any(entry[1]["relation"] != COMPATIBLE for entry in as_siblings(slot)):
                return True
    return False


class FactView:
    """A view of one fact for filters, which copies no values."""

    __slots__ = ("_claim", "_entries", "_entry", "_id", "_kept", "_place", "_reader", "_views")

    def __init__(
        self,
        identity: str,
        place: Any,
        entries: tuple[Entry, ...],
        reader: SpaceReader,
        views: FactViews,
    ) -> None:
        self._views = views
        self._kept: dict[str, Any] | None = None
        self._id = identity
        self._place: dict[Any, Any] = place
        self._entries = entries
        self._reader = reader
        self._claim, self._entry = shown_claim(entries, reader, place)

    def keep(self) -> None:
        """Keep the present entries of the fact for later lookups."""
        self._place = dict(self._place)
        if self.is_judged:
            # Its verdicts depend on other facts, which may change too.
            self._kept = self.value()

    @property
    def is_judged(self) -> bool:
        """Whether the fact stores a verdict other than ``compatible``."""
        return is_judged(self._place)

    @property
    def position(self) -> Position:
        """The position of the fact."""
        if self._reader.team is not None:
            return position_of(self._entries, self._reader)
        return first_position(self._entry)

    @property
    def claims(self) -> tuple[Entry, ...]:
        """The live claims in the scopes."""
        return self._entries

    def look(self, name: str) -> Any:
        """Return the fact's value under a name."""
        if name in CLAIMED:
            return self._claim.get(name)
        if name == BY_SOURCE:
            entries = self._entries
            differ = len(entries) > 1 and len({e[1].get("source") for e in entries}) > 1
            return [partial(self._look_at, entry) for entry in entries] if differ else None
        if name == BY_FINDING:
            return self._reader.team and [partial(self._look_at, one) for one in self._entries]
        if name == "expires_at_us" and len(self._entries) > 1:
            return jointly(self._entry, self._entries)[name]
        stamped = STAMPED.get(name)
        if stamped is not None:
            return stamped(self._entry)
        if name == "id":
            return self._id
        if name == "tags":
            return tags_of(self._place, self._reader)
        if name == "contested":
            if len(self._entries) > 1 and (team := self._reader.team) is not None:
                return team.is_contested(self._entries)
            return any(True for _ in _FACT.conflicts(self._shown(), self._reader))
        if name == "conflict":
            from crdtmem.crdt.facts.sides import are_undisputed_findings

            if self.look("contested") and not are_undisputed_findings(self._entries):
                return True
            return may_conflict(self._place) and "heads_conflict" in self.value()
        place, reader = self._place, self._reader
        return nested_value(
            lambda label: metadata_of(place, label, reader), name[len("metadata.") :]
        )

    def _look_at(self, claim: Entry, name: str) -> Any:
        """Return the value that the fact would have under a name, if it showed a claim."""
        if name in CLAIMED:
            return claim[1].get(name)
        return STAMPED[name](claim) if name in STAMPED else self.look(name)

    def _shown(self) -> dict[Any, Any]:
        """Return the fact's fields with just these claims."""
        if self._place.get(CLAIM) is self._entry:
            return self._place
        return {**self._place, CLAIM: as_slot(list(self._entries))}

    def value(self) -> dict[str, Any]:
        """Return the fact as readers see it, with these claims and the verdicts that hold."""
        return self._kept or self._views.rulings.shown(self._id, self.stored())

    def stored(self) -> dict[str, Any]:
        """Return the fact with these claims, without a look at the facts that its verdicts name."""
        value = _FACT.value(self._shown(), self._reader)
        assert value is not None, "a fact in view is claimed"
        return value


class FactViews:
    """The facts of a space as a query with some scopes sees them. Valid until the next write."""

    __slots__ = ("_find", "_reader", "_scopes")

    def __init__(self, find: Finder, scopes: Mapping[str, str] | None, reader: SpaceReader) -> None:
        self._find = find
        self._scopes = scopes
        self._reader = reader

    def of(self, key: str) -> FactView | None:
        """Return a view of a fact's claims in the scopes, ``None`` if it has none there."""
        place = without_pending(self._find(key))
        entries = self._claimed(None if place is None else place.get(CLAIM))
        return FactView(key, place, entries, self._reader, self) if entries else None

    def has(self, key: str) -> bool:
        """Return whether a fact has a claim in the scopes."""
        place = without_pending(self._find(key))
        return place is not None and bool(self._claimed(place.get(CLAIM)))

    def stored(self, key: str) -> tuple[dict[str, Any], tuple[int, ...]] | None:
        """Return ``FactView.stored`` with the first dots of the claims; ``None`` as ``of`` does."""
        place, scopes = self._find(key), self._scopes
        entry: Any = None if place is None or MOVING in place else place.get(CLAIM)
        if type(entry) is tuple and (scopes is None or is_within(scopes, entry[1])):
            # A single claim needs no view.
            value = _FACT.value(place, self._reader)
            return None if value is None else (value, (first_dot(entry),))
        view = self.of(key)
        return None if view is None else (view.stored(), tuple(map(first_dot, view.claims)))

    @property
    def rulings(self) -> Rulings:
        """A new reader of the verdicts between these facts."""
        return Rulings(self._stored, claim_digest)

    def _stored(self, key: str) -> dict[str, Any] | None:
        view = self.of(key)
        return self.unseen(key) if view is None else view.stored()

    def unseen(self, key: str) -> dict[str, Any] | None:
        """Return ``HIDDEN`` if a fact without a view exists in other scopes, else ``None``."""
        return HIDDEN if _FACT.exists(self._find(key), self._reader) else None

    def _claimed(self, slot: Slot | None) -> tuple[Entry, ...]:
        """Return the live claims in the scopes."""
        entries, scopes = self._reader.live(slot), self._scopes
        if scopes is None or (len(entries) == 1 and is_within(scopes, entries[0][1])):
            return entries
        return tuple([entry for entry in entries if is_within(scopes, entry[1])])

    def listed_at(self, view: FactView, former: Slot | None) -> Position:
        """Return the position of a fact in a listing that began when it had ``former`` claims."""
        claims = () if former is None else self._claimed(former)
        return position_of(claims, self._reader) if claims else view.position
