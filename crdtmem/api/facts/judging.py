"""Asks a judge about facts and their nearest ones, and stores its answers as verdicts.

A judge sees two facts and names a relation; it has no other power. Two answers are weakened, so
that a wrong or misled judge hides as little as possible. ``replaces`` becomes ``conflicts`` if the
later claim has less trust than the earlier one, or if the two were written concurrently: the order
of two clocks says nothing about which of them is true.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, Final, Protocol

from crdtmem.api.facts.checks import check_count
from crdtmem.api.facts.fact import Claim, Fact, Verdict, by_beginning, is_ahead
from crdtmem.api.facts.model_calls import waiting_out_rate_limits
from crdtmem.api.facts.nearest import are_of_one_replica
from crdtmem.api.shards.tenants import backend_of
from crdtmem.common.callbacks import run_callback
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.verdicts import (
    COMPATIBLE,
    CONFLICTS,
    CORRECTION,
    JUDGED,
    RELATIONS,
    REPLACES,
)
from crdtmem.errors import (
    ConditionFailed,
    HistoryGap,
    InvalidValue,
    LimitExceeded,
    UnknownName,
    Unreachable,
)

if TYPE_CHECKING:
    from crdtmem.api.backend import InternalBackend

_log = logging.getLogger("crdtmem.judge")

PairJudge = Callable[[Fact, Fact], Awaitable[str] | str]
"""Returns the relation of the second, later fact to the first."""

Ask = Callable[[Fact, Fact], Awaitable[object]]
"""Calls the judge within a budget, and returns its answer."""

_UNANSWERED_KEPT: Final = 1_000
"""So many of the latest pairs that got no verdict are not asked about again in the same run."""

_PLAIN_PAIR: Final = (Fact(id="red", text="It is red"), Fact(id="round", text="It is round"))
_FAILURES_OF_PAIR: Final = 2

_FACTS_LEARNED: Final = 2_000
"""A screen first learns from the verdicts of so many facts, the newest ones."""


class Screen(Protocol):
    """Chooses the pairs that a judge is asked about, as ``PairScreen`` does. Methods may block."""

    def learn(self, earlier: Claim, later: Claim, is_finding: bool) -> None:
        """Take a judged pair as an example."""

    def passes(self, earlier: Claim, later: Claim) -> bool:
        """Return whether a pair is worth a call."""


class JudgedFacts(Protocol):
    """The part of ``Facts`` that judging uses."""

    def every(self) -> AsyncIterator[Fact]:
        """Yield all facts, newest first."""

    async def get(self, fact_id: str) -> Fact | None:
        """Return a fact."""

    async def nearest(self, fact_id: str, *, count: int) -> list[Fact]:
        """Return the facts to compare a fact with."""

    async def verdict(self, fact_id: str, other_id: str) -> Verdict | None:
        """Return the verdict that holds between two facts."""

    async def relate(
        self, fact: Fact, relation: str, other: Fact, *, judge: str, version: str
    ) -> object:
        """Store a verdict."""


class _Counts(Counter[str]):
    """A counter that ``dataclasses.asdict`` can copy, which passes it pairs."""

    def __init__(self, counts: Iterable[tuple[str, int]] | Mapping[str, int] = ()) -> None:
        super().__init__(dict(counts))


@dataclass(slots=True)
class Judged:
    """The counts of ``Facts.judge``."""

    facts: int = 0
    """The facts that were compared with their nearest ones."""
    calls: int = 0
    """The calls of the judge, without those that a rate limit has refused."""
    verdicts: Counter[str] = field(default_factory=_Counts)
    """The stored verdicts, by relation."""
    invalid: int = 0
    """The pairs that the judge refused, failed on or gave no relation. They have no verdict."""
    dropped: int = 0
    """The answers that were not stored, as a fact had changed or had no room for more verdicts."""
    spared: int = 0
    """The pairs that the ``screen`` held back."""
    failure: str = ""
    """The error after which ``keep_judging`` waits; empty while it gets on."""
    complete: bool = False
    """Whether all facts were visited; ``False`` if ``max_calls`` ended the call."""

    def as_value(self) -> dict[str, Any]:
        """Return the counts as a plain dict."""
        return asdict(self) | {"verdicts": {name: self.verdicts[name] for name in RELATIONS}}


class _NoCallsLeft(Exception):
    """Ends a run whose ``max_calls`` are used up."""


class Judging:
    """One judge at work on the facts of a space, and with ``below`` on those of its subspaces."""

    def __init__(
        self,
        backend: InternalBackend,
        space: SpaceName,
        facts_in: Callable[[SpaceName], JudgedFacts],
        judge: PairJudge,
        nearest: int,
        *,
        below: bool,
        screen: Screen | None,
    ) -> None:
        if not callable(judge):
            raise InvalidValue(
                f"a judge must be callable, and {judge!r:.60} is not",
                hint="pass a function of two facts, or a ModelJudge",
            )
        self.backend = backend
        self.space = space
        self.below = below
        self.counts = Judged()
        self.facts_in = facts_in
        self._judge = judge
        self._nearest = nearest
        self._screen = screen
        self._has_learned = False
        self._unanswered: deque[set[str]] = deque(maxlen=_UNANSWERED_KEPT)
        self._name = str(getattr(judge, "name", None) or getattr(judge, "__name__", "function"))
        self._version = str(getattr(judge, "version", ""))

    async def judge_all(
        self, max_calls: int | None, progress: Callable[[Judged], object] | None
    ) -> Judged:
        """Judge all present facts: see ``Facts.judge``."""
        if max_calls is not None:
            check_count("max_calls", max_calls)

        async def ask(earlier: Fact, later: Fact) -> object:
            if self.counts.calls == max_calls:
                raise _NoCallsLeft
            return await waiting_out_rate_limits(lambda: self.call(earlier, later))

        await self.prepare()
        try:
            async for space, fact in self.present_facts():
                await self.judge_fact(space, fact.id, ask)
                if progress is not None:
                    progress(self.counts)
        except _NoCallsLeft:
            return self.counts
        self.counts.complete = True
        return self.counts

    async def present_facts(self) -> AsyncIterator[tuple[SpaceName, Fact]]:
        """Yield all facts with their spaces, in each space the newest first."""
        memory: Any = self.backend
        for space in await memory.spaces(prefix=self.space) if self.below else [self.space]:
            async for fact in self.facts_in(space).every():
                yield space, fact

    async def call(self, earlier: Fact, later: Fact) -> object:
        """Ask about one pair; an ``InvalidValue`` counts as an answer that is no relation."""
        self.counts.calls += 1
        try:
            return await self._answer_or_set_aside(earlier, later)
        except Unreachable as error:
            if "retry_after_ms" in error.details:
                self.counts.calls -= 1
            raise

    async def _answer_or_set_aside(self, earlier: Fact, later: Fact) -> object:
        """Return the answer; or the error, if this pair keeps failing while a plain pair works."""
        answer: object = None
        for _ in range(_FAILURES_OF_PAIR):
            try:
                answer = await self._answer(earlier, later)
                break
            except Unreachable as error:
                if not error.details.get("may_be_text"):
                    raise
                answer = error
            await self._answer(*_PLAIN_PAIR)
        if isinstance(answer, InvalidValue | Unreachable):
            _log.warning("the claims %s and %s get no verdict: %s", earlier.dot, later.dot, answer)
        return answer

    async def _answer(self, earlier: Fact, later: Fact) -> object:
        try:
            return await run_callback(self._judge, earlier, later)
        except InvalidValue as error:
            return error

    async def judge_fact(self, space: SpaceName, fact_id: str, ask: Ask) -> None:
        """Ask about each pair of a fact and one of its nearest that has no verdict yet."""
        facts = self.facts_in(space)
        try:
            others = await facts.nearest(fact_id, count=self._nearest)
        except UnknownName:
            if await facts.get(fact_id) is not None:
                raise
            return
        # A replaced fact is never among the nearest.
        verdicts = own.verdicts if (own := await facts.get(fact_id)) else ()
        reworded = [one.fact_id for one in verdicts if one.judge == CORRECTION and not one.gone]
        for other_id in dict.fromkeys([*[other.id for other in others], *reworded]):
            # Read just before the call, so that no deleted or erased text goes to a judge.
            fact, other = await facts.get(fact_id), await facts.get(other_id)
            if not (fact and other) or {fact.dot, other.dot} in self._unanswered:
                continue
            if (held := await facts.verdict(fact_id, other_id)) and held.judge != CORRECTION:
                continue
            earlier, later = sorted((fact, other), key=_age)
            is_stored = await self._passes(earlier, later) and await self._store(
                space, earlier, later, await ask(earlier, later)
            )
            if not is_stored:
                self._unanswered.append({fact.dot, other.dot})
        self.counts.facts += 1

    async def prepare(self) -> None:
        """Let the screen learn from the stored verdicts."""
        if self._screen is None or self._has_learned:
            return
        seen: set[frozenset[str]] = set()
        visited = 0
        async for space, fact in self.present_facts():
            stored = (await self.backend.read(space, FACT, fact.id)).value or {}
            for other_id in dict.fromkeys([one["fact_id"] for one in stored.get(JUDGED, ())]):
                if (pair := frozenset((fact.id, other_id))) not in seen:
                    seen.add(pair)
                    if verdict := await self.facts_in(space).verdict(fact.id, other_id):
                        await self._learn(fact, verdict.claim, verdict.relation)
            if (visited := visited + 1) == _FACTS_LEARNED:
                break
        self._has_learned = True

    async def _learn(self, one: Claim, other: Claim, relation: str) -> None:
        if self._screen is not None:
            earlier, later = sorted((one, other), key=_age)
            await asyncio.to_thread(self._screen.learn, earlier, later, relation != COMPATIBLE)

    async def _passes(self, earlier: Fact, later: Fact) -> bool:
        if self._screen is None or await asyncio.to_thread(self._screen.passes, earlier, later):
            return True
        self.counts.spared += 1
        return False

    async def _store(self, space: SpaceName, earlier: Fact, later: Fact, answer: object) -> bool:
        """Store an answer as a verdict; return whether that was possible."""
        if not isinstance(answer, str) or answer not in RELATIONS:
            self.counts.invalid += 1
            return False
        relation = str(answer)
        if relation == REPLACES and (
            later.trust < earlier.trust or await self._are_concurrent(space, earlier, later)
        ):
            relation = CONFLICTS
        try:
            await self.facts_in(space).relate(
                later, relation, earlier, judge=self._name, version=self._version
            )
        except ConditionFailed, UnknownName, LimitExceeded:
            self.counts.dropped += 1
            return False
        self.counts.verdicts[relation] += 1
        await self._learn(earlier, later, relation)
        return True

    async def _are_concurrent(self, space: SpaceName, earlier: Fact, later: Fact) -> bool:
        """Return whether neither stated times nor the order of writes say which claim is later."""
        if are_of_one_replica(earlier, later):
            return False
        if is_ahead(later) or None not in (earlier.valid_at_us, later.valid_at_us):
            return earlier.valid_at_us == later.valid_at_us
        first, last = sorted((earlier, later), key=lambda fact: fact.order)
        try:
            known = await (await backend_of(self.backend, space)).moment(dot=last.dot)
        except HistoryGap:
            return True
        return not any(known.vector.covers(dot) for dot in first.observed.dots)


def _age(fact: Claim) -> tuple[int, tuple[int, int]]:
    """Return a key that sorts facts by the time since which their present claims hold."""
    if isinstance(fact, Fact) and fact.replaced_by:
        # Its correction is no news that could replace a later fact.
        return by_beginning(fact)
    return fact.valid_at_us or fact.recorded_at_us, fact.order
