"""Chooses the stored facts that an extractor is shown with a turn."""

from __future__ import annotations

from typing import Final, NamedTuple

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.briefing import Known
from crdtmem.api.facts.fact import began_us, distinct, has_ended
from crdtmem.api.facts.kinds import of_kind
from crdtmem.api.facts.nearest import BY_LIKENESS
from crdtmem.api.facts.prompts.candidates import Nearest
from crdtmem.crdt.datatypes.fact import ALWAYS
from crdtmem.crdt.facts.turns import NO_TURNS
from crdtmem.crdt.version_vector import Context
from crdtmem.learning.extractor import NEAREST_FIRST
from crdtmem.replica.facts.index import FOUND_AT_MOST

_KNOWN_FACTS: Final = 60
"""A change in other words is far from the fact that it ends, so ten facts would often lack that."""

CLOSE_FACTS: Final = 3
"""The number of a new fact's nearest facts that the extractor has to have seen."""

SEARCHED_FACTS: Final = 8
"""The most new facts of a turn whose close facts are searched."""

_STANDING_FACTS: Final = 100
_SPARE_HITS: Final = 10


class FactSearch(NamedTuple):
    """Searches the facts of a turn's user that are no turns, in a state that has the turn."""

    facts: Facts
    user: str | None
    at_least: Context | None

    async def known(self, turn: Fact) -> Known:
        """Return the nearest facts and those of the kind ``always``, the most important first."""
        nearest, found = await self._holding(str(turn), _KNOWN_FACTS)
        is_complete = found.is_by_meaning and not found.is_full and len(nearest) <= _KNOWN_FACTS
        del nearest[_KNOWN_FACTS:]
        marked = found.marked and [one for one in found.marked if one.user == self.user]
        if marked is None:
            marked = nearest if is_complete else await self._marked()
        standing = [fact for fact in marked if fact.kind == ALWAYS and not fact.replaced_by]
        standing = [one for one in standing if not has_ended(one, began_us(turn))]
        standing = sorted(standing, key=lambda fact: (-fact.trust, fact.order))[:_STANDING_FACTS]
        ordered = *nearest[:NEAREST_FIRST], *standing, *nearest[NEAREST_FIRST:]
        if len(standing) > _KNOWN_FACTS:
            # A model that marks everything must not push the nearest facts out of a question.
            ordered = *nearest, *standing
        judged = [fact for fact in found.facts if fact.verdicts]
        ended = [fact for fact in judged if any(one.gone for one in fact.verdicts)]
        return Known(distinct(ordered), is_complete, ended)

    async def nearest(self, text: str, count: int = _KNOWN_FACTS) -> list[Fact]:
        """Return the facts that are nearest to a text; by default as many as ``known`` does."""
        return (await self._holding(text, count))[0][:count]

    async def _marked(self) -> list[Fact]:
        where = {**NO_TURNS, **of_kind(ALWAYS), "user": self.user}
        return (await self.facts.get_all(where=where, limit=FOUND_AT_MOST)).facts

    async def _holding(self, text: str, wanted: int) -> tuple[list[Fact], Nearest]:
        """Return the nearest facts that hold, maybe more than wanted, and the search's result."""
        for count in (wanted + max(wanted // 4, _SPARE_HITS), 2 * wanted):
            found = await self._search(text, count, wanted)
            own = [one for one in found.facts if one.user == self.user and not one.replaced_by]
            if not (found.is_full and len(own) < wanted == _KNOWN_FACTS):
                return own, found
        # Replaced facts fill the hits, and recall follows only 64 steps to their successor.
        newest = await self.facts.get_all(where={**NO_TURNS, "user": self.user}, limit=wanted)
        return distinct(one for one in (*own, *newest) if not one.replaced_by), found

    async def _search(self, text: str, count: int, wanted: int) -> Nearest:
        facts = self.facts
        if (local := facts._backend._local_prompts) is not None:
            # An agent's scope also has the facts of its users, which do not count as wanted.
            wanted = wanted if "user" in facts.scopes else count
            if near := await local.nearest(facts._space, facts.scopes, text, count, wanted):
                return near
        found = await facts.recall(
            text,
            count=count,
            where=NO_TURNS,
            at_least=self.at_least,
            weights=BY_LIKENESS,
            fold_turns=False,
        )
        is_by_meaning = not found.degraded and any("semantic" in hit.parts for hit in found)
        return Nearest([hit.fact for hit in found], len(found) >= count, is_by_meaning)
