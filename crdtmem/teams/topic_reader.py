"""Reads the topics of a team through any backend, now or at a past moment.

Votes come from the stored entries, which a node sends with a reading.

Invariant: a cached topic is used only if the node's survey has just named its version.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from crdtmem.api.facts import Facts
from crdtmem.api.policies import find_policy
from crdtmem.api.team_survey import Listed, version_of
from crdtmem.common.shared_cache import SharedCache
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.entries import UNDOES, parse_dot
from crdtmem.crdt.facts.moves import as_original
from crdtmem.crdt.facts.sides import Record
from crdtmem.crdt.facts.tally import overruled_by
from crdtmem.crdt.facts.verdicts import has_effects
from crdtmem.crdt.facts.votes import Voter, vote_of_claim, votes_of_claims
from crdtmem.crdt.version_vector import AnyContext
from crdtmem.replica.facts.teams import named_resolver
from crdtmem.replica.read_results import Reading
from crdtmem.teams.origins import with_origins
from crdtmem.teams.topic import Claimed, Topic

_CACHED_BYTES: Final = 64 * 1024
"""The encoded size of the largest topic that is cached, beside ``_BYTES_PER_VOTE``."""
_BYTES_PER_VOTE: Final = 256


TopicCache = SharedCache[str, tuple[int, Topic]]
"""The topics that a program has read last, each with its version."""


class TopicReader:
    """Reads topics for one call. With ``by_record`` it weighs the agents of present topics."""

    def __init__(
        self,
        facts: Facts,
        *,
        by_record: bool = True,
        cache: TopicCache | None = None,
        as_of: AnyContext | None = None,
    ) -> None:
        self.facts = facts
        self.resolver: str | None = None
        """The ``named_resolver`` of the team's policy, once it is known."""
        self.records_version = 0
        """``Survey.records``, once it is known."""
        self._by_record = by_record and as_of is None
        self._cache = cache
        self._as_of = as_of

    async def topic(self, fact_id: str) -> Topic | None:
        """Return the topic of a fact, or ``None`` if the team has no such fact."""
        return next(iter(await self.topics([Listed(fact_id)])), None)

    async def topics(self, listed: Sequence[Listed]) -> list[Topic]:
        """Return those of some topics that exist, in the given order."""
        if self.resolver is None:
            policy, _ = await find_policy(self.facts._backend, self.facts._space, as_of=self._as_of)
            self.resolver = named_resolver(policy)
        found = {one.id: self._cached(one) for one in listed}
        if unread := [name for name, topic in found.items() if topic is None]:
            found.update(zip(unread, await asyncio.gather(*map(self._read, unread)), strict=True))
        return await self.weighed([*filter(None, found.values())])

    async def weighed(self, topics: list[Topic]) -> list[Topic]:
        """Return some topics, ordered by their agents' records if that was asked for."""
        if not self._by_record:
            return topics
        version, found = self.records_version, {one.id: one for one in topics}
        due = []
        for one in topics:
            if version and one.weighed is not None and one.weighed[0] == version:
                found[one.id] = one.weighed[1]
            elif one.has_sides:
                due.append(one)
        if due:
            records = await self.records(sorted({v.voter for one in due for v in one.votes}))
            found.update({one.id: one.weighed_by(records, version) for one in due})
        return [*found.values()]

    async def records(self, agents: Sequence[Voter] = ()) -> dict[Voter, Record]:
        """Return the records of some agents, or else the longest records of the team."""
        rows = await self.facts._backend._team_records(self.facts._space, agents)
        return {(author, name): Record(*counts) for author, name, *counts in rows}

    async def claimed(self, fact_id: str) -> Claimed | None:
        """Return a fact with its own votes, or ``None`` if the team has no such fact."""
        return await self._claimed(fact_id, await self._reading(fact_id))

    def _cached(self, listed: Listed) -> Topic | None:
        if self._cache is None or (held := self._cache.get(listed.id)) is None:
            return None
        if (held[0], held[1].resolver) != (listed.version, self.resolver):
            return None
        self._cache[listed.id] = held
        return held[1]

    def _former(self, fact_id: str) -> Topic | None:
        """Return the cached topic in any version: most of its findings are usually still there."""
        held = None if self._cache is None else self._cache.get(fact_id)
        return held and held[1]

    async def _read(self, fact_id: str) -> Topic | None:
        reading = await self._reading(fact_id)
        version = version_of(reading.entries)
        head, former = await self._claimed(fact_id, reading), self._former(fact_id)
        if self._cache is not None:
            self._cache.pop(fact_id, None)
        if head is None:
            return None
        rivals = [await self.claimed(name) for name in sorted(head.fact.rivals)]
        topic = Topic([head, *filter(None, rivals)], self.resolver or "")
        if self._as_of is not None and not rivals:
            shown = parse_dot(head.fact.dot)
            topic.leader = next((one for one in head.votes if one.entry[0] == shown), None)
        topic.take_findings_of(former)
        # Verdicts and the authors of copies may change without a write to this fact.
        is_copied = any(UNDOES in stamp.metadata for _, _, stamp in reading.entries)
        if self._cache is not None and not (is_copied or has_effects(reading.value)):
            if len(pack(reading.value)) <= _CACHED_BYTES + _BYTES_PER_VOTE * len(topic.votes):
                self._cache[fact_id] = (version, topic)
        return topic

    async def _reading(self, fact_id: str) -> Reading:
        return await self.facts._backend.read(self.facts._space, FACT, fact_id, as_of=self._as_of)

    async def _claimed(self, fact_id: str, reading: Reading) -> Claimed | None:
        facts, value = self.facts, reading.value
        if not (reading.exists and facts._covers(value)):
            return None
        own = [one for one in value.get("claims") or [value] if facts._covers(one)]
        dots = {parse_dot(one["dot"]) for one in own}
        entries = [*map(as_original, reading.entries)]
        claims = [entry for entry in entries if entry[0] in dots]
        fact = await facts._fact_of(fact_id, reading, self._as_of, context=reading.context)
        former = self._former(fact_id)
        known = {one.entry[0]: one for one in former.votes} if former else {}
        votes = votes_of_claims(await with_origins(facts, fact_id, claims), known)
        if not (settlements := [one for one in votes if one.mark.over]):
            return Claimed(fact, votes)
        others = [one for one in entries if one[0] not in dots and type(one[1]) is dict]
        others = [one for one in others if facts._covers(one[1])]
        hidden = map(vote_of_claim, await with_origins(facts, fact_id, others))
        return Claimed(fact, votes, overruled_by(settlements, hidden))
