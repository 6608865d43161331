"""Applies a team's rule to every read of a fact in its space, and counts its agents' records.

A topic's share of the records depends on that topic alone, so the sums follow each change: the
first use reads all topics, and later uses only those that were written since. An expired finding
counts in a record until it is removed, so that records do not depend on a reader's clock.

Invariant: records and leaders equal those that are computed anew from the present state.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from copy import copy
from typing import Any, Final
from zlib import crc32

from cachetools import LRUCache

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import ALWAYS, CLAIM, kind_in, shown_claim
from crdtmem.crdt.entries import Entry, as_siblings
from crdtmem.crdt.facts.sides import Record
from crdtmem.crdt.facts.tally import Tally, leading_rule, rules_among
from crdtmem.crdt.facts.votes import Vote, Voter, votes_of_claims
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.resolvers import SUPPORT
from crdtmem.crdt.slices import finish
from crdtmem.crdt.table import State
from crdtmem.replica.read_results import SpaceReader

_MOST_TEAMS: Final = 1_024
_KEPT_VOTES: Final = 50_000
"""How many votes a replica keeps counted for the next read, in all teams together."""
_CLAIMS_PER_SLICE: Final = 200
_SPARE_IDS: Final = 50


def named_resolver(policy: Policy) -> str:
    """Return the resolver that picks the leader of a team's topics; empty if support does."""
    return policy.resolver if "resolver" in policy.chosen and policy.resolver != SUPPORT else ""


def resolved(votes: Sequence[Vote], resolver: str) -> Vote | None:
    """Return a resolver's choice; ``None`` if it chooses no claim, as ``manual`` does."""
    claim, entry = shown_claim(tuple(map(_as_cast, votes)), SpaceReader(0, Policy(resolver)))
    return next((one for one in votes if one.entry[0] == entry[0] and claim is entry[1]), None)


def _as_cast(vote: Vote) -> Entry:
    """Return a vote's entry with its agent as the author, so that ``majority`` counts agents."""
    stamp = copy(vote.entry[2])
    stamp.author, stamp.physical_us = repr(vote.voter), vote.at_us
    return vote.entry[0], vote.entry[1], stamp


class _Kept(Tally):
    """A tally with its leader, and the version of the records by which that was found."""

    led: tuple[int, Vote] | None = None


class TeamRecords:
    """The records of one team. ``version`` is equal for equal records, and never 0."""

    def __init__(self, ids: Collection[str]) -> None:
        self.stale = set(ids)
        self.of: dict[Voter, Record] = {}
        self.version = 1
        self._shares: dict[str, tuple[Mapping[Voter, bool], int]] = {}

    def copy(self) -> TeamRecords:
        """Return these records as they are now, once no topic is stale."""
        other = TeamRecords(())
        other.of, other.version, other._shares = {**self.of}, self.version, {**self._shares}
        return other

    def note(self, key: str, agreed: Mapping[Voter, bool]) -> None:
        """Replace the share of a topic."""
        former, checksum = self._shares.pop(key, ({}, 0))
        self.version -= checksum
        if agreed:
            self._shares[key] = agreed, crc32(repr(sorted(agreed.items())).encode())
            self.version += self._shares[key][1]
        for share, other, sign in ((former, agreed, -1), (agreed, former, 1)):
            for voter, has_agreed in share.items() - other.items():
                if any(record := self.of.pop(voter, Record()).plus(has_agreed, sign)):
                    self.of[voter] = record


class Teams:
    """The records of the teams that were read last, and the tallies of their last topics."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._records = LRUCache[SpaceName, TeamRecords](_MOST_TEAMS)
        self._tallies = LRUCache[tuple[int, ...], _Kept](_KEPT_VOTES, _size)
        self._votes: dict[int, Vote] = {}
        self._erasures = 0
        self._rename: Callable[[int, Any], object] | None = None

    def note_change(self, space: SpaceName | None, keys: Collection[str] | None) -> None:
        """Note written ids, as ``FactIndex.on_change`` announces them."""
        if space is None or keys is None:
            self._tallies.clear()
            self._votes.clear()
        if space is None:
            self._records.clear()
        elif space in self._records:
            (stale := self._records[space].stale).update(keys or ())
            # A team that is not read must not keep the ids of all facts that come and go.
            if keys is None or len(stale) > 2 * self._state.table(space, FACT).size + _SPARE_IDS:
                del self._records[space]

    def note_erasures(self, digest: int, rename: Callable[[int, Any], object] | None) -> None:
        """Count anew after an erasure; ``rename`` gives a stamp its pseudonyms."""
        self._rename = rename
        if digest != self._erasures:
            self._erasures = digest
            self.note_change(None, None)

    def tally(self, claims: Sequence[Entry]) -> _Kept:
        """Return the tally of some claims."""
        dots = tuple([entry[0] for entry in claims])
        if (found := self._tallies.get(dots)) is None:
            if self._rename is not None:
                # The pass that gives authors their pseudonyms may not have come here yet.
                for dot, _, stamp in claims:
                    self._rename(dot, stamp)
            if len(self._votes) > _KEPT_VOTES:
                self._votes.clear()
            found = _Kept(votes := votes_of_claims(claims, self._votes))
            self._votes.update(zip(dots, votes, strict=True))
            if len(dots) <= _KEPT_VOTES:
                self._tallies[dots] = found
        return found

    def _claims(self, space: SpaceName, key: str) -> tuple[Entry, ...]:
        table = self._state.find(space, FACT)
        return as_siblings(None if table is None else table.slots.get(key, {}).get(CLAIM))

    def share(self, space: SpaceName, key: str) -> Mapping[Voter, bool]:
        """Return a topic's share of the records."""
        return self.tally(claims).agreed if len(claims := self._claims(space, key)) > 1 else {}

    def has_sides(self, space: SpaceName, key: str) -> bool:
        """Return whether records may decide which claim of a topic leads."""
        return self.tally(self._claims(space, key)).has_sides

    def adopt(self, space: SpaceName, records: TeamRecords) -> None:
        """Take the records of a team of which the state holds only some topics."""
        self._records[space] = records

    def catch_up(self, space: SpaceName) -> Generator[None]:
        """Count the topics of a team that have changed, in slices."""
        while (records := self._begun(space)).stale:
            read = 0
            while records.stale and read < _CLAIMS_PER_SLICE:
                key = records.stale.pop()
                records.note(key, self.share(space, key))
                read += len(self._claims(space, key)) or 1
            if records.stale:
                yield

    def tries_catching_up(self, space: SpaceName) -> bool:
        """Count one slice of the changed topics; return whether none is left."""
        return next(self.catch_up(space), True) is True

    def _begun(self, space: SpaceName) -> TeamRecords:
        if (records := self._records.get(space)) is None:
            table = self._state.find(space, FACT)
            records = self._records[space] = TeamRecords(() if table is None else table.slots)
        return records

    def records(self, space: SpaceName) -> TeamRecords:
        """Return the present records of a team; ``catch_up`` first keeps this call short."""
        if (records := self._begun(space)).stale:
            finish(self.catch_up(space))
        return records


def _size(tally: Tally) -> int:
    return len(tally.votes)


class TeamRule:
    """The ``TopicRule`` of one team's space."""

    __slots__ = ("_policy", "_space", "_teams")

    def __init__(self, teams: Teams, space: SpaceName, policy: Policy) -> None:
        self._teams, self._space, self._policy = teams, space, policy

    def counted(self, claims: tuple[Entry, ...]) -> tuple[Entry, ...]:
        """Return the claims that no settlement overrules."""
        if len(votes := self._teams.tally(claims).votes) == len(claims):
            return claims
        dots = {one.entry[0] for one in votes}
        return tuple([entry for entry in claims if entry[0] in dots])

    def is_contested(self, claims: tuple[Entry, ...]) -> bool:
        """Return whether some claims are a dispute."""
        return self._teams.tally(claims).is_contested

    def leader(self, claims: tuple[Entry, ...], place: Any) -> Entry | None:
        """Return the leading claim, or ``None`` if a resolver has to make the value."""
        vote = self._leading_vote(claims, place)
        return vote and {entry[0]: entry for entry in claims}[vote.entry[0]]

    def _leading_vote(self, claims: tuple[Entry, ...], place: Any) -> Vote | None:
        tally = self._teams.tally(claims)
        if place is not None and kind_in(place) == ALWAYS:
            if rule := leading_rule(rules_among(tally.votes)):
                return rule
        if self._policy.resolver_of(claims[0][1].get("predicate") or ""):
            return None
        if resolver := named_resolver(self._policy):
            chosen = resolved(tally.votes, resolver)
            return chosen and tally.sides(None, chosen)[0].votes[0]
        records = self._teams.records(self._space) if tally.has_sides else None
        version = 0 if records is None else records.version
        if tally.led is None or tally.led[0] != version:
            sides = tally.sides(None if records is None else tally.elsewhere(records.of), None)
            tally.led = version, sides[0].votes[0]
        return tally.led[1]
