"""Settles conflicts between claims, within a fact or by verdicts: see ``api.settling``."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

from crdtmem.api.backend import InternalBackend
from crdtmem.api.facts.claim_input import Said
from crdtmem.api.facts.conflicts import Disagreements
from crdtmem.api.facts.fact import Claim, Fact, claims_of, later_claims
from crdtmem.api.jobs.job import Job
from crdtmem.api.jobs.problems import Item
from crdtmem.api.settling import (
    Contest,
    Settler,
    basis_of,
    dots_of,
    settlement_options,
    unless_stale,
    without_repeated,
)
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.fact import CLAIM, CONTENT, FactType, content_of
from crdtmem.crdt.entries import BASIS, SUBJECTS, parse_dot
from crdtmem.crdt.facts.verdicts import REPLACES
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue
from crdtmem.replica.read_results import EntryView
from crdtmem.replica.transaction import Operation, Options


class _Facts(Protocol):
    """The part of ``Facts`` that a settler uses."""

    _backend: InternalBackend
    _space: SpaceName
    _trust: int
    scopes: dict[str, str]

    @property
    def _has_all_users(self) -> bool: ...

    async def get(self, fact_id: str, /, *, as_of: Context | None = None) -> Fact | None: ...

    async def conflicts(self) -> list[Fact]: ...

    async def verdict(self, fact_id: str, other_id: str, /) -> object: ...

    async def relate(self, fact: Fact, relation: str, other: Fact, /) -> object: ...

    async def _resolve(self, *arguments: Any, **options: Any) -> object: ...

    def _removal(self, fact: Fact, dots: Iterable[int], /) -> Operation: ...

    async def _apply(self, operation: Operation, /) -> object: ...


class FactSettler(Settler[str, Fact]):
    """Runs ``Facts.settle``. The value of each side is its ``Claim``."""

    def __init__(
        self,
        facts: _Facts,
        rule: Callable[[Fact], Any],
        feed: Disagreements,
        job: Job | None = None,
    ) -> None:
        super().__init__(facts._backend, facts._space, facts._trust, rule)
        self._facts, self._feed, self._job = facts, feed, job
        self._is_feed_new = True

    async def retry(self, item: Item) -> None:
        """Settle a fact that the job has set aside."""
        await self._settle(item.id)

    async def _work_on(self, place: str) -> None:
        settle = partial(self._settle, place)
        await (
            settle() if self._job is None else self._job.attempt(Item(self._space, place), settle)
        )

    async def _open(self, after: Context | None) -> AbstractAsyncContextManager[Disagreements]:
        """Return the caller's feed, which stays open; after a gap it skips to the present."""
        if not self._is_feed_new:
            await self._feed._continue_with(await self._backend.changes(self._space, groups=False))
        self._is_feed_new = False
        return nullcontext(self._feed)

    def _selection(self) -> object:
        return sorted(self._facts.scopes.items()), self._facts._has_all_users

    async def _has_remote_side(self, places: list[str]) -> bool:
        for place in places:
            if (fact := await self._facts.get(place)) and (fact.contested or fact.heads_conflict):
                claims = *claims_of(fact), *fact.rivals.values()
                if any(claim.region != self._backend.region for claim in claims):
                    return True
        return False

    def _listed_up_to(self, feed: Disagreements) -> Context:
        return feed.cursor

    async def _causes(self, place: str, contest: Contest[Fact]) -> frozenset[int]:
        """Add the fact's other entries, since a verdict may set old claims against each other."""
        if contest.is_one_place:
            return dots_of(contest.sides)
        reading = await self._backend.read(self._space, FactType.code, place)
        return dots_of([*contest.sides, *reading.siblings])

    async def _present(self) -> list[str]:
        return [fact.id for fact in await self._facts.conflicts()]

    async def _changed(self, feed: Disagreements) -> list[str]:
        steps = await feed.following()
        for fact in feed._replaced_by_several:
            await self._keep_one_successor(fact)
        return [step.id for step in steps]

    async def _keep_one_successor(self, replaced: Fact) -> None:
        """Let one of the new facts with which regions have settled a conflict replace the rest."""
        successors: dict[str, Fact] = {}
        sides: list[EntryView] = []
        for fact_id in replaced.replaced_by:
            fact = await self._facts.get(fact_id)
            if fact is not None and not fact.replaced_by and fact.trust <= self._trust:
                successors[fact.dot] = fact
                sides += await self._sides(fact_id, [fact])
        settlements = [side for side in sides if BASIS in side.metadata]
        kept = without_repeated(settlements)
        for side in settlements:
            best = next(one for one in kept if basis_of(side) <= basis_of(one))
            winner, loser = successors[best.dot], successors[side.dot]
            if best is not side and await self._facts.verdict(winner.id, loser.id) is None:
                await unless_stale(self._facts.relate(winner, REPLACES, loser))

    async def _sides(
        self, fact_id: str, claims: Iterable[Claim], as_of: Context | None = None
    ) -> list[EntryView]:
        """Return the entries of a fact's claims, since a ``Claim`` does not show its basis."""
        reading = await self._backend.read(self._space, FactType.code, fact_id, as_of=as_of)
        entries = {entry.dot: entry for entry in reading.siblings}
        return [
            replace(entries[claim.dot], value=claim) for claim in claims if claim.dot in entries
        ]

    async def _sides_at(self, place: str, moment: Context) -> list[EntryView]:
        fact = await self._facts.get(place, as_of=moment)
        return [] if fact is None else await self._sides(place, claims_of(fact), moment)

    async def _read(self, place: str) -> Contest[Fact] | None:
        fact = await self._facts.get(place)
        if fact is None or not (fact.contested or fact.heads_conflict):
            return None
        sides = await self._sides(place, claims_of(fact))
        # Concurrent settlements within the fact go first, so that the rule gets only one of them.
        kept = without_repeated(sides)
        is_one_place = not fact.rivals or (len(kept) == 1 and bool(self._removable(sides, kept)))
        rivals = {} if is_one_place else fact.rivals
        for rival_id, claim in rivals.items():
            sides += await self._sides(rival_id, [claim])
        if len(sides) < len(claims_of(fact)) + len(rivals):
            return None
        trusts = [side.trust for side in sides]
        trusts += [verdict.trust for verdict in fact.verdicts if verdict.fact_id in rivals]
        is_outranked = max(trusts) > self._trust
        return Contest(fact, sides, fact.context or Context(), is_outranked, is_one_place)

    def _question(self, contest: Contest[Fact], shown: list[EntryView]) -> Fact:
        later = {claim.dot for claim in later_claims(contest.conflict)}
        claims = tuple(deepcopy(side.value) for side in shown if side.value.dot not in later)
        return replace(contest.conflict, contested=True, claims=claims)

    def _sources(self, contest: Contest[Fact], shown: list[EntryView]) -> list[EntryView]:
        """Return the entries whose claims the rule gets."""
        return shown

    def _finished(self, contest: Contest[Fact], step: Operation) -> Operation:
        """Return the write of a settlement's claim as it is committed."""
        return step

    async def _write(self, contest: Contest[Fact], shown: list[EntryView], answer: Said) -> None:
        if not isinstance(answer, Mapping):
            raise InvalidValue(
                f"a rule for facts must return a dict or None, not {answer!r:.60}",
                hint='return the fields that hold, such as {"text": …} or {"object": …}',
            )
        sources = self._sources(contest, shown)

        def as_settlement(step: Operation) -> Operation:
            options = replace(step.options or Options(), made_from=contest.context)
            if (claim := step.arguments[0].get(CLAIM)) is None:
                return replace(step, options=options)
            chosen = [side for side in sources if _content(side) == content_of(claim)] or sources
            # ``resolve`` has taken the persons of the claim that readers saw, which may have lost.
            metadata = {name: one for name, one in options.metadata.items() if name != SUBJECTS}
            if "about" in answer:
                metadata = options.metadata
            marked = settlement_options(replace(options, metadata=metadata), shown, chosen)
            if "ttl_ms" in answer:
                marked = replace(marked, expires_at_us=None, ttl_ms=options.ttl_ms)
            return self._finished(contest, replace(step, options=marked))

        fact = contest.conflict.as_conflict()
        fields: Any = dict(answer)
        dot = fields.pop("dot", None)
        if dot is not None and parse_dot(dot) not in fact.observed.dots:
            fields = {**_statement_of(dot, sources), **fields}
            dot = None
        await self._facts._resolve(fact.id, dot, fact.observed, fields, as_settlement)

    def _removable(self, sides: list[EntryView], kept: list[EntryView]) -> frozenset[int]:
        """Return the claims that differ from all kept ones; agreeing authors stay listed."""
        holding = set(map(_content, kept))
        differing = [side for side in sides if _content(side) not in holding]
        return dots_of(side for side in differing if side.trust <= self._trust)

    async def _keep_only(self, contest: Contest[Fact], kept: list[EntryView]) -> None:
        if dots := self._removable(contest.sides, kept):
            await self._facts._apply(self._facts._removal(contest.conflict, dots))


def _content(side: EntryView) -> bytes:
    return content_of(side.value.as_value())


def _statement_of(dot: str, shown: list[EntryView]) -> dict[str, Any]:
    """Return the fields of a claim that the rule got from the history, and has chosen by dot."""
    for side in shown:
        if side.dot == dot:
            return {name.removesuffix("_us"): getattr(side.value, name) for name in CONTENT}
    raise InvalidValue(f"the fact has no claim {dot!r:.60}", hint="name the dot of a claim")
