"""Gives the ranked candidates of a prompt their verdicts, and reads the facts that are asked for.

As in recall (see ``judged_hits``), a candidate brings the facts that replace or contradict it, and
for a question about the past those that it replaces. Only a candidate with the label ``JUDGED``
can bring any, so no other fact is read before the selection asks for it.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.outdated_turns import Change, changes_near, verdicts_on
from crdtmem.api.facts.prompts.candidates import Candidates
from crdtmem.api.facts.shared_fact import SharedFact
from crdtmem.crdt.fact_ids import citation
from crdtmem.crdt.turns import LEARNED, SPEAKERS, USER_TURN
from crdtmem.crdt.verdicts import REPLACED_BY, REPLACES, VERDICTS, Rulings, Value, remembered
from crdtmem.recall.cues import Wanted, wanted
from crdtmem.recall.judged_hits import asks_for_present, brought_by, shown
from crdtmem.recall.prompt_ranking import Ranked
from crdtmem.recall.space_index import Hit


def with_facts(ranked: Ranked, rulings: Rulings) -> Candidates:
    """Complete some candidates, which are valid as long as ``rulings`` can read."""
    found, reader = ranked.found, _Reader(ranked, rulings)
    sought = wanted(found.dialogue.questions[0].text) if found.hits else None
    found.hits = reader.with_brought(found.hits, sought)
    for name in ("replies", "facts", "wishes", "trusted", "unmarked", "previous"):
        setattr(found, name, reader.with_brought(getattr(found, name), None))
    found.find = reader.fact
    return found


def nearest_facts(hits: Iterable[Hit], rulings: Rulings) -> list[Fact]:
    """Return the facts of some hits, and those that they bring for the present; no turns."""
    ids = [one for hit in hits for one in _brought(rulings, hit.key, None, hit.is_judged)]
    return [fact for fact in shared_facts(ids, rulings) if fact.source not in SPEAKERS]


def shared_facts(ids: Iterable[str], rulings: Rulings) -> list[Fact]:
    """Return the facts of some ids, each once, without those that are gone."""
    return [_shared_fact(rulings, key) for key in dict.fromkeys(ids) if rulings.fact(key)]


def _brought(rulings: Rulings, key: str, sought: Wanted | None, is_judged: bool) -> list[str]:
    """Return an id among those that it brings, for a question or else for the present."""
    if not is_judged or (fact := rulings.fact(key)) is None:
        return [key]
    is_present = sought is None or asks_for_present(sought, fact)
    brought = brought_by(rulings, key, is_present)
    leading = REPLACED_BY if is_present else REPLACES
    first = [other for other, relation in brought if relation == leading]
    return [*first, key, *[other for other, _ in brought]]


@remembered
def _shared_fact(rulings: Rulings, key: str) -> Fact:
    return SharedFact.of({**shown(rulings, key), "id": key})


class _Reader:
    """Reads the candidates of one prompt."""

    def __init__(self, ranked: Ranked, rulings: Rulings) -> None:
        self._ranked, self._rulings = ranked, rulings
        found = ranked.found
        # The ranking knows no labels of the ids that a reranker has named.
        unknown = [key for key in found.hits if key not in found.texts]
        self.judged = {*ranked.judged, *unknown}

    def with_brought(self, ids: Iterable[str], sought: Wanted | None) -> list[str]:
        """Return some ids with those that they bring, for a question or else for the present."""
        listed: list[str] = []
        for key in ids:
            if key in self.judged:
                listed += (brought := _brought(self._rulings, key, sought, True))
                self.judged.update(brought)
            else:
                listed.append(key)
        return [*dict.fromkeys(listed)]

    def fact(self, key: str) -> Fact | None:
        """Return a fact with its verdicts, a turn also with the changes that outdate it."""
        if (value := self._rulings.fact(key)) is None:
            return None
        if value.get("source") in SPEAKERS:
            if derived := verdicts_on(key, self._changes_for(key, value), self._rulings):
                value = shown(self._rulings, key)
                verdicts = [*value.get(VERDICTS, ()), *[one.as_value() for one in derived]]
                return SharedFact.of({**value, VERDICTS: verdicts, "id": key})
        return _shared_fact(self._rulings, key)

    def _changes_for(self, key: str, turn: Value) -> list[Change]:
        """Return the changes that may outdate a turn: of its facts, and of other candidates."""
        near = [key, *filter(None, [self._ranked.preceding.get(key)])]
        if turn["source"] == USER_TURN and LEARNED not in turn["metadata"]:
            near += self._citing.get(citation(key), ())
        return changes_near(near, self._rulings) + self._changes

    @cached_property
    def _changes(self) -> list[Change]:
        judged = filter(self.judged.__contains__, self._ranked.found.ids())
        return changes_near([*judged], self._rulings)

    @cached_property
    def _citing(self) -> dict[str, list[str]]:
        """The facts that may have changed, by the turns that they cite; no mark lists these."""
        citing: dict[str, list[str]] = {}
        for key in self._ranked.changed:
            for cited in (self._rulings.fact(key) or {}).get("evidence", ()):
                citing.setdefault(cited, []).append(key)
        return citing
