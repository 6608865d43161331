"""Answers the surveys of teams and the questions for agents' records: see ``api.team_survey``."""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterable
from heapq import nsmallest
from typing import Final

from cachetools import FIFOCache

from crdtmem.api.facts.hits import MILLION
from crdtmem.api.facts.search_query import RecallQuery
from crdtmem.api.team_survey import (
    EXCERPT_CHARACTERS,
    MOST_RECORDS,
    MOST_STANDING,
    MOST_TOPICS,
    WEIGHTS,
    Listed,
    RecordRow,
    Survey,
    version_of,
)
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import ALWAYS
from crdtmem.crdt.entries import Entry
from crdtmem.memory.memory_parts import MemoryParts
from crdtmem.recall.related_topics import are_related
from crdtmem.replica.facts.teams import TeamRecords, named_resolver
from crdtmem.replica.facts.topics import TopicIndex
from crdtmem.replica.read_results import SpaceReader

_MOST_TEAMS: Final = 1_024


class TeamReads:
    """The indexes of the teams that were read last. An index goes when its table is packed."""

    def __init__(self, memory: MemoryParts) -> None:
        self._memory = memory
        self._indexes = FIFOCache[SpaceName, TopicIndex](_MOST_TEAMS)
        self._renamings = 0

    async def survey(self, space: SpaceName, question: str) -> Survey:
        """Return the topics of a team for a question, or without a question the newest."""
        memory, runtime = self._memory, self._memory.runtime
        space = runtime.engine.replica.names.space(space)
        index = await memory.slicer.run(self._ready(space))
        scores, degraded = dict[str, int](), ""
        if question:
            joined = runtime.engine.replica.context
            query = RecallQuery(
                question, {"agent": space[-1]}, count=MOST_TOPICS, weights=WEIGHTS, at_least=joined
            )
            further = index.claims - len(index.rows)
            scores, degraded = await memory.search_service.best_facts(space, query, further)
            index = await memory.slicer.run(self._ready(space))
        rows = index.rows
        standing = [key for key, kind in index.kinds.items() if kind == ALWAYS]
        standing.sort(key=lambda key: (-rows[key].trust, rows[key].position))
        survey = Survey(
            standing=_listed(standing[:MOST_STANDING], index),
            related=(),
            others=_listed(index.newest(MOST_TOPICS), index),
            more_standing=len(standing[MOST_STANDING:]),
            resolver=named_resolver(runtime.engine.replica.policy(space)),
            degraded="",
            silent_ms=runtime.engine.silent_regions(runtime.steady_us()),
            records=runtime.engine.replica.teams().records(space).version,
        )
        names = {key: rows[key].newest[1].get("subject") for key in scores.keys() & rows.keys()}
        related = are_related(
            question, [(one / MILLION, names.get(key)) for key, one in scores.items()]
        )
        return survey.with_hits(_listed(scores, index), related, degraded)

    async def records(
        self, space: SpaceName, agents: Collection[tuple[str, str]]
    ) -> list[RecordRow]:
        """Return the records of some agents; without any, the longest records of the team."""
        space = self._memory.runtime.engine.replica.names.space(space)
        records = (await self._memory.slicer.run(self._counted(space))).of
        named = agents or nsmallest(MOST_RECORDS, records, lambda one: (-sum(records[one]), one))
        return [(*voter, *records[voter]) for voter in named if voter in records]

    def _counted(self, space: SpaceName) -> Generator[None, None, TeamRecords]:
        """Bring a team's records up to date, in slices."""
        while True:
            self._memory.runtime.check_alive()
            teams = self._memory.runtime.engine.replica.teams()
            if teams.tries_catching_up(space):
                return teams.records(space)
            yield

    def _ready(self, space: SpaceName) -> Generator[None, None, TopicIndex]:
        """Bring a team's index up to date, in slices."""
        while True:
            self._memory.runtime.check_alive()
            replica = self._memory.runtime.engine.replica
            renamings = replica.erased.digest if replica.erased.has_authors else 0
            if self._note_change not in replica.facts.on_change:
                replica.facts.on_change.append(self._note_change)
                self._indexes.clear()  # The replica is new.
            if renamings != self._renamings:
                self._renamings = renamings
                self._indexes.clear()
            table = replica.state.find(space, FACT)
            places = {} if table is None else table.slots
            index = self._indexes.get(space) or TopicIndex(space[-1], places, self._version)
            self._indexes[space] = index
            reader = SpaceReader(self._memory.now_us(), replica.policy(space))
            if index.catch_up(places, reader) and replica.teams().tries_catching_up(space):
                return index
            yield

    def _version(self, entries: list[Entry]) -> int:
        erased = self._memory.runtime.engine.replica.erased
        for dot, _, stamp in entries if erased.has_authors else ():
            # The pass that gives authors their pseudonyms may not have come here yet.
            erased.pseudonymise(dot, stamp)
        return version_of(entries)

    def _note_change(self, space: SpaceName | None, keys: Collection[str] | None) -> None:
        if space is None:
            self._indexes.clear()
        elif (index := self._indexes.get(space)) is not None:
            index.stale.update(keys or ())
            # An index that is not read must not keep the ids of all facts that come and go.
            if keys is None or len(index.stale) > 2 * self._size(space) + MOST_TOPICS:
                del self._indexes[space]

    def _size(self, space: SpaceName) -> int:
        return self._memory.runtime.engine.replica.state.table(space, FACT).size


def _listed(keys: Iterable[str], index: TopicIndex) -> list[Listed]:
    return [
        Listed(key)
        if (row := index.rows.get(key)) is None
        else Listed(key, row.version, row.newest[1].get("text", "")[:EXCERPT_CHARACTERS])
        for key in keys
    ]
