"""Reads the mark of a learned turn, and keeps one answer if a turn was learned twice.

Two regions that learn one turn while apart write the same keys, but a model words and orders its
facts differently each time. The answer with the most facts stays, and the other's claims are
removed. Invariant: all regions rank marks alike and write no claim, so regions that merge at once
never remove the best answer, and never bring a deleted fact back.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Self

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.fact import Claim
from crdtmem.api.facts.orphans import latest_marks, versions_of
from crdtmem.api.facts.verdicts import withdrawals
from crdtmem.crdt.datatypes.fact import claim_digest
from crdtmem.crdt.facts.fact_ids import citation
from crdtmem.crdt.facts.turns import LEARNED, digests_in, text_digest
from crdtmem.crdt.facts.verdicts import JUDGED, REPLACED_BY, VERDICTS, twin_of
from crdtmem.crdt.folds import awaited_context
from crdtmem.crdt.subjects import with_persons
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidToken
from crdtmem.replica.transaction import Operation, Options


@dataclass(frozen=True, slots=True)
class Mark:
    """The record of an extractor's answer. A stored mark may lack ``read`` and ``at_us``."""

    digests: dict[str, str]
    """The digest of each learned text, by the id of its fact."""
    read: Context | None = None
    """The context from before the known facts were read."""
    at_us: int | None = None
    """The ``valid_at`` of the facts, which differs if two regions have each stored the turn."""
    related: tuple[tuple[str, str], ...] = ()
    """The ids of the new and of the known fact of each verdict."""
    first: str = ""
    """The id of the first turn, if one call has answered several turns."""

    @classmethod
    def of(cls, value: Any) -> Self:
        """Return the mark of a stored value; any client may have written that."""
        match value:
            case {"facts": [*_], "digests": [*_]}:
                digests = digests_in(value)
                with suppress(InvalidToken):
                    read, related = (
                        awaited_context(Context.of(value.get("read"))),
                        _pairs(value.get("verdicts")),
                    )
                    return cls(
                        digests, read, value.get("at_us"), related, str(value.get("first", ""))
                    )
                return cls(digests)
        return cls({})

    def lists(self, fact_id: str, claim: Claim) -> bool:
        """Return whether a claim is part of this answer, and no later correction."""
        has_text = self.digests.get(fact_id) == text_digest(str(claim))
        return has_text and self.at_us in (None, claim.valid_at_us)


def _pairs(verdicts: Any) -> tuple[tuple[str, str], ...]:
    pairs = []
    for verdict in verdicts if isinstance(verdicts, list | tuple) else ():
        match verdict:
            case [str(new_id), _, str(known_id), _] if new_id and known_id:
                pairs.append((new_id, known_id))
    return tuple(pairs)


def _rank(value: Any) -> tuple[int, bool, str]:
    mark = Mark.of(value)
    return len(mark.digests), mark.read is not None, f"{mark.digests} {mark.at_us} {mark.read}"


async def _passing_replacements_on(facts: Facts, fact: Fact, doubled: list[int]) -> list[Operation]:
    """Return the writes by which the claim that stays is replaced, if an equal one that goes was.

    The two differ in their time if a retried message was stored in both regions.
    """
    staying = next((one for one in fact.claims if one.order[1] not in doubled), None)
    if staying is None:
        return []
    own, steps = claim_digest(staying.as_value()), []
    equal = {claim_digest(one.as_value()) for one in fact.claims if one.text == staying.text}
    for stored in ((await facts._read(fact.id)).value or {}).get(JUDGED, ()):
        if stored["relation"] == REPLACED_BY and stored["own"] in equal - {own}:
            newer = await facts._without_verdicts(newer_id := stored["fact_id"])
            by = {name: stored[name] for name in ("judge", "version", "relation")}
            verdict = {**by, "own": own, "other": stored["other"]}
            twins: dict[str, Any] = {fact.id: {newer_id: verdict}}
            if newer is not None:
                twins[newer_id] = {fact.id: twin_of(verdict)}
            options = Options(metadata=with_persons({}, {*fact.about, *(newer or fact).about}))
            steps += [
                facts._operation(key, "write", {VERDICTS: one}, options=options)
                for key, one in twins.items()
            ]
    return steps


async def keep_one_answer(facts: Facts, turn: Fact) -> None:
    """Leave the best of a turn's concurrent marks with its claims, by one commit at most."""
    values = latest_marks(await versions_of(facts, turn.id))
    if len(values) < 2:
        return
    *others, best = map(Mark.of, sorted(values, key=_rank))
    steps: list[Operation] = []
    for fact_id in dict.fromkeys([name for mark in others for name in mark.digests]):
        fact = await facts.get(fact_id)
        if fact is None or citation(turn.id) not in fact.evidence:
            continue
        doubled = [
            claim.order[1]
            for claim in fact._all_claims
            if claim.trust <= facts._trust
            and not best.lists(fact_id, claim)
            and any(mark.lists(fact_id, claim) for mark in others)
        ]
        if fact.order[1] in doubled:
            steps[:0] = withdrawals(facts._space, [fact])
        if doubled:
            steps[:0] = await _passing_replacements_on(facts, fact, doubled)
            steps.append(facts._removal(fact, doubled))
    if Mark.of(turn.metadata.get(LEARNED)) != best:
        steps.append(facts._labelling(turn.id, {LEARNED: max(values, key=_rank)}))
    if steps:
        await facts._apply_all(steps)
