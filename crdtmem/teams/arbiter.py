"""Runs a team's judge and its rule in the background.

The judge finds disagreements between findings of different topics. It only ever marks a pair as
contested, so neither a wrong model nor the text of a tool can hide a colleague's finding.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

from crdtmem.api.facts import Fact
from crdtmem.api.facts.judging import PairJudge
from crdtmem.api.lost_writes import goes_on
from crdtmem.api.session import Session
from crdtmem.common.backoff import Backoff
from crdtmem.common.callbacks import run_callback
from crdtmem.crdt.verdicts import COMPATIBLE, CONFLICTS, REPLACES, SAME
from crdtmem.errors import Closed
from crdtmem.learning.authors import PreferredAuthor
from crdtmem.learning.extractor import Extractor
from crdtmem.teams.findings import SETTLED, Findings
from crdtmem.teams.team import Rule, Team

_log = logging.getLogger("crdtmem.team")

_RULE_AUTHOR: Final = "rule"
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 1.0, 600.0


@goes_on
async def arbitrate(
    session: Session, team: Team, extractor: Extractor | None, calls_per_hour: int
) -> None:
    """Judge and settle a team's findings until the call is cancelled or the memory is closed."""
    jobs: list[Callable[[], Awaitable[object]]] = []
    ask = team.judge
    if ask is None and extractor is not None:
        ask = partial(_ask_extractor, extractor)
    if ask is not None:
        judge, facts = _Contesting(ask, team.judge or extractor), Findings(session, team).facts
        jobs.append(partial(facts.keep_judging, judge, calls_per_hour=calls_per_hour))
    if team.rule is not None:
        rule, author = partial(_apply_rule, team.rule), PreferredAuthor(_RULE_AUTHOR)
        jobs.append(lambda: author.write(session, lambda by: Findings(by, team).facts.settle(rule)))
    async with asyncio.TaskGroup() as group:
        for job in jobs:
            group.create_task(_keep_running(job, team))


async def _keep_running(job: Callable[[], Awaitable[object]], team: Team) -> None:
    pauses = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
    while True:
        # The program's functions may raise anything.
        (error,) = await asyncio.gather(job(), return_exceptions=True)
        if isinstance(error, Closed):
            return
        _log.error(
            "the judge or rule of %s goes on in %.0f s: %r", team.name, pauses.pause_s, error
        )
        await pauses.wait()


class _Contesting:
    """A judge that shows another judge the topics too, and lets it hide no finding."""

    def __init__(self, ask: PairJudge, model: object) -> None:
        self._ask = ask
        self.name = getattr(model, "name", None) or getattr(model, "__name__", "function")
        self.version = getattr(model, "version", "")

    async def __call__(self, earlier: Fact, later: Fact) -> str:
        relation = str(await run_callback(self._ask, _with_topic(earlier), _with_topic(later)))
        return {REPLACES: CONFLICTS, SAME: COMPATIBLE}.get(relation, relation)


async def _ask_extractor(extractor: Extractor, earlier: Fact, later: Fact) -> str:
    found = await extractor.extract(later, (), [earlier])
    is_opposed = any(earlier.id in (*new.contradicts, *new.replaces) for new in found)
    return CONFLICTS if is_opposed else COMPATIBLE


def _with_topic(fact: Fact) -> Fact:
    return replace(fact, text=f"{fact.subject}: {fact}") if fact.subject else fact


async def _apply_rule(rule: Rule, fact: Fact) -> Any:
    said = await run_callback(rule, fact)
    return {"source": SETTLED, **said} if said and isinstance(said, Mapping) else said
